//! The gateway's advertised URLs, and their registration in the upstream.

use std::time;

use forebay_gateway::Registration;

use super::settings::{GatewaySettings, MEMBER_LIST_GATEWAY};
use crate::flags::{Problem, go, url::Url};

/// Returns the URLs that the member list contains instead of the members' own. Empty if they are unknown or not wanted.
pub(super) fn own_urls(s: &GatewaySettings) -> Vec<Url> {
    if s.member_list == MEMBER_LIST_GATEWAY { reachable_urls(s) } else { Vec::new() }
}

fn reachable_urls(s: &GatewaySettings) -> Vec<Url> {
    let is_reachable = |url: &Url| {
        url.port().is_some_and(|port| port != 0) && !matches!(url.host(), None | Some("" | "0.0.0.0" | "::"))
    };
    match (&s.advertise_client_urls[..], &s.listen_client_urls[..]) {
        ([], [only]) if is_reachable(only) => vec![only.clone()],
        (given, _) => given.to_vec(),
    }
}

/// Returns the registration, if the flags ask for one.
pub(super) fn registration(s: &GatewaySettings) -> Result<Option<Registration>, Problem> {
    let own_urls = &reachable_urls(s)[..];
    let ttl = u64::try_from(s.resolver_ttl).unwrap_or(0);
    if s.resolver_prefix.is_empty() != (ttl == 0) {
        let (flag, given) = match ttl {
            0 => ("resolver-ttl", s.resolver_ttl.to_string()),
            _ => ("resolver-prefix", go::quote("")),
        };
        return Err(Problem::new(format!("invalid {flag} {given}"))
            .hint("give both: --resolver-prefix=PREFIX --resolver-ttl=SECONDS"));
    }
    if ttl == 0 {
        return Ok(None);
    }
    let address = match (&s.registered_address[..], own_urls) {
        ("", []) => {
            return Err(Problem::new(
                "--resolver-prefix registers the gateway's client URL, but that URL is not known",
            )
            .hint("set --advertise-client-urls"));
        }
        // Clients with etcd's name resolver need an address without a scheme.
        ("", [first, ..]) => first.as_str().trim_start_matches("https://").trim_start_matches("http://").to_owned(),
        (address, _) => address.to_owned(),
    };
    // A proxy in front of the gateway may add TLS, or remove it.
    let is_tls = own_urls.first().map_or_else(|| s.listen_client_urls.iter().any(Url::is_tls), Url::is_tls);
    let scheme = if is_tls { "https" } else { "http" };
    let prefix = format!("{}{}", s.namespace, s.resolver_prefix);
    Ok(Some(Registration { prefix, address, scheme, ttl: time::Duration::from_secs(ttl) }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(listen: &str, advertise: &str) -> GatewaySettings {
        let urls = |text: &str| if text.is_empty() { Vec::new() } else { Url::parse_list(text).expect("URLs") };
        GatewaySettings {
            listen_client_urls: urls(listen),
            advertise_client_urls: urls(advertise),
            ..GatewaySettings::default()
        }
    }

    #[test]
    fn the_member_list_has_the_gateways_own_url_where_it_is_known() {
        for (listen, advertise, advertised) in [
            ("http://10.0.0.1:2379", "", "http://10.0.0.1:2379"),
            ("http://10.0.0.1:2379", "https://front:1", "https://front:1"),
            ("http://0.0.0.0:2379", "https://front:1,https://front:2", "https://front:1,https://front:2"),
            ("http://0.0.0.0:2379", "", ""),
            ("http://[::]:2379", "", ""),
            ("http://127.0.0.1:0", "", ""),
            ("unix:///run/gateway", "", ""),
            ("http://10.0.0.1:2379,http://127.0.0.1:2379", "", ""),
        ] {
            let urls = own_urls(&settings(listen, advertise));
            assert_eq!(urls.iter().map(Url::as_str).collect::<Vec<_>>().join(","), advertised, "{listen} {advertise}");
        }
        let off =
            GatewaySettings { member_list: "members".to_owned(), ..settings("http://10.0.0.1:2379", "http://front:1") };
        assert_eq!(own_urls(&off), []);
    }

    #[test]
    fn a_registration_has_the_scheme_of_the_advertised_url() {
        let s = settings("http://10.0.0.1:2379", "https://front:1");
        let s = GatewaySettings { resolver_prefix: "proxies".to_owned(), resolver_ttl: 60, ..s };
        assert_eq!(registration(&s).expect("accepted").expect("wanted").scheme, "https");
    }

    #[test]
    fn a_registration_has_an_address_and_needs_a_prefix_and_a_ttl() {
        let with = |prefix: &str, resolver_ttl| {
            let s = settings("http://10.0.0.1:2379", "");
            let s =
                GatewaySettings { resolver_prefix: prefix.to_owned(), resolver_ttl, namespace: "ns/".to_owned(), ..s };
            registration(&s).map_err(|problem| problem.text)
        };
        let registration = with("proxies", 60).expect("accepted").expect("wanted");
        assert_eq!((&registration.prefix[..], &registration.address[..]), ("ns/proxies", "10.0.0.1:2379"));
        assert_eq!(with("", 0), Ok(None));
        assert_eq!(with("proxies", 0), Err("invalid resolver-ttl 0".to_owned()));
        assert_eq!(with("proxies", -1), Err("invalid resolver-ttl -1".to_owned()));
        assert_eq!(with("", 60), Err("invalid resolver-prefix \"\"".to_owned()));
    }
}
