//! Flags of etcd 3.4 to 3.6 that 3.7 has renamed or removed. Existing systemd units and manifests still contain them,
//! so each is accepted with its current meaning, and the log says how to replace it.

use super::settings::ServerSettings;
use crate::flags::{
    go,
    table::{Flag, Replacement, Slot, ValueSyntax},
};

/// Their heading on the help page.
pub const OLDER: &str = "Flags of etcd 3.4 to 3.6, accepted with a warning";

/// Flags that were renamed only by dropping `experimental-`.
const EXPERIMENTAL: [&str; 18] = [
    "experimental-bootstrap-defrag-threshold-megabytes",
    "experimental-compact-hash-check-time",
    "experimental-compaction-batch-limit",
    "experimental-compaction-sleep-interval",
    "experimental-corrupt-check-time",
    "experimental-distributed-tracing-address",
    "experimental-distributed-tracing-instance-id",
    "experimental-distributed-tracing-sampling-rate",
    "experimental-distributed-tracing-service-name",
    "experimental-downgrade-check-time",
    "experimental-enable-distributed-tracing",
    // Only OpenShift's etcd has this one. Members with different limits would disagree about the membership.
    "experimental-max-learners",
    "experimental-memory-mlock",
    "experimental-peer-skip-client-san-verification",
    "experimental-snapshot-catchup-entries",
    "experimental-warning-apply-duration",
    "experimental-warning-unary-request-duration",
    "experimental-watch-progress-notify-interval",
];

/// The advice for flags of the etcd 2 proxy.
const NO_V2_PROXY: &str = "leave it out, the etcd v2 proxy is not supported";

/// Returns the rows for older flags. `current` are the rows of etcd 3.7.
#[rustfmt::skip] // keeps one flag per row
pub(super) fn flags(current: &[Flag<ServerSettings>]) -> Vec<Flag<ServerSettings>> {
    let older = |name, slot, replacement| Flag { replacement: Some(replacement), ..Flag::new(OLDER, name, slot, "").lenient() };
    let renamed = |name, replacement| {
        let same = current.iter().find(|flag| flag.name == replacement).expect("invariant: the replacement is a flag");
        older(name, same.slot, Replacement::Flag(same.name))
    };
    let gate = |name, set, advice| older(name, Slot::Other(ValueSyntax::Bool, set), Replacement::Advice(advice));
    let ignored = |name, kind, advice| older(name, Slot::Unused(kind, ""), Replacement::Advice(advice));
    let mut flags: Vec<Flag<ServerSettings>> = (EXPERIMENTAL.iter())
        .map(|name| renamed(name, name.strip_prefix("experimental-").expect("invariant: all begin so")))
        .map(|flag| match flag.name {
            // The only flag whose key in the file differs from its name.
            "experimental-snapshot-catchup-entries" => flag.at("experimental-snapshot-catch-up-entries"),
            _ => flag,
        })
        .collect();
    flags.extend([
        gate("experimental-initial-corrupt-check", |s, on| s.feature_gates.add(&format!("InitialCorruptCheck={on}")), "write --feature-gates=InitialCorruptCheck=true"),
        gate("experimental-compact-hash-check-enabled", |s, on| s.feature_gates.add(&format!("CompactHashCheck={on}")), "write --feature-gates=CompactHashCheck=true"),
        gate("experimental-enable-lease-checkpoint", |s, on| s.feature_gates.add(&format!("LeaseCheckpoint={on}")), "write --feature-gates=LeaseCheckpoint=true"),
        gate("experimental-enable-lease-checkpoint-persist", |s, on| s.feature_gates.add(&format!("LeaseCheckpointPersist={on}")), "write --feature-gates=LeaseCheckpointPersist=true"),
        gate("experimental-stop-grpc-service-on-defrag", |s, on| s.feature_gates.add(&format!("StopGRPCServiceOnDefrag={on}")), "write --feature-gates=StopGRPCServiceOnDefrag=true"),
        gate("experimental-txn-mode-write-with-shared-buffer", |s, on| s.feature_gates.add(&format!("TxnModeWriteWithSharedBuffer={on}")), "write --feature-gates=TxnModeWriteWithSharedBuffer=true"),
        older("debug", Slot::Other(ValueSyntax::Bool, debug), Replacement::Advice("write --log-level=debug")),
        renamed("log-output", "log-outputs"),
        ignored("experimental-backend-bbolt-freelist-type", ValueSyntax::Text, "leave it out, the database engine has no such option"),
        ignored("log-package-levels", ValueSyntax::Text, "use --log-level, which applies to all packages"),
        older("discovery", Slot::Text(|s| &mut s.discovery_url), Replacement::Advice("list the members in --initial-cluster")),
        ignored("discovery-proxy", ValueSyntax::Text, "leave it out, it belongs to the discovery service of the v2 API"),
        ignored("enable-v2", ValueSyntax::Bool, "leave it out, the etcd v2 API is not served"),
        ignored("experimental-enable-v2v3", ValueSyntax::Text, "leave it out, the etcd v2 API is not served"),
        ignored("next-cluster-version-compatible", ValueSyntax::Bool, "leave it out, members of the next release may join"),
        // If this value were ignored, an empty member would start where clients expect a proxy.
        Flag { is_lenient: false, ..older("proxy", Slot::Other(ValueSyntax::Choice(&["off", "readonly", "on"]), proxy), Replacement::Advice(NO_V2_PROXY)) },
        ignored("proxy-failure-wait", ValueSyntax::Uint, NO_V2_PROXY),
        ignored("proxy-refresh-interval", ValueSyntax::Uint, NO_V2_PROXY),
        ignored("proxy-dial-timeout", ValueSyntax::Uint, NO_V2_PROXY),
        ignored("proxy-write-timeout", ValueSyntax::Uint, NO_V2_PROXY),
        ignored("proxy-read-timeout", ValueSyntax::Uint, NO_V2_PROXY),
    ]);
    flags
}

fn debug(settings: &mut ServerSettings, on: &str) -> Result<(), String> {
    if go::parse_bool(on) == Ok(true) {
        "debug".clone_into(&mut settings.log_level);
    }
    Ok(())
}

fn proxy(_: &mut ServerSettings, mode: &str) -> Result<(), String> {
    match mode {
        "off" => Ok(()),
        _ => Err("the etcd v2 proxy is not supported, run `forebay gateway --endpoints=HOST:2379` instead".to_owned()),
    }
}
