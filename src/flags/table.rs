//! A table of flags: the name of each flag, the setting that it fills, and how its value is parsed.
//!
//! Command line, environment, configuration file and help page use the same table. `S` is the settings struct of one
//! role, which contains the values before validation.

use std::{collections::BTreeSet, fmt};

use super::{
    file::Node,
    gates::GivenGates,
    go::{self, Duration, NumberError},
    url::Url,
};

/// One flag.
pub struct Flag<S> {
    pub name: &'static str,
    pub slot: Slot<S>,
    /// The flag's path in the configuration file, with dots. `None` if the file cannot set the flag.
    pub key: Option<&'static str>,
    /// The flag's heading on the help page.
    pub group: &'static str,
    pub help: &'static str,
    /// For a flag that only older releases have: its replacement.
    pub replacement: Option<Replacement>,
    /// See [`Flag::lenient`].
    pub is_lenient: bool,
    /// See [`Flag::repeatable`].
    pub is_repeatable: bool,
    /// See [`Flag::shown_as`].
    pub show: Option<fn(&S) -> String>,
}

/// The replacement of a flag that only older releases have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replacement {
    /// A current flag with the same values.
    Flag(&'static str),
    /// Advice on what to do instead.
    Advice(&'static str),
}

impl fmt::Display for Replacement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Replacement::Flag(name) => write!(f, "write --{name}"),
            Replacement::Advice(advice) => f.write_str(advice),
        }
    }
}

/// The setting that a flag fills. It decides the syntax of the values.
pub enum Slot<S> {
    Bool(fn(&mut S) -> &mut bool),
    Text(fn(&mut S) -> &mut String),
    /// One of these words.
    Choice(fn(&mut S) -> &mut String, &'static [&'static str]),
    Int(fn(&mut S) -> &mut i64),
    Uint(fn(&mut S) -> &mut u64),
    /// etcd parses this type by another function, whose errors have other texts.
    Uint32(fn(&mut S) -> &mut u32),
    Duration(fn(&mut S) -> &mut Duration),
    Urls(fn(&mut S) -> &mut Vec<Url>),
    /// A sorted set.
    Set(fn(&mut S) -> &mut BTreeSet<String>),
    /// A list in the given order.
    List(fn(&mut S) -> &mut Vec<String>),
    /// URLs, or `*`.
    Origins(fn(&mut S) -> &mut BTreeSet<String>),
    Gates(fn(&mut S) -> &mut GivenGates),
    /// Parsed as this kind, then passed to the function.
    Other(ValueSyntax, fn(&mut S, &str) -> Result<(), String>),
    /// Parsed and checked as this kind, but without effect. The text says why.
    Unused(ValueSyntax, &'static str),
}

impl<S> Clone for Slot<S> {
    fn clone(&self) -> Slot<S> {
        *self
    }
}

impl<S> Copy for Slot<S> {}

/// The syntax of a flag that fills no setting.
#[derive(Clone, Copy, Debug)]
pub enum ValueSyntax {
    Bool,
    Text,
    Int,
    Uint,
    Duration,
    Choice(&'static [&'static str]),
    /// Some of these words, separated by commas.
    Choices(&'static [&'static str]),
    /// Any value or none. etcd itself accepts these flags only for old command lines.
    Anything,
}

impl<S> Flag<S> {
    pub fn new(group: &'static str, name: &'static str, slot: Slot<S>, help: &'static str) -> Flag<S> {
        let key = Some(name);
        Flag { name, slot, key, group, help, replacement: None, is_lenient: false, is_repeatable: false, show: None }
    }

    /// Sets the flag's path in the configuration file, if it differs from the name.
    pub fn at(self, key: &'static str) -> Flag<S> {
        Flag { key: Some(key), ..self }
    }

    /// Lets every configuration file give a duration as `5s`, and a size without quotes. This is for flags that
    /// etcd 3.7 lacks.
    pub fn lenient(self) -> Flag<S> {
        Flag { is_lenient: true, ..self }
    }

    /// Excludes the flag from the configuration file.
    pub fn not_in_file(self) -> Flag<S> {
        Flag { key: None, ..self }
    }

    /// Returns the reason why the flag has no effect here, or `None` if it has an effect.
    pub fn unused(&self) -> Option<&'static str> {
        match self.slot {
            Slot::Unused(_, because) if self.replacement.is_none() => Some(because),
            _ => None,
        }
    }

    /// Lets each occurrence of a list flag add to the list. Without this, the last one replaces the others, as in etcd.
    pub fn repeatable(self) -> Flag<S> {
        Flag { is_repeatable: true, ..self }
    }

    /// Sets the function that returns the value for `--print-config`, which a [`Slot::Other`] does not know.
    pub fn shown_as(self, show: fn(&S) -> String) -> Flag<S> {
        Flag { show: Some(show), ..self }
    }

    /// The current name of the flag.
    pub fn current_name(&self) -> &'static str {
        match self.replacement {
            Some(Replacement::Flag(name)) => name,
            _ => self.name,
        }
    }

    /// Returns true if an invalid value in a file or a variable must not prevent a start, because etcd 3.7 ignores the
    /// flag there.
    pub fn may_be_invalid(&self) -> bool {
        self.replacement.is_some() && self.is_lenient
    }

    /// Returns true if help pages and completions show the flag.
    pub fn is_offered(&self) -> bool {
        self.unused().is_none() && self.replacement.is_none()
    }
}

impl<S> Slot<S> {
    /// Returns true if the flag may be given without a value. The next argument is then never its value.
    pub fn is_switch(&self) -> bool {
        matches!(
            self,
            Slot::Bool(_)
                | Slot::Other(ValueSyntax::Bool, _)
                | Slot::Unused(ValueSyntax::Bool | ValueSyntax::Anything, _)
        )
    }

    /// Parses `text` into the setting. After an error, the setting is unchanged.
    pub fn set(&self, settings: &mut S, text: &str) -> Result<(), String> {
        match self {
            Slot::Bool(field) => *field(settings) = go::parse_bool(text).map_err(NumberError::flag_text)?,
            Slot::Text(field) => text.clone_into(field(settings)),
            Slot::Choice(field, words) => {
                ValueSyntax::Choice(words).check(text)?;
                text.clone_into(field(settings));
            }
            Slot::Int(field) => *field(settings) = go::parse_int(text).map_err(NumberError::flag_text)?,
            Slot::Uint(field) => *field(settings) = go::parse_uint(text, 64).map_err(NumberError::flag_text)?,
            Slot::Uint32(field) => {
                let value = go::parse_uint(text, 32).map_err(|error| error.strconv_text("ParseUint", text))?;
                *field(settings) = u32::try_from(value).expect("invariant: parse_uint keeps within 32 bits");
            }
            Slot::Duration(field) => *field(settings) = duration(text)?,
            Slot::Urls(field) => {
                let urls = field(settings);
                // As in etcd, an empty text or one URL that is already in the list changes nothing.
                if !text.is_empty() && !urls.iter().any(|url| url.as_str() == text) {
                    *urls = Url::parse_list(text)?;
                }
            }
            Slot::Set(field) => *field(settings) = text.split(',').map(str::to_owned).collect(),
            Slot::List(field) => *field(settings) = text.split(',').map(str::to_owned).collect(),
            Slot::Origins(field) => {
                let origins = field(settings);
                if text == "*" {
                    origins.insert(text.to_owned());
                } else if !origins.contains(text) {
                    *origins = Url::parse_list(text)?.iter().map(Url::to_string).collect();
                }
            }
            Slot::Gates(field) => field(settings).add(text)?,
            Slot::Other(kind, apply) => {
                kind.check(text)?;
                apply(settings, text)?;
            }
            Slot::Unused(kind, _) => kind.check(text)?,
        }
        Ok(())
    }

    /// Reads a value from the configuration file. Files of our own roles may contain `5s` and lists of URLs; files of
    /// etcd may not.
    pub fn set_node(&self, settings: &mut S, node: &Node, own_file: bool) -> Result<(), String> {
        let wrong = |wanted: &str| Err(format!("must be {wanted}, not {}", node.describe()));
        match (self, node) {
            (_, Node::Null) => Ok(()),
            (Slot::Bool(field), node) => match node.as_bool() {
                Some(value) => {
                    *field(settings) = value;
                    Ok(())
                }
                None => wrong("true or false"),
            },
            // etcd reads YAML 1.1, in which `1_000` and the octal `0100` are numbers.
            (Slot::Int(_) | Slot::Uint(_) | Slot::Uint32(_), Node::Text(text))
                if text.contains('_') || text.starts_with('0') =>
            {
                self.set(settings, &text.replace('_', "")).or_else(|_| wrong("a whole number"))
            }
            (Slot::Int(_), Node::Number(number)) => self.set(settings, number).or_else(|_| wrong("a whole number")),
            (Slot::Int(_), _) => wrong("a whole number"),
            (Slot::Uint(_) | Slot::Uint32(_), Node::Number(number)) => {
                self.set(settings, number).or_else(|_| wrong("a whole number, not negative"))
            }
            (Slot::Uint(_) | Slot::Uint32(_), _) => wrong("a whole number, not negative"),
            (Slot::Duration(field), Node::Number(number)) => match go::parse_int(number) {
                Ok(nanoseconds) => {
                    *field(settings) = Duration(nanoseconds);
                    Ok(())
                }
                Err(_) => wrong("a whole number of nanoseconds"),
            },
            (Slot::Duration(_), Node::Text(text)) if own_file => self.set(settings, text),
            (Slot::Duration(_), _) if own_file => wrong("a duration such as 5s"),
            (Slot::Duration(_), Node::Text(text)) => match Duration::parse(text) {
                Ok(value) => Err(format!("must be a number of nanoseconds: write {} for {text}", value.0)),
                Err(_) => wrong("a number of nanoseconds"),
            },
            (Slot::Duration(_), _) => wrong("a number of nanoseconds"),
            (Slot::List(field), Node::List(items)) => {
                *field(settings) = texts(items)?;
                Ok(())
            }
            (Slot::Set(field), Node::List(items)) => {
                *field(settings) = texts(items)?.into_iter().collect();
                Ok(())
            }
            (Slot::Urls(_) | Slot::Origins(_) | Slot::Other(ValueSyntax::Text, _), Node::List(items)) if own_file => {
                self.set(settings, &texts(items)?.join(","))
            }
            (Slot::Other(ValueSyntax::Bool, _) | Slot::Unused(ValueSyntax::Bool, _), node)
                if let Some(value) = node.as_bool() =>
            {
                self.set(settings, &value.to_string())
            }
            (Slot::Other(..), Node::Bool(value)) => self.set(settings, &value.to_string()),
            // In the file, an empty text means no value.
            (_, Node::Text(text)) if text.is_empty() && !matches!(self, Slot::Text(_)) => Ok(()),
            (Slot::Unused(kind, _), node) => match (kind, node) {
                (ValueSyntax::Duration, Node::Number(_)) | (_, Node::List(_) | Node::Map(_)) => Ok(()),
                (_, Node::Bool(value)) => kind.check(&value.to_string()),
                (_, Node::Number(text) | Node::Text(text)) => kind.check(text),
                (_, Node::Null) => Ok(()),
            },
            (Slot::Choice(_, words), Node::Text(text)) if !words.contains(&text.as_str()) => {
                wrong(&format!("one of {}", words.join(", ")))
            }
            (_, Node::Text(text)) => self.set(settings, text),
            (Slot::List(_) | Slot::Set(_), _) => wrong("a list"),
            (_, Node::Number(_) | Node::Bool(_)) => {
                Err(format!("must be a string, not {}: put it in quotes", node.describe()))
            }
            _ => wrong("a string"),
        }
    }

    /// Returns the setting's value as a command line would have it.
    pub fn show(&self, settings: &mut S) -> String {
        fn joined<'a>(items: impl IntoIterator<Item = &'a String>) -> String {
            items.into_iter().map(String::as_str).collect::<Vec<_>>().join(",")
        }
        match self {
            Slot::Bool(field) => field(settings).to_string(),
            Slot::Text(field) | Slot::Choice(field, _) => field(settings).clone(),
            Slot::Int(field) => field(settings).to_string(),
            Slot::Uint(field) => field(settings).to_string(),
            Slot::Uint32(field) => field(settings).to_string(),
            Slot::Duration(field) => field(settings).to_string(),
            Slot::Urls(field) => field(settings).iter().map(Url::as_str).collect::<Vec<_>>().join(","),
            Slot::Set(field) | Slot::Origins(field) => joined(field(settings).iter()),
            Slot::List(field) => joined(field(settings).iter()),
            Slot::Gates(field) => field(settings).to_string(),
            Slot::Other(..) | Slot::Unused(..) => String::new(),
        }
    }
}

impl ValueSyntax {
    fn check(self, text: &str) -> Result<(), String> {
        match self {
            ValueSyntax::Bool => go::parse_bool(text).map(drop).map_err(NumberError::flag_text),
            ValueSyntax::Int => go::parse_int(text).map(drop).map_err(NumberError::flag_text),
            ValueSyntax::Uint => go::parse_uint(text, 64).map(drop).map_err(NumberError::flag_text),
            ValueSyntax::Duration => duration(text).map(drop),
            ValueSyntax::Choice(words) if !words.contains(&text) => Err("invalid value".to_owned()),
            ValueSyntax::Choices(words) => match text.split(',').find(|word| !words.contains(word)) {
                Some(word) => Err(format!("invalid value {}", go::quote(word))),
                None => Ok(()),
            },
            ValueSyntax::Text | ValueSyntax::Choice(_) | ValueSyntax::Anything => Ok(()),
        }
    }
}

/// Parses a duration. Go's `flag` package does not say what is wrong with a duration, so the error does not either.
fn duration(text: &str) -> Result<Duration, String> {
    Duration::parse(text).map_err(|_| NumberError::Syntax.flag_text())
}

fn texts(items: &[Node]) -> Result<Vec<String>, String> {
    items
        .iter()
        .map(|item| match item {
            Node::Text(text) => Ok(text.clone()),
            other => Err(format!("must be a list of strings, not of {}", other.describe())),
        })
        .collect()
}
