//! Runs the scripts that test with other people's programs. Each script says what it checks.

use std::{
    env,
    path::Path,
    process::{Command, Stdio},
    sync::atomic::{AtomicU16, Ordering},
};

use forebay_conformance::{
    network,
    peers::{self, Missing},
};

use crate::harness::tests;

tests! {
    OwnCore a_member_serves_ten_times_more_data_than_memory =
        run("conformance/beyond_memory.py --members 1 --cycle 9 --duration 45", &[ETCD]);
    OwnCore a_snapshot_that_does_not_fit_beside_the_old_keys_is_installed_after_a_restart =
        run("conformance/large_snapshot.py", &[ETCD]);
    Heavy the_packages_work_in_a_minimal_debian = run("packaging/check.sh", &[Program("mmdebstrap"), Root]);
    OwnCore the_rules_of_http2_hold = run("conformance/h2spec.py", &[ETCD, Peer("tools/h2spec")]);
    OwnCore clients_of_many_languages_get_etcds_answers =
        run("conformance/languages.py", &[ETCD, Peer("clients/etcd-client")]);
    OwnCore the_manual_works_as_it_is_written =
        run("conformance/manual.py", &[ETCD, Peer("clients/rust-example"), Program("jq"), Root]);
    OwnCore a_gateway_follows_a_member_to_another_address = run("conformance/new-address.sh", &[ETCD, Root]);
    Light under_load_haproxy_and_a_gateway_restart = restart_balancers("haproxy", Program("haproxy"));
    Light under_load_nginx_and_a_gateway_restart = restart_balancers("nginx", Peer("balancers/nginx"));
    Light under_load_etcds_gateway_and_ours_restart = restart_balancers("etcd", Peer("3.7/etcd"));
}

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
    fn require(self) -> Result<(), Missing> {
        let on_path = |name| env::split_paths(&env::var_os("PATH")?).find(|dir| dir.join(name).is_file());
        match self {
            Peer(name) => peers::require_tool(name).map(drop),
            Program(name) if on_path(name).is_some() => Ok(()),
            Program(name) => Err(Missing::required(format!("{name} is {}", peers::INSTALL))),
            Root => network::check_available().map_err(Missing::required),
        }
    }
}

async fn restart_balancers(kind: &str, balancer: Need) -> anyhow::Result<()> {
    run(&format!("conformance/balancers.py --front {kind} --back {kind}"), &[ETCD, balancer]).await
}

/// Runs a command line from the root of the repository, unless something is missing. It must succeed.
async fn run(line: &str, needs: &[Need]) -> anyhow::Result<()> {
    // Each script has its own ports, because another one could take a port while its server restarts.
    static FIRST_PORT: AtomicU16 = AtomicU16::new(9100);
    let forebay = peers::forebay()?;
    needs.iter().chain(&[Program("python3")]).try_for_each(|need| need.require())?;
    let output = Command::new("bash")
        .args(["-c", line])
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(".."))
        .env("FOREBAY_BIN", forebay)
        .env("FIRST_PORT", FIRST_PORT.fetch_add(50, Ordering::Relaxed).to_string())
        .envs(peers::built("examples/tonic").map(|path| ("TONIC_CLIENT", path)))
        .stdin(Stdio::null())
        .output()
        .expect("bash runs");
    let (stdout, stderr) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    anyhow::ensure!(output.status.success(), "`{line}` ended with {}:\n{stdout}{stderr}", output.status);
    Ok(())
}
