//! Queries SRV (RFC 2782) and PTR records from the machine's DNS servers: by UDP, and again by TCP if the response is
//! truncated.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, SimpleDnsError, TYPE, header_buffer, rdata::RData};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpStream, UdpSocket},
    time::timeout,
};

/// The timeout of one query to one server, unless `resolv.conf` sets another.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// How many times each server is queried, because UDP may lose a query or its response.
const TRIES: usize = 2;
/// The longest UDP response without EDNS.
const UDP_BYTES_MAX: usize = 512;

/// One host and port of a service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Srv {
    /// Clients use the smallest priority first.
    pub priority: u16,
    /// The host name without the final dot.
    pub host: String,
    pub port: u16,
}

/// Why a query failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0:?} is not a valid DNS name")]
    Name(String),
    #[error("no such name")]
    NoSuchName,
    #[error("the server answers with {0:?}")]
    Refused(RCODE),
    #[error("the response is malformed: {0}")]
    Malformed(String),
    #[error("no server answers: {0}")]
    Io(#[from] io::Error),
}

impl From<SimpleDnsError> for Error {
    fn from(error: SimpleDnsError) -> Error {
        Error::Malformed(error.to_string())
    }
}

/// Sends queries to DNS servers.
#[derive(Clone, Debug)]
pub struct Resolver {
    servers: Vec<SocketAddr>,
    query_timeout: Duration,
    /// The domains under which a name of SRV records is looked up if it does not exist as it is.
    search: Vec<String>,
}

impl Resolver {
    /// Uses the servers in `/etc/resolv.conf`.
    pub fn system() -> Resolver {
        let config = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
        Resolver {
            servers: nameservers(&config),
            query_timeout: query_timeout(&config),
            search: search_domains(&config),
        }
    }

    /// Returns the SRV records of a name, the preferred ones first.
    pub async fn srv(&self, name: &str) -> Result<Vec<Srv>, Error> {
        let mut found = self.query(TYPE::SRV, name, answer).await;
        for domain in self.search.iter().filter(|_| !name.ends_with('.')) {
            if !matches!(found, Err(Error::NoSuchName)) {
                break;
            }
            found = self.query(TYPE::SRV, &format!("{name}.{domain}"), answer).await;
        }
        found
    }

    /// Returns the names of an address: those in `/etc/hosts`, or else its PTR records. The C library would return only
    /// one, but a pod has a name for each of its services.
    pub async fn names(&self, address: IpAddr) -> Vec<String> {
        let listed = names_in_hosts(&tokio::fs::read_to_string("/etc/hosts").await.unwrap_or_default(), address);
        if !listed.is_empty() {
            return listed;
        }
        self.query(TYPE::PTR, &reverse_name(address), ptr_answer).await.unwrap_or_default()
    }

    async fn query<T>(&self, kind: TYPE, name: &str, decode: Decoder<T>) -> Result<Vec<T>, Error> {
        let mut last = Error::Io(io::ErrorKind::TimedOut.into());
        for _ in 0..TRIES {
            for server in &self.servers {
                let question = question_for(kind, rand::random(), name)?;
                match ask(*server, &question, decode, self.query_timeout).await {
                    Err(error @ (Error::Io(_) | Error::Malformed(_) | Error::Refused(_))) => last = error,
                    answered => return answered,
                }
            }
        }
        Err(last)
    }
}

fn nameservers(config: &str) -> Vec<SocketAddr> {
    let servers = config.lines().filter_map(|line| line.trim().strip_prefix("nameserver"));
    let servers: Vec<SocketAddr> = servers
        .filter_map(|address| Some(SocketAddr::new(address.split_whitespace().next()?.parse().ok()?, 53)))
        .collect();
    if servers.is_empty() { vec![SocketAddr::from(([127, 0, 0, 1], 53))] } else { servers }
}

/// Reads the last line `search` or `domain`.
fn search_domains(config: &str) -> Vec<String> {
    let mut lines = config.lines().map(str::trim);
    let last = lines.rfind(|line| line.starts_with("search") || line.starts_with("domain")).unwrap_or_default();
    last.split_whitespace().skip(1).take_while(|word| !word.starts_with(['#', ';'])).map(str::to_owned).collect()
}

/// Reads `options timeout:N`, with the bounds of the C library.
fn query_timeout(config: &str) -> Duration {
    let options = config.lines().filter_map(|line| line.trim().strip_prefix("options")).flat_map(str::split_whitespace);
    let seconds = options.filter_map(|option| option.strip_prefix("timeout:")?.parse::<u64>().ok()).next_back();
    seconds.map_or(QUERY_TIMEOUT, |seconds| Duration::from_secs(seconds.clamp(1, 30)))
}

fn names_in_hosts(hosts: &str, address: IpAddr) -> Vec<String> {
    let entries = hosts.lines().filter_map(|line| {
        let mut words = line.split('#').next()?.split_whitespace();
        (words.next()?.parse() == Ok(address)).then_some(words)
    });
    entries.flatten().map(|name| name.trim_end_matches('.').to_owned()).collect()
}

/// The name that has the PTR records of an address.
fn reverse_name(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => {
            address.octets().iter().rev().map(|octet| format!("{octet}.")).collect::<String>() + "in-addr.arpa"
        }
        IpAddr::V6(address) => {
            format!("{:032x}", address.to_bits()).chars().rev().flat_map(|digit| [digit, '.']).collect::<String>()
                + "ip6.arpa"
        }
    }
}

/// Decodes the response to a query.
type Decoder<T> = fn(question: &[u8], message: &[u8]) -> Result<DnsResponse<T>, Error>;

async fn ask<T>(server: SocketAddr, question: &[u8], decode: Decoder<T>, limit: Duration) -> Result<Vec<T>, Error> {
    let own: SocketAddr = if server.is_ipv4() { ([0, 0, 0, 0], 0).into() } else { ([0_u16; 8], 0).into() };
    let socket = UdpSocket::bind(own).await?;
    // A connected socket receives only from this server.
    socket.connect(server).await?;
    socket.send(question).await?;
    let mut buffer = [0; UDP_BYTES_MAX];
    let answered = async {
        loop {
            let len = socket.recv(&mut buffer).await?;
            // Late responses to earlier queries are ignored.
            if buffer[..len].starts_with(&question[..2]) {
                return decode(question, &buffer[..len]);
            }
        }
    };
    match timeout(limit, answered).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?? {
        DnsResponse::Records(records) => Ok(records),
        DnsResponse::Truncated => {
            let asked = timeout(limit, ask_by_tcp(server, question, decode));
            asked.await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
        }
    }
}

async fn ask_by_tcp<T>(server: SocketAddr, question: &[u8], decode: Decoder<T>) -> Result<Vec<T>, Error> {
    let mut stream = TcpStream::connect(server).await?;
    let len = u16::try_from(question.len()).expect("a question is short");
    stream.write_all(&[&len.to_be_bytes(), question].concat()).await?;
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await?;
    match decode(question, &message)? {
        DnsResponse::Records(records) => Ok(records),
        DnsResponse::Truncated => Err(Error::Malformed("it is truncated even over TCP".into())),
    }
}

/// Encodes a query for the SRV records of a name.
pub fn question(id: u16, name: &str) -> Result<Vec<u8>, Error> {
    question_for(TYPE::SRV, id, name)
}

fn question_for(kind: TYPE, id: u16, name: &str) -> Result<Vec<u8>, Error> {
    let qname = Name::new(name).ok().filter(|_| name.is_ascii() && !name.contains(".."));
    let qname = qname.ok_or_else(|| Error::Name(name.to_owned()))?;
    let mut query = Packet::new_query(id);
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    query.questions.push(Question::new(qname, kind.into(), CLASS::IN.into(), false));
    Ok(query.build_bytes_vec()?)
}

/// The content of a response.
#[derive(Debug, PartialEq, Eq)]
pub enum DnsResponse<T> {
    Records(Vec<T>),
    /// The response did not fit into a UDP packet.
    Truncated,
}

/// Decodes the response to a query for SRV records.
pub fn answer(question: &[u8], message: &[u8]) -> Result<DnsResponse<Srv>, Error> {
    records(question, message, |data| {
        let RData::SRV(srv) = data else { return Ok(None) };
        Ok(host(&srv.target)?.map(|host| Srv { priority: srv.priority, host, port: srv.port }))
    })
}

/// Decodes the response to a query for PTR records.
fn ptr_answer(question: &[u8], message: &[u8]) -> Result<DnsResponse<String>, Error> {
    records(question, message, |data| if let RData::PTR(ptr) = data { host(&ptr.0) } else { Ok(None) })
}

/// Returns a host's name; `None` for the root, which means that a service does not exist (RFC 2782).
fn host(name: &Name<'_>) -> Result<Option<String>, Error> {
    if !name.as_bytes().flatten().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte)) {
        return Err(Error::Malformed(format!("{:?} is not a host name", name.to_string())));
    }
    Ok((!name.get_labels().is_empty()).then(|| name.to_string()))
}

/// Checks a response, and returns the records that `read` accepts.
fn records<T: Ord>(
    question: &[u8],
    message: &[u8],
    read: fn(&RData<'_>) -> Result<Option<T>, Error>,
) -> Result<DnsResponse<T>, Error> {
    // The records of a truncated response may be incomplete, so only its header is read.
    if header_buffer::has_flags(message, PacketFlag::TRUNCATION)? && message.starts_with(&question[..2]) {
        return Ok(DnsResponse::Truncated);
    }
    let (query, response) = (Packet::parse(question)?, Packet::parse(message)?);
    let names = |packet: &Packet| packet.questions.iter().map(|asked| asked.qname.to_string()).collect::<Vec<_>>();
    if !response.has_flags(PacketFlag::RESPONSE) || response.id() != query.id() || names(&response) != names(&query) {
        return Err(Error::Malformed("it belongs to another query".into()));
    }
    match response.rcode() {
        RCODE::NoError => {}
        RCODE::NameError => return Err(Error::NoSuchName),
        code => return Err(Error::Refused(code)),
    }
    let mut records = Vec::new();
    for record in response.answers.iter().filter(|record| record.class == CLASS::IN) {
        records.extend(read(&record.rdata)?);
    }
    records.sort();
    records.dedup();
    if records.is_empty() { Err(Error::NoSuchName) } else { Ok(DnsResponse::Records(records)) }
}

#[cfg(test)]
pub(super) mod tests {
    use simple_dns::ResourceRecord;

    use super::*;

    /// Builds a response with these records. The records' owner is a pointer to the name in the question.
    fn answering(question: &[u8], records: &[(&str, u16)], truncated: bool) -> Vec<u8> {
        let mut message = question.to_vec();
        message[2] = if truncated { 0x82 } else { 0x80 };
        message[7] = if truncated { 0 } else { u8::try_from(records.len()).unwrap() };
        for (host, port) in records.iter().filter(|_| !truncated) {
            let mut target = vec![];
            for label in host.split('.') {
                target.push(u8::try_from(label.len()).unwrap());
                target.extend(label.as_bytes());
            }
            target.push(0);
            // A pointer to the question's name, SRV, IN, and a TTL of an hour. Priority and weight follow the length.
            message.extend([0xc0, 12, 0, 33, 0, 1, 0, 0, 0x0e, 0x10]);
            message.extend(u16::try_from(6 + target.len()).unwrap().to_be_bytes());
            message.extend([0, 1, 0, 9]);
            message.extend(port.to_be_bytes());
            message.extend(target);
        }
        message
    }

    #[tokio::test]
    async fn an_address_has_all_names_of_its_ptr_records() {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let resolver =
            Resolver { servers: vec![socket.local_addr().unwrap()], query_timeout: QUERY_TIMEOUT, search: Vec::new() };
        let names = ["192-0-2-7.client.ns.svc", "etcd-0.etcd.ns.svc"];
        let serve = async {
            let mut buffer = [0; UDP_BYTES_MAX];
            let (len, from) = socket.recv_from(&mut buffer).await.unwrap();
            let mut response = Packet::parse(&buffer[..len]).unwrap().into_reply();
            let Question { qname, qtype, .. } = response.questions[0].clone();
            assert_eq!((qname.to_string(), qtype), ("7.2.0.192.in-addr.arpa".into(), TYPE::PTR.into()));
            let pointers = names.map(|name| RData::PTR(Name::new(name).unwrap().into()));
            response.answers.extend(pointers.map(|data| ResourceRecord::new(qname.clone(), CLASS::IN, 30, data)));
            socket.send_to(&response.build_bytes_vec_compressed().unwrap(), from).await.unwrap();
        };
        assert_eq!(tokio::join!(resolver.names([192, 0, 2, 7].into()), serve).0, names);
        let reversed = reverse_name("2001:db8::1f".parse().unwrap());
        assert_eq!(reversed, format!("f.1.{}8.b.d.0.1.0.0.2.ip6.arpa", "0.".repeat(22)));
        let hosts = "10.0.0.1 a.example. a # b\n# 10.0.0.1 c\n10.0.0.10 d\n10.0.0.1\te\n";
        assert_eq!(names_in_hosts(hosts, [10, 0, 0, 1].into()), ["a.example", "a", "e"]);
    }

    /// Starts a DNS server in this process that knows these names. More than three records are sent only by TCP.
    pub(in super::super) async fn serving(names: &[(&str, &[(&str, u16)])]) -> Resolver {
        let owned = |(name, records): &(&str, &[(&str, u16)])| {
            let records: Vec<(String, u16)> = records.iter().map(|(host, port)| ((*host).to_owned(), *port)).collect();
            ((*name).to_owned(), records)
        };
        let names: Vec<(String, Vec<(String, u16)>)> = names.iter().map(owned).collect();
        let answer = move |question: &[u8], by_udp: bool| {
            let has = |(name, _): &&(String, _)| self::question(0, name).unwrap()[2..] == question[2..];
            match names.iter().find(has) {
                Some((_, records)) => {
                    let records: Vec<(&str, u16)> = records.iter().map(|(host, port)| (&host[..], *port)).collect();
                    answering(question, &records, by_udp && records.len() > 3)
                }
                None => {
                    let mut message = question.to_vec();
                    (message[2], message[3]) = (0x80, 3);
                    message
                }
            }
        };
        let tcp = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = tcp.local_addr().unwrap();
        let udp = UdpSocket::bind(address).await.unwrap();
        let by_udp = answer.clone();
        tokio::spawn(async move {
            let mut buffer = [0; 512];
            while let Ok((len, from)) = udp.recv_from(&mut buffer).await {
                // First comes a response to another query.
                udp.send_to(b"\0\0nonsense", from).await.unwrap();
                udp.send_to(&by_udp(&buffer[..len], true), from).await.unwrap();
            }
        });
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = tcp.accept().await {
                let mut question = vec![0; stream.read_u16().await.unwrap().into()];
                stream.read_exact(&mut question).await.unwrap();
                let message = answer(&question, false);
                stream.write_u16(u16::try_from(message.len()).unwrap()).await.unwrap();
                stream.write_all(&message).await.unwrap();
            }
        });
        Resolver { servers: vec![address], query_timeout: QUERY_TIMEOUT, search: Vec::new() }
    }

    #[tokio::test]
    async fn a_short_name_is_found_under_a_search_domain() {
        let config = "domain old\nsearch ns.svc svc # of the pod\nnameserver 10.0.0.2 # first\n";
        assert_eq!(nameservers(config), [SocketAddr::from(([10, 0, 0, 2], 53))]);
        let dns = Resolver { search: search_domains(config), ..serving(&[("_a._tcp.x.svc", &[("h.x", 7)])]).await };
        assert_eq!(dns.search, ["ns.svc", "svc"]);
        assert_eq!(dns.srv("_a._tcp.x").await.unwrap()[0].port, 7);
        assert!(matches!(dns.srv("_b._tcp.x").await, Err(Error::NoSuchName)));
    }

    #[tokio::test]
    async fn records_come_in_order_and_long_answers_by_tcp() {
        let many: &[(&str, u16)] = &[("d.x", 4), ("b.x", 2), ("a.x", 1), ("c.x", 3)];
        let dns = serving(&[("_a._tcp.x", &[("h.x", 7)]), ("_b._tcp.x", many)]).await;
        assert_eq!(dns.srv("_a._tcp.x").await.unwrap(), [Srv { priority: 1, host: "h.x".into(), port: 7 }]);
        let found = dns.srv("_b._tcp.x").await.unwrap();
        assert_eq!(found.iter().map(|srv| srv.port).collect::<Vec<_>>(), [1, 2, 3, 4]);
        assert!(matches!(dns.srv("_c._tcp.x").await, Err(Error::NoSuchName)));
        assert!(matches!(dns.srv("a..b").await, Err(Error::Name(_))));
    }

    #[test]
    fn a_truncated_or_unrelated_response_is_refused() {
        let asked = question(7, "_a._tcp.x").unwrap();
        let good = answering(&asked, &[("host.example.com", 2379)], false);
        assert!(answer(&asked, &good).is_ok());
        for len in 0..good.len() {
            assert!(answer(&asked, &good[..len]).is_err(), "{len} bytes");
        }
        for other in [question(8, "_a._tcp.x").unwrap(), question(7, "_a._tcp.y").unwrap(), asked.clone()] {
            let mut foreign = answering(&other, &[("h", 1)], false);
            if other == asked {
                // The flags of a query instead of a response.
                foreign[2] = 0;
            }
            assert!(matches!(answer(&asked, &foreign), Err(Error::Malformed(_))));
        }
    }

    #[test]
    fn name_pointers_that_loop_or_point_forward_are_refused() {
        let asked = question(7, "_a._tcp.x").unwrap();
        let at = u8::try_from(asked.len()).unwrap();
        for target in [at, at + 1, 0xff] {
            let mut message = asked.clone();
            (message[2], message[7]) = (0x80, 1);
            message.extend([0xc0, target, 0, 33, 0, 1, 0, 0, 0, 0, 0, 0]);
            assert!(matches!(answer(&asked, &message), Err(Error::Malformed(_))), "{target}");
        }
    }

    #[test]
    fn the_last_timeout_of_the_file_applies() {
        let configs = [
            "options ndots:5",
            "options timeout:9\noptions rotate timeout:2",
            "options timeout:0",
            "#options timeout:1",
        ];
        assert_eq!(configs.map(|config| query_timeout(config).as_secs()), [5, 2, 1, 5]);
    }

    #[test]
    fn name_servers_come_from_the_file_or_default_to_localhost() {
        let config = "# comment\nsearch example.com\nnameserver 10.0.0.1\n nameserver\t::1 \nnameserver nonsense\n";
        assert_eq!(nameservers(config), ["10.0.0.1:53".parse().unwrap(), "[::1]:53".parse::<SocketAddr>().unwrap()]);
        assert_eq!(nameservers(""), ["127.0.0.1:53".parse().unwrap()]);
    }
}
