//! `forebay policy`: checks and explains policy files, and shows their effect in a running gateway.

mod files;

pub mod explain;

use forebay_policies::{
    Policy,
    file::{self, SCHEMA},
};

use crate::{
    flags::{Problem, go::quote},
    help, observe, suggest,
};
use files::{read, read_with_text};

/// The output of a command.
#[derive(Debug, Default)]
pub struct Report {
    /// The text for stdout.
    pub page: String,
    /// The errors for stderr.
    pub problems: Vec<Problem>,
    pub status: u8,
}

impl Report {
    pub(crate) fn page(page: impl Into<String>) -> Report {
        Report { page: page.into(), ..Report::default() }
    }

    fn failed(status: u8, problems: Vec<Problem>) -> Report {
        Report { problems, status, ..Report::default() }
    }

    fn usage(text: impl Into<String>) -> Report {
        Report::failed(2, vec![Problem::new(text).hint("see `forebay help policy`")])
    }
}

const VERBS: [&str; 8] = ["check", "explain", "diff", "try", "apply", "status", "default", "schema"];

/// Runs `forebay policy` with its arguments.
pub fn run(args: &[String]) -> Report {
    let Some((verb, rest)) = args.split_first() else { return Report::usage("policy needs a subcommand") };
    match (verb.as_str(), rest) {
        ("-h" | "--help" | "-help" | "help", _) => Report::page(help::policy()),
        ("check", [path]) if !path.starts_with('-') => check(path),
        ("explain", [path, flags @ ..]) if !path.starts_with('-') => explain::explain(path, flags),
        ("diff", [old, new]) => diff(old, new),
        ("default", []) => Report::page(Policy::builtin_text()),
        ("default", [purpose]) if purpose.starts_with("--for=") => default_for(&purpose["--for=".len()..]),
        ("default", [flag, purpose]) if flag == "--for" => default_for(purpose),
        ("schema", []) => Report::page(SCHEMA),
        ("status", flags) => match observe::check(flags) {
            Ok(()) => answered(observe::policy_status(flags)),
            Err(problem) => Report::failed(2, vec![problem]),
        },
        ("try", rest) => try_policy("try", rest),
        ("apply", rest) => apply(rest),
        ("check", _) => Report::usage("policy check takes one file"),
        ("explain", _) => Report::usage("policy explain takes a file, and flags after it"),
        ("diff", _) => Report::usage("policy diff takes two files"),
        ("default", _) => Report::usage("policy default takes only --for kubernetes"),
        ("schema", _) => Report::usage("policy schema takes no arguments"),
        (other, _) => match suggest::nearest(other, VERBS) {
            Some(near) => Report::failed(
                2,
                vec![
                    Problem::new(format!("unknown subcommand {}", quote(other)))
                        .hint(format!("did you mean `policy {near}`?")),
                ],
            ),
            None => Report::usage(format!("unknown subcommand {}", quote(other))),
        },
    }
}

fn default_for(purpose: &str) -> Report {
    match purpose {
        "kubernetes" => Report::page(Policy::kubernetes_text()),
        other => Report::failed(
            2,
            vec![Problem::new(format!("there is no default policy for {}", quote(other))).hint("use --for kubernetes")],
        ),
    }
}

fn answered(answer: Result<String, Problem>) -> Report {
    match answer {
        Ok(page) => Report::page(page),
        Err(problem) => Report::failed(1, vec![problem]),
    }
}

/// The old name of [`try_policy`]. To apply a policy, the operator changes the gateway's policy file, which the gateway
/// reads again.
fn apply(rest: &[String]) -> Report {
    let (dry_run, rest): (Vec<_>, Vec<_>) = rest.iter().cloned().partition(|word| word == "--dry-run");
    if dry_run.is_empty() {
        return Report::usage(
            "to apply a policy, change the file given to the gateway's --policy; preview the effect with --dry-run",
        );
    }
    try_policy("apply --dry-run", &rest)
}

/// Shows what a policy file would have done with the requests of the last hour, or with those of a recording.
fn try_policy(command: &str, rest: &[String]) -> Report {
    let Some((path, rest)) = rest.split_first().filter(|(path, _)| !path.starts_with('-')) else {
        return Report::usage(format!("policy {command} takes a file, and flags after it"));
    };
    let (mut recording, mut flags, mut words) = (None, Vec::new(), rest.iter());
    while let Some(word) = words.next() {
        match word.strip_prefix("--recording") {
            Some("") => match words.next() {
                Some(path) => recording = Some(path.as_str()),
                None => return Report::usage("--recording needs a file"),
            },
            Some(value) if value.starts_with('=') => recording = Some(&value[1..]),
            _ => flags.push(word.clone()),
        }
    }
    if let Err(problem) = observe::check(&flags) {
        return Report::failed(2, vec![problem]);
    }
    let (loaded, text) = match read_with_text(path) {
        Ok(((loaded, _), text)) => (loaded, text),
        Err(problems) => return Report::failed(1, problems),
    };
    answered(match recording {
        Some(recording) => observe::policy_trial_offline(&loaded.policy, recording, &flags),
        None => observe::policy_trial(&text, &flags),
    })
}

fn check(path: &str) -> Report {
    let (loaded, warnings) = match read(path) {
        Ok(read) => read,
        Err(problems) => return Report::failed(1, problems),
    };
    let policy = &loaded.policy;
    let own = policy.rules.iter().filter(|rule| !rule.is_ours());
    let shadow = own.clone().filter(|rule| rule.mode == forebay_policies::Mode::Shadow).count();
    let page = format!(
        "{path}: good: {} levels, {} rules ({shadow} in Shadow mode), {} quotas, {} namespaces, {} warnings\n",
        policy.levels.len(),
        own.count(),
        policy.quotas.len(),
        policy.namespaces.len(),
        warnings.len()
    );
    Report { page, problems: warnings, status: 0 }
}

fn diff(old: &str, new: &str) -> Report {
    let (old, new) = match (read(old), read(new)) {
        (Ok((old, _)), Ok((new, _))) => (old, new),
        (old, new) => {
            let problems = [old.err(), new.err()].into_iter().flatten().flatten().collect();
            return Report::failed(2, problems);
        }
    };
    let differences = file::diff(&old.document, &new.document);
    let page: String = differences.iter().map(|difference| format!("{difference}\n")).collect();
    Report { page, status: u8::from(!differences.is_empty()), ..Report::default() }
}

#[cfg(test)]
mod tests;
