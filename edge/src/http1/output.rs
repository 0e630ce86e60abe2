//! Writes responses to a client: heads and bodies.

use std::io::{self, Write as _};

use ::http::{
    HeaderMap, Method, Request, StatusCode, Version,
    header::{CONNECTION, CONTENT_LENGTH, DATE, TE, TRANSFER_ENCODING},
    response::Parts,
};
use bytes::{Buf as _, Bytes};
use http_body::Frame;
use http_body_util::BodyExt as _;
use time::OffsetDateTime;
use tokio::io::{AsyncWrite, AsyncWriteExt as _, WriteHalf};

/// Data up to this length is copied to the buffer.
const COPIED: usize = 4 << 10;
/// The buffer is written when it has this size.
const FULL: usize = 32 << 10;

/// The writing side of a connection.
pub(super) struct Output<S> {
    stream: WriteHalf<S>,
    /// Data that was not written yet.
    buffer: Vec<u8>,
    version: Version,
    /// True for a `HEAD` request, whose response has no body.
    is_head: bool,
    takes_trailers: bool,
    /// True if another request may follow on this connection.
    pub(super) is_lasting: bool,
    rest: BodyFraming,
    /// The bytes that the current chunk still lacks.
    chunk_rest: u64,
}

/// The part of a body that was not written yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BodyFraming {
    Nothing,
    Bytes(u64),
    Chunks,
    /// The end of the connection ends the body.
    All,
}

impl<S: AsyncWrite> Output<S> {
    pub(super) fn new(stream: WriteHalf<S>) -> Output<S> {
        Output {
            stream,
            buffer: Vec::new(),
            version: Version::HTTP_11,
            is_head: false,
            takes_trailers: false,
            is_lasting: false,
            rest: BodyFraming::Nothing,
            chunk_rest: 0,
        }
    }

    pub(super) fn into_stream(self) -> WriteHalf<S> {
        self.stream
    }

    /// Begins the response to this request.
    pub(super) fn begin(&mut self, request: &Request<()>, is_lasting: bool) {
        let te = request.headers().get(TE).map(|value| value.as_bytes().to_ascii_lowercase()).unwrap_or_default();
        self.takes_trailers = te.windows(8).any(|word| word == b"trailers");
        (self.version, self.is_head, self.is_lasting) =
            (request.version(), request.method() == Method::HEAD, is_lasting);
    }

    /// Sends `100 Continue`, so that the client sends its body.
    pub(super) async fn send_continue(&mut self) -> io::Result<()> {
        self.buffer.extend_from_slice(b"HTTP/1.1 100 Continue\r\n\r\n");
        self.flush().await
    }

    /// Writes the head of a response with this body.
    pub(super) fn head<B: http_body::Body>(&mut self, head: &Parts, body: &B) {
        let has_body = !head.status.is_informational()
            && ![StatusCode::NO_CONTENT, StatusCode::NOT_MODIFIED].contains(&head.status);
        let len = body.size_hint().exact();
        let (framing, rest) = match len {
            _ if !has_body => (None, BodyFraming::Nothing),
            Some(len) => (Some((CONTENT_LENGTH, len.to_string())), BodyFraming::Bytes(len)),
            None if self.version == Version::HTTP_10 => (None, BodyFraming::All),
            None => (Some((TRANSFER_ENCODING, "chunked".to_owned())), BodyFraming::Chunks),
        };
        self.rest = if self.is_head { BodyFraming::Nothing } else { rest };
        self.is_lasting &= self.rest != BodyFraming::All;
        let number = if self.version == Version::HTTP_10 { 0 } else { 1 };
        let reason = head.status.canonical_reason().unwrap_or_default();
        self.line(format_args!("HTTP/1.{number} {} {reason}", head.status.as_u16()));
        self.fields(&head.headers);
        if let Some((name, value)) = framing.filter(|(name, _)| !head.headers.contains_key(name)) {
            self.line(format_args!("{name}: {value}"));
        }
        if !head.headers.contains_key(CONNECTION) {
            match (self.is_lasting, self.version) {
                (false, Version::HTTP_11) => self.line(format_args!("{CONNECTION}: close")),
                (true, Version::HTTP_10) => self.line(format_args!("{CONNECTION}: keep-alive")),
                _ => {}
            }
        }
        if !head.headers.contains_key(DATE) {
            self.line(format_args!("{DATE}: {}", date(OffsetDateTime::now_utc())));
        }
        self.line(format_args!(""));
    }

    fn line(&mut self, text: std::fmt::Arguments<'_>) {
        write!(self.buffer, "{text}\r\n").expect("writing to a Vec cannot fail");
    }

    fn fields(&mut self, headers: &HeaderMap) {
        for (name, value) in headers {
            let field = [name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"];
            field.into_iter().for_each(|part| self.buffer.extend_from_slice(part));
        }
    }

    /// Sends the response to an invalid request and closes the connection.
    pub(super) async fn refuse(&mut self, status: StatusCode, reason: &str) -> io::Result<()> {
        self.is_lasting = false;
        let (head, mut body) = crate::http::plain_response::refused_request(status, reason).into_parts();
        self.head(&head, &body);
        while let Some(Ok(frame)) = body.frame().await {
            self.frame(frame, 0).await?;
        }
        self.shutdown().await
    }

    /// Returns true if the body is not complete yet.
    pub(super) fn takes_more(&self) -> bool {
        self.rest != BodyFraming::Nothing
    }

    /// Writes the next frame of the body. A chunk also covers the `following` bytes, which the body has promised and
    /// with which one of its frames ends. So a message that comes in pieces is still one chunk.
    pub(super) async fn frame(&mut self, frame: Frame<Bytes>, following: u64) -> io::Result<()> {
        match frame.into_data() {
            Ok(data) if data.is_empty() => Ok(()),
            Ok(data) => self.data(data, following).await,
            Err(frame) => {
                if self.rest == BodyFraming::Chunks {
                    self.line(format_args!("0"));
                    if let (true, Ok(trailers)) = (self.takes_trailers, frame.into_trailers()) {
                        self.fields(&trailers);
                    }
                    self.line(format_args!(""));
                }
                self.rest = BodyFraming::Nothing;
                Ok(())
            }
        }
    }

    async fn data(&mut self, data: Bytes, following: u64) -> io::Result<()> {
        match &mut self.rest {
            BodyFraming::Chunks if self.chunk_rest == 0 => {
                self.line(format_args!("{:x}", data.len() as u64 + following));
                self.chunk_rest = following;
            }
            BodyFraming::Chunks => {
                let too_long = || io::Error::other("a frame of the response body crosses the end of its chunk");
                self.chunk_rest = self.chunk_rest.checked_sub(data.len() as u64).ok_or_else(too_long)?;
            }
            BodyFraming::Bytes(left) => {
                let too_long = || io::Error::other("the response body is longer than its Content-Length");
                *left = left.checked_sub(data.len() as u64).ok_or_else(too_long)?;
                if *left == 0 {
                    self.rest = BodyFraming::Nothing;
                }
            }
            BodyFraming::All | BodyFraming::Nothing => {}
        }
        if data.len() <= COPIED {
            self.buffer.extend_from_slice(&data);
        } else {
            self.stream.write_all_buf(&mut std::mem::take(&mut self.buffer).as_slice().chain(data)).await?;
        }
        if self.rest == BodyFraming::Chunks && self.chunk_rest == 0 {
            self.line(format_args!(""));
        }
        if self.buffer.len() >= FULL { self.flush().await } else { Ok(()) }
    }

    /// Ends the body.
    pub(super) fn end(&mut self) -> io::Result<()> {
        match std::mem::replace(&mut self.rest, BodyFraming::Nothing) {
            BodyFraming::Chunks => self.buffer.extend_from_slice(b"0\r\n\r\n"),
            BodyFraming::Bytes(1..) => {
                return Err(io::Error::other("the response body is shorter than its Content-Length"));
            }
            _ => {}
        }
        Ok(())
    }

    /// Writes the buffer to the connection.
    pub(super) async fn flush(&mut self) -> io::Result<()> {
        // The buffer is freed, because an idle connection should not keep one.
        self.stream.write_all(&std::mem::take(&mut self.buffer)).await?;
        self.stream.flush().await
    }

    /// Writes the buffer and closes the writing side of the connection.
    pub(super) async fn shutdown(&mut self) -> io::Result<()> {
        self.flush().await?;
        self.stream.shutdown().await
    }
}

/// Formats a time for the `Date` header field.
fn date(time: OffsetDateTime) -> String {
    const DAYS: [&str; 7] = ["Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun"];
    const MONTHS: [&str; 12] = ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];
    let (day_name, month) =
        (DAYS[usize::from(time.weekday().number_days_from_monday())], MONTHS[time.month() as usize - 1]);
    let (day, year, hour, minute, second) = (time.day(), time.year(), time.hour(), time.minute(), time.second());
    format!("{day_name}, {day:02} {month} {year} {hour:02}:{minute:02}:{second:02} GMT")
}
