//! Row n8 of `docs/FAULTS.md`: a member's wall clock may jump by hours. No guarantee depends on it, because only the
//! files listed here read it.

use std::{fs, path::Path};

/// The files that read the wall clock, how often, and why a jump does no harm.
const WALL_CLOCK_READERS: [(&str, usize, &str); 7] = [
    ("auth/login.rs", 1, "a JWT that this member signs expires some time from now"),
    ("auth/mod.rs", 1, "a JWT contains its expiry in the signer's time"),
    ("maintenance/compactor.rs", 1, "a metric has the time of the last compaction"),
    ("membership/requests.rs", 1, "a new member's ID is made of its URLs and the time, and is refused if it exists"),
    ("peer/probing.rs", 2, "members compare their clocks, and only warn of a difference"),
    ("raft/start.rs", 1, "IDs of read rounds begin with another number at each start"),
    ("start.rs", 1, "IDs of requests begin with another number at each start"),
];

#[test]
fn n8_only_the_listed_files_read_the_wall_clock() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let (mut dirs, mut found) = (vec![src.clone()], Vec::new());
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir).unwrap() {
            let path = entry.unwrap().path();
            let name = path.strip_prefix(&src).unwrap().to_str().unwrap().to_owned();
            let is_test = name.ends_with("tests.rs") || name.contains("tests/") || name.contains("simulation/");
            if path.is_dir() {
                dirs.push(path);
            } else if !is_test {
                let asks = fs::read_to_string(&path).unwrap().matches("SystemTime::now").count();
                found.extend((asks > 0).then_some((name, asks)));
            }
        }
    }
    found.sort();
    let listed: Vec<(String, usize)> =
        WALL_CLOCK_READERS.iter().map(|(file, asks, _)| ((*file).to_owned(), *asks)).collect();
    assert_eq!(found, listed, "who asks the wall clock must say in this list why a jump does no harm");
}

/// Leases, elections and simple tokens use [`std::time::Instant`], which never jumps. Apply and the crates below the
/// member get the time passed in.
#[test]
fn n8_lower_crates_never_read_the_wall_clock() {
    for below in ["keyspace", "storage", "policies", "proto"] {
        let mut dirs = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(below).join("src")];
        while let Some(dir) = dirs.pop() {
            for entry in fs::read_dir(&dir).unwrap() {
                let path = entry.unwrap().path();
                if path.is_dir() {
                    dirs.push(path);
                } else {
                    let asks = String::from_utf8_lossy(&fs::read(&path).unwrap()).contains("SystemTime::now");
                    assert!(!asks, "{} asks the wall clock", path.display());
                }
            }
        }
    }
}
