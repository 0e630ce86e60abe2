//! Restores clusters with the mistakes that split them, or that a running copy must notice.

use std::{fs, path::Path, process::Command};

use forebay_loadtest::process::KillOnDrop;

use crate::role::{Role, forebay, free_port, program};

fn ctl(dir: &Path, member: &Role, words: &str) -> String {
    forebay(dir, &format!("ctl --endpoints=127.0.0.1:{} {words}", member.port)).unwrap()
}

/// Saves the snapshots `old.db` and `new.db`, which differ by one write.
fn save_two_snapshots(dir: &Path) {
    let member = Role::member(dir, &dir.join("lost"), "http", &[]);
    for name in ["old", "new"] {
        ctl(dir, &member, &format!("put key {name}"));
        ctl(dir, &member, &format!("snapshot save {name}.db"));
    }
}

/// Returns the flags for the restore and for the start of each of two members.
fn flags_of_two_members() -> [(String, Vec<String>); 2] {
    let urls = [(); 2].map(|()| format!("http://127.0.0.1:{}", free_port()));
    [0, 1].map(|member| {
        let shared = vec![
            format!("--name=m{member}"),
            format!("--data-dir=m{member}"),
            format!("--initial-advertise-peer-urls={}", urls[member]),
            format!("--initial-cluster=m0={},m1={}", urls[0], urls[1]),
        ];
        (shared.join(" "), [shared, vec![format!("--listen-peer-urls={}", urls[member])]].concat())
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_was_restored_without_the_list_of_members_says_that_it_is_alone() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    save_two_snapshots(dir);
    let restored = forebay(dir, "utl snapshot restore new.db --data-dir=m0").unwrap();
    assert!(restored.contains("its only member is default=http://localhost:2380"), "{restored}");
    let [(_, flags), _] = flags_of_two_members();
    Role::start_plain(dir, "server", &flags).wait_for_log("is a cluster of its own", 60).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_doctor_finds_members_that_were_restored_from_different_snapshots() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    save_two_snapshots(dir);
    let start = |(file, (shared, flags)): (&str, (String, Vec<String>))| {
        forebay(dir, &format!("utl snapshot restore {file} {shared}")).unwrap();
        Role::spawn(dir, file, "server", "http", &flags)
    };
    let mut members: Vec<Role> = ["old.db", "new.db"].into_iter().zip(flags_of_two_members()).map(start).collect();
    members.iter_mut().for_each(Role::ready);
    assert!(!members[0].log_text().contains("is a cluster of its own"));
    let endpoint = format!("--endpoints=127.0.0.1:{}", members[0].port);
    let is_reported = async || {
        let report = Command::new(program()).args(["doctor", &endpoint]).output().unwrap().stdout;
        String::from_utf8(report).unwrap().contains("members have different data")
    };
    members[0].wait_until("the doctor reports it", is_reported).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn make_mirror_ends_when_its_source_is_restored() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    save_two_snapshots(dir);
    let destination = Role::member(dir, &dir.join("copy"), "http", &[]);
    for (round, (token, reason)) in [("same", "has gone back from"), ("other", "is now the cluster")].iter().enumerate()
    {
        let restore = |name: &str, token: &str, url: String| {
            let target = format!("--data-dir={name}{round}");
            forebay(dir, &format!("utl snapshot restore old.db {target} --initial-cluster-token={token}")).unwrap();
            let peers = format!("--listen-peer-urls=http://127.0.0.1:{}", free_port());
            let mut member =
                Role::spawn(dir, name, "server", "http", &[target, peers, format!("--listen-client-urls={url}")]);
            member.ready();
            member
        };
        let url = format!("http://127.0.0.1:{}", free_port());
        let source = restore("before", "same", url.clone());
        let log = dir.join("mirror.log");
        let mut mirror = Command::new(program());
        mirror.args(["ctl", "--endpoints", &url, "make-mirror", &format!("127.0.0.1:{}", destination.port)]);
        let _mirror = KillOnDrop(mirror.stderr(fs::File::create(&log).unwrap()).spawn().unwrap());
        forebay(dir, &format!("ctl --endpoints={url} put key {token}")).unwrap();
        destination.wait_until("the key is copied", async || ctl(dir, &destination, "get key").contains(token)).await;

        drop(source);
        let source = restore("after", token, url);
        source.wait_until(reason, async || fs::read_to_string(&log).unwrap().contains(reason)).await;
    }
}
