//! The configuration of a member. The command line resolves and validates all values before the member starts.

use std::{net::IpAddr, path::PathBuf, time::Duration};

use crate::{auth::TokenKind, lease::LeaseRules};

/// The policy for automatic compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// Removes revisions older than this period. Compacts once per period, but at least every hour, so up to that much
    /// more history is kept.
    Periodic(Duration),
    /// Keeps this number of the newest revisions. Compacts every five minutes.
    Revision(u64),
}

/// The state of the cluster that a member without a log joins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InitialState {
    /// All members of the cluster start without data.
    New,
    /// The cluster runs already, and this member joins it.
    Existing,
}

/// The configuration of a member. Names and defaults are etcd's.
#[derive(Clone, Debug)]
pub struct Config {
    /// The member's name, unique in the cluster.
    pub name: String,
    /// The directory for all files of the member.
    pub data_dir: PathBuf,
    /// The directory of the WAL, if it is not below `data_dir`.
    pub wal_dir: Option<PathBuf>,
    /// The client URLs that this member announces to clients and other members.
    pub advertise_client_urls: Vec<String>,
    /// The peer URLs that this member announces to other members. They are part of the member's identity.
    pub advertise_peer_urls: Vec<String>,
    /// All members of the cluster by name, with their peer URLs, including this member. Used only while the member has
    /// no log. Empty for a cluster of this member alone.
    pub initial_cluster: Vec<(String, Vec<String>)>,
    /// True if that list is from DNS, which may still have hosts that are no members.
    pub is_listed_by_dns: bool,
    /// The state of that cluster: new, or running already.
    pub initial_state: InitialState,
    /// Turns the files of this member into a cluster with this member alone. The other members must be gone for good:
    /// writes that they acknowledged and this member does not have are lost.
    pub force_new_cluster: bool,
    /// With `force_new_cluster`, raises the revision by this much and compacts all earlier ones.
    pub force_new_cluster_bump_amount: u64,
    /// Refuses membership changes that would leave too few working members for a quorum.
    pub strict_reconfig_check: bool,
    /// The maximum number of learners in the cluster. Each learner costs the leader as much as a voter, and adds no
    /// safety.
    pub max_learners: usize,
    /// Distinguishes clusters whose initial members are the same.
    pub initial_cluster_token: String,
    /// The interval of the leader's heartbeats. With a small value, followers notice a lost leader sooner, but there
    /// are more messages.
    pub heartbeat_interval: Duration,
    /// The time without a heartbeat after which a follower stands for election.
    pub election_timeout: Duration,
    /// Enables pre-vote: a member asks for votes before it disturbs the cluster with a new term.
    pub pre_vote: bool,
    /// The number of applied entries between two raft snapshots. A large value keeps more of the WAL, a small one
    /// causes more frequent snapshots.
    pub snapshot_count: u64,
    /// The number of entries kept in memory behind a snapshot, for followers that lag.
    pub snapshot_catchup_entries: u64,
    /// The number of WAL segments to keep.
    pub max_wals: usize,
    /// The number of raft snapshot files to keep.
    pub max_snapshots: usize,
    /// The largest proposal in bytes. gRPC messages may be [`GRPC_OVERHEAD_BYTES`] larger.
    pub max_request_bytes: usize,
    /// The maximum number of operations in a transaction.
    pub max_txn_ops: usize,
    /// The size of the db file, in bytes, at which writes are refused; `None` for no quota.
    pub quota_backend_bytes: Option<u64>,
    /// The memory that this process may use, in bytes; 0 for no limit. `None` derives it from the machine. Values
    /// beyond it stay in the db file.
    pub memory_limit: Option<u64>,
    /// The controls with which the member returns free memory to the system.
    pub allocator: crate::AllocatorControl,
    /// The maximum time for which writes are collected before they are committed to the db file.
    pub backend_batch_interval: Duration,
    /// The number of collected writes at which they are committed to the db file before that time is over.
    pub backend_batch_limit: usize,
    /// The number of revisions that one step of a compaction processes.
    pub compaction_batch_limit: usize,
    /// The pause between two steps of a compaction.
    pub compaction_sleep_interval: Duration,
    /// The policy for automatic compaction; `None` to compact only on request.
    pub auto_compaction: Option<AutoCompaction>,
    /// Defragments the db file at start if this frees at least so many bytes.
    pub bootstrap_defrag_threshold_bytes: Option<u64>,
    /// Requests are logged if applying them takes longer. For reads, the time to respond counts.
    pub warning_apply_duration: Duration,
    /// Unary calls are logged if they take longer.
    pub warning_unary_request_duration: Duration,
    /// Reports NOT_SERVING in the health service while the db file is defragmented.
    pub stop_grpc_service_on_defrag: bool,
    /// The feature gates, for the metrics page.
    pub features: Vec<Feature>,
    /// The interval of progress notifications to idle watchers that asked for them.
    pub watch_progress_notify_interval: Duration,
    /// How often the leader checks if a downgrade is complete; zero for never.
    pub downgrade_check_time: Duration,
    /// Never raises the cluster version once the cluster has one. An etcd release does not start with the data of a
    /// cluster whose version is above its own.
    pub hold_cluster_version: bool,
    /// Compares the keys of this member with those of the other members before the member serves clients.
    pub initial_corrupt_check: bool,
    /// How often the leader compares the keys of all members; zero for never. Each time, every member hashes all its
    /// keys.
    pub corrupt_check_time: Duration,
    /// How often the leader compares the hashes that members compute at compactions; zero for never.
    pub compact_hash_check_time: Duration,
    /// The kind of token that clients get when they log in.
    pub auth_token: TokenKind,
    /// The bcrypt cost of passwords, 4 to 31. Each step doubles the time to check a password, for the member and for an
    /// attacker who guesses.
    pub bcrypt_cost: u32,
    /// The minimum number of characters in a new password. Existing passwords of any length stay valid.
    pub password_min_length: usize,
    /// Uses the common name of a client's certificate as the user name if the client sends no token.
    pub client_cert_auth: bool,
    /// How often the leader records the remaining TTL of long leases in the log, so that a new leader does not restart
    /// them with the full TTL; `None` for never.
    pub lease_checkpoint_interval: Option<Duration>,
    /// Also stores the remaining TTLs in the db file while the cluster version is below 3.6.
    pub lease_checkpoint_persist: bool,
    /// Still accepts the revocation of leases when applying lags so far behind that other requests are refused.
    pub priority_request: bool,
    /// Closes a stream from another member after this time of silence.
    pub peer_read_timeout: Duration,
    /// Closes a connection to another member if sent data stays unacknowledged for this time.
    pub peer_write_timeout: Duration,
    /// Shortens the wait before the first election of a member that can reach the other members but finds no leader.
    pub advance_first_election: bool,
    /// Connects to other members from the address that this member advertises to them.
    pub set_local_address: bool,
    /// Skips fsync. A power cut loses acknowledged writes, so this is for tests only.
    pub unsafe_no_fsync: bool,
}

/// A feature gate of etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Feature {
    pub name: &'static str,
    /// `ALPHA` or `BETA`.
    pub stage: &'static str,
    pub enabled: bool,
}

/// The bytes that a gRPC message may have in addition to the largest proposal.
pub const GRPC_OVERHEAD_BYTES: usize = 512 << 10;

impl Config {
    /// The source address for connections to other members, if `set_local_address` is set. This is the first advertised
    /// peer address that is neither a loopback address nor unspecified.
    pub(crate) fn local_address(&self) -> Option<IpAddr> {
        let addresses = self.advertise_peer_urls.iter().filter_map(|url| {
            let url: http::Uri = url.parse().ok()?;
            let address: IpAddr = url.host()?.trim_matches(['[', ']']).parse().ok()?;
            Some(address).filter(|address| !address.is_loopback() && !address.is_unspecified())
        });
        self.set_local_address.then_some(addresses).into_iter().flatten().next()
    }

    /// The size limit for received gRPC messages.
    pub fn max_message_bytes(&self) -> usize {
        self.max_request_bytes + GRPC_OVERHEAD_BYTES
    }

    /// The election timeout in heartbeats.
    pub(crate) fn election_ticks(&self) -> usize {
        (self.election_timeout.as_millis() / self.heartbeat_interval.as_millis().max(1)) as usize
    }

    /// The maximum time that a request waits for raft.
    pub fn request_timeout(&self) -> Duration {
        Duration::from_secs(5) + 2 * self.election_timeout
    }

    /// How long a new member tries to find out from the other members if the cluster is really new.
    pub(crate) fn bootstrap_timeout(&self) -> Duration {
        Duration::from_secs(1) + self.election_timeout
    }

    /// The shortest TTL of a lease in seconds: one and a half election timeouts, so that a lease outlives an election.
    pub fn min_lease_ttl(&self) -> i64 {
        let seconds = (3 * self.election_timeout.as_millis() as i64).div_euclid(2);
        // Rounded up to whole seconds.
        (seconds + 999) / 1000
    }

    /// The rules for the lease table.
    pub(crate) fn lease_rules(&self) -> LeaseRules {
        LeaseRules {
            min_ttl: self.min_lease_ttl(),
            checkpoint_interval: self.lease_checkpoint_interval,
            persist_checkpoints: self.lease_checkpoint_persist,
        }
    }

    /// The directory of the WAL.
    pub fn wal_path(&self) -> PathBuf {
        self.wal_dir.clone().unwrap_or_else(|| self.default_wal_path())
    }

    /// The directory of the WAL without `--wal-dir`.
    pub(crate) fn default_wal_path(&self) -> PathBuf {
        self.data_dir.join("member").join("wal")
    }

    /// Returns true if the member has a WAL, so that it already knows its cluster.
    pub fn has_wal(&self) -> bool {
        forebay_storage::wal::written_at(&self.wal_path()).is_some()
    }

    /// The directory of the db file and the raft snapshots.
    pub fn snap_path(&self) -> PathBuf {
        self.data_dir.join("member").join("snap")
    }
}

impl Default for Config {
    fn default() -> Config {
        Config {
            name: "default".into(),
            data_dir: "default.etcd".into(),
            wal_dir: None,
            advertise_client_urls: vec!["http://localhost:2379".into()],
            advertise_peer_urls: vec!["http://localhost:2380".into()],
            initial_cluster: Vec::new(),
            is_listed_by_dns: false,
            initial_state: InitialState::New,
            force_new_cluster: false,
            force_new_cluster_bump_amount: 0,
            strict_reconfig_check: true,
            max_learners: 1,
            initial_cluster_token: "etcd-cluster".into(),
            heartbeat_interval: Duration::from_millis(100),
            election_timeout: Duration::from_millis(1000),
            pre_vote: true,
            snapshot_count: 10_000,
            snapshot_catchup_entries: 5_000,
            max_wals: 5,
            max_snapshots: 5,
            max_request_bytes: 1_572_864,
            max_txn_ops: 128,
            quota_backend_bytes: Some(2 << 30),
            memory_limit: None,
            allocator: crate::AllocatorControl::default(),
            backend_batch_interval: Duration::from_millis(100),
            backend_batch_limit: 10_000,
            compaction_batch_limit: 1000,
            compaction_sleep_interval: Duration::from_millis(10),
            auto_compaction: None,
            bootstrap_defrag_threshold_bytes: None,
            warning_apply_duration: Duration::from_millis(100),
            warning_unary_request_duration: Duration::from_millis(300),
            stop_grpc_service_on_defrag: false,
            features: Vec::new(),
            watch_progress_notify_interval: Duration::from_secs(600),
            downgrade_check_time: Duration::from_secs(5),
            hold_cluster_version: false,
            initial_corrupt_check: false,
            corrupt_check_time: Duration::ZERO,
            compact_hash_check_time: Duration::from_secs(60),
            auth_token: TokenKind::Simple(Duration::from_secs(300)),
            bcrypt_cost: 10,
            password_min_length: 0,
            client_cert_auth: false,
            lease_checkpoint_interval: None,
            lease_checkpoint_persist: false,
            priority_request: false,
            peer_read_timeout: Duration::from_secs(5),
            peer_write_timeout: Duration::from_secs(5),
            advance_first_election: true,
            set_local_address: false,
            unsafe_no_fsync: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_limits_are_etcds() {
        let config = Config::default();
        assert_eq!(config.min_lease_ttl(), 2);
        assert_eq!(config.request_timeout(), Duration::from_secs(7));
        assert_eq!(config.max_message_bytes(), 2_097_152);
    }

    #[test]
    fn the_local_address_is_the_first_advertised_one_that_others_can_reach() {
        let urls = [
            "http://localhost:1",
            "http://127.0.0.1:1",
            "http://0.0.0.0:1",
            "https://[2001:db8::1]:1",
            "http://192.0.2.1:1",
        ];
        let mut config = Config { advertise_peer_urls: urls.map(str::to_owned).to_vec(), ..Config::default() };
        assert_eq!(config.local_address(), None, "it is set only if that is wanted");
        config.set_local_address = true;
        assert_eq!(config.local_address(), Some("2001:db8::1".parse().unwrap()));
        config.advertise_peer_urls.truncate(3);
        assert_eq!(config.local_address(), None);
    }
}
