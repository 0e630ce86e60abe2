//! The formats of the two streams between members.
//!
//! A `message` stream has raft messages, each preceded by its length. A `msgapp` stream is more compact: if an append
//! continues where the last one ended, only its entries and the commit index are sent. Both sides remember that
//! position. All integers are big-endian.

use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use forebay_proto::raftpb::{Entry, Message, MessageType};
use http_body_util::BodyExt as _;
use prost::Message as _;

/// The size limit of a received message. Messages with a snapshot have their own limit in [`super::service`]. Normal
/// messages are much smaller: they have entries of up to one MiB in total, or a single entry of at most
/// `--max-request-bytes`.
pub(super) const MESSAGE_BYTES_MAX: u64 = 512 << 20;
/// The maximum number of entries in one append. Entries may be empty, so a limit in bytes alone would not limit the
/// memory.
const ENTRIES_MAX: u64 = 1 << 20;

/// The type bytes in a `msgapp` stream.
const HEARTBEAT: u8 = 0;
const ENTRIES: u8 = 1;
const WHOLE: u8 = 2;

/// The kind of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamKind {
    /// Appends of log entries.
    MsgApp,
    /// All other messages, except snapshots.
    Message,
}

impl StreamKind {
    /// The name in URL paths.
    pub fn name(self) -> &'static str {
        match self {
            StreamKind::MsgApp => "msgapp",
            StreamKind::Message => "message",
        }
    }
}

/// The reason why a stream cannot be read any further.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    /// The stream ended between two messages.
    #[error("the stream has ended")]
    Ended,
    /// The connection failed.
    #[error("{0}")]
    Connection(#[from] crate::raft::BoxError),
    /// Nothing was received in time, not even a heartbeat of the stream.
    #[error("nothing was received for {0:?}")]
    Silent(Duration),
    /// The stream ended within a message.
    #[error("the stream ended in the middle of a message")]
    Truncated,
    /// The stated length is too large for any message.
    #[error("message too large: {0} bytes or entries")]
    TooLarge(u64),
    /// The message cannot be decoded.
    #[error("{0}")]
    Decode(#[from] prost::DecodeError),
    /// The type byte is unknown.
    #[error("unknown message type {0}")]
    Unknown(u8),
}

/// Encodes the messages of one stream.
#[derive(Debug)]
pub struct Encoder {
    kind: StreamKind,
    /// Term and index of the last entry written to a `msgapp` stream.
    at: (u64, u64),
}

impl Encoder {
    /// Creates an encoder for a new stream.
    pub fn new(kind: StreamKind) -> Encoder {
        Encoder { kind, at: (0, 0) }
    }

    /// Appends a message to `out`.
    pub fn encode(&mut self, message: &Message, out: &mut BytesMut) {
        match self.kind {
            StreamKind::Message => put_message(message, out),
            StreamKind::MsgApp if (message.log_term(), message.index()) == self.at && message.term() == self.at.0 => {
                out.put_u8(ENTRIES);
                out.put_u64(message.entries.len() as u64);
                for entry in &message.entries {
                    out.put_u64(entry.encoded_len() as u64);
                    entry.encode_raw(out);
                }
                out.put_u64(message.commit());
                self.at.1 += message.entries.len() as u64;
            }
            StreamKind::MsgApp => {
                out.put_u8(WHOLE);
                put_message(message, out);
                self.at = ends_at(message);
            }
        }
    }

    /// Appends a heartbeat, which shows that the connection works.
    pub fn heartbeat(&self, out: &mut BytesMut) {
        match self.kind {
            StreamKind::MsgApp => out.put_u8(HEARTBEAT),
            StreamKind::Message => put_message(&link_heartbeat(), out),
        }
    }
}

pub(super) fn put_message(message: &Message, out: &mut BytesMut) {
    out.put_u64(message.encoded_len() as u64);
    message.encode_raw(out);
}

/// The term of an append, and the index of its last entry.
fn ends_at(message: &Message) -> (u64, u64) {
    (message.term(), message.entries.last().map_or(message.index(), Entry::index))
}

/// A heartbeat without sender and receiver. The zeros are sent explicitly; every etcd release can read this.
fn link_heartbeat() -> Message {
    Message { r#type: Some(MessageType::MsgHeartbeat as i32), from: Some(0), to: Some(0), ..Message::default() }
}

/// Decodes the messages of one stream.
#[derive(Debug)]
pub struct Decoder {
    kind: StreamKind,
    from: u64,
    to: u64,
    at: (u64, u64),
}

impl Decoder {
    /// Creates a decoder for a new stream from member `from` to member `to`.
    pub fn new(kind: StreamKind, from: u64, to: u64) -> Decoder {
        Decoder { kind, from, to, at: (0, 0) }
    }

    /// Reads the next message. Returns `None` for a heartbeat of the stream.
    pub async fn decode<B: Source>(&mut self, bytes: &mut BodyReader<B>) -> Result<Option<Message>, StreamError> {
        match self.kind {
            StreamKind::Message => {
                let message = bytes.message(MESSAGE_BYTES_MAX).await?;
                let is_heartbeat = message.r#type() == MessageType::MsgHeartbeat && message.from() == 0;
                Ok((!is_heartbeat).then_some(message))
            }
            StreamKind::MsgApp => match bytes.first().await? {
                HEARTBEAT => Ok(None),
                ENTRIES => self.entries(bytes).await.map(Some),
                WHOLE => {
                    let message = bytes.message(MESSAGE_BYTES_MAX).await.map_err(within)?;
                    self.at = ends_at(&message);
                    Ok(Some(message))
                }
                unknown => Err(StreamError::Unknown(unknown)),
            },
        }
    }

    async fn entries<B: Source>(&mut self, bytes: &mut BodyReader<B>) -> Result<Message, StreamError> {
        let count = bytes.u64().await.map_err(within)?;
        if count > ENTRIES_MAX {
            return Err(StreamError::TooLarge(count));
        }
        let (term, index) = self.at;
        let (mut entries, mut total) = (Vec::new(), 0);
        for _ in 0..count {
            let len = bytes.u64().await.map_err(within)?;
            total += len.min(MESSAGE_BYTES_MAX + 1);
            if total > MESSAGE_BYTES_MAX {
                return Err(StreamError::TooLarge(total));
            }
            entries.push(Entry::decode(bytes.take(len as usize).await.map_err(within)?)?);
        }
        let commit = bytes.u64().await.map_err(within)?;
        self.at.1 = index.wrapping_add(count);
        Ok(Message {
            r#type: Some(MessageType::MsgApp as i32),
            from: Some(self.from),
            to: Some(self.to),
            term: Some(term),
            log_term: Some(term),
            index: Some(index),
            entries,
            commit: Some(commit),
            ..Message::default()
        })
    }
}

/// Converts the end of the stream to an error, because it came in the middle of a message.
fn within(error: StreamError) -> StreamError {
    match error {
        StreamError::Ended => StreamError::Truncated,
        error => error,
    }
}

/// The body of a request or a response.
pub trait Source: http_body::Body<Data = Bytes, Error: Into<crate::raft::BoxError>> + Unpin + Send {}

impl<B: http_body::Body<Data = Bytes, Error: Into<crate::raft::BoxError>> + Unpin + Send> Source for B {}

/// Reads pieces of known length from a body. It buffers received data that is not yet needed, and limits the wait for
/// each frame.
pub struct BodyReader<B> {
    body: B,
    buffer: BytesMut,
    frame_timeout: Duration,
}

impl<B: Source> BodyReader<B> {
    /// Creates a reader that waits at most `frame_timeout` for each frame.
    pub fn new(body: B, frame_timeout: Duration) -> BodyReader<B> {
        BodyReader { body, buffer: BytesMut::new(), frame_timeout }
    }

    /// Returns the next data frame, or `None` at the end.
    pub async fn frame(&mut self) -> Result<Option<Bytes>, StreamError> {
        if !self.buffer.is_empty() {
            return Ok(Some(self.buffer.split().freeze()));
        }
        self.read().await
    }

    async fn read(&mut self) -> Result<Option<Bytes>, StreamError> {
        loop {
            let frame = tokio::time::timeout(self.frame_timeout, self.body.frame());
            let Some(frame) = frame.await.map_err(|_| StreamError::Silent(self.frame_timeout))? else {
                return Ok(None);
            };
            // Trailers are ignored.
            if let Ok(data) = frame.map_err(|error| StreamError::Connection(error.into()))?.into_data() {
                return Ok(Some(data));
            }
        }
    }

    /// Reads the next `len` bytes.
    async fn take(&mut self, len: usize) -> Result<Bytes, StreamError> {
        while self.buffer.len() < len {
            match self.read().await? {
                Some(data) => self.buffer.extend_from_slice(&data),
                None if self.buffer.is_empty() => return Err(StreamError::Ended),
                None => return Err(StreamError::Truncated),
            }
        }
        Ok(self.buffer.split_to(len).freeze())
    }

    async fn first(&mut self) -> Result<u8, StreamError> {
        Ok(self.take(1).await?[0])
    }

    async fn u64(&mut self) -> Result<u64, StreamError> {
        let bytes = self.take(8).await?;
        Ok(u64::from_be_bytes(bytes[..].try_into().expect("eight bytes were taken")))
    }

    /// Reads a message that is preceded by its length.
    pub async fn message(&mut self, max: u64) -> Result<Message, StreamError> {
        let len = self.u64().await?;
        if len > max {
            return Err(StreamError::TooLarge(len));
        }
        Ok(Message::decode(self.take(len as usize).await.map_err(within)?)?)
    }

    /// Reads everything up to the end. Fails if this is more than `max` bytes.
    pub async fn all(mut self, max: usize) -> Result<Bytes, StreamError> {
        while let Some(data) = self.read().await? {
            if self.buffer.len() + data.len() > max {
                return Err(StreamError::TooLarge((self.buffer.len() + data.len()) as u64));
            }
            self.buffer.extend_from_slice(&data);
        }
        Ok(self.buffer.freeze())
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use http_body_util::Full;

    const IO_TIMEOUT: Duration = Duration::from_secs(5);

    fn entry(index: u64, term: u64, data: &'static str) -> Entry {
        Entry { term: Some(term), index: Some(index), r#type: Some(0), data: Some(data.into()) }
    }

    fn append(term: u64, log_term: u64, index: u64, entries: Vec<Entry>) -> Message {
        Message {
            r#type: Some(MessageType::MsgApp as i32),
            from: Some(1),
            to: Some(2),
            term: Some(term),
            log_term: Some(log_term),
            index: Some(index),
            commit: Some(index),
            entries,
            ..Message::default()
        }
    }

    async fn decode_all(kind: StreamKind, bytes: impl Into<Bytes>) -> Result<Vec<Option<Message>>, StreamError> {
        let mut bytes = BodyReader::new(Full::new(bytes.into()), IO_TIMEOUT);
        let mut decoder = Decoder::new(kind, 1, 2);
        let mut decoded = Vec::new();
        loop {
            match decoder.decode(&mut bytes).await {
                Ok(message) => decoded.push(message),
                Err(StreamError::Ended) => return Ok(decoded),
                Err(error) => return Err(error),
            }
        }
    }

    #[tokio::test]
    async fn appends_that_follow_each_other_are_only_entries() {
        let messages = [
            append(3, 2, 10, vec![entry(11, 3, "a")]),
            append(3, 3, 11, vec![entry(12, 3, "b"), entry(13, 3, "c")]),
            append(3, 3, 13, vec![]),
            // This append starts again at an earlier entry, so it is sent as a whole message.
            append(3, 2, 10, vec![entry(11, 3, "a")]),
            append(4, 3, 11, vec![entry(12, 4, "d")]),
        ];
        let mut encoder = Encoder::new(StreamKind::MsgApp);
        let mut out = BytesMut::new();
        let mut tags = Vec::new();
        for message in &messages {
            tags.push((out.len(), message));
            encoder.encode(message, &mut out);
        }
        encoder.heartbeat(&mut out);
        let kinds: Vec<u8> = tags.iter().map(|(at, _)| out[*at]).collect();
        assert_eq!(kinds, [WHOLE, ENTRIES, ENTRIES, WHOLE, WHOLE]);
        let decoded = decode_all(StreamKind::MsgApp, out.freeze()).await.unwrap();
        assert_eq!(decoded[..5], messages.map(Some));
        assert_eq!(decoded[5..], [None]);
    }

    #[tokio::test]
    async fn messages_survive_a_round_trip_and_link_heartbeats_are_skipped() {
        let message = append(3, 2, 10, vec![entry(11, 3, "a")]);
        let mut encoder = Encoder::new(StreamKind::Message);
        let mut out = BytesMut::new();
        encoder.encode(&message, &mut out);
        encoder.heartbeat(&mut out);
        encoder.encode(&message, &mut out);
        let decoded = decode_all(StreamKind::Message, out.freeze()).await.unwrap();
        assert_eq!(decoded, [Some(message.clone()), None, Some(message)]);
    }

    #[tokio::test]
    async fn a_declared_length_allocates_nothing_and_truncation_is_an_error() {
        for (kind, bytes, refused) in [
            (StreamKind::Message, &b"\xff\xff\xff\xff\xff\xff\xff\xff"[..], "bytes or entries"),
            (StreamKind::MsgApp, b"\x01\xff\xff\xff\xff\xff\xff\xff\xff", "bytes or entries"),
            (StreamKind::MsgApp, b"\x01\0\0\0\0\0\0\0\x02\xff\xff\xff\xff\xff\xff\xff\xff", "bytes or entries"),
            (StreamKind::MsgApp, b"\x07", "unknown message type 7"),
            (StreamKind::Message, b"\0\0\0\0\0\0\0\x05ab", "in the middle of a message"),
            (StreamKind::MsgApp, b"\x02\0\0", "in the middle of a message"),
            (StreamKind::Message, b"\0\0\0\0\0\0\0\x02\x08\xff", "varint"),
        ] {
            let error = decode_all(kind, bytes).await.unwrap_err().to_string();
            assert!(error.contains(refused), "{bytes:?}: {error}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_stream_is_given_up() {
        let silent = http_body_util::StreamBody::new(futures::stream::pending::<
            Result<http_body::Frame<Bytes>, std::io::Error>,
        >());
        let mut bytes = BodyReader::new(silent, IO_TIMEOUT);
        let error = Decoder::new(StreamKind::MsgApp, 1, 2).decode(&mut bytes).await.unwrap_err();
        assert_matches!(error, StreamError::Silent(_), "{error}");
    }
}
