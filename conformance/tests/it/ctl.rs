//! `forebay ctl` in situations that a script of single commands cannot set up.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::{Shutdown, SocketAddr, TcpListener},
    os::{fd::OwnedFd, unix::net::UnixStream},
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::Context as _;
use forebay_conformance::{
    cluster::{Cluster, SLOW_ELECTIONS},
    gateways::Gateway,
    network::{self, Network},
    peers,
    target::{Target, TargetKind, require},
};
use forebay_loadtest::process::KillOnDrop;
use forebay_proto::etcdserverpb::{CompactionRequest, PutRequest};
use rustix::process::Signal;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    task::spawn_blocking,
    time::{sleep, timeout},
};

use crate::{bench::metric, exit_within, harness::tests};

tests! {
    Light elect_runs_a_command_only_while_it_leads;
    Light commands_with_cluster_reach_each_member_behind_a_gateway;
    Light a_new_watch_works_after_the_token_has_expired;
    Light the_password_is_read_once_for_all_endpoints;
    Light with_auth_commands_for_each_endpoint_go_on_after_one_that_is_down;
    Light endpoints_may_be_written_as_for_etcdctl;
    Light a_log_gets_the_reason_why_there_is_no_connection;
    Light endpoints_that_accept_and_do_not_serve_get_no_request;
    Light commands_that_wait_outlast_a_lost_quorum;
    Light a_compaction_does_not_end_a_watch_whose_output_is_not_read;
    Light a_waiting_lock_leaves_a_member_that_is_cut_off = network::isolated(cut_off_waiting_locks());
    Light a_compaction_does_not_end_a_mirror_that_is_still_copying;
    Light a_signal_ends_lock_and_elect_at_every_step_before_their_command;
    Light a_lock_is_renewed_while_its_output_is_not_read;
    Light a_warning_that_is_not_read_stops_neither_renewals_nor_elect;
    Light sighup_ends_the_command_of_elect_unless_it_is_ignored;
    Light a_signal_ends_elect_when_it_cannot_resign;
    Light a_txn_outlasts_a_restart_while_it_is_typed;
    Light a_closed_pipe_is_not_a_success;
    Light a_lease_is_renewed_although_the_output_cannot_be_written;
    Light a_watch_runs_its_command_although_the_output_cannot_be_written;
    Light defrag_and_snapshot_save_succeed_although_the_output_cannot_be_written;
    Light a_mirror_goes_on_although_its_count_cannot_be_written;
    Light a_pipe_that_does_not_block_gets_all_output;
    Light a_lock_whose_renewals_have_ended_runs_no_command;
    Light a_dial_timeout_of_zero_is_no_limit;
    Light commands_for_snapshot_files_exit_as_those_of_etcdctl_3_5;
    Light the_completion_scripts_of_etcdctl_get_the_same_words;
}

/// Time limit for the output or the end of a command that runs in the background.
const LIMIT: Duration = Duration::from_secs(60);

/// A login waits for the disk, and has 2 s by default.
const SLOW_LOGIN: &str = "--dial-timeout=60s";

/// Starts `forebay ctl` for these endpoints. The variable `F` names the binary, for the commands that it runs.
fn spawn(endpoints: &str, words: &[&str]) -> anyhow::Result<Child> {
    let forebay = peers::forebay()?;
    let mut command = Command::new(&forebay);
    command.arg("ctl").args(words).env("ETCDCTL_ENDPOINTS", endpoints).env("F", &forebay);
    Ok(command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?)
}

/// Runs `forebay ctl` to its end. Returns the exit status, and standard output followed by standard error.
fn run(endpoints: &str, words: &[&str], input: &str) -> anyhow::Result<(Option<i32>, String)> {
    let mut child = spawn(endpoints, words)?;
    child.stdin.take().context("stdin is piped")?.write_all(input.as_bytes())?;
    let output = child.wait_with_output()?;
    Ok((output.status.code(), String::from_utf8([output.stdout, output.stderr].concat())?))
}

/// Starts a member with auth enabled. The password of root is `secret`.
async fn member_with_auth(args: &[&str]) -> anyhow::Result<Target> {
    require(&[TargetKind::Server])?;
    let target = Target::start(TargetKind::Server, args).await?;
    for words in [&["user", "add", "root:secret"][..], &["auth", "enable"]] {
        let (status, output) = run(&target.url(), words, "")?;
        assert_eq!(status, Some(0), "{output}");
    }
    Ok(target)
}

async fn elect_runs_a_command_only_while_it_leads() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let target = Target::start(TargetKind::Server, &[]).await?;
    let ctl = |words: &[&str]| run(&target.url(), words, "");
    let lead = |script: &str| ctl(&["elect", "job", "me", "--", "sh", "-c", script]);
    let candidates = || ctl(&["get", "--prefix", "job/"]).map(|(_, keys)| keys);

    let failed = lead(r#""$F" ctl get --print-value-only "$ETCD_ELECT_KEY"; exit 3"#)?;
    assert_eq!(failed, (Some(3), "me\nError: exit status 3\n".into()));
    assert_eq!(candidates()?, "", "the leader resigns when its command ends");

    let until_term =
        |action: &str| lead(&format!("trap 'echo TERM; exit' TERM; {action}; for n in $(seq 300); do sleep 0.1; done"));
    let deposed = until_term(r#""$F" ctl del "$ETCD_ELECT_KEY" >/dev/null"#)?;
    assert_eq!(deposed, (Some(1), "TERM\nError: elect: leadership lost\n".into()));
    let revoked = until_term(r#""$F" ctl lease revoke "${ETCD_ELECT_KEY#job/}" >/dev/null"#)?;
    assert_eq!(revoked, deposed, "the leadership ends with its lease");
    assert_eq!(until_term("kill $PPID")?, (Some(0), "TERM\n".into()));
    assert_eq!(candidates()?, "", "the leader resigns after a signal");

    assert_eq!(ctl(&["elect", "job", "me", "true"])?.0, Some(128), "a command needs the dashes");
    Ok(())
}

async fn commands_with_cluster_reach_each_member_behind_a_gateway() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let mut cluster = Cluster::start(&[TargetKind::Server; 3], &[]).await?;
    let urls = cluster.urls();
    let gateway = Gateway::start(&urls, &[]).await?;
    let ctl = |words: &[&str]| run(&gateway.client.to_string(), words, "");

    let (_, members) = ctl(&["member", "list"])?;
    assert_eq!(members.matches(&gateway.client.to_string()).count(), 3, "clients stay on the gateway: {members}");
    let (status, output) = ctl(&["defrag", "--cluster", "--command-timeout=60s"])?;
    assert_eq!((status, output.lines().count()), (Some(0), 3), "{output}");
    assert!(urls.iter().all(|url| output.contains(&format!("member[{url}]"))), "{output}");

    let follower = (cluster.leader().await? + 1) % 3;
    cluster.kill(follower);
    let (status, output) = ctl(&["endpoint", "health", "--cluster"])?;
    assert!(status == Some(1) && output.contains(&format!("{} is unhealthy", urls[follower])), "{output}");
    Ok(())
}

async fn a_new_watch_works_after_the_token_has_expired() -> anyhow::Result<()> {
    let target = member_with_auth(&["--auth-token-ttl=2"]).await?;
    assert_eq!(run(&target.url(), &["--user=root:secret", SLOW_LOGIN, "put", "key", "value"], "")?.0, Some(0));
    let mut watch = spawn(&target.url(), &["--user=root:secret", SLOW_LOGIN, "watch", "-i"])?;
    sleep(Duration::from_secs(5)).await;
    let mut input = watch.stdin.take().context("stdin is piped")?;
    input.write_all(b"watch key --rev=1\n")?;
    let output = BufReader::new(watch.stdout.take().context("stdout is piped")?);
    let events = spawn_blocking(|| output.lines().take(3).collect::<Result<Vec<_>, _>>());
    let events = timeout(Duration::from_secs(30), events).await;
    watch.kill()?;
    let errors = String::from_utf8(watch.wait_with_output()?.stderr)?;
    assert_eq!(events.with_context(|| format!("no event: {errors}"))???, ["PUT", "key", "value"], "{errors}");
    Ok(())
}

async fn the_password_is_read_once_for_all_endpoints() -> anyhow::Result<()> {
    let target = member_with_auth(&[]).await?;
    let endpoints = format!("{},{}", target.url(), target.client);
    for command in [&["endpoint", "status"][..], &["endpoint", "hashkv"], &["endpoint", "health"], &["defrag"]] {
        let (status, output) =
            run(&endpoints, &[&["--user=root", SLOW_LOGIN, "--command-timeout=60s"], command].concat(), "secret\n")?;
        assert_eq!((status, output.matches("Password:").count()), (Some(0), 1), "{command:?}: {output}");
    }
    Ok(())
}

async fn with_auth_commands_for_each_endpoint_go_on_after_one_that_is_down() -> anyhow::Result<()> {
    let target = member_with_auth(&[]).await?;
    let endpoints = format!("{},{}", forebay_loadtest::process::free_address()?, target.client);
    let flags = ["--user=root:secret", "--dial-timeout=10s", "--command-timeout=60s"];
    for (command, expected) in [
        (&["endpoint", "status"][..], format!("{}, ", target.client)),
        (&["defrag"], format!("Finished defragmenting etcd member[{}]", target.client)),
    ] {
        let (status, output) = run(&endpoints, &[&flags, command].concat(), "")?;
        assert!(status == Some(2) && output.contains(&expected), "{status:?}: {output}");
    }
    Ok(())
}

async fn endpoints_may_be_written_as_for_etcdctl() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let target = Target::start(TargetKind::Server, &[]).await?;
    let address = target.client;
    for endpoint in [format!(":{}", address.port()), format!("HTTP://{address}/v3"), format!("\"{address}\"")] {
        assert_eq!(run(&endpoint, &["put", "key", "value"], "")?, (Some(0), "OK\n".into()), "{endpoint}");
    }
    Ok(())
}

async fn a_log_gets_the_reason_why_there_is_no_connection() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let mut target = Target::start(TargetKind::Server, &[]).await?;
    target.stop().await?;
    let url = target.url();
    let expected = format!("Warning: cannot connect to {url}: connection refused\nError: context deadline exceeded\n");
    assert_eq!(run(&url, &["get", "key", "--command-timeout=2s"], "")?, (Some(1), expected));
    // A long deadline must not look like a long defragmentation.
    let (_, printed) = run(&url, &["defrag", "--command-timeout=6s"], "")?;
    let warning = format!("Warning: cannot connect to {url}: connection refused; still trying\n");
    assert!(printed.starts_with(&warning), "{printed}");
    Ok(())
}

async fn commands_for_snapshot_files_exit_as_those_of_etcdctl_3_5() -> anyhow::Result<()> {
    let etcdctl = peers::require_tool("3.5/etcdctl")?;
    for command in ["status", "restore"] {
        for arguments in
            [&[][..], &["one", "two"], &["/no/such/file"], &["--unknown", "file"], &["file", "--initial-cluster=wrong"]]
        {
            let words = [&["snapshot", command], arguments].concat();
            // etcdctl creates the data directory before it opens the snapshot.
            let dir = tempfile::tempdir()?;
            let expected = Command::new(&etcdctl).args(&words).current_dir(&dir).output()?.status.code();
            assert_eq!(run("127.0.0.1:1", &words, "")?.0, expected, "{words:?}");
        }
    }
    Ok(())
}

async fn endpoints_that_accept_and_do_not_serve_get_no_request() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let target = Target::start(TargetKind::Server, &[]).await?;
    // The kernel accepts connections for a process that hangs.
    let hung = TcpListener::bind("127.0.0.1:0")?;
    // A load balancer without a backend closes them.
    let balancer = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let useless = [hung.local_addr()?, balancer.local_addr()?];
    tokio::spawn(async move {
        while let Ok(_connection) = balancer.accept().await {
            sleep(Duration::from_millis(50)).await;
        }
    });
    for endpoints in useless.map(|address| format!("{address},{},{address}", target.client)) {
        assert_eq!(run(&endpoints, &["put", "key", "value"], "")?, (Some(0), "OK\n".into()), "{endpoints}");
        // A lock needs several requests, which take the endpoints in turn.
        assert_eq!(run(&endpoints, &["lock", "name", "true"], "")?, (Some(0), String::new()), "{endpoints}");
    }
    Ok(())
}

async fn a_closed_pipe_is_not_a_success() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let target = Target::start(TargetKind::Server, &[]).await?;
    // A real pipe would stay open while a child of another test has a copy of its other end.
    let (closed, _reader) = UnixStream::pair()?;
    closed.shutdown(Shutdown::Write)?;
    let mut put = Command::new(peers::forebay()?);
    put.args(["ctl", "put", "key", "value", "--endpoints", &target.url()]).stdout(OwnedFd::from(closed));
    assert_eq!(put.status()?.code(), Some(141));
    Ok(())
}

async fn a_lease_is_renewed_although_the_output_cannot_be_written() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let target = Target::start(TargetKind::Server, &[]).await?;
    let _lock = spawn_on_full_disk(&target.url(), &["lock", "--ttl=24", "--dial-timeout=60s", "name"])?;
    wait_for("the second renewal", async || Ok(renewals(&target).await? >= 2)).await
}

async fn a_watch_runs_its_command_although_the_output_cannot_be_written() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let (target, dir) = (Target::start(TargetKind::Server, &[]).await?, tempfile::tempdir()?);
    assert_eq!(run(&target.url(), &["put", "key", "value", "--command-timeout=60s"], "")?.0, Some(0));
    let watch = |command: &[&str]| {
        spawn_on_full_disk(&target.url(), &[&["watch", "key", "--rev=1", "--dial-timeout=60s"], command].concat())
    };
    assert_eq!(exit_code(&mut watch(&[])?.0).await?, Some(1));
    let file = dir.path().join("ran");
    let _watch = watch(&["--", "touch", file.to_str().context("a path of text")?])?;
    wait_for("the command", async || Ok(file.exists())).await
}

async fn defrag_and_snapshot_save_succeed_although_the_output_cannot_be_written() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let (target, dir) = (Target::start(TargetKind::Server, &[]).await?, tempfile::tempdir()?);
    let file = dir.path().join("backup.db");
    for words in [&["defrag"][..], &["snapshot", "save", file.to_str().context("a path of text")?]] {
        let words = [words, &["--dial-timeout=60s", "--command-timeout=60s"]].concat();
        assert_eq!(exit_code(&mut spawn_on_full_disk(&target.url(), &words)?.0).await?, Some(0), "{words:?}");
    }
    assert!(file.exists());
    Ok(())
}

async fn a_mirror_goes_on_although_its_count_cannot_be_written() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let start = || Cluster::start(&[TargetKind::Server], &["--unsafe-no-fsync"]);
    let (source, destination) = (start().await?, start().await?);
    let (from, to) = (&source.members[0], &destination.members[0]);
    let url = to.url();
    let words = |prefix| ["make-mirror", "--dial-timeout=60s", "--prefix", prefix, &url];
    let _unread = spawn_unread(&from.url(), &words("unread"))?;
    let _full = spawn_on_full_disk(&from.url(), &words("full"))?;
    let copies = async |suffix: &str| {
        for key in [format!("unread/{suffix}"), format!("full/{suffix}")] {
            from.put(&key, "").await?;
            wait_for(&key, async || Ok(!to.get(&key, false).await?.kvs.is_empty())).await?;
        }
        anyhow::Ok(())
    };
    copies("early").await?;
    // The first count is printed after 30 s.
    sleep(Duration::from_secs(31)).await;
    copies("late").await
}

async fn a_pipe_that_does_not_block_gets_all_output() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let target = Target::start(TargetKind::Server, &[]).await?;
    let value = "v".repeat(1 << 20);
    assert_eq!(run(&target.url(), &["put", "key", "--command-timeout=60s"], &value)?.0, Some(0));
    let (output, mut reader) = UnixStream::pair()?;
    output.set_nonblocking(true)?;
    let mut get = Command::new(peers::forebay()?);
    get.args(["ctl", "get", "key", "--print-value-only", "--command-timeout=60s", "--endpoints", &target.url()]);
    let mut get = KillOnDrop(get.stdout(OwnedFd::from(output)).spawn()?);
    sleep(Duration::from_secs(1)).await;
    reader.set_read_timeout(Some(LIMIT))?;
    spawn_blocking(move || std::io::Read::read_exact(&mut reader, &mut vec![0; value.len() + 1])).await??;
    assert_eq!(exit_code(&mut get).await?, Some(0));
    Ok(())
}

async fn a_lock_whose_renewals_have_ended_runs_no_command() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let mut target = Target::start(TargetKind::Server, &[]).await?;
    let url = target.url();
    assert_eq!(run(&url, &["put", "jobs/holder", "x", "--command-timeout=60s"], "")?.0, Some(0));
    let mut lock = KillOnDrop(spawn(&url, &["lock", "--ttl=5", "--dial-timeout=60s", "jobs", "true"])?);
    let keys = || anyhow::Ok(run(&url, &["get", "--prefix", "--keys-only", "jobs/"], "")?.1.matches("jobs/").count());
    wait_for("the waiting key", async || Ok(keys()? == 2)).await?;
    target.kill();
    sleep(Duration::from_secs(7)).await;
    // The member begins the lease anew.
    target.restart().await?;
    assert_eq!(run(&url, &["del", "jobs/holder", "--command-timeout=60s"], "")?.0, Some(0));
    assert_eq!(exit_code(&mut lock).await?, Some(1));
    Ok(())
}

async fn a_dial_timeout_of_zero_is_no_limit() -> anyhow::Result<()> {
    let target = member_with_auth(&[]).await?;
    let words = ["put", "key", "value", "--user=root:secret", "--dial-timeout=0"];
    assert_eq!(run(&target.url(), &words, "")?, (Some(0), "OK\n".into()));
    Ok(())
}

/// Reads up to a line of the output that is equal to `last`, and returns the lines before it.
async fn lines_before(command: &mut Child, last: &'static str) -> anyhow::Result<Vec<String>> {
    let output = BufReader::new(command.stdout.take().context("stdout is piped")?);
    let reading = spawn_blocking(move || {
        let mut before = Vec::new();
        for line in output.lines() {
            match line? {
                line if line == last => return Ok(before),
                line => before.push(line),
            }
        }
        anyhow::bail!("the output ended after {} lines, without {last:?}", before.len())
    });
    timeout(LIMIT, reading).await.with_context(|| format!("{last:?} was not printed"))??
}

/// Waits for the end of the command, and returns its exit status.
async fn exit_code(command: &mut Child) -> anyhow::Result<Option<i32>> {
    Ok(exit_within(command, LIMIT).await?.context("the command does not end")?.code())
}

/// Relays one connection to a member. Returns as soon as the client has sent `marker` in so many pieces, with the last
/// piece, which it has not passed on, and the two directions that are needed to go on.
async fn relay_until(
    listener: &tokio::net::TcpListener,
    member: SocketAddr,
    marker: &[u8],
    pieces: usize,
) -> anyhow::Result<(Vec<u8>, OwnedReadHalf, OwnedWriteHalf)> {
    let (mut from_client, mut to_client) = listener.accept().await?.0.into_split();
    let (mut from_member, mut to_member) = TcpStream::connect(member).await?.into_split();
    tokio::spawn(async move { tokio::io::copy(&mut from_member, &mut to_client).await });
    let mut seen = 0;
    loop {
        let mut piece = Vec::with_capacity(1 << 16);
        anyhow::ensure!(from_client.read_buf(&mut piece).await? > 0, "the client ended after {seen} pieces");
        seen += usize::from(piece.windows(marker.len()).any(|window| window == marker));
        if seen == pieces {
            return Ok((piece, from_client, to_member));
        }
        to_member.write_all(&piece).await?;
    }
}

async fn a_signal_ends_lock_and_elect_at_every_step_before_their_command() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let target = Target::start(TargetKind::Server, &[]).await?;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    // The requests create the key, look for an earlier one, and read the key.
    let commands = [&["lock", "jobs", "true"][..], &["elect", "jobs", "me", "--", "true"]];
    for (words, step) in commands.into_iter().flat_map(|words| [1, 2, 3].map(|step| (words, step))) {
        let mut lock = KillOnDrop(spawn(&listener.local_addr()?.to_string(), words)?);
        let (held, mut from_client, mut to_member) =
            timeout(LIMIT, relay_until(&listener, target.client, b"jobs/", step)).await??;
        lock.signal(Signal::TERM)?;
        // The command can get no response before the signal. It reacts by sending more: it revokes its lease.
        timeout(LIMIT, from_client.peek(&mut [0])).await??;
        to_member.write_all(&held).await?;
        tokio::spawn(async move { tokio::io::copy(&mut from_client, &mut to_member).await });
        assert_eq!(exit_code(&mut lock).await?, Some(1), "{words:?}, step {step}");
        let keys = run(&target.url(), &["get", "--prefix", "jobs/", "--command-timeout=60s"], "")?;
        assert_eq!(keys, (Some(0), String::new()), "{words:?}, step {step}");
    }
    Ok(())
}

/// Starts `forebay ctl` with standard output and standard error on a full socket. Returns the socket's other end too.
fn spawn_unread(endpoints: &str, words: &[&str]) -> anyhow::Result<(KillOnDrop, UnixStream)> {
    let (mut full, reader) = UnixStream::pair()?;
    full.set_nonblocking(true)?;
    while full.write(b"x").is_ok() {}
    full.set_nonblocking(false)?;
    let mut command = Command::new(peers::forebay()?);
    command.arg("ctl").args(words).env("ETCDCTL_ENDPOINTS", endpoints);
    command.stdout(OwnedFd::from(full.try_clone()?)).stderr(OwnedFd::from(full));
    Ok((KillOnDrop(command.spawn()?), reader))
}

/// Starts `forebay ctl` with standard output on a full disk.
fn spawn_on_full_disk(endpoints: &str, words: &[&str]) -> anyhow::Result<KillOnDrop> {
    let mut command = Command::new(peers::forebay()?);
    command.arg("ctl").args(words).env("ETCDCTL_ENDPOINTS", endpoints);
    Ok(KillOnDrop(command.stdout(std::fs::File::create("/dev/full")?).stderr(Stdio::null()).spawn()?))
}

/// Waits until a condition holds.
async fn wait_for(what: &str, holds: impl AsyncFn() -> anyhow::Result<bool>) -> anyhow::Result<()> {
    let waiting = async {
        while !holds().await? {
            sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    };
    timeout(LIMIT, waiting).await.with_context(|| format!("timed out waiting for {what}"))?
}

/// Returns the number of lease renewals since the member's start.
async fn renewals(target: &Target) -> anyhow::Result<u64> {
    metric(target, "etcd_debugging_lease_renewed_total").await
}

async fn a_lock_is_renewed_while_its_output_is_not_read() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let target = Target::start(TargetKind::Server, &[]).await?;
    let _lock = spawn_unread(&target.url(), &["lock", "--ttl=24", "--dial-timeout=60s", "name"])?;
    // The first renewal comes before the key is printed.
    wait_for("the second renewal", async || Ok(renewals(&target).await? >= 2)).await
}

async fn a_warning_that_is_not_read_stops_neither_renewals_nor_elect() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let mut target = Target::start(TargetKind::Server, &[]).await?;
    let (url, dir) = (target.url(), tempfile::tempdir()?);
    let granted = run(&url, &["lease", "grant", "600", "--command-timeout=60s"], "")?.1;
    let lease = granted.split(' ').nth(1).context("a lease is granted")?;
    // The file exists while the command runs.
    let file = dir.path().join("leads");
    let script = r#"trap 'rm "$0"; exit' TERM; touch "$0"; while kill -0 $PPID 2>&-; do sleep 0.1; done"#;
    let words = ["elect", "--dial-timeout=60s", "job", "me", "--", "sh", "-c", script, &file.to_string_lossy()];
    let (mut leader, output) = spawn_unread(&url, &words)?;
    wait_for("the command", async || Ok(file.exists())).await?;

    target.kill();
    let _keep_alive = spawn_unread(&url, &["lease", "keep-alive", "--dial-timeout=600s", lease])?;
    // Both print a warning after 5 s without a connection.
    sleep(Duration::from_secs(7)).await;
    target.restart().await?;
    assert_eq!(run(&url, &["del", "--prefix", "job/", "--command-timeout=60s"], "")?.0, Some(0));
    wait_for("the end of the command", async || Ok(!file.exists())).await?;
    let printed = timeout(LIMIT, spawn_blocking(move || std::io::read_to_string(output))).await???;
    assert!(printed.ends_with("Error: elect: leadership lost\n"), "{printed}");
    assert_eq!(exit_code(&mut leader).await?, Some(1));
    wait_for("a renewal", async || Ok(renewals(&target).await? >= 1)).await
}

async fn sighup_ends_the_command_of_elect_unless_it_is_ignored() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let target = Target::start(TargetKind::Server, &[]).await?;
    for (option, tenths, expected) in [("--default-signal=HUP", 300, "TERM\n"), ("--ignore-signal=HUP", 10, "")] {
        let script =
            format!("trap 'echo TERM; exit' TERM; kill -HUP $PPID; for n in $(seq {tenths}); do sleep 0.1; done");
        let mut elect = Command::new("env");
        elect.arg(option).arg(peers::forebay()?).args(["ctl", "elect", "--endpoints", &target.url()]);
        let output = elect.args(["job", "me", "--", "sh", "-c", &script]).output()?;
        assert!(output.status.success() && output.stdout == expected.as_bytes(), "{option}: {output:?}");
    }
    Ok(())
}

async fn a_signal_ends_elect_when_it_cannot_resign() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let mut target = Target::start(TargetKind::Server, &[]).await?;
    let script = "trap 'exit 3' TERM; echo leads; while kill -0 $PPID; do sleep 0.1; done";
    let words = ["elect", "--dial-timeout=60s", "job", "me", "--", "sh", "-c", script];
    let mut leader = KillOnDrop(spawn(&target.url(), &words)?);
    lines_before(&mut leader, "leads").await?;
    target.kill();
    // A request on the old connection would fail at once. The warning shows that the connection is gone.
    let mut errors = BufReader::new(leader.stderr.take().context("stderr is piped")?).lines();
    let warning = timeout(LIMIT, spawn_blocking(move || errors.next())).await??.context("a warning")??;
    assert!(warning.ends_with("still trying"), "{warning}");
    leader.signal(Signal::TERM)?;
    assert_eq!(exit_code(&mut leader).await?, Some(3));
    Ok(())
}

async fn a_txn_outlasts_a_restart_while_it_is_typed() -> anyhow::Result<()> {
    let mut target = member_with_auth(&[]).await?;
    let mut txn = KillOnDrop(spawn(&target.url(), &["txn", "-i", "--user=root:secret", SLOW_LOGIN])?);
    let mut input = txn.stdin.take().context("stdin is piped")?;
    let mut output = BufReader::new(txn.stdout.take().context("stdout is piped")?).lines();
    assert_eq!(output.next().transpose()?.as_deref(), Some("compares:"));
    target.kill();
    target.restart().await?;
    input.write_all(b"\nput key value\n\n\n")?;
    assert_eq!(exit_code(&mut txn).await?, Some(0));
    Ok(())
}

async fn commands_that_wait_outlast_a_lost_quorum() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let mut cluster = Cluster::start(&[TargetKind::Server; 2], &[]).await?;
    let url = cluster.urls().remove(0);
    // This key holds the lock.
    cluster.put(0, "name/first", "holder").await?;
    assert_eq!(run(&url, &["lease", "grant", "600"], "")?.0, Some(0));
    let lease = run(&url, &["lease", "list"], "")?.1.lines().last().context("a lease is listed")?.to_owned();
    let mut lock = KillOnDrop(spawn(&url, &["lock", "--ttl=600", "name", "echo", "locked"])?);
    let keys = || run(&url, &["get", "--prefix", "--keys-only", "name/"], "");
    cluster.wait("the lock's key", async |_| Ok(keys()?.1.matches("name/").count() == 2)).await?;
    // This command ends by itself when the key is there, or when it loses its parent.
    let script = r#"echo leads; until [ "$("$F" ctl get end 2>/dev/null)" ]; do kill -0 $PPID || exit; sleep 1; done"#;
    let mut leader = KillOnDrop(spawn(&url, &["elect", "job", "me", "--", "sh", "-c", script])?);
    lines_before(&mut leader, "leads").await?;
    sleep(Duration::from_secs(1)).await;
    // Neither can resume its watch after this.
    cluster.members[0].put("other", "1").await?;
    let revision = cluster.members[0].put("other", "2").await?;
    cluster.members[0].kv().compact(CompactionRequest { revision, physical: true }).await?;

    cluster.kill(1);
    // A member ends the streams that require a leader after three election timeouts.
    sleep(Duration::from_secs(6)).await;
    assert_eq!(exit_code(&mut KillOnDrop(spawn(&url, &["lease", "keep-alive", "--once", &lease])?)).await?, Some(2));
    cluster.restart_as(1, TargetKind::Server).await?;
    cluster.wait("the release", async |_| Ok(run(&url, &["del", "name/first"], "")?.0 == Some(0))).await?;
    lines_before(&mut lock, "locked").await?;
    sleep(Duration::from_secs(1)).await;
    cluster.put(0, "end", "now").await?;
    assert_eq!(exit_code(&mut leader).await?, Some(0), "the leader is not deposed");
    Ok(())
}

async fn a_compaction_does_not_end_a_watch_whose_output_is_not_read() -> anyhow::Result<()> {
    const EVENTS: usize = 100;
    require(&[TargetKind::Server])?;
    let cluster = Cluster::start(&[TargetKind::Server], &[]).await?;
    let mut kv = cluster.running().next().context("the member runs")?.kv();
    let mut watch = KillOnDrop(spawn(&cluster.urls()[0], &["watch", "--prefix", "key", "--rev=1"])?);
    let mut revision = 0;
    // Together, the values are much larger than the buffers between the server and the pipe.
    for _ in 0..EVENTS {
        let put = PutRequest { key: "key".into(), value: vec![b'v'; 200 << 10].into(), ..PutRequest::default() };
        revision = kv.put(put).await?.into_inner().header.context("a header")?.revision;
    }
    sleep(Duration::from_secs(8)).await;
    kv.compact(CompactionRequest { revision, physical: true }).await?;
    cluster.put(0, "key", "last").await?;
    let lines = lines_before(&mut watch, "last").await?;
    assert_eq!(lines.iter().filter(|line| *line == "PUT").count(), EVENTS + 1);
    Ok(())
}

async fn a_compaction_does_not_end_a_mirror_that_is_still_copying() -> anyhow::Result<()> {
    // More than two pages.
    const KEYS: usize = 2_100;
    require(&[TargetKind::Server])?;
    let start = || Cluster::start(&[TargetKind::Server], &["--unsafe-no-fsync"]);
    let (source, destination) = (start().await?, start().await?);
    let (from, to) = (&source.members[0], &destination.members[0]);
    for n in 0..KEYS {
        from.put(&format!("key{n:04}"), "copied").await?;
    }
    from.put("forebay/gateways/policy/1", "{}").await?;
    let _mirror = KillOnDrop(spawn(&from.url(), &["make-mirror", &to.url()])?);
    let has = async |key: &str| anyhow::Ok(!to.get(key, false).await?.kvs.is_empty());
    destination.wait("the first key", async |_| has("key0000").await).await?;
    destination.signal(0, Signal::STOP)?;
    sleep(Duration::from_secs(2)).await;
    from.put("other", "changed").await?;
    from.put("forebay/quota/guard", "").await?;
    let revision = from.put("last", "changed").await?;
    sleep(Duration::from_secs(1)).await;
    from.kv().compact(CompactionRequest { revision, physical: true }).await?;
    destination.signal(0, Signal::CONT)?;
    destination.wait("the last change", async |_| has("last").await).await?;
    assert!(has("other").await? && has(&format!("key{}", KEYS - 1)).await?);
    assert!(!has("forebay/gateways/policy/1").await? && !has("forebay/quota/guard").await?, "they are of one cluster");
    Ok(())
}

async fn cut_off_waiting_locks() -> anyhow::Result<()> {
    // The member that gets a lock's watch depends on which connections are ready first. With so many, each gets some.
    const LOCKS: usize = 15;
    require(&[TargetKind::Server])?;
    network::check_available().map_err(peers::Missing::required)?;
    let cluster = Cluster::start_in(Network::new(3)?, &[TargetKind::Server; 3], SLOW_ELECTIONS).await?;
    let urls = cluster.urls();
    let mut locks = Vec::new();
    for n in 0..LOCKS {
        cluster.put(0, &format!("name{n}/held"), "holder").await?;
        let endpoints = [&urls[n % 3..], &urls[..n % 3]].concat().join(",");
        locks.push(KillOnDrop(spawn(&endpoints, &["lock", "--ttl=600", &format!("name{n}"), "echo", "locked"])?));
    }
    let keys = || run(&urls[0], &["get", "--prefix", "--keys-only", "name"], "");
    cluster.wait("the locks' keys", async |_| Ok(keys()?.1.matches("name").count() == 2 * LOCKS)).await?;
    sleep(Duration::from_secs(1)).await;

    let leader = cluster.leader().await?;
    let (cut_off, network) = ((leader + 1) % 3, cluster.network().context("the cluster has a network")?);
    for other in [leader, (leader + 2) % 3] {
        network.cut(cut_off, other)?;
        network.cut(other, cut_off)?;
    }
    for n in 0..LOCKS {
        let release = || run(&urls[leader], &["del", &format!("name{n}/held")], "");
        cluster.wait("the release", async |_| Ok(release()?.0 == Some(0))).await?;
    }
    for lock in &mut locks {
        lines_before(lock, "locked").await?;
    }
    Ok(())
}

async fn the_completion_scripts_of_etcdctl_get_the_same_words() -> anyhow::Result<()> {
    let (etcdctl, forebay) = (peers::require_tool("3.7/etcdctl")?, peers::forebay()?);
    let offered = |program: &mut Command, line: &str| {
        let page = String::from_utf8(program.args(line.split(' ')).output()?.stdout)?;
        // The scripts read the last line as a number that says whether to offer files.
        let (lines, directive) = page.rsplit_once(':').with_context(|| format!("{line}: no directive in {page:?}"))?;
        directive.trim_end().parse::<u8>()?;
        // The descriptions differ.
        let mut words: Vec<String> = lines.lines().map(|line| line.split_inclusive('\t').take(1).collect()).collect();
        words.sort();
        anyhow::Ok(words)
    };
    for command in ["__complete", "__completeNoDesc"] {
        for typed in ["m", "member ", "get --pre", "get -w ", "get --write-out=", "--endpoints a:1 auth ", "get key"] {
            let line = format!("{command} {typed}");
            let expected = offered(&mut Command::new(&etcdctl), &line)?;
            assert_eq!(offered(Command::new(&forebay).arg("ctl"), &line)?, expected, "{line}");
        }
    }
    Ok(())
}
