//! Turns the command line of `forebay bench` into a validated plan.

use std::{fs::File, io::BufReader, sync::Arc, time::Duration};

use bytes::Bytes;
use forebay_loadtest::{
    abuse::Abuse,
    bench::{
        abuse_sequence::AbuseSequence,
        assertion::Assertion,
        fleet::Share,
        replay::Recording,
        run::Plan,
        scenario::{LoadParameters, SCENARIOS, Scenario},
        schedule::Rate,
    },
    history::RecordingConfig,
};
use forebay_proto::prefix_end;

use super::flags::{BenchSettings, flags};
use crate::flags::{
    Problem, go,
    syntax::{self, ParsedFlags},
};

/// The validated settings of a run.
pub struct BenchConfig {
    pub plan: Plan,
    pub settings: BenchSettings,
    /// The endpoints of each target.
    pub targets: Vec<Vec<String>>,
    pub user: Option<(String, String)>,
    pub rounds: usize,
    pub processes: usize,
    pub assertions: Vec<Assertion>,
    /// Set if this process is one of several.
    pub share: Option<Share>,
    /// Flags that were given, but do not apply to this run.
    pub idle_flags: Vec<&'static str>,
}

/// The request of a command line: to print the help page, or to run a load.
pub enum Invocation {
    Help,
    Run(Box<BenchConfig>),
}

/// Parses the arguments after `forebay bench`. Flags may stand before, between and after other arguments.
pub fn read(args: &[String]) -> Result<Invocation, Vec<Problem>> {
    let (table, mut settings) = (flags(), BenchSettings::default());
    let args = syntax::with_aliases(args, &[("endpoint", "endpoints")]);
    let ParsedFlags { rest: words, help, errors, set } = syntax::parse_interspersed(&table, &mut settings, &args);
    if help {
        return Ok(Invocation::Help);
    }
    if !errors.is_empty() {
        return Err(errors);
    }
    let mut bench = settings.bench(&words)?;
    let names = set.into_iter().map(|index| table[index].name);
    bench.idle_flags = names.filter(|flag| !bench.uses(flag, words.len() - 1)).collect();
    Ok(Invocation::Run(Box::new(bench)))
}

impl BenchConfig {
    /// Returns a warning for each number that is out of range, and for which the run uses the nearest possible one.
    pub(super) fn range_warnings(&self) -> Vec<Problem> {
        let given = &self.settings;
        let numbers = [
            ("key-space-size", given.key_space_size, 1, u64::MAX),
            // A txn may put each key only once.
            ("txn-ops", given.txn_ops, 1, given.key_space_size.max(1)),
            ("keys-per-txn", given.keys_per_txn, 1, given.key_space_size.max(1)),
            ("txn-wr-percent", given.write_percent, 0, 100),
            ("watched-key-total", given.watched_key_total, 1, u64::MAX),
        ];
        let warning = |(flag, number, min, max): (&str, u64, u64, u64)| {
            let used = number.clamp(min, max);
            let text = format!("warning: this run uses {used} for --{flag}, because {number} is not possible");
            (used != number && self.uses(flag, 0)).then(|| Problem::new(text))
        };
        numbers.into_iter().filter_map(warning).collect()
    }

    /// Returns true if a flag has an effect on this run, whose load has so many arguments.
    fn uses(&self, flag: &str, arguments: usize) -> bool {
        use Scenario::{Abuse, Range, RangeStream, Replay, Stm, Storm, TxnMixed, TxnPut, Watch, WatchLatency};
        let load = self.plan.scenario;
        match flag {
            "prefix" => matches!(load, Range | RangeStream) && arguments == 1,
            "stream" => load == RangeStream,
            "limit" | "keys-only" | "count-only" | "consistency" => {
                matches!(load, Range | RangeStream | TxnMixed | Storm)
            }
            "txn-ops" => matches!(load, TxnPut | TxnMixed),
            "rw-ratio" => load == TxnMixed,
            "keys-per-txn" | "txn-wr-percent" => load == Stm,
            "streams" | "watch-per-stream" | "watchers-per-stream" | "watched-key-total" => {
                matches!(load, Watch | WatchLatency)
            }
            "prevkv" => load.watches(),
            "objects" | "bystander-rate" => matches!(load, Storm | Abuse),
            "all" => load == Abuse,
            "speed" => load == Replay,
            "rate" => load != Replay,
            "duration" | "warm-up" => load != Replay && self.settings.total == 0,
            "check-rate" => self.settings.check,
            "password" => self.user.is_some(),
            _ => true,
        }
    }
}

/// Splits `NAME=HOST:PORT`. The name is empty if there is none.
fn split_label(target: &str) -> (&str, &str) {
    target.split_once('=').unwrap_or(("", target))
}

impl BenchSettings {
    /// Returns the settings for recording a history, if `--check` is given.
    pub(super) fn history(&self) -> Option<RecordingConfig> {
        let mut setup = RecordingConfig { seed: self.seed, ..RecordingConfig::default() };
        if self.check_rate > 0 {
            setup.pause = Duration::from_secs_f64(setup.clients as f64 / self.check_rate as f64);
        }
        self.check.then_some(setup)
    }

    /// Returns the path of the client certificate's key.
    pub(super) fn key_file(&self) -> &str {
        if self.key.is_empty() { &self.cert } else { &self.key }
    }

    /// Returns the endpoints of each target. With TLS flags, endpoints without a scheme use TLS, as in etcd's benchmark
    /// tool. The exception is a comparison with an https target, which is how the cost of TLS is measured.
    pub(super) fn targets(&self) -> Vec<Vec<String>> {
        let mut targets = match self.compare.is_empty() {
            true => vec![self.endpoints.clone()],
            false => self.compare.iter().map(|target| vec![split_label(target).1.to_owned()]).collect(),
        };
        // A user in a URL has no effect, and its password would be in every report.
        for endpoint in targets.iter_mut().flatten().filter(|endpoint| !endpoint.starts_with("unix")) {
            if let Some(end) = endpoint.rfind('@') {
                endpoint.drain(endpoint[..end].find("://").map_or(0, |scheme| scheme + 3)..=end);
            }
        }
        let uses_tls = !self.cacert.is_empty() || !self.cert.is_empty() || self.insecure_skip_tls_verify;
        let compares_tls = self.compare.iter().any(|target| split_label(target).1.starts_with("https://"));
        if uses_tls && !compares_tls {
            for endpoint in targets.iter_mut().flatten().filter(|endpoint| !endpoint.contains("://")) {
                endpoint.insert_str(0, "https://");
            }
        }
        targets
    }

    /// Returns the names that `--compare` gives to targets. A target without a name has an empty one.
    pub(super) fn labels(&self) -> Vec<String> {
        self.compare.iter().map(|target| split_label(target).0.to_owned()).collect()
    }

    fn bench(self, words: &[String]) -> Result<BenchConfig, Vec<Problem>> {
        let mut problems = Vec::new();
        let mut wrong = |problem: Problem| problems.push(problem);
        let scenario = scenario(words, self.stream).map_err(&mut wrong).unwrap_or(Scenario::Put);
        let range = self.range(scenario, words).map_err(&mut wrong).unwrap_or_default();
        let parsed_rate: Result<Rate, String> = self.rate.parse();
        let rate = parsed_rate.map_err(|error| wrong(Problem::new(error))).ok();
        if self.total > 0 && !self.closed_loop && rate.as_ref().is_some_and(|rate| !rate.is_constant()) {
            wrong(Problem::new("a rate that changes needs a duration").hint("use --duration instead of --total"));
        }
        let ratio = self.rw_ratio.parse::<f64>().ok().filter(|ratio| ratio.is_finite() && *ratio >= 0.0);
        if ratio.is_none() {
            wrong(
                Problem::new(format!("--rw-ratio={} is not a valid ratio", self.rw_ratio))
                    .hint("write a number such as 0.5"),
            );
        }
        let assertions = self
            .assert
            .iter()
            .filter_map(|text| text.parse::<Assertion>().map_err(|error| wrong(Problem::new(error))).ok());
        let assertions: Vec<Assertion> = assertions.collect();
        let share = match self.share.as_str() {
            "" => None,
            text => text.parse::<Share>().map_err(|error| wrong(Problem::new(error))).ok(),
        };
        for (flag, count) in [("conns", self.conns), ("clients", self.clients), ("processes", self.processes)] {
            if count == 0 || count > 1_000_000 {
                wrong(Problem::new(format!("--{flag}={count} is not between 1 and 1000000")));
            }
        }
        if self.streams.max(1).saturating_mul(self.watch_per_stream.max(1)) > 10_000_000 {
            wrong(Problem::new("--streams times --watch-per-stream is more than 10000000"));
        }
        for (flag, size) in [("val-size", self.val_size), ("key-size", self.key_size)] {
            if size > 64 << 20 {
                wrong(Problem::new(format!("--{flag}={size} is more than 64 MiB")));
            }
        }
        if self.total == 0 && scenario != Scenario::Replay && self.duration.to_std().is_zero() {
            wrong(Problem::new("--duration must be positive").hint("or give --total"));
        }
        let abuses = self.abuses(scenario, words).map_err(&mut wrong).unwrap_or_default();
        let recording = self.recording(scenario, words).map_err(&mut wrong).unwrap_or_default();
        if !problems.is_empty() {
            return Err(problems);
        }
        let user = match self.user.split_once(':') {
            _ if self.user.is_empty() => None,
            Some((name, password)) => Some((name.to_owned(), password.to_owned())),
            None => Some((self.user.clone(), self.password.clone())),
        };
        let is_replay = scenario == Scenario::Replay;
        let recorded = recording.iter().flat_map(|recording| recording.times()).max().unwrap_or_default();
        let is_closed = self.closed_loop || rate.as_ref().is_none_or(Rate::is_zero);
        let plan = Plan {
            scenario,
            shape: Arc::new(LoadParameters { recording, ..self.shape(scenario, range, ratio.unwrap_or(1.0)) }),
            connections: usize::try_from(self.conns).expect("checked above"),
            clients: usize::try_from(self.clients).expect("checked above"),
            rate: rate.filter(|_| !is_closed),
            // With a number of requests, the run has no time limit and measures all of them. A replay measures
            // everything too.
            warm_up: if self.total > 0 || is_replay { Duration::ZERO } else { self.warm_up.to_std() },
            duration: match abuses.entries.len() {
                0 if self.total > 0 => FOREVER,
                0 if is_replay => recorded,
                // Each kind of abuse runs for the whole duration.
                entries => self.duration.to_std() * u32::try_from(entries.max(1)).expect("there are few"),
            },
            abuses,
            total: if self.total > 0 { self.total } else { u64::MAX },
            timeout: self.timeout.to_std(),
            seed: self.seed,
            begin: None,
        };
        let rounds = match (self.rounds, self.compare.is_empty()) {
            (0, true) => 1,
            (0, false) => 3,
            (rounds, _) => usize::try_from(rounds).unwrap_or(usize::MAX),
        };
        let processes = usize::try_from(self.processes).expect("checked above");
        Ok(BenchConfig {
            plan,
            targets: self.targets(),
            settings: self,
            user,
            rounds,
            processes,
            assertions,
            share,
            idle_flags: Vec::new(),
        })
    }

    fn shape(&self, scenario: Scenario, range: Option<(Bytes, Bytes)>, ratio: f64) -> LoadParameters {
        let size = |size: u64| usize::try_from(size).unwrap_or(usize::MAX);
        LoadParameters {
            process: (0, 1),
            prefix: self.key_prefix.clone(),
            key_size: size(self.key_size),
            value_size: size(self.val_size),
            // New keys of the bystander would lengthen the lists.
            key_space: match scenario {
                Scenario::Storm => self.key_space_size.min(self.objects.max(1)),
                _ => self.key_space_size,
            },
            sequential: self.sequential_keys,
            range,
            limit: self.limit,
            serializable: self.consistency == "s",
            keys_only: self.keys_only,
            count_only: self.count_only,
            txn_ops: size(self.txn_ops),
            read_write_ratio: ratio,
            streams: size(self.streams),
            watchers_per_stream: match (self.watch_per_stream, scenario) {
                (0, Scenario::WatchLatency) => 10,
                (0, _) => 100,
                (given, _) => size(given),
            },
            watched_keys: self.watched_key_total,
            prev_kv: self.prev_kv,
            keys_per_txn: size(self.keys_per_txn),
            write_percent: u32::try_from(self.write_percent.min(100)).expect("a percentage"),
            objects: self.objects,
            bystander_rate: self.bystander_rate as f64,
            recording: None,
        }
    }

    /// Returns the kinds of abuse that the arguments name.
    fn abuses(&self, scenario: Scenario, words: &[String]) -> Result<AbuseSequence, Problem> {
        if scenario != Scenario::Abuse {
            return Ok(AbuseSequence::default());
        }
        if self.total > 0 {
            return Err(
                Problem::new("--total does not apply to abuse").hint("use --duration to set how long each kind runs")
            );
        }
        if self.bystander_rate == 0 {
            return Err(Problem::new("abuse needs a --bystander-rate above 0").hint("it measures the bystander's puts"));
        }
        let named = |word: &String| {
            Abuse::named(word).ok_or_else(|| {
                Problem::new(format!("unknown kind of abuse {}", go::quote(word)))
                    .suggest(word, &Abuse::ALL.map(Abuse::name))
            })
        };
        let mut entries = words[1..].iter().map(named).collect::<Result<Vec<_>, _>>()?;
        if self.all || entries.is_empty() {
            entries = Abuse::ALL.to_vec();
        }
        Ok(AbuseSequence { entries, size: self.objects as f64 / OBJECTS_OF_ABUSE })
    }

    /// Reads the recording that the arguments name.
    fn recording(&self, scenario: Scenario, words: &[String]) -> Result<Option<Arc<Recording>>, Problem> {
        if scenario != Scenario::Replay {
            return Ok(None);
        }
        let [_, path] = words else {
            return Err(Problem::new("replay needs a recording")
                .hint("write replay FILE, with a file that `forebay tap -o json > FILE` wrote"));
        };
        if self.closed_loop {
            return Err(Problem::new("a replay runs at the rate of its recording")
                .hint("use --speed, such as --speed 10 for ten times as fast"));
        }
        let speed = self.speed.parse::<f64>().ok().filter(|speed| speed.is_finite() && *speed >= 1e-6);
        let speed = speed.ok_or_else(|| Problem::new(format!("--speed={} is not a valid speed", self.speed)))?;
        let file = File::open(path).map_err(|error| Problem::new(format!("cannot read {path}: {error}")))?;
        let recording = Recording::read(BufReader::new(file)).map_err(|error| {
            Problem::new(format!("{path}: {error:#}")).hint("create a recording with `forebay tap -o json`")
        })?;
        Ok(Some(Arc::new(recording.at_speed(speed))))
    }

    /// Returns the range that the arguments name: a key and a range end, as in etcd's benchmark.
    fn range(&self, scenario: Scenario, words: &[String]) -> Result<Option<(Bytes, Bytes)>, Problem> {
        let takes_range = matches!(scenario, Scenario::Range | Scenario::RangeStream);
        match words.get(1..).unwrap_or_default() {
            [] => Ok(None),
            _ if matches!(scenario, Scenario::Abuse | Scenario::Replay) => Ok(None),
            [key] if takes_range && self.prefix => Ok(Some((key.clone().into(), prefix_end(key)))),
            [key] if takes_range => Ok(Some((key.clone().into(), Bytes::new()))),
            [key, end] if takes_range => Ok(Some((key.clone().into(), end.clone().into()))),
            [.., word] => Err(Problem::new(format!("{scenario} does not take the argument {}", go::quote(word)))),
        }
    }
}

/// The number of listed objects at which the abuse has its full scale.
const OBJECTS_OF_ABUSE: f64 = 20_000.0;

/// No time limit.
const FOREVER: Duration = Duration::from_secs(365 * 24 * 3600);

fn scenario(words: &[String], stream: bool) -> Result<Scenario, Problem> {
    let names = SCENARIOS.map(|(name, _)| name);
    let Some(word) = words.first() else {
        return Err(Problem::new("bench needs the name of a load").hint(format!("write one of {}", names.join(", "))));
    };
    match word.parse() {
        Ok(Scenario::Range) if stream => Ok(Scenario::RangeStream),
        Ok(scenario) => Ok(scenario),
        Err(error) => Err(Problem::new(error).suggest(word, &names)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bench(line: &str) -> Result<BenchConfig, Vec<Problem>> {
        let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        match read(&words)? {
            Invocation::Run(bench) => Ok(*bench),
            Invocation::Help => panic!("{line} asks for no help"),
        }
    }

    #[test]
    fn tls_flags_apply_to_endpoints_without_a_scheme_unless_they_are_compared_with_https() {
        let targets = |line: &str| bench(line).unwrap_or_else(|problems| panic!("{problems:?}")).targets;
        assert_eq!(targets("put --cacert=ca.crt --endpoints=a:1,http://b:1"), [["https://a:1", "http://b:1"]]);
        assert_eq!(targets("put --cacert=ca.crt --endpoints=https://a:1,b:1"), [["https://a:1", "https://b:1"]]);
        assert_eq!(targets("put --cacert=ca.crt --compare=a:1,https://b:1"), [["a:1"], ["https://b:1"]]);
    }

    #[test]
    fn endpoints_lose_their_passwords() {
        let config = bench("put --endpoints=http://root:p/@w@a:1,root:pw@b:1,unix://@c").expect("valid");
        assert_eq!(config.targets, [["http://a:1", "b:1", "unix://@c"]]);
    }

    #[test]
    fn a_line_of_etcds_benchmark_is_understood() {
        let bench = bench(
            "--endpoints=a:1,b:2 --conns=5 --clients=50 --precise put --key-size=8 --sequential-keys --total=1000 \
             --val-size=64 --rate 300 --key-space-size 77",
        )
        .unwrap_or_else(|problems| panic!("{problems:?}"));
        assert_eq!((bench.plan.scenario, bench.plan.connections, bench.plan.clients), (Scenario::Put, 5, 50));
        assert_eq!((bench.plan.total, bench.plan.shape.key_space, bench.plan.shape.value_size), (1000, 77, 64));
        assert!(
            bench.plan.warm_up.is_zero() && bench.plan.duration == FOREVER,
            "all are counted, however long it takes"
        );
        assert_eq!(bench.targets, [["a:1", "b:2"]]);
        assert!(bench.plan.shape.sequential && bench.plan.rate.is_some());
    }

    #[test]
    fn a_number_of_requests_needs_a_constant_rate_and_is_divided_exactly() {
        assert!(bench("put --total 400 --rate 100..5000").is_err() && bench("put --total 400 --rate 1,2").is_err());
        let plan = bench("put --total 100 --rate 50").unwrap_or_else(|problems| panic!("{problems:?}")).plan;
        assert_eq!([0, 1, 2].map(|index| plan.part(index, 3).total), [34, 33, 33]);
    }

    #[test]
    fn a_comparison_defaults_to_three_rounds() {
        let bench = bench("put --compare a:1,b:2").unwrap_or_else(|problems| panic!("{problems:?}"));
        assert_eq!((bench.targets.len(), bench.rounds), (2, 3));
    }

    #[test]
    fn repeated_assertions_and_comparisons_add_up() {
        let bench = bench("put --assert p99<1ms --compare a:1 --assert errors<1%,p50<1ms --compare b:2")
            .unwrap_or_else(|problems| panic!("{problems:?}"));
        assert_eq!(bench.assertions.len(), 3);
        assert_eq!(bench.targets, [["a:1"], ["b:2"]]);
    }

    #[test]
    fn assertions_before_and_after_the_load_add_up() {
        let bench = bench("--assert p99<1ms put --assert errors<1%").unwrap_or_else(|problems| panic!("{problems:?}"));
        assert_eq!(bench.assertions.len(), 2);
    }

    #[test]
    fn flags_without_an_effect_on_the_load_are_named() {
        let idle = |line: &str| bench(line).unwrap_or_else(|problems| panic!("{problems:?}")).idle_flags.join(" ");
        assert_eq!(idle("--limit 5 put --streams 3 --rate 7 --check-rate 1"), "limit streams check-rate");
        assert_eq!(
            ["range --prefix", "range --prefix a b", "range --prefix a --stream"].map(idle),
            ["prefix", "prefix", ""]
        );
        assert!(bench("put --duration 0s").is_err());
    }

    #[test]
    fn numbers_that_a_run_cannot_use_are_named() {
        let warnings = |line: &str| {
            let warnings = bench(line).unwrap_or_else(|problems| panic!("{problems:?}")).range_warnings();
            warnings.into_iter().map(|warning| warning.text).collect::<Vec<_>>()
        };
        assert_eq!(
            warnings("txn-put --txn-ops 50 --keys 8"),
            ["warning: this run uses 8 for --txn-ops, because 50 is not possible"]
        );
        assert_eq!(warnings("stm --txn-wr-percent 101 --keys-per-txn 0").len(), 2);
        assert_eq!([warnings("put --keys 1"), warnings("stm"), warnings("watch")].concat(), [""; 0]);
    }

    #[test]
    fn arguments_select_the_range() {
        let range = |line: &str| bench(line).map(|bench| bench.plan.shape.range.clone()).ok().flatten();
        let pair = |key: &'static str, end: &'static str| Some((Bytes::from(key), Bytes::from(end)));
        assert_eq!(range("range a"), pair("a", ""));
        assert_eq!(range("range a z"), pair("a", "z"));
        assert_eq!(range("range --prefix a/ "), pair("a/", "a0"));
        assert_eq!(range("range"), None);
    }

    #[test]
    fn arguments_select_the_abuses_and_each_gets_the_full_duration() {
        let some = bench("abuse list-all key-spray --duration 5s --objects 5000")
            .unwrap_or_else(|problems| panic!("{problems:?}"));
        assert_eq!(some.plan.abuses, AbuseSequence { entries: vec![Abuse::ListAll, Abuse::KeySpray], size: 0.25 });
        assert_eq!(some.plan.duration, Duration::from_secs(10));
        let all = bench("abuse --all").unwrap_or_else(|problems| panic!("{problems:?}"));
        assert_eq!(all.plan.abuses.entries, Abuse::ALL);
        let problems = bench("abuse list-al").err().expect("there is none");
        assert_eq!(problems[0].hint.as_deref(), Some("did you mean list-all?"));
        assert!(bench("abuse --total 5").is_err());
    }

    #[test]
    fn a_replay_takes_the_time_of_its_recording() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let line = |at: u32| format!(r#"{{"atMicros": {at}, "rpc": "Range", "request": {{"key": "YQ=="}}}}"#);
        std::fs::write(file.path(), format!("{}\n{}\n", line(1_000_000), line(9_000_000))).expect("it is written");
        let replay = |flags: &str| bench(&format!("replay {} {flags}", file.path().display()));
        let plan = replay("--speed 2").unwrap_or_else(|problems| panic!("{problems:?}")).plan;
        assert_eq!((plan.duration, plan.warm_up), (Duration::from_secs(4), Duration::ZERO));
        assert!(replay("--speed 0").is_err() && replay("--closed-loop").is_err() && bench("replay").is_err());
    }

    #[test]
    fn all_problems_are_reported_at_once() {
        let problems = bench("ptu --rate fast --conns 0 --assert p99").err().expect("four things are wrong");
        assert_eq!(problems.len(), 4, "{problems:?}");
        assert_eq!(problems[0].hint.as_deref(), Some("did you mean put?"));
    }
}
