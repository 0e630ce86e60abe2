//! Checks that a member's certificate is valid for the address from which it connects, as etcd's members do.
//!
//! The check needs DNS unless the certificate lists the address. Members open connections all the time, for example to
//! forward lease renewals. So a passed check is remembered, and a short outage of DNS does not cut them off.

use std::{collections::HashMap, net::IpAddr, sync::Arc, time::Duration};

use futures::{
    FutureExt as _, StreamExt as _,
    future::{BoxFuture, Shared},
    stream::FuturesUnordered,
};
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use tokio::time::{self, Instant};

use super::{identity::is_valid_for_name, x509::Certificate};
use crate::dns;

/// How long a passed check holds, whatever DNS says meanwhile.
const VALID_FOR: Duration = Duration::from_secs(600);
/// The age from which a passed check is repeated in the background, when the next connection arrives.
const REPEAT_AFTER: Duration = Duration::from_secs(30);
/// How long the reverse lookup runs alone. It usually decides, and a certificate may have a dozen names to look up.
const REVERSE_LOOKUP_LEAD: Duration = Duration::from_millis(500);

/// Returns the names of an address.
pub type ReverseLookup = fn(IpAddr) -> BoxFuture<'static, Vec<String>>;

/// Checks certificates against addresses. Clones share the results.
#[derive(Clone)]
pub(super) struct AddressCheck {
    reverse_lookup: ReverseLookup,
    claims: Arc<Mutex<HashMap<Claim, ClaimState>>>,
}

/// An address, and the host names of which one must belong to it.
type Claim = (IpAddr, Vec<String>);

#[derive(Default)]
struct ClaimState {
    passed_at: Option<Instant>,
    /// The check that is under way. All connections share it, because its lookups occupy threads.
    running: Option<Shared<BoxFuture<'static, bool>>>,
}

impl ClaimState {
    fn has_passed_within(&self, time: Duration) -> bool {
        self.passed_at.is_some_and(|at| at.elapsed() < time)
    }
}

impl AddressCheck {
    pub(super) fn new(reverse_lookup: ReverseLookup) -> AddressCheck {
        AddressCheck { reverse_lookup, claims: Arc::default() }
    }

    /// Returns true if the certificate is valid for the address. A certificate without host names and addresses is
    /// valid for every address.
    pub(super) async fn allows(&self, certificate: &CertificateDer<'_>, address: IpAddr) -> bool {
        // An IPv4 client can appear with an IPv6 address that contains its IPv4 address.
        let address = address.to_canonical();
        let Some(read) = Certificate::read(certificate) else { return false };
        if !read.has_names() || is_valid_for_name(certificate, &address.to_string()) {
            return true;
        }
        // Only a whole label can be a wildcard.
        let hosts = read.hosts().filter(|host| !host.trim_prefix("*.").contains('*'));
        self.allows_names((address, hosts.map(str::to_owned).collect())).await
    }

    async fn allows_names(&self, claim: Claim) -> bool {
        let running = {
            let mut claims = self.claims.lock();
            let state = claims.entry(claim.clone()).or_default();
            if state.has_passed_within(REPEAT_AFTER) {
                return true;
            }
            // If DNS takes longer than the handshake may, the task goes on, and the member's next attempt passes.
            let start =
                || tokio::spawn(self.clone().check(claim)).map(|result| result.unwrap_or(false)).boxed().shared();
            let running = state.running.get_or_insert_with(start).clone();
            if state.has_passed_within(VALID_FOR) {
                return true;
            }
            running
        };
        running.await
    }

    /// Asks DNS, and remembers a passed check.
    async fn check(self, claim: Claim) -> bool {
        let has_passed = !claim.1.is_empty() && self.ask_dns(claim.0, &claim.1).await;
        let mut claims = self.claims.lock();
        let state = claims.entry(claim).or_default();
        *state = ClaimState { passed_at: has_passed.then(Instant::now).or(state.passed_at), running: None };
        claims.retain(|_, state| state.running.is_some() || state.has_passed_within(VALID_FOR));
        has_passed
    }

    /// Returns true as soon as one lookup connects the address with one of the hosts.
    async fn ask_dns(&self, address: IpAddr, hosts: &[String]) -> bool {
        // As in etcd, a wildcard here stands for any number of labels.
        let is_covered = |name: &String| {
            hosts.iter().any(|host| host.strip_prefix('*').map_or(host == name, |suffix| name.ends_with(suffix)))
        };
        let mut lookups: FuturesUnordered<BoxFuture<'_, bool>> = FuturesUnordered::new();
        lookups.push(Box::pin(async { (self.reverse_lookup)(address).await.iter().any(is_covered) }));
        if let Ok(Some(true)) = time::timeout(REVERSE_LOOKUP_LEAD, lookups.next()).await {
            return true;
        }
        for host in hosts.iter().filter(|host| !host.starts_with('*')) {
            lookups.push(Box::pin(has_address(host, address)));
        }
        lookups.any(async |has_passed| has_passed).await
    }
}

async fn has_address(host: &str, address: IpAddr) -> bool {
    let found = dns::lookup(host, 0).await;
    found.is_ok_and(|found| found.iter().any(|found| found.ip().to_canonical() == address))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLOW: Duration = Duration::from_secs(8);
    const SLOW_DNS: ReverseLookup = |_| {
        Box::pin(async {
            time::sleep(SLOW).await;
            vec!["m1.etcd.test".to_owned()]
        })
    };
    const DEAD_DNS: ReverseLookup = |_| Box::pin(async { Vec::new() });

    fn claim(last_byte: u8) -> Claim {
        ([10, 0, 0, last_byte].into(), vec!["*.etcd.test".to_owned()])
    }

    #[tokio::test(start_paused = true)]
    async fn a_check_that_outlasts_its_handshake_lets_the_next_one_pass() {
        let check = AddressCheck::new(SLOW_DNS);
        let began = Instant::now();
        assert!(time::timeout(SLOW / 2, check.allows_names(claim(1))).await.is_err());
        assert!(check.allows_names(claim(1)).await);
        assert_eq!(began.elapsed(), SLOW, "the second handshake waits for the first check");
        // The background checks keep the result valid.
        for _ in 0..200 {
            time::sleep(SLOW).await;
            assert_eq!(time::timeout(Duration::ZERO, check.allows_names(claim(1))).await, Ok(true));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn without_dns_a_passed_check_holds_for_a_while_and_only_for_its_address() {
        let check = AddressCheck::new(SLOW_DNS);
        assert!(check.allows_names(claim(1)).await);
        let check = AddressCheck { reverse_lookup: DEAD_DNS, ..check };
        time::sleep(VALID_FOR / 2).await;
        assert!(check.allows_names(claim(1)).await && !check.allows_names(claim(2)).await);
        time::sleep(VALID_FOR / 2).await;
        assert!(!check.allows_names(claim(1)).await);
    }
}
