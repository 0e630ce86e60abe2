//! Checks the key prefixes of rules, quotas and namespaces for notation that a policy takes literally.

use super::{CheckPosition, Findings};

/// Warns if a prefix probably does not match the keys that its author means. Returns true if it has warned.
pub(super) fn warn_about_notation(prefix: &str, position: &CheckPosition, findings: &mut Findings) -> bool {
    let (text, hint) = if prefix.contains('*') {
        ("* is no wildcard in a prefix", "end the prefix before it".to_owned())
    } else if prefix.starts_with(['“', '”', '„', '‘', '’']) {
        ("the typographic quotes are part of the prefix", "use \" or '".to_owned())
    } else if let Some(bytes) = escaped_bytes(prefix) {
        let hint = match String::from_utf8(bytes) {
            Ok(meant) => format!("write {}", serde_json::Value::from(meant)),
            Err(_) => "end the prefix before it".to_owned(),
        };
        ("\\x does not stand for a byte in a prefix", hint)
    } else {
        return false;
    };
    findings.warn(position, text).hint(hint);
    true
}

/// Returns the bytes of a prefix that was copied from `forebay top`, which prints `ü` as `\xc3\xbc`.
fn escaped_bytes(prefix: &str) -> Option<Vec<u8>> {
    if !prefix.is_ascii() {
        // In double quotes, YAML has turned each byte into a character.
        let bytes: Vec<u8> = prefix.chars().map(|c| u8::try_from(c).ok()).collect::<Option<_>>()?;
        return str::from_utf8(&bytes).is_ok().then_some(bytes);
    }
    let mut parts = prefix.split("\\x");
    let mut bytes = Vec::from(parts.next()?);
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend(rest.bytes());
    }
    (bytes.len() < prefix.len()).then_some(bytes)
}
