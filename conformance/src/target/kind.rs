//! The kinds of servers that tests run, and the programs that each kind needs.

use std::fmt;

use crate::peers::{self, Missing, Release};

/// The kind of server to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TargetKind {
    /// Real etcd.
    Etcd(Release),
    /// `forebay server`.
    Server,
    /// `forebay gateway` in front of `forebay server`.
    GatewayOverServer,
    /// `forebay gateway` in front of real etcd.
    GatewayOverEtcd(Release),
    /// `forebay gateway` without a mirror in front of real etcd. It forwards every call.
    PassThroughOverEtcd(Release),
}

impl TargetKind {
    /// The etcd that all other targets are compared with.
    pub const REFERENCE: TargetKind = TargetKind::Etcd(Release::REFERENCE);

    /// Returns the release of the member, if the member is etcd.
    pub fn release(self) -> Option<Release> {
        match self {
            TargetKind::Etcd(release)
            | TargetKind::GatewayOverEtcd(release)
            | TargetKind::PassThroughOverEtcd(release) => Some(release),
            TargetKind::Server | TargetKind::GatewayOverServer => None,
        }
    }

    /// Returns true if a gateway stands between the client and the store.
    pub fn is_gateway(self) -> bool {
        matches!(
            self,
            TargetKind::GatewayOverServer | TargetKind::GatewayOverEtcd(_) | TargetKind::PassThroughOverEtcd(_)
        )
    }
}

impl fmt::Display for TargetKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TargetKind::Etcd(release) => write!(f, "etcd {release}"),
            TargetKind::Server => f.write_str("forebay server"),
            TargetKind::GatewayOverServer => f.write_str("forebay gateway over forebay server"),
            TargetKind::GatewayOverEtcd(release) => write!(f, "forebay gateway over etcd {release}"),
            TargetKind::PassThroughOverEtcd(release) => {
                write!(f, "forebay gateway without a mirror over etcd {release}")
            }
        }
    }
}

/// Checks that the programs for these kinds of targets are installed.
pub fn require(kinds: &[TargetKind]) -> Result<(), Missing> {
    for kind in kinds {
        if !matches!(kind, TargetKind::Etcd(_)) {
            peers::forebay()?;
        }
        if let Some(release) = kind.release() {
            peers::require_tool(&format!("{release}/etcd"))?;
        }
    }
    Ok(())
}
