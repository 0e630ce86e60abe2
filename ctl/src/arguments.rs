//! Parses the flags and arguments of a command.
//!
//! The rules are those of etcdctl's parser, so that every command line has the same meaning here. Flags and arguments
//! may be in any order, and `--` ends the flags.

use bytes::Bytes;

use crate::{
    go::{self, Duration},
    outcome::Failure,
    spec::{CommandPath, Flag, FlagType},
};

/// A parsed command line.
#[derive(Clone)]
pub struct ParsedArguments {
    pub path: CommandPath,
    /// The arguments: all words that are neither flags nor values of flags.
    pub words: Vec<Bytes>,
    /// The number of arguments before `--`; `None` without `--`.
    pub before_dashes: Option<usize>,
    /// The given flags with their values. Each flag appears once.
    values: Vec<(&'static Flag, Vec<u8>)>,
}

impl ParsedArguments {
    /// Parses the words after the name of a command.
    pub fn read(path: CommandPath, words: &[Bytes]) -> Result<ParsedArguments, Failure> {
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
            return Err(self.usage_error(format!("bad flag syntax: --{}", String::from_utf8_lossy(text))));
        }
        let Some(flag) = self.path.by_name(&name) else {
            return if self.path.passes_flags { Ok(false) } else { Err(self.unknown(&name)) };
        };
        let value = match (equals, flag.kind) {
            (Some(at), _) => text[at + 1..].to_vec(),
            (None, FlagType::Switch) => b"true".to_vec(),
            (None, _) => match rest.next() {
                Some(value) => value.to_vec(),
                None => return Err(self.usage_error(format!("flag needs an argument: --{name}"))),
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
                return Err(self.usage_error(format!("unknown shorthand flag: {short:?} in -{}", shown())));
            };
            at += 1;
            let value = match text.get(at) {
                Some(b'=') if text.len() > at + 1 => text[at + 1..].to_vec(),
                _ if flag.kind == FlagType::Switch => {
                    self.set(flag, b"true".to_vec())?;
                    continue;
                }
                Some(_) => text[at..].to_vec(),
                None => match rest.next() {
                    Some(value) => value.to_vec(),
                    None => return Err(self.usage_error(format!("flag needs an argument: {short:?} in -{short}"))),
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
            return Err(self.usage_error(format!("invalid argument {} for \"{name}\" flag: {why}", go::quote(&text))));
        }
        match self.values.iter_mut().find(|(known, _)| std::ptr::eq(*known, flag)) {
            Some((_, known)) if flag.kind == FlagType::List => {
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

    fn usage_error(&self, text: String) -> Failure {
        Failure::usage(text, &self.path)
    }

    fn unknown(&self, name: &str) -> Failure {
        let known = self.path.flags().filter(|flag| !flag.is_hidden).map(|flag| flag.name);
        let meant = forebay_proto::suggest::nearest(name, known);
        let text = format!("unknown flag: --{name}");
        match meant {
            None => self.usage_error(text),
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

    /// Returns the values of a list flag. As in CSV, a value may stand in double quotes.
    pub fn list(&self, name: &str) -> Vec<String> {
        let text = self.text(name);
        text.split(',').map(|item| item.trim().trim_matches('"').to_owned()).filter(|item| !item.is_empty()).collect()
    }

    /// Returns the arguments as text.
    pub fn texts(&self) -> Vec<String> {
        self.words.iter().map(|word| String::from_utf8_lossy(word).into_owned()).collect()
    }
}
