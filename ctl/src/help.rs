//! Generates help pages from the table of commands.

use std::fmt::Write as _;

use crate::spec::{Command, CommandPath, Flag, FlagType};

/// Returns the usage, the commands and the flags.
pub fn usage(program: &str, path: &CommandPath) -> String {
    let called = path.full_name(program);
    let mut page = format!("Usage:\n  {}\n", format!("{called} {}", path.usage).trim_end());
    let commands: Vec<&Command> = path.commands.iter().filter(|command| !command.is_hidden).collect();
    if !commands.is_empty() {
        page += "\nCommands:\n";
        let width = commands.iter().map(|command| command.name.len()).max().unwrap_or(0);
        for Command { name, summary, .. } in commands {
            let _ = writeln!(page, "  {name:width$}  {summary}");
        }
    }
    let shared: Vec<&Flag> =
        path.flags().filter(|flag| !path.global_flags().iter().any(|own| std::ptr::eq(own, *flag))).collect();
    page += "\nFlags:\n";
    page + &flags(&shared)
}

/// Returns the help page of a command.
pub fn page(program: &str, path: &CommandPath) -> String {
    let more = if path.more.is_empty() { String::new() } else { format!("{}\n\n", path.more) };
    format!(
        "{}.\n\n{more}{}\n`{program} options` lists the flags that every command has.\n",
        path.summary,
        usage(program, path)
    )
}

/// Returns the flags that every command has.
pub fn options(program: &str, path: &CommandPath) -> String {
    let shared: Vec<&Flag> = path.global_flags().iter().collect();
    format!(
        "Flags that every command of {program} has, with - for _ and in capitals also as variables: ETCDCTL_ENDPOINTS.\n\n{}",
        flags(&shared)
    )
}

fn flags(flags: &[&Flag]) -> String {
    let lines = flags.iter().filter(|flag| !flag.is_hidden).map(|flag| {
        let short = flag.short.map_or("    ".to_owned(), |short| format!("-{short}, "));
        let value = match flag.kind {
            FlagType::Switch => "",
            FlagType::Text => " text",
            FlagType::Int | FlagType::Uint => " number",
            FlagType::Duration => " duration",
            FlagType::List => " list",
        };
        let default = match (flag.kind, flag.default) {
            (FlagType::Switch, "false") | (_, "" | "0") => String::new(),
            (_, default) => format!(" ({default})"),
        };
        (format!("  {short}--{}{value}", flag.name), format!("{}{default}", flag.help))
    });
    let lines: Vec<(String, String)> = lines.collect();
    let width = lines.iter().map(|(flag, _)| flag.len()).max().unwrap_or(0);
    lines.iter().map(|(flag, help)| format!("{flag:width$}  {help}\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::ROOT;

    fn each(command: &'static Command, inside: &CommandPath, seen: &mut impl FnMut(&CommandPath)) {
        seen(inside);
        for inner in command.commands {
            let (path, rest) = CommandPath::root(&ROOT)
                .find(inside.names()[1..].iter().chain([&inner.name]).map(|name| bytes::Bytes::from(*name)).collect());
            assert!(rest.is_empty());
            each(inner, &path, seen);
        }
    }

    #[test]
    fn every_command_has_a_page_and_no_flag_twice() {
        let mut count = 0;
        each(&ROOT, &CommandPath::root(&ROOT), &mut |path| {
            count += 1;
            let page = page("etcdctl", path);
            assert!(page.contains("Usage:") && page.contains("--help") && !page.contains('\x1b'), "{page}");
            let mut names: Vec<&str> = path.flags().map(|flag| flag.name).collect();
            let all = names.len();
            names.sort_unstable();
            names.dedup();
            assert_eq!(names.len(), all, "{}", path.names().join(" "));
            assert!(path.run.is_some() == path.commands.is_empty(), "{}", path.names().join(" "));
        });
        assert!(count > 60, "{count}");
    }
}
