//! The output of `forebay tap -o json`: one line for each request, with the length of each value in place of the value.

use std::io::{self, BufRead, Read as _};

use crate::etcdserverpb::PutRequest;

/// The longest line that is read. Events of a tap are much shorter.
const LINE_MAX: u64 = 1 << 20;
/// The largest value that is assumed. No etcd accepts larger ones.
const VALUE_MAX: usize = 64 << 20;

/// Replaces the value by its length.
pub fn hide_value(put: &mut PutRequest) {
    put.value = put.value.len().to_string().into();
}

/// Returns the length of the value that [`hide_value`] replaced.
pub fn value_length(put: &PutRequest) -> usize {
    let length: Option<usize> = std::str::from_utf8(&put.value).ok().and_then(|digits| digits.parse().ok());
    length.unwrap_or(0).min(VALUE_MAX)
}

/// Reads the next line into `text`. Returns `false` at the end. A line that is too long is cut, so it is not valid JSON.
pub fn read_line(lines: &mut impl BufRead, text: &mut String) -> io::Result<bool> {
    text.clear();
    Ok(lines.take(LINE_MAX).read_line(text)? > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_length_of_a_hidden_value_is_known() {
        let mut put = PutRequest { value: "secret".into(), ..Default::default() };
        hide_value(&mut put);
        assert_eq!((&put.value[..], value_length(&put)), (&b"6"[..], 6));
        put.value = "99999999999".into();
        assert_eq!(value_length(&put), VALUE_MAX);
        put.value = "secret".into();
        assert_eq!(value_length(&put), 0);
    }
}
