//! Addresses of endpoints, in the form that etcdctl accepts.

use std::{fmt, io, net::SocketAddr, path::PathBuf, str::FromStr};

use http::uri::{Authority, Scheme};

/// The address of one endpoint.
#[derive(Clone, Debug, Eq)]
pub struct Address {
    /// `http` or `https`.
    pub scheme: Scheme,
    /// Host and port. For a Unix socket this is its file name, for which etcd's clients verify the certificate.
    pub authority: Authority,
    /// The path of a Unix socket; `None` for TCP.
    pub socket: Option<PathBuf>,
    /// True if the host is looked up as if it had a final dot. Comparisons ignore this.
    is_absolute: bool,
}

impl PartialEq for Address {
    fn eq(&self, other: &Address) -> bool {
        (&self.scheme, &self.authority, &self.socket) == (&other.scheme, &other.authority, &other.socket)
    }
}

/// Reason why a list of endpoints is not valid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    /// The list is empty.
    #[error("no endpoints given; name at least one, such as http://127.0.0.1:2379")]
    Empty,
    /// The list has more than [`Address::MAX`] endpoints.
    #[error("{0} endpoints given; at most {max} are supported", max = Address::MAX)]
    TooMany(usize),
    /// An endpoint is not a URL with a host or the path of a socket.
    #[error("endpoint {0:?} is not of the form http://host:port or unix://path")]
    Malformed(String),
    /// An endpoint has an unknown scheme.
    #[error("endpoint {0:?}: scheme {1:?} is not supported; use http, https, unix or unixs")]
    Scheme(String, String),
    /// An endpoint is listed twice.
    #[error("endpoint {0:?} is given twice")]
    Duplicate(String),
}

impl Address {
    /// Maximum number of endpoints in one pool.
    pub const MAX: usize = 64;

    /// Parses a comma-separated list such as `http://a:2379,b:2379`. The default scheme is `http`, the default port
    /// 2379.
    pub fn list(text: &str) -> Result<Vec<Address>, AddressError> {
        let mut addresses: Vec<Address> = Vec::new();
        for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
            let address: Address = part.parse()?;
            if addresses.contains(&address) {
                return Err(AddressError::Duplicate(part.to_owned()));
            }
            addresses.push(address);
        }
        match addresses.len() {
            0 => Err(AddressError::Empty),
            count if count > Address::MAX => Err(AddressError::TooMany(count)),
            _ => Ok(addresses),
        }
    }

    /// Keeps the host's final dot only for lookups. The address then equals the URL that its member advertises.
    #[must_use]
    pub fn hide_final_dot(self) -> Address {
        let relative = self.authority.as_str().rsplit_once(".:").map(|(host, port)| format!("{host}:{port}").parse());
        match relative {
            Some(Ok(authority)) => Address { authority, is_absolute: true, ..self },
            _ => self,
        }
    }

    /// Returns host and port in the form for the resolver. A URL has brackets around an IPv6 address, and escapes the
    /// percent sign before its zone.
    fn host_and_port(&self) -> (String, u16) {
        let host = self.authority.host().trim_matches(['[', ']']).replacen("%25", "%", 1);
        (if self.is_absolute { host + "." } else { host }, self.authority.port_u16().unwrap_or_default())
    }

    /// Returns the IP addresses of the host.
    pub async fn lookup(&self) -> io::Result<Vec<SocketAddr>> {
        let (host, port) = self.host_and_port();
        forebay_edge::dns::lookup(&host, port).await
    }

    /// Makes the address of a Unix socket from the text after `unix:` or `unixs:`. Returns `None` if it has no path.
    fn of_socket(scheme: Scheme, text: &str) -> Option<Address> {
        let socket = PathBuf::from(text.trim_prefix("//"));
        let authority = socket.file_name()?.to_string_lossy().parse().unwrap_or(Authority::from_static("localhost"));
        Some(Address { scheme, authority, socket: Some(socket), is_absolute: false })
    }
}

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Address, AddressError> {
        let malformed = || AddressError::Malformed(text.to_owned());
        match text.split_once(':') {
            Some(("unix", path)) => return Address::of_socket(Scheme::HTTP, path).ok_or_else(malformed),
            Some(("unixs", path)) => return Address::of_socket(Scheme::HTTPS, path).ok_or_else(malformed),
            _ => {}
        }
        let (scheme, rest) = text.split_once("://").unwrap_or(("http", text));
        let scheme = match scheme {
            "http" => Scheme::HTTP,
            "https" => Scheme::HTTPS,
            other => return Err(AddressError::Scheme(text.to_owned(), other.to_owned())),
        };
        let authority: Authority = rest.trim_suffix('/').parse().map_err(|_| malformed())?;
        let has_user = authority.as_str().contains('@');
        let port = authority.as_str().strip_prefix(authority.host()).unwrap_or_default();
        if authority.host().is_empty() || has_user || (!port.is_empty() && authority.port_u16().is_none()) {
            return Err(malformed());
        }
        let authority = match authority.port_u16() {
            Some(_) => authority,
            None => format!("{}:2379", authority.host()).parse().map_err(|_| malformed())?,
        };
        Ok(Address { scheme, authority, socket: None, is_absolute: false })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.socket {
            None => write!(f, "{}://{}", self.scheme, self.authority),
            Some(path) if self.scheme == Scheme::HTTP => write!(f, "unix://{}", path.display()),
            Some(path) => write!(f, "unixs://{}", path.display()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_resolver_gets_an_ipv6_address_with_its_zone() {
        let address: Address = "http://[fe80::1%25eth0]".parse().unwrap();
        assert_eq!(address.host_and_port(), ("fe80::1%eth0".to_owned(), 2379));
    }

    #[test]
    fn only_the_resolver_sees_a_hidden_final_dot() {
        let [address, advertised] = ["a.example.:1", "a.example:1"].map(|text| text.parse::<Address>().unwrap());
        let address = address.hide_final_dot();
        assert_eq!((&address, address.to_string()), (&advertised, advertised.to_string()));
        assert_eq!(address.host_and_port().0, "a.example.");
        assert_eq!(advertised.hide_final_dot().host_and_port().0, "a.example");
    }

    #[test]
    fn endpoints_are_read_as_etcdctl_writes_them() {
        let list = |text| Address::list(text).map(|list| list.iter().map(Address::to_string).collect::<Vec<_>>());
        assert_eq!(list("127.0.0.1:2379").unwrap(), ["http://127.0.0.1:2379"]);
        assert_eq!(list("http://a:2379,b:1, c").unwrap(), ["http://a:2379", "http://b:1", "http://c:2379"]);
        assert_eq!(list("http://[::1]:2379/").unwrap(), ["http://[::1]:2379"]);
        assert_eq!(list(" ,"), Err(AddressError::Empty));
        assert_eq!(list("a,http://a:2379"), Err(AddressError::Duplicate("http://a:2379".into())));
        assert_eq!(list("https://a:1,a:1").unwrap(), ["https://a:1", "http://a:1"]);
        assert_eq!(list("ftp://a:1"), Err(AddressError::Scheme("ftp://a:1".into(), "ftp".into())));
        for bad in ["http://", "a:b", "a:99999", "u@a:1", "http://a/path", "a b", "unix://", "unixs:/"] {
            assert_eq!(list(bad), Err(AddressError::Malformed(bad.into())), "{bad}");
        }
    }

    #[test]
    fn the_host_of_a_socket_is_its_file_name() {
        for (text, path, host, shown) in [
            ("unix:///run/etcd.sock", "/run/etcd.sock", "etcd.sock", "unix:///run/etcd.sock"),
            ("unix:/run/my socket", "/run/my socket", "localhost", "unix:///run/my socket"),
            ("unixs://etcd:2379", "etcd:2379", "etcd", "unixs://etcd:2379"),
        ] {
            let address: Address = text.parse().unwrap();
            assert_eq!((&address.socket, address.authority.host()), (&Some(path.into()), host));
            assert_eq!((address.to_string(), shown.parse()), (shown.to_owned(), Ok(address)));
        }
    }
}
