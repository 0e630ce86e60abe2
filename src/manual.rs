//! `forebay man`: one man page for each command, made from [`commands`] and the help pages.

use std::{fmt::Write as _, fs, path::Path};

use crate::{
    commands,
    commands::{Command, FlagDescription},
    flags::{Problem, go::quote},
    help,
    report::Report,
    version::FOREBAY_VERSION,
};

/// Runs `forebay man`. With `--dir` it writes all pages to a directory, without it the first page to stdout.
pub fn run(args: &[String]) -> Report {
    let dir = match args {
        [] => return Report::page(overview(&commands::all())),
        [flag, dir] if flag == "--dir" => dir.as_str(),
        [word] if word.starts_with("--dir=") => &word["--dir=".len()..],
        [word, ..] => {
            let problem =
                Problem::new(format!("unexpected {}", quote(word))).hint("`forebay man --dir DIR` writes the pages");
            return Report::failed(2, vec![problem]);
        }
    };
    match write(Path::new(dir)) {
        Ok(names) => Report::page(names.iter().map(|name| format!("{dir}/{name}\n")).collect::<String>()),
        Err(error) => {
            let problem = Problem::new(format!("cannot write to {dir}: {error}"));
            Report::failed(1, vec![problem])
        }
    }
}

fn write(dir: &Path) -> std::io::Result<Vec<String>> {
    fs::create_dir_all(dir)?;
    let commands = commands::all();
    let own = commands.iter().map(|command| (format!("forebay-{}.1", command.name), page(command)));
    std::iter::once(("forebay.1".to_owned(), overview(&commands)))
        .chain(own)
        .map(|(name, text)| fs::write(dir.join(&name), text).map(|()| name))
        .collect()
}

fn head(name: &str, summary: &str) -> String {
    let title = name.to_uppercase();
    format!(".TH {title} 1 \"\" \"forebay {FOREBAY_VERSION}\"\n.SH NAME\n{} \\- {}\n", escaped(name), escaped(summary))
}

fn overview(commands: &[Command]) -> String {
    let mut page = head("forebay", "the front tier of etcd, with an etcd-compatible server built in");
    page += ".SH SYNOPSIS\n.B forebay\n[\\fIcommand\\fR] [\\fIflags\\fR]\n.SH COMMANDS\n";
    for command in commands {
        let _ = write!(page, ".TP\n.BR forebay\\-{} (1)\n{}\n", escaped(command.name), escaped(command.summary));
    }
    page += ".SH ENVIRONMENT\n.nf\n";
    page += &verbatim(&help::topic("environment").unwrap_or_default());
    page += ".fi\n.SH EXIT STATUS\n.nf\n";
    page += &verbatim(&help::topic("exit-status").unwrap_or_default());
    page + ".fi\n"
}

fn page(command: &Command) -> String {
    let mut page = head(&format!("forebay-{}", command.name), command.summary);
    // The description is the help page without its flags, which follow as a list.
    let help = help::topic(command.name).unwrap_or_else(help::overview);
    let lines: Vec<&str> = help.lines().collect();
    // The line before the first flag is the heading of its group.
    let end = lines.iter().position(|line| line.starts_with("  --")).map_or(lines.len(), |flag| flag.saturating_sub(1));
    let _ = write!(page, ".SH DESCRIPTION\n.nf\n{}.fi\n", verbatim(&lines[..end].join("\n")));
    let subcommands: String = command.tree()[1..].iter().map(|(words, inner)| subsection(words, inner)).collect();
    for (heading, text) in [("OPTIONS", options(command)), ("COMMANDS", subcommands)] {
        if !text.is_empty() {
            let _ = write!(page, ".SH {heading}\n{text}");
        }
    }
    page + ".SH SEE ALSO\n.BR forebay (1)\n"
}

/// Describes a subcommand with its own flags, because flags of the same name differ between subcommands.
fn subsection(words: &[&str], command: &Command) -> String {
    let summary = if command.summary.is_empty() { String::new() } else { format!("{}.\n", escaped(command.summary)) };
    let text = summary + &options(command);
    let heading = format!("{} {}", words.join(" "), command.usage);
    if text.is_empty() { text } else { format!(".SS {}\n{text}", escaped(heading.trim_end())) }
}

fn options(command: &Command) -> String {
    let option = |flag: &FlagDescription| {
        let value = if flag.is_switch { "" } else { " \\fIvalue\\fR" };
        let default = match flag.default.as_str() {
            "" | "false" => String::new(),
            text => format!("Default: {}\n", escaped(text)),
        };
        format!(".TP\n\\fB\\-\\-{}\\fR{value}\n{}\n{default}", escaped(flag.name), escaped(flag.help))
    };
    command.flags.iter().filter(|flag| !flag.help.is_empty()).map(option).collect()
}

/// Escapes text for roff, so that no line is a request and every hyphen can be copied.
fn escaped(text: &str) -> String {
    let text = text.replace('\\', "\\e").replace('-', "\\-");
    if text.starts_with(['.', '\'']) { format!("\\&{text}") } else { text }
}

fn verbatim(text: &str) -> String {
    text.lines().map(|line| escaped(line) + "\n").collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_is_a_page_for_each_command_with_all_its_flags() {
        let dir = tempfile::tempdir().expect("a folder");
        let report = run(&[format!("--dir={}", dir.path().display())]);
        assert_eq!((report.status, report.page.lines().count()), (0, commands::all().len() + 1));
        for command in commands::all() {
            let text = fs::read_to_string(dir.path().join(format!("forebay-{}.1", command.name))).expect("a page");
            assert!(text.starts_with(".TH FOREBAY-") && text.contains(".SH DESCRIPTION"), "{}", command.name);
            let flags = command.tree().into_iter().flat_map(|(_, command)| &command.flags);
            for flag in flags.filter(|flag| !flag.help.is_empty()) {
                assert!(
                    text.contains(&format!("\\fB\\-\\-{}\\fR", escaped(flag.name))),
                    "{} --{}",
                    command.name,
                    flag.name
                );
            }
            // No line of text begins with a roff request.
            let requests = [".TH", ".SH", ".SS", ".nf", ".fi", ".TP", ".BR", ".B "];
            let stray = text
                .lines()
                .find(|line| line.starts_with(['.', '\'']) && !requests.iter().any(|own| line.starts_with(own)));
            assert_eq!(stray, None);
        }
        assert!(run(&[]).page.starts_with(".TH FOREBAY 1"));
        assert_eq!(run(&["x".to_owned()]).status, 2);
    }

    #[test]
    fn a_flag_is_described_as_each_subcommand_has_it() {
        let pages: String = commands::all().iter().map(page).collect();
        let section = |heading| pages.split(".SS ").find(|section| section.starts_with(heading)).expect(heading);
        assert!(section("ctl get ").contains("prefix\\fR\n"));
        assert!(section("ctl make\\-mirror ").contains("prefix\\fR \\fIvalue"));
        assert!(section("ctl member add ").contains("learner"));
        assert!(section("utl snapshot restore").contains("The new data directory"));
        assert!(section("utl defrag").contains("The data directory of a stopped member"));
    }
}
