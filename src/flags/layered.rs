//! Reads the settings of our own roles. For each flag, the command line overrides the environment, and the environment
//! overrides the file.
//!
//! Unlike in etcd, an unknown key in the file is an error, and `--print-config` shows the source of each value. An
//! unknown variable is only a warning, because other programs share the environment.

use std::fmt;

use forebay_utl::table::COLUMN_WIDTH_MAX;

use super::{
    Environment, Failure, FailureKind, Notice, Problem, file,
    go::quote,
    passwords::hide_passwords,
    syntax::{self, ParsedFlags},
    table::{Flag, Slot},
};
use crate::{logging::Level, suggest};

/// The source of a setting's value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    Default,
    File(String),
    Variable(String),
    CommandLine,
}

impl Origin {
    /// Returns true if a value from this source replaces one from `other`.
    pub fn overrides(&self, other: &Origin) -> bool {
        let rank = |origin: &Origin| match origin {
            Origin::Default => 0,
            Origin::File(_) => 1,
            Origin::Variable(_) => 2,
            Origin::CommandLine => 3,
        };
        rank(self) > rank(other)
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Default => f.write_str("default"),
            Origin::File(path) => write!(f, "file {path}"),
            Origin::Variable(name) => f.write_str(name),
            Origin::CommandLine => f.write_str("command line"),
        }
    }
}

/// The sources of one role's settings.
pub struct Sources<'a> {
    /// Prefixes of environment variables. If two set the same flag, the earlier prefix wins.
    pub prefixes: &'a [&'a str],
    /// Variables of etcd's tools with the same meaning, as flag and variable. Variables with our prefixes override
    /// them.
    pub borrowed: &'a [(&'a str, &'a str)],
    /// The flag with the path of the configuration file.
    pub file_flag: &'a str,
    /// For etcd's proxies, which ignore words that are not flags: their switches. See [`syntax::split_words`].
    pub etcd_switches: Option<&'a [&'a str]>,
}

/// The settings of a role, and the source of each, by index into the flag table.
#[derive(Debug)]
pub struct LayeredSettings<S> {
    pub settings: S,
    pub origins: Vec<Origin>,
    /// The parsed command line.
    pub given: ParsedFlags,
    pub notices: Vec<Notice>,
}

/// Reads all sources. If the command line asks for help or the version, the other sources are not read.
pub fn load<S: Default>(
    flags: &[Flag<S>],
    sources: &Sources<'_>,
    args: &[String],
    env: &Environment,
) -> Result<LayeredSettings<S>, Box<Failure>> {
    let mut origins = vec![Origin::Default; flags.len()];
    let mut problems = Vec::new();
    let (args, words) = match sources.etcd_switches {
        Some(switches) => syntax::split_words(flags, switches, args),
        None => (args.to_vec(), Vec::new()),
    };
    let args = &args[..];
    let mut notices: Vec<Notice> = words.into_iter().map(syntax::ignored_word).collect();

    // The first pass only finds errors in the command line.
    let mut settings = S::default();
    let given = syntax::parse(flags, &mut settings, args);
    if !given.errors.is_empty() {
        let problems = given.errors;
        return Err(Box::new(Failure { problems, notices, kind: FailureKind::Usage }));
    }
    if let Some(word) = given.rest.first() {
        let problem = Problem::new(format!("{} is not a flag", quote(word))).hint(syntax::rest_hint(
            args,
            &given.rest,
            "print-config",
        ));
        return Err(Box::new(Failure { problems: vec![problem], notices, kind: FailureKind::Usage }));
    }
    if given.help || given.set.iter().any(|&index| flags[index].name == "version") {
        return Ok(LayeredSettings { settings, origins, given, notices });
    }

    notices.extend(repeated_lists(flags, &given));

    let path = file_name(flags, sources, args, env);
    let mut settings = S::default();
    // Some flags keep parts of their earlier value, so a value that another source overrides must not be applied.
    let mut variables: Vec<_> =
        variables(flags, sources, env).filter(|variable| !given.set.contains(&variable.index)).collect();
    // A flag may have two names. The variable with the first prefix wins, or else that with the current name.
    variables.sort_by_key(|variable| {
        let has_first_prefix = sources.prefixes.first().is_some_and(|prefix| variable.name.starts_with(prefix));
        (has_first_prefix, flags[variable.index].replacement.is_none())
    });
    let overridden = || given.set.iter().chain(variables.iter().map(|variable| &variable.index));
    if !path.is_empty() {
        match file::read(path.as_ref()) {
            Ok(mut tree) => {
                tree.remove(|key| {
                    overridden().any(|&index| flags[index].key.is_some_and(|own| own.eq_ignore_ascii_case(key)))
                });
                let applied = file::apply(flags, &mut settings, &tree, true);
                notices.extend(applied.warnings);
                for index in applied.set {
                    mark(flags, &mut origins, index, Origin::File(path.clone()));
                }
                problems.extend(applied.wrong.into_iter().map(|wrong| Problem::new(format!("{path}: {wrong}"))));
                problems.extend(applied.unknown.into_iter().map(|(key, near)| Problem {
                    text: format!("{path}: unknown key {}", quote(&key)),
                    hint: near.map(|near| format!("did you mean {near}?")),
                }));
            }
            Err(error) => {
                let hint = format!("--{} names a YAML or JSON file", sources.file_flag);
                problems.push(Problem::new(error).hint(hint));
            }
        }
    }
    for variable in variables {
        match flags[variable.index].slot.set(&mut settings, variable.value) {
            Ok(()) => mark(flags, &mut origins, variable.index, Origin::Variable(variable.name)),
            Err(reason) => problems.push(syntax::invalid_value(
                &flags[variable.index].slot,
                variable.value,
                &variable.name,
                &reason,
            )),
        }
    }
    unknown_variables(flags, sources, env, &mut notices);
    // The command line is applied last, so that it overrides the other sources. The first pass found no errors in it.
    for index in syntax::parse(flags, &mut settings, args).set {
        mark(flags, &mut origins, index, Origin::CommandLine);
    }
    if problems.is_empty() {
        Ok(LayeredSettings { settings, origins, given, notices })
    } else {
        Err(Box::new(Failure { problems, notices, kind: FailureKind::Invalid }))
    }
}

/// Warns about lists that the command line has more than once, because people expect them to add up.
fn repeated_lists<S>(flags: &[Flag<S>], given: &ParsedFlags) -> impl Iterator<Item = Notice> {
    const WARNING: &str = "a list is given more than once, and only the last counts; separate its values by commas";
    let repeated = flags.iter().enumerate().filter(|(index, flag)| {
        matches!(flag.slot, Slot::List(_) | Slot::Set(_) | Slot::Urls(_))
            && given.set.iter().filter(|set| *set == index).count() > 1
    });
    repeated.map(|(_, flag)| Notice::new(Level::Warn, WARNING).with("flag", flag.name))
}

/// Records the source of a flag's value. For a flag with an older name, the current flag gets the same source.
fn mark<S>(flags: &[Flag<S>], origins: &mut [Origin], index: usize, origin: Origin) {
    if let Some(replacement) = flags.iter().position(|flag| flag.name == flags[index].current_name()) {
        origins[replacement] = origin.clone();
    }
    origins[index] = origin;
}

/// Returns the path of the configuration file: from the command line, or else from the environment.
fn file_name<S: Default>(flags: &[Flag<S>], sources: &Sources<'_>, args: &[String], env: &Environment) -> String {
    let Some(index) = flags.iter().position(|flag| flag.name == sources.file_flag) else { return String::new() };
    let mut settings = S::default();
    if let Some(variable) = variables(flags, sources, env).find(|variable| variable.index == index)
        && flags[index].slot.set(&mut settings, variable.value).is_err()
    {
        return String::new(); // The error is reported when all variables are read.
    }
    syntax::parse(flags, &mut settings, args);
    flags[index].slot.show(&mut settings)
}

/// An environment variable that sets a flag.
struct Variable<'a> {
    index: usize,
    name: String,
    value: &'a str,
}

fn name_of(prefix: &str, flag: &str) -> String {
    format!("{prefix}{}", flag.to_ascii_uppercase().replace('-', "_"))
}

/// Returns at most one variable for each flag. Empty variables are ignored.
fn variables<'a, S>(
    flags: &'a [Flag<S>],
    sources: &'a Sources<'_>,
    env: &'a Environment,
) -> impl Iterator<Item = Variable<'a>> {
    // Images and install scripts set `ETCD_VERSION` or `FOREBAY_VERSION` to a release's number.
    flags.iter().enumerate().filter(|(_, flag)| flag.name != "version").filter_map(move |(index, flag)| {
        let own = sources.prefixes.iter().map(|prefix| name_of(prefix, flag.name));
        let borrowed = sources.borrowed.iter().filter(|(name, _)| *name == flag.name);
        own.chain(borrowed.map(|(_, variable)| (*variable).to_owned())).find_map(|name| {
            let (_, value) = env.iter().find(|(known, value)| *known == name && !value.is_empty())?;
            Some(Variable { index, name, value })
        })
    })
}

fn unknown_variables<S>(flags: &[Flag<S>], sources: &Sources<'_>, env: &Environment, notices: &mut Vec<Notice>) {
    for prefix in sources.prefixes {
        let known: Vec<String> = flags.iter().map(|flag| name_of(prefix, flag.name)).collect();
        let current: Vec<&String> =
            known.iter().zip(flags).filter(|(_, flag)| flag.replacement.is_none()).map(|(name, _)| name).collect();
        for (name, _) in env.iter().filter(|(name, _)| name.starts_with(prefix) && !known.contains(name)) {
            let notice =
                Notice::new(Level::Warn, "unrecognized environment variable").with("environment-variable", name);
            notices.push(match suggest::nearest(name, current.iter().map(|name| name.as_str())) {
                Some(near) => notice.with("did-you-mean", near),
                None => notice,
            });
        }
    }
}

/// Writes one line for each flag: name, value, and the value's source.
pub fn print<S>(flags: &[Flag<S>], settings: &mut S, origins: &[Origin]) -> String {
    let rows: Vec<(String, String)> = flags
        .iter()
        .zip(origins)
        .filter(|(flag, _)| flag.is_offered())
        .map(|(flag, origin)| {
            let value = match flag.show {
                Some(show) => show(settings),
                None => flag.slot.show(settings),
            };
            // Other values, such as key prefixes, may only look like a password.
            let value = if value.contains("://") { hide_passwords(&value) } else { value };
            (format!("{}: {}", flag.name, yaml_text(&value)), origin.to_string())
        })
        .collect();
    let width =
        rows.iter().map(|(row, _)| row.chars().count()).filter(|width| *width <= COLUMN_WIDTH_MAX).max().unwrap_or(0);
    rows.iter().map(|(row, origin)| format!("{row:width$}  # {origin}\n")).collect()
}

/// Quotes a text that YAML would read as something else.
fn yaml_text(text: &str) -> String {
    let plain = !text.is_empty()
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_./:,=[]".contains(c))
        && !text.starts_with(['-', ':', '[', ',', '=']);
    if plain { text.to_owned() } else { quote(text) }
}
