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
use http::HeaderValue;
use tonic::{Code, Status};

use super::{caller::UpstreamCaller, identity::CallerIdentity};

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

    /// Takes over a changed password. If the file cannot be read, the last one stays.
    fn reload(&mut self) {
        if let Some(Ok(read)) = self.password_file.as_ref().map(|path| Credentials::read(&self.name, path)) {
            self.password = read.password;
        }
    }
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Time limit for a login. Checking a password is slow on purpose.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Identity of the gateway's own calls: its configured user, or anonymous.
pub(crate) struct GatewayUser {
    credentials: Option<Credentials>,
    identity: CallerIdentity,
}

impl GatewayUser {
    pub(crate) fn new(credentials: Option<Credentials>) -> GatewayUser {
        GatewayUser { credentials, identity: CallerIdentity::default() }
    }

    /// Returns the identity for the gateway's next call.
    pub(crate) fn identity(&self) -> &CallerIdentity {
        &self.identity
    }

    /// Gets a new token if a user is configured. An upstream with auth disabled needs no token.
    pub(crate) async fn authenticate(&mut self, caller: &UpstreamCaller) -> Result<(), Status> {
        self.identity = CallerIdentity::default();
        let Some(credentials) = &mut self.credentials else { return Ok(()) };
        credentials.reload();
        let request = AuthenticateRequest { name: credentials.name.clone(), password: credentials.password.clone() };
        let anonymous = CallerIdentity::default();
        let result = caller.unary::<AuthenticateResponse>(AUTHENTICATE, &request, &anonymous, TIMEOUT).await;
        let token = match result {
            Ok(response) => response.token,
            // Auth is disabled, or the upstream has no Auth service.
            Err(status) if status.message() == Error::AuthNotEnabled.message() => return Ok(()),
            Err(status) if status.code() == Code::Unimplemented => return Ok(()),
            Err(status) => return Err(status),
        };
        let mut token = HeaderValue::try_from(token)
            .map_err(|_| Status::internal("the upstream's auth token is not a valid metadata value"))?;
        token.set_sensitive(true);
        self.identity = CallerIdentity::with_token(token);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changed_password_is_used_and_a_missing_file_changes_nothing() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "old\n").unwrap();
        let mut credentials = Credentials::read("gateway", file.path()).unwrap();
        fs::write(&file, "new\r\n").unwrap();
        credentials.reload();
        assert_eq!(credentials.password, "new");
        drop(file);
        credentials.reload();
        assert_eq!(credentials.password, "new");
    }
}
