//! The output of `forebay tap -o json`: one line for each request, with the length of each value in place of the value.

use std::io::{self, BufRead, Read as _};

use serde::de::IgnoredAny;

use crate::etcdserverpb::PutRequest;

/// The longest line that is read. Events of a tap are much shorter.
const LINE_MAX: u64 = 1 << 20;
/// The beginning of each event. It occurs nowhere else in a line, because quotes in a string are escaped.
const EVENT_START: &str = r#"{"atMicros":"#;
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

/// Reads the next line into `text`. Returns `false` at the end. A line that is too long is cut, so it is not valid
/// JSON.
///
/// Events that cannot be read are returned as missed requests. A full disk or a killed tap leaves an incomplete line,
/// to which the next tap may have appended its first event. Earlier releases also wrote long keys in full.
pub fn read_line(lines: &mut impl BufRead, text: &mut String) -> io::Result<bool> {
    let mut bytes = Vec::new();
    let len = lines.take(LINE_MAX).read_until(b'\n', &mut bytes)?;
    let line = String::from_utf8_lossy(&bytes);
    let line = line.trim_prefix('\u{feff}');
    let is_too_long = len as u64 == LINE_MAX && !line.ends_with('\n');
    let is_cut =
        || !line.ends_with('\n') && serde_json::from_str::<IgnoredAny>(line).is_err_and(|error| error.is_eof());
    let missed = match line.strip_prefix('{').map(|rest| rest.matches(EVENT_START).count()) {
        Some(_) if is_too_long && line.starts_with(EVENT_START) => lines.skip_until(b'\n').map(|_| 1)?,
        Some(appended) if !is_too_long && (appended > 0 || is_cut()) => 1 + appended,
        _ => 0,
    };
    *text = if missed == 0 { line.to_owned() } else { format!(r#"{{"missed":{missed}}}"#) };
    Ok(len > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_and_an_incomplete_last_line_do_no_harm() {
        let event = r#"{"client":"CN=é","refused":null,"tookMicros":15}"#;
        for len in 1..=event.len() {
            let file = [format!("\u{feff}{event}\n").as_bytes(), &event.as_bytes()[..len]].concat();
            let (mut rest, mut text) = (&file[..], String::new());
            let mut next = || read_line(&mut rest, &mut text).unwrap().then(|| text.trim_end().to_owned());
            let last = if len < event.len() { r#"{"missed":1}"# } else { event };
            assert_eq!([next(), next(), next()], [Some(event.to_owned()), Some(last.to_owned()), None]);
        }
    }

    #[test]
    fn a_very_long_event_and_one_that_was_appended_to_a_cut_line_are_missed() {
        let event = |key: &str| format!("{EVENT_START}1,\"key\":\"{key}\"}}\n");
        let (short, long) = (event("k"), event(&"k".repeat(3 << 20)));
        for len in 1..short.len() {
            let file = [&long, &short[..len], &short, &short].concat();
            let (mut rest, mut text) = (file.as_bytes(), String::new());
            let lines: Vec<_> =
                std::iter::from_fn(|| read_line(&mut rest, &mut text).unwrap().then(|| text.clone())).collect();
            assert_eq!(lines, [r#"{"missed":1}"#, r#"{"missed":2}"#, &short]);
        }
    }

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
