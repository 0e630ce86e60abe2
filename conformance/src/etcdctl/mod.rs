//! Runs etcdctl of several releases against the reference and a target.
//!
//! Every line of the [script] runs on both. The exit code and the output must be equal, except for the parts that
//! depend on the run. [`masks`] lists these parts. [`twins`] compares `forebay ctl` with etcdctl.

use std::{
    collections::BTreeMap,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{LazyLock, mpsc},
    time::{Duration, Instant},
};

use anyhow::Context as _;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::OnceCell;

use crate::{
    outcome::{Names, Step},
    peers::{self, Release},
    runner::judge,
    session::Session,
    target::{Target, TargetKind},
};

mod masks;
mod script;
pub mod twins;

pub use script::{Line, script};

/// Time limit for one line.
const LIMIT: Duration = Duration::from_secs(60);

/// Runs the script with the etcdctl of a release. Returns the text of every difference.
pub async fn check(kind: TargetKind, release: Release) -> anyhow::Result<Vec<String>> {
    // The reference's record is made once, for all targets.
    static REFERENCES: LazyLock<BTreeMap<Release, OnceCell<Vec<Step>>>> =
        LazyLock::new(|| Release::ALL.map(|release| (release, OnceCell::new())).into());
    let reference = REFERENCES[&release].get_or_try_init(|| record(TargetKind::REFERENCE, release));
    let (theirs, ours) = tokio::join!(reference, record(kind, release));
    Ok(judge(kind, &format!("etcdctl {release}"), theirs?, &ours?))
}

/// Runs the script on a new target.
async fn record(kind: TargetKind, release: Release) -> anyhow::Result<Vec<Step>> {
    let etcdctl = release.etcdctl().context(peers::INSTALL)?;
    let target = Target::start(kind, &[]).await?;
    let names = Session::open(&target).await?.names;
    tokio::task::spawn_blocking(move || Runner::new(&etcdctl, &target, names)?.run(&script(release))).await?
}

/// Removes the parts of a text that depend on the run. The last argument masks all numbers.
type Mask = fn(&Names, &str, bool) -> Vec<String>;

struct Runner<'a> {
    etcdctl: &'a Path,
    endpoint: String,
    names: Names,
    /// The folder for snapshots.
    dir: TempDir,
    /// The ID of the last granted lease.
    lease: String,
    mask: Mask,
}

impl Runner<'_> {
    fn new<'a>(etcdctl: &'a PathBuf, target: &Target, mut names: Names) -> anyhow::Result<Runner<'a>> {
        let dir = TempDir::with_prefix("conformance-etcdctl-")?;
        names.text(&dir.path().display().to_string(), "folder");
        let endpoint = target.client.to_string();
        Ok(Runner { etcdctl, endpoint, names, dir, lease: String::new(), mask: masks::mask })
    }

    fn run(mut self, lines: &[Line]) -> anyhow::Result<Vec<Step>> {
        lines.iter().map(|line| self.run_line(line)).collect()
    }

    fn run_line(&mut self, line: &Line) -> anyhow::Result<Step> {
        let folder = self.dir.path().display().to_string();
        let args: Vec<String> =
            line.args.iter().map(|arg| arg.replace("{lease}", &self.lease).replace("{folder}", &folder)).collect();
        let mut command = Command::new(self.etcdctl);
        command.args(["--endpoints", &self.endpoint, "--command-timeout=30s", "--dial-timeout=30s"]).args(&args);
        command.env("ETCDCTL_API", "3").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().with_context(|| format!("cannot run {}", self.etcdctl.display()))?;
        // The pipe is closed at once, so that the command finds the end of its input.
        child.stdin.take().context("stdin is piped")?.write_all(line.stdin.as_bytes())?;
        let Output { exit, stdout, stderr } = collect(child, line.until)?;
        // "lease 694d8c1f granted with TTL(100s)"
        if let Some(("lease", rest)) = stdout.split_once(' ')
            && let Some((id, "granted")) = rest.split_once(' ').map(|(id, rest)| (id, &rest[..7]))
        {
            self.lease = id.to_owned();
        }
        let mask = |text: &str| -> Value { (self.mask)(&self.names, text, line.numbers).into() };
        let outcome = json!({ "exit": exit, "stdout": mask(&stdout), "stderr": mask(&stderr) });
        Ok(Step { call: format!("etcdctl {}", line.args.join(" ")), outcome })
    }
}

struct Output {
    exit: Option<i32>,
    stdout: String,
    stderr: String,
}

/// Waits until the command ends. If it would not end, `until` is the number of lines to wait for.
fn collect(mut child: Child, until: Option<usize>) -> anyhow::Result<Output> {
    let (send, lines) = mpsc::channel();
    let mut stdout = BufReader::new(child.stdout.take().context("stdout is piped")?);
    let reader = std::thread::spawn(move || {
        loop {
            let mut line = Vec::new();
            if stdout.read_until(b'\n', &mut line).unwrap_or(0) == 0 || send.send(line).is_err() {
                return;
            }
        }
    });
    let mut stderr_pipe = child.stderr.take().context("stderr is piped")?;
    let errors = std::thread::spawn(move || {
        let mut text = Vec::new();
        // After an error, use the text that was read before it.
        let _ = stderr_pipe.read_to_end(&mut text);
        readable(&text)
    });
    let deadline = Instant::now() + LIMIT;
    let mut stdout = Vec::new();
    let finished = loop {
        if until.is_some_and(|until| stdout.len() >= until) {
            break false;
        }
        match lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            Ok(line) => stdout.push(line),
            Err(mpsc::RecvTimeoutError::Disconnected) => break true,
            Err(mpsc::RecvTimeoutError::Timeout) => break false,
        }
    };
    if !finished {
        child.kill()?;
    }
    let exit = child.wait()?.code();
    drop(lines);
    reader.join().expect("reading lines does not panic");
    let stderr = errors.join().expect("reading text does not panic");
    Ok(Output { exit, stdout: readable(&stdout.concat()), stderr })
}

/// Converts bytes to text. Bytes that are not text are escaped, so that differences remain visible.
fn readable(bytes: &[u8]) -> String {
    let chunk = |chunk: std::str::Utf8Chunk<'_>| chunk.valid().to_owned() + &chunk.invalid().escape_ascii().to_string();
    bytes.utf8_chunks().map(chunk).collect()
}
