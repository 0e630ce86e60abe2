//! A control group that limits the memory of a server, including its page cache.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::Context as _;

/// A control group. It is removed on drop, so its processes must end first.
pub(crate) struct MemoryCgroup(PathBuf);

impl MemoryCgroup {
    pub(crate) fn new(bytes: u64) -> anyhow::Result<MemoryCgroup> {
        let own = fs::read_to_string("/proc/self/cgroup")?;
        let (parent, file) = match own.lines().find_map(|line| line.split_once(":memory:/")) {
            Some((_, own)) => (Path::new("/sys/fs/cgroup/memory").join(own), "memory.limit_in_bytes"),
            // In version 2, a group with processes cannot limit groups below it.
            None => (PathBuf::from("/sys/fs/cgroup"), "memory.max"),
        };
        let path = parent.join(format!("forebay-files-{}", std::process::id()));
        fs::create_dir(&path).with_context(|| format!("cannot create {}; run as root", path.display()))?;
        let group = MemoryCgroup(path);
        fs::write(group.0.join(file), bytes.to_string())?;
        Ok(group)
    }

    /// The arguments with which `sh` runs a program in this group. Those of the program follow them.
    pub(crate) fn shell_arguments(&self, program: &Path) -> Vec<String> {
        let processes = self.0.join("cgroup.procs").display().to_string();
        vec!["-c".into(), r#"echo $$ >"$0" && exec "$@""#.into(), processes, program.display().to_string()]
    }
}

impl Drop for MemoryCgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}
