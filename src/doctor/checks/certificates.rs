//! Checks whether a certificate expires soon.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use forebay_edge::tls::CertificateValidity;

use super::{Finding, RECENT_WARNINGS, pass, warn};
use crate::{
    doctor::{
        command::{on_host, shell},
        facts::{Endpoint, Facts, host},
        file_metrics::{NOT_AFTER, NOT_BEFORE, REFUSED},
        text::format_duration,
    },
    flags::url::is_here,
};

/// How long before its end a certificate should be renewed, in seconds.
const RENEW_BEFORE: i64 = 30 * 86_400;

/// Returns the time at which a certificate is overdue. One that lasts only days is renewed by a program, usually when a
/// third of its time is left. So it is overdue when a fifth is left.
fn overdue_at(validity: CertificateValidity) -> i64 {
    validity.not_after - RENEW_BEFORE.min((validity.not_after - validity.not_before) / 5)
}

/// Returns a command that shows the dates of each certificate in a file, because an intermediate CA may expire first.
fn show(path: &Path) -> String {
    format!(
        "openssl storeutl -noout -text -certs {} | grep -E 'Not After|Subject:'",
        shell(&path.display().to_string())
    )
}

/// Returns the files that have a value of this metric at an endpoint. Files that the doctor has read itself are left
/// out, because the metrics are up to a minute old.
fn reported<'f>(facts: &'f Facts, metric: &'f str) -> impl Iterator<Item = (&'f Endpoint, PathBuf, f64)> {
    let all = facts.endpoints.iter().flat_map(move |endpoint| {
        let samples = endpoint.page.iter().flat_map(move |page| page.samples(metric));
        samples.map(move |(labels, value)| (endpoint, PathBuf::from(labels.get("file")), value))
    });
    all.filter(|(endpoint, file, _)| {
        !(is_here(host(&endpoint.url)) && facts.certificates.iter().any(|(read, _)| read == file))
    })
}

/// Reports the certificate that is the first to be overdue. `now` is Unix time. Returns `None` without TLS.
pub(super) fn expiry(facts: &Facts, now: i64) -> Option<Finding> {
    if let Some((path, reason)) = &facts.refused_certificate {
        return Some(warn("tls", format!("the previous content stays in use, and may expire: {reason}"), show(path)));
    }
    if let Some((Endpoint { url, .. }, file, _)) = reported(facts, REFUSED).find(|(.., is_refused)| *is_refused > 0.0) {
        let evidence =
            format!("{url} cannot use {}; the previous content stays in use, and may expire", file.display());
        return Some(warn("tls", evidence, on_host(host(url), RECENT_WARNINGS)));
    }
    let shown = facts.endpoints.iter().filter_map(|endpoint| {
        Some((endpoint.certificate?, format!("of {}", endpoint.url), facts.access.handshake(&endpoint.url)))
    });
    let stored =
        facts.certificates.iter().map(|(path, validity)| (*validity, format!("in {}", path.display()), show(path)));
    // The metrics also have peer certificates and CAs, which no handshake of the doctor shows.
    let in_metrics = reported(facts, NOT_AFTER).filter_map(|(Endpoint { url, .. }, file, not_after)| {
        let (.., not_before) =
            reported(facts, NOT_BEFORE).find(|(other, other_file, _)| other.url == *url && *other_file == file)?;
        let validity = CertificateValidity { not_before: not_before as i64, not_after: not_after as i64 };
        Some((validity, format!("in {} of {url}", file.display()), on_host(host(url), &show(&file))))
    });
    let (validity, source, next) =
        shown.chain(stored).chain(in_metrics).min_by_key(|(validity, ..)| overdue_at(*validity))?;
    let time = format_duration(Duration::from_secs(validity.not_after.abs_diff(now)));
    let evidence = match now <= validity.not_after {
        true => format!("the certificate {source} expires in {time}"),
        false => format!("the certificate {source} expired {time} ago"),
    };
    if now >= overdue_at(validity) {
        return Some(warn("tls", evidence + "; renew it, or the intermediate CA that has this date", next));
    }
    // An endpoint may not answer just because its certificate has expired.
    facts.endpoints.iter().all(|endpoint| endpoint.silent.is_none()).then(|| pass("tls", evidence))
}
