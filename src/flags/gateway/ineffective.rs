//! Warnings about flag values that are accepted, but do not have the effect that they state.

use std::path::Path;

use super::settings::{GatewaySettings, STREAMS_MAX};
use crate::{
    flags::{Notice, go::Duration},
    logging::Level,
};

/// The warning about one such value.
pub(in crate::flags) fn notice(flag: &str, reason: &str) -> Notice {
    Notice::new(Level::Warn, "the flag's value cannot be honoured").with("flag-name", flag).with("reason", reason)
}

/// The warning about a `--max-concurrent-streams` that is too high. The highest number is etcd's way to say "no limit".
pub(in crate::flags) fn too_many_streams(given: u32) -> Option<Notice> {
    let reason = format!("a connection has {STREAMS_MAX} streams at most");
    (STREAMS_MAX + 1..u32::MAX).contains(&given).then(|| notice("max-concurrent-streams", &reason))
}

pub(super) fn notices(s: &GatewaySettings) -> Vec<Notice> {
    let negative = |flag, duration: Duration| (flag, duration < Duration(0), "a negative duration counts as 0");
    let checks = [
        negative("grpc-keepalive-min-time", s.grpc_keepalive_min_time),
        negative("grpc-keepalive-interval", s.grpc_keepalive_interval),
        negative("grpc-keepalive-timeout", s.grpc_keepalive_timeout),
        negative("watch-progress-notify-interval", s.watch_progress_notify_interval),
        negative("endpoints-auto-sync-interval", Duration::parse(&s.auto_sync).unwrap_or(Duration(0))),
        (
            "discovery-srv-name",
            !s.discovery_srv_name.is_empty() && s.discovery_srv.is_empty(),
            "it needs --discovery-srv",
        ),
        (
            "mirror-prefix",
            s.mirror_prefix.iter().any(|prefix| !prefix.starts_with(&s.namespace) && !s.namespace.starts_with(prefix)),
            "prefixes outside --namespace are ignored; begin each with the namespace",
        ),
        (
            "mirror",
            s.mirror != "on" && !s.tls.data_dir.is_empty() && Path::new(&s.tls.data_dir).join("mirror/db").exists(),
            "mirror/db in --data-dir still has the values of an earlier run, including secrets; delete it",
        ),
    ];
    let failed = checks.into_iter().filter(|(_, is_ineffective, _)| *is_ineffective);
    failed.map(|(flag, _, reason)| notice(flag, reason)).chain(too_many_streams(s.max_concurrent_streams)).collect()
}
