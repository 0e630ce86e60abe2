//! Checks whether a certificate expires soon.

use std::{path::Path, time::Duration};

use forebay_edge::tls::CertificateValidity;

use super::{Finding, pass, warn};
use crate::doctor::{command::shell, facts::Facts, text::format_duration};

/// How long before its end a certificate should be renewed, in seconds.
const RENEW_BEFORE: i64 = 30 * 86_400;

/// Returns the time at which a certificate is overdue. One that lasts only days is renewed by a program, usually when a
/// third of its time is left. So it is overdue when a fifth is left.
fn overdue_at(validity: CertificateValidity) -> i64 {
    validity.not_after - RENEW_BEFORE.min((validity.not_after - validity.not_before) / 5)
}

/// Reports the certificate that is the first to be overdue. `now` is Unix time. Returns `None` without TLS.
pub(super) fn expiry(facts: &Facts, now: i64) -> Option<Finding> {
    let show = |path: &Path| format!("openssl x509 -noout -subject -dates -in {}", shell(&path.display().to_string()));
    if let Some((path, reason)) = &facts.refused_certificate {
        return Some(warn(
            "tls",
            format!("the previous certificate stays in use, and may expire: {reason}"),
            show(path),
        ));
    }
    let shown = facts.endpoints.iter().filter_map(|endpoint| {
        Some((endpoint.certificate?, format!("of {}", endpoint.url), facts.access.handshake(&endpoint.url)))
    });
    let stored =
        facts.certificates.iter().map(|(path, validity)| (*validity, format!("in {}", path.display()), show(path)));
    let (validity, source, next) = shown.chain(stored).min_by_key(|(validity, ..)| overdue_at(*validity))?;
    let time = format_duration(Duration::from_secs(validity.not_after.abs_diff(now)));
    let evidence = match now <= validity.not_after {
        true => format!("the certificate {source} expires in {time}"),
        false => format!("the certificate {source} expired {time} ago"),
    };
    if now >= overdue_at(validity) {
        return Some(warn("tls", evidence + "; renew it", next));
    }
    // An endpoint may not answer just because its certificate has expired.
    facts.endpoints.iter().all(|endpoint| endpoint.silent.is_none()).then(|| pass("tls", evidence))
}
