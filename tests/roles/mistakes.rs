//! Makes the mistakes of a tired operator: a wrong port, a wrong directory, an interruption, a limit that is too low.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    os::unix::{fs::MetadataExt as _, process::ExitStatusExt as _},
    path::Path,
    process::{Command, Stdio},
};

use rustix::process::{Pid, Signal, kill_process};

use crate::role::{Role, forebay, free_port, program};

/// Starts three members with the data directories `m0` to `m2`. Returns them and their peer ports.
fn cluster(dir: &Path, flags: &[String]) -> (Vec<Role>, [u16; 3]) {
    let ports = [(); 3].map(|()| free_port());
    let url = |member: usize| format!("http://127.0.0.1:{}", ports[member]);
    let spawn = |member: usize| {
        let args = [
            format!("--name=m{member}"),
            format!("--data-dir=m{member}"),
            format!("--listen-peer-urls={}", url(member)),
            format!("--initial-advertise-peer-urls={}", url(member)),
            format!("--initial-cluster=m0={},m1={},m2={}", url(0), url(1), url(2)),
        ];
        Role::spawn(dir, &format!("m{member}"), "server", "http", &[&args, flags].concat())
    };
    let mut members: Vec<Role> = (0..3).map(spawn).collect();
    members.iter_mut().for_each(Role::ready);
    (members, ports)
}

#[test]
fn a_mistake_has_its_priority_in_the_journal_but_not_in_a_redirected_log() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("stderr");
    for (other_inode, expected) in [(0, r#"<4>{"level":"warn""#), (1, r#"{"level":"warn""#)] {
        let stderr = fs::File::create(&path).unwrap();
        let file = stderr.metadata().unwrap();
        let mut server = Command::new(program());
        server.arg("server").current_dir(&dir).env("ETCD_HEARTBEAT_INTERVAL", "often").stderr(stderr);
        server.env("JOURNAL_STREAM", format!("{}:{}", file.dev(), file.ino() + other_inode));
        assert!(!server.status().unwrap().success());
        let log = fs::read_to_string(&path).unwrap();
        assert!(log.starts_with(expected), "{log}");
    }
}

#[test]
fn a_port_in_use_is_reported_with_the_flag_that_moves_it() {
    let dir = tempfile::tempdir().unwrap();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (taken, free) = (taken.local_addr().unwrap(), "127.0.0.1:0");
    let server = format!("server --listen-client-urls=http://{free} --advertise-client-urls=http://{free}");
    for (words, flag) in [
        (format!("{server} --listen-peer-urls=http://{taken}"), "with --listen-peer-urls"),
        (format!("{server} --listen-peer-urls=http://{free} --listen-metrics-urls=http://{taken}"), "-metrics-urls"),
        (format!("grpc-proxy start --endpoints=127.0.0.1:{} --listen-addr={taken}", free_port()), "--listen-addr"),
    ] {
        let refusal = forebay(dir.path(), &words).unwrap_err();
        assert!(refusal.contains("is in use") && refusal.contains(flag), "{words}: {refusal}");
    }
}

#[test]
fn wrong_ports_and_directories_are_named_and_a_member_heals_through_a_gateway() {
    let dir = tempfile::tempdir().unwrap();
    let run = |words: &str| forebay(dir.path(), words);
    let (mut members, [peer_port, _, own_peer_port]) = cluster(dir.path(), &[]);
    let gateway = Role::start_plain(dir.path(), "gateway", &[format!("--endpoints=127.0.0.1:{}", members[0].port)]);
    let (peer, gateway_url) = (format!("127.0.0.1:{peer_port}"), format!("127.0.0.1:{}", gateway.port));
    drop(members.pop());

    for (words, reason) in [
        (format!("utl heal --force --data-dir=m2 --endpoints={peer}"), "not a peer port"),
        (format!("utl snapshot save backup --endpoints={peer}"), "not a peer port"),
        (format!("utl heal --data-dir=m2/member --member=1 --endpoints={gateway_url}"), "the directory above it"),
        (format!("utl heal --data-dir=. --member=1 --endpoints={gateway_url}"), "but ./m0 has"),
        (format!("utl heal --data-dir=m2/member/snap --member=1 --endpoints={gateway_url}"), "is a part of a data"),
        (format!("utl heal --data-dir=m2/member/wal --member=1 --endpoints={gateway_url}"), "is a part of a data"),
        (format!("utl heal --force --data-dir=m2 --endpoints={peer},127.0.0.1:{own_peer_port}"), "not a peer port"),
        (
            format!(
                "utl heal --force --data-dir=m2 --initial-advertise-peer-urls=http://{peer} --endpoints={gateway_url}"
            ),
            "to move it, first run",
        ),
        (format!("top --once --endpoint=127.0.0.1:{}", members[0].port), "members do not"),
        ("utl snapshot status m2".to_owned(), "m2 is a directory"),
        ("utl snapshot restore m2 --data-dir=new".to_owned(), "m2 is a directory"),
        (
            format!(
                "server --data-dir=m2/member --listen-peer-urls=http://127.0.0.1:{own_peer_port} {}",
                client_flags()
            ),
            "the directory above it",
        ),
    ] {
        let refusal = run(&words).unwrap_err();
        assert!(refusal.contains(reason), "{words}: {refusal}");
    }
    let doctor = Command::new(program()).args(["doctor", "--endpoints", &peer]).output().unwrap();
    assert!(String::from_utf8(doctor.stdout).unwrap().contains("this is a peer port"));

    let healed = run(&format!("utl heal --force --data-dir=m2 --endpoints={peer},{gateway_url}")).unwrap();
    let how_to_resume = format!("--initial-advertise-peer-urls=http://127.0.0.1:{own_peer_port}\n");
    assert!(healed.contains(&how_to_resume) && healed.contains("now belongs to member"), "{healed}");

    let advice = "gets its data from the leader when it is started";
    let checked = run("utl check m2").unwrap();
    assert!(checked.contains(advice), "{checked}");
    // The doctor's exit status depends on the load of this machine.
    let doctor = Command::new(program()).current_dir(&dir).args(["doctor", "--data-dir=m2"]).output().unwrap();
    let found = String::from_utf8(doctor.stdout).unwrap();
    assert!(found.lines().any(|line| line.starts_with("PASS") && line.contains("data-dir")), "{found}");
}

#[test]
fn a_running_member_is_not_healed_although_its_client_url_is_closed() {
    let dir = tempfile::tempdir().unwrap();
    let run = |words: &str| forebay(dir.path(), words);
    let (members, _) = cluster(dir.path(), &[format!("--advertise-client-urls=http://127.0.0.1:{}", free_port())]);
    let at = |member: usize| format!("--endpoints=127.0.0.1:{}", members[member].port);
    let list = run(&format!("ctl {} member list", at(0))).unwrap();
    let (id, _) = list.lines().find(|line| line.contains(" m0,")).unwrap().split_once(',').unwrap();
    fs::create_dir(dir.path().join("empty")).unwrap();
    for (member, reason) in [(0, "it answers through --endpoints"), (1, "accepts connections")] {
        let refusal = run(&format!("utl heal --data-dir=empty --member={id} {}", at(member))).unwrap_err();
        assert!(refusal.contains(reason), "{refusal}");
    }
}

#[test]
fn the_doctor_finds_the_voters_behind_a_gateway_with_one_endpoint() {
    let dir = tempfile::tempdir().unwrap();
    let (members, _) = cluster(dir.path(), &[]);
    let gateway = Role::start_plain(dir.path(), "gateway", &[format!("--endpoints=127.0.0.1:{}", members[0].port)]);
    let endpoint = format!("--endpoints=127.0.0.1:{}", gateway.port);
    let report =
        String::from_utf8(Command::new(program()).args(["doctor", &endpoint]).output().unwrap().stdout).unwrap();
    assert!(report.contains("3 voters tolerate") && !report.contains("voters answered"), "{report}");
}

fn client_flags() -> String {
    let url = format!("http://127.0.0.1:{}", free_port());
    format!("--listen-client-urls={url} --advertise-client-urls={url}")
}

#[tokio::test]
async fn a_gateway_without_an_upstream_is_alive_but_not_ready() {
    let dir = tempfile::tempdir().unwrap();
    let gateway = Role::start_plain(dir.path(), "gateway", &[format!("--endpoints=127.0.0.1:{}", free_port())]);
    // The system sends this signal after a write beyond `ulimit -f`.
    gateway.signal(Signal::XFSZ);
    for (path, status) in [("/livez", 200), ("/readyz", 503), ("/livez/serializable_read", 200)] {
        let response = gateway.ask_plain(path, "").await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{path}: {response}");
    }
}

#[test]
fn an_interrupted_demo_leaves_no_files_and_no_processes() {
    interrupt_demo(Signal::TERM);
    interrupt_demo(Signal::HUP);
}

fn interrupt_demo(signal: Signal) {
    let dir = tempfile::tempdir().unwrap();
    let mut demo = Command::new("env");
    demo.arg("--default-signal=HUP").arg(program());
    let mut demo = demo.arg("demo").env("TMPDIR", dir.path()).stderr(Stdio::piped()).spawn().unwrap();
    let mut progress = BufReader::new(demo.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(progress.any(|line| line.starts_with("writing")));
    let members = fs::read_dir("/proc").unwrap().flatten().map(|process| process.path().join("cmdline"));
    let names_dir =
        |path: &Path| fs::read_to_string(path).is_ok_and(|line| line.contains(dir.path().to_str().unwrap()));
    let members: Vec<_> = members.filter(|path| names_dir(path)).collect();

    kill_process(Pid::from_child(&demo), signal).unwrap();
    assert_eq!(demo.wait().unwrap().signal(), Some(signal.as_raw()));
    assert_eq!((members.len(), members.iter().filter(|path| path.exists()).count()), (3, 0));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn the_doctor_warns_about_a_port_without_grpc() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let http_only = format!("http://127.0.0.1:{}", free_port());
    let member = Role::member(dir, &dir.join("data"), "http", &[&format!("--listen-client-http-urls={http_only}")]);
    // The exit status depends on the load of this machine.
    let findings = |url: &str| {
        let doctor = Command::new(program()).args(["doctor", "--endpoints", url]).output().unwrap();
        String::from_utf8(doctor.stdout).unwrap()
    };
    let found = findings(&http_only);
    assert!(found.contains("answers HTTP/1.1 but not gRPC"), "{found}");
    let found = findings(&format!("http://127.0.0.1:{},{http_only}", member.port));
    assert!(found.contains("1 of 1 answer and are healthy") && !found.contains("gRPC"), "{found}");
    drop(member);
    let member = Role::member(dir, &dir.join("data"), "http", &[]);
    let found = findings(&format!("http://127.0.0.1:{}", member.port));
    assert!(found.contains("leader") && !found.contains("not gRPC"), "{found}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hold_of_the_version_of_a_new_cluster_causes_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    let member = Role::member(dir.path(), &dir.path().join("data"), "http", &["--hold-cluster-version"]);
    member.wait_for_log("cannot keep a new cluster open for older etcd releases", 60).await;
}

#[test]
fn a_missing_policy_file_is_reported_before_the_data_directory_is_written() {
    let dir = tempfile::tempdir().unwrap();
    let urls = "--listen-client-urls=http://127.0.0.1:0 --advertise-client-urls=http://127.0.0.1:0";
    for role in ["up", "server"] {
        let words = format!("{role} {urls} --listen-peer-urls=http://127.0.0.1:0 --data-dir=data --policy=nope.yaml");
        let refusal = forebay(dir.path(), &words).unwrap_err();
        assert!(refusal.contains("nope.yaml") && !dir.path().join("data").exists(), "{role}: {refusal}");
    }
}
