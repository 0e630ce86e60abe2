//! Turns command line, environment and configuration file into one validated configuration for each role.
//!
//! A [`table`] lists the flags of a role, and the setting that each flag fills. [`syntax`] parses a command line as
//! Go's `flag` package does, and [`file`] reads a YAML file. Two modules decide which source wins: [`etcd`] for the
//! server, so that etcd's command lines, variables and files mean the same here, and [`layered`] for Forebay's own
//! roles. At the end, one validation turns the settings into a configuration and reports all problems at once.

pub mod etcd;
pub mod file;
pub mod forward;
pub mod gates;
pub mod gateway;
pub mod layered;
mod passwords;
pub mod server;
pub mod server_config;
pub mod syntax;
pub mod table;
pub mod tls;
pub mod tracing;
pub mod up;
pub mod url;

pub use forebay_ctl::go;

use crate::{logging::Level, suggest};

/// Environment variables as name and value, in no particular order.
pub type Environment = [(String, String)];

/// A log line to write as soon as logging is set up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    pub level: Level,
    pub message: String,
    pub fields: Vec<(&'static str, String)>,
}

impl Notice {
    pub fn new(level: Level, message: impl Into<String>) -> Notice {
        Notice { level, message: message.into(), fields: Vec::new() }
    }

    pub fn with(mut self, key: &'static str, value: impl ToString) -> Notice {
        self.fields.push((key, value.to_string()));
        self
    }
}

/// One mistake in the operator's settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    pub text: String,
    /// How to correct the mistake.
    pub hint: Option<String>,
}

impl Problem {
    pub fn new(text: impl Into<String>) -> Problem {
        Problem { text: text.into(), hint: None }
    }

    pub fn hint(mut self, hint: impl Into<String>) -> Problem {
        self.hint = Some(hint.into());
        self
    }

    /// The text and the hint for a terminal or a log. They often quote a URL, whose password is hidden.
    pub fn shown(&self) -> (String, Option<String>) {
        (passwords::hide_passwords(&self.text), self.hint.as_deref().map(passwords::hide_passwords))
    }

    /// Adds a hint with the choice that is most similar to `word`, or with all choices if none is similar.
    pub fn suggest(self, word: &str, choices: &[&str]) -> Problem {
        self.hint(match suggest::nearest(word, choices.iter().copied()) {
            Some(near) => format!("did you mean {near}?"),
            None => format!("choose one of {}", choices.join(", ")),
        })
    }
}

/// Why a role does not start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// Never empty. The first problem is the one that etcd would report.
    pub problems: Vec<Problem>,
    /// Log lines from before the failure.
    pub notices: Vec<Notice>,
    pub kind: FailureKind,
}

/// The kind of a [`Failure`], which decides its output and the exit status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// The command line cannot be parsed.
    Usage,
    /// The settings were parsed, but a value or a combination is invalid.
    Invalid,
    /// Like [`FailureKind::Invalid`], but etcd panics in this case.
    Panic,
    /// Two sources set the same flag.
    Conflict,
}

impl FailureKind {
    /// The exit status that etcd has in this case.
    pub fn exit_status(self) -> u8 {
        match self {
            FailureKind::Usage | FailureKind::Panic => 2,
            FailureKind::Invalid | FailureKind::Conflict => 1,
        }
    }
}

/// The request of a command line: to print something, or to run a role.
#[derive(Debug)]
pub enum Invocation<C> {
    Help,
    Version,
    /// Print this text and exit.
    Print(String),
    /// Run with this configuration.
    Run(Box<ValidConfig<C>>),
}

/// A valid configuration, and log lines to write first.
#[derive(Debug)]
pub struct ValidConfig<C> {
    pub config: C,
    pub notices: Vec<Notice>,
}
