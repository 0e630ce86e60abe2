//! The policy file: read at start, and again whenever its content changes.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use forebay_policies::{
    Policy,
    file::{self, Problem},
};
use tokio::{task, time};

use super::{Admission, quotas::upstream_quotas::warn_if_renamed};

/// A read that takes longer than this is logged. On a network volume, it may hang.
const READ_SLOW: Duration = Duration::from_secs(5);

/// A policy file.
#[derive(Debug)]
pub struct PolicyFile {
    path: PathBuf,
    options: PolicyOptions,
    /// The text at the last read, or why that failed.
    text: Option<Result<String, String>>,
    /// The text from which the active policy was loaded.
    active_text: Option<Result<String, String>>,
}

/// The settings of the process that apply to each policy that it loads.
#[derive(Clone, Debug, Default)]
pub struct PolicyOptions {
    /// True if rules and quotas only count what they would refuse.
    pub shadow: bool,
    /// The prefix of every client's keys. The file may then have no namespaces.
    pub namespace: Option<String>,
    /// True if no port asks clients for a certificate, so that `CN=` subjects match nobody.
    pub lacks_client_certificates: bool,
}

/// The reasons why a file gives no policy.
#[derive(Debug, thiserror::Error)]
pub enum PolicyError {
    /// The file cannot be read.
    #[error("cannot read the policy file {}: {error}", .path.display())]
    Unreadable {
        /// The path of the file.
        path: PathBuf,
        /// The error of the file system.
        error: io::Error,
    },
    /// The content is not a valid policy.
    #[error("{}: {}", .path.display(), list(.problems))]
    Invalid {
        /// The path of the file.
        path: PathBuf,
        /// Every problem that was found in the file.
        problems: Vec<Problem>,
    },
    /// The file has namespaces, and [`PolicyOptions::namespace`] is set.
    #[error("--namespace cannot be used with the namespaces in {}; remove the flag or them", .0.display())]
    TwoKindsOfNamespaces(PathBuf),
}

fn list(problems: &[Problem]) -> String {
    problems.iter().map(Problem::to_string).collect::<Vec<_>>().join("; ")
}

impl PolicyFile {
    /// Creates a policy file that is not read yet.
    pub fn new(path: PathBuf, options: PolicyOptions) -> PolicyFile {
        PolicyFile { path, options, text: None, active_text: None }
    }

    /// Reads and checks the policy.
    pub fn load(&mut self) -> Result<Policy, PolicyError> {
        let text = read(&self.path);
        self.text = Some(comparable(&text));
        self.active_text.clone_from(&self.text);
        parse(&self.path, text, &self.options)
    }

    /// Reads the file again. Returns `None` if its text has not changed.
    ///
    /// This compares content, not file metadata: a Kubernetes mount swaps symbolic links and an editor renames files,
    /// and metadata does not show both in the same way.
    pub async fn reload(&mut self) -> Option<Result<Policy, PolicyError>> {
        let path = self.path.clone();
        let mut reading = task::spawn_blocking(move || read(&path));
        let text = if let Ok(text) = time::timeout(READ_SLOW, &mut reading).await {
            text
        } else {
            tracing::warn!(policy = %self.path.display(), "reading the policy file hangs; the last policy stays");
            reading.await
        };
        let text = text.ok()?;
        let found = Some(comparable(&text));
        if found == self.text {
            return None;
        }
        // Checking a thousand rules can take a second, and a runtime with one thread would serve nobody meanwhile.
        let (path, options) = (self.path.clone(), self.options.clone());
        let parsed = task::spawn_blocking(move || parse(&path, text, &options)).await.ok()?;
        self.text = found;
        Some(parsed)
    }
}

/// Checks a text of the file, and logs its warnings.
fn parse(path: &Path, text: Result<String, PolicyError>, options: &PolicyOptions) -> Result<Policy, PolicyError> {
    let loaded = file::load(&text?).map_err(|problems| PolicyError::Invalid { path: path.to_owned(), problems })?;
    for warning in &loaded.warnings {
        tracing::warn!(policy = %path.display(), "{warning}");
    }
    let policy = if options.shadow { loaded.policy.shadowed() } else { loaded.policy };
    let warn_about = |names: Vec<&str>, reason: &str| {
        if !names.is_empty() {
            tracing::warn!(policy = %path.display(), names = names.join(","), "{reason}");
        }
    };
    if options.lacks_client_certificates {
        warn_about(
            policy.names_needing_certificates(),
            "these rules or namespaces match no client: they have only CN= subjects, and no client URL asks for a \
             certificate; use an https:// URL with --trusted-ca-file",
        );
    }
    let Some(prefix) = &options.namespace else { return Ok(policy) };
    if !policy.namespaces.is_empty() {
        return Err(PolicyError::TwoKindsOfNamespaces(path.to_owned()));
    }
    warn_about(
        policy.names_outside(prefix),
        "these rules or quotas match no key: begin their prefixes with --namespace",
    );
    Ok(policy.with_namespace(prefix))
}

fn warn_of_moved_namespaces(old: &Policy, new: &Policy) {
    let names = old.namespaces_moved_by(new);
    if !names.is_empty() {
        tracing::warn!(
            names = names.join(","),
            "these namespaces were removed or have another prefix; restart their clients, because keys, locks and open \
             watch streams stay in the old place"
        );
    }
}

fn comparable(text: &Result<String, PolicyError>) -> Result<String, String> {
    text.as_ref().cloned().map_err(ToString::to_string)
}

fn read(path: &Path) -> Result<String, PolicyError> {
    let bytes = fs::read(path).map_err(|error| PolicyError::Unreadable { path: path.to_owned(), error })?;
    file::decode(&bytes).map_err(|problem| PolicyError::Invalid { path: path.to_owned(), problems: vec![problem] })
}

impl Admission {
    /// Reads the file, and loads its policy if the text has changed.
    pub async fn reload_if_changed(&self, file: &mut PolicyFile) {
        let reloaded = file.reload().await;
        self.0.policy_text.lock().clone_from(&file.text);
        let metrics = &self.0.metrics;
        match reloaded {
            None => {}
            // A file that was only missing or broken for a while must not undo the modes that an operator has set.
            Some(Ok(_)) if file.text == file.active_text => {
                tracing::info!(policy = %file.path.display(), "the policy file has the active policy again");
                metrics.policy_reloads.with_label_values(&["loaded"]).inc();
                metrics.policy_is_current.set(1);
            }
            Some(Ok(policy)) => {
                let Policy { name, digest, .. } = &policy;
                tracing::info!(policy = %file.path.display(), name, digest, "policy loaded");
                let previous = self.0.active_policy.load_full();
                warn_if_renamed(&previous.policy, &policy);
                warn_of_moved_namespaces(&previous.policy, &policy);
                self.set_policy(policy);
                file.active_text.clone_from(&file.text);
                metrics.policy_reloads.with_label_values(&["loaded"]).inc();
                metrics.policy_is_current.set(1);
            }
            Some(Err(error)) => {
                let error = error.to_string();
                tracing::error!(error, "the policy file cannot be used; the last good policy stays in force");
                metrics.policy_reloads.with_label_values(&["refused"]).inc();
                metrics.policy_is_current.set(0);
            }
        }
    }
}
