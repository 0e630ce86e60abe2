//! Reads the fields of certificates and revocation lists.
//!
//! The TLS library reads only version 3. `openssl x509 -req` makes version 1 unless told otherwise, and Go, and
//! therefore etcd, accepts it.

use std::net::IpAddr;

use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime,
};

/// The role in which a certificate is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Usage {
    Server,
    Client,
}

impl Usage {
    /// The object identifier of this usage in the extended key usage.
    fn oid(self) -> &'static [u8] {
        match self {
            Usage::Server => &[0x2b, 6, 1, 5, 5, 7, 3, 1],
            Usage::Client => &[0x2b, 6, 1, 5, 5, 7, 3, 2],
        }
    }
}

const ANY_USAGE: &[u8] = &[0x55, 0x1d, 0x25, 0];
const COMMON_NAME: &[u8] = &[0x55, 4, 3];
/// The extension that names another issuer for entries of a revocation list.
const ENTRY_ISSUER: &[u8] = &[0x55, 0x1d, 29];

const BOOLEAN: u8 = 1;
const INTEGER: u8 = 2;
const BIT_STRING: u8 = 3;
const OCTET_STRING: u8 = 4;
const UTF8_STRING: u8 = 0x0c;
const NUMERIC_STRING: u8 = 0x12;
const PRINTABLE_STRING: u8 = 0x13;
const T61_STRING: u8 = 0x14;
const IA5_STRING: u8 = 0x16;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;
const BMP_STRING: u8 = 0x1e;
const SEQUENCE: u8 = 0x30;
const DNS_NAME: u8 = 0x82;
const IP_ADDRESS: u8 = 0x87;
const VERSION: u8 = 0xa0;
const EXTENSIONS: u8 = 0xa3;
const LIST_EXTENSIONS: u8 = 0xa0;

/// The fields that decide what a certificate may be used for. Names have no outer sequence, as in the TLS library.
#[derive(Debug)]
pub(super) struct Certificate<'a> {
    pub serial: &'a [u8],
    pub issuer: &'a [u8],
    pub subject: &'a [u8],
    /// The first and the last second of its validity, in Unix time.
    pub validity: (i64, i64),
    public_key_info: &'a [u8],
    signed: &'a [u8],
    algorithm: &'a [u8],
    signature: &'a [u8],
    is_version_3: bool,
    extensions: Extensions<'a>,
}

#[derive(Debug, Default)]
struct Extensions<'a> {
    is_authority: bool,
    /// How many authorities may stand between this certificate and a leaf.
    path_len: Option<usize>,
    /// The bits of the key usage.
    key_usage: Option<&'a [u8]>,
    usages: Option<Vec<&'a [u8]>>,
    /// The content of the list of subject alternative names.
    alternative_names: &'a [u8],
    /// True if there is a critical extension that this module does not read.
    has_unread: bool,
}

impl<'a> Certificate<'a> {
    /// Reads a certificate; `None` if it is malformed.
    pub(super) fn read(der: &'a CertificateDer<'_>) -> Option<Certificate<'a>> {
        let mut outer = Elements(der);
        let mut parts = Elements(outer.content(SEQUENCE)?);
        let signed = parts.next()?;
        let (algorithm, signature) = (parts.content(SEQUENCE)?, parts.bits()?);
        let mut fields = Elements(signed.content);
        let is_version_3 =
            fields.optional(VERSION).is_some_and(|version| Elements(version).content(INTEGER) == Some(&[2]));
        let serial = fields.content(INTEGER)?;
        if fields.content(SEQUENCE)? != algorithm {
            return None;
        }
        let issuer = fields.content(SEQUENCE)?;
        let mut times = Elements(fields.content(SEQUENCE)?);
        let validity = (unix_time(times.next()?.content)?, unix_time(times.next()?.content)?);
        let subject = fields.content(SEQUENCE)?;
        let public_key_info = fields.next().filter(|found| found.tag == SEQUENCE)?.whole;
        let extensions = fields.find(|field| is_version_3 && field.tag == EXTENSIONS);
        let extensions = match extensions {
            Some(extensions) => Extensions::read(Elements(extensions.content).content(SEQUENCE)?)?,
            None => Extensions::default(),
        };
        let signed = signed.whole;
        Some(Certificate {
            serial,
            issuer,
            subject,
            validity,
            public_key_info,
            signed,
            algorithm,
            signature,
            is_version_3,
            extensions,
        })
    }

    pub(super) fn public_key_info(&self) -> SubjectPublicKeyInfoDer<'a> {
        self.public_key_info.into()
    }

    /// The last common name of the subject, which is the one that Go uses.
    pub(super) fn common_name(&self) -> Option<String> {
        common_name(self.subject)
    }

    /// Returns true if a host name or an address is among the subject alternative names.
    pub(super) fn has_names(&self) -> bool {
        Elements(self.extensions.alternative_names).any(|name| matches!(name.tag, DNS_NAME | IP_ADDRESS))
    }

    /// The host names among the subject alternative names. They may be wildcards.
    pub(super) fn hosts(&self) -> impl Iterator<Item = &'a str> {
        let hosts = Elements(self.extensions.alternative_names).filter(|name| name.tag == DNS_NAME);
        hosts.filter_map(|host| str::from_utf8(host.content).ok())
    }

    /// The addresses among the subject alternative names.
    pub(super) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        Elements(self.extensions.alternative_names).filter(|name| name.tag == IP_ADDRESS).filter_map(|address| {
            let v4 = <[u8; 4]>::try_from(address.content).map(IpAddr::from);
            v4.or_else(|_| <[u8; 16]>::try_from(address.content).map(IpAddr::from)).ok()
        })
    }

    /// Returns true if the certificate is valid at this time.
    pub(super) fn is_current(&self, now: UnixTime) -> bool {
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        (self.validity.0..=self.validity.1).contains(&now)
    }

    /// Returns true if the certificate may be used in this role. One that names no usage may be used in every role.
    pub(super) fn allows(&self, usage: Usage) -> bool {
        let is_allowed = |usages: &Vec<&[u8]>| usages.contains(&usage.oid()) || usages.contains(&ANY_USAGE);
        self.extensions.usages.as_ref().is_none_or(is_allowed)
    }

    /// Returns true if this module reads all critical extensions of the certificate.
    pub(super) fn is_understood(&self) -> bool {
        !self.extensions.has_unread
    }

    /// Returns true if the certificate may sign others, by Go's rule: it is marked as an authority, or its version has
    /// no extensions.
    pub(super) fn may_sign(&self) -> bool {
        /// keyCertSign, the sixth bit from the left.
        const SIGNS: u8 = 0x04;
        let key_usage = self.extensions.key_usage;
        (!self.is_version_3 || self.extensions.is_authority)
            && key_usage.is_none_or(|bits| bits.first().is_some_and(|bits| bits & SIGNS != 0))
    }

    /// Returns true if the certificate may sign others although it is not trusted itself. It must be marked as an
    /// authority, or every holder of a certificate of version 1 could make certificates for other names.
    pub(super) fn may_be_intermediate(&self) -> bool {
        self.extensions.is_authority && self.may_sign()
    }

    /// Returns true if this number of authorities may stand between the certificate and a leaf.
    pub(super) fn allows_below(&self, authorities: usize) -> bool {
        self.extensions.path_len.is_none_or(|most| authorities <= most)
    }

    /// Returns true if the key of this certificate signed `other`.
    pub(super) fn signed(&self, other: &Certificate<'_>, algorithms: &[&dyn SignatureVerificationAlgorithm]) -> bool {
        let mut info = Elements(Elements(self.public_key_info).content(SEQUENCE).unwrap_or_default());
        let (Some(own), Some(key)) = (info.content(SEQUENCE), info.bits()) else { return false };
        let is = |id: AlgorithmIdentifier, bytes: &[u8]| id.as_ref() == bytes;
        (algorithms.iter())
            .filter(|known| is(known.signature_alg_id(), other.algorithm) && is(known.public_key_alg_id(), own))
            .any(|known| known.verify_signature(key, other.signed, other.signature).is_ok())
    }
}

/// The issuer and the serial numbers of a revocation list of version 1 or 2. Returns `None` if it is malformed, if
/// anything but white space follows it, or if it is indirect: has entries for other issuers.
pub(super) fn revocation_list(der: &[u8]) -> Option<(&[u8], Vec<&[u8]>)> {
    let mut all = Elements(der);
    let list = all.next().filter(|list| list.tag == SEQUENCE && all.0.trim_ascii().is_empty())?;
    let mut fields = Elements(Elements(list.content).content(SEQUENCE)?);
    let (_version, _algorithm) = (fields.optional(INTEGER), fields.content(SEQUENCE)?);
    let issuer = fields.content(SEQUENCE)?;
    let mut time = || fields.optional(UTC_TIME).or_else(|| fields.optional(GENERALIZED_TIME));
    let (_this_update, _next_update) = (time()?, time());
    let (mut entries, mut serials) = (Elements(fields.optional(SEQUENCE).unwrap_or_default()), Vec::new());
    while !entries.0.is_empty() {
        let mut entry = Elements(entries.content(SEQUENCE)?);
        serials.push(entry.content(INTEGER)?);
        let extensions = Elements(entry.nth(1).map_or(&[], |extensions| extensions.content));
        if extensions.filter_map(|extension| Elements(extension.content).next()).any(|id| id.content == ENTRY_ISSUER) {
            return None;
        }
    }
    fields.optional(LIST_EXTENSIONS);
    fields.0.is_empty().then_some((issuer, serials))
}

/// The last common name in a distinguished name.
pub(super) fn common_name(name: &[u8]) -> Option<String> {
    // Name ::= SEQUENCE OF SET OF SEQUENCE { type, value }
    let pairs = Elements(name).flat_map(|set| Elements(set.content));
    let names = pairs.filter_map(|pair| {
        let mut parts = Elements(pair.content);
        (parts.next()?.content == COMMON_NAME).then(|| parts.next())?
    });
    text(&names.last()?).filter(|last| !last.is_empty())
}

/// Decodes a string by its type. Read as UTF-8, a name in another encoding could equal that of another user.
fn text(string: &Element<'_>) -> Option<String> {
    match string.tag {
        UTF8_STRING | NUMERIC_STRING | PRINTABLE_STRING | IA5_STRING => String::from_utf8(string.content.to_vec()).ok(),
        // Go reads this type as Latin-1.
        T61_STRING => Some(string.content.iter().copied().map(char::from).collect()),
        BMP_STRING => {
            let (units, []) = string.content.as_chunks::<2>() else { return None };
            let units = units.trim_suffix(&[[0, 0]]);
            units.iter().map(|unit| char::from_u32(u16::from_be_bytes(*unit).into())).collect()
        }
        _ => None,
    }
}

impl<'a> Extensions<'a> {
    fn read(list: &'a [u8]) -> Option<Extensions<'a>> {
        let mut read = Extensions::default();
        for extension in Elements(list) {
            let mut parts = Elements(extension.content);
            let id = parts.next()?.content;
            let is_critical = parts.optional(BOOLEAN).is_some_and(|flag| flag != [0]);
            let value = parts.content(OCTET_STRING)?;
            match id {
                [0x55, 0x1d, 15] => read.key_usage = Some(Elements(value).bits()?),
                [0x55, 0x1d, 17] => read.alternative_names = Elements(value).content(SEQUENCE)?,
                [0x55, 0x1d, 19] => {
                    let mut parts = Elements(Elements(value).content(SEQUENCE)?);
                    read.is_authority = parts.optional(BOOLEAN).is_some_and(|flag| flag != [0]);
                    read.path_len = parts.optional(INTEGER).map(number);
                }
                [0x55, 0x1d, 37] => {
                    read.usages =
                        Some(Elements(Elements(value).content(SEQUENCE)?).map(|usage| usage.content).collect());
                }
                // Name constraints limit the subjects that an authority may sign. Go applies them. They are not
                // implemented here, so such a certificate is not used.
                [0x55, 0x1d, 30] => read.has_unread = true,
                // These extensions restrict nothing: key identifiers, the location of revocation lists, and policies.
                [0x55, 0x1d, 14 | 31 | 32 | 35] => {}
                _ => read.has_unread |= is_critical,
            }
        }
        Some(read)
    }
}

/// One DER element.
struct Element<'a> {
    tag: u8,
    content: &'a [u8],
    whole: &'a [u8],
}

/// A sequence of DER elements. It ends at a malformed element.
struct Elements<'a>(&'a [u8]);

impl<'a> Elements<'a> {
    /// The content of the next element; `None` if it has another tag.
    fn content(&mut self, tag: u8) -> Option<&'a [u8]> {
        self.next().filter(|element| element.tag == tag).map(|element| element.content)
    }

    /// The content of the next element, which must be a bit string without its count of unused bits.
    fn bits(&mut self) -> Option<&'a [u8]> {
        self.content(BIT_STRING)?.split_first().map(|(_, bits)| bits)
    }

    /// The content of the next element if it has this tag. Otherwise, the element is not consumed.
    fn optional(&mut self, tag: u8) -> Option<&'a [u8]> {
        (self.0.first() == Some(&tag)).then(|| self.content(tag))?
    }
}

impl<'a> Iterator for Elements<'a> {
    type Item = Element<'a>;

    fn next(&mut self) -> Option<Element<'a>> {
        let [tag, short, rest @ ..] = self.0 else { return None };
        let (len, rest) = match *short {
            short @ ..=0x7f => (usize::from(short), rest),
            long @ 0x81..=0x84 => {
                let (digits, rest) = rest.split_at_checked(usize::from(long - 0x80))?;
                (number(digits), rest)
            }
            _ => return None,
        };
        let (content, rest) = rest.split_at_checked(len)?;
        let whole = &self.0[..self.0.len() - rest.len()];
        self.0 = rest;
        Some(Element { tag: *tag, content, whole })
    }
}

/// Reads a big-endian number.
fn number(bytes: &[u8]) -> usize {
    bytes.iter().fold(0, |sum, byte| (sum << 8) | usize::from(*byte))
}

/// Reads `YYMMDDhhmmssZ` or, from 2050 on, `YYYYMMDDhhmmssZ`.
fn unix_time(text: &[u8]) -> Option<i64> {
    let digits = text.strip_suffix(b"Z").filter(|digits| digits.iter().all(u8::is_ascii_digit))?;
    let (year, rest) = digits.split_at_checked(digits.len().checked_sub(10)?)?;
    let number = |digits: &[u8]| str::from_utf8(digits).ok()?.parse::<u8>().ok();
    let year = match year {
        [_, _] => match i32::from(number(year)?) {
            year @ 50.. => 1900 + year,
            year => 2000 + year,
        },
        [_, _, _, _] => 100 * i32::from(number(&year[..2])?) + i32::from(number(&year[2..])?),
        _ => return None,
    };
    let mut parts = rest.chunks(2).map(number);
    let mut part = || parts.next().flatten();
    let (month, day, hour, minute, second) = (part()?, part()?, part()?, part()?, part()?);
    let date = time::Date::from_calendar_date(year, time::Month::try_from(month).ok()?, day).ok()?;
    Some(date.with_hms(hour, minute, second).ok()?.assume_utc().unix_timestamp())
}
