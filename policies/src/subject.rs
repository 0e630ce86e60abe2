//! The patterns by which a policy names clients, such as `CN=kube-*` or `ip=10.0.0.0/8`.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr},
    str::FromStr,
    sync::Arc,
};

use forebay_proto::suggest;

use crate::client::{Client, ClientName};

/// The listener name that exempts a client from the limits of every policy.
pub const ADMIN_LISTENER: &str = "admin";

/// A pattern for clients: an attribute and its value, or `*` for all clients.
///
/// ```
/// use forebay_policies::{Client, Subject};
/// let subject: Subject = "CN=kube-*".parse().unwrap();
/// let client = Client { common_name: Some("kube-apiserver".into()), ..Client::default() };
/// assert!(subject.matches(&client) && !subject.matches(&Client::default()));
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Subject {
    Everybody,
    CommonName(TextPattern),
    User(TextPattern),
    Metadata(TextPattern),
    Agent(TextPattern),
    Listener(TextPattern),
    Ip(Network),
}

/// A text that must match completely, by its beginning, or as an address in a network.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum TextPattern {
    Exactly(String),
    StartsWith(String),
    /// Only for metadata, in which proxies pass addresses on.
    InNetwork(Network),
}

impl TextPattern {
    fn matches(&self, text: Option<&Arc<str>>) -> bool {
        text.is_some_and(|text| self.matches_text(text))
    }

    pub(crate) fn matches_text(&self, text: &str) -> bool {
        match self {
            TextPattern::Exactly(own) => own == text,
            TextPattern::StartsWith(own) => text.starts_with(own.as_str()),
            TextPattern::InNetwork(own) => match text.parse() {
                Ok(address) => own.contains(address),
                // A client's name may itself look like a network.
                Err(_) => text.parse() == Ok(*own),
            },
        }
    }
}

impl Subject {
    /// Returns true if the pattern matches the client.
    pub fn matches(&self, client: &Client) -> bool {
        match self {
            Subject::Everybody => true,
            Subject::CommonName(text) => text.matches(client.common_name.as_ref()),
            Subject::User(text) => text.matches(client.user.as_ref()),
            Subject::Metadata(text) => client.metadata.as_deref().is_some_and(|name| {
                // Reports show a forwarded IPv4 address without the prefix that maps it to IPv6.
                text.matches_text(name)
                    || name
                        .strip_prefix("::ffff:")
                        .is_some_and(|ipv4| ipv4.parse::<Ipv4Addr>().is_ok() && text.matches_text(ipv4))
            }),
            Subject::Agent(text) => text.matches(client.agent.as_ref()),
            Subject::Listener(text) => text.matches(client.listener.as_ref()),
            Subject::Ip(network) => client.peer.is_some_and(|peer| network.contains(peer)),
        }
    }

    /// Returns true if the pattern uses the user agent, which clients can set freely.
    pub fn is_agent(&self) -> bool {
        matches!(self, Subject::Agent(_))
    }

    /// Returns true if any client can make itself match.
    pub fn can_be_forged(&self) -> bool {
        matches!(self, Subject::Everybody | Subject::Agent(_))
    }
}

const ATTRIBUTES: [&str; 6] = ["CN", "user", "metadata", "agent", "listener", "ip"];

impl FromStr for Subject {
    type Err = String;

    fn from_str(subject: &str) -> Result<Subject, String> {
        if subject == "*" {
            return Ok(Subject::Everybody);
        }
        let Some((attribute, value)) = subject.split_once('=') else {
            return Err(format!(
                "invalid subject {subject:?}: expected *, or one of {}= followed by a value",
                ATTRIBUTES.join("=, ")
            ));
        };
        if value.is_empty() {
            return Err(format!("subject {subject:?} has no value"));
        }
        let text = match value.strip_suffix('*') {
            Some(start) => TextPattern::StartsWith(start.to_owned()),
            None => TextPattern::Exactly(value.to_owned()),
        };
        Ok(match attribute {
            "CN" => Subject::CommonName(text),
            "user" => Subject::User(text),
            "metadata" => Subject::Metadata(match value.contains('/').then(|| value.parse()) {
                Some(Ok(network)) => TextPattern::InNetwork(network),
                _ => text,
            }),
            "agent" => Subject::Agent(text),
            "listener" => Subject::Listener(text),
            "ip" => Subject::Ip(value.parse()?),
            other => {
                let near = suggest::nearest(other, ATTRIBUTES);
                let near = near.map(|near| format!("; did you mean {near}=?")).unwrap_or_default();
                return Err(format!("unknown client attribute {other:?}{near}"));
            }
        })
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (attribute, text) = match self {
            Subject::Everybody => return f.write_str("*"),
            Subject::Ip(network) => return write!(f, "ip={network}"),
            Subject::CommonName(text) => ("CN", text),
            Subject::User(text) => ("user", text),
            Subject::Metadata(text) => ("metadata", text),
            Subject::Agent(text) => ("agent", text),
            Subject::Listener(text) => ("listener", text),
        };
        match text {
            TextPattern::Exactly(text) => write!(f, "{attribute}={text}"),
            TextPattern::StartsWith(text) => write!(f, "{attribute}={text}*"),
            TextPattern::InNetwork(Network { address, bits }) => write!(f, "{attribute}={address}/{bits}"),
        }
    }
}

impl Client {
    /// Adds an attribute, written as in a [`Subject`]: `CN=kube-apiserver` or `ip=10.0.0.1`. `unknown` adds none,
    /// because reports give that name to a client without attributes.
    pub fn with(self, attribute: &str) -> Result<Client, String> {
        if attribute.ends_with('*') { Err(matches_several(attribute)) } else { self.with_literal(attribute) }
    }

    /// Like [`Client::with`], for an attribute that a client really had. A final `*` is part of the name.
    pub fn with_literal(mut self, attribute: &str) -> Result<Client, String> {
        if attribute == ClientName::Unknown.to_string() {
            return Ok(self);
        }
        let name = attribute.split_once('=').map(|(_, name)| name.into());
        match attribute.parse()? {
            Subject::CommonName(_) => self.common_name = name,
            Subject::User(_) => self.user = name,
            Subject::Metadata(_) => self.metadata = name,
            Subject::Agent(_) => self.agent = name,
            Subject::Listener(_) => self.listener = name,
            Subject::Ip(network) if network.is_single_address() => self.peer = Some(network.address),
            Subject::Ip(_) | Subject::Everybody => return Err(matches_several(attribute)),
        }
        Ok(self)
    }
}

fn matches_several(attribute: &str) -> String {
    format!("{attribute:?} matches more than one client; use an exact name or address")
}

/// An IP network, such as `10.0.0.0/8`, or a single address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Network {
    address: IpAddr,
    /// The length of the network prefix. Invariant: not longer than the address.
    bits: u8,
}

impl Network {
    /// Returns true if the network is a single address.
    pub fn is_single_address(&self) -> bool {
        self.bits == if self.address.is_ipv4() { 32 } else { 128 }
    }

    /// Returns true if the network contains every address of its family.
    pub fn is_everything(&self) -> bool {
        self.bits == 0
    }

    /// Returns true if the network contains the address. An IPv4 address mapped to IPv6 counts as IPv4.
    pub fn contains(&self, address: IpAddr) -> bool {
        match (self.address, address.to_canonical()) {
            (IpAddr::V4(own), IpAddr::V4(other)) => {
                (own.to_bits() ^ other.to_bits()).checked_shr(32 - u32::from(self.bits)).unwrap_or(0) == 0
            }
            (IpAddr::V6(own), IpAddr::V6(other)) => {
                (own.to_bits() ^ other.to_bits()).checked_shr(128 - u32::from(self.bits)).unwrap_or(0) == 0
            }
            _ => false,
        }
    }
}

impl FromStr for Network {
    type Err = String;

    fn from_str(text: &str) -> Result<Network, String> {
        let malformed = || format!("{text:?} is neither an IP address nor a network like 10.0.0.0/8");
        let (address, bits) = text.split_once('/').map_or((text, None), |(address, bits)| (address, Some(bits)));
        let address: IpAddr = address.parse().map_err(|_| malformed())?;
        let most = if address.is_ipv4() { 32 } else { 128 };
        let bits = bits.map_or(Ok(most), |bits| bits.parse::<u8>().map_err(|_| malformed()))?;
        match address.to_canonical() {
            _ if bits > most => Err(malformed()),
            // Clients with an IPv4 address that is mapped to IPv6 count as IPv4.
            mapped if mapped != address && bits >= 96 => Ok(Network { address: mapped, bits: bits - 96 }),
            _ => Ok(Network { address, bits }),
        }
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_single_address() { self.address.fmt(f) } else { write!(f, "{}/{}", self.address, self.bits) }
    }
}

crate::serde_text::as_text!(Subject, Network);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ipv4_network_may_be_written_as_ipv6() {
        for (mapped, plain) in [("::ffff:10.1.0.2", "10.1.0.2"), ("::ffff:10.0.0.0/104", "10.0.0.0/8")] {
            assert_eq!(mapped.parse::<Network>(), plain.parse());
        }
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    #[test]
    fn subjects_match_their_attribute_alone() {
        let client = Client {
            common_name: Some("kube-apiserver".into()),
            agent: Some("etcdctl/3.5".into()),
            peer: Some(ip("10.1.2.3")),
            ..Client::default()
        };
        for (subject, matches) in [
            ("*", true),
            ("CN=kube-apiserver", true),
            ("CN=kube-*", true),
            ("CN=kube", false),
            ("user=kube-apiserver", false),
            ("agent=etcdctl*", true),
            ("ip=10.0.0.0/8", true),
            ("ip=10.1.2.3", true),
            ("ip=10.1.2.2/31", true),
            ("ip=10.1.2.4/31", false),
            ("ip=0.0.0.0/0", true),
            ("ip=::/0", false),
        ] {
            let parsed: Subject = subject.parse().unwrap_or_else(|error| panic!("{subject}: {error}"));
            assert_eq!(parsed.matches(&client), matches, "{subject}");
            assert_eq!(parsed.to_string(), subject);
        }
    }

    #[test]
    fn metadata_is_matched_by_network() {
        for (subject, name, matches) in [
            ("metadata=10.9.0.0/24", "10.9.0.7", true),
            ("metadata=10.9.0.0/24", "10.9.1.7", false),
            ("metadata=10.9.0.7/32", "10.9.0.7", true),
            ("metadata=2001:db8::/64", "2001:db8::5", true),
            ("metadata=2001:db8::/64", "2001:db8:0:1::5", false),
            ("metadata=10.9.0.0/24", "10.9.0.0/24", true),
            ("metadata=10.9.0.0/24", "alice", false),
            ("metadata=10.9.0.7", "::ffff:10.9.0.7", true),
            ("metadata=::ffff:10.9.*", "::ffff:10.9.0.7", true),
            ("metadata=alice", "::ffff:alice", false),
            ("metadata=team/a", "team/a", true),
        ] {
            let client = Client::default().with(&format!("metadata={name}")).unwrap();
            let parsed: Subject = subject.parse().unwrap();
            assert_eq!((parsed.matches(&client), &*parsed.to_string()), (matches, subject), "{name}");
        }
    }

    #[test]
    fn a_client_is_put_together_from_attributes() {
        let client = Client::default().with("CN=a").and_then(|client| client.with("ip=10.0.0.1")).expect("attributes");
        assert_eq!((client.common_name.as_deref(), client.peer), (Some("a"), Some(ip("10.0.0.1"))));
        for several in ["*", "CN=a*", "ip=10.0.0.0/8"] {
            assert!(Client::default().with(several).is_err(), "{several}");
        }
    }

    #[test]
    fn an_invalid_subject_is_refused_with_a_suggestion() {
        for (text, part) in [
            ("kube-apiserver", "expected *, or one of"),
            ("CN=", "has no value"),
            ("usr=a", "did you mean user=?"),
            ("ip=10.0.0.0/33", "neither an IP address"),
            ("ip=10.0.0", "neither an IP address"),
        ] {
            let error = text.parse::<Subject>().expect_err(text);
            assert!(error.contains(part), "{text}: {error}");
        }
    }
}
