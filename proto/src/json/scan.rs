//! Splits a stream of bytes into JSON values. It checks only the grammar, not the meaning of the values.
//!
//! A client stream is a sequence of values with any white space in between. A value may arrive in any number of pieces.
//! The scanner keeps its state between the pieces, so it reads every byte once. Its memory use is one entry for each
//! open bracket.

use std::borrow::Cow;

use bytes::{Bytes, BytesMut};

use super::{DEPTH_MAX, Error, Position};

/// The memory of values up to this length is used again.
const KEPT_BYTES_MAX: usize = 64 << 10;

/// A buffer for received bytes, from which complete values are taken.
#[derive(Debug, Default)]
pub struct Values {
    buffer: BytesMut,
    /// The number of bytes at the front of `buffer` that the scanner has read.
    scanned: usize,
    scanner: Scanner,
}

impl Values {
    /// Adds received bytes.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// The number of bytes in the buffer. The caller must limit it.
    pub fn buffered(&self) -> usize {
        self.buffer.len()
    }

    /// Takes the next complete value. Returns `None` if more bytes are needed; then call it again after
    /// [`Values::push`].
    ///
    /// No value can be taken after an error, because the start of the next one is unknown.
    pub fn take_next(&mut self) -> Result<Option<Bytes>, Error> {
        let mut len = 0;
        let found = self.scanner.scan(&self.buffer[self.scanned..], &mut len);
        match found {
            Err(error) => {
                self.scanned += len;
                Err(error)
            }
            Ok(true) => Ok(Some(self.split(self.scanned + len))),
            Ok(false) => {
                self.scanned = self.buffer.len();
                Ok(None)
            }
        }
    }

    /// Takes the last value at the end of the input. Only a number can still be there, because nothing else marks its
    /// end.
    pub fn finish(&mut self) -> Result<Option<Bytes>, Error> {
        match self.take_next()? {
            Some(value) => Ok(Some(value)),
            None if self.scanner.is_number_at_top() => Ok(Some(self.split(self.scanned))),
            None if self.scanner.is_between_values() => Ok(None),
            None => Err(Error::Truncated),
        }
    }

    /// The position up to which the current value was read. After an error, it is the position of the error.
    pub fn position(&self) -> Position {
        Position::of(&self.buffer, self.scanned)
    }

    fn split(&mut self, len: usize) -> Bytes {
        self.scanned = 0;
        self.scanner = Scanner::default();
        let value = self.buffer.split_to(len).freeze();
        // The rest would keep the memory of a long value for as long as the stream lasts.
        if len > KEPT_BYTES_MAX.max(self.buffer.len()) {
            self.buffer = self.buffer[..].into();
        }
        value
    }
}

#[derive(Debug, Default)]
struct Scanner {
    state: State,
    /// The open objects and arrays. The innermost is the last one.
    open: Vec<Container>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Container {
    Object,
    Array,
}

/// The expected next input.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    /// A value.
    #[default]
    Value,
    /// A value or `]`, after `[`.
    FirstElement,
    /// A name or `}`, after `{`.
    FirstName,
    /// A name, after a comma.
    Name,
    /// A colon, after a name.
    Colon,
    /// A comma or the end of the container, after a value.
    AfterValue,
    /// The rest of a string.
    String { is_name: bool },
    /// The character after a backslash.
    Escape { is_name: bool },
    /// This number of hexadecimal digits.
    Hex { is_name: bool, left: u8 },
    /// The first digit, after a minus sign.
    Minus,
    /// After a leading zero. No digit may follow.
    Zero,
    /// More digits before the point.
    Digits,
    /// The first digit after the point.
    Point,
    /// More digits after the point.
    Fraction,
    /// A sign or the first digit of the exponent.
    Exponent,
    /// The first digit of the exponent, after its sign.
    ExponentSign,
    /// More digits of the exponent.
    ExponentDigits,
    /// The rest of `true`, `false` or `null`. `seen` bytes of the word were read.
    Literal { word: &'static str, seen: usize },
}

impl Scanner {
    /// Continues with `bytes`, and counts in `at` those that belong to the value. Returns true if the value is
    /// complete.
    fn scan(&mut self, bytes: &[u8], at: &mut usize) -> Result<bool, Error> {
        while *at < bytes.len() {
            if let State::String { .. } = self.state {
                *at += plain_text(&bytes[*at..]);
                if *at == bytes.len() {
                    break;
                }
            }
            if self.is_number_at_top() && !self.state.goes_on_with(bytes[*at]) {
                return Ok(true);
            }
            self.step(bytes[*at])?;
            *at += 1;
            if self.state == State::AfterValue && self.open.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn is_between_values(&self) -> bool {
        self.state == State::Value && self.open.is_empty()
    }

    fn is_number_at_top(&self) -> bool {
        self.open.is_empty() && self.state.is_complete_number()
    }

    fn step(&mut self, byte: u8) -> Result<(), Error> {
        self.state = match (self.state, byte) {
            (
                State::Value | State::FirstElement | State::FirstName | State::Name | State::Colon | State::AfterValue,
                b' ' | b'\t' | b'\r' | b'\n',
            ) => self.state,

            (State::FirstElement, b']') | (State::FirstName, b'}') => self.close(),
            (State::Value | State::FirstElement, _) => self.begin(byte)?,
            (State::FirstName | State::Name, b'"') => State::String { is_name: true },
            (State::FirstName | State::Name, _) => {
                return unexpected(byte, "looking for beginning of object key string");
            }
            (State::Colon, b':') => State::Value,
            (State::Colon, _) => return unexpected(byte, "after object key"),
            (State::AfterValue, _) => self.after_value(byte)?,

            (State::String { is_name: true }, b'"') => State::Colon,
            (State::String { is_name: false }, b'"') => State::AfterValue,
            (State::String { is_name }, b'\\') => State::Escape { is_name },
            (State::String { .. }, 0..b' ') => return unexpected(byte, "in string literal"),
            (State::String { .. }, _) => self.state,
            (State::Escape { is_name }, b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't') => {
                State::String { is_name }
            }
            (State::Escape { is_name }, b'u') => State::Hex { is_name, left: 4 },
            (State::Escape { .. }, _) => return unexpected(byte, "in string escape code"),
            (State::Hex { is_name, left: 1 }, _) if byte.is_ascii_hexdigit() => State::String { is_name },
            (State::Hex { is_name, left }, _) if byte.is_ascii_hexdigit() => State::Hex { is_name, left: left - 1 },
            (State::Hex { .. }, _) => return unexpected(byte, "in \\u hexadecimal character escape"),

            (State::Minus, b'0') => State::Zero,
            (State::Minus | State::Digits, b'0'..=b'9') => State::Digits,
            (State::Minus, _) => return unexpected(byte, "in numeric literal"),
            (State::Zero | State::Digits, b'.') => State::Point,
            (State::Point | State::Fraction, b'0'..=b'9') => State::Fraction,
            (State::Point, _) => return unexpected(byte, "after decimal point in numeric literal"),
            (State::Zero | State::Digits | State::Fraction, b'e' | b'E') => State::Exponent,
            (State::Exponent, b'+' | b'-') => State::ExponentSign,
            (State::Exponent | State::ExponentSign | State::ExponentDigits, b'0'..=b'9') => State::ExponentDigits,
            (State::Exponent | State::ExponentSign, _) => return unexpected(byte, "in exponent of numeric literal"),
            (State::Zero | State::Digits | State::Fraction | State::ExponentDigits, _) => {
                // A number ends only with the next byte, which may belong to something else. So process this byte
                // again.
                self.state = State::AfterValue;
                return self.step(byte);
            }

            (State::Literal { word, seen }, _) => {
                let expected = word.as_bytes()[seen];
                if byte != expected {
                    return unexpected(byte, format!("in literal {word} (expecting {:?})", char::from(expected)));
                }
                if seen + 1 == word.len() { State::AfterValue } else { State::Literal { word, seen: seen + 1 } }
            }
        };
        Ok(())
    }

    fn begin(&mut self, byte: u8) -> Result<State, Error> {
        Ok(match byte {
            b'{' => self.open(Container::Object, State::FirstName)?,
            b'[' => self.open(Container::Array, State::FirstElement)?,
            b'"' => State::String { is_name: false },
            b'-' => State::Minus,
            b'0' => State::Zero,
            b'1'..=b'9' => State::Digits,
            b't' => State::Literal { word: "true", seen: 1 },
            b'f' => State::Literal { word: "false", seen: 1 },
            b'n' => State::Literal { word: "null", seen: 1 },
            _ => return unexpected(byte, "looking for beginning of value"),
        })
    }

    fn after_value(&mut self, byte: u8) -> Result<State, Error> {
        match (self.open.last(), byte) {
            (Some(Container::Object), b',') => Ok(State::Name),
            (Some(Container::Array), b',') => Ok(State::Value),
            (Some(Container::Object), b'}') | (Some(Container::Array), b']') => Ok(self.close()),
            (Some(Container::Object), _) => unexpected(byte, "after object key:value pair"),
            (Some(Container::Array), _) => unexpected(byte, "after array element"),
            (None, _) => unreachable!("a value at the top is taken out when it ends"),
        }
    }

    fn open(&mut self, container: Container, state: State) -> Result<State, Error> {
        if self.open.len() == DEPTH_MAX {
            return Err(Error::TooDeep);
        }
        self.open.push(container);
        Ok(state)
    }

    fn close(&mut self) -> State {
        self.open.pop();
        State::AfterValue
    }
}

impl State {
    fn is_complete_number(self) -> bool {
        matches!(self, State::Zero | State::Digits | State::Fraction | State::ExponentDigits)
    }

    /// Returns true if `byte` continues a number that is already complete.
    fn goes_on_with(self, byte: u8) -> bool {
        match byte {
            b'0'..=b'9' => self != State::Zero,
            b'.' => matches!(self, State::Zero | State::Digits),
            b'e' | b'E' => self != State::ExponentDigits,
            _ => false,
        }
    }
}

/// The number of bytes before the next quote, escape or control character in a string. Strings are the longest parts of
/// a request, so they are searched with fast functions.
fn plain_text(bytes: &[u8]) -> usize {
    let text = &bytes[..memchr::memchr2(b'"', b'\\', bytes).unwrap_or(bytes.len())];
    let has_control = text.iter().fold(false, |found, byte| found | (*byte < b' '));
    if has_control { text.iter().position(|byte| *byte < b' ').unwrap_or(text.len()) } else { text.len() }
}

fn unexpected<T>(byte: u8, place: impl Into<Cow<'static, str>>) -> Result<T, Error> {
    Err(Error::Syntax { found: char::from(byte), place: place.into() })
}
