//! Checks quotas, for example quotas without limits, or with contradictory ones.

use super::{CheckPosition, Findings, name, prefixes::warn_about_notation, unique};
use crate::file::{Allowed, Hard, QuotaSpec};

/// etcd's default limit for a request. No object can be larger.
const REQUEST_BYTES_MAX: u64 = 1_572_864;

pub(super) fn check(quotas: &[QuotaSpec], position: &CheckPosition, findings: &mut Findings) {
    unique(quotas.iter().map(|quota| quota.name.as_str()), position, findings);
    for (at, quota) in quotas.iter().enumerate() {
        let position = position.index(at);
        name(&quota.name, &position, findings);
        check_entry(quota, &position, findings);
        let duplicate = quotas[..at].iter().find(|other| other.prefix == quota.prefix && other.per == quota.per);
        if let Some(duplicate) = duplicate {
            findings
                .error(&position.key("prefix"), format!("quota {:?} already covers the same keys", duplicate.name))
                .hint("merge the two quotas");
        }
        let around = quotas.iter().find(|outer| {
            outer.per.is_none() && outer.prefix != quota.prefix && quota.prefix.starts_with(&outer.prefix)
        });
        if let Some((outer, key)) = around.and_then(|outer| Some((outer, exceeds(&quota.hard, &outer.hard)?))) {
            findings.warn(
                &position.key("hard").key(key),
                format!("this limit is never reached: the enclosing quota {:?} has a lower one", outer.name),
            );
        }
    }
}

fn check_entry(quota: &QuotaSpec, position: &CheckPosition, findings: &mut Findings) {
    let slashes = quota.prefix.bytes().filter(|byte| *byte == b'/').count();
    if let Some(per) = quota.per.filter(|per| usize::from(per.0) <= slashes) {
        findings
            .error(
                &position.key("per"),
                format!("the prefix has {slashes} slashes: {per} would put all keys into one budget"),
            )
            .hint(format!("write segment({}) or more, or omit per", slashes + 1));
    }
    if quota.prefix.is_empty() {
        findings.warn(&position.key("prefix"), "the prefix is empty, so the quota covers all keys");
    } else if !warn_about_notation(&quota.prefix, &position.key("prefix"), findings) && !quota.prefix.ends_with('/') {
        findings
            .warn(&position.key("prefix"), format!("the quota also covers keys like {}x", quota.prefix))
            .hint("end the prefix with /");
    }
    let hard = &quota.hard;
    let hard_position = position.key("hard");
    if *hard == Hard::default() {
        findings
            .error(&hard_position, "the quota sets no limit")
            .hint("set objects, bytes, objectBytes or uncompactedBytes");
    }
    let set = [
        ("objects", hard.objects),
        ("bytes", hard.bytes),
        ("objectBytes", hard.object_bytes),
        ("uncompactedBytes", hard.uncompacted_bytes),
    ];
    for (key, _) in set.iter().filter(|(_, value)| value.is_some_and(|value| value.0 == 0)) {
        findings.warn(&hard_position.key(key), "a limit of 0 lets no object be created under this prefix");
    }
    if hard.object_bytes.is_some_and(|bytes| bytes.0 > REQUEST_BYTES_MAX) {
        findings.warn(
            &hard_position.key("objectBytes"),
            "this limit is never reached: it exceeds etcd's default request size limit",
        );
    }
    if let (Some(object), Some(bytes)) = (hard.object_bytes, hard.bytes)
        && object > bytes
    {
        findings.error(&hard_position.key("objectBytes"), format!("objectBytes must not exceed bytes ({bytes})"));
    }
    if let (Some(bytes), Some(uncompacted)) = (hard.bytes, hard.uncompacted_bytes)
        && bytes > uncompacted
    {
        findings.error(
            &hard_position.key("uncompactedBytes"),
            format!("uncompactedBytes must be at least bytes ({bytes})"),
        );
    }
    if let Some(allowed) = &quota.allow_when_exceeded
        && !(allowed.contains(&Allowed::Delete) && allowed.contains(&Allowed::LeaseRevoke))
    {
        findings.error(
            &position.key("allowWhenExceeded"),
            "Delete and LeaseRevoke must be allowed, or a full quota could never be freed",
        );
    }
}

/// The first limit of `inner` that is higher than the one of `outer`.
fn exceeds(inner: &Hard, outer: &Hard) -> Option<&'static str> {
    let wider = |inner: Option<crate::units::Quantity>, outer: Option<_>| {
        inner.zip(outer).is_some_and(|(inner, outer)| inner > outer)
    };
    if wider(inner.objects, outer.objects) {
        return Some("objects");
    }
    if wider(inner.bytes, outer.bytes) {
        return Some("bytes");
    }
    wider(inner.uncompacted_bytes, outer.uncompacted_bytes).then_some("uncompactedBytes")
}
