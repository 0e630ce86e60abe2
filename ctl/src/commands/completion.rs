//! Commands that need no server: completions, flags, help and the version.

use std::rc::Rc;

use super::ROOT;
use crate::{
    call::Call,
    help,
    outcome::{CommandResult, Failure},
    screen,
    spec::{CommandPath, FlagType},
};

const SHELLS: [&str; 4] = ["bash", "zsh", "fish", "powershell"];

/// The completion scripts of four shells. They call the program to get the possible words.
const SCRIPTS: [&str; 4] = [
    r#"# Completion of etcdctl for bash: source <(etcdctl completion bash)
_etcdctl() {
  local IFS=$'\n'
  COMPREPLY=($(etcdctl __complete -- "${COMP_WORDS[@]:1:COMP_CWORD}" 2>/dev/null | cut -f1))
}
complete -o default -o bashdefault -F _etcdctl etcdctl
"#,
    r#"#compdef etcdctl
# Completion of etcdctl for zsh: etcdctl completion zsh > "${fpath[1]}/_etcdctl"
_etcdctl() {
  local -a found
  local word help
  while IFS=$'\t' read -r word help; do
    found+=("${word//:/\\:}:$help")
  done < <(etcdctl __complete -- "${(@)words[2,$CURRENT]}" 2>/dev/null)
  if (( $#found )); then _describe etcdctl found; else _files; fi
}
[ "$funcstack[1]" = _etcdctl ] && _etcdctl || compdef _etcdctl etcdctl
"#,
    "# Completion of etcdctl for fish: etcdctl completion fish > ~/.config/fish/completions/etcdctl.fish
function __etcdctl_complete
  set -l words (commandline -opc) (commandline -ct)
  etcdctl __complete -- $words[2..-1] 2>/dev/null
end
complete -c etcdctl -a '(__etcdctl_complete)'
",
    r#"# Completion of etcdctl for PowerShell: etcdctl completion powershell | Out-String | Invoke-Expression
Register-ArgumentCompleter -Native -CommandName etcdctl -ScriptBlock {
  param($word, $line, $cursor)
  $words = @($line.CommandElements | Select-Object -Skip 1 | ForEach-Object { $_.ToString() })
  if ($word -eq '') { $words += '""' }
  etcdctl __complete -- @words 2>$null | ForEach-Object {
    [System.Management.Automation.CompletionResult]::new(($_ -split "`t")[0])
  }
}
"#,
];

pub async fn script(call: Rc<Call>) -> CommandResult {
    let words = call.given.texts();
    let [shell] = &words[..] else {
        let text = format!("accepts 1 arg(s), received {}", words.len());
        return Err(Failure::usage(text, &call.given.path));
    };
    let Some((_, script)) = SHELLS.iter().zip(SCRIPTS).find(|(name, _)| *name == shell) else {
        let called = call.given.path.full_name(&call.host.program);
        return Err(Failure::usage(format!("invalid argument {shell:?} for {called:?}"), &call.given.path));
    };
    Ok(screen::print_line(script.trim_end())?)
}

/// Prints the possible completions of the last word, each with a tab and a description.
pub async fn words(call: Rc<Call>) -> CommandResult {
    let mut words = call.given.words.clone();
    let last = words.pop().map(|word| String::from_utf8_lossy(&word).into_owned()).unwrap_or_default();
    let before = words.last().map(|word| String::from_utf8_lossy(word).into_owned()).unwrap_or_default();
    let (path, _) = CommandPath::root(&ROOT).find(words);
    for (word, help) in candidates(&path, &before, &last) {
        screen::print_line(&format!("{word}\t{help}"))?;
    }
    Ok(())
}

fn candidates(path: &CommandPath, before: &str, last: &str) -> Vec<(String, &'static str)> {
    // The value may follow as `--flag value` or `--flag=value`.
    let (name, prefix) = match last.split_once('=') {
        Some((name, _)) => (name, format!("{name}=")),
        None => (before, String::new()),
    };
    let flag = path.flags().find(|flag| {
        name.strip_prefix("--") == Some(flag.name) || flag.short.is_some_and(|short| name == format!("-{short}"))
    });
    let found: Vec<(String, &str)> = match flag.filter(|flag| flag.kind != FlagType::Switch) {
        Some(flag) => flag.choices.iter().map(|choice| (format!("{prefix}{choice}"), "")).collect(),
        None if last.starts_with('-') => {
            path.flags().filter(|flag| !flag.is_hidden).map(|flag| (format!("--{}", flag.name), flag.help)).collect()
        }
        None if path.name == "completion" => SHELLS.iter().map(|shell| ((*shell).to_owned(), "")).collect(),
        None => {
            let commands = path.commands.iter().filter(|command| !command.is_hidden);
            commands.map(|command| (command.name.to_owned(), command.summary)).collect()
        }
    };
    found.into_iter().filter(|(word, _)| word.starts_with(last)).collect()
}

pub async fn options(call: Rc<Call>) -> CommandResult {
    Ok(screen::print_line(help::options(&call.host.program, &call.given.path).trim_end())?)
}

pub async fn help(call: Rc<Call>) -> CommandResult {
    let (path, rest) = CommandPath::root(&ROOT).find(call.given.words.clone());
    if rest.is_empty() {
        return Ok(screen::print_line(help::page(&call.host.program, &path).trim_end())?);
    }
    Err(Failure::unknown(&call.host.program, &path, &String::from_utf8_lossy(&rest[0])))
}

pub async fn version(call: Rc<Call>) -> CommandResult {
    let [release, api] = call.host.versions;
    Ok(screen::print_line(&format!("etcdctl version: {release}\nAPI version: {api}"))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_flags_and_choices_are_completed() {
        let complete = |line: &str| -> Vec<String> {
            let mut words: Vec<&str> = line.split(' ').collect();
            let last = words.pop().expect("a word");
            let before = words.last().copied().unwrap_or_default().to_owned();
            let (path, _) =
                CommandPath::root(&ROOT).find(words.into_iter().map(|word| word.to_owned().into()).collect());
            candidates(&path, &before, last).into_iter().map(|(word, _)| word).collect()
        };
        assert_eq!(complete("ge"), ["get"]);
        assert_eq!(complete("member pr"), ["promote"]);
        assert_eq!(complete("get --pre"), ["--prefix"]);
        assert_eq!(complete("get --order D"), ["DESCEND"]);
        assert_eq!(complete("get -w j"), ["json"]);
        assert_eq!(complete("get --write-out=t"), ["--write-out=table"]);
        assert_eq!(complete("--endpoints x completion z"), ["zsh"]);
        assert_eq!(complete("get --prefix "), [""; 0]);
    }
}
