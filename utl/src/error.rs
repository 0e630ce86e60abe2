//! The errors of the commands, with hints how to solve them.

use std::{
    io,
    path::{Path, PathBuf},
};

use forebay_storage::{
    data_dir::{LockError, repair_hint},
    db, schema,
    snap::SnapError,
    wal::WalError,
};

/// Every error of a command.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An operation on a file failed.
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// The operation.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The reason.
        source: io::Error,
    },
    /// The data directory cannot be locked.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// The db file cannot be read or written.
    #[error(transparent)]
    Db(#[from] db::Error),
    /// The db file's content does not have etcd's format.
    #[error("{}: {source}", path.display())]
    Schema {
        /// The db file.
        path: PathBuf,
        /// The error in its content.
        source: schema::Error,
    },
    /// The log cannot be read or written.
    #[error(transparent)]
    Wal(#[from] WalError),
    /// A raft snapshot file cannot be read or written.
    #[error(transparent)]
    Snap(#[from] SnapError),
    /// The output cannot be written, for example because the reader of a pipe has ended.
    #[error("cannot write the output: {0}")]
    Output(#[from] io::Error),
    /// The command refuses to do what was requested.
    #[error("{text}")]
    Refused {
        /// The reason.
        text: String,
        /// The advice to the user.
        hint: Option<String>,
    },
}

/// The result of a command.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// Creates a refusal without a hint.
    pub fn refused(text: impl Into<String>) -> Self {
        Self::Refused { text: text.into(), hint: None }
    }

    /// Creates a refusal with a hint.
    pub fn refused_with(text: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::Refused { text: text.into(), hint: Some(hint.into()) }
    }

    pub(crate) fn schema(path: &Path) -> impl FnOnce(schema::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Schema { path, source }
    }

    /// Turns damage in the db file into an error about the backup `file`, from which it comes. No member needs a repair
    /// then.
    pub(crate) fn in_backup(self, file: &Path) -> Self {
        let is_damage = matches!(&self, Self::Db(error) if error.is_damage()) || matches!(self, Self::Schema { .. });
        if !is_damage || file.ends_with("member/snap/db") {
            return self;
        }
        let hint = format!("{} is damaged, or is no snapshot: use another copy of it, or an older one", file.display());
        Self::refused_with(self.to_string(), hint)
    }

    /// Returns advice for this error, if possible as a command to run.
    #[must_use]
    pub fn hint(&self) -> Option<String> {
        match self {
            Self::Refused { hint, .. } => hint.clone(),
            Self::Lock(LockError::Locked { .. })
            | Self::Db(db::Error::Locked { .. })
            | Self::Wal(WalError::Locked { .. }) => Some(
                "a member is running on it. Stop it, or take a copy: forebay utl snapshot save FILE --endpoints HOST:PORT"
                    .to_owned(),
            ),
            Self::Db(db::Error::NoMeta { .. }) => {
                Some(format!("this is not a db file, or its meta pages are damaged: {}", repair_hint()))
            }
            Self::Schema { .. } => Some(repair_hint()),
            Self::Db(error) if error.is_damage() => Some(repair_hint()),
            Self::Wal(error) if error.is_damage() => Some(repair_hint()),
            Self::Snap(SnapError::Broken { .. }) => {
                Some("the member sets this file aside, and uses an older snapshot file if there is one".to_owned())
            }
            _ => None,
        }
    }
}

/// Adds the failed action and its path to an I/O error.
pub(crate) trait Context<T> {
    fn context(self, action: &'static str, path: &Path) -> Result<T>;
}

impl<T> Context<T> for io::Result<T> {
    fn context(self, action: &'static str, path: &Path) -> Result<T> {
        self.map_err(|source| Error::Io { action, path: path.to_owned(), source })
    }
}
