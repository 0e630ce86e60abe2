//! The table of cases on every target. `CASE=watch` runs those with `watch` in their name.

use std::collections::BTreeSet;

use forebay_conformance::{
    peers::Release,
    runner,
    target::{TargetKind, require},
};
use forebay_proto::Error;

use crate::harness::tests;

tests! {
    Heavy etcd_3_7_is_like_itself = like_the_reference(TargetKind::Etcd(Release::V3_7));
    Heavy etcd_3_5_differs_only_as_listed = like_the_reference(TargetKind::Etcd(Release::V3_5));
    Heavy etcd_3_4_differs_only_as_listed = like_the_reference(TargetKind::Etcd(Release::V3_4));
    Heavy the_server_is_like_etcd = like_the_reference(TargetKind::Server);
    Heavy the_gateway_over_the_server_is_like_etcd = like_the_reference(TargetKind::GatewayOverServer);
    Heavy the_gateway_over_etcd_is_like_etcd = like_the_reference(TargetKind::GatewayOverEtcd(Release::V3_7));
    Heavy the_gateway_without_a_mirror_is_like_etcd =
        like_the_reference(TargetKind::PassThroughOverEtcd(Release::V3_7));
}

async fn like_the_reference(kind: TargetKind) -> anyhow::Result<()> {
    require(&[TargetKind::REFERENCE, kind])?;
    let report = runner::run_all(kind).await.expect("the cases can be run");
    assert!(report.text.is_empty(), "\n{}", report.text);
    if kind == TargetKind::REFERENCE && std::env::var_os("CASE").is_none() {
        every_error_was_asked_for(&report.errors);
    }
    Ok(())
}

/// The errors that a single client cannot get from a single healthy member, each with the reason.
const UNREACHABLE: &[(Error, &str)] = &[
    (Error::WatchCanceled, "the end of a stream whose client has gone"),
    (Error::MemberExist, "needs the same member to be added twice within a second"),
    (Error::ClusterIdMismatch, "between members only"),
    (Error::TooManyRequests, "needs a member that cannot keep up"),
    (Error::AuthOldRevision, "a race between two clients, or a token of another kind"),
    (Error::NoLeader, "needs a cluster without a leader"),
    (Error::NotLeader, "needs a follower"),
    (Error::LeaderChanged, "needs a second member"),
    (Error::NotCapable, "before a member serves"),
    (Error::Stopped, "while a member ends"),
    (Error::Timeout, "needs a cluster without a quorum"),
    (Error::TimeoutDueToLeaderFail, "needs a cluster without a quorum"),
    (Error::TimeoutDueToConnectionLost, "needs a cluster without a quorum"),
    (Error::TimeoutWaitAppliedIndex, "needs a member that cannot keep up"),
    (Error::Unhealthy, "needs a second member"),
    (Error::NotSupportedForLearner, "needs a learner that runs"),
    (Error::ClusterVersionUnavailable, "before a member serves"),
    (Error::NoInflightDowngrade, "cancelling a downgrade that is not there is answered well"),
    (Error::Canceled, "the end of a call whose client has gone"),
    (Error::DeadlineExceeded, "the end of a call whose client has gone"),
];

fn every_error_was_asked_for(seen: &BTreeSet<String>) {
    let unreachable = |error: &Error| UNREACHABLE.iter().any(|(own, _)| own == error);
    let missing: Vec<&Error> =
        Error::ALL.iter().filter(|&error| !unreachable(error) && !seen.contains(error.message())).collect();
    assert!(missing.is_empty(), "no case leads to {missing:?}");
    let reached: Vec<&Error> =
        Error::ALL.iter().filter(|&error| unreachable(error) && seen.contains(error.message())).collect();
    assert!(reached.is_empty(), "{reached:?} can be reached after all");
}
