//! Replaces the endpoints with those in the member list, as etcd's clients do.

use std::time::Duration;

use forebay_proto::etcdserverpb::{MemberListRequest, MemberListResponse};
use tonic::Status;

use crate::{
    admission::GatewayClient,
    config::EndpointSync,
    upstream::{Address, Pool},
};

const MEMBER_LIST: &str = "/etcdserverpb.Cluster/MemberList";
const TIMEOUT: Duration = Duration::from_secs(5);

/// Follows the member list until the future is dropped. Returns early if the list must not be followed.
pub(crate) async fn run(sync: EndpointSync, pool: &Pool, client: &GatewayClient) {
    let mut is_following = sync.is_explicit;
    pool.ready().await;
    loop {
        let used: Vec<Address> = pool.health().into_iter().map(|(address, _)| address).collect();
        match voters(client).await {
            Ok(voters) if !is_following && !are_the_voters(&used, &voters) => return,
            Ok(voters) => {
                is_following = true;
                let mut wanted = if sync.is_explicit { voters.concat() } else { one_of_each(&used, &voters) };
                wanted.dedup();
                if !wanted.is_empty() {
                    pool.replace_endpoints(&wanted);
                }
            }
            Err(status) => tracing::debug!(%status, "cannot read the member list; keeping the current endpoints"),
        }
        tokio::time::sleep(sync.interval).await;
    }
}

/// The client addresses of each voter. One that has never started has none.
async fn voters(client: &GatewayClient) -> Result<Vec<Vec<Address>>, Status> {
    let listed: MemberListResponse =
        client.unary(MEMBER_LIST, &MemberListRequest { linearizable: true }, TIMEOUT).await?;
    let voters = listed.members.iter().filter(|member| !member.is_learner);
    Ok(voters.map(|member| member.client_ur_ls.iter().filter_map(|url| url.parse().ok()).collect()).collect())
}

/// Returns true if there is one endpoint for each voter, at an address that the voter advertises.
fn are_the_voters(used: &[Address], voters: &[Vec<Address>]) -> bool {
    let is_used = |voter: &Vec<Address>| voter.is_empty() || voter.iter().any(|address| used.contains(address));
    used.len() == voters.len() && voters.iter().all(is_used)
}

/// One address of each voter: the one in use, or else one with the same scheme, so that TLS is never given up.
fn one_of_each(used: &[Address], voters: &[Vec<Address>]) -> Vec<Address> {
    let choose = |voter: &Vec<Address>| {
        let alike = || voter.iter().find(|address| used.iter().any(|used| used.scheme == address.scheme));
        voter.iter().find(|address| used.contains(address)).or_else(alike).cloned()
    };
    voters.iter().filter_map(choose).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(text: &str) -> Vec<Address> {
        Address::list(text).unwrap()
    }

    #[test]
    fn a_load_balancer_or_a_choice_of_members_is_not_bypassed() {
        let voters = [list("a:1,a:2"), list("b:1")];
        assert!(are_the_voters(&list("b:1,a:2"), &voters));
        for other in ["a:1", "balancer:1", "a:1,balancer:1", "a:1,b:1,balancer:1"] {
            assert!(!are_the_voters(&list(other), &voters), "{other}");
        }
    }

    #[test]
    fn known_addresses_stay_and_new_ones_have_tls_too() {
        let voters = [list("https://a:1,https://a:2"), list("http://b:1,https://b:2"), list("http://c:1")];
        assert_eq!(one_of_each(&list("https://a:2,https://gone:1"), &voters), list("https://a:2,https://b:2"));
    }
}
