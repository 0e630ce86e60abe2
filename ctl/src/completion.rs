//! Completes command lines. A shell's script passes the typed words to `PROGRAM __complete --`, and offers the words
//! that this prints, or else files.

use crate::{
    commands::ROOT,
    spec::{CommandPath, FlagType},
};

/// The shells that have a script.
pub const SHELLS: [&str; 4] = ["bash", "zsh", "fish", "powershell"];

const SCRIPTS: [&str; 4] = [
    include_str!("completion/script.bash"),
    include_str!("completion/script.zsh"),
    include_str!("completion/script.fish"),
    include_str!("completion/script.ps1"),
];

/// A word that may be typed, and its description.
pub type Candidate = (String, &'static str);

/// Returns the script with which a shell completes a program; `None` for an unknown shell.
pub fn script(shell: &str, program: &str) -> Option<String> {
    SHELLS.iter().position(|name| *name == shell).map(|at| SCRIPTS[at].replace("PROGRAM", program))
}

/// The arguments of a command line up to the cursor.
pub struct TypedWords<'w> {
    /// The finished words.
    pub before: &'w [String],
    /// The word at the cursor.
    pub last: &'w str,
}

impl<'w> TypedWords<'w> {
    /// Reads the words from a script. PowerShell passes a space for an empty word, because older releases drop those.
    pub fn new(words: &'w [String]) -> TypedWords<'w> {
        let (last, before) = words.split_last().map_or(("", words), |(last, before)| (last.trim_start(), before));
        TypedWords { before, last }
    }

    /// The word that names the flag, if the last word is a value. That follows as `--flag value` or `--flag=value`.
    pub fn flag(&self) -> &'w str {
        match self.last.split_once('=') {
            Some((flag, _)) => flag,
            None => self.before.last().map_or("", String::as_str),
        }
    }

    /// Turns the allowed values of [`TypedWords::flag`] into whole words.
    pub fn values(&self, choices: &[&str]) -> Vec<Candidate> {
        let prefix = self.last.find('=').map_or("", |at| &self.last[..=at]);
        choices.iter().map(|choice| (format!("{prefix}{choice}"), "")).collect()
    }

    /// Returns the output of `__complete`: a line for each candidate that begins with the last word.
    pub fn page(&self, candidates: &[Candidate]) -> String {
        self.matching(candidates).map(|(word, help)| format!("{word}\t{help}\n")).collect()
    }

    /// Like [`TypedWords::page`], but values have no `--flag=`, and a last line allows files if no candidate matches.
    fn cobra_page(&self, candidates: &[Candidate], has_descriptions: bool) -> String {
        let lines = self.matching(candidates).map(|(word, help)| {
            let word = word.split_once('=').map_or(word.as_str(), |(_, value)| value);
            if has_descriptions && !help.is_empty() { format!("{word}\t{help}\n") } else { format!("{word}\n") }
        });
        lines.collect::<String>() + ":0\n"
    }

    fn matching<'c>(&self, candidates: &'c [Candidate]) -> impl Iterator<Item = &'c Candidate> {
        candidates.iter().filter(|(word, _)| word.starts_with(self.last))
    }
}

/// Returns the output for a call from a shell's script; `None` if `words` are another command.
///
/// Scripts that etcd's own tools have printed stay installed when the binary is replaced. They pass no `--`, and
/// expect the format of the Go library cobra.
pub fn respond(words: &[impl AsRef<[u8]>], candidates: fn(&TypedWords<'_>) -> Vec<Candidate>) -> Option<String> {
    let (command, words) = words.split_first()?;
    let has_descriptions = match command.as_ref() {
        b"__complete" => true,
        b"__completeNoDesc" => false,
        _ => return None,
    };
    let words: Vec<String> = words.iter().map(|word| String::from_utf8_lossy(word.as_ref()).into_owned()).collect();
    let is_our_script = words.len() > 1 && words[0] == "--";
    let typed = TypedWords::new(&words[usize::from(is_our_script)..]);
    let candidates = candidates(&typed);
    Some(if is_our_script { typed.page(&candidates) } else { typed.cobra_page(&candidates, has_descriptions) })
}

/// Returns the words that etcdctl accepts at the cursor.
pub fn candidates(typed: &TypedWords<'_>) -> Vec<Candidate> {
    let (path, _) = CommandPath::root(&ROOT).find(typed.before.iter().map(|word| word.clone().into()).collect());
    let name = typed.flag();
    let flag = path.flags().find(|flag| {
        name.strip_prefix("--") == Some(flag.name) || flag.short.is_some_and(|short| name == format!("-{short}"))
    });
    match flag.filter(|flag| flag.kind != FlagType::Switch) {
        Some(flag) => typed.values(flag.choices),
        None if typed.last.starts_with('-') => {
            path.flags().filter(|flag| !flag.is_hidden).map(|flag| (format!("--{}", flag.name), flag.help)).collect()
        }
        None if path.name == "completion" => typed.values(&SHELLS),
        None => {
            let commands = path.commands.iter().filter(|command| !command.is_hidden);
            commands.map(|command| (command.name.to_owned(), command.summary)).collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_flags_and_choices_are_completed() {
        let complete = |line: &str| -> Vec<String> {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            let typed = TypedWords::new(&words);
            typed.page(&candidates(&typed)).lines().map(|line| line.split('\t').take(1).collect()).collect()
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
