//! Every command with its flags, as data. Completions and man pages are made from it.
//!
//! The flags come from the tables that the commands themselves parse with.

use crate::{
    bench, demo, doctor,
    flags::{
        gateway, server,
        table::{Flag, Slot},
        up,
    },
    observe,
    policy::explain,
};

pub struct Command {
    pub name: &'static str,
    pub summary: &'static str,
    /// Subcommands and arguments that may follow the command.
    pub words: &'static [&'static str],
    pub flags: Vec<FlagDescription>,
}

pub struct FlagDescription {
    pub name: &'static str,
    pub help: &'static str,
    /// True if the flag may be given without a value.
    pub is_switch: bool,
    /// The allowed values; empty if any value is allowed.
    pub choices: &'static [&'static str],
    /// True if the value is a path of a file or directory.
    pub is_path: bool,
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
            is_path: is_path(flag.name),
        })
        .collect()
}

fn is_path(name: &str) -> bool {
    let ends = ["-file", "-dir", "cacert", "cert", "key"];
    let own = ["policy", "log", "backups", "dir", "from-kubeadm"];
    ends.iter().any(|end| name.ends_with(end)) || own.contains(&name)
}

fn plain(names: &'static [&'static str]) -> Vec<FlagDescription> {
    let flag = |name: &'static &'static str| FlagDescription {
        name: name.trim_start_matches('-'),
        help: "",
        default: String::new(),
        is_switch: *name == "--once",
        choices: &[],
        is_path: is_path(name.trim_start_matches('-')),
    };
    names.iter().map(flag).collect()
}

/// The flags of all commands of `forebay ctl`, without duplicates.
fn ctl_flags() -> Vec<FlagDescription> {
    let flag = |flag: forebay_ctl::FlagSummary| FlagDescription {
        name: flag.name,
        help: flag.help,
        is_switch: flag.is_switch,
        choices: flag.choices,
        is_path: is_path(flag.name),
        default: flag.default.to_owned(),
    };
    forebay_ctl::flags().into_iter().map(flag).collect()
}

/// The flags of all commands of `forebay utl`, without duplicates.
fn utl_flags() -> Vec<FlagDescription> {
    use crate::utl::{dump_db, dump_logs, heal, offline, snapshot, space};
    let mut flags = describe(&snapshot::flags());
    let more = [
        describe(&snapshot::verify_flags()),
        describe(&dump_logs::flags()),
        describe(&dump_db::flags()),
        describe(&space::flags()),
        describe(&heal::flags()),
        describe(&offline::flags()),
    ];
    for flag in more.into_iter().flatten() {
        if flags.iter().all(|known| known.name != flag.name) {
            flags.push(flag);
        }
    }
    flags
}

/// Every command, in the order of `forebay help`.
pub fn all() -> Vec<Command> {
    let command = |name, summary, words, flags| Command { name, summary, words, flags };
    vec![
        command("up", "a server and the gateway in one process", &[], describe(&up::flags())),
        command("server", "the server alone, with etcd's flags", &[], describe(&server::flags())),
        command("gateway", "the gateway alone, in front of any etcd 3.4 to 3.7", &[], describe(&gateway::flags())),
        command(
            "grpc-proxy",
            "the gateway with the flags of etcd's gRPC proxy",
            &["start"],
            describe(&gateway::proxy::flags()),
        ),
        command("top", "the load on a local gateway, by client", &[], describe(&observe::flags())),
        command("quota", "a gateway's quotas and their usage", &[], describe(&observe::flags())),
        command("tap", "print each request of a gateway when it completes", &[], describe(&observe::flags())),
        command(
            "policy",
            "check, explain and compare policy files",
            &["check", "explain", "diff", "try", "apply", "status", "default", "schema"],
            describe(&explain::flags()),
        ),
        command(
            "ctl",
            "etcdctl: keys, leases, members, users, backups of any etcd",
            forebay_ctl::command_names(),
            ctl_flags(),
        ),
        command(
            "utl",
            "work on etcd's files offline: snapshots, hashes, checks, dumps, space",
            &["snapshot", "hashkv", "check", "heal", "space", "dump-logs", "dump-db", "defrag", "migrate"],
            utl_flags(),
        ),
        command(
            "bench",
            "put load on any etcd and measure its latency",
            &[
                "put",
                "range",
                "range-stream",
                "txn-put",
                "txn-mixed",
                "watch",
                "watch-latency",
                "lease-keepalive",
                "stm",
                "k8s",
                "storm",
                "abuse",
                "replay",
            ],
            describe(&bench::flags::flags()),
        ),
        command("doctor", "diagnose an etcd and suggest what to run next", &[], describe(&doctor::flags())),
        command("demo", "show a list storm on a cluster, without and with a policy", &[], describe(&demo::flags())),
        command(
            "dashboards",
            "Grafana dashboards and Prometheus rules",
            &["export"],
            plain(&["--dir", "--datasource"]),
        ),
        command("completion", "completions for a shell", &["bash", "zsh", "fish", "powershell"], Vec::new()),
        command("man", "man pages", &[], plain(&["--dir"])),
        command("openapi", "the OpenAPI description of the JSON API", &[], Vec::new()),
        command("version", "print the compatible etcd version and Forebay's version", &[], Vec::new()),
        command("help", "help on a command or a topic", &crate::help::TOPICS, Vec::new()),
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
