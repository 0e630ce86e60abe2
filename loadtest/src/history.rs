//! Records a history for [`check`](crate::check). Clients read and write a few keys of their own, and watchers watch
//! them.
//!
//! The recording continues through all failures of the servers. Requests without a response are recorded as such. A
//! broken watch is resumed from its last revision, as etcd's client does.

mod clients;
mod watchers;

use std::{
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::Context as _;
use forebay_proto::{
    etcdserverpb::{RangeRequest, kv_client::KvClient},
    prefix_end,
};
use tokio::task::JoinSet;

use crate::{
    check::{self, Base, History, Operation, Report, Time, Violation, ViolationKind, Watch},
    client::{Connection, MAX_ANSWER},
};

/// The settings of a recording.
#[derive(Clone, Debug)]
pub struct RecordingConfig {
    /// The prefix of all keys. No other client may write under it.
    pub prefix: String,
    /// The number of keys. With fewer keys, clients more often use the same key.
    pub keys: u32,
    pub clients: usize,
    pub watchers: usize,
    /// The shortest time between two requests of a client.
    pub pause: Duration,
    /// The timeout of a request. After it, the response counts as lost.
    pub timeout: Duration,
    /// True if no other client writes to the cluster at all. See [`History::exclusive`].
    pub exclusive: bool,
    /// True if the clients also send compactions.
    pub compacts: bool,
    /// The seed of the random number generators.
    pub seed: u64,
}

impl Default for RecordingConfig {
    fn default() -> RecordingConfig {
        RecordingConfig {
            prefix: "check/".to_owned(),
            keys: 8,
            clients: 8,
            watchers: 6,
            pause: Duration::from_millis(5),
            timeout: Duration::from_secs(3),
            exclusive: false,
            compacts: false,
            seed: 1,
        }
    }
}

/// State that all clients and watchers share.
#[derive(Debug)]
struct Recorder {
    setup: RecordingConfig,
    began: Instant,
    is_over: AtomicBool,
    /// The time at which all clients had ended. No further writes follow.
    final_since: OnceLock<Instant>,
    /// The highest revision that any client saw.
    revision: AtomicI64,
    /// The highest revision that a client asked to compact.
    compacted: AtomicI64,
    operations: Mutex<Vec<Operation>>,
    watches: Mutex<Vec<Watch>>,
}

impl Recorder {
    fn now(&self) -> Time {
        u64::try_from(self.began.elapsed().as_nanos()).expect("nobody records for centuries")
    }

    fn is_over(&self) -> bool {
        self.is_over.load(Ordering::SeqCst)
    }

    fn is_final(&self) -> bool {
        self.final_since.get().is_some()
    }

    /// Returns true if the watchers have had their time for the last events.
    fn is_settled(&self) -> bool {
        self.final_since.get().is_some_and(|since| since.elapsed() >= SETTLE)
    }

    fn observe_revision(&self, revision: i64) {
        self.revision.fetch_max(revision, Ordering::SeqCst);
    }

    fn revision(&self) -> i64 {
        self.revision.load(Ordering::SeqCst)
    }
}

/// A recording in progress.
#[derive(Debug)]
pub struct Recording {
    base: Base,
    shared: Arc<Recorder>,
    clients: JoinSet<()>,
    watchers: JoinSet<()>,
}

/// How long watchers may take to receive the last events.
const SETTLE: Duration = Duration::from_secs(20);

impl Recording {
    /// Reads the current keys, then starts the clients and watchers. They are distributed over the connections.
    pub async fn begin(setup: RecordingConfig, connections: &[Connection]) -> anyhow::Result<Recording> {
        let mut client = KvClient::new(connections[0].clone()).max_decoding_message_size(MAX_ANSWER);
        let (key, range_end) = (setup.prefix.clone().into(), prefix_end(&setup.prefix));
        let answer = client.range(RangeRequest { key, range_end, ..Default::default() }).await;
        let answer = answer.context("what there is cannot be read")?.into_inner();
        let revision = answer.header.context("an answer has a header")?.revision;
        let shared = Arc::new(Recorder {
            setup,
            began: Instant::now(),
            is_over: AtomicBool::new(false),
            final_since: OnceLock::new(),
            revision: AtomicI64::new(revision),
            compacted: AtomicI64::new(0),
            operations: Mutex::default(),
            watches: Mutex::default(),
        });
        let (mut clients, mut watchers) = (JoinSet::new(), JoinSet::new());
        for number in 0..shared.setup.clients {
            let connection = connections[number % connections.len()].clone();
            clients.spawn(clients::run(Arc::clone(&shared), connection, number));
        }
        for number in 0..shared.setup.watchers {
            let connection = connections[number % connections.len()].clone();
            watchers.spawn(watchers::run(Arc::clone(&shared), connection, number));
        }
        Ok(Recording { base: Base { revision, kvs: answer.kvs }, shared, clients, watchers })
    }

    /// Ends the recording, and checks it. A watcher that cannot keep a stream open by now is a violation.
    pub async fn check(mut self) -> Report {
        let unfinished = self.settle().await;
        let mut report = check::check(&self.into_history());
        if unfinished > 0 {
            let text =
                format!("{unfinished} watchers could not keep a stream open within {SETTLE:?} after the last write");
            report.violations.push(Violation { kind: ViolationKind::Lost, text });
        }
        report
    }

    /// Ends the recording and returns the history. Clients finish their requests, and watchers get time for the last
    /// events.
    pub async fn end(mut self) -> History {
        self.settle().await;
        self.into_history()
    }

    /// Waits for clients and watchers. Returns the number of watchers that have not finished.
    async fn settle(&mut self) -> usize {
        self.shared.is_over.store(true, Ordering::SeqCst);
        while self.clients.join_next().await.is_some() {}
        self.shared.final_since.get_or_init(Instant::now);
        let settle = async { while self.watchers.join_next().await.is_some() {} };
        // A watcher without a stream cannot say what it has missed, and would try for ever.
        let _ = tokio::time::timeout(SETTLE + Duration::from_secs(1), settle).await;
        let unfinished = self.watchers.len();
        self.watchers.shutdown().await;
        unfinished
    }

    fn into_history(self) -> History {
        let operations = std::mem::take(&mut *self.shared.operations.lock().expect("nothing panics under this lock"));
        let mut watches = std::mem::take(&mut *self.shared.watches.lock().expect("nothing panics under this lock"));
        let last = self.shared.revision();
        for watch in watches.iter_mut().filter(|watch| watch.settled > 0) {
            watch.settled = last;
        }
        History { base: self.base, operations, watches, exclusive: self.shared.setup.exclusive }
    }
}
