//! Replaces the endpoints with those in the member list, as etcd's clients do.

use std::{collections::HashSet, time::Duration};

use forebay_proto::{
    Error,
    etcdserverpb::{MemberListRequest, MemberListResponse},
};
use http::HeaderName;
use tokio::time::timeout;
use tonic::Status;

use crate::{
    config::EndpointSync,
    own_calls::gateway_client::GatewayClient,
    upstream::{Address, EndpointRank, Pool},
};

const MEMBER_LIST: &str = "/etcdserverpb.Cluster/MemberList";
const TIMEOUT: Duration = Duration::from_secs(5);

/// The client addresses of each member that the gateway may use. One that has never started has none.
struct MemberAddresses {
    voters: Vec<Vec<Address>>,
    learners: Vec<Vec<Address>>,
    voter_ids: Vec<u64>,
    /// The URLs of the voters that have no address that the gateway may use.
    unusable: Vec<String>,
}

/// Finds the given endpoints that the gateway no longer uses, for one warning in each outage.
///
/// They are not tried again. A removed founder that is installed anew has the cluster's ID, but none of its data.
struct DroppedEndpoints {
    given: Vec<Address>,
    was_connected: bool,
}

impl DroppedEndpoints {
    fn new(given: Vec<Address>) -> DroppedEndpoints {
        DroppedEndpoints { given, was_connected: false }
    }

    /// Returns their addresses if an outage has just begun, and there are any.
    fn check(&mut self, used: &[Address], is_connected: bool) -> Option<String> {
        let has_outage_begun = std::mem::replace(&mut self.was_connected, is_connected) && !is_connected;
        if !has_outage_begun {
            return None;
        }
        let dropped = self.given.iter().filter(|address| !used.contains(address));
        let dropped: Vec<String> = dropped.map(Address::to_string).collect();
        (!dropped.is_empty()).then(|| dropped.join(","))
    }
}

/// Follows the member list whenever that is allowed, until the future is dropped.
pub(crate) async fn run(sync: EndpointSync, pool: &Pool, client: &GatewayClient) {
    let mut seen = follow(sync, pool, client, &[]).await;
    tracing::info!(
        "the endpoints are not the members' advertised URLs, so the gateway does not follow the member list; \
         --endpoints-auto-sync-interval=5s would follow it"
    );
    // A member that gets other URLs is restarted.
    let mut new_connections = client.upstream().new_connections();
    while new_connections.changed().await.is_ok() {
        seen = follow(sync, pool, client, &seen).await;
    }
}

/// Follows the member list. If it must not be followed, this returns the endpoints that it has compared with the list.
///
/// `seen_before` is the last such result. These endpoints count even if they are down, as a load balancer may be.
async fn follow(sync: EndpointSync, pool: &Pool, client: &GatewayClient, seen_before: &[Address]) -> Vec<Address> {
    let mut is_following = sync.is_explicit;
    let mut requests = pool.sync_requests();
    let mut dropped = DroppedEndpoints::new(pool.health().into_iter().map(|(address, _)| address).collect());
    pool.ready().await;
    if !is_following {
        // The decision needs to know which of the endpoints can be reached.
        let _ = timeout(sync.interval, requests.changed()).await;
    }
    let (mut has_warned, mut last_unusable, mut last_list) = (false, Vec::new(), None);
    loop {
        let health = pool.health();
        let used: Vec<Address> = health.iter().map(|(address, _)| address.clone()).collect();
        let is_upstream = |rank| !matches!(rank, EndpointRank::Foreign | EndpointRank::Ourselves);
        let foreign =
            health.iter().flat_map(|(_, health)| health).filter(|it| it.rank == EndpointRank::Foreign).count();
        let connected: Vec<Address> =
            health.into_iter().filter_map(|(address, health)| is_upstream(health?.rank).then_some(address)).collect();
        if let Some(endpoints) = dropped.check(&used, !connected.is_empty()) {
            tracing::warn!(
                endpoints,
                "no member can be reached, and these of --endpoints are not tried, because they were not in the member \
                 list; if the cluster now runs there, restart the gateway"
            );
        }
        let seen: Vec<Address> = used
            .iter()
            .filter(|address| connected.contains(address) || seen_before.contains(address))
            .cloned()
            .collect();
        match current_members(sync, client, &used).await {
            // Either nothing is known about the endpoints yet, or the gateway may still switch to another cluster.
            Ok(_) if !is_following && connected.len() <= foreign => {}
            Ok(MemberAddresses { voters, learners, .. })
                if !is_following && !are_members(&seen, &[&voters[..], &learners].concat()) =>
            {
                return seen;
            }
            Ok(MemberAddresses { voters, voter_ids, unusable, .. }) => {
                (is_following, has_warned) = (true, false);
                if !unusable.is_empty() && unusable != last_unusable {
                    tracing::warn!(
                        urls = unusable.join(","),
                        "the gateway cannot follow these members, because it takes no Unix socket and no new scheme \
                         from the member list; restart it with their URLs in --endpoints"
                    );
                }
                last_unusable = unusable;
                let wanted = wanted_addresses(sync, &used, &connected, &voters);
                if !wanted.is_empty() {
                    pool.replace_endpoints(&wanted, &voter_ids);
                }
                last_list = Some((voters, voter_ids));
            }
            // An outage is reported elsewhere. A refusal stays until an operator acts.
            Err(status) if is_refusal(&status) && !std::mem::replace(&mut has_warned, true) => tracing::warn!(
                reason = status.message(),
                "cannot read the member list, so the gateway does not follow it; it needs a valid --upstream-user"
            ),
            Err(status) => {
                tracing::debug!(%status, "cannot read the member list; keeping the current endpoints");
                // The members may still serve at their other URLs.
                if let Some((voters, voter_ids)) = &last_list
                    && let wanted = wanted_addresses(sync, &used, &connected, voters)
                    && wanted.iter().any(|address| !used.contains(address))
                {
                    pool.replace_endpoints(&wanted, voter_ids);
                }
            }
        }
        let _ = timeout(sync.interval, requests.changed()).await;
    }
}

fn is_refusal(status: &Status) -> bool {
    [Error::UserEmpty, Error::PermissionDenied, Error::AuthFailed].iter().any(|error| error.matches(status))
}

/// Returns the members. A quorum confirms the list only if it would change the endpoints, because a linearizable read
/// that begins just as the quorum is lost delays the reads of clients.
async fn current_members(
    sync: EndpointSync,
    client: &GatewayClient,
    used: &[Address],
) -> Result<MemberAddresses, Status> {
    let local = members(sync, client, used, false).await?;
    if covers_exactly(used, &local.voters) { Ok(local) } else { members(sync, client, used, true).await }
}

/// Returns true if the endpoints lead to every voter that has an address, and to nothing else.
fn covers_exactly(used: &[Address], voters: &[Vec<Address>]) -> bool {
    let is_covered = |voter: &Vec<Address>| voter.is_empty() || voter.iter().any(|address| used.contains(address));
    are_members(used, voters) && voters.iter().all(is_covered)
}

async fn members(
    sync: EndpointSync,
    client: &GatewayClient,
    used: &[Address],
    linearizable: bool,
) -> Result<MemberAddresses, Status> {
    // In front of a single member, the URLs of gateways would look like those of that member.
    let mark = (!sync.is_explicit).then(|| HeaderName::from_static(forebay_proto::MEMBER_URLS_KEY));
    let request = MemberListRequest { linearizable };
    let listed: MemberListResponse = client.unary_with_mark(MEMBER_LIST, &request, TIMEOUT, mark).await?;
    let usable = |url: &String| url.parse().ok().filter(|address| may_use(address, used));
    let addresses = |is_learner: bool| {
        let members = listed.members.iter().filter(|member| member.is_learner == is_learner);
        members.map(|member| member.client_ur_ls.iter().filter_map(usable).collect()).collect()
    };
    let voters = listed.members.iter().filter(|member| !member.is_learner);
    let voter_ids = voters.clone().map(|member| member.id).collect();
    let unusable = voters.filter(|member| member.client_ur_ls.iter().all(|url| usable(url).is_none()));
    let unusable = unusable.flat_map(|member| member.client_ur_ls.clone()).collect();
    Ok(MemberAddresses { voters: addresses(false), learners: addresses(true), voter_ids, unusable })
}

/// Returns false for a new Unix socket, because its member may be on another machine. Also returns false for a scheme
/// that no endpoint has: `http` would end TLS, and `https` needs TLS settings.
fn may_use(address: &Address, used: &[Address]) -> bool {
    used.contains(address) || address.socket.is_none() && used.iter().any(|used| used.scheme == address.scheme)
}

/// Returns true if each endpoint is the advertised address of exactly one member. That is not so for a load balancer,
/// or for another gateway, which lists its own address for all members.
fn are_members(connected: &[Address], members: &[Vec<Address>]) -> bool {
    connected.iter().all(|address| members.iter().filter(|member| member.contains(address)).count() == 1)
}

/// Returns the addresses to use, without repetitions. With an explicit interval these are all, as for etcd's clients.
fn wanted_addresses(
    sync: EndpointSync,
    used: &[Address],
    connected: &[Address],
    voters: &[Vec<Address>],
) -> Vec<Address> {
    let mut wanted = if sync.is_explicit { voters.concat() } else { one_that_works(used, connected, voters) };
    let mut seen = HashSet::new();
    wanted.retain(|address| seen.insert(address.to_string()));
    wanted
}

/// For each voter, its oldest endpoint that is connected, or else all its addresses. An address that several voters
/// list, such as 127.0.0.1, is the last choice.
fn one_that_works(used: &[Address], connected: &[Address], voters: &[Vec<Address>]) -> Vec<Address> {
    let is_own = |address: &&Address| voters.iter().filter(|voter| voter.contains(address)).count() == 1;
    let choose = |voter: &Vec<Address>| -> Vec<Address> {
        let mut own = voter.iter().filter(is_own).peekable();
        let chosen = match own.peek() {
            Some(_) => connected.iter().find(|address| voter.contains(address) && is_own(address)),
            None => voter.iter().min_by_key(|address| !used.contains(address)),
        };
        chosen.map_or_else(|| own.cloned().collect(), |address| vec![address.clone()])
    };
    voters.iter().flat_map(choose).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(text: &str) -> Vec<Address> {
        Address::list(text).unwrap()
    }

    #[test]
    fn dropped_endpoints_are_named_once_in_each_outage() {
        let mut dropped = DroppedEndpoints::new(list("a:1,spare:1"));
        let mut check = |used, is_connected| dropped.check(&list(used), is_connected);
        assert_eq!([check("a:1,spare:1", true), check("a:1,spare:1", false)], [None, None]);
        for _ in 0..2 {
            let reports = [true, false, false].map(|is_connected| check("a:1,b:1", is_connected));
            assert_eq!(reports, [None, Some("http://spare:1".to_owned()), None]);
        }
    }

    #[test]
    fn only_a_list_that_changes_the_endpoints_needs_a_quorum() {
        let voters = [list("a:1,a:2"), list("b:1"), Vec::new()];
        assert!(covers_exactly(&list("b:1,a:2"), &voters) && covers_exactly(&list("a:1,a:2,b:1"), &voters));
        assert!(!covers_exactly(&list("a:1"), &voters), "b was added");
        assert!(!covers_exactly(&list("a:1,b:1,c:1"), &voters), "c was removed");
    }

    #[test]
    fn members_are_followed_and_a_load_balancer_is_not_bypassed() {
        let voters = [list("a:1,a:2"), list("b:1")];
        assert!(are_members(&list("b:1,a:2"), &voters) && are_members(&list("a:1"), &voters));
        for other in ["balancer:1", "a:1,balancer:1", "a:1,b:1,balancer:1"] {
            assert!(!are_members(&list(other), &voters), "{other}");
        }
        assert!(!are_members(&list("gateway:1"), &[list("gateway:1"), list("gateway:1")]));
    }

    #[test]
    fn the_member_list_brings_no_sockets_and_no_new_scheme() {
        let usable = |used: &str| {
            let listed = list("http://a:1,https://a:2,unixs:///known,unixs:///new");
            listed.into_iter().filter(|address| may_use(address, &list(used))).collect::<Vec<_>>()
        };
        assert_eq!(usable("unixs:///known"), list("https://a:2,unixs:///known"));
        assert_eq!(usable("http://b:1"), list("http://a:1"));
        assert_eq!(usable("http://b:1,https://c:1"), list("http://a:1,https://a:2"));
    }

    #[test]
    fn an_address_that_all_members_list_does_not_replace_their_own() {
        let voters = [list("127.0.0.1:1,a:1"), list("127.0.0.1:1,b:1"), list("127.0.0.1:1,c:1")];
        for used in ["a:1,b:1", "a:1,127.0.0.1:1"] {
            assert_eq!(one_that_works(&list(used), &list(used), &voters), list("a:1,b:1,c:1"), "{used}");
        }
    }

    #[test]
    fn the_given_address_of_a_member_is_preferred_after_an_outage() {
        let (voters, used) = ([list("a:1,a:2")], list("a:2,a:1"));
        assert_eq!(one_that_works(&used[..1], &[], &voters), voters[0]);
        assert_eq!(one_that_works(&used, &used, &voters), list("a:2"));
    }

    #[test]
    fn known_addresses_stay_and_new_ones_have_tls_too() {
        let used = list("https://a:2,https://gone:1");
        let mut voters = [list("https://a:1,https://a:2"), list("http://b:1,https://b:2"), list("http://c:1")];
        voters.iter_mut().for_each(|voter| voter.retain(|address| may_use(address, &used)));
        assert_eq!(one_that_works(&used, &used, &voters), list("https://a:2,https://b:2"));
    }
}
