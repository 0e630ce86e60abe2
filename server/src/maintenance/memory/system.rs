//! Asks the system how much memory this process may use.

use std::{fs, path::Path};

/// The memory that the control group, or else the machine, has for this process.
pub(super) fn available() -> u64 {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limits = groups.lines().flat_map(|line| group_limits(Path::new("/sys/fs/cgroup"), line));
    limits.fold(machine_memory(), u64::min)
}

/// Prefers `/proc/meminfo`, where some containers show their own limit. A hardened systemd unit may hide that file.
fn machine_memory() -> u64 {
    let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let kib = total.and_then(|total| total.trim().trim_end_matches(" kB").parse::<u64>().ok());
    kib.map_or_else(physical_memory, |kib| kib << 10)
}

fn physical_memory() -> u64 {
    let system = rustix::system::sysinfo();
    system.totalram * u64::from(system.mem_unit)
}

/// The limits of a control group, given as a line of `/proc/self/cgroup`, and of all groups around it.
fn group_limits(mount: &Path, line: &str) -> Vec<u64> {
    let mut parts = line.splitn(3, ':').skip(1);
    let (Some(controllers), Some(group)) = (parts.next(), parts.next()) else { return Vec::new() };
    let (root, file) = match controllers {
        "" => (mount.to_owned(), "memory.max"),
        "memory" => (mount.join("memory"), "memory.limit_in_bytes"),
        _ => return Vec::new(),
    };
    let group = root.join(group.trim_start_matches('/'));
    let groups = group.ancestors().take_while(|group| group.starts_with(&root));
    let limit = |group: &Path| fs::read_to_string(group.join(file)).ok()?.trim().parse().ok();
    groups.filter_map(limit).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cgroup_has_its_own_limit_and_those_of_its_parents() {
        let mount = tempfile::tempdir().unwrap();
        for (file, limit) in [
            ("pods/memory.max", "3000\n"),
            ("pods/etcd/memory.max", "max\n"),
            ("pods/etcd/member/memory.max", "4000\n"),
            ("memory/memory.limit_in_bytes", "2000\n"),
        ] {
            let path = mount.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, limit).unwrap();
        }
        assert_eq!(group_limits(mount.path(), "0::/pods/etcd/member"), [4000, 3000]);
        // With version 1, a container sees its own group at the mount point, and the host's name for it in /proc.
        assert_eq!(group_limits(mount.path(), "4:memory:/docker/1f"), [2000]);
        assert_eq!(group_limits(mount.path(), "3:cpu:/pods"), [0; 0]);
    }
}
