//! Compares peer URLs as etcd does: a host name equals the addresses to which it resolves.

use std::{net::SocketAddr, time::Duration};

use forebay_edge::dns::lookup_authority;
use forebay_storage::snap::MemberRecord;
use tokio::time::timeout;

use crate::{config::Config, peer::id_text};

/// How long a name may take to resolve. The system waits five seconds for each name server that is down.
const RESOLVE_MAX: Duration = Duration::from_secs(15);

/// Returns true if both lists name the same ports, in any order.
pub async fn are_same(ours: &[String], theirs: &[String]) -> bool {
    let mut unmatched: Vec<&String> = theirs.iter().filter(|url| !ours.contains(url)).collect();
    'ours: for url in ours.iter().filter(|url| !theirs.contains(url)) {
        let own = resolve(url).await;
        for at in 0..unmatched.len() {
            if resolve(unmatched[at]).await.iter().any(|port| own.contains(port)) {
                unmatched.swap_remove(at);
                continue 'ours;
            }
        }
        return false;
    }
    unmatched.is_empty()
}

/// Warns if the member advertises other peer URLs than those of its record. It works as long as it reaches the others,
/// but they cannot send it a snapshot.
pub(crate) async fn warn_if_moved(stored: MemberRecord, advertised: Vec<String>) {
    // Only the first start needs the flag, so later ones may leave it out.
    if advertised == Config::default().advertise_peer_urls || are_same(&stored.peer_urls, &advertised).await {
        return;
    }
    tracing::warn!(
        stored = stored.peer_urls.join(","),
        "--initial-advertise-peer-urls differs from the URLs at which other members call this one; if it has moved, and \
         the member list does not show that yet, run: forebay ctl member update {} --peer-urls {}",
        id_text(stored.id),
        advertised.join(",")
    );
}

/// Returns the scheme with each address of a URL; nothing if it does not resolve.
async fn resolve(url: &str) -> Vec<(&str, SocketAddr)> {
    let Some((scheme @ ("http" | "https"), authority)) = url.split_once("://") else { return Vec::new() };
    let found = timeout(RESOLVE_MAX, lookup_authority(authority)).await;
    found.into_iter().flatten().flatten().map(|address| (scheme, address)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_name_equals_its_address_with_the_same_scheme_and_port() {
        for (theirs, is_same) in [
            ("unix://a:1 http://127.0.0.1:1", true),
            ("unix://a:1 http://127.0.0.1:2", false),
            ("unix://a:1 https://127.0.0.1:1", false),
            ("http://127.0.0.1:1", false),
            ("unix://a:1 http://127.0.0.1:1 http://127.0.0.1:2", false),
        ] {
            let urls = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
            assert_eq!(are_same(&urls("http://localhost:1 unix://a:1"), &urls(theirs)).await, is_same, "{theirs}");
        }
    }
}
