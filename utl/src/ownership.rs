//! Sets the owner, group and mode of the files that a command creates.
//!
//! Operators often run these commands as root, and then start the member as another user. That user must be able to use
//! the new files.

use std::{
    fs, io,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown},
    path::{Path, PathBuf},
};

/// The permission bits of a mode.
const PERMISSIONS: u32 = 0o7777;

/// The owner, group and modes that new files in a data directory get.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ownership {
    user: u32,
    group: u32,
    /// The modes for directories and for files. If `None`, new files keep their own modes.
    modes: Option<(u32, u32)>,
}

impl Ownership {
    /// Uses the owner and group of the directory in which new files are created.
    pub(crate) fn in_dir(dir: &Path) -> io::Result<Ownership> {
        let metadata = fs::metadata(dir)?;
        Ok(Ownership { user: metadata.uid(), group: metadata.gid(), modes: None })
    }

    /// Uses the owner, group and modes of a db file and its directory.
    pub(crate) fn of_db(path: &Path) -> io::Result<Ownership> {
        let (metadata, dir) = (fs::metadata(path)?, fs::metadata(path.parent().unwrap_or(path))?);
        let modes = Some((dir.mode() & PERMISSIONS, metadata.mode() & PERMISSIONS));
        Ok(Ownership { user: metadata.uid(), group: metadata.gid(), modes })
    }

    pub(crate) fn is_root(self) -> bool {
        self.user == 0
    }

    /// Changes the owner of a file or a directory and of everything in it. Does nothing unless the file belongs to
    /// root, because only root can change owners.
    pub(crate) fn give(self, path: &Path) -> io::Result<()> {
        let metadata = fs::symlink_metadata(path)?;
        // This process created its files as its own user, so only files of root need a change.
        if metadata.uid() != 0 || metadata.is_symlink() {
            return Ok(());
        }
        if metadata.is_dir() {
            for entry in fs::read_dir(path)? {
                self.give(&entry?.path())?;
            }
        }
        // Change the directory after its content. Until then, only root can put other files there.
        // Some mounts show every file as root's, and refuse all changes.
        if (metadata.uid(), metadata.gid()) != (self.user, self.group) {
            lchown(path, Some(self.user), Some(self.group))?;
        }
        if let Some((dir, file)) = self.modes {
            let mode = if metadata.is_dir() { dir } else { file };
            if metadata.mode() & PERMISSIONS != mode {
                fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
            }
        }
        Ok(())
    }
}

/// Returns the outermost part of a path that does not exist yet, and the directory in which that part will be created.
pub(crate) fn outermost_missing(path: &Path) -> (PathBuf, PathBuf) {
    let mut missing = path;
    for parent in path.ancestors().skip(1) {
        let parent = if parent.is_empty() { Path::new(".") } else { parent };
        if parent.exists() {
            return (missing.to_owned(), parent.to_owned());
        }
        missing = parent;
    }
    (missing.to_owned(), PathBuf::from("/"))
}
