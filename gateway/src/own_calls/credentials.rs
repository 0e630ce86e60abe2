//! The gateway's own user in the upstream. The gateway fills the mirror and writes its own keys as this user.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use forebay_proto::{
    Error,
    etcdserverpb::{AuthenticateRequest, AuthenticateResponse},
    methods::AUTHENTICATE,
};
use futures::future::OptionFuture;
use http::HeaderValue;
use tokio::{
    task::JoinHandle,
    time::{self, Instant},
};
use tonic::{Code, Status};

use super::{
    caller::UpstreamCaller,
    identity::{CallerIdentity, is_outdated_jwt, needs_login},
};

/// Name and password of an upstream user.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    pub name: String,
    pub password: String,
    /// The file with the password. It is read again for each login, so that the password can change.
    pub password_file: Option<PathBuf>,
}

impl Credentials {
    /// Reads the password from a file.
    pub fn read(name: &str, password_file: &Path) -> io::Result<Credentials> {
        let password = fs::read_to_string(password_file)?.trim_end_matches(['\r', '\n']).to_owned();
        // A pipe cannot be read again.
        let password_file = password_file.is_file().then(|| password_file.to_owned());
        Ok(Credentials { name: name.to_owned(), password, password_file })
    }
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Time limit for a login. Checking a password is slow on purpose.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How long a login waits for the password file.
const FILE_WAIT_MAX: Duration = Duration::from_millis(250);
/// How long the upstream may call all new tokens invalid before that counts as a wrong configuration.
const INVALID_MAX: Duration = Duration::from_secs(10);
/// How long a wrong password is not sent again. Each check costs the upstream much CPU time.
const WRONG_PASSWORD_PAUSE: Duration = Duration::from_secs(4);
/// How often the gateway logs in again for one call.
pub(crate) const LOGINS_MAX: usize = 3;

/// Identity of the gateway's own calls: its configured user, or anonymous.
pub(crate) struct GatewayUser {
    credentials: Option<Credentials>,
    identity: CallerIdentity,
    /// A read of the password file that was too slow for its login. On a network volume, it may hang.
    reading: Option<JoinHandle<io::Result<Credentials>>>,
    /// When the upstream began to call the tokens invalid.
    refused_since: Option<Instant>,
    /// The password of the last login. The file changes before the upstream does, so this is used until it is refused.
    accepted_password: Option<String>,
    /// The last password that was wrong, and when it may be sent again.
    wrong_password: Option<(String, Instant)>,
}

impl GatewayUser {
    pub(crate) fn new(credentials: Option<Credentials>) -> GatewayUser {
        GatewayUser {
            credentials,
            identity: CallerIdentity::default(),
            reading: None,
            refused_since: None,
            accepted_password: None,
            wrong_password: None,
        }
    }

    /// Returns the identity for the gateway's next call.
    pub(crate) fn identity(&self) -> &CallerIdentity {
        &self.identity
    }

    /// Takes over a changed password. If the file cannot be read in time, the last one stays.
    async fn reload_password(&mut self) {
        let Some(Credentials { name, password_file: Some(path), password }) = &mut self.credentials else { return };
        let late = self.reading.take_if(|reading| reading.is_finished());
        if let Some(Ok(Ok(read))) = OptionFuture::from(late).await {
            *password = read.password;
        }
        if self.reading.is_some() {
            return;
        }
        let (name, file) = (name.clone(), path.clone());
        let mut reading = tokio::task::spawn_blocking(move || Credentials::read(&name, &file));
        match time::timeout(FILE_WAIT_MAX, &mut reading).await {
            Ok(Ok(Ok(read))) => *password = read.password,
            Ok(_) => {}
            Err(_) => {
                tracing::warn!(file = %path.display(), "reading the password is slow; using the last one");
                self.reading = Some(reading);
            }
        }
    }

    /// Returns true if a refusal is likely to pass by itself. Members refuse each other's tokens while their JWT key is
    /// changed. If that goes on, an operator has to look.
    pub(crate) fn is_passing(&mut self, refusal: &Status) -> bool {
        is_outdated_jwt(refusal)
            || (needs_login(refusal) && self.refused_since.get_or_insert_with(Instant::now).elapsed() < INVALID_MAX)
    }

    /// Records that the upstream has accepted the token.
    pub(crate) fn record_accepted(&mut self) {
        self.refused_since = None;
    }

    /// Logs in again if `error` refuses the token of a call, and returns the error otherwise. `logins` counts the
    /// attempts of that call, which are limited.
    pub(crate) async fn log_in_after(
        &mut self,
        caller: &UpstreamCaller,
        error: Status,
        logins: &mut usize,
    ) -> Result<(), Status> {
        *logins += 1;
        if needs_login(&error) && *logins <= LOGINS_MAX { self.authenticate(caller).await } else { Err(error) }
    }

    /// Drops the token unless it is a JWT, so that the next call is refused and leads to a login.
    pub(crate) fn forget_simple_token(&mut self) {
        if self.identity.auth_revision().is_none() {
            self.identity = CallerIdentity::default();
        }
    }

    /// Gets a new token if a user is configured. An upstream with auth disabled needs no token.
    pub(crate) async fn authenticate(&mut self, caller: &UpstreamCaller) -> Result<(), Status> {
        self.identity = CallerIdentity::default();
        self.reload_password().await;
        let Some(Credentials { name, password, .. }) = self.credentials.clone() else { return Ok(()) };
        if let Some(old) = self.accepted_password.clone().filter(|old| *old != password) {
            match self.log_in(caller, AuthenticateRequest { name: name.clone(), password: old }).await {
                Err(status) if Error::AuthFailed.matches(&status) => self.accepted_password = None,
                result => return result,
            }
        }
        let last_wrong = self.wrong_password.as_ref().filter(|(wrong, _)| *wrong == password).map(|(_, until)| *until);
        if last_wrong.is_some_and(|until| Instant::now() < until) {
            return Err(Error::AuthFailed.into());
        }
        let result = self.log_in(caller, AuthenticateRequest { name: name.clone(), password: password.clone() }).await;
        if result.as_ref().is_err_and(|status| Error::AuthFailed.matches(status)) {
            if last_wrong.is_none() {
                // The operator may have written NAME:PASSWORD, as for `--user`.
                let hint = name.contains(':').then_some("--upstream-user takes only the name");
                tracing::warn!(
                    user = name.split(':').next(),
                    hint,
                    "the upstream refuses the gateway's login; check --upstream-user and --upstream-password-file"
                );
            }
            self.wrong_password = Some((password, Instant::now() + WRONG_PASSWORD_PAUSE));
        }
        result
    }

    /// Sends one login, and keeps its token.
    async fn log_in(&mut self, caller: &UpstreamCaller, request: AuthenticateRequest) -> Result<(), Status> {
        let anonymous = CallerIdentity::default();
        let result = caller.unary::<AuthenticateResponse>(AUTHENTICATE, &request, &anonymous, TIMEOUT).await;
        let token = match result {
            Ok(response) => response.token,
            // Auth is disabled, or the upstream has no Auth service.
            Err(status) if Error::AuthNotEnabled.matches(&status) => return Ok(()),
            Err(status) if status.code() == Code::Unimplemented => return Ok(()),
            Err(status) => return Err(status),
        };
        let mut token = HeaderValue::try_from(token)
            .map_err(|_| Status::internal("the upstream's auth token is not a valid metadata value"))?;
        token.set_sensitive(true);
        self.identity = CallerIdentity::with_token(token);
        (self.accepted_password, self.wrong_password) = (Some(request.password), None);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn password(user: &mut GatewayUser) -> String {
        user.reload_password().await;
        // A busy machine may need longer than a login waits.
        while user.reading.is_some() {
            time::sleep(FILE_WAIT_MAX).await;
            user.reload_password().await;
        }
        user.credentials.as_ref().unwrap().password.clone()
    }

    #[tokio::test]
    async fn a_changed_password_is_used_and_a_missing_file_changes_nothing() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "old\n").unwrap();
        let mut user = GatewayUser::new(Some(Credentials::read("gateway", file.path()).unwrap()));
        fs::write(&file, "new\r\n").unwrap();
        assert_eq!(password(&mut user).await, "new");
        drop(file);
        assert_eq!(password(&mut user).await, "new");
    }

    #[tokio::test]
    async fn a_file_that_hangs_delays_one_login_and_is_used_afterwards() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("password");
        fs::write(&path, "old").unwrap();
        let mut user = GatewayUser::new(Some(Credentials::read("gateway", &path).unwrap()));
        // A read of a pipe waits for a writer.
        fs::remove_file(&path).unwrap();
        assert!(std::process::Command::new("mkfifo").arg(&path).status().unwrap().success());
        let began = Instant::now();
        for _ in 0..40 {
            user.reload_password().await;
        }
        let (waited, meanwhile) = (began.elapsed(), user.credentials.clone().unwrap().password);
        let pipe = fs::File::create(&path).unwrap();
        fs::remove_file(&path).unwrap();
        io::Write::write_all(&mut { pipe }, b"new").unwrap();
        assert!(waited < 20 * FILE_WAIT_MAX, "{waited:?}");
        assert_eq!([meanwhile, password(&mut user).await], ["old", "new"]);
    }
}
