//! Lookups against servers in this process.

use std::{
    assert_matches,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use simple_dns::{Name, rdata::RData};

use super::{
    test_server::{Reply, resolver, serving, start},
    *,
};

const IPV4: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 7);
const IPV6: Ipv6Addr = Ipv6Addr::LOCALHOST;

impl Resolver {
    async fn ips(&self, name: &str) -> Result<Vec<IpAddr>, Error> {
        Ok(self.addresses(name).await?.iter().map(SocketAddr::ip).collect())
    }
}

/// A zone whose names say what is wrong with them.
fn zone(name: &str, kind: TYPE) -> Reply {
    match (name, kind) {
        ("only6.test" | "both.test", TYPE::AAAA) => Reply::Records(vec![RData::AAAA(IPV6.into())]),
        ("only6.test", _) => Reply::Records(Vec::new()),
        ("fails6.test", TYPE::AAAA) => Reply::Error(RCODE::ServerFailure),
        ("drops6.test" | "missing.drops6.test", TYPE::AAAA) => Reply::Silence,
        ("both.test" | "fails6.test" | "drops6.test" | "etcd.ns.svc", TYPE::A) => {
            let alias = RData::CNAME(Name::new_unchecked("other.test").into());
            Reply::Records(vec![alias, RData::A(IPV4.into())])
        }
        _ if name.ends_with(".empty") => Reply::Records(Vec::new()),
        _ if name.ends_with(".broken") => Reply::Error(RCODE::ServerFailure),
        _ => Reply::Error(RCODE::NameError),
    }
}

#[tokio::test]
async fn one_kind_of_address_is_enough() {
    let dns = resolver(&[start(Duration::ZERO, zone).await], "options timeout:30");
    let began = Instant::now();
    for name in ["etcd.ns.svc", "fails6.test", "drops6.test"] {
        assert_eq!(dns.ips(name).await.unwrap(), [IPV4], "{name}");
    }
    assert_matches!(dns.ips("missing.drops6.test").await, Err(Error::NoSuchName));
    assert!(began.elapsed() < dns.config.timeout, "a dropped query for IPv6 is not waited for");
    assert_eq!(dns.ips("only6.test").await.unwrap(), [IPV6]);
    let mut both = dns.ips("both.test").await.unwrap();
    both.sort();
    assert_eq!(both, [IpAddr::from(IPV4), IPV6.into()]);
}

#[tokio::test]
async fn the_search_goes_on_after_a_domain_that_is_empty_or_broken() {
    let server = start(Duration::ZERO, zone).await;
    for ndots in [1, 5] {
        let dns = resolver(&[server], &format!("search empty broken svc\noptions ndots:{ndots}"));
        assert_eq!(dns.ips("etcd.ns").await.unwrap(), [IPV4]);
        assert_matches!(dns.ips("etcd.ns.").await, Err(Error::NoSuchName));
        assert_matches!(dns.ips("missing").await, Err(Error::Refused(RCODE::ServerFailure)));
    }
}

#[tokio::test]
async fn a_later_server_counts_only_if_the_earlier_ones_fail() {
    let knowing = start(Duration::from_millis(300), zone).await;
    let ignorant = start(Duration::ZERO, |_: &str, _| Reply::Error(RCODE::NameError)).await;
    let refusing = start(Duration::ZERO, |_: &str, _| Reply::Error(RCODE::Refused)).await;
    let silent = start(Duration::ZERO, |_: &str, _| Reply::Silence).await;
    for servers in [&[knowing, ignorant][..], &[silent, refusing, knowing]] {
        let (dns, began) = (resolver(servers, "options timeout:30"), Instant::now());
        assert_eq!(dns.ips("etcd.ns.svc").await.unwrap(), [IPV4]);
        assert!(began.elapsed() < dns.config.timeout);
    }
}

#[tokio::test]
async fn a_server_that_is_down_delays_only_the_first_query() {
    // If each domain had to wait for the first server, the search would run out of time.
    for settings in ["search a b c d e f g svc\noptions ndots:5", "search a b c svc\noptions ndots:5 timeout:1"] {
        let servers = [start(Duration::ZERO, |_: &str, _| Reply::Silence).await, start(Duration::ZERO, zone).await];
        assert_eq!(resolver(&servers, settings).ips("etcd.ns").await.unwrap(), [IPV4], "{settings}");
    }
}

#[tokio::test]
async fn a_server_that_hangs_for_one_domain_is_asked_for_the_next() {
    let hanging = |name: &str, kind| if name.ends_with(".a") { Reply::Silence } else { zone(name, kind) };
    let ignorant = start(Duration::ZERO, |_: &str, _| Reply::Error(RCODE::NameError)).await;
    let dns = resolver(&[start(Duration::ZERO, hanging).await, ignorant], "search a svc\noptions ndots:5");
    assert_eq!(dns.ips("etcd.ns").await.unwrap(), [IPV4]);
}

#[tokio::test]
async fn a_lost_query_is_repeated_until_the_time_is_over() {
    let has_lost = Arc::new(AtomicBool::new(false));
    let lossy = move |name: &str, kind| match name {
        "etcd.ns.svc" if kind != TYPE::A || has_lost.swap(true, Ordering::Relaxed) => zone(name, kind),
        _ => Reply::Silence,
    };
    let dns = resolver(&[start(Duration::ZERO, lossy).await], "search a b c d e f g h\noptions timeout:2");
    let began = Instant::now();
    let (repeated, silent) = tokio::join!(dns.ips("etcd.ns.svc"), dns.ips("silent"));
    assert_eq!(repeated.unwrap(), [IPV4]);
    assert_matches!(silent, Err(Error::Io(error)) if error.kind() == io::ErrorKind::TimedOut);
    assert!(began.elapsed() < 7 * dns.config.timeout, "the search ends before each domain has had its time");
}

#[tokio::test]
async fn the_hosts_file_comes_first_and_localhost_needs_none() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, b"# caf\xe9\n127.0.0.9 Both.Test").unwrap();
    let dns = Resolver { hosts_path: file.path().into(), ..resolver(&[start(Duration::ZERO, zone).await], "") };
    assert_eq!(dns.ips("both.test.").await.unwrap(), [Ipv4Addr::new(127, 0, 0, 9)]);
    assert!(dns.ips("LOCALHOST").await.unwrap().contains(&Ipv4Addr::LOCALHOST.into()));
}

#[tokio::test]
async fn an_ip_address_needs_no_server() {
    for (authority, address) in [("127.1:7", "127.0.0.1:7"), ("[fe80::1%lo]:7", "[fe80::1%1]:7")] {
        assert_eq!(lookup_authority(authority).await.unwrap(), [address.parse().unwrap()]);
    }
    assert_eq!(lookup_authority("no-port").await.unwrap_err().kind(), io::ErrorKind::InvalidInput);
}

#[tokio::test]
async fn an_address_has_all_names_of_its_ptr_records() {
    const NAMES: [&str; 2] = ["192-0-2-7.client.ns.svc", "etcd-0.etcd.ns.svc"];
    let reply = |name: &str, kind| {
        assert_eq!((name, kind), ("7.2.0.192.in-addr.arpa", TYPE::PTR));
        Reply::Records(NAMES.map(|name| RData::PTR(Name::new_unchecked(name).into())).into())
    };
    assert_eq!(resolver(&[start(Duration::ZERO, reply).await], "").names([192, 0, 2, 7].into()).await, NAMES);
}

#[tokio::test]
async fn a_short_name_of_a_service_is_found_under_a_search_domain() {
    let dns = resolver(&serving(&[("_a._tcp.x.svc", &[("h.x", 7)])]).await.config.servers, "search ns.svc svc");
    assert_eq!(dns.srv("_a._tcp.x").await.unwrap()[0].port, 7);
    assert_matches!(dns.srv("_b._tcp.x").await, Err(Error::NoSuchName));
}

#[tokio::test]
async fn records_come_in_order_and_long_answers_by_tcp() {
    const MANY: &[(&str, u16)] = &[("d.x", 4), ("b.x", 2), ("a.x", 1), ("c.x", 3)];
    let dns = serving(&[("_a._tcp.x", &[("h.x", 7)]), ("_b._tcp.x", MANY)]).await;
    assert_eq!(dns.srv("_a._tcp.x").await.unwrap(), [Srv { priority: 1, host: "h.x".into(), port: 7, weight: 9 }]);
    let found = dns.srv("_b._tcp.x").await.unwrap();
    assert_eq!(found.iter().map(|srv| srv.port).collect::<Vec<_>>(), [1, 2, 3, 4]);
    assert_matches!(dns.srv("_c._tcp.x").await, Err(Error::NoSuchName));
    assert_matches!(dns.srv("a..b").await, Err(Error::Name(_)));
}

#[tokio::test]
async fn a_name_with_a_final_dot_is_found_in_the_systems_hosts() {
    let found = lookup("localhost.", 7).await.unwrap();
    assert!(found.contains(&([127, 0, 0, 1], 7).into()), "{found:?}");
}
