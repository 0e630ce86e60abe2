//! Writes log lines in the format of etcd's logger, zap: one JSON object a line, or columns separated by tabs.
//!
//! [`Logger`] is a layer that receives the `tracing` events of every crate. Before events exist, notices about flags
//! are written with [`Logger::write`]. Control characters in texts are escaped, so that a client's text can neither
//! begin a new line nor move the cursor of a terminal.

mod journal;
mod line;
mod output;
mod repeats;
mod rotation;

use std::{
    collections::BTreeSet,
    fmt,
    fs::File,
    io::{self, IsTerminal},
    os::fd::AsFd,
    panic::Location,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tracing::{Event, Subscriber, field::Visit};
use tracing_subscriber::{
    Layer,
    layer::{Context, SubscriberExt as _},
    util::SubscriberInitExt as _,
};

pub use self::rotation::Rotation;
use self::{
    line::{Line, Value},
    output::QueuedOutput,
    repeats::RepeatLimits,
    rotation::RotatingFile,
};

use crate::flags::{Notice, file::os_text, go::quote};

/// How long the end of the process waits for a slow output.
const FLUSH_WAIT_MAX: Duration = Duration::from_secs(2);

/// etcd's levels, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    Debug,
    Info,
    Warn,
    Error,
    Panic,
    Fatal,
}

impl Level {
    /// Parses a level in upper or lower case. An empty text means `info`.
    pub fn parse(text: &str) -> Option<Level> {
        match text.to_ascii_lowercase().as_str() {
            "debug" => Some(Level::Debug),
            "info" | "" => Some(Level::Info),
            "warn" | "warning" => Some(Level::Warn),
            "error" => Some(Level::Error),
            "dpanic" | "panic" => Some(Level::Panic),
            "fatal" => Some(Level::Fatal),
            _ => None,
        }
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Level::Debug => "debug",
            Level::Info => "info",
            Level::Warn => "warn",
            Level::Error => "error",
            Level::Panic => "panic",
            Level::Fatal => "fatal",
        }
    }
}

impl From<&tracing::Level> for Level {
    fn from(level: &tracing::Level) -> Level {
        match *level {
            tracing::Level::ERROR => Level::Error,
            tracing::Level::WARN => Level::Warn,
            tracing::Level::INFO => Level::Info,
            tracing::Level::DEBUG | tracing::Level::TRACE => Level::Debug,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    Json,
    Console,
}

impl LogFormat {
    pub fn parse(text: &str) -> Option<LogFormat> {
        match text {
            "json" | "" => Some(LogFormat::Json),
            "console" => Some(LogFormat::Console),
            _ => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogOutput {
    Stderr,
    Stdout,
    File(PathBuf),
}

impl LogOutput {
    /// Parses an output by etcd's names. systemd writes stderr to the journal, so `systemd/journal` is stderr too.
    fn parse(text: &str) -> LogOutput {
        match text {
            "default" | "stderr" | "systemd/journal" => LogOutput::Stderr,
            "stdout" => LogOutput::Stdout,
            path => LogOutput::File(PathBuf::from(path.trim_prefix("file://"))),
        }
    }

    /// Parses the values of `--log-outputs`. Without any, the log goes to standard error.
    pub fn parse_list(texts: &BTreeSet<String>) -> Vec<LogOutput> {
        if texts.is_empty() {
            vec![LogOutput::Stderr]
        } else {
            texts.iter().map(|text| LogOutput::parse(text)).collect()
        }
    }

    /// Returns true if lines go to standard output, by its name or by its path.
    pub fn is_stdout(&self) -> bool {
        *self == LogOutput::Stdout || *self == LogOutput::File("/dev/stdout".into())
    }
}

/// Which lines are logged, their format, and their outputs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogConfig {
    pub level: Level,
    pub format: LogFormat,
    pub outputs: Vec<LogOutput>,
    /// How full log files are rotated. With `None`, files grow without limit.
    pub rotation: Option<Rotation>,
}

impl Default for LogConfig {
    fn default() -> LogConfig {
        LogConfig { level: Level::Info, format: LogFormat::Json, outputs: vec![LogOutput::Stderr], rotation: None }
    }
}

/// Writes log lines. A clone shares the outputs.
#[derive(Clone)]
pub struct Logger {
    level: Level,
    sinks: Arc<[Sink]>,
    repeats: Arc<RepeatLimits>,
}

struct Sink {
    output: QueuedOutput,
    style: LineStyle,
}

/// The form of the lines of one output.
#[derive(Clone, Copy)]
struct LineStyle {
    format: LogFormat,
    colour: bool,
    is_journal: bool,
}

impl fmt::Debug for Logger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Logger").field("level", &self.level).finish_non_exhaustive()
    }
}

impl Logger {
    /// Opens the outputs.
    pub fn open(config: &LogConfig) -> Result<Logger, String> {
        let discard = config.outputs.iter().any(|output| *output == LogOutput::File("/dev/null".into()));
        let plain = LineStyle { format: config.format, colour: false, is_journal: false };
        let mut sinks = Vec::new();
        for output in config.outputs.iter().filter(|_| !discard) {
            let sink = match output {
                LogOutput::Stderr => Sink::new(io::stderr(), plain.for_stream(io::stderr())),
                // Without its buffer, because a sink must know how much of a line is written.
                LogOutput::Stdout => io::stdout()
                    .as_fd()
                    .try_clone_to_owned()
                    .and_then(|stdout| Sink::new(std::fs::File::from(stdout), plain.for_stream(io::stdout()))),
                LogOutput::File(path) => {
                    let opened = match config.rotation {
                        Some(rotation) => RotatingFile::open(path, rotation).map(|file| Sink::new(file, plain)),
                        None => File::options().create(true).append(true).open(path).map(|file| Sink::new(file, plain)),
                    };
                    opened.map_err(|error| cannot_open(path, &error))?
                }
            };
            sinks.push(sink.map_err(|error| format!("cannot start a thread for the log: {error}"))?);
        }
        Ok(Logger { level: config.level, sinks: sinks.into(), repeats: Arc::default() })
    }

    /// Logs every `tracing` event of the process.
    ///
    /// Only the first call in a process has an effect, because `tracing` accepts one subscriber.
    pub fn install(&self) {
        let filter = match self.level {
            Level::Debug => tracing::level_filters::LevelFilter::DEBUG,
            Level::Info => tracing::level_filters::LevelFilter::INFO,
            Level::Warn => tracing::level_filters::LevelFilter::WARN,
            Level::Error => tracing::level_filters::LevelFilter::ERROR,
            Level::Panic | Level::Fatal => tracing::level_filters::LevelFilter::OFF,
        };
        let _ = tracing_subscriber::registry().with(self.clone().with_filter(filter)).try_init();
    }

    /// Writes one line with the caller's source location. The process ends after a fatal line, so that is flushed.
    #[track_caller]
    pub fn write(&self, level: Level, message: &str, fields: &[(&'static str, String)]) {
        let location = Location::caller();
        self.emit(level, Some((location.file(), location.line())), |line| {
            line.message(message);
            for (key, value) in fields {
                line.field(key, Value::Text(value));
            }
        });
        if level == Level::Fatal {
            self.flush();
        }
    }

    #[track_caller]
    pub fn notice(&self, notice: &Notice) {
        self.write(notice.level, &notice.message, &notice.fields);
    }

    /// Waits until the outputs have all lines. Call this before the process ends.
    pub fn flush(&self) {
        self.sinks.iter().for_each(|sink| sink.output.flush(FLUSH_WAIT_MAX));
    }

    fn emit(&self, level: Level, location: Option<(&str, u32)>, fill: impl Fn(&mut Line)) {
        if level < self.level {
            return;
        }
        for sink in self.sinks.iter() {
            sink.output.write(sink.style.line(level, location, &fill));
        }
    }
}

impl Sink {
    fn new(writer: impl io::Write + Send + 'static, style: LineStyle) -> io::Result<Sink> {
        let gap_line = move |dropped: u64| {
            style.line(Level::Warn, Some((file!(), line!())), |line| {
                line.message("log lines were dropped, because the output was too slow or failed");
                line.field("lines", Value::Int(dropped.into()));
            })
        };
        Ok(Sink { output: QueuedOutput::start(writer, gap_line)?, style })
    }
}

impl LineStyle {
    /// Adapts the style to a terminal or to the journal.
    fn for_stream(self, stream: impl AsFd + IsTerminal) -> LineStyle {
        let wants_colour =
            self.format == LogFormat::Console && std::env::var_os("NO_COLOR").is_none_or(|v| v.is_empty());
        LineStyle { colour: wants_colour && stream.is_terminal(), is_journal: journal::is_journal(stream), ..self }
    }

    fn line(self, level: Level, location: Option<(&str, u32)>, fill: impl FnOnce(&mut Line)) -> String {
        let mut line = Line::new(self.format, level, location, self.colour);
        fill(&mut line);
        let mut text = line.finish();
        if self.is_journal {
            text.insert_str(0, journal::prefix(level));
        }
        text
    }
}

fn cannot_open(path: &Path, error: &io::Error) -> String {
    let shown = path.display();
    format!("open sink {}: open {shown}: {}", quote(&shown.to_string()), os_text(error))
}

impl<S: Subscriber> Layer<S> for Logger {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let metadata = event.metadata();
        let admitted = if self.level == Level::Debug { Some(0) } else { self.repeats.admit(metadata) };
        let Some(suppressed) = admitted else { return };
        let location = metadata.file().zip(metadata.line());
        self.emit(Level::from(metadata.level()), location, |line| {
            // zap writes the message first, so the message is recorded before the other fields.
            event.record(&mut Fields { line, message: true });
            event.record(&mut Fields { line, message: false });
            if suppressed > 0 {
                line.field("suppressed", Value::Int(suppressed.into()));
            }
        });
    }
}

/// Writes either the message of an event, or all its other fields.
struct Fields<'a> {
    line: &'a mut Line,
    message: bool,
}

impl Fields<'_> {
    fn add(&mut self, field: &tracing::field::Field, value: Value<'_>) {
        match (field.name() == "message", self.message) {
            (true, true) => {
                if let Value::Text(text) = value {
                    self.line.message(text);
                }
            }
            (false, false) => self.line.field(field.name(), value),
            _ => {}
        }
    }
}

impl Visit for Fields<'_> {
    fn record_str(&mut self, field: &tracing::field::Field, value: &str) {
        self.add(field, Value::Text(value));
    }

    fn record_bool(&mut self, field: &tracing::field::Field, value: bool) {
        self.add(field, Value::Bool(value));
    }

    fn record_i64(&mut self, field: &tracing::field::Field, value: i64) {
        self.add(field, Value::Int(value.into()));
    }

    fn record_u64(&mut self, field: &tracing::field::Field, value: u64) {
        self.add(field, Value::Int(value.into()));
    }

    fn record_i128(&mut self, field: &tracing::field::Field, value: i128) {
        self.add(field, Value::Int(value));
    }

    fn record_f64(&mut self, field: &tracing::field::Field, value: f64) {
        self.add(field, Value::Float(value));
    }

    fn record_error(&mut self, field: &tracing::field::Field, value: &(dyn std::error::Error + 'static)) {
        let mut text = value.to_string();
        let mut cause = value.source();
        while let Some(error) = cause {
            text.push_str(": ");
            text.push_str(&error.to_string());
            cause = error.source();
        }
        self.add(field, Value::Text(&text));
    }

    fn record_debug(&mut self, field: &tracing::field::Field, value: &dyn fmt::Debug) {
        self.add(field, Value::Text(&format!("{value:?}")));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs `body` and returns the lines that it logged.
    fn logged(config: &LogConfig, body: impl FnOnce()) -> Vec<String> {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("log");
        let config = LogConfig { outputs: vec![LogOutput::File(path.clone())], ..config.clone() };
        let logger = Logger::open(&config).expect("a file that can be opened");
        tracing::subscriber::with_default(tracing_subscriber::registry().with(logger.clone()), body);
        logger.flush();
        std::fs::read_to_string(&path).expect("a readable log").lines().map(str::to_owned).collect()
    }

    #[test]
    fn an_event_is_one_json_object_with_zaps_keys() {
        let lines = logged(&LogConfig::default(), || {
            tracing::info!(member = "m1", term = 7u64, ready = true, took = 0.5, "hello\n\x1b[31m \"world\"");
        });
        assert_eq!(lines.len(), 1);
        let object: serde_json::Value = serde_json::from_str(&lines[0]).expect("JSON");
        assert_eq!(object["level"], "info");
        assert_eq!(object["msg"], "hello\n\x1b[31m \"world\"");
        assert_eq!((&object["member"], &object["term"]), (&"m1".into(), &7.into()));
        assert_eq!((&object["ready"], &object["took"]), (&true.into(), &0.5.into()));
        let ts = object["ts"].as_str().expect("a time");
        assert!(ts.len() == "2026-11-22T23:25:44.589506Z".len() && ts.ends_with('Z'), "{ts}");
        let caller = object["caller"].as_str().expect("a caller");
        assert!(caller.starts_with("src/logging.rs:"), "{caller}");
        assert!(lines[0].starts_with("{\"level\":\"info\",\"ts\":\""), "{}", lines[0]);
        assert!(!lines[0].contains('\x1b'));
    }

    #[test]
    fn a_repeated_warning_is_limited_and_counted_and_hides_no_other_line() {
        let repeated = || tracing::warn!("repeated");
        let count = |lines: &[String], text| lines.iter().filter(|line| line.contains(text)).count();
        let lines = logged(&LogConfig::default(), || {
            for _ in 0..1000 {
                repeated();
                tracing::info!("information");
                tracing::warn!(target: forebay_edge::log_limiter::ALREADY_LIMITED, "counted");
            }
            tracing::warn!("other");
            std::thread::sleep(Duration::from_millis(1100));
            repeated();
        });
        assert_eq!(["information", "counted", "other"].map(|text| count(&lines, text)), [1000, 1000, 1]);
        let written = count(&lines, "repeated");
        let suppressed =
            |line: &String| serde_json::from_str::<serde_json::Value>(line).unwrap()["suppressed"].as_u64();
        assert!((101..200).contains(&written), "{written}");
        assert_eq!(written as u64 + lines.iter().filter_map(suppressed).sum::<u64>(), 1001);

        let debug = LogConfig { level: Level::Debug, ..LogConfig::default() };
        assert_eq!(logged(&debug, || (0..1000).for_each(|_| repeated())).len(), 1000);
    }

    #[test]
    fn the_console_has_columns_and_never_a_control_character() {
        let config = LogConfig { format: LogFormat::Console, ..LogConfig::default() };
        let lines = logged(&config, || tracing::warn!(key = "a\tb", "one\ntwo \x1b[0m\u{202e}"));
        assert_eq!(lines.len(), 1);
        let columns: Vec<&str> = lines[0].split('\t').collect();
        assert_eq!(columns[1], "warn");
        assert_eq!(columns[3..], [r"one\ntwo \u001b[0m\u202e", r#"{"key": "a\tb"}"#]);
    }

    #[test]
    fn levels_below_the_chosen_one_are_silent() {
        let config = LogConfig { level: Level::Warn, ..LogConfig::default() };
        let lines = logged(&config, || {
            tracing::info!("no");
            tracing::error!("yes");
        });
        assert_eq!(lines.len(), 1);
    }

    #[test]
    fn an_output_that_cannot_be_opened_is_refused_as_zap_does() {
        let config = LogConfig { outputs: vec![LogOutput::File("/nonexistent/dir/x".into())], ..LogConfig::default() };
        let error = Logger::open(&config).expect_err("no such directory");
        assert_eq!(error, "open sink \"/nonexistent/dir/x\": open /nonexistent/dir/x: no such file or directory");
    }
}
