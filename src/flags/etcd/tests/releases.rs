//! Checks every flag on the help pages of older releases: on the command line, as a variable, and as a key of the
//! configuration file.
//!
//! `releases/` has one file for each release. A line has the arguments, the outcome, and the message about the first
//! flag.

use super::*;
use crate::flags::go::Duration;

const RELEASES: [(&str, &str); 3] = [
    ("3.4.23", include_str!("../releases/3.4.23.tsv")),
    ("3.5.33", include_str!("../releases/3.5.33.tsv")),
    ("3.6.14", include_str!("../releases/3.6.14.tsv")),
];

/// Returns `accepted`, `warning` or `refused`, and the message about the flag.
fn outcome_of(flag: &str, asked: Result<Invocation<ServerConfig>, Box<Failure>>) -> (&'static str, String) {
    match asked {
        Ok(Invocation::Run(ready)) => {
            let is_about = |notice: &&Notice| notice.fields.contains(&("flag-name", flag.to_owned()));
            match ready.notices.iter().find(is_about) {
                None => ("accepted", String::new()),
                Some(notice) => {
                    let reason = notice.fields.iter().find(|(name, _)| *name == "reason");
                    ("warning", reason.map_or(notice.message.clone(), |(_, reason)| reason.clone()))
                }
            }
        }
        Ok(other) => panic!("--{flag} runs nothing: {other:?}"),
        Err(failure) => ("refused", failure.problems[0].text.clone()),
    }
}

/// Writes a flag as YAML: durations in nanoseconds, strings in quotes. Returns `None` if the file does not have the
/// flag.
fn in_yaml(flags: &[Flag<ServerSettings>], name: &str, value: &str) -> Option<String> {
    use crate::flags::table::{Slot, ValueSyntax};
    let flag = flags.iter().find(|flag| flag.name == name)?;
    let value = match flag.slot {
        Slot::Duration(_) | Slot::Unused(ValueSyntax::Duration, _) => {
            Duration::parse(value).expect("a duration").0.to_string()
        }
        Slot::Bool(_) | Slot::Int(_) | Slot::Uint(_) | Slot::Uint32(_) | Slot::Other(ValueSyntax::Bool, _) => {
            value.to_owned()
        }
        Slot::Unused(ValueSyntax::Bool | ValueSyntax::Int | ValueSyntax::Uint, _) => value.to_owned(),
        _ => format!("'{value}'"),
    };
    Some(match flag.key?.split_once('.') {
        Some((outer, inner)) => {
            format!("{outer}: {{{}: {value}{}\n", inner.replace('.', ": {"), "}".repeat(flag.key?.matches('.').count()))
        }
        None => format!("{}: {value}\n", flag.key?),
    })
}

#[test]
fn flags_of_older_releases_are_accepted_or_refused_with_what_to_write_instead() {
    let flags = server::flags();
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("etcd.yaml");
    let mut differences = Vec::new();
    for (release, rows) in RELEASES {
        for row in rows.lines() {
            let mut columns = row.split('\t');
            let (said, want) = (columns.next().expect("arguments"), columns.next().expect("an outcome"));
            let text = columns.next().unwrap_or_default();
            let pairs: Vec<(&str, &str)> = (said.split(' '))
                .map(|argument| argument.trim_start_matches('-').split_once('=').expect("--flag=value"))
                .collect();
            let first = pairs[0].0;
            let mut compare = |how: &str, (found, reason): (&str, String)| {
                if found != want || !reason.contains(text) || (text.is_empty() && want != "accepted") {
                    differences.push(format!("{release}\t{how}\t{said}\t{found}\t{reason}"));
                }
            };
            let argv: Vec<String> = said.split(' ').map(str::to_owned).collect();
            compare("flag", outcome_of(first, load(&argv, &[], None)));
            let env: Vec<_> = pairs.iter().map(|(name, value)| (variable(name), (*value).to_owned())).collect();
            compare("variable", outcome_of(first, load(&[], &env, None)));
            let lines: Option<Vec<String>> = pairs.iter().map(|(name, value)| in_yaml(&flags, name, value)).collect();
            let outer = |line: &String| line.split(": ").next().map(str::to_owned);
            // Skipped if two lines have the same outer key, because YAML would need them in one map.
            if let Some(lines) = lines
                && lines.iter().map(outer).collect::<BTreeSet<_>>().len() == lines.len()
            {
                std::fs::write(&path, lines.concat()).expect("a writable file");
                let argv = [format!("--config-file={}", path.display())];
                compare("key", outcome_of(first, load(&argv, &[], None)));
            }
        }
    }
    assert!(differences.is_empty(), "{} differences:\n{}", differences.len(), differences.join("\n"));
}

#[test]
fn an_older_flag_keeps_its_effect() {
    let (config, _) = config(
        &[
            "--experimental-corrupt-check-time=4h",
            "--experimental-initial-corrupt-check",
            "--experimental-txn-mode-write-with-shared-buffer=false",
            "--debug",
        ],
        &[("ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL", "5s"), ("ETCD_EXPERIMENTAL_MAX_LEARNERS", "3")],
    );
    assert_eq!(config.member.max_learners, 3);
    assert_eq!(config.member.corrupt_check_time.as_secs(), 4 * 3600);
    assert_eq!(config.member.watch_progress_notify_interval.as_secs(), 5);
    assert!(config.member.initial_corrupt_check);
    assert!(config.member.features.iter().any(|gate| gate.name == "TxnModeWriteWithSharedBuffer" && !gate.enabled));
    assert_eq!(config.log.level, Level::Debug);
}

#[test]
fn a_variable_beside_its_flag_is_a_conflict_under_the_same_name() {
    let argv = strings(&["--experimental-corrupt-check-time=1h"]);
    let env = variables(&[("ETCD_EXPERIMENTAL_CORRUPT_CHECK_TIME", "2h")]);
    assert_eq!(load(&argv, &env, None).expect_err("a conflict").kind, FailureKind::Conflict);
}
