//! Finds a cluster by DNS. SRV records of etcd's service names contain the members' hosts and ports.

pub mod service;

use std::net::{IpAddr, SocketAddr};

use anyhow::bail;
use forebay_edge::dns::{Resolver, Srv, lookup};

use crate::flags::url::Url;

/// The DNS names under which a cluster is found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Discovery {
    /// The domain of the SRV records.
    pub domain: String,
    /// The suffix of the service names, after a hyphen; `None` for no suffix.
    pub service_name: Option<String>,
}

impl Discovery {
    /// Creates a discovery from the flags' values. Returns `None` if the domain is empty.
    pub fn new(domain: String, service_name: String) -> Option<Discovery> {
        let service_name = Some(service_name).filter(|name| !name.is_empty());
        Some(Discovery { domain, service_name }).filter(|discovery| !discovery.domain.is_empty())
    }

    fn name(&self, service: &str) -> String {
        let suffix = self.service_name.as_ref().map(|name| format!("-{name}")).unwrap_or_default();
        format!("_{service}{suffix}._tcp.{}", self.domain)
    }

    /// Returns the client endpoints, those with TLS first.
    pub async fn endpoints(&self, dns: &Resolver) -> anyhow::Result<Vec<String>> {
        Ok(self.ranked_endpoints(dns).await?.into_iter().map(|(_, url)| url).collect())
    }

    /// Like [`Discovery::endpoints`], each with its record.
    pub async fn ranked_endpoints(&self, dns: &Resolver) -> anyhow::Result<Vec<(Srv, String)>> {
        let found = self.both(dns, [("https", "etcd-client-ssl"), ("http", "etcd-client")]).await?;
        let ranked = |(scheme, records): (&'static str, Vec<Srv>)| {
            records.into_iter().map(move |record| (record.clone(), client_url(&record, scheme)))
        };
        Ok(found.into_iter().flat_map(ranked).collect())
    }

    /// Returns the cluster's members with their peer URLs. The member that has one of the peer URLs `own` is this one,
    /// and is called `name`. SRV records contain no member names, so the other members are numbered.
    pub async fn cluster(&self, dns: &Resolver, name: &str, own: &[Url]) -> anyhow::Result<Vec<(String, Vec<Url>)>> {
        let found = self.both(dns, [("https", "etcd-server-ssl"), ("http", "etcd-server")]).await?;
        let mut members: Vec<(String, Vec<Url>)> = Vec::new();
        for (scheme, records) in found {
            let mut others = 0;
            for record in records {
                let url = Url::parse(&peer_url(&record, scheme)).map_err(anyhow::Error::msg)?;
                let called = match classify(&url, own).await {
                    PeerRecord::Own => name.to_owned(),
                    PeerRecord::OwnWithOtherScheme => {
                        tracing::warn!(%url, "ignoring an SRV record with this member's address and another scheme");
                        continue;
                    }
                    record => {
                        // etcd leaves this host out, which splits a new cluster if the address only comes late.
                        if record == PeerRecord::Unresolved {
                            tracing::warn!(%url, "the host of an SRV record has no address; a new cluster counts it");
                        }
                        others += 1;
                        (others - 1).to_string()
                    }
                };
                match members.iter_mut().find(|(known, _)| *known == called) {
                    Some((_, urls)) => urls.push(url),
                    None => members.push((called, vec![url])),
                }
            }
        }
        if !members.iter().any(|(called, _)| called == name) {
            bail!(
                "cannot find local etcd member {name:?} in SRV records of {}: none names a host and port of \
                 --initial-advertise-peer-urls",
                self.domain
            );
        }
        members.iter_mut().for_each(|(_, urls)| urls.sort());
        Ok(members)
    }

    /// Looks up two service names. One of them may have no records.
    async fn both<'s>(
        &self,
        dns: &Resolver,
        services: [(&'s str, &str); 2],
    ) -> anyhow::Result<Vec<(&'s str, Vec<Srv>)>> {
        let mut found = Vec::new();
        let mut failures = Vec::new();
        for (scheme, service) in services {
            let name = self.name(service);
            match dns.srv(&name).await {
                Ok(records) => found.push((scheme, records)),
                Err(error) => failures.push(format!("cannot look up {name}: {error}")),
            }
        }
        if found.is_empty() {
            bail!("cannot find a cluster by DNS: {}", failures.join("; "));
        }
        Ok(found)
    }
}

/// The URL of a member for its peers. As in etcd, the host has no final dot, because the member's ID depends on it.
fn peer_url(record: &Srv, scheme: &str) -> String {
    format!("{scheme}://{}:{}", record.host, record.port)
}

/// The URL of a member for clients. A name with a domain ends in a dot, so that the search list cannot turn it into
/// the name of another host.
fn client_url(Srv { host, port, .. }: &Srv, scheme: &str) -> String {
    let root = if host.contains('.') && host.parse::<IpAddr>().is_err() { "." } else { "" };
    format!("{scheme}://{host}{root}:{port}")
}

/// The meaning of an SRV record for this member.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PeerRecord {
    Own,
    OwnWithOtherScheme,
    Other,
    Unresolved,
}

/// Compares a record's URL with the URLs `own` by their addresses, because they may be written differently.
async fn classify(url: &Url, own: &[Url]) -> PeerRecord {
    let addresses = addresses(url).await;
    let mut record = if addresses.is_empty() { PeerRecord::Unresolved } else { PeerRecord::Other };
    for own in own {
        if own == url || self::addresses(own).await.iter().any(|address| addresses.contains(address)) {
            if own.scheme() == url.scheme() {
                return PeerRecord::Own;
            }
            record = PeerRecord::OwnWithOtherScheme;
        }
    }
    record
}

async fn addresses(url: &Url) -> Vec<SocketAddr> {
    match (url.host(), url.port()) {
        (Some(host), Some(port)) => lookup(host, port).await.unwrap_or_default(),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use forebay_edge::dns::test_server::serving;

    use super::*;

    fn under(domain: &str, service_name: Option<&str>) -> Discovery {
        Discovery { domain: domain.to_owned(), service_name: service_name.map(str::to_owned) }
    }

    #[tokio::test]
    async fn endpoints_are_those_of_both_services_and_one_may_be_missing() {
        let dns = serving(&[
            ("_etcd-client-ssl._tcp.example.com", &[("a.example.com", 2379), ("b.example.com", 2379)]),
            ("_etcd-client._tcp.example.com", &[("c.example.com", 1)]),
            ("_etcd-client-blue._tcp.example.com", &[("d.example.com", 2)]),
            ("_etcd-client-short._tcp.example.com", &[("e", 3), ("10.0.0.1", 4)]),
        ])
        .await;
        assert_eq!(
            under("example.com", None).endpoints(&dns).await.unwrap(),
            ["https://a.example.com.:2379", "https://b.example.com.:2379", "http://c.example.com.:1"]
        );
        let blue = under("example.com", Some("blue"));
        assert_eq!(blue.endpoints(&dns).await.unwrap(), ["http://d.example.com.:2"]);
        let short = under("example.com", Some("short"));
        assert_eq!(short.endpoints(&dns).await.unwrap(), ["http://10.0.0.1:4", "http://e:3"]);
        let error = format!("{:#}", under("example.org", None).endpoints(&dns).await.unwrap_err());
        for service in ["etcd-client", "etcd-client-ssl"] {
            assert!(error.contains(&format!("cannot look up _{service}._tcp.example.org: no such name")), "{error}");
        }
    }

    #[tokio::test]
    async fn the_own_address_with_another_scheme_is_no_other_member() {
        const RECORDS: &[(&str, u16)] = &[("127.0.0.1", 2380), ("10.0.0.3", 2380)];
        let dns = serving(&[
            ("_etcd-server._tcp.example.com", RECORDS),
            ("_etcd-server-ssl._tcp.example.com", &[("127.0.0.1", 2380)]),
        ])
        .await;
        let own = [Url::parse("http://127.0.0.1:2380").unwrap()];
        let cluster = under("example.com", None).cluster(&dns, "m1", &own).await.unwrap();
        let urls: Vec<&str> = cluster.iter().flat_map(|(_, urls)| urls).map(Url::as_str).collect();
        assert_eq!(urls, ["http://10.0.0.3:2380", "http://127.0.0.1:2380"]);
    }

    #[tokio::test]
    async fn this_member_keeps_its_name_and_the_others_are_numbered() {
        const RECORDS: &[(&str, u16)] = &[("10.0.0.1", 2380), ("localhost", 2380), ("10.0.0.3", 2380)];
        let dns = serving(&[("_etcd-server._tcp.example.com", RECORDS)]).await;
        let own = [Url::parse("http://127.0.0.1:2380").unwrap()];
        let discovery = under("example.com", None);
        let cluster = discovery.cluster(&dns, "m2", &own).await.unwrap();
        let shown: Vec<(&str, &str)> = cluster.iter().map(|(name, urls)| (&name[..], urls[0].as_str())).collect();
        assert_eq!(
            shown,
            [("0", "http://10.0.0.1:2380"), ("1", "http://10.0.0.3:2380"), ("m2", "http://localhost:2380")]
        );
        let elsewhere = [Url::parse("http://127.0.0.1:99").unwrap()];
        let error = discovery.cluster(&dns, "m2", &elsewhere).await.unwrap_err().to_string();
        assert!(error.starts_with("cannot find local etcd member \"m2\" in SRV records of example.com"), "{error}");
    }
}
