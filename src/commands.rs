//! Every command with its flags, as data. Completions and man pages are made from it.
//!
//! The flags come from the tables that the commands themselves parse with.

use forebay_ctl::{completion::SHELLS, spec};
use forebay_loadtest::bench::scenario::SCENARIOS;

use crate::{
    bench, demo, doctor,
    flags::{
        forward, gateway, server,
        table::{Flag, Slot},
        up,
    },
    help, observe,
    policy::explain,
    utl::{dump_db, dump_logs, heal, live, offline, snapshot, space},
};

#[derive(Default)]
pub struct Command {
    pub name: &'static str,
    /// The arguments after the name; may be empty for a command whose parent's help page has them.
    pub usage: &'static str,
    pub summary: &'static str,
    /// Empty if a subcommand has the flags of its parent.
    pub flags: Vec<FlagDescription>,
    pub subcommands: Vec<Command>,
}

impl Command {
    fn new(name: &'static str, summary: &'static str, flags: Vec<FlagDescription>) -> Command {
        Command { name, summary, flags, ..Command::default() }
    }

    fn with(self, subcommands: impl IntoIterator<Item = Command>) -> Command {
        Command { subcommands: subcommands.into_iter().collect(), ..self }
    }

    /// Adds subcommands that have no flags of their own.
    fn with_words(self, words: &[&'static str]) -> Command {
        self.with(words.iter().map(|word| Command::new(word, "", Vec::new())))
    }

    /// Returns this command and all below it, each with the words that call it.
    pub fn tree(&self) -> Vec<(Vec<&'static str>, &Command)> {
        let below = self.subcommands.iter().flat_map(Command::tree);
        let below = below.map(|(words, command)| ([&[self.name], &words[..]].concat(), command));
        std::iter::once((vec![self.name], self)).chain(below).collect()
    }
}

#[derive(Default)]
pub struct FlagDescription {
    pub name: &'static str,
    /// Empty if the command's help page describes the flag in its text.
    pub help: &'static str,
    /// True if the flag may be given without a value.
    pub is_switch: bool,
    /// The allowed values; empty if any value is allowed.
    pub choices: &'static [&'static str],
    /// The default value; empty if there is none.
    pub default: String,
}

fn describe<S: Default>(flags: &[Flag<S>]) -> Vec<FlagDescription> {
    let mut defaults = S::default();
    let known = flags.iter().filter(|flag| flag.is_offered());
    known
        .map(|flag| FlagDescription {
            name: flag.name,
            help: flag.help,
            default: flag.slot.show(&mut defaults),
            is_switch: flag.slot.is_switch(),
            choices: if let Slot::Choice(_, words) = flag.slot { words } else { &[] },
        })
        .collect()
}

/// Describes some flags of a table that several commands share.
fn describe_only<S: Default>(flags: &[Flag<S>], names: &[&str]) -> Vec<FlagDescription> {
    describe(flags).into_iter().filter(|flag| names.contains(&flag.name)).collect()
}

/// Describes a flag that is in no table.
fn plain(name: &'static str, choices: &'static [&'static str]) -> FlagDescription {
    FlagDescription { name, choices, ..FlagDescription::default() }
}

fn ctl(command: &spec::Command) -> Command {
    let flag = |&spec::Flag { name, help, kind, choices, default, .. }: &spec::Flag| FlagDescription {
        name,
        help,
        is_switch: kind == spec::FlagType::Switch,
        choices,
        default: default.to_owned(),
    };
    let flags = command.shared.iter().chain(command.flags).filter(|flag| !flag.is_hidden).map(flag).collect();
    let subcommands = command.commands.iter().filter(|inner| !inner.is_hidden).map(ctl);
    Command { usage: command.usage, ..Command::new(command.name, command.summary, flags).with(subcommands) }
}

fn policy_commands() -> [Command; 8] {
    let command = |name, flags| Command::new(name, "", flags);
    let asking = |name, own: Vec<FlagDescription>| {
        command(name, describe_only(&observe::flags(), &["endpoint", "output"]).into_iter().chain(own).collect())
    };
    [
        command("check", Vec::new()),
        command("explain", describe(&explain::flags())),
        command("diff", Vec::new()),
        asking("try", vec![plain("recording", &[])]),
        asking("apply", vec![plain("recording", &[]), FlagDescription { is_switch: true, ..plain("dry-run", &[]) }]),
        asking("status", Vec::new()),
        command("default", vec![plain("for", &["kubernetes"])]),
        command("schema", Vec::new()),
    ]
}

fn write_out() -> FlagDescription {
    plain("write-out", &["simple", "table", "json", "fields"])
}

fn utl_commands() -> [Command; 10] {
    let command = |name, flags| Command::new(name, "", flags);
    let printing = |name, flags: Vec<_>| command(name, flags.into_iter().chain([write_out()]).collect());
    let offline = |names| describe_only(&offline::flags(), names);
    [
        command("snapshot", Vec::new()).with([
            command("save", describe(&live::flags::<live::ConnectionSettings>())),
            printing("status", Vec::new()),
            command("restore", describe(&snapshot::flags())),
            printing("verify", describe(&snapshot::verify_flags())),
        ]),
        printing("hashkv", offline(&["rev", "timeout"])),
        printing("check", offline(&["data-dir", "wal-dir", "timeout"])),
        command("heal", describe(&heal::flags())),
        printing("space", describe(&space::flags())),
        printing("dump-logs", describe(&dump_logs::flags())),
        command("dump-db", describe(&dump_db::flags())).with_words(&dump_db::VERBS),
        command("defrag", offline(&["data-dir", "wal-dir", "timeout"])),
        command("migrate", offline(&["data-dir", "target-version", "force", "wal-dir", "timeout"])),
        command("completion", Vec::new()).with_words(&SHELLS),
    ]
}

/// Every command, in the order of `forebay help`.
pub fn all() -> Vec<Command> {
    let command = Command::new;
    let observing = |own: &[&str]| describe_only(&observe::flags(), &[&["endpoint", "output"], own].concat());
    vec![
        command("up", "a server and the gateway in one process", describe(&up::flags())),
        command("server", "the server alone, with etcd's flags", describe(&server::flags())),
        command("gateway", "the gateway alone, in front of any etcd 3.4 to 3.7", describe(&gateway::flags()))
            .with([command("start", "A plain TCP proxy, like etcd's gateway", describe(&forward::flags()))]),
        command("grpc-proxy", "the gateway with the flags of etcd's gRPC proxy", describe(&gateway::proxy::flags()))
            .with_words(&["start"]),
        command("top", "the load on a local gateway, by client", observing(&["once", "sort", "by"])),
        command("quota", "a gateway's quotas and their usage", observing(&[])),
        command(
            "tap",
            "print each request of a gateway when it completes",
            observing(&["client", "prefix", "rpc", "slower"]),
        ),
        command("policy", "check, explain and compare policy files", Vec::new()).with(policy_commands()),
        Command {
            name: "ctl",
            summary: "etcdctl: keys, leases, members, users, backups of any etcd",
            ..ctl(&forebay_ctl::ROOT)
        },
        command("utl", "work on etcd's files offline: snapshots, hashes, checks, dumps, space", vec![write_out()])
            .with(utl_commands()),
        command("bench", "put load on any etcd and measure its latency", describe(&bench::flags::flags()))
            .with_words(&SCENARIOS.map(|(name, _)| name)),
        command("doctor", "diagnose an etcd and suggest what to run next", describe(&doctor::flags())),
        command("demo", "show a list storm on a cluster, without and with a policy", describe(&demo::flags())),
        command(
            "dashboards",
            "Grafana dashboards and Prometheus rules",
            vec![plain("dir", &[]), plain("datasource", &[])],
        )
        .with_words(&["export"]),
        command("completion", "completions for a shell", Vec::new()).with_words(&SHELLS),
        command("man", "man pages", vec![plain("dir", &[])]),
        command("openapi", "the OpenAPI description of the JSON API", Vec::new()),
        command("version", "print the compatible etcd version and Forebay's version", Vec::new()),
        command("help", "help on a command or a topic", Vec::new()).with_words(&help::TOPICS),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_of_the_command_line_is_described_and_none_else() {
        let names: Vec<&str> = all().iter().map(|command| command.name).collect();
        assert_eq!(names, crate::cli::command::COMMANDS);
    }
}
