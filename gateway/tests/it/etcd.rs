//! Runs real etcd, if it is installed.

use std::{
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use forebay_edge::{Api, Body, Request, Response, Service};
use forebay_etcd_binaries::{KillOnDrop, etcd_binary, free_address};
use futures::future::BoxFuture;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tempfile::TempDir;
use tokio::net::TcpStream;

/// The releases that the gateway must serve.
pub(crate) const RELEASES: [&str; 3] = ["3.4", "3.5", "3.7"];

/// A member on free ports. Dropping this stops the member.
pub(crate) struct Etcd {
    command: Command,
    process: KillOnDrop,
    pub(crate) url: String,
    data: TempDir,
}

impl Etcd {
    /// Starts a cluster of one member and waits until it serves. Returns `None` if the release is not installed.
    pub(crate) async fn start(release: &str) -> Option<Etcd> {
        Some(Cluster::start(release, 1).await?.members.remove(0))
    }

    /// Stops the member as an operator does, starts it again and waits until it serves. Returns how long stopping took.
    async fn restart(&mut self) -> Duration {
        let began = Instant::now();
        self.stop().await;
        let took = began.elapsed();
        self.start_again().await;
        took
    }

    async fn stop(&mut self) {
        self.process.signal(rustix::process::Signal::TERM).expect("it runs");
        while self.process.try_wait().expect("a child").is_none() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn start_again(&mut self) {
        self.process = KillOnDrop(self.command.spawn().expect("etcd starts"));
        self.serves().await;
    }

    /// Restores the only member from its own db file, with the same IDs and a bumped revision.
    pub(crate) async fn restore(&mut self) {
        self.stop().await;
        let (member, restored) = (self.data.path().join("member"), self.data.path().join("restored"));
        let mut restore = Command::new(etcd_binary("3.7/etcdutl").expect("it comes with etcd"));
        restore.args(["snapshot", "restore", "--skip-hash-check", "--bump-revision=1000", "--mark-compacted"]);
        restore.arg(member.join("snap/db")).arg("--data-dir").arg(&restored);
        for flag in ["--name", "--initial-cluster", "--initial-advertise-peer-urls"] {
            restore.args(self.command.get_args().skip_while(|arg| *arg != flag).take(2));
        }
        assert!(restore.output().expect("etcdutl starts").status.success());
        std::fs::remove_dir_all(&member).unwrap();
        std::fs::rename(restored.join("member"), member).unwrap();
        self.start_again().await;
    }

    /// Restarts the member with one more flag.
    pub(crate) async fn restart_with(&mut self, flag: &str) {
        self.command.arg(flag);
        self.restart().await;
    }

    /// Restarts the member with the binary of another release.
    pub(crate) async fn switch_to(&mut self, release: &str) {
        let mut command = Command::new(etcd_binary(&format!("{release}/etcd")).expect("the release is installed"));
        command.args(self.command.get_args()).stdout(Stdio::null()).stderr(Stdio::null());
        self.command = command;
        self.restart().await;
    }

    /// Waits until the member answers reads, or asks for a user.
    async fn serves(&mut self) {
        for _ in 0..400 {
            if let Some(status) = self.process.try_wait().expect("a child") {
                panic!("etcd at {} ended with {status}", self.url);
            }
            if let Ok(api) = connect(&self.url).await {
                let range = crate::client::request("/etcdserverpb.KV/Range", "\n\x01k");
                let (code, text) = crate::client::call(&api, range).await.status();
                if code == 0 || text == forebay_proto::Error::UserEmpty.message() {
                    return;
                }
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        panic!("etcd at {} does not serve", self.url);
    }
}

/// A cluster whose members listen on free ports.
pub(crate) struct Cluster {
    members: Vec<Etcd>,
}

impl Cluster {
    /// Starts a cluster of one release and waits until all members serve. Returns `None` if the release is not
    /// installed.
    pub(crate) async fn start(release: &str, members: usize) -> Option<Cluster> {
        Cluster::start_with(release, &vec![Vec::new(); members]).await
    }

    /// Like [`Cluster::start`], with more flags for each member.
    pub(crate) async fn start_with(release: &str, flags: &[Vec<String>]) -> Option<Cluster> {
        let Some(binary) = etcd_binary(&format!("{release}/etcd")) else {
            report(&format!("skipped: etcd {release} is not installed; run conformance/install-peers.sh"));
            return None;
        };
        let local = || format!("http://{}", free_address().expect("a free port"));
        let peers: Vec<String> = flags.iter().map(|_| local()).collect();
        let named: Vec<String> = peers.iter().enumerate().map(|(n, peer)| format!("m{n}={peer}")).collect();
        let mut cluster = Cluster { members: Vec::new() };
        for (n, peer) in peers.iter().enumerate() {
            let (data, url) = (tempfile::tempdir().expect("a temporary directory"), local());
            let mut command = Command::new(&binary);
            command
                .arg("--data-dir")
                .arg(data.path())
                .args(["--name", &format!("m{n}"), "--initial-cluster", &named.join(","), "--log-level", "fatal"])
                .args(["--listen-client-urls", &url, "--advertise-client-urls", &url])
                .args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer])
                .args(&flags[n])
                .stdout(Stdio::null())
                .stderr(Stdio::null());
            let process = KillOnDrop(command.spawn().expect("etcd starts"));
            cluster.members.push(Etcd { command, process, url, data });
        }
        for member in &mut cluster.members {
            member.serves().await;
        }
        Some(cluster)
    }

    pub(crate) fn urls(&self) -> Vec<String> {
        self.members.iter().map(|member| member.url.clone()).collect()
    }

    /// Restarts a member. Returns how long stopping took.
    pub(crate) async fn restart(&mut self, member: usize) -> Duration {
        self.members[member].restart().await
    }
}

#[expect(clippy::print_stdout, reason = "a skipped test must say so")]
fn report(text: &str) {
    println!("{text}");
}

/// Opens a connection and returns the API that calls over it.
pub(crate) async fn connect(url: &str) -> std::io::Result<Api> {
    let authority = url.strip_prefix("http://").expect("an http URL").to_owned();
    let io = TokioIo::new(TcpStream::connect(&authority).await?);
    let (sender, connection) = handshake(TokioExecutor::new(), io).await.map_err(std::io::Error::other)?;
    tokio::spawn(connection);
    Ok(Api::new(Remote { sender, authority }))
}

struct Remote {
    sender: SendRequest<Body>,
    authority: String,
}

impl Service for Remote {
    fn call(&self, mut request: Request) -> BoxFuture<'static, Response> {
        let path = request.uri().path().to_owned();
        *request.uri_mut() = format!("http://{}{path}", self.authority).parse().expect("a URI");
        let mut sender = self.sender.clone();
        Box::pin(async move { sender.send_request(request).await.expect("a response").map(Body::new) })
    }
}
