//! Encodes queries and decodes responses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE, header_buffer, rdata::RData};

use super::{Error, Srv};

/// The name that has the PTR records of an address.
pub(super) fn reverse_name(address: IpAddr) -> String {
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

/// Encodes a query for the SRV records of a name.
pub fn question(id: u16, name: &str) -> Result<Vec<u8>, Error> {
    question_for(TYPE::SRV, id, name)
}

/// Fails unless a name can be the subject of a query.
pub(super) fn check_name(name: &str) -> Result<(), Error> {
    let is_label = |label: &str| (1..=63).contains(&label.len()) && label.bytes().all(is_name_byte);
    let labels = name.trim_suffix('.');
    if labels.len() <= 253 && labels.split('.').all(is_label) { Ok(()) } else { Err(Error::Name(name.to_owned())) }
}

fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-_".contains(&byte)
}

pub(super) fn question_for(kind: TYPE, id: u16, name: &str) -> Result<Vec<u8>, Error> {
    check_name(name)?;
    let mut query = Packet::new_query(id);
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    query.questions.push(Question::new(Name::new_unchecked(name), kind.into(), CLASS::IN.into(), false));
    Ok(query.build_bytes_vec()?)
}

/// The content of a response.
#[derive(Debug, PartialEq, Eq)]
pub enum DnsResponse<T> {
    Records(Vec<T>),
    /// The response did not fit into a UDP packet.
    Truncated,
}

impl<T: Ord> DnsResponse<T> {
    fn sorted(mut self) -> DnsResponse<T> {
        if let DnsResponse::Records(records) = &mut self {
            records.sort();
            records.dedup();
        }
        self
    }
}

/// Decodes the response to a query for SRV records.
pub fn answer(question: &[u8], message: &[u8]) -> Result<DnsResponse<Srv>, Error> {
    records(question, message, |data| {
        let RData::SRV(srv) = data else { return Ok(None) };
        Ok(host(&srv.target)?.map(|host| Srv { priority: srv.priority, host, port: srv.port, weight: srv.weight }))
    })
    .map(DnsResponse::sorted)
}

/// Decodes the response to a query for PTR records.
pub(super) fn ptr_answer(question: &[u8], message: &[u8]) -> Result<DnsResponse<String>, Error> {
    records(question, message, |data| if let RData::PTR(ptr) = data { host(&ptr.0) } else { Ok(None) })
        .map(DnsResponse::sorted)
}

/// Decodes the response to a query for A or AAAA records. They may follow aliases, which the server has resolved.
pub(super) fn address_answer(question: &[u8], message: &[u8]) -> Result<DnsResponse<IpAddr>, Error> {
    records(question, message, |data| match data {
        RData::A(record) => Ok(Some(Ipv4Addr::from_bits(record.address).into())),
        RData::AAAA(record) => Ok(Some(Ipv6Addr::from_bits(record.address).into())),
        _ => Ok(None),
    })
}

/// Returns a host's name; `None` for the root, which means that a service does not exist (RFC 2782).
fn host(name: &Name<'_>) -> Result<Option<String>, Error> {
    if !name.as_bytes().flatten().copied().all(is_name_byte) {
        return Err(Error::Malformed(format!("{:?} is not a host name", name.to_string())));
    }
    Ok((!name.get_labels().is_empty()).then(|| name.to_string()))
}

/// Checks a response, and returns the records that `read` accepts.
fn records<T>(
    question: &[u8],
    message: &[u8],
    read: fn(&RData<'_>) -> Result<Option<T>, Error>,
) -> Result<DnsResponse<T>, Error> {
    // The records of a truncated response may be incomplete, so only its header is read.
    if header_buffer::has_flags(message, PacketFlag::TRUNCATION)? && message.starts_with(&question[..2]) {
        return Ok(DnsResponse::Truncated);
    }
    let (query, response) = (Packet::parse(question)?, Packet::parse(message)?);
    let names = |packet: &Packet| {
        packet.questions.iter().map(|asked| asked.qname.to_string().to_lowercase()).collect::<Vec<_>>()
    };
    if !response.has_flags(PacketFlag::RESPONSE) || response.id() != query.id() || names(&response) != names(&query) {
        return Err(Error::Malformed("it belongs to another query".into()));
    }
    let is_competent =
        response.has_flags(PacketFlag::AUTHORITATIVE_ANSWER) || response.has_flags(PacketFlag::RECURSION_AVAILABLE);
    match response.rcode() {
        // A server that neither owns the name nor asks others says nothing about it.
        RCODE::NoError if response.answers.is_empty() && !is_competent => return Err(Error::Refused(RCODE::Refused)),
        RCODE::NoError => {}
        RCODE::NameError => return Err(Error::NoSuchName),
        code => return Err(Error::Refused(code)),
    }
    let mut records = Vec::new();
    for record in response.answers.iter().filter(|record| record.class == CLASS::IN) {
        records.extend(read(&record.rdata)?);
    }
    if records.is_empty() { Err(Error::NoRecords) } else { Ok(DnsResponse::Records(records)) }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::dns::test_server::{Reply, srv};

    fn answering(question: &[u8], records: &[(&str, u16)]) -> Vec<u8> {
        Reply::Records(records.iter().map(|&(host, port)| srv(host, port)).collect()).encode(question, false).unwrap()
    }

    #[test]
    fn a_truncated_or_unrelated_response_is_refused() {
        let asked = question(7, "_a._tcp.x").unwrap();
        let good = answering(&asked, &[("host.example.com", 2379)]);
        assert!(answer(&asked, &good).is_ok());
        for len in 0..good.len() {
            assert!(answer(&asked, &good[..len]).is_err(), "{len} bytes");
        }
        for other in [question(8, "_a._tcp.x").unwrap(), question(7, "_a._tcp.y").unwrap(), asked.clone()] {
            let mut foreign = answering(&other, &[("h", 1)]);
            if other == asked {
                // The flags of a query instead of a response.
                foreign[2] = 0;
            }
            assert_matches!(answer(&asked, &foreign), Err(Error::Malformed(_)));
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
            assert_matches!(answer(&asked, &message), Err(Error::Malformed(_)), "{target}");
        }
    }

    #[test]
    fn an_ipv6_address_is_reversed_by_its_digits() {
        let reversed = reverse_name("2001:db8::1f".parse().unwrap());
        assert_eq!(reversed, format!("f.1.{}8.b.d.0.1.0.0.2.ip6.arpa", "0.".repeat(22)));
    }
}
