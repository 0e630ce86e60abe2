//! The help pages.

use std::{fmt::Write as _, sync::LazyLock};

use crate::{
    bench::flags as bench_flags,
    cli::command::COMMANDS,
    demo as demo_command, doctor as doctor_command,
    flags::{forward, gates, gateway as gateway_flags, server as server_flags, table::Flag, up as up_flags},
    observe as observe_command, policy as policy_command, utl as utl_command,
};

/// The topics of `forebay help`.
pub static TOPICS: LazyLock<Vec<&'static str>> = LazyLock::new(|| {
    let commands = COMMANDS.into_iter().filter(|command| *command != "help");
    commands.chain(["environment", "config-file", "exit-status"]).collect()
});

/// Returns the help page of a topic.
pub fn topic(name: &str) -> Option<String> {
    match name {
        "up" => Some(up()),
        "server" => Some(server()),
        "gateway" => Some(gateway()),
        "gateway start" => Some(gateway_start()),
        "grpc-proxy" => Some(grpc_proxy()),
        "top" | "quota" | "tap" => Some(observe()),
        "policy" => Some(policy()),
        "ctl" => Some(forebay_ctl::overview("forebay ctl")),
        "utl" => Some(utl()),
        "bench" => Some(bench()),
        "doctor" => Some(doctor()),
        "demo" => Some(demo()),
        "completion" => Some(COMPLETION.to_owned()),
        "man" => Some(MAN.to_owned()),
        "openapi" => Some(OPENAPI.to_owned()),
        "dashboards" => Some(DASHBOARDS.to_owned()),
        "version" => Some(VERSION.to_owned()),
        "environment" => Some(ENVIRONMENT.to_owned()),
        "config-file" => Some(CONFIG_FILE.to_owned()),
        "exit-status" => Some(EXIT_STATUS.to_owned()),
        _ => None,
    }
}

/// The overview of all commands.
pub fn overview() -> String {
    format!(
        "Forebay is the front tier of etcd, with an etcd-compatible server built in.

Usage:
  forebay [up] [flags]         a server and the gateway in one process, clients at 127.0.0.1:2379
  forebay server [flags]       the server alone, with etcd's flags, variables and configuration file
  forebay gateway [flags]      the gateway alone, in front of any etcd 3.4 to 3.7
  forebay grpc-proxy start     the gateway with the flags of etcd's gRPC proxy
  forebay gateway start        a TCP proxy with the flags of etcd's gateway
  forebay top                  the load on a local gateway, by client, live
  forebay quota                a gateway's quotas and their usage
  forebay tap                  print each request of a gateway when it completes
  forebay policy VERB ...      policy files: check, explain, diff, try, status, default, schema
  forebay ctl COMMAND ...      etcdctl: keys, leases, members, users, backups of any etcd
  forebay utl COMMAND ...      work on etcd's files offline: snapshots, hashes, checks, dumps, space
  forebay bench LOAD           put load on any etcd and measure its latency
  forebay doctor               diagnose an etcd and suggest what to run next
  forebay demo                 show a list storm on a cluster, without and with a policy, in half a minute
  forebay dashboards export    Grafana dashboards, Prometheus rules and their runbooks
  forebay completion SHELL     completions for bash, zsh, fish or powershell
  forebay man                  man pages
  forebay openapi              the OpenAPI description of the JSON API, as served at /openapi.json
  forebay version              print the compatible etcd version and Forebay's version
  forebay help [topic]         help on {topics}

Called as etcd, for example through a symbolic link, it acts as `forebay server`, `etcd grpc-proxy` and
`etcd gateway`. Called as etcdctl, etcdutl, etcd-dump-db or etcd-dump-logs, it acts as that tool.

Try it:
  forebay
  forebay ctl put greeting hello
  forebay gateway --endpoints=127.0.0.1:2379 --listen-client-urls=http://127.0.0.1:23790
",
        topics = TOPICS.join(", ")
    )
}

pub fn up() -> String {
    let usage = "Usage: forebay [up] [flags]

A server and the gateway in one process. Clients connect at http://127.0.0.1:2379, data is kept in
./default.etcd. A flag overrides its FOREBAY_ or ETCD_ variable, which overrides the configuration file.
";
    page(usage, &up_flags::flags(), server_flags::ServerSettings::default())
}

pub fn server() -> String {
    let usage = "Usage: forebay server [flags]

The server alone, with every flag of etcd 3.7. Each can be given as a flag or as an ETCD_ variable, but
not both. With --config-file (or ETCD_CONFIG_FILE), all other flags and variables are ignored,
except --hold-cluster-version.
";
    page(usage, &server_flags::flags(), server_flags::ServerSettings::default())
}

pub fn gateway() -> String {
    let usage = "Usage: forebay gateway --endpoints=HOST:PORT,... [flags]

The gateway alone, in front of an etcd. A flag overrides its FOREBAY_ variable, which overrides the
configuration file. ETCDCTL_ENDPOINTS and etcdctl's timeout variables are read too. For a plain TCP proxy
like `etcd gateway start`, use `forebay gateway start`.
";
    page(usage, &gateway_flags::flags(), gateway_flags::GatewaySettings::default())
}

pub fn grpc_proxy() -> String {
    let usage = "Usage: forebay grpc-proxy start [flags]
       etcd grpc-proxy start [flags]

The gateway with the flags of etcd's gRPC proxy, 3.4 to 3.7. The other flags of `forebay gateway` work too.
TLS files are ignored for a side, clients or endpoints, that does not use TLS.
";
    page(usage, &gateway_flags::proxy::flags(), gateway_flags::GatewaySettings::default())
}

pub fn gateway_start() -> String {
    let usage = "Usage: forebay gateway start [flags]
       etcd gateway start [flags]

Forwards TCP connections to an etcd, with the flags of etcd's gateway. TLS passes through, so no
certificate is needed. If all endpoints are given as http://, requests can be read, so it acts as
`forebay grpc-proxy start`.
";
    page(usage, &forward::flags(), forward::ForwardSettings::default())
}

fn observe() -> String {
    let usage = "Usage: forebay top [flags]
       forebay quota [flags]
       forebay tap [flags]

top shows the requests of the last 10 seconds by client, prefix and method, with the factors of their
load: requests per second, objects per request, bytes per object. On a terminal it refreshes every second,
and waits for a gateway that restarts.
quota shows the usage of each quota that the gateway has counted since it started.
tap prints a line for each request when it completes. If tap falls behind, it says how many requests it missed.

Exit status: 0; 1 if the gateway does not answer; 2 if the command line is invalid.
";
    page(usage, &observe_command::flags(), observe_command::ObserveSettings::default())
}

pub fn policy() -> String {
    let usage = "Usage: forebay policy check FILE
       forebay policy explain FILE [flags]
       forebay policy diff OLD NEW
       forebay policy try FILE [--recording FILE] [--endpoint=HOST:PORT] [-o table|json|csv]
       forebay policy apply --dry-run FILE [--endpoint=HOST:PORT]
       forebay policy status [--endpoint=HOST:PORT] [-o table|json|csv]
       forebay policy default [--for kubernetes]
       forebay policy schema

`check` reports all errors in a policy file.
`explain` shows what would happen to a request, by which rule, and why.
`diff` shows the differences between two files.
`try` shows which clients a file would have refused in the last hour, how often, and by which rule or quota. It
asks a gateway, or reads a recording of `forebay tap -o json`. `apply --dry-run` lists who would get another rule.
`status` shows the effect of a gateway's active policy. Only `try`, `apply` and `status` use a gateway.
`default` prints the built-in policy, or a complete policy for the etcd of a Kubernetes control plane, as a
starting point for your own.
`schema` prints the JSON schema.

Exit status: 0; 1 if a file is invalid; 2 if the command line is invalid. `diff` exits with 1 if the files differ, and
with 2 if one is invalid.
";
    page(usage, &policy_command::explain::flags(), policy_command::explain::ExplainSettings::default())
}

pub fn utl() -> String {
    use utl_command::{dump_db, dump_logs, heal, offline, snapshot, space};
    let usage = "Usage: forebay utl snapshot save FILE --endpoints HOST:PORT
       forebay utl snapshot status|verify FILE
       forebay utl snapshot restore FILE --data-dir DIR [flags]
       forebay utl hashkv FILE [--rev N]
       forebay utl check PATH
       forebay utl check v2store --data-dir DIR
       forebay utl heal --data-dir DIR --endpoints HOST:PORT,...
       forebay utl space PATH|--endpoints HOST:PORT [flags]
       forebay utl dump-logs DIR [flags]
       forebay utl dump-db list-bucket|iterate-bucket|scan-keys|hash PATH ...
       forebay utl defrag --data-dir DIR
       forebay utl migrate --data-dir DIR --target-version X.Y
       etcdutl completion bash|zsh|fish|powershell

Works on the files of a stopped member; etcd and Forebay use the same formats. PATH is a data directory or
a db file. FILE can also be a saved snapshot. Only save, restore, heal, defrag and migrate write anything.
dump-logs can also read the log of a running member, and space can fetch a snapshot from one.

space prints objects, average size, uncompacted revisions and their product, which is the space they take;
its share of the db; and CHURN, the share of the writes since the last compaction. `verify` restores a
snapshot, checks every file and compares the history. `check` reports damage and how to repair it.
`check v2store` fails if clients have written keys with etcd's v2 API.

heal repairs a damaged member of a cluster that still has a quorum without it. It removes the member, adds one
with a new ID, and sets the old files aside. Start the member as before, and the leader sends it all data.
A single member cannot be healed: restore a snapshot.

  -w, --write-out simple|table|json|fields

Exit status: 0; 1 on failure (the last lines give the cause and the fix); 2 if the command line is invalid.
";
    [
        page(usage, &snapshot::flags(), snapshot::RestoreSettings::default()),
        page("", &snapshot::verify_flags(), snapshot::VerifySettings::default()),
        page("", &dump_logs::flags(), dump_logs::DumpLogsSettings::default()),
        page("", &dump_db::flags(), dump_db::DumpDbSettings::default()),
        page("", &heal::flags(), heal::HealSettings::default()),
        page("", &space::flags(), space::SpaceSettings::default()),
        page("", &offline::flags(), offline::OfflineSettings::default()),
    ]
    .concat()
}

pub fn bench() -> String {
    let usage = "Usage: forebay bench LOAD [flags]

LOAD is put, range [KEY [END]], range-stream, txn-put, txn-mixed, watch, watch-latency, lease-keepalive, stm,
k8s (what API servers do), storm (lists of everything, and a bystander), abuse [KIND …] (list-all, watch-flood,
huge-txn, big-values, lease-churn, key-spray, slow-readers, connection-flood, open-streams, rapid-reset,
frame-flood, and a bystander) or replay FILE (what `forebay tap -o json > FILE` recorded).

Requests are sent on schedule, without waiting for responses. Latency counts from the scheduled time, so
server stalls show in the results. Works against any etcd; etcd's benchmark tool has many of these flags.
It overwrites and deletes keys, so never run it on a production cluster.

  forebay bench put --rate 2000/s --duration 30s --report out.html
  forebay bench range --compare 127.0.0.1:2379,127.0.0.1:23790 --assert 'p99<20ms'
  forebay bench abuse --all --assert 'bystander.p99<50ms'

Exit status: 0; 1 if it could not run, or a condition does not hold; 2 if the command line is invalid.
";
    page(usage, &bench_flags::flags(), bench_flags::BenchSettings::default())
}

pub fn doctor() -> String {
    let usage = "Usage: forebay doctor [flags]

Examines members of any etcd from 3.4 on, gateways, a stopped member's data directory, a log, a policy file
and backups. The checks run in the usual order of debugging: health, agreement between members, log, space,
latency, stored data, and load by client. Each line is a check with its evidence, followed by the command to
run next. Nothing is changed. For a gateway with --admin-token-file, set FOREBAY_ADMIN_TOKEN to its token.
Without --endpoints, it uses ETCDCTL_ENDPOINTS, and etcdctl's variables for TLS files, user and password.

Exit status: 0 if all checks passed or were skipped; 1 with warnings; 2 with failures or invalid flags.
";
    page(usage, &doctor_command::flags(), doctor_command::DoctorSettings::default())
}

pub fn demo() -> String {
    let usage = "Usage: forebay demo [flags]

Runs three members and a gateway on this machine, in a temporary folder. Several clients of a controller list
all its objects at once, while an API server writes at a steady rate and keeps a lease alive. The load goes first
to a member, then through a gateway whose policy limits the lists. A table compares the API server's latency.
";
    page(usage, &demo_command::flags(), demo_command::DemoSettings::default())
}

const DASHBOARDS: &str = "Usage: forebay dashboards export [--dir dashboards] [--datasource UID]

Writes monitoring configuration into a folder: Grafana dashboards (Overview, Clients & Load, Watches &
Mirror, Quotas & Policy, Storage & Raft), recording and alerting rules for Prometheus with their unit
tests, and a runbook for each alert. --datasource is the uid of the Prometheus that dashboards use by default;
you can choose another one there. Scrape the members as job etcd, so that etcd's own dashboards and alerts
find them too.
";

const COMPLETION: &str = "Usage: forebay completion bash|zsh|fish|powershell

Prints a script that completes commands, flags and their values. Its first lines say how to install it.
";

const MAN: &str = "Usage: forebay man [--dir DIR]

Writes man pages into a folder, one for each command. Without --dir the first one is printed.
";

const OPENAPI: &str = "Usage: forebay openapi

Prints the description of the JSON API, OpenAPI 3.1. Every client port serves it at /openapi.json.
";

const VERSION: &str = "Usage: forebay version

Prints the lines of `etcd --version`, starting with the etcd release that Forebay is compatible with,
and one more line with Forebay's own version.
";

const ENVIRONMENT: &str = "Environment variables

`forebay server` reads ETCD_ and the flag's name in capitals, with _ for -: ETCD_DATA_DIR is
--data-dir. Setting both a variable and its flag is an error, as in etcd. A variable that matches
no flag is logged.

`forebay up` and `forebay gateway` read FOREBAY_ and the name in the same way. `forebay up` takes
ETCD_ too; `forebay gateway` takes ETCDCTL_ENDPOINTS, ETCDCTL_DIAL_TIMEOUT, ETCDCTL_KEEPALIVE_TIME
and ETCDCTL_KEEPALIVE_TIMEOUT. For these commands, a flag overrides its variable.

FOREBAY_ADMIN_TOKEN is the admin token that top, quota, tap, policy and doctor send.

NO_COLOR disables colors in console logs. Logs that do not go to a terminal never have colors.
";

const CONFIG_FILE: &str = "Configuration file

YAML or JSON. A key is the name of its flag, unless the flag's help names another:

  name: m1
  data-dir: /var/lib/etcd
  listen-client-urls: http://10.0.0.1:2379
  advertise-client-urls: http://10.0.0.1:2379
  client-transport-security:
    cert-file: /etc/etcd/server.crt
    key-file: /etc/etcd/server.key

`forebay server` reads it as etcd does: it replaces flags and variables altogether, durations are
nanoseconds (5000000000 for 5s), and unknown keys are logged and ignored.

`forebay up` and `forebay gateway` let flags and variables override it, take durations such as 5s too,
and refuse unknown keys. Their --print-config shows every value and where it came from.
";

const EXIT_STATUS: &str = "Exit status

  0    help or version was printed, or the server left its cluster
  1    the configuration is invalid, or the role cannot run: the last lines say why
  2    the command line is invalid: an unknown command or flag, or an invalid value
  SIGINT and SIGTERM stop it gracefully; it then exits with that signal (130 and 143 in a shell).
";

/// Writes the usage and the flags under their headings, in the table's order.
fn page<S>(usage: &str, flags: &[Flag<S>], mut defaults: S) -> String {
    let mut page = usage.to_owned();
    let mut offered: Vec<_> = flags.iter().filter(|flag| flag.is_offered() && !flag.help.is_empty()).collect();
    offered.sort_by_key(|flag| flags.iter().position(|first| first.group == flag.group));
    let mut group = "";
    for flag in offered {
        if flag.group != group {
            group = flag.group;
            let _ = write!(page, "\n{group}:\n");
        }
        let _ = write!(page, "  --{} '{}'\n    {}\n", flag.name, flag.slot.show(&mut defaults), flag.help);
        if let Some(key) = flag.key.filter(|key| *key != flag.name) {
            let _ = writeln!(page, "    Key in the configuration file: {key}");
        }
        if flag.name == "feature-gates" {
            for gate in gates::describe() {
                let _ = writeln!(page, "      {gate}");
            }
        }
    }
    let mut unused: Vec<(&str, Vec<&str>)> = Vec::new();
    for flag in flags {
        if let Some(because) = flag.unused() {
            match unused.iter_mut().find(|(known, _)| *known == because) {
                Some((_, names)) => names.push(flag.name),
                None => unused.push((because, vec![flag.name])),
            }
        }
    }
    if !unused.is_empty() {
        let _ = write!(page, "\n{}:\n", server_flags::UNUSED);
    }
    for (because, names) in unused {
        let _ = writeln!(page, "  {because}:");
        for name in names {
            let _ = writeln!(page, "    --{name}");
        }
    }
    let mut older = flags.iter().filter_map(|flag| Some((flag.name, flag.replacement?))).peekable();
    if older.peek().is_some() {
        let _ = write!(page, "\n{}:\n", server_flags::OLDER);
    }
    for (name, replacement) in older {
        let _ = writeln!(page, "  --{name}: {replacement}");
    }
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_topic_has_a_page_without_escape_codes() {
        for name in TOPICS.iter() {
            let page = topic(name).unwrap_or_else(|| panic!("no page on {name}"));
            assert!(page.ends_with('\n') && !page.contains('\x1b'), "{name}");
        }
        assert_eq!(topic("nonsense"), None);
        assert!(overview().contains("forebay gateway"));
    }

    #[test]
    fn the_flags_of_a_group_are_adjacent() {
        assert_eq!(gateway().matches("\nClients:\n").count(), 1);
    }

    #[test]
    fn every_flag_is_listed_once() {
        let page = server();
        for flag in server_flags::flags() {
            let lines =
                page.lines().filter(|line| line.trim().split([' ', ':']).next() == Some(&format!("--{}", flag.name)));
            assert_eq!(lines.count(), 1, "--{}", flag.name);
        }
    }
}
