//! Converts valid settings to the configuration of the member. As in etcd, a zero often stands for the default.

use std::time;

use forebay_server::{AllocatorControl, AutoCompaction, Config, InitialState, LEASE_CHECKPOINT_INTERVAL, TokenKind};

use super::path;
use crate::flags::{go::Duration, server::ServerSettings, url::Url};

pub(super) const MIN_RAFT_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the member's configuration. The arguments after the settings are the values that the rules parse.
pub(super) fn config(
    s: &ServerSettings,
    initial_cluster: Vec<(String, Vec<String>)>,
    auto_compaction: Option<AutoCompaction>,
    auth_token: TokenKind,
    memory_limit: Option<u64>,
) -> Config {
    let (default, gates) = (Config::default(), s.feature_gates.resolve());
    Config {
        name: s.name.clone(),
        data_dir: s.data_dir.clone().into(),
        wal_dir: path(&s.wal_dir),
        advertise_client_urls: Url::strings(&s.advertise_client_urls),
        advertise_peer_urls: Url::strings(&s.initial_advertise_peer_urls),
        initial_state: if s.initial_cluster_state == "existing" { InitialState::Existing } else { InitialState::New },
        is_listed_by_dns: false,
        initial_cluster_token: match s.discovery_service.token.as_str() {
            "" => s.initial_cluster_token.clone(),
            token => token.to_owned(),
        },
        force_new_cluster: s.force_new_cluster,
        force_new_cluster_bump_amount: s.force_new_cluster_bump_amount,
        strict_reconfig_check: s.strict_reconfig_check,
        max_learners: size(s.max_learners),
        downgrade_check_time: s.downgrade_check_time.to_std(),
        hold_cluster_version: s.hold_cluster_version,

        heartbeat_interval: time::Duration::from_millis(s.heartbeat_interval),
        election_timeout: time::Duration::from_millis(s.election_timeout),
        pre_vote: s.pre_vote,
        advance_first_election: s.initial_election_tick_advance,
        peer_read_timeout: s.raft_read_timeout.max(MIN_RAFT_TIMEOUT).to_std(),
        peer_write_timeout: s.raft_write_timeout.max(MIN_RAFT_TIMEOUT).to_std(),

        snapshot_count: unless_zero(s.snapshot_count, default.snapshot_count),
        snapshot_catchup_entries: unless_zero(s.snapshot_catchup_entries, default.snapshot_catchup_entries),
        max_snapshots: size(s.max_snapshots),
        max_wals: size(s.max_wals),
        unsafe_no_fsync: s.unsafe_no_fsync,
        quota_backend_bytes: match s.quota_backend_bytes {
            0 => default.quota_backend_bytes,
            limit => u64::try_from(limit).ok(),
        },
        backend_batch_interval: duration_or(s.backend_batch_interval, default.backend_batch_interval),
        backend_batch_limit: unless_zero(size(s.backend_batch_limit), default.backend_batch_limit),
        bootstrap_defrag_threshold_bytes: match s.bootstrap_defrag_threshold_megabytes {
            0 => None,
            megabytes => Some(megabytes.saturating_mul(1 << 20)),
        },
        compaction_batch_limit: unless_zero(size(s.compaction_batch_limit), default.compaction_batch_limit),
        compaction_sleep_interval: duration_or(s.compaction_sleep_interval, default.compaction_sleep_interval),
        corrupt_check_time: s.corrupt_check_time.to_std(),
        allocator: AllocatorControl {
            release: forebay_allocator::release,
            follow_release: forebay_allocator::follow_release,
            packed: forebay_allocator::with_packing,
        },

        // gRPC has no larger messages, and adding its overhead must not overflow.
        max_request_bytes: size(s.max_request_bytes.min(u32::MAX.into())),
        max_txn_ops: size(s.max_txn_ops),
        watch_progress_notify_interval: progress_interval(s.watch_progress_notify_interval),
        warning_apply_duration: s.warning_apply_duration.to_std(),
        warning_unary_request_duration: duration_or(
            s.warning_unary_request_duration,
            default.warning_unary_request_duration,
        ),

        bcrypt_cost: (u32::try_from(s.bcrypt_cost).ok().filter(|cost| (4..=31).contains(cost)))
            .unwrap_or(default.bcrypt_cost),
        password_min_length: size(s.password_min_length),
        client_cert_auth: s.client_tls.client_cert_auth,

        features: s.feature_gates.all(),
        compact_hash_check_time: match gates.compact_hash_check {
            true => s.compact_hash_check_time.to_std(),
            false => time::Duration::ZERO,
        },
        initial_corrupt_check: gates.initial_corrupt_check,
        lease_checkpoint_interval: gates.lease_checkpoint.then_some(LEASE_CHECKPOINT_INTERVAL),
        lease_checkpoint_persist: gates.lease_checkpoint_persist,
        priority_request: gates.priority_request,
        set_local_address: gates.set_member_local_addr,
        stop_grpc_service_on_defrag: gates.stop_grpc_service_on_defrag,

        initial_cluster,
        auto_compaction,
        auth_token,
        memory_limit,
    }
}

/// Returns the interval of progress notifications, by etcd's rules for `--watch-progress-notify-interval`.
pub fn progress_interval(given: Duration) -> time::Duration {
    match given {
        Duration(0) => Config::default().watch_progress_notify_interval,
        given => given.max(MIN_PROGRESS_INTERVAL).to_std(),
    }
}

/// The rules have refused negative numbers, so only one that is too large fails to convert.
fn size(number: impl TryInto<usize>) -> usize {
    number.try_into().unwrap_or(usize::MAX)
}

fn unless_zero<T: Default + PartialEq>(given: T, default: T) -> T {
    if given == T::default() { default } else { given }
}

fn duration_or(given: Duration, default: time::Duration) -> time::Duration {
    if given == Duration(0) { default } else { given.to_std() }
}
