//! Formats one log line as zap's encoders do.

use std::{
    fmt::Write as _,
    time::{SystemTime, UNIX_EPOCH},
};

use time::OffsetDateTime;

use super::{Level, LogFormat};

/// The most bytes of a text in a field. Names and keys that clients have sent can be as long as a request.
const TEXT_MAX: usize = 8 << 10;

/// The value of a field.
pub(super) enum Value<'a> {
    Text(&'a str),
    Bool(bool),
    Int(i128),
    Float(f64),
}

/// A line under construction: the head, then the message, then the fields.
pub(super) struct Line {
    format: LogFormat,
    text: String,
    fields: usize,
}

impl Line {
    pub(super) fn new(format: LogFormat, level: Level, location: Option<(&str, u32)>, colour: bool) -> Line {
        let mut text = String::with_capacity(256);
        let time = timestamp(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros());
        let level_text = level.as_str();
        match format {
            LogFormat::Json => {
                let _ = write!(text, "{{\"level\":\"{level_text}\",\"ts\":\"{time}\"");
                if let Some((file, line)) = location {
                    text.push_str(",\"caller\":\"");
                    escape(&mut text, short(file));
                    let _ = write!(text, ":{line}\"");
                }
            }
            LogFormat::Console => {
                let (on, off) = if colour { (colour_of(level), "\x1b[0m") } else { ("", "") };
                let _ = write!(text, "{time}\t{on}{level_text}{off}");
                if let Some((file, line)) = location {
                    text.push('\t');
                    escape(&mut text, short(file));
                    let _ = write!(text, ":{line}");
                }
            }
        }
        Line { format, text, fields: 0 }
    }

    pub(super) fn message(&mut self, message: &str) {
        match self.format {
            LogFormat::Json => {
                self.text.push_str(",\"msg\":\"");
                escape(&mut self.text, message);
                self.text.push('"');
            }
            LogFormat::Console => {
                self.text.push('\t');
                control_free(&mut self.text, message);
            }
        }
    }

    pub(super) fn field(&mut self, key: &str, value: Value<'_>) {
        match (self.format, self.fields) {
            (LogFormat::Json, _) => self.text.push_str(",\""),
            (LogFormat::Console, 0) => self.text.push_str("\t{\""),
            (LogFormat::Console, _) => self.text.push_str(", \""),
        }
        self.fields += 1;
        escape(&mut self.text, key);
        self.text.push_str(if self.format == LogFormat::Json { "\":" } else { "\": " });
        let _ = match value {
            Value::Text(text) => {
                self.text.push('"');
                let (shown, rest) = text.split_at(text.floor_char_boundary(TEXT_MAX));
                escape(&mut self.text, shown);
                match rest.len() {
                    0 => write!(self.text, "\""),
                    len => write!(self.text, "... ({len} more bytes)\""),
                }
            }
            Value::Bool(value) => write!(self.text, "{value}"),
            Value::Int(value) => write!(self.text, "{value}"),
            Value::Float(value) if value.is_finite() => write!(self.text, "{value}"),
            // JSON has no number for infinity and NaN. zap writes their names as strings.
            Value::Float(value) => write!(self.text, "\"{value}\""),
        };
    }

    pub(super) fn finish(mut self) -> String {
        match (self.format, self.fields) {
            (LogFormat::Console, 0) => self.text.push('\n'),
            _ => self.text.push_str("}\n"),
        }
        self.text
    }
}

/// Escapes a text for JSON. Also escapes characters that move the cursor or change the direction of text.
fn escape(out: &mut String, text: &str) {
    for c in text.chars() {
        match c {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            c => push_visible(out, c),
        }
    }
}

fn control_free(out: &mut String, text: &str) {
    text.chars().for_each(|c| push_visible(out, c));
}

fn push_visible(out: &mut String, c: char) {
    match c {
        '\n' => out.push_str("\\n"),
        '\r' => out.push_str("\\r"),
        '\t' => out.push_str("\\t"),
        // Line and paragraph separators, and marks that change the direction of text.
        c if c.is_control()
            || matches!(c, '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}') =>
        {
            let _ = write!(out, "\\u{:04x}", c as u32);
        }
        c => out.push(c),
    }
}

fn colour_of(level: Level) -> &'static str {
    match level {
        Level::Debug => "\x1b[2m",
        Level::Info => "\x1b[36m",
        Level::Warn => "\x1b[33m",
        Level::Error | Level::Panic | Level::Fatal => "\x1b[31m",
    }
}

/// Returns the last two parts of a source file's path.
fn short(file: &str) -> &str {
    let cut = file.rmatch_indices('/').nth(1).map_or(0, |(at, _)| at + 1);
    &file[cut..]
}

/// Formats microseconds since 1970 as `2026-11-22T23:25:44.589506Z`.
pub(super) fn timestamp(micros: u128) -> String {
    let at = OffsetDateTime::from_unix_timestamp_nanos((micros * 1000).cast_signed());
    let at = at.unwrap_or(OffsetDateTime::UNIX_EPOCH);
    let ((year, month, day), (hour, minute, second, micros)) = (at.to_calendar_date(), at.to_hms_micro());
    format!("{year:04}-{:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{micros:06}Z", u8::from(month))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_utc_to_the_microsecond() {
        for (micros, text) in [
            (0, "1970-01-01T00:00:00.000000Z"),
            (951_782_400_000_001, "2000-02-29T00:00:00.000001Z"),
            (1_704_067_199_999_999, "2023-12-31T23:59:59.999999Z"),
            (4_107_542_400_000_000, "2100-03-01T00:00:00.000000Z"),
            (1_795_389_944_589_506, "2026-11-22T23:25:44.589506Z"),
        ] {
            assert_eq!(timestamp(micros), text);
        }
    }

    #[test]
    fn a_very_long_text_is_cut() {
        let mut line = Line::new(LogFormat::Json, Level::Warn, None, false);
        line.field("user", Value::Text(&"€".repeat(500_000)));
        let line: serde_json::Value = serde_json::from_str(&line.finish()).unwrap();
        assert_eq!(line["user"], "€".repeat(2730) + "... (1491810 more bytes)");
    }

    #[test]
    fn callers_are_cut_to_two_parts() {
        assert_eq!(short("/a/b/server/src/raft/driver.rs"), "raft/driver.rs");
        assert_eq!(short("src/main.rs"), "src/main.rs");
        assert_eq!(short("main.rs"), "main.rs");
    }
}
