//! Causes of latency: slow fsyncs, distant members, and a machine that is short of CPU or memory.

use std::{
    fs,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use forebay_conformance::{
    cluster::Cluster,
    peers::{self, Missing, Release},
    target::{TargetKind, require},
};
use forebay_loadtest::process::{Process, etcd_flags, free_address};
use forebay_proto::etcdserverpb::{PutRequest, kv_client::KvClient};
use serde_json::Value;

use super::{WAIT_MAX, channel, endpoints, examine};
use crate::{command_succeeds, harness::tests};

tests! {
    Light a_disk_that_is_slow_to_sync_is_found;
    Light high_latency_between_members_is_reported;
    Light a_lack_of_cpu_or_memory_is_reported;
}

async fn a_disk_that_is_slow_to_sync_is_found() -> anyhow::Result<()> {
    let kinds = [TargetKind::Etcd(Release::V3_7), TargetKind::Server];
    require(&kinds)?;
    if !command_succeeds("strace", &["-o", "/dev/null", "true"]) {
        anyhow::bail!(Missing::optional("strace cannot be run; apt-get install strace"));
    }
    for kind in kinds {
        let scratch = tempfile::tempdir().unwrap();
        let (client, peer) = (free_address().unwrap(), free_address().unwrap());
        // strace delays the return of each fdatasync by 100 ms. With -D the member is our child, and strace exits with
        // it.
        let mut args: Vec<String> =
            ["-D", "-f", "--seccomp-bpf", "-qq", "-o", "/dev/null", "-e", "trace=fdatasync"].map(str::to_owned).into();
        args.extend(["-e", "inject=fdatasync:delay_exit=100000", "--"].map(str::to_owned));
        match kind.release() {
            Some(release) => args.push(release.etcd().unwrap().display().to_string()),
            None => args.extend([peers::forebay().unwrap().display().to_string(), "server".to_owned()]),
        }
        args.extend(etcd_flags(&scratch.path().join("data"), "http", client, peer));
        let _slow = Process::start(Path::new("strace"), &args, client, scratch.path().join("log")).unwrap();
        let mut kv = KvClient::new(channel(format!("http://{client}")).await);
        for _ in 0..5 {
            kv.put(PutRequest { key: "a".into(), ..Default::default() }).await.unwrap();
        }
        let ill = examine(&[&format!("--endpoints={client}")]).unwrap();
        // On a busy machine, fsync may be even slower, which turns the warning into a failure.
        let found = ill.expect("disk", "WARN", "WAL fsync up to").or_else(|_| ill.expect("disk", "FAIL", "WAL fsync"));
        found.with_context(|| kind.to_string()).unwrap();
    }
    Ok(())
}

async fn high_latency_between_members_is_reported() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let cluster = Cluster::start_with_delay(Duration::from_millis(60), &[TargetKind::Server; 3], &[]).await.unwrap();
    cluster.leader().await.unwrap();
    let began = Instant::now();
    loop {
        let ill = examine(&[&endpoints(&cluster)]).unwrap();
        // Each read waits for a majority.
        let found = ill.expect("latency", "WARN", "linearizable reads");
        match found.and_then(|()| ill.expect("network", "WARN", "round trip between members up to")) {
            Ok(()) => break,
            other => assert!(began.elapsed() < WAIT_MAX, "{other:?}"),
        }
    }
    Ok(())
}

async fn a_lack_of_cpu_or_memory_is_reported() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    if !command_succeeds("unshare", &["--mount", "--map-root-user", "true"]) {
        anyhow::bail!(Missing::optional("this user may not make a mount namespace"));
    }
    let scratch = tempfile::tempdir().unwrap();
    let (loadavg, meminfo) = (scratch.path().join("loadavg"), scratch.path().join("meminfo"));
    let busy = "4096.00 4000.00 3000.00 4097/9000 12345\n";
    let idle = "0.10 0.10 0.10 1/200 12345\n";
    let memory = |available: u32, swapped: u32| {
        format!(
            "MemTotal: 8000000 kB\nMemFree: 1000 kB\nMemAvailable: {available} kB\nSwapTotal: 2000000 kB\nSwapFree: {} kB\n",
            2_000_000 - swapped
        )
    };
    for (load, memory, verdict, evidence) in [
        (busy, memory(4_000_000, 0), "WARN", "load 4096.0 on"),
        (idle, memory(100_000, 0), "WARN", "97.7MiB of 7.6GiB memory available"),
        (idle, memory(4_000_000, 1_000_000), "WARN", "976.6MiB swapped out"),
        (idle, memory(4_000_000, 0), "PASS", "load 0.1 on"),
    ] {
        fs::write(&loadavg, load).unwrap();
        fs::write(&meminfo, memory).unwrap();
        // The endpoint does not answer, and the machine could be the cause.
        let nobody = format!("--endpoints={}", free_address().unwrap());
        let output = Command::new("unshare")
            .args(["--mount", "--map-root-user", "sh", "-c"])
            .arg("mount --bind \"$1\" /proc/loadavg && mount --bind \"$2\" /proc/meminfo && shift 2 && exec \"$@\"")
            .arg("sh")
            .args([&loadavg, &meminfo])
            .arg(peers::forebay().unwrap())
            .args(["doctor", &nobody, "-o", "json"])
            .output()
            .unwrap();
        let page: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
        let machine = page["findings"].as_array().unwrap().iter().find(|finding| finding["check"] == "machine");
        let machine = machine.unwrap_or_else(|| panic!("{page:#}"));
        assert_eq!(machine["verdict"], verdict, "{machine}");
        assert!(machine["evidence"].as_str().unwrap().contains(evidence), "{machine}");
    }
    Ok(())
}
