//! The health of an endpoint: how usable it is, and how the gateway finds that out.
//!
//! - `probe` asks the endpoint every few seconds. `cluster_check` detects endpoints of another cluster.
//! - `leader_check` detects unusable members between probes, and `liveness` records them. `stream_watchdog` ends the
//!   streams at those members.
//! - `stall_check` detects a member that answers all of these, but completes no write. `write_silence` measures that.
//! - `hidden_members` detects an endpoint that leads to several members.
//! - `state_log` limits the log lines about all this.

pub(super) mod cluster_check;
pub(super) mod hidden_members;
pub(super) mod leader_check;
pub(super) mod liveness;
pub(super) mod probe;
pub(super) mod round_trip;
pub(super) mod stall_check;
pub(super) mod state_log;
pub(super) mod stream_watchdog;
pub(super) mod write_silence;

use std::sync::Arc;

use forebay_proto::etcdserverpb::StatusResponse;

/// How usable an endpoint is, best rank first. An endpoint is used only if no endpoint of a better rank is available.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EndpointRank {
    /// The member serves and knows a leader.
    Good,
    /// The member knows no leader. Serializable reads work; everything else fails or waits.
    Leaderless,
    /// The member reports that it does not serve, did not answer in time, or is a learner.
    Doubtful,
    /// The endpoint leads back to this gateway. It is never used.
    Ourselves,
    /// The endpoint belongs to another cluster than most endpoints. It is never used.
    Foreign,
}

impl EndpointRank {
    /// Returns the text for the log and the health pages.
    pub(super) fn describe(self) -> &'static str {
        match self {
            EndpointRank::Good => "it is healthy",
            EndpointRank::Leaderless => "it has no leader",
            EndpointRank::Doubtful => "it is not healthy, does not answer in time, or is a learner",
            EndpointRank::Ourselves => "it leads back to this gateway and is not used",
            EndpointRank::Foreign => {
                "it belongs to a different cluster than the other endpoints and is not used; if the cluster was \
                 restored with fewer members, restart the gateway"
            }
        }
    }
}

/// Result of the last probe.
#[derive(Clone, Debug)]
pub struct EndpointHealth {
    /// How usable the endpoint is.
    pub rank: EndpointRank,
    /// The member's status, if it returned one.
    pub status: Option<Arc<StatusResponse>>,
    /// The ID of the member's cluster; 0 if it is unknown.
    pub(super) cluster_id: u64,
    /// The ID of the member; 0 if it is unknown.
    pub(super) member_id: u64,
    /// The error of the call that has made the endpoint doubtful, such as a load balancer's HTTP status.
    pub(super) error: Option<String>,
    /// True if the member is doubtful because it reports NOT_SERVING.
    pub(super) is_not_serving: bool,
    /// True if the member is doubtful because it is a learner.
    pub(super) is_learner: bool,
}

impl EndpointHealth {
    pub(super) fn of(rank: EndpointRank) -> EndpointHealth {
        EndpointHealth {
            rank,
            status: None,
            cluster_id: 0,
            member_id: 0,
            error: None,
            is_not_serving: false,
            is_learner: false,
        }
    }

    pub(super) fn of_learner() -> EndpointHealth {
        EndpointHealth { is_learner: true, ..EndpointHealth::of(EndpointRank::Doubtful) }
    }

    /// The health of an endpoint whose probe has failed.
    pub(super) fn failed(status: &tonic::Status) -> EndpointHealth {
        let hint =
            if status.message().ends_with("404 Not Found") { "; is it a peer port? Use a client port" } else { "" };
        EndpointHealth {
            error: Some(format!("{}{hint}", status.message())),
            ..EndpointHealth::of(EndpointRank::Doubtful)
        }
    }
}
