//! Describes commands and flags as data, and parses command lines with them.
//!
//! The rules are those of etcdctl's parser, so that every command line has the same meaning here. Flags and arguments
//! may be in any order, and `--` ends the flags. The name of a command may be shortened if only one command begins with
//! it.

use std::ops::Deref;

use bytes::Bytes;

use crate::{
    commands::Run,
    go::{self, Duration, NumberError},
    outcome::Failure,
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
    pub kind: Kind,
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
pub enum Kind {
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
    const fn new(name: &'static str, kind: Kind, default: &'static str, help: &'static str) -> Flag {
        Flag { name, short: None, kind, default, help, choices: &[], is_hidden: false }
    }

    pub const fn switch(name: &'static str, help: &'static str) -> Flag {
        Flag::new(name, Kind::Switch, "false", help)
    }

    pub const fn text(name: &'static str, help: &'static str) -> Flag {
        Flag::new(name, Kind::Text, "", help)
    }

    pub const fn int(name: &'static str, help: &'static str) -> Flag {
        Flag::new(name, Kind::Int, "0", help)
    }

    pub const fn uint(name: &'static str, help: &'static str) -> Flag {
        Flag::new(name, Kind::Uint, "0", help)
    }

    pub const fn duration(name: &'static str, default: &'static str, help: &'static str) -> Flag {
        Flag::new(name, Kind::Duration, default, help)
    }

    pub const fn list(name: &'static str, default: &'static str, help: &'static str) -> Flag {
        Flag::new(name, Kind::List, default, help)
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

    fn check(&self, value: &str) -> Result<(), String> {
        let number = |function: &str, error: NumberError| error.strconv_text(function, value);
        match self.kind {
            Kind::Switch => go::parse_bool(value).map(drop).map_err(|error| number("ParseBool", error)),
            Kind::Int => go::parse_int(value).map(drop).map_err(|error| number("ParseInt", error)),
            Kind::Uint => go::parse_uint(value, 64).map(drop).map_err(|error| number("ParseUint", error)),
            Kind::Duration => Duration::parse(value).map(drop),
            Kind::Text | Kind::List => Ok(()),
        }
    }
}

/// Every command has `-h` and `--help`.
const HELP: Flag = Flag::switch("help", "Show this page.").short('h');

/// A command and the groups that contain it, the outermost first.
#[derive(Clone)]
pub struct Path(Vec<&'static Command>);

impl Deref for Path {
    type Target = Command;

    fn deref(&self) -> &Command {
        self.0.last().expect("invariant: a path begins with the root")
    }
}

impl Path {
    /// Creates the path of the root command.
    pub fn root(root: &'static Command) -> Path {
        Path(vec![root])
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

    fn by_name(&self, name: &str) -> Option<&'static Flag> {
        self.flags().find(|flag| flag.name == name)
    }

    fn by_short(&self, short: char) -> Option<&'static Flag> {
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
        flag.is_none_or(|flag| flag.kind != Kind::Switch)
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
    pub fn find(mut self, mut words: Vec<Bytes>) -> (Path, Vec<Bytes>) {
        while let Some(at) = self.first_word(&words)
            && let Some(inner) = self.inner(&String::from_utf8_lossy(&words[at]))
        {
            words.remove(at);
            self.0.push(inner);
        }
        (self, words)
    }
}

/// A parsed command line.
#[derive(Clone)]
pub struct ParsedArguments {
    pub path: Path,
    /// The arguments: all words that are neither flags nor values of flags.
    pub words: Vec<Bytes>,
    /// The number of arguments before `--`; `None` without `--`.
    pub before_dashes: Option<usize>,
    /// The given flags with their values. Each flag appears once.
    values: Vec<(&'static Flag, Vec<u8>)>,
}

impl ParsedArguments {
    /// Parses the words after the name of a command.
    pub fn read(path: Path, words: &[Bytes]) -> Result<ParsedArguments, Failure> {
        let mut given = ParsedArguments { path, words: Vec::new(), before_dashes: None, values: Vec::new() };
        let mut rest = words.iter();
        while let Some(word) = rest.next() {
            if word.len() < 2 || word[0] != b'-' {
                given.words.push(word.clone());
            } else if &word[..] == b"--" {
                given.before_dashes = Some(given.words.len());
                given.words.extend(rest.by_ref().cloned());
            } else if let Some(long) = word.strip_prefix(b"--") {
                if !given.long(long, &mut rest)? {
                    given.words.push(word.clone());
                }
            } else {
                given.shorts(&word[1..], &mut rest)?;
            }
        }
        Ok(given)
    }

    /// Parses a flag with a long name. Returns `false` if the flag is unknown and passed on as an argument.
    fn long<'w>(&mut self, text: &[u8], rest: &mut impl Iterator<Item = &'w Bytes>) -> Result<bool, Failure> {
        let equals = text.iter().position(|byte| *byte == b'=');
        let name = String::from_utf8_lossy(&text[..equals.unwrap_or(text.len())]).into_owned();
        if name.is_empty() || name.starts_with('-') {
            return Err(self.wrong(format!("bad flag syntax: --{}", String::from_utf8_lossy(text))));
        }
        let Some(flag) = self.path.by_name(&name) else {
            return if self.path.passes_flags { Ok(false) } else { Err(self.unknown(&name)) };
        };
        let value = match (equals, flag.kind) {
            (Some(at), _) => text[at + 1..].to_vec(),
            (None, Kind::Switch) => b"true".to_vec(),
            (None, _) => match rest.next() {
                Some(value) => value.to_vec(),
                None => return Err(self.wrong(format!("flag needs an argument: --{name}"))),
            },
        };
        self.set(flag, value).map(|()| true)
    }

    /// Parses short flags. One dash may have several of them, and the last one may have a value.
    fn shorts<'w>(&mut self, text: &[u8], rest: &mut impl Iterator<Item = &'w Bytes>) -> Result<(), Failure> {
        let mut at = 0;
        while let Some(byte) = text.get(at) {
            let shown = || String::from_utf8_lossy(&text[at..]).into_owned();
            let short = char::from(*byte);
            let Some(flag) = self.path.by_short(short) else {
                return Err(self.wrong(format!("unknown shorthand flag: {short:?} in -{}", shown())));
            };
            at += 1;
            let value = match text.get(at) {
                Some(b'=') if text.len() > at + 1 => text[at + 1..].to_vec(),
                _ if flag.kind == Kind::Switch => {
                    self.set(flag, b"true".to_vec())?;
                    continue;
                }
                Some(_) => text[at..].to_vec(),
                None => match rest.next() {
                    Some(value) => value.to_vec(),
                    None => return Err(self.wrong(format!("flag needs an argument: {short:?} in -{short}"))),
                },
            };
            return self.set(flag, value);
        }
        Ok(())
    }

    /// Sets the value of a flag. For a list, adds the value.
    fn set(&mut self, flag: &'static Flag, value: Vec<u8>) -> Result<(), Failure> {
        let text = String::from_utf8_lossy(&value);
        if let Err(why) = flag.check(&text) {
            let name = flag.short.map_or(format!("--{}", flag.name), |short| format!("-{short}, --{}", flag.name));
            return Err(self.wrong(format!("invalid argument {} for \"{name}\" flag: {why}", go::quote(&text))));
        }
        match self.values.iter_mut().find(|(known, _)| std::ptr::eq(*known, flag)) {
            Some((_, known)) if flag.kind == Kind::List => {
                known.push(b',');
                known.extend(value);
            }
            Some((_, known)) => *known = value,
            None => self.values.push((flag, value)),
        }
        Ok(())
    }

    /// Sets a flag that is not on the command line. Returns `false` if the value is invalid.
    pub fn preset(&mut self, flag: &'static Flag, value: &str) -> bool {
        let fits = flag.check(value).is_ok();
        if fits {
            self.values.push((flag, value.as_bytes().to_vec()));
        }
        fits
    }

    fn wrong(&self, text: String) -> Failure {
        Failure::usage(text, &self.path)
    }

    fn unknown(&self, name: &str) -> Failure {
        let known = self.path.flags().filter(|flag| !flag.is_hidden).map(|flag| flag.name);
        let meant = forebay_proto::suggest::nearest(name, known);
        let text = format!("unknown flag: --{name}");
        match meant {
            None => self.wrong(text),
            Some(meant) => Failure::Usage {
                text: format!("{text}\n\nDid you mean this?\n\t--{meant}\n"),
                path: self.path.clone(),
                shows_usage: false,
            },
        }
    }

    fn flag(&self, name: &str) -> &'static Flag {
        self.path.by_name(name).unwrap_or_else(|| panic!("{} has no flag --{name}", self.path.names().join(" ")))
    }

    /// Returns true if the flag was given.
    pub fn has(&self, name: &str) -> bool {
        self.values.iter().any(|(flag, _)| flag.name == name)
    }

    /// Returns the value of a flag as bytes.
    pub fn bytes(&self, name: &str) -> &[u8] {
        let flag = self.flag(name);
        let given = self.values.iter().find(|(known, _)| std::ptr::eq(*known, flag));
        given.map_or(flag.default.as_bytes(), |(_, value)| value)
    }

    /// Returns the value of a flag as text.
    pub fn text(&self, name: &str) -> String {
        String::from_utf8_lossy(self.bytes(name)).into_owned()
    }

    /// Returns the value of a boolean flag.
    pub fn is(&self, name: &str) -> bool {
        go::parse_bool(&self.text(name)).expect("invariant: values are checked when they are set")
    }

    /// Returns the value of a number flag.
    pub fn int(&self, name: &str) -> i64 {
        go::parse_int(&self.text(name)).expect("invariant: values are checked when they are set")
    }

    /// Returns the value of a flag for a number without a sign.
    pub fn uint(&self, name: &str) -> u64 {
        go::parse_uint(&self.text(name), 64).expect("invariant: values are checked when they are set")
    }

    /// Returns the value of a duration flag.
    pub fn duration(&self, name: &str) -> std::time::Duration {
        Duration::parse(&self.text(name)).expect("invariant: values are checked when they are set").to_std()
    }

    /// Returns the values of a list flag.
    pub fn list(&self, name: &str) -> Vec<String> {
        let text = self.text(name);
        text.split(',').map(|item| item.trim().to_owned()).filter(|item| !item.is_empty()).collect()
    }

    /// Returns the arguments as text.
    pub fn texts(&self) -> Vec<String> {
        self.words.iter().map(|word| String::from_utf8_lossy(word).into_owned()).collect()
    }
}
