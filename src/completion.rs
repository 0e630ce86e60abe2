//! `forebay completion` prints a shell's script, and `forebay __complete` gives it the words from [`commands`].

use forebay_ctl::completion::{self, Candidate, SHELLS, TypedWords};

use crate::{
    commands::{self, Command},
    flags::{Problem, go::quote},
    report::Report,
};

/// Runs `forebay completion` with its arguments.
pub fn run(args: &[String]) -> Report {
    let text = match args {
        [] => "completion needs a shell".to_owned(),
        [shell] => match completion::script(shell, "forebay") {
            Some(script) => return Report::page(script),
            None => format!("no completion for {}", quote(shell)),
        },
        [_, surplus, ..] => format!("unexpected {}", quote(surplus)),
    };
    let hint = format!("choose one of {}, as in: source <(forebay completion bash)", SHELLS.join(", "));
    Report::failed(2, vec![Problem::new(text).hint(hint)])
}

/// Returns the output of `forebay __complete` for the typed words.
pub fn complete(words: &[String]) -> String {
    let typed = TypedWords::new(words);
    typed.page(&match typed.before {
        [first, before @ ..] if first == "ctl" => completion::candidates(&TypedWords { before, ..typed }),
        _ => candidates(&typed),
    })
}

/// Returns the words that etcdutl accepts at the cursor.
pub fn utl_candidates(typed: &TypedWords<'_>) -> Vec<Candidate> {
    candidates(&TypedWords { before: &[&["utl".to_owned()], typed.before].concat(), last: typed.last })
}

fn candidates(typed: &TypedWords<'_>) -> Vec<Candidate> {
    let all = commands::all();
    let (mut flags, mut next) = (None, &all[..]);
    if typed.before.first().is_some_and(|first| first.starts_with('-')) {
        next = &[];
    }
    for word in typed.before {
        let Some(command) = next.iter().find(|command| command.name == word) else { continue };
        if flags.is_none() || !command.flags.is_empty() {
            flags = Some(&command.flags);
        }
        next = &command.subcommands;
    }
    // Flags without a command are those of `up`.
    let flags = flags.unwrap_or(&all.iter().find(|command| command.name == "up").expect("up is a command").flags);
    let flag = flags.iter().find(|flag| typed.flag().strip_prefix("--") == Some(flag.name));
    match flag.filter(|flag| !flag.is_switch) {
        Some(flag) => typed.values(flag.choices),
        None if typed.last.starts_with('-') => {
            flags.iter().map(|flag| (format!("--{}", flag.name), flag.help)).collect()
        }
        None => next.iter().map(|Command { name, summary, .. }| ((*name).to_owned(), *summary)).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offered(line: &str) -> Vec<String> {
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        complete(&words).lines().map(|line| line.split('\t').take(1).collect()).collect()
    }

    #[test]
    fn every_shell_gets_every_command_and_flag() {
        for shell in SHELLS {
            let report = run(&[shell.to_owned()]);
            assert!(report.status == 0 && report.page.contains("__complete") && !report.page.contains("PROGRAM"));
        }
        assert_eq!((run(&[]).status, run(&["csh".to_owned()]).status), (2, 2));
        for (words, command) in commands::all().iter().flat_map(Command::tree) {
            let line = words.join(" ");
            assert!(offered(&line).contains(&command.name.to_owned()), "{line}");
            let flags = offered(&format!("{line} --"));
            for flag in &command.flags {
                assert!(flags.contains(&format!("--{}", flag.name)), "{line} --{}", flag.name);
            }
        }
    }

    #[test]
    fn words_are_offered_only_where_they_are_accepted() {
        assert_eq!(offered("utl snapshot s"), ["save", "status"]);
        assert_eq!(offered("utl --write-out json snapshot r"), ["restore"]);
        assert_eq!(offered("ctl member l"), ["list"]);
        assert_eq!(offered("bench storm --ass"), ["--assert"]);
        assert_eq!(offered("policy try new.yaml --rec"), ["--recording"]);
        for files in ["policy check ", "utl snapshot restore ", "doctor --data-dir ", "--name a ", "utl defrag --rev"] {
            assert_eq!(offered(files), [""; 0], "{files}");
        }
    }
}
