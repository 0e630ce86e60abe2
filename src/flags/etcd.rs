//! Reads the server's settings by etcd's rules. A configuration file replaces all other sources. Without one, the
//! command line and the environment count, and must not both set the same flag.

use std::collections::BTreeSet;

use super::{
    Environment, Failure, FailureKind, Invocation, Notice, Problem, ValidConfig, file,
    go::quote,
    server::{self, ServerSettings, SourcedSettings},
    server_config::ServerConfig,
    syntax,
    table::{Flag, Replacement},
};
use crate::{logging::Level, suggest};

const PREFIX: &str = "ETCD_";
const HOLD: &str = "hold-cluster-version";

/// Reads the server's configuration. `args` are the arguments without the program's name.
pub fn load(
    args: &[String],
    env: &Environment,
    default_host: Option<String>,
) -> Result<Invocation<ServerConfig>, Box<Failure>> {
    let flags = server::flags();
    let mut settings = ServerSettings::default();
    let parsed = syntax::parse(&flags, &mut settings, args);
    if !parsed.errors.is_empty() {
        let problems = parsed.errors;
        return Err(fail(FailureKind::Usage, problems, Vec::new()));
    }
    if parsed.help {
        return Ok(Invocation::Help);
    }
    if let Some(word) = parsed.rest.first() {
        let problem = Problem::new(format!("{} is not a valid flag", quote(word))).hint(syntax::rest_hint(
            args,
            &parsed.rest,
            "pre-vote",
        ));
        return Err(fail(FailureKind::Invalid, vec![problem], Vec::new()));
    }
    if settings.version {
        return Ok(Invocation::Version);
    }

    let mut notices = Vec::new();
    let from_env = env.iter().find(|(name, _)| name == "ETCD_CONFIG_FILE").map(|(_, value)| value.clone());
    if settings.config_file.is_empty() {
        settings.config_file = from_env.unwrap_or_default();
    }
    let input = if settings.config_file.is_empty() {
        let mut given = names(&flags, &parsed.set);
        let typed: Vec<&str> = parsed.set.iter().map(|index| flags[*index].name).collect();
        // The command line is applied last, because a variable such as `ETCD_DEBUG` sets the value of another flag.
        let mut settings = ServerSettings::default();
        environment(&flags, &typed, &mut settings, &mut given, env, &mut notices)?;
        syntax::parse(&flags, &mut settings, args);
        SourcedSettings { settings, given, from_file: false, default_host }
    } else {
        let is_held_by_flag = settings.hold_cluster_version;
        let (mut settings, mut given) = config_file(&flags, &settings.config_file, &mut notices)?;
        // The hold applies beside a file too, because the upgrade that it prevents is hard to undo.
        if !given.contains(HOLD) {
            let hold: Vec<_> = env.iter().filter(|(name, _)| *name == variable(HOLD)).cloned().collect();
            environment(&flags, &[], &mut settings, &mut given, &hold, &mut notices)?;
            settings.hold_cluster_version |= is_held_by_flag;
        }
        SourcedSettings { settings, given, from_file: true, default_host }
    };
    match server::validate(input) {
        Ok((config, more)) => {
            notices.extend(more);
            Ok(Invocation::Run(Box::new(ValidConfig { config, notices })))
        }
        Err((kind, problems)) => Err(fail(kind, problems, notices)),
    }
}

/// Applies the environment variables. A variable is an error if the command line has the same flag under the same
/// name. `typed` are the names on the command line.
fn environment(
    flags: &[Flag<ServerSettings>],
    typed: &[&str],
    settings: &mut ServerSettings,
    given: &mut BTreeSet<&'static str>,
    env: &Environment,
    notices: &mut Vec<Notice>,
) -> Result<(), Box<Failure>> {
    let mut problems = Vec::new();
    let mut conflicts = Vec::new();
    let variables: Vec<String> = flags.iter().map(|flag| variable(flag.name)).collect();
    let on_command_line = given.clone();
    let flag_of = |name: &str| variables.iter().position(|known| known == name).map(|index| &flags[index]);
    let mut own: Vec<_> = env.iter().filter(|(name, _)| name.starts_with(PREFIX)).collect();
    // Variables of removed flags come first, so that current ones override them.
    own.sort_by_key(|(name, _)| {
        !matches!(flag_of(name).and_then(|flag| flag.replacement), Some(Replacement::Advice(_)))
    });
    for (name, value) in own {
        let Some(flag) = flag_of(name) else {
            // The value is left out, because a misspelled variable may hold a password.
            let warning =
                Notice::new(Level::Warn, "unrecognized environment variable").with("environment-variable", name);
            let current = flags.iter().filter(|flag| flag.replacement.is_none()).map(|flag| variable(flag.name));
            notices.push(match suggest::nearest(name, current.collect::<Vec<_>>().iter().map(String::as_str)) {
                Some(near) => warning.with("did-you-mean", near),
                None => warning,
            });
            continue;
        };
        // Each release of etcd knows one of the two names of a renamed flag, and ignores the other.
        let is_overridden = on_command_line.contains(flag.current_name())
            || flag.name != flag.current_name() && given.contains(flag.current_name());
        if typed.contains(&flag.name) {
            conflicts.push(
                Problem::new(
                    "conflicting environment variable is shadowed by corresponding command-line flag (either unset \
                     environment variable or disable flag))",
                )
                .hint(format!("unset {name} or leave --{} out", flag.name)),
            );
        } else if is_overridden {
            let message = "environment variable sets a flag that is also given under another name - ignoring";
            notices.push(Notice::new(Level::Warn, message).with("variable-name", name));
        } else if flag.name == "version" {
            notices.push(
                Notice::new(Level::Warn, "cannot set special environment variable")
                    .with("key", name)
                    .with("value", value),
            );
        } else if value.is_empty() {
            notices.push(
                Notice::new(Level::Warn, "unrecognized environment variable")
                    .with("environment-variable", format!("{name}=")),
            );
        } else {
            match flag.slot.set(settings, value) {
                Ok(()) => {
                    given.extend([flag.name, flag.current_name()]);
                    notices.push(
                        Notice::new(Level::Info, "recognized and used environment variable")
                            .with("variable-name", name)
                            .with("variable-value", redact(flag.name, value)),
                    );
                }
                Err(reason) if flag.may_be_invalid() => {
                    let message = "invalid value for an environment variable of an older release - ignoring";
                    notices.push(Notice::new(Level::Warn, message).with("variable-name", name).with("error", reason));
                }
                Err(reason) => problems.push(syntax::invalid_value(&flag.slot, value, name, &reason)),
            }
        }
    }
    if !conflicts.is_empty() {
        conflicts.append(&mut problems);
        return Err(fail(FailureKind::Conflict, conflicts, std::mem::take(notices)));
    }
    if !problems.is_empty() {
        return Err(fail(FailureKind::Invalid, problems, std::mem::take(notices)));
    }
    Ok(())
}

/// Reads the settings from a configuration file alone.
fn config_file(
    flags: &[Flag<ServerSettings>],
    path: &str,
    notices: &mut Vec<Notice>,
) -> Result<(ServerSettings, BTreeSet<&'static str>), Box<Failure>> {
    let tree = file::read(path.as_ref()).map_err(|error| {
        let problem = Problem::new(error).hint("--config-file (or ETCD_CONFIG_FILE) names a YAML or JSON file");
        fail(FailureKind::Invalid, vec![problem], Vec::new())
    })?;
    let mut settings = ServerSettings::default();
    let applied = file::apply(flags, &mut settings, &tree, false);
    notices.push(
        Notice::new(
            Level::Info,
            "loaded server configuration, other configuration command line flags and environment variables will be \
             ignored if provided",
        )
        .with("path", path),
    );
    for (key, near) in applied.unknown {
        let warning = Notice::new(Level::Warn, "unknown key in the configuration file - ignoring").with("key", key);
        notices.push(match near {
            Some(near) => warning.with("did-you-mean", near),
            None => warning,
        });
    }
    notices.extend(applied.warnings);
    let message = "invalid value for a key of an older release in the configuration file - ignoring";
    notices.extend(applied.ignored.into_iter().map(|error| Notice::new(Level::Warn, message).with("error", error)));
    if !applied.wrong.is_empty() {
        let problems = applied.wrong.into_iter().map(|wrong| Problem::new(format!("{path}: {wrong}"))).collect();
        return Err(fail(FailureKind::Invalid, problems, std::mem::take(notices)));
    }
    Ok((settings, names(flags, &applied.set)))
}

/// Returns the names of the given flags. A flag with an older name also adds its current name.
fn names(flags: &[Flag<ServerSettings>], given: &[usize]) -> BTreeSet<&'static str> {
    given.iter().flat_map(|&index| [flags[index].name, flags[index].current_name()]).collect()
}

/// Returns the environment variable of a flag.
pub fn variable(flag: &str) -> String {
    format!("{PREFIX}{}", flag.to_ascii_uppercase().replace('-', "_"))
}

/// Hides a password, so that the value can be logged.
fn redact(flag: &str, value: &str) -> String {
    match value.split_once(':') {
        _ if flag.contains("password") => "***".to_owned(),
        Some((user, _)) if flag.ends_with("-user") => format!("{user}:***"),
        _ => super::passwords::hide_passwords(value),
    }
}

fn fail(kind: FailureKind, problems: Vec<Problem>, notices: Vec<Notice>) -> Box<Failure> {
    Box::new(Failure { problems, notices, kind })
}

#[cfg(test)]
mod tests;
