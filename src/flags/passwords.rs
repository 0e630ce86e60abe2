//! Hides the password in a URL such as `http://user:password@host`, before a message quotes it.

/// Replaces the password in each `user:password@` of a text by `***`. It ends at a space or a comma, which URLs must
/// escape.
pub(super) fn hide_passwords(text: &str) -> String {
    let hide = |part: &str| {
        // The user begins after the scheme, or else with the word.
        let start = part.find("://").map(|at| at + 3).or_else(|| part.rfind(['"', '/']).map(|at| at + 1)).unwrap_or(0);
        let (user, _) = part[start..].split_once(':').filter(|_| part.ends_with('@'))?;
        Some(format!("{}{user}:***@", &part[..start]))
    };
    // A password may contain `@` too, so each part ends with the last one of a word.
    let words = text.split_inclusive(|c: char| c.is_whitespace() || c == ',');
    let parts = words.flat_map(|word| <[&str; 2]>::from(word.split_at(word.rfind('@').map_or(0, |at| at + 1))));
    parts.map(|part| hide(part).unwrap_or_else(|| part.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_passwords_are_hidden() {
        for (text, hidden) in [
            ("http://root:p/w@a:1", "http://root:***@a:1"),
            ("endpoint \"root:p@:w@a:1\": not http://b:pw@c", "endpoint \"root:***@a:1\": not http://b:***@c"),
            ("http://a:1,http://u:pä@b:1", "http://a:1,http://u:***@b:1"),
        ] {
            assert_eq!(hide_passwords(text), hidden);
        }
        for text in ["", "@", "http://root@a:1", "unix://@name", "error: me@host", "a:1/b@c", "é\u{a0}a@b"] {
            assert_eq!(hide_passwords(text), text);
        }
    }
}
