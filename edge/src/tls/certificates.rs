//! Reads PEM files. The errors say what is wrong with a file and how to correct it.

use std::{fs, path::Path, sync::Arc};

use rustls::{
    crypto::CryptoProvider,
    pki_types::{
        CertificateDer, CertificateRevocationListDer, PrivateKeyDer,
        pem::{self, PemObject},
    },
    sign::CertifiedKey,
};
use time::OffsetDateTime;

use super::{
    Error, KeyPair,
    x509::{Certificate, common_name},
};

fn read(path: &Path) -> Result<Vec<u8>, Error> {
    fs::read(path).map(|bytes| separate_sections(&bytes)).map_err(|error| Error::Read { path: path.to_owned(), error })
}

/// Begins each section on a line of its own. `cat` joins files that lack a final newline, and keeps their byte order
/// marks. The parser would skip such a section without an error.
fn separate_sections(bytes: &[u8]) -> Vec<u8> {
    const BEGIN: &[u8] = b"-----BEGIN ";
    let mut separated = Vec::with_capacity(bytes.len());
    for line in bytes.split_inclusive(|byte| matches!(byte, b'\n' | b'\r')) {
        let begin = line.windows(BEGIN.len()).position(|window| window == BEGIN).unwrap_or(0);
        let (before, rest) = line.split_at(begin);
        separated.extend(before);
        // Other text before a section makes it a comment.
        if before == "\u{feff}".as_bytes() || before.starts_with(b"-----END ") && !before.contains(&b'#') {
            separated.push(b'\n');
        }
        separated.extend(rest);
    }
    separated
}

pub(super) fn unusable(path: &Path, what: &'static str, reason: impl ToString) -> Error {
    Error::Unusable { path: path.to_owned(), what, reason: reason.to_string() }
}

fn malformed(path: &Path, what: &'static str, error: &pem::Error) -> Error {
    match error {
        pem::Error::MissingSectionEnd { .. } => unusable(path, what, "the file is cut off"),
        _ => unusable(path, what, error),
    }
}

/// The certificates in a file.
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    let bytes = read(path)?;
    let read: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&bytes).collect();
    match read {
        Ok(found) if found.is_empty() => Err(missing(path, &bytes, "certificate")),
        Ok(found) => Ok(found),
        Err(error) => Err(malformed(path, "the certificates", &error)),
    }
}

/// The reason why a file has no item of the expected kind.
fn missing(path: &Path, bytes: &[u8], what: &'static str) -> Error {
    let path = path.to_owned();
    let labels = labels(bytes);
    match &labels[..] {
        // DER and PKCS #12 both begin with a sequence. In PKCS #12, the number 3 follows, which is its version.
        [] if bytes.starts_with(&[0x30]) => {
            let (format, command) = match what {
                _ if bytes.get(4..7) == Some(&[2, 1, 3]) => ("PKCS #12", "pkcs12 -nodes"),
                "certificate" => ("DER", "x509 -inform DER"),
                _ => ("DER", "pkey -inform DER"),
            };
            Error::Binary { path, format, command }
        }
        [] => Error::Missing { path, what },
        labels => Error::Other { path, what, found: labels.join(", ") },
    }
}

/// The labels of the sections in a PEM file.
fn labels(bytes: &[u8]) -> Vec<String> {
    let lines = bytes.split(|byte| matches!(byte, b'\n' | b'\r')).filter_map(|line| str::from_utf8(line).ok());
    lines
        .filter_map(|line| Some(line.strip_prefix("-----BEGIN ")?.trim_end().strip_suffix("-----")?.to_owned()))
        .collect()
}

fn holds_key(labels: &[String]) -> bool {
    labels.iter().any(|label| label.ends_with("PRIVATE KEY"))
}

/// Reads a key under a label that rustls skips and Go accepts, such as `ED25519 PRIVATE KEY`.
fn key_with_unusual_label(bytes: &[u8], labels: &[String]) -> Option<PrivateKeyDer<'static>> {
    let label = labels.iter().find(|label| label.ends_with(" PRIVATE KEY"))?;
    let relabelled = String::from_utf8_lossy(bytes).replace(label, "PRIVATE KEY");
    let key = PrivateKeyDer::from_pem_slice(relabelled.as_bytes()).ok()?;
    PrivateKeyDer::try_from(key.secret_der().to_vec()).ok()
}

/// Reads a certificate with its chain and its private key.
pub(super) fn key_pair(pair: &KeyPair, provider: &CryptoProvider) -> Result<Arc<CertifiedKey>, Error> {
    let KeyPair { certificate, key } = pair;
    let (certificate_bytes, key_bytes) = (read(certificate)?, read(key)?);
    let (in_certificate, in_key) = (labels(&certificate_bytes), labels(&key_bytes));
    let is_certificate = |label: &String| label == "CERTIFICATE";
    if holds_key(&in_certificate) && !in_certificate.iter().any(is_certificate) && in_key.iter().any(is_certificate) {
        return Err(Error::Swapped { certificate: certificate.clone(), key: key.clone() });
    }
    let chain = certificates(certificate)?;
    // The old format of an encrypted key has the usual label, and a line below it that says so.
    let is_encrypted = in_key.iter().any(|label| label == "ENCRYPTED PRIVATE KEY")
        || key_bytes.windows(18).any(|window| window == b"Proc-Type: 4,ENCRY");
    let private = match PrivateKeyDer::from_pem_slice(&key_bytes) {
        Ok(private) => private,
        Err(_) if is_encrypted => return Err(Error::EncryptedKey(key.clone())),
        Err(pem::Error::NoItemsFound) => {
            key_with_unusual_label(&key_bytes, &in_key).ok_or_else(|| missing(key, &key_bytes, "private key"))?
        }
        Err(error) => return Err(malformed(key, "the private key", &error)),
    };
    // As in Go, the content tells the format, because some tools write the wrong label.
    let private = PrivateKeyDer::try_from(private.secret_der().to_vec()).unwrap_or(private);
    let private = provider.key_provider.load_private_key(private);
    let supported =
        "it must be an RSA key of at least 2048 bits, an ECDSA key on P-256, P-384 or P-521, or an Ed25519 key";
    let private = private.map_err(|_| unusable(key, "the private key", supported))?;
    if let Some(own) = private.public_key() {
        let belongs = |der: &CertificateDer<'_>| {
            Certificate::read(der).is_some_and(|certificate| certificate.public_key_info() == own)
        };
        match chain.iter().position(belongs) {
            Some(0) => {}
            Some(_) => return Err(Error::NotFirst { certificate: certificate.clone(), key: key.clone() }),
            None if Certificate::read(&chain[0]).is_none() => {
                return Err(unusable(certificate, "the certificate", "it is malformed"));
            }
            None => return Err(Error::Mismatch { certificate: certificate.clone(), key: key.clone() }),
        }
    }
    Ok(Arc::new(CertifiedKey::new(chain, private)))
}

/// The revocation lists in a file. It has any number in PEM, or one in DER. etcd reads only DER.
pub(super) fn revocation_lists(path: &Path) -> Result<Vec<CertificateRevocationListDer<'static>>, Error> {
    let bytes = read(path)?;
    let lists: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(&bytes).collect();
    match lists {
        Ok(lists) if lists.is_empty() && (bytes.is_empty() || !labels(&bytes).is_empty()) => {
            Err(missing(path, &bytes, "revocation list"))
        }
        Ok(lists) if lists.is_empty() => Ok(vec![CertificateRevocationListDer::from(bytes)]),
        Ok(lists) => Ok(lists),
        Err(error) => Err(malformed(path, "the revocation lists", &error)),
    }
}

/// Warnings about a valid certificate file that other hosts will not accept, one for each problem. `authorities` is the
/// file by which they verify the certificate, if it is known.
pub fn warnings(certificate: &Path, authorities: Option<&Path>) -> Result<Vec<String>, Error> {
    let chain = certificates(certificate)?;
    let chain: Vec<Certificate<'_>> = chain.iter().filter_map(Certificate::read).collect();
    let now = OffsetDateTime::now_utc();
    let name = |name: &[u8]| common_name(name).unwrap_or_else(|| "without a name".to_owned());
    let day =
        |seconds| OffsetDateTime::from_unix_timestamp(seconds).map_or_else(|_| "?".into(), |t| t.date().to_string());
    let mut found = Vec::new();
    for Certificate { subject, validity: (from, to), .. } in &chain {
        let path = certificate.display();
        if *to < now.unix_timestamp() {
            found.push(format!("the certificate {:?} in {path} expired on {}: renew it", name(subject), day(*to)));
        } else if *from > now.unix_timestamp() {
            let from = day(*from);
            found.push(format!(
                "the certificate {:?} in {path} is not valid before {from}: is the clock right?",
                name(subject)
            ));
        }
    }
    if let (Some(authorities), Some(last)) = (authorities, chain.last())
        && last.subject != last.issuer
    {
        let trusted = certificates(authorities)?;
        let is_issuer = |der| Certificate::read(der).is_some_and(|trusted| trusted.subject == last.issuer);
        if !trusted.iter().any(is_issuer) {
            found.push(format!(
                "the certificate {:?} in {} was signed by {:?}, which is neither in that file nor in {}: append that \
                 intermediate certificate to the first file",
                name(last.subject),
                certificate.display(),
                name(last.issuer),
                authorities.display()
            ));
        }
    }
    Ok(found)
}
