//! Parses a command line as Go's `flag` package does: `-name value`, `--name=value`, and switches only with `=`. `--`
//! or the first word that is not a flag ends the flags.

use super::{
    Notice, Problem, go,
    table::{Flag, Slot, ValueSyntax},
};
use crate::{logging::Level, suggest};

/// A parsed command line.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ParsedFlags {
    /// Indexes into the flag table, in the given order.
    pub set: Vec<usize>,
    /// The arguments after the flags.
    pub rest: Vec<String>,
    /// True after `-h` or `--help`. Arguments after it are not read.
    pub help: bool,
    /// All errors, in Go's words. The first is the one that etcd would report.
    pub errors: Vec<Problem>,
}

/// Parses `args` into `settings`.
///
/// Parsing continues after an error, to find the other errors too. After an error, `settings` must not be used.
pub fn parse<S>(flags: &[Flag<S>], settings: &mut S, args: &[String]) -> ParsedFlags {
    parse_more(flags, settings, args, Vec::new())
}

/// Like [`parse`], but flags may also stand between and after the other arguments.
pub fn parse_interspersed<S>(flags: &[Flag<S>], settings: &mut S, args: &[String]) -> ParsedFlags {
    let mut all = parse(flags, settings, args);
    let mut unread = std::mem::take(&mut all.rest);
    while let Some((word, after)) = unread.split_first() {
        all.rest.push(word.clone());
        let part = parse_more(flags, settings, after, all.set);
        all.errors.extend(part.errors);
        (all.set, all.help, unread) = (part.set, part.help, part.rest);
    }
    all
}

/// Parses a part of a command line. `set` has the flags of the earlier parts.
fn parse_more<S>(flags: &[Flag<S>], settings: &mut S, args: &[String], set: Vec<usize>) -> ParsedFlags {
    let mut given = ParsedFlags { set, ..ParsedFlags::default() };
    let mut args = args.iter().peekable();
    while let Some(arg) = args.peek() {
        let Some(body) = arg.strip_prefix('-').filter(|body| !body.is_empty()) else { break };
        let arg = *arg;
        args.next();
        if body == "-" {
            break;
        }
        let body = body.trim_prefix('-');
        if body.starts_with(['-', '=']) {
            given.errors.push(Problem::new(format!("bad flag syntax: {}", one_line(arg))));
            continue;
        }
        let (name, value) = match body.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (body, None),
        };
        let Some((index, flag)) = flags.iter().enumerate().find(|(_, flag)| flag.name == name) else {
            if matches!(name, "help" | "h") {
                // After an earlier error, `--help` has no effect, because Go would have stopped at the error.
                given.help = given.errors.is_empty();
                return given;
            }
            given.errors.push(unknown(flags, name));
            // The next argument is probably the unknown flag's value.
            if value.is_none() {
                args.next_if(|next| !next.starts_with('-'));
            }
            continue;
        };
        let value = match (value, flag.slot.is_switch()) {
            (Some(value), _) => value,
            (None, true) => "true",
            (None, false) => match args.next() {
                Some(value) => value,
                None => {
                    given.errors.push(Problem {
                        text: format!("flag needs an argument: -{name}"),
                        hint: Some(format!("write --{name}=VALUE")),
                    });
                    break;
                }
            },
        };
        let is_added = flag.is_repeatable && given.set.contains(&index);
        let earlier = if is_added { flag.slot.show(settings) + "," } else { String::new() };
        match flag.slot.set(settings, &(earlier + value)) {
            Ok(()) => given.set.push(index),
            Err(reason) => given.errors.push(wrong_value(flag, value, &reason)),
        }
    }
    given.rest = args.cloned().collect();
    given
}

/// Splits a command line into flags and other words, which etcd's proxies ignore. A word after a switch counts only if
/// the switch is one of `etcd_switches`. So `--shadow false` stays an error, instead of turning the switch on.
pub fn split_words<S: Default>(
    flags: &[Flag<S>],
    etcd_switches: &[&str],
    args: &[String],
) -> (Vec<String>, Vec<String>) {
    let is_own_switch = |index: &usize| flags[*index].slot.is_switch() && !etcd_switches.contains(&flags[*index].name);
    let (mut args, mut words) = (args.to_vec(), Vec::new());
    loop {
        let ParsedFlags { set, rest, .. } = parse(flags, &mut S::default(), &args);
        if rest.is_empty() || set.last().is_some_and(is_own_switch) {
            return (args, words);
        }
        words.push(args.remove(args.len() - rest.len()));
    }
}

/// The warning about a word of [`split_words`].
pub fn ignored_word(word: String) -> Notice {
    Notice::new(Level::Warn, "ignoring an argument that is not a flag; write values as --name=value")
        .with("argument", word)
}

/// Replaces other names of flags by those in a table, so that every command accepts what people know from another one.
/// `-o`, `-w` and `--write-out` mean `--output` everywhere.
pub fn with_aliases(args: &[String], aliases: &[(&str, &str)]) -> Vec<String> {
    const OUTPUT: [(&str, &str); 3] = [("o", "output"), ("w", "output"), ("write-out", "output")];
    let mut after_flags = false;
    let renamed = args.iter().map(|arg| {
        after_flags |= arg == "--";
        let Some(body) = arg.strip_prefix('-').filter(|_| !after_flags) else { return arg.clone() };
        let body = body.trim_prefix('-');
        let (name, value) = body.split_once('=').map_or((body, None), |(name, value)| (name, Some(value)));
        match (aliases.iter().chain(&OUTPUT).find(|(other, _)| *other == name), value) {
            (None, _) => arg.clone(),
            (Some((_, name)), None) => format!("--{name}"),
            (Some((_, name)), Some(value)) => format!("--{name}={value}"),
        }
    });
    renamed.collect()
}

fn unknown<S>(flags: &[Flag<S>], name: &str) -> Problem {
    let near = suggest::nearest(name, flags.iter().filter(|flag| flag.replacement.is_none()).map(|flag| flag.name));
    let hint = near.map(|near| format!("did you mean --{near}?"));
    Problem { text: format!("flag provided but not defined: -{}", one_line(name)), hint }
}

fn wrong_value<S>(flag: &Flag<S>, value: &str, reason: &str) -> Problem {
    if matches!(flag.slot, Slot::Bool(_) | Slot::Other(ValueSyntax::Bool, _) | Slot::Unused(ValueSyntax::Bool, _)) {
        let text = format!("invalid boolean value {} for -{}: {reason}", go::quote(value), flag.name);
        return Problem { text, hint: value_hint(&flag.slot) };
    }
    invalid_value(&flag.slot, value, &format!("flag -{}", flag.name), reason)
}

/// The problem with a value that a slot refused. `source` names the flag or the variable.
pub(super) fn invalid_value<S>(slot: &Slot<S>, value: &str, source: &str, reason: &str) -> Problem {
    Problem { text: format!("invalid value {} for {source}: {reason}", go::quote(value)), hint: value_hint(slot) }
}

/// Describes the values that a slot accepts.
fn value_hint<S>(slot: &Slot<S>) -> Option<String> {
    let hint = match slot {
        Slot::Bool(_) | Slot::Other(ValueSyntax::Bool, _) | Slot::Unused(ValueSyntax::Bool, _) => "write true or false",
        Slot::Duration(_) | Slot::Unused(ValueSyntax::Duration, _) => {
            "write a duration with its unit, such as 100ms, 5s or 1h30m"
        }
        Slot::Urls(_) => "write URLs such as http://127.0.0.1:2379, separated by commas",
        Slot::Origins(_) => "write * or URLs such as https://example.com:443, separated by commas",
        Slot::Int(_) | Slot::Unused(ValueSyntax::Int, _) => "write a whole number without a unit",
        Slot::Uint(_) | Slot::Uint32(_) | Slot::Unused(ValueSyntax::Uint, _) => {
            "write a whole number, not negative, without a unit"
        }
        Slot::Gates(_) => "write gates such as CompactHashCheck=true, separated by commas",
        Slot::Choice(_, words) | Slot::Unused(ValueSyntax::Choice(words) | ValueSyntax::Choices(words), _) => {
            return Some(format!("write one of {}", words.join(", ")));
        }
        Slot::Text(_)
        | Slot::Set(_)
        | Slot::List(_)
        | Slot::Other(..)
        | Slot::Unused(ValueSyntax::Text | ValueSyntax::Anything, _) => {
            return None;
        }
    };
    Some(hint.to_owned())
}

/// Escapes control characters in external text, so that it cannot move the cursor of a terminal.
pub fn one_line(text: &str) -> String {
    text.chars().flat_map(|c| if c.is_control() { c.escape_default().collect() } else { vec![c] }).collect()
}

/// Parses a number of bytes, with or without a unit.
pub(super) fn bytes(text: &str) -> Option<u64> {
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let (number, unit) = text.split_at(digits);
    let shift = match unit.trim_start() {
        "" | "B" => 0,
        "KiB" => 10,
        "MiB" => 20,
        "GiB" => 30,
        _ => return None,
    };
    number.parse::<u64>().ok()?.checked_mul(1 << shift)
}

/// The hint for the words that are left at the end of `args` after the flags. `boolean` is a flag for an example.
pub(super) fn rest_hint(args: &[String], rest: &[String], boolean: &str) -> String {
    match args[..args.len() - rest.len()].last() {
        Some(before) if before.ends_with(',') => "write a list without spaces after its commas".to_owned(),
        _ => format!("a boolean flag takes its value after an equals sign, as in --{boolean}=false"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct Settings {
        name: String,
        count: u64,
        on: bool,
    }

    fn flags() -> Vec<Flag<Settings>> {
        vec![
            Flag::new("", "name", Slot::Text(|s: &mut Settings| &mut s.name), ""),
            Flag::new("", "count", Slot::Uint(|s: &mut Settings| &mut s.count), ""),
            Flag::new("", "on", Slot::Bool(|s: &mut Settings| &mut s.on), ""),
            Flag::new("", "v", Slot::Unused(ValueSyntax::Anything, "of old"), ""),
        ]
    }

    fn parsed(args: &[&str]) -> (Settings, ParsedFlags) {
        let mut settings = Settings::default();
        let args: Vec<String> = args.iter().map(|&arg| arg.to_owned()).collect();
        let given = parse(&flags(), &mut settings, &args);
        (settings, given)
    }

    #[test]
    fn flags_take_one_or_two_dashes_and_values_with_or_without_equals() {
        let (settings, given) = parsed(&["-name", "a", "--count=0x10", "-on", "--v=anything", "rest", "--on=false"]);
        assert_eq!((settings.name.as_str(), settings.count, settings.on), ("a", 16, true));
        assert_eq!(given.set, [0, 1, 2, 3]);
        assert_eq!(given.rest, ["rest", "--on=false"]);
    }

    #[test]
    fn other_names_of_a_flag_are_replaced() {
        let args = ["-o", "json", "--endpoints=a:1", "-w=csv", "--once", "--", "-o"].map(str::to_owned);
        let renamed = with_aliases(&args, &[("endpoints", "endpoint")]);
        assert_eq!(renamed, ["--output", "json", "--endpoint=a:1", "--output=csv", "--once", "--", "-o"]);
    }

    #[test]
    fn a_switch_never_takes_the_next_word() {
        let (settings, given) = parsed(&["--on", "false"]);
        assert!(settings.on);
        assert_eq!(given.rest, ["false"]);
    }

    #[test]
    fn a_value_may_look_like_a_flag() {
        let (settings, given) = parsed(&["--name", "--on", "--name=", "-name=a=b"]);
        assert_eq!(settings.name, "a=b");
        assert_eq!(given.set, [0, 0, 0]);
    }

    #[test]
    fn two_dashes_end_the_flags_and_one_is_a_word() {
        assert_eq!(parsed(&["--", "--on"]).1.rest, ["--on"]);
        assert_eq!(parsed(&["-", "x"]).1.rest, ["-", "x"]);
    }

    #[test]
    fn every_error_is_reported_and_the_first_is_gos() {
        let (_, given) = parsed(&["--count=x", "--nmae", "q", "---a", "--on=maybe", "--count"]);
        let texts: Vec<&str> = given.errors.iter().map(|error| error.text.as_str()).collect();
        assert_eq!(
            texts,
            [
                "invalid value \"x\" for flag -count: parse error",
                "flag provided but not defined: -nmae",
                "bad flag syntax: ---a",
                "invalid boolean value \"maybe\" for -on: parse error",
                "flag needs an argument: -count",
            ]
        );
        assert_eq!(given.errors[1].hint.as_deref(), Some("did you mean --name?"));
    }

    #[test]
    fn help_counts_unless_an_error_came_first() {
        assert!(parsed(&["-h", "--nope"]).1.help);
        assert!(parsed(&["--help=1"]).1.help);
        assert!(!parsed(&["--nope", "-h"]).1.help);
    }
}
