//! The flags of `forebay bench`. Flags that etcd's benchmark has too have the same names.

use crate::flags::{
    go,
    table::{Flag, Slot, ValueSyntax},
};

/// The values of the flags, not validated.
#[derive(Clone, Debug)]
pub struct BenchSettings {
    pub(super) endpoints: Vec<String>,
    pub(super) compare: Vec<String>,
    pub(super) cacert: String,
    pub(super) cert: String,
    pub(super) key: String,
    pub(super) insecure_skip_tls_verify: bool,
    pub(super) user: String,
    pub(super) password: String,
    pub(super) dial_timeout: go::Duration,
    pub(super) timeout: go::Duration,
    pub(super) conns: u64,
    pub(super) clients: u64,
    pub(super) processes: u64,
    pub(super) rate: String,
    pub(super) closed_loop: bool,
    pub(super) duration: go::Duration,
    pub(super) total: u64,
    pub(super) warm_up: go::Duration,
    pub(super) rounds: u64,
    pub(super) seed: u64,
    pub(super) output: String,
    pub(super) report: Vec<String>,
    pub(super) quiet: bool,
    pub(super) check: bool,
    pub(super) check_rate: u64,
    pub(super) assert: Vec<String>,
    pub(super) key_prefix: String,
    pub(super) key_size: u64,
    pub(super) key_space_size: u64,
    pub(super) val_size: u64,
    pub(super) sequential_keys: bool,
    pub(super) prefix: bool,
    pub(super) limit: i64,
    pub(super) keys_only: bool,
    pub(super) count_only: bool,
    pub(super) consistency: String,
    pub(super) stream: bool,
    pub(super) txn_ops: u64,
    pub(super) rw_ratio: String,
    pub(super) streams: u64,
    pub(super) watch_per_stream: u64,
    pub(super) watched_key_total: u64,
    pub(super) prev_kv: bool,
    pub(super) keys_per_txn: u64,
    pub(super) write_percent: u64,
    pub(super) objects: u64,
    pub(super) bystander_rate: u64,
    pub(super) all: bool,
    pub(super) speed: String,
    pub(super) share: String,
}

const SECOND: i64 = 1_000_000_000;

impl Default for BenchSettings {
    fn default() -> BenchSettings {
        BenchSettings {
            endpoints: vec!["127.0.0.1:2379".to_owned()],
            compare: Vec::new(),
            cacert: String::new(),
            cert: String::new(),
            key: String::new(),
            insecure_skip_tls_verify: false,
            user: String::new(),
            password: String::new(),
            dial_timeout: go::Duration(2 * SECOND),
            timeout: go::Duration(10 * SECOND),
            conns: 10,
            clients: 100,
            processes: 1,
            rate: "1000/s".to_owned(),
            closed_loop: false,
            duration: go::Duration(10 * SECOND),
            total: 0,
            warm_up: go::Duration(SECOND),
            rounds: 0,
            seed: 1,
            output: "text".to_owned(),
            report: Vec::new(),
            quiet: false,
            check: false,
            check_rate: 0,
            assert: Vec::new(),
            key_prefix: "bench/".to_owned(),
            key_size: 16,
            key_space_size: 10_000,
            val_size: 256,
            sequential_keys: false,
            prefix: false,
            limit: 0,
            keys_only: false,
            count_only: false,
            consistency: "l".to_owned(),
            stream: false,
            txn_ops: 10,
            rw_ratio: "1".to_owned(),
            streams: 10,
            watch_per_stream: 0,
            watched_key_total: 1,
            prev_kv: false,
            keys_per_txn: 1,
            write_percent: 50,
            objects: 10_000,
            bystander_rate: 200,
            all: false,
            speed: "1".to_owned(),
            share: String::new(),
        }
    }
}

const TARGET: &str = "Target";
const LOAD: &str = "Load";
const REPORT: &str = "Report";
const KEYS: &str = "Keys and values";
const RANGE: &str = "range, range-stream, txn-mixed, storm";
const TXN: &str = "txn-put, txn-mixed, stm";
const WATCH: &str = "watch, watch-latency";
const STORM: &str = "storm, abuse";
const REPLAY: &str = "replay";

#[rustfmt::skip]
pub fn flags() -> Vec<Flag<BenchSettings>> {
    use Slot::{Bool, Choice, Int, List, Text, Uint, Unused};
    let flag = Flag::new;
    vec![
        flag(TARGET, "endpoints", List(|s| &mut s.endpoints), "Endpoints of the target. Connections are spread over all of them."),
        flag(TARGET, "compare", List(|s| &mut s.compare), "Targets to compare with the first one, measured alternately: HOST:PORT, or NAME=HOST:PORT. Replaces --endpoints.").repeatable(),
        flag(TARGET, "cacert", Text(|s| &mut s.cacert), "File with the CAs that sign the endpoints' certificates. Endpoints without a scheme then use TLS, unless --compare names an https target."),
        flag(TARGET, "cert", Text(|s| &mut s.cert), "File with the client certificate."),
        flag(TARGET, "key", Text(|s| &mut s.key), "File with the certificate's key. Default: the certificate's file."),
        flag(TARGET, "insecure-skip-tls-verify", Bool(|s| &mut s.insecure_skip_tls_verify), "Do not verify the server's certificate. For tests only."),
        flag(TARGET, "user", Text(|s| &mut s.user), "NAME or NAME:PASSWORD."),
        flag(TARGET, "password", Text(|s| &mut s.password), "The password, if --user has only the name."),
        flag(TARGET, "dial-timeout", Slot::Duration(|s| &mut s.dial_timeout), "Time limit for opening a connection."),
        flag(TARGET, "timeout", Slot::Duration(|s| &mut s.timeout), "Time limit for a response. Later responses count as errors."),
        flag(LOAD, "rate", Text(|s| &mut s.rate), "Requests per second: 2000/s, 100..5000 for a ramp, 500,1000,2000 for steps; 0 for a closed loop."),
        flag(LOAD, "closed-loop", Bool(|s| &mut s.closed_loop), "Each client sends its next request after the response. This understates latency: a slow server also delays the requests."),
        flag(LOAD, "duration", Slot::Duration(|s| &mut s.duration), "Duration of a measurement, for each target and round."),
        flag(LOAD, "total", Uint(|s| &mut s.total), "Number of requests instead of a duration, without a warm-up; 0 to use --duration."),
        flag(LOAD, "warm-up", Slot::Duration(|s| &mut s.warm_up), "Warm-up time before the measurement."),
        flag(LOAD, "rounds", Uint(|s| &mut s.rounds), "Rounds for each target; 0 for 3 with --compare and 1 without."),
        flag(LOAD, "conns", Uint(|s| &mut s.conns), "Connections."),
        flag(LOAD, "clients", Uint(|s| &mut s.clients), "Clients, which is also the maximum of concurrent requests."),
        flag(LOAD, "processes", Uint(|s| &mut s.processes), "Processes that share the load."),
        flag(LOAD, "seed", Uint(|s| &mut s.seed), "Seed of the random numbers."),
        flag(REPORT, "output", Choice(|s| &mut s.output, &["text", "json", "html", "hgrm"]), "Format of the report on stdout."),
        flag(REPORT, "o", Choice(|s| &mut s.output, &["text", "json", "html", "hgrm"]), "The same."),
        flag(REPORT, "report", List(|s| &mut s.report), "Files for the report. The extension is the format: .html, .json, .hgrm (only the first target), or any other for text.").repeatable(),
        flag(REPORT, "assert", List(|s| &mut s.assert), "Conditions; the exit status is 1 if one is not met: 'p99<20ms', 'bystander.p99.9<50ms', 'rate>1000', 'errors<0.1%'.").repeatable(),
        flag(REPORT, "check", Bool(|s| &mut s.check), "Record a history during the load, and check that it is linearizable and that watches missed and repeated nothing."),
        flag(REPORT, "check-rate", Uint(|s| &mut s.check_rate), "Requests per second of the clients whose history is checked; 0 for no limit."),
        flag(REPORT, "quiet", Bool(|s| &mut s.quiet), "Print nothing during the run."),
        flag(KEYS, "key-prefix", Text(|s| &mut s.key_prefix), "Prefix of the keys. k8s, abuse, replay and --check also use keys outside it."),
        flag(KEYS, "key-size", Uint(|s| &mut s.key_size), "Key size in bytes, with the prefix. A key is longer if its number does not fit."),
        flag(KEYS, "key-space-size", Uint(|s| &mut s.key_space_size), "Number of keys."),
        flag(KEYS, "keys", Uint(|s| &mut s.key_space_size), "The same."),
        flag(KEYS, "val-size", Uint(|s| &mut s.val_size), "Value size in bytes."),
        flag(KEYS, "sequential-keys", Bool(|s| &mut s.sequential_keys), "Use keys in order instead of at random."),
        flag(RANGE, "prefix", Bool(|s| &mut s.prefix), "All keys with the given key as prefix. Only range and range-stream take a key."),
        flag(RANGE, "limit", Int(|s| &mut s.limit), "Maximum number of keys; 0 for all."),
        flag(RANGE, "keys-only", Bool(|s| &mut s.keys_only), "Keys without values."),
        flag(RANGE, "count-only", Bool(|s| &mut s.count_only), "Only the number of keys."),
        flag(RANGE, "consistency", Choice(|s| &mut s.consistency, &["l", "s"]), "Linearizable, or serializable."),
        flag(RANGE, "stream", Bool(|s| &mut s.stream), "Run range as range-stream."),
        flag(TXN, "txn-ops", Uint(|s| &mut s.txn_ops), "Puts in each txn."),
        flag(TXN, "rw-ratio", Text(|s| &mut s.rw_ratio), "Read transactions per write transaction."),
        flag(TXN, "keys-per-txn", Uint(|s| &mut s.keys_per_txn), "Keys that a transaction of stm reads."),
        flag(TXN, "txn-wr-percent", Uint(|s| &mut s.write_percent), "Percentage of those keys that it writes."),
        flag(WATCH, "streams", Uint(|s| &mut s.streams), "Number of watch streams."),
        flag(WATCH, "watch-per-stream", Uint(|s| &mut s.watch_per_stream), "Watchers of each stream; 0 for 100 with watch and 10 with watch-latency."),
        flag(WATCH, "watchers-per-stream", Uint(|s| &mut s.watch_per_stream), "The same."),
        flag(WATCH, "watched-key-total", Uint(|s| &mut s.watched_key_total), "How many keys are watched."),
        flag(WATCH, "prevkv", Bool(|s| &mut s.prev_kv), "Watchers request previous values."),
        flag(WATCH, "put-rate", Text(|s| &mut s.rate), "As --rate."),
        flag(WATCH, "put-total", Uint(|s| &mut s.total), "As --total."),
        flag(STORM, "objects", Uint(|s| &mut s.objects), "Number of keys that are written for the lists; a larger number also makes abuse heavier."),
        flag(STORM, "bystander-rate", Uint(|s| &mut s.bystander_rate), "Puts per second of another client, which the load should not disturb. In storm, 0 turns it off."),
        flag(STORM, "all", Bool(|s| &mut s.all), "Run all kinds of abuse, one after the other. This is the default."),
        flag(REPLAY, "speed", Text(|s| &mut s.speed), "Speed of the replay, as a multiple of the recording's."),
        flag("", "sample", Unused(ValueSyntax::Bool, SECONDS), ""),
        flag("", "precise", Unused(ValueSyntax::Bool, DIGITS), ""),
        flag("", "report-perfdash", Unused(ValueSyntax::Bool, JSON), ""),
        flag("", "auto-sync-interval", Unused(ValueSyntax::Duration, "only the given endpoints are used"), ""),
        flag("", "isolation", Unused(ValueSyntax::Choice(&["c", "r", "s", "ss"]), "stm transactions always compare everything they read"), ""),
        flag("", "stm-locker", Unused(ValueSyntax::Choice(&["stm", "lock-client", "lock-rpc"]), "stm transactions always compare everything they read"), ""),
        flag("", "share", Slot::Text(|s| &mut s.share), ""),
    ]
}

const SECONDS: &str = "the report always has a sample for every second";
const DIGITS: &str = "figures always have full precision";
const JSON: &str = "-o json has every figure";
