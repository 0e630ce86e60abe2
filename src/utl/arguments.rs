//! Parses the command lines of `forebay utl`. As in etcd's tools, flags and arguments may be mixed.

use std::path::PathBuf;

use forebay_utl::table::OutputFormat;

use super::outcome::Failure;
use crate::flags::{
    Problem,
    syntax::{self, ParsedFlags},
    table::Flag,
};

/// Removes `-w`, which may stand anywhere, and returns its value.
pub(super) fn take_output_format(args: &[String]) -> Result<(OutputFormat, Vec<String>), Failure> {
    let mut shape = OutputFormat::Simple;
    let mut rest = Vec::new();
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        let (name, value) = match arg.as_str() {
            "-wsimple" | "-wtable" | "-wjson" | "-wfields" => ("-w", Some(&arg[2..])),
            arg => arg.split_once('=').map_or((arg, None), |(name, value)| (name, Some(value))),
        };
        if !matches!(name, "-w" | "--write-out" | "-o" | "--output") {
            rest.push(arg.clone());
            continue;
        }
        let word = value.or_else(|| args.next().map(String::as_str));
        shape = match word {
            Some("simple" | "plain") => OutputFormat::Simple,
            Some("table") => OutputFormat::Table,
            Some("json") => OutputFormat::Json,
            Some("fields") => OutputFormat::Fields,
            _ => {
                let problem = Problem::new(format!("{name}: unsupported output format"));
                return Err(Failure::Usage(vec![problem.hint("write one of simple, table, json, fields")]));
            }
        };
    }
    Ok((shape, rest))
}

/// Returns the name of a command, and all other arguments. As in etcd's tools, flags may come before the name, and each
/// of them has a value.
pub(super) fn take_command(args: &[String]) -> Option<(&str, Vec<String>)> {
    let mut at = 0;
    while args.get(at)?.starts_with('-') {
        at += if args[at].contains('=') { 1 } else { 2 };
    }
    Some((&args[at], [&args[..at], &args[at + 1..]].concat()))
}

/// Parses flags into `settings` and returns the other arguments, which may stand between the flags.
pub(super) fn read<S>(flags: &[Flag<S>], settings: &mut S, args: &[String]) -> Result<Vec<String>, Failure> {
    let ParsedFlags { rest, errors, help, .. } = syntax::parse_interspersed(flags, settings, args);
    if !errors.is_empty() {
        return Err(Failure::Flags(errors));
    }
    if help { Err(Failure::usage("missing arguments")) } else { Ok(rest) }
}

/// Warns about those flags that are set, because they have no effect on this command.
pub(super) fn warn_if_set(flags: &[(&str, bool)]) {
    let set: Vec<&str> = flags.iter().filter_map(|&(flag, is_set)| is_set.then_some(flag)).collect();
    crate::report::warn_about_idle_flags("utl", &set);
}

/// Returns the single argument that a command needs.
pub(super) fn single_path(what: &str, words: Vec<String>) -> Result<PathBuf, Failure> {
    match <[String; 1]>::try_from(words) {
        Ok([word]) => Ok(PathBuf::from(word)),
        Err(_) => Err(Failure::usage(format!("{what} requires exactly one argument"))),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::flags::table::Slot;

    fn words(line: &str) -> Vec<String> {
        line.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn flags_and_arguments_may_be_in_any_order() {
        let flags = [Flag::new("", "rev", Slot::Int(|rev: &mut i64| rev), "")];
        for line in ["--rev 7 file", "file --rev=7", "file -rev 7"] {
            let mut revision = 0;
            let words = read(&flags, &mut revision, &words(line)).expect("it reads");
            assert_eq!((revision, words), (7, vec!["file".to_owned()]), "{line}");
        }
        assert_matches!(read(&flags, &mut 0, &words("--revision 7")), Err(Failure::Flags(_)));
    }

    #[test]
    fn flags_may_come_before_the_command() {
        let args = words("--data-dir snapshot --name=a snapshot restore file");
        assert_eq!(take_command(&args), Some(("snapshot", words("--data-dir snapshot --name=a restore file"))));
        assert_eq!(take_command(&words("--data-dir snapshot")), None);
    }

    #[test]
    fn the_output_format_may_be_given_anywhere() {
        for line in ["-w json hashkv db", "hashkv --write-out=json db", "hashkv db -o json", "hashkv db -wjson"] {
            let (shape, rest) = take_output_format(&words(line)).expect("it reads");
            assert_eq!((shape, rest), (OutputFormat::Json, words("hashkv db")), "{line}");
        }
        assert!(take_output_format(&words("-w yaml")).is_err());
    }
}
