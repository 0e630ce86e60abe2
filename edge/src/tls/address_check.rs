//! Checks that a member's certificate is valid for the address from which it connects, as etcd's members do.
//!
//! The check needs DNS unless the certificate lists the address. Members open connections all the time, for example to
//! forward lease renewals. So a passed check is remembered, and a short outage of DNS does not cut them off.

use std::{collections::HashMap, net::IpAddr, sync::Arc, time::Duration};

use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use tokio::time::{self, Instant};
use webpki::EndEntityCert;

use super::{identity::is_valid_for_name, x509::Certificate};

/// How long a passed check is used, and after which time it is repeated in the background.
const VALID_FOR: Duration = Duration::from_secs(600);
const REPEAT_AFTER: Duration = Duration::from_secs(30);
/// How long the reverse lookup runs alone. It usually decides, and a certificate may have a dozen names to look up.
const REVERSE_LOOKUP_LEAD: Duration = Duration::from_millis(500);

/// Returns the names of an address.
pub type ReverseLookup = fn(IpAddr) -> BoxFuture<'static, Vec<String>>;

/// Checks certificates against addresses. Clones share the results.
#[derive(Clone)]
pub(super) struct AddressCheck {
    reverse_lookup: ReverseLookup,
    /// By address and host names of the certificate.
    passed: Arc<Mutex<HashMap<Claim, PassedCheck>>>,
}

/// An address, and the host names of which one must belong to it.
type Claim = (IpAddr, Vec<String>);

struct PassedCheck {
    at: Instant,
    repeat_at: Instant,
}

impl AddressCheck {
    pub(super) fn new(reverse_lookup: ReverseLookup) -> AddressCheck {
        AddressCheck { reverse_lookup, passed: Arc::default() }
    }

    /// Returns true if the certificate is valid for the address. A certificate without host names and addresses is valid
    /// for every address.
    pub(super) async fn allows(&self, certificate: &CertificateDer<'_>, address: IpAddr) -> bool {
        // An IPv4 client can appear with an IPv6 address that contains its IPv4 address.
        let address = address.to_canonical();
        if Certificate::read(certificate).is_some_and(|read| !read.has_names())
            || is_valid_for_name(certificate, &address.to_string())
        {
            return true;
        }
        let Ok(certificate) = EndEntityCert::try_from(certificate) else { return false };
        self.allows_names((address, certificate.valid_dns_names().map(str::to_owned).collect())).await
    }

    async fn allows_names(&self, claim: Claim) -> bool {
        let now = Instant::now();
        if let Some(passed) = self.passed.lock().get_mut(&claim).filter(|passed| now < passed.at + VALID_FOR) {
            if now >= passed.repeat_at {
                passed.repeat_at = now + REPEAT_AFTER;
                tokio::spawn(self.clone().check(claim));
            }
            return true;
        }
        // If DNS takes longer than the handshake may, the task goes on, and the member's next attempt passes.
        !claim.1.is_empty() && tokio::spawn(self.clone().check(claim)).await.unwrap_or(false)
    }

    /// Asks DNS, and remembers a passed check.
    async fn check(self, claim: Claim) -> bool {
        let has_passed = self.ask_dns(claim.0, &claim.1).await;
        if has_passed {
            let (mut passed, now) = (self.passed.lock(), Instant::now());
            passed.retain(|_, passed| now < passed.at + VALID_FOR);
            passed.insert(claim, PassedCheck { at: now, repeat_at: now + REPEAT_AFTER });
        }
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
    let found = tokio::net::lookup_host((host, 0)).await;
    found.is_ok_and(|mut found| found.any(|found| found.ip().to_canonical() == address))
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
        assert!(time::timeout(SLOW / 2, check.allows_names(claim(1))).await.is_err());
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
