//! Runs a role of the binary as a process.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use forebay_edge::{Body, tls::Connector};
use forebay_loadtest::process::{KillOnDrop, cpu_of, free_address};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use rustix::process::{Pid, Resource, Rlimit, Signal};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
};

/// How many times a role is started. Another process may take the chosen port before the role binds it.
const TRIES: usize = 5;

/// If a role's directory has a file of this name, its CAs take the place of the system's.
pub const SYSTEM_CAS: &str = "system.pem";

/// If a role's directory has a file of this name, each `NAME=value` line is a variable of its environment.
pub const ENVIRONMENT: &str = "environment";

/// A running role. It is killed on drop.
pub struct Role {
    child: KillOnDrop,
    /// The client port. It may change until [`Role::ready`] returns.
    pub port: u16,
    log: PathBuf,
    /// Role, scheme and other arguments.
    arguments: (String, String, Vec<String>),
    tries: usize,
}

impl Role {
    /// Starts a role whose client port uses TLS, and waits until it is ready.
    pub fn start(dir: &Path, role: &str, args: &[String]) -> Role {
        let mut started = Role::spawn(dir, role, role, "https", args);
        started.ready();
        started
    }

    /// Like [`Role::start`], without TLS.
    pub fn start_plain(dir: &Path, role: &str, args: &[String]) -> Role {
        let mut started = Role::spawn(dir, role, role, "http", args);
        started.ready();
        started
    }

    /// Starts the only member of a new cluster, and waits until it is ready. `more` are additional flags.
    pub fn member(dir: &Path, data: &Path, scheme: &str, more: &[&str]) -> Role {
        let mut args = single_member_flags(data);
        args.extend(more.iter().map(|&flag| flag.to_owned()));
        let mut started = Role::spawn(dir, "server", "server", scheme, &args);
        started.ready();
        started
    }

    /// Starts a role without waiting for it, because members of a new cluster need each other. `name` is that of its
    /// log file.
    pub fn spawn(dir: &Path, name: &str, role: &str, scheme: &str, args: &[String]) -> Role {
        let log = dir.join(format!("{name}.log"));
        let arguments = (role.to_owned(), scheme.to_owned(), args.to_vec());
        let (child, port) = run(&log, &arguments);
        Role { child, port, log, arguments, tries: 1 }
    }

    /// Waits until the role serves clients.
    pub fn ready(&mut self) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while !self.log_text().contains("ready to serve client requests") {
            let ended = self.child.try_wait().unwrap();
            if ended.is_some() && self.tries < TRIES && self.log_text().contains("is in use") {
                (self.child, self.port) = run(&self.log, &self.arguments);
                self.tries += 1;
                continue;
            }
            assert!(ended.is_none() && Instant::now() < deadline, "{ended:?}\n{}", self.log_text());
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Kills the process, starts it on another client port, and waits until it is ready.
    pub fn restart(&mut self) {
        self.child.kill_and_wait();
        (self.child, self.port) = run(&self.log, &self.arguments);
        self.ready();
    }

    pub fn log_text(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Waits up to a minute until a condition holds. Fails with this role's log.
    pub async fn wait_until(&self, what: &str, holds: impl AsyncFn() -> bool) {
        self.wait_within(Duration::from_secs(60), what, holds).await;
    }

    async fn wait_within(&self, limit: Duration, what: &str, holds: impl AsyncFn() -> bool) {
        let began = Instant::now();
        while !holds().await {
            assert!(began.elapsed() < limit, "{what}\n{}", self.log_text());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    pub async fn wait_for_log(&self, text: &str, seconds: u64) {
        self.wait_within(Duration::from_secs(seconds), text, async || self.log_text().contains(text)).await;
    }

    pub async fn wait_for_page(&self, path: &str, text: &str) {
        self.wait_until(text, async || self.ask_plain(path, "").await.contains(text)).await;
    }

    /// Returns the fields of `/proc/PID/stat` after the program's name. The first one is the state.
    fn stat(&self) -> Vec<String> {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.child.id())).unwrap();
        stat.rsplit_once(") ").unwrap().1.split(' ').map(str::to_owned).collect()
    }

    /// Returns the CPU time of the process.
    pub fn cpu_time(&self) -> Duration {
        cpu_of(self.child.id()).unwrap()
    }

    /// Returns the resident memory of the process in bytes.
    pub fn resident(&self) -> usize {
        self.stat()[21].parse::<usize>().unwrap() * rustix::param::page_size()
    }

    /// Lowers the limit of open files, as `ulimit -n` does.
    pub fn limit_open_files(&self, files: u64) {
        let limit = Rlimit { current: Some(files), maximum: Some(files) };
        rustix::process::prlimit(Some(Pid::from_child(&self.child)), Resource::Nofile, limit).unwrap();
    }

    pub fn open_files(&self) -> usize {
        fs::read_dir(format!("/proc/{}/fd", self.child.id())).unwrap().count()
    }

    pub fn signal(&self, signal: Signal) {
        self.child.signal(signal).unwrap();
    }

    /// Sends SIGTERM `signals` times and waits for the process to end. Returns how long that took.
    pub async fn end(&self, signals: usize) -> Duration {
        let began = Instant::now();
        for _ in 0..signals {
            self.signal(Signal::TERM);
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        while self.stat()[0] != "Z" {
            assert!(began.elapsed() < Duration::from_secs(60), "it does not end\n{}", self.log_text());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        began.elapsed()
    }

    /// Sends a request with TLS and returns the whole response.
    pub async fn ask(&self, tls: &Connector, path: &str, body: &str) -> String {
        let stream = TcpStream::connect(("127.0.0.1", self.port)).await.unwrap();
        let stream =
            tls.connect(stream, "127.0.0.1").await.unwrap_or_else(|error| panic!("{error}\n{}", self.log_text()));
        exchange(stream, &request(path, body)).await
    }

    /// Sends a request without TLS and returns the whole response.
    pub async fn ask_plain(&self, path: &str, body: &str) -> String {
        self.ask_with(path, &[], body).await
    }

    /// Sends a request with additional header fields and returns the whole response.
    pub async fn ask_with(&self, path: &str, fields: &[(&str, &str)], body: &str) -> String {
        let stream = TcpStream::connect(("127.0.0.1", self.port)).await.unwrap();
        let more: String = fields.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        exchange(stream, &request(path, body).replacen("\r\n", &format!("\r\n{more}"), 1)).await
    }

    /// Logs in. Returns the token, or the whole response if there is none.
    pub async fn log_in(&self, name: &str, password: &str) -> Result<String, String> {
        let body = format!(r#"{{"name":"{name}","password":"{password}"}}"#);
        let answer = self.ask_plain("/v3/auth/authenticate", &body).await;
        let token = answer.split_once(r#""token":""#).and_then(|(_, rest)| rest.split_once('"'));
        token.map(|(token, _)| token.to_owned()).ok_or(answer)
    }
}

/// Returns a client for HTTP/2 without TLS.
pub fn http2_client() -> Client<HttpConnector, Body> {
    let mut connector = HttpConnector::new();
    // With Nagle's algorithm, each body would wait 40 ms for the acknowledgement of its head.
    connector.set_nodelay(true);
    Client::builder(TokioExecutor::new()).http2_only(true).build(connector)
}

/// Returns the flags for the only member of a new cluster.
pub fn single_member_flags(data: &Path) -> Vec<String> {
    let peer = format!("http://127.0.0.1:{}", free_port());
    vec![
        format!("--data-dir={}", data.display()),
        format!("--listen-peer-urls={peer}"),
        format!("--initial-advertise-peer-urls={peer}"),
        format!("--initial-cluster=default={peer}"),
    ]
}

/// Returns the binary under test: `FOREBAY_BIN`, or else the one that cargo built for the tests.
pub fn program() -> PathBuf {
    std::env::var_os("FOREBAY_BIN").map_or_else(|| env!("CARGO_BIN_EXE_forebay").into(), PathBuf::from)
}

/// Runs a command in `dir`. Returns its output, or its error message.
pub fn forebay(dir: &Path, words: &str) -> Result<String, String> {
    let ran = Command::new(program()).current_dir(dir).args(words.split(' ')).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if ran.status.success() { Ok(text(ran.stdout)) } else { Err(text(ran.stderr)) }
}

/// Starts the binary on a free port.
fn run(log: &Path, (role, scheme, args): &(String, String, Vec<String>)) -> (KillOnDrop, u16) {
    let (port, dir) = (free_port(), log.parent().expect("a log is in a directory"));
    let system_cas = Some(dir.join(SYSTEM_CAS)).filter(|path| path.exists());
    let environment = fs::read_to_string(dir.join(ENVIRONMENT)).unwrap_or_default();
    let child = Command::new(program())
        .arg(role)
        .arg(format!("--listen-client-urls={scheme}://127.0.0.1:{port}"))
        .arg(format!("--advertise-client-urls={scheme}://127.0.0.1:{port}"))
        .args(args)
        // Relative Unix sockets are created in this directory.
        .current_dir(dir)
        .env_clear()
        .envs(system_cas.map(|path| ("SSL_CERT_FILE", path)))
        .envs(environment.lines().filter_map(|line| line.split_once('=')))
        .stdout(Stdio::null())
        .stderr(fs::File::create(log).unwrap())
        .spawn()
        .expect("the binary runs");
    (KillOnDrop(child), port)
}

/// Sends a request and reads the response until the connection ends.
pub async fn exchange(mut stream: impl AsyncRead + AsyncWrite + Unpin, request: &str) -> String {
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    // A server that refuses a request before reading all of it may reset the connection.
    let _ = stream.read_to_end(&mut answer).await;
    String::from_utf8_lossy(&answer).into_owned()
}

/// Returns an HTTP/1.1 request. The connection ends after the response.
pub fn request(path: &str, body: &str) -> String {
    let method = if body.is_empty() { "GET" } else { "POST" };
    format!(
        "{method} {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )
}

pub fn free_port() -> u16 {
    free_address().unwrap().port()
}

/// Writes `policy.yaml` in a directory. It replaces the file in one step, so that a reload cannot see half of it.
pub fn replace_policy(dir: &Path, text: &str) {
    fs::write(dir.join("new.yaml"), text).unwrap();
    fs::rename(dir.join("new.yaml"), dir.join("policy.yaml")).unwrap();
}
