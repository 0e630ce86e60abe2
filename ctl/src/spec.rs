//! Describes commands and flags as data, and finds the command that a command line names.
//!
//! As in etcdctl, the name of a command may be shortened if only one command begins with it.

use std::ops::Deref;

use bytes::Bytes;

use crate::{
    call::Run,
    go::{self, Duration, NumberError},
};

/// A command, or a group of them.
pub struct Command {
    pub name: &'static str,
    /// The arguments, as the help page shows them.
    pub usage: &'static str,
    /// One line for a list of commands.
    pub summary: &'static str,
    /// Additional text for the command's own help page.
    pub more: &'static str,
    pub flags: &'static [Flag],
    /// Flags that its subcommands have too.
    pub shared: &'static [Flag],
    pub commands: &'static [Command],
    /// True if help pages do not list it. It exists for old scripts.
    pub is_hidden: bool,
    /// The function that runs the command; `None` for a group.
    pub run: Option<Run>,
    /// True if unknown flags are passed on as arguments.
    pub passes_flags: bool,
}

impl Command {
    /// Creates a command.
    pub const fn new(name: &'static str, usage: &'static str, summary: &'static str, run: Run) -> Command {
        Command { usage, run: Some(run), ..Command::group(name, summary, &[]) }
    }

    /// Creates a group of commands.
    pub const fn group(name: &'static str, summary: &'static str, commands: &'static [Command]) -> Command {
        let usage = "<subcommand>";
        Command {
            name,
            usage,
            summary,
            more: "",
            flags: &[],
            shared: &[],
            commands,
            is_hidden: false,
            run: None,
            passes_flags: false,
        }
    }

    pub const fn with(self, flags: &'static [Flag]) -> Command {
        Command { flags, ..self }
    }

    pub const fn sharing(self, shared: &'static [Flag]) -> Command {
        Command { shared, ..self }
    }

    pub const fn passing_flags(self) -> Command {
        Command { passes_flags: true, ..self }
    }

    pub const fn more(self, more: &'static str) -> Command {
        Command { more, ..self }
    }

    pub const fn hidden(self) -> Command {
        Command { is_hidden: true, ..self }
    }
}

/// A flag.
pub struct Flag {
    pub name: &'static str,
    pub short: Option<char>,
    pub kind: FlagType,
    /// The value if the flag is not given.
    pub default: &'static str,
    pub help: &'static str,
    /// The allowed values, if there are only a few.
    pub choices: &'static [&'static str],
    /// True if help pages do not list it. It exists for old scripts.
    pub is_hidden: bool,
}

/// The type of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlagType {
    /// A boolean. Without a value, it is true.
    Switch,
    Text,
    Int,
    Uint,
    Duration,
    /// A list. Values are separated by commas, or the flag is repeated.
    List,
}

impl Flag {
    const fn new(name: &'static str, kind: FlagType, default: &'static str, help: &'static str) -> Flag {
        Flag { name, short: None, kind, default, help, choices: &[], is_hidden: false }
    }

    pub const fn switch(name: &'static str, help: &'static str) -> Flag {
        Flag::new(name, FlagType::Switch, "false", help)
    }

    pub const fn text(name: &'static str, help: &'static str) -> Flag {
        Flag::new(name, FlagType::Text, "", help)
    }

    pub const fn int(name: &'static str, help: &'static str) -> Flag {
        Flag::new(name, FlagType::Int, "0", help)
    }

    pub const fn uint(name: &'static str, help: &'static str) -> Flag {
        Flag::new(name, FlagType::Uint, "0", help)
    }

    pub const fn duration(name: &'static str, default: &'static str, help: &'static str) -> Flag {
        Flag::new(name, FlagType::Duration, default, help)
    }

    pub const fn list(name: &'static str, default: &'static str, help: &'static str) -> Flag {
        Flag::new(name, FlagType::List, default, help)
    }

    pub const fn short(self, short: char) -> Flag {
        Flag { short: Some(short), ..self }
    }

    pub const fn or(self, default: &'static str) -> Flag {
        Flag { default, ..self }
    }

    pub const fn choices(self, choices: &'static [&'static str]) -> Flag {
        Flag { choices, ..self }
    }

    pub const fn hidden(self) -> Flag {
        Flag { is_hidden: true, ..self }
    }

    pub fn check(&self, value: &str) -> Result<(), String> {
        let number = |function: &str, error: NumberError| error.strconv_text(function, value);
        match self.kind {
            FlagType::Switch => go::parse_bool(value).map(drop).map_err(|error| number("ParseBool", error)),
            FlagType::Int => go::parse_int(value).map(drop).map_err(|error| number("ParseInt", error)),
            FlagType::Uint => go::parse_uint(value, 64).map(drop).map_err(|error| number("ParseUint", error)),
            FlagType::Duration => Duration::parse(value).map(drop),
            FlagType::Text | FlagType::List => Ok(()),
        }
    }
}

/// Every command has `-h` and `--help`.
const HELP: Flag = Flag::switch("help", "Show this page.").short('h');

/// A command and the groups that contain it, the outermost first.
#[derive(Clone)]
pub struct CommandPath(Vec<&'static Command>);

impl Deref for CommandPath {
    type Target = Command;

    fn deref(&self) -> &Command {
        self.0.last().expect("invariant: a path begins with the root")
    }
}

impl CommandPath {
    /// Creates the path of the root command.
    pub fn root(root: &'static Command) -> CommandPath {
        CommandPath(vec![root])
    }

    /// Returns all names, including the root's.
    pub fn names(&self) -> Vec<&'static str> {
        self.0.iter().map(|command| command.name).collect()
    }

    /// Returns the words that call the command, beginning with the program.
    pub fn full_name(&self, program: &str) -> String {
        [&[program], &self.names()[1..]].concat().join(" ")
    }

    /// Returns the flags that every command has.
    pub fn global_flags(&self) -> &'static [Flag] {
        self.0[0].shared
    }

    /// Returns the command's own flags, and then its shared flags.
    pub fn flags(&self) -> impl Iterator<Item = &'static Flag> + '_ {
        let own = self.0.last().map_or(&[][..], |command| command.flags);
        own.iter().chain([&HELP]).chain(self.0.iter().flat_map(|command| command.shared))
    }

    /// Returns the flags that the command shares with other commands.
    pub fn shared_flags(&self) -> impl Iterator<Item = &'static Flag> + use<> {
        self.0.clone().into_iter().flat_map(|command| command.shared)
    }

    pub fn by_name(&self, name: &str) -> Option<&'static Flag> {
        self.flags().find(|flag| flag.name == name)
    }

    pub fn by_short(&self, short: char) -> Option<&'static Flag> {
        self.flags().find(|flag| flag.short == Some(short))
    }

    /// Returns the subcommand with this name, or the only one whose name begins with it.
    fn inner(&self, word: &str) -> Option<&'static Command> {
        let mut likely = self.commands.iter().filter(|command| !command.is_hidden && command.name.starts_with(word));
        let exact = self.commands.iter().find(|command| command.name == word);
        exact.or_else(|| likely.next().filter(|_| likely.next().is_none() && !word.is_empty()))
    }

    /// Returns true if `word` is a flag whose value is the next word.
    fn takes_next(&self, word: &str) -> bool {
        if word.contains('=') {
            return false;
        }
        let flag = match word.strip_prefix("--") {
            Some(name) => self.by_name(name),
            None if word.len() == 2 => word.chars().nth(1).and_then(|short| self.by_short(short)),
            None => return false,
        };
        flag.is_none_or(|flag| flag.kind != FlagType::Switch)
    }

    /// Returns the position of the first word that is neither a flag nor a flag's value.
    fn first_word(&self, words: &[Bytes]) -> Option<usize> {
        let mut at = 0;
        while at < words.len() {
            let word = String::from_utf8_lossy(&words[at]);
            match &word[..] {
                "--" => return None,
                flag if flag.starts_with('-') => at += 1 + usize::from(self.takes_next(flag)),
                "" => at += 1,
                _ => return Some(at),
            }
        }
        None
    }

    /// Finds the command that the words name. Returns its path and the remaining words, which are its flags and
    /// arguments.
    pub fn find(mut self, mut words: Vec<Bytes>) -> (CommandPath, Vec<Bytes>) {
        while let Some(at) = self.first_word(&words)
            && let Some(inner) = self.inner(&String::from_utf8_lossy(&words[at]))
        {
            words.remove(at);
            self.0.push(inner);
        }
        (self, words)
    }
}
