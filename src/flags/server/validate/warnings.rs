//! Log lines about settings that are valid but worth a warning.

use forebay_edge::tls::Protocol;

use super::{
    Findings, SourcedSettings,
    member::{MIN_PROGRESS_INTERVAL, MIN_RAFT_TIMEOUT},
};
use crate::{
    flags::{
        Notice,
        gateway::ineffective,
        go::Duration,
        server::{self, settings},
        tls,
    },
    logging::Level,
};

const LARGEST_TRIED_QUOTA: u64 = 8 << 30;
const RECOMMENDED_REQUEST_BYTES: u64 = 10 << 20;

pub(super) fn warnings(input: &SourcedSettings, findings: &mut Findings) {
    let s = &input.settings;
    if s.name == settings::DEFAULT_NAME {
        findings.notice(
            Notice::new(
                Level::Warn,
                "it isn't recommended to use default name, please set a value for --name. Note that etcd might run \
                 into issue when multiple members have the same default name",
            )
            .with("name", &s.name),
        );
    }
    if input.given.contains("max-snapshots") {
        findings.notice(Notice::new(
            Level::Warn,
            "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.",
        ));
    }
    for flag in server::flags() {
        if let Some(replacement) = flag.replacement.filter(|_| input.given.contains(flag.name)) {
            let text = format!("--{} is a flag of an older etcd: {replacement}", flag.name);
            findings.notice(Notice::new(Level::Warn, text).with("flag-name", flag.name));
        }
        if let Some(because) = flag.unused().filter(|_| input.given.contains(flag.name)) {
            findings.notice(
                Notice::new(Level::Warn, "flag has no effect in Forebay - ignoring")
                    .with("flag-name", flag.name)
                    .with("reason", because),
            );
        }
    }
    for (flag, timeout) in [("raft-read-timeout", s.raft_read_timeout), ("raft-write-timeout", s.raft_write_timeout)] {
        if timeout < MIN_RAFT_TIMEOUT {
            findings.notice(Notice::new(Level::Info, format!("{flag} increased to minimum value: {MIN_RAFT_TIMEOUT}")));
        }
    }
    if let Some(notice) = ineffective::too_many_streams(s.max_concurrent_streams) {
        findings.notice(notice);
    }
    if s.grpc_keepalive_interval <= Duration(0) || s.grpc_keepalive_timeout <= Duration(0) {
        let reason = "unless it and --grpc-keepalive-timeout are both above 0, they are 2h and 20s";
        findings.notice(ineffective::notice("grpc-keepalive-interval", reason));
    }
    let weak = Protocol::weak_suites(&s.cipher_suites);
    if !weak.is_empty() {
        findings.notice(tls::weak_suites_notice(&weak));
    }
    let progress = s.watch_progress_notify_interval;
    if progress != Duration(0) && progress < MIN_PROGRESS_INTERVAL {
        findings.notice(
            Notice::new(Level::Warn, "adjusting watch progress notify interval to minimum period")
                .with("min-watch-progress-notify-interval", MIN_PROGRESS_INTERVAL),
        );
    }
    if !(4..=31).contains(&s.bcrypt_cost) {
        findings.notice(
            Notice::new(Level::Warn, "use default bcrypt cost instead of the invalid given cost")
                .with("given-cost", s.bcrypt_cost)
                .with("default-cost", 10),
        );
    }
    if u64::try_from(s.quota_backend_bytes).is_ok_and(|quota| quota > LARGEST_TRIED_QUOTA) {
        findings.notice(
            Notice::new(Level::Warn, "quota exceeds the maximum value")
                .with("quota-size-bytes", s.quota_backend_bytes)
                .with("quota-maximum-size-bytes", LARGEST_TRIED_QUOTA),
        );
    }
    if s.max_request_bytes > RECOMMENDED_REQUEST_BYTES {
        findings.notice(
            Notice::new(Level::Warn, "exceeded recommended request limit")
                .with("max-request-bytes", s.max_request_bytes)
                .with("recommended-request-bytes", RECOMMENDED_REQUEST_BYTES),
        );
    }
    if s.unsafe_no_fsync {
        findings.notice(Notice::new(
            Level::Warn,
            "--unsafe-no-fsync is set: a crash of the machine loses acknowledged writes",
        ));
    }
}
