//! Asks the system how much memory this process uses, and how much it may use.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// The most that the program's code counts. A debug build has more, but the system can take such pages back.
const CODE_BYTES_MAX: u64 = 24 << 20;

/// The resident memory of this process, in bytes.
pub(super) fn resident() -> Option<u64> {
    let statm = fs::read_to_string("/proc/self/statm").ok()?;
    let mut pages = statm.split(' ').skip(1).map(|pages| pages.parse::<u64>().ok());
    let (resident, shared) = (pages.next()??, pages.next()??);
    let page = rustix::param::page_size() as u64;
    Some(resident.saturating_sub(shared) * page + CODE_BYTES_MAX.min(shared * page))
}

/// The memory that the control group, or else the machine, has for this process.
pub(super) fn available() -> Option<u64> {
    let meminfo = fs::read_to_string("/proc/meminfo").ok()?;
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let total = total.trim().trim_end_matches(" kB").parse::<u64>().ok()? << 10;
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limits = groups.lines().flat_map(group_limits);
    limits.chain([total]).min()
}

/// The limits of a control group, given as a line of `/proc/self/cgroup`, and of all groups around it.
fn group_limits(line: &str) -> Vec<u64> {
    let mut parts = line.splitn(3, ':').skip(1);
    let (Some(controllers), Some(group)) = (parts.next(), parts.next()) else { return Vec::new() };
    let (root, file) = match controllers {
        "" => (PathBuf::from("/sys/fs/cgroup"), "memory.max"),
        "memory" => (PathBuf::from("/sys/fs/cgroup/memory"), "memory.limit_in_bytes"),
        _ => return Vec::new(),
    };
    let group = root.join(group.trim_start_matches('/'));
    let groups = group.ancestors().take_while(|group| group.starts_with(&root));
    let limit = |group: &Path| fs::read_to_string(group.join(file)).ok()?.trim().parse().ok();
    groups.filter_map(limit).collect()
}
