//! Runs the scripts that test with other people's programs. Each script says what it checks.
//!
//! Their time limits assume that they have the machine. So they are a test program of their own, and take turns.

use std::{
    env,
    path::Path,
    process::{Command, Stdio},
    sync::{
        PoisonError, RwLock,
        atomic::{AtomicU16, Ordering},
    },
};

use forebay_conformance::{network, peers};

/// Something that a script needs besides `forebay` and Python.
#[derive(Clone, Copy)]
enum Need {
    /// A file that `install-peers.sh` puts among the peers.
    Peer(&'static str),
    /// A program that `install-peers.sh` installs as a Debian package.
    Program(&'static str),
    /// The right to create namespaces.
    Root,
}

use Need::{Peer, Program, Root};

const ETCD: Need = Peer("3.7/etcdctl");

impl Need {
    fn missing(self) -> Option<String> {
        let on_path = |name| env::split_paths(&env::var_os("PATH")?).find(|dir| dir.join(name).is_file());
        match self {
            Peer(name) => peers::tool(name).is_none().then(|| format!("{name} is {}", peers::INSTALL)),
            Program(name) => on_path(name).is_none().then(|| format!("{name} is {}", peers::INSTALL)),
            Root => network::missing(),
        }
    }
}

/// Held by each running script. Only those that mostly wait share it.
static MACHINE: RwLock<()> = RwLock::new(());

fn run_alone(line: &str, needs: &[Need]) {
    let _turn = MACHINE.write().unwrap_or_else(PoisonError::into_inner);
    run(line, needs);
}

fn restart_balancers(kind: &str, balancer: Need) {
    let _turn = MACHINE.read().unwrap_or_else(PoisonError::into_inner);
    run(&format!("conformance/balancers.py --front {kind} --back {kind}"), &[ETCD, balancer]);
}

/// Runs a command line from the root of the repository, unless something is missing. It must succeed.
fn run(line: &str, needs: &[Need]) {
    // Each script has its own ports, because another one could take a port while its server restarts.
    static FIRST_PORT: AtomicU16 = AtomicU16::new(9100);
    let Some(forebay) = peers::forebay() else { return peers::skip(line, peers::BUILD) };
    if let Some(missing) = needs.iter().chain(&[Program("python3")]).find_map(|need| need.missing()) {
        return peers::skip(line, &missing);
    }
    let output = Command::new("bash")
        .args(["-c", line])
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(".."))
        .env("FOREBAY_BIN", forebay)
        .env("FIRST_PORT", FIRST_PORT.fetch_add(50, Ordering::Relaxed).to_string())
        .envs(peers::built("examples/tonic").map(|path| ("TONIC_CLIENT", path)))
        .stdin(Stdio::null())
        .output()
        .expect("bash runs");
    print!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "`{line}` ended with {}", output.status);
}

#[test]
fn the_packages_work_in_a_minimal_debian() {
    run_alone("packaging/check.sh", &[Program("mmdebstrap"), Root]);
}

#[test]
fn the_rules_of_http2_hold() {
    run_alone("conformance/h2spec.py", &[ETCD, Peer("tools/h2spec")]);
}

#[test]
fn clients_of_many_languages_get_etcds_answers() {
    run_alone("conformance/languages.py", &[ETCD, Peer("clients/etcd-client")]);
}

#[test]
fn the_manual_works_as_it_is_written() {
    run_alone("conformance/manual.py", &[ETCD, Peer("clients/rust-example"), Program("jq"), Root]);
}

#[test]
fn a_member_serves_ten_times_more_data_than_memory() {
    run_alone("conformance/beyond_memory.py --members 1 --cycle 9 --duration 45", &[ETCD]);
}

#[test]
fn a_gateway_follows_a_member_to_another_address() {
    run_alone("conformance/new-address.sh", &[ETCD, Root]);
}

#[test]
fn under_load_haproxy_and_a_gateway_restart() {
    restart_balancers("haproxy", Program("haproxy"));
}

#[test]
fn under_load_nginx_and_a_gateway_restart() {
    restart_balancers("nginx", Peer("balancers/nginx"));
}

#[test]
fn under_load_etcds_gateway_and_ours_restart() {
    restart_balancers("etcd", Peer("3.7/etcd"));
}
