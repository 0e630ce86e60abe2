//! Reads logs of real etcd members, and runs real etcd tools on our logs.

use std::{
    path::PathBuf,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use forebay_etcd_binaries::KillOnDrop;
use forebay_proto::{etcdserverpb, raftpb::EntryType};

use super::*;

/// Returns the path of an etcd program of this release, if it is installed.
pub(crate) fn peer(release: &str, program: &str) -> Option<PathBuf> {
    let path = forebay_etcd_binaries::etcd_binary(&format!("{release}/{program}"));
    if path.is_none() {
        eprintln!("skipped: {program} {release} is not installed; run conformance/install-peers.sh");
    }
    path
}

/// Starts a real member on `data`, puts `keys` keys, and kills the member.
pub(crate) fn run_etcd(etcd: &Path, etcdctl: &Path, data: &Path, keys: usize) {
    let [client, peer] = [(); 2].map(|()| format!("http://{}", forebay_etcd_binaries::free_address().unwrap()));
    let mut command = Command::new(etcd);
    command.args(["--name", "m1", "--log-level", "error", "--snapshot-count", "20", "--data-dir"]).arg(data);
    command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
    command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
    command.args(["--initial-cluster", &format!("m1={peer}")]);
    let member = KillOnDrop(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    let put = |key: usize| {
        let mut command = Command::new(etcdctl);
        command.env("ETCDCTL_API", "3").args(["--endpoints", &client, "--command-timeout", "1s"]);
        let value = "v".repeat(key * 10);
        let output = command.args(["put", &format!("k{key}"), &value]).output().unwrap();
        output.status.success()
    };
    let deadline = Instant::now() + Duration::from_secs(20);
    for key in 1..=keys {
        while !put(key) {
            assert!(Instant::now() < deadline, "etcd did not come up");
        }
    }
    drop(member);
}

#[test]
fn logs_of_real_members_are_read_and_continued() {
    for release in ["3.4", "3.5", "3.7"] {
        let (Some(etcd), Some(etcdctl)) = (peer(release, "etcd"), peer(release, "etcdctl")) else { continue };
        let dir = tempfile::tempdir().unwrap();
        run_etcd(&etcd, &etcdctl, dir.path(), 30);
        let wal_dir = dir.path().join("member/wal");
        // Read from the beginning, as if there were no snapshot.
        let start = Some(walpb::Snapshot { index: Some(0), term: Some(0), conf_state: None });
        let (wal, recovered) = Wal::open(&locked(OsDisk, &wal_dir).unwrap(), Options::default(), start, None).unwrap();
        drop(wal);
        let metadata = etcdserverpb::Metadata::decode(recovered.metadata.clone()).unwrap();
        assert_ne!(metadata.node_id(), 0, "{release}");
        assert_eq!(recovered.entries[0].r#type(), EntryType::EntryConfChange, "{release}");
        let puts = recovered.entries.iter().filter_map(|entry| {
            let request = etcdserverpb::InternalRaftRequest::decode(entry.data.clone()?).ok()?;
            request.put
        });
        let mut keys: Vec<_> = puts.map(|put| (put.key, put.value.len())).collect();
        // A put that was not answered in time is sent again, so it may be there twice.
        keys.dedup();
        let expected: Vec<_> = (1..=30).map(|key| (Bytes::from(format!("k{key}")), key * 10)).collect();
        assert_eq!(keys, expected, "{release}");

        let (mut wal, recovered) = reopen(&wal_dir, Options::default());
        assert!(recovered.snapshot.index() >= 20, "{release}: {:?}", recovered.snapshot);
        let last = recovered.entries.last().unwrap();
        let (index, term) = (last.index(), last.term());
        let commit = HardState { commit: Some(index + 1), ..recovered.hard_state };
        let noop = Entry { term: Some(term), index: Some(index + 1), ..Entry::default() };
        wal.append(Some(&commit), &[noop], true).unwrap();
        drop(wal);
        // The other way round: the etcd member accepts its log with our records.
        run_etcd(&etcd, &etcdctl, dir.path(), 3);
        let (_wal, after) = Wal::open(&locked(OsDisk, &wal_dir).unwrap(), Options::default(), None, None).unwrap();
        assert!(after.hard_state.commit() > index + 1, "{release}");
    }
}

#[test]
fn etcd_dump_logs_reads_ours() {
    let Some(dump) = peer("tools", "etcd-dump-logs") else { return };
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(dir.path().join("member/snap")).unwrap();
    let metadata = etcdserverpb::Metadata { node_id: Some(7), cluster_id: Some(9) }.encode_to_vec();
    let options = Options { segment_bytes: 16 << 10, segments_max: 0 };
    let path = dir.path().join("member/wal");
    let mut wal = Wal::create(&locked(OsDisk, &path).unwrap(), options, metadata.into()).unwrap();
    for index in 1..=300 {
        let put = etcdserverpb::PutRequest {
            key: format!("k{index}").into(),
            value: vec![b'v'; 100].into(),
            ..Default::default()
        };
        let request = etcdserverpb::InternalRaftRequest {
            header: Some(Default::default()),
            put: Some(put),
            ..Default::default()
        };
        let entry = entry(index, 1, &request.encode_to_vec());
        wal.append(Some(&state(1, index - 1)), &[entry], true).unwrap();
    }
    assert!(wal.segments() > 2);
    drop(wal);
    let output = Command::new(dump).arg(dir.path()).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
    // Do not compare terms and indexes, because 3.7.1 prints the addresses of those fields.
    assert!(text.contains("nodeID=7 clusterID=9") && text.contains("vote=7"), "{text}");
    assert!(text.contains("count is : 300"), "{text}");
    assert!(text.contains("key:\"k300\""), "{text}");
}
