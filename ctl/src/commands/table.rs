//! The table of commands, with their names, flags and help texts.

use super::{about, auth, check, cluster, concurrency, endpoint, kv, lease, mirror, snapshot, txn, watch};
use crate::spec::{Command, Flag};

/// Calls an async function from the table.
macro_rules! run {
    ($function:path) => {
        |call| Box::pin($function(call))
    };
}

const CONSISTENCY: Flag =
    Flag::text("consistency", "l reads what a majority agrees on, s what the member has that is asked.")
        .or("l")
        .choices(&["l", "s"]);
const CLUSTER: Flag = Flag::switch("cluster", "All members of the cluster in place of --endpoints.");
const LOADS: &[&str] = &["s", "m", "l", "xl"];

/// The flags of every command.
const SHARED: &[Flag] = &[
    Flag::list("endpoints", "127.0.0.1:2379", "Endpoints, as HOST:PORT or URL, separated by commas."),
    Flag::text("write-out", "Output format.")
        .short('w')
        .or("simple")
        .choices(&["fields", "json", "protobuf", "simple", "table"]),
    Flag::switch("hex", "Print keys, values and IDs in hexadecimal."),
    Flag::text("user", "NAME or NAME:PASSWORD. Without a password, there is a prompt."),
    Flag::text("password", "The password of --user."),
    Flag::text("auth-jwt-token", "A JWT instead of user and password."),
    Flag::text("cacert", "File with the CAs that sign the endpoints' certificates."),
    Flag::text("cert", "File with the client certificate."),
    Flag::text("key", "File with the certificate's key."),
    Flag::switch("insecure-skip-tls-verify", "Do not verify the endpoints' certificates. For tests only."),
    Flag::switch("insecure-transport", "Use http for endpoints without a scheme, unless TLS files are given.")
        .or("true"),
    Flag::duration("command-timeout", "5s", "Time limit for short commands."),
    Flag::duration("dial-timeout", "2s", "Time limit for a login."),
    Flag::duration("keepalive-time", "2s", "Idle time after which a connection is pinged; 10s at least."),
    Flag::duration("keepalive-timeout", "6s", "Time limit for the response to a ping."),
    Flag::int("max-request-bytes", "Largest request; 0 for 2 MiB."),
    Flag::int("max-recv-bytes", "Largest response; 0 for 2 GiB."),
    Flag::text("discovery-srv", "DNS domain whose SRV records name the endpoints.").short('d'),
    Flag::text("discovery-srv-name", "Suffix of the names of those records."),
    Flag::switch("insecure-discovery", "Accept endpoints without TLS from DNS.").or("true"),
    Flag::switch("debug", "Print flags and connection attempts."),
];

const GET: &[Flag] = &[
    Flag::switch("prefix", "All keys with this prefix."),
    Flag::switch("from-key", "All keys from this one onwards."),
    Flag::int("limit", "Maximum number of keys."),
    Flag::int("rev", "The state at this revision."),
    Flag::text("order", "ASCEND or DESCEND.").choices(&["ASCEND", "DESCEND"]),
    Flag::text("sort-by", "The field that --order sorts by.").choices(&["CREATE", "KEY", "MODIFY", "VALUE", "VERSION"]),
    Flag::switch("keys-only", "Print only keys."),
    Flag::switch("print-value-only", "Print only values."),
    Flag::switch("count-only", "Print only the number of keys; with -w fields."),
    Flag::switch("decode", "Print Kubernetes objects as YAML. For protobuf, print kind, API version and metadata."),
    CONSISTENCY,
    Flag::int("min-create-rev", "Only keys created at this revision or later."),
    Flag::int("max-create-rev", "Only keys created at this revision or earlier."),
    Flag::int("min-mod-rev", "Only keys changed at this revision or later."),
    Flag::int("max-mod-rev", "Only keys changed at this revision or earlier."),
    Flag::switch("stream", "Receive the response in pieces, which saves memory on members of etcd 3.7 and later."),
];

const PUT: &[Flag] = &[
    Flag::text("lease", "Lease to attach to the key, in hexadecimal.").or("0"),
    Flag::switch("prev-kv", "Print the previous value."),
    Flag::switch("ignore-value", "Keep the value that the key has."),
    Flag::switch("ignore-lease", "Keep the lease that the key has."),
];

const DEL: &[Flag] = &[
    Flag::switch("prefix", "All keys with this prefix."),
    Flag::switch("from-key", "All keys from this one onwards."),
    Flag::switch("range", "Delete the range up to range_end at once, without a pause of two seconds."),
    Flag::switch("prev-kv", "Print the deleted keys and values."),
];

pub const WATCH: &[Flag] = &[
    Flag::switch("prefix", "All keys with this prefix."),
    Flag::int("rev", "Start at this revision, which may be in the past."),
    Flag::switch("prev-kv", "Print previous values too."),
    Flag::switch("progress-notify", "Print progress notifications."),
    Flag::switch("interactive", "Read `watch KEY [flags]` and `progress` from standard input.").short('i'),
];

const MIRROR: &[Flag] = &[
    Flag::text("prefix", "Only keys with this prefix."),
    Flag::text("dest-prefix", "Prefix at the destination, which replaces --prefix."),
    Flag::switch("no-dest-prefix", "Remove the prefix at the destination."),
    Flag::int("rev", "Only changes from this revision onwards."),
    Flag::uint("max-txn-ops", "Maximum number of changes in one txn.").or("128"),
    Flag::text("dest-user", "NAME or NAME:PASSWORD at the destination."),
    Flag::text("dest-password", "The password of --dest-user."),
    Flag::text("dest-cacert", "File with the CAs that sign the destination's certificates."),
    Flag::text("dest-cert", "File with the client certificate for the destination."),
    Flag::text("dest-key", "File with the certificate's key."),
    Flag::switch("dest-insecure-transport", "Use http for a destination without a scheme.").or("true"),
];

/// Returns the flags of `check perf` and `check datascale`.
const fn check_flags(prefix: &'static str) -> [Flag; 4] {
    [
        Flag::text("load", "Load: s, m, l or xl.").or("s").choices(LOADS),
        Flag::text("prefix", "Prefix of the test's keys, which are deleted afterwards.").or(prefix),
        Flag::switch("auto-compact", "Compact afterwards."),
        Flag::switch("auto-defrag", "Defragment afterwards."),
    ]
}

const LEASE: &[Command] = &[
    Command::new("grant", "<ttl>", "Makes a lease of so many seconds", run!(lease::grant)),
    Command::new("revoke", "<leaseID>", "Ends a lease, and deletes its keys", run!(lease::revoke)),
    Command::new("timetolive", "<leaseID> [options]", "Shows what is left of a lease", run!(lease::remaining))
        .with(&[Flag::switch("keys", "Print the keys of the lease too.")]),
    Command::new("list", "", "Lists the leases that live", run!(lease::list)),
    Command::new("keep-alive", "[options] <leaseID>", "Renews a lease until it is stopped", run!(lease::keep_alive))
        .with(&[Flag::switch("once", "Renew it once.")]),
];

const MEMBER: &[Command] = &[
    Command::new("list", "", "Lists the members", run!(cluster::list)).with(&[CONSISTENCY]),
    Command::new("add", "<memberName> [options]", "Adds a member, which is started afterwards", run!(cluster::add))
        .with(&[
            Flag::text("peer-urls", "URLs where other members reach it, separated by commas."),
            Flag::switch("learner", "Add the member as a learner, without a vote."),
        ]),
    Command::new("promote", "<memberID>", "Promotes a learner to a voting member", run!(cluster::promote)),
    Command::new("update", "<memberID> [options]", "Changes the peer URLs of a member", run!(cluster::update))
        .with(&[Flag::text("peer-urls", "URLs where other members reach it, separated by commas.")]),
    Command::new("remove", "<memberID>", "Removes a member", run!(cluster::remove)),
];

const ENDPOINT: &[Command] = &[
    Command::new("health", "", "Checks the health of each endpoint", run!(endpoint::health)),
    Command::new("status", "", "Shows version, size, leader and raft index of each endpoint", run!(endpoint::status)),
    Command::new("hashkv", "", "Shows the hash of each endpoint's keys and their history", run!(endpoint::hash))
        .with(&[Flag::int("rev", "Hash up to this revision.")]),
];

const ALARM: &[Command] = &[
    Command::new("list", "", "Lists the alarms", run!(cluster::alarms)),
    Command::new("disarm", "", "Disarms all alarms", run!(cluster::disarm)),
];

const DOWNGRADE: &[Command] = &[
    Command::new(
        "validate",
        "<TARGET_VERSION>",
        "Checks whether the cluster can be downgraded",
        run!(cluster::validate),
    ),
    Command::new("enable", "<TARGET_VERSION>", "Starts a downgrade", run!(cluster::downgrade)),
    Command::new("cancel", "", "Cancels a downgrade", run!(cluster::cancel_downgrade)),
];

const SNAPSHOT: &[Command] = &[
    Command::new("save", "<filename>", "Saves a snapshot of one member to a file", run!(snapshot::save)),
    // These commands existed until 3.5. `utl` reads their flags.
    Command::new("status", "<filename>", "Shows the contents of a snapshot", run!(snapshot::offline))
        .passing_flags()
        .hidden(),
    Command::new(
        "restore",
        "<filename> [options]",
        "Creates a data directory from a snapshot",
        run!(snapshot::offline),
    )
    .more("The options, such as --data-dir, are those of `etcdutl snapshot restore`. `etcdutl --help` lists them.")
    .passing_flags()
    .hidden(),
];

const AUTH: &[Command] = &[
    Command::new("enable", "", "Enables authentication", run!(auth::enable)),
    Command::new("disable", "", "Disables authentication", run!(auth::disable)),
    Command::new("status", "", "Shows whether authentication is enabled", run!(auth::status)),
];

const INTERACTIVE: Flag =
    Flag::switch("interactive", "Prompt for the password; with =false, read it from standard input.").or("true");

const USER: &[Command] = &[
    Command::new("add", "<user name or user:password> [options]", "Adds a user", run!(auth::add_user)).with(&[
        INTERACTIVE,
        Flag::text("new-user-password", "The password."),
        Flag::switch("no-password", "A user without a password, who logs in with a certificate."),
    ]),
    Command::new("get", "<user name> [options]", "Shows the roles of a user", run!(auth::get_user))
        .with(&[Flag::switch("detail", "Show the roles' permissions too.")]),
    Command::new("list", "", "Lists the users", run!(auth::users)),
    Command::new("passwd", "<user name> [options]", "Changes a password", run!(auth::change_password))
        .with(&[INTERACTIVE]),
    Command::new("grant-role", "<user name> <role name>", "Grants a role to a user", run!(auth::grant_role)),
    Command::new("revoke-role", "<user name> <role name>", "Revokes a role from a user", run!(auth::revoke_role)),
    Command::new("delete", "<user name>", "Deletes a user", run!(auth::delete_user)),
];

const RANGE: &[Flag] = &[
    Flag::switch("prefix", "All keys with this prefix."),
    Flag::switch("from-key", "All keys from this one onwards."),
];

const ROLE: &[Command] = &[
    Command::new("add", "<role name>", "Adds a role", run!(auth::add_role)),
    Command::new("get", "<role name>", "Shows the permissions of a role", run!(auth::get_role)),
    Command::new("list", "", "Lists the roles", run!(auth::roles)),
    Command::new(
        "grant-permission",
        "[options] <role name> <read|write|readwrite> <key> [endkey]",
        "Grants a permission to a role",
        run!(auth::grant),
    )
    .with(RANGE),
    Command::new(
        "revoke-permission",
        "<role name> <key> [endkey]",
        "Revokes a permission from a role",
        run!(auth::revoke),
    )
    .with(RANGE),
    Command::new("delete", "<role name>", "Deletes a role", run!(auth::delete_role)),
];

static PERF: [Flag; 4] = check_flags("/etcdctl-check-perf/");
static DATASCALE: [Flag; 4] = check_flags("/etcdctl-check-datascale/");

static CHECK: [Command; 2] = [
    Command::new(
        "perf",
        "[options]",
        "Measures writes for a minute, and reports whether they were fast enough",
        run!(check::perf),
    )
    .with(&PERF),
    Command::new(
        "datascale",
        "[options]",
        "Writes many keys, and reports how much memory they use",
        run!(check::datascale),
    )
    .with(&DATASCALE),
];

static COMMANDS: [Command; 27] = [
    Command::new("get", "[options] <key> [range_end]", "Prints keys and values", run!(kv::get)).with(GET),
    Command::new("put", "[options] <key> <value>", "Stores a key and its value", run!(kv::put)).with(PUT).more(
        "Without <value> it is read from standard input: cat file | put <key>\n\
         Behind -- nothing is a flag: put -- <key> -5",
    ),
    Command::new("del", "[options] <key> [range_end]", "Deletes keys, and prints their number", run!(kv::delete))
        .with(DEL),
    Command::new(
        "txn",
        "[options]",
        "Runs one of two lists of requests in one transaction, depending on conditions",
        run!(txn::run),
    )
    .with(&[Flag::switch("interactive", "Prompt for each part.").short('i')])
    .more(
        "Standard input has three parts, each with an empty line at its end: conditions, what to do if all hold,\n\
             and what to do otherwise.\n\n  \
             mod(\"key\") > \"0\"          also create, version, value, lease; with = != > <\n\n  \
             put key \"again\"\n\n  \
             put key \"first\"\n  \
             get key\n",
    ),
    Command::new(
        "watch",
        "[options] [key or prefix] [range_end] [--] [exec-command arg1 arg2 ...]",
        "Prints changes of keys as they happen",
        run!(watch::run),
    )
    .with(WATCH)
    .more(
        "A command behind -- is run for each event, with ETCD_WATCH_KEY, ETCD_WATCH_VALUE, ETCD_WATCH_EVENT_TYPE and\n\
         ETCD_WATCH_REVISION. ETCDCTL_WATCH_KEY and ETCDCTL_WATCH_RANGE_END stand in for the key.",
    ),
    Command::new("compaction", "[options] <revision>", "Removes the history before a revision", run!(kv::compact))
        .with(&[Flag::switch("physical", "Wait until the old revisions are removed.")]),
    Command::group("lease", "Leases, which delete their keys when they expire", LEASE),
    Command::group("member", "The members of the cluster", MEMBER),
    Command::group("endpoint", "Health, status and hash of each endpoint", ENDPOINT).sharing(&[CLUSTER]),
    Command::group("alarm", "Alarms, which keep the cluster from writing", ALARM),
    Command::new(
        "defrag",
        "",
        "Returns free space in the database files to the file system",
        run!(endpoint::defragment),
    )
    .with(&[CLUSTER, Flag::text("data-dir", "The files of a stopped member.").hidden()]),
    Command::new(
        "move-leader",
        "<transferee-member-id>",
        "Transfers leadership to another member",
        run!(cluster::move_leader),
    ),
    Command::group("downgrade", "Downgrades of the cluster", DOWNGRADE),
    Command::group("snapshot", "Backups", SNAPSHOT),
    Command::new(
        "lock",
        "<lockname> [exec-command arg1 arg2 ...]",
        "Holds a lock until it is interrupted, or while a command runs",
        run!(concurrency::lock),
    )
    .more("Put flags of the command after --: lock backup -- sh -c 'make backup'")
    .with(&[Flag::int("ttl", "Seconds after which the lock is released if this process dies.").or("10")]),
    Command::new(
        "elect",
        "<election-name> [proposal [-- exec-command arg1 arg2 ...]]",
        "Campaigns in an election, or observes its leaders",
        run!(concurrency::elect),
    )
    .more("A command runs once this process leads, and gets SIGTERM if the leadership is lost.")
    .with(&[Flag::switch("listen", "Only watch.").short('l')]),
    Command::group("auth", "Authentication", AUTH),
    Command::group("user", "Users", USER),
    Command::group("role", "Roles and their permissions", ROLE),
    Command::group("check", "Measures the performance of a cluster", &CHECK),
    Command::new(
        "make-mirror",
        "[options] <destination>",
        "Copies keys, and then their changes, to another cluster",
        run!(mirror::run),
    )
    .with(MIRROR),
    Command::new(
        "completion",
        "[bash|zsh|fish|powershell]",
        "Prints a completion script for a shell",
        run!(about::completion),
    )
    .with(&[Flag::switch("no-descriptions", "Accepted.").hidden()]),
    Command::new("backup", "", "Copied a data directory for API version 2, up to etcd 3.5", run!(snapshot::backup))
        .passing_flags()
        .hidden(),
    Command::new("migrate", "", "Migrated keys from API version 2 to 3, up to etcd 3.4", run!(snapshot::migrate))
        .passing_flags()
        .hidden(),
    Command::new("options", "", "Shows the flags of every command", run!(about::options)),
    Command::new("version", "", "Prints the version", run!(about::version)),
    Command::new("help", "[command]", "Shows the help of a command", run!(about::help)),
];

/// The root command, which contains all others.
pub static ROOT: Command =
    Command::group("etcdctl", "etcd's command line client: keys, leases, members, users, backups", &COMMANDS)
        .sharing(SHARED);
