//! Takes single messages out of a response stream. All others pass as they come, without being copied or collected.

use bytes::{Bytes, BytesMut};
use forebay_edge::{
    Body, BoxError, Response,
    grpc::{self, PREFIX},
};
use futures::stream;
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};

use super::watch_scanner::HEAD_BYTES;
use crate::request::call::CallFailure;

/// The largest message that is taken out. A larger one breaks the stream, and its client opens another one.
const TAKEN_BYTES_MAX: usize = 16 << 20;

/// The next part of a stream.
pub(crate) enum StreamPart {
    /// Bytes of messages that pass, or the trailers.
    Passed(Frame<Bytes>),
    /// A whole message, with its prefix.
    Taken(Bytes),
}

pub(crate) struct MessageFilter {
    body: Body,
    /// Bytes that were read and not returned yet.
    pending: Bytes,
    /// The bytes of a passing message that were not returned yet.
    left: usize,
}

impl MessageFilter {
    pub(crate) fn new(body: Body) -> MessageFilter {
        MessageFilter { body, pending: Bytes::new(), left: 0 }
    }

    /// Returns the next part. `passes` gets the prefix and the first [`HEAD_BYTES`] of a message. If it returns false,
    /// it may be asked again.
    pub(crate) async fn next(
        &mut self,
        mut passes: impl FnMut(&Bytes) -> bool,
    ) -> Result<Option<StreamPart>, BoxError> {
        loop {
            let (mut end, mut taken) = (self.left, None);
            while let Some((len, head)) = self.message_at(end) {
                if !passes(&head) {
                    taken = Some(len);
                    break;
                }
                end += len;
            }
            let passed = self.pending.split_to(end.min(self.pending.len()));
            self.left = end - passed.len();
            match taken {
                _ if !passed.is_empty() => return Ok(Some(StreamPart::Passed(Frame::data(passed)))),
                Some(len) if len <= self.pending.len() => {
                    return Ok(Some(StreamPart::Taken(self.pending.split_to(len))));
                }
                Some(len) if len > TAKEN_BYTES_MAX => {
                    return Err(CallFailure::Broken("a lagging member sent a very large message".into()).into());
                }
                _ => {}
            }
            // An empty slice would keep the connection's buffer alive while the stream is idle.
            let pending = Some(std::mem::take(&mut self.pending)).filter(|pending| !pending.is_empty());
            let Some(frame) = self.body.frame().await.transpose()? else { return Ok(None) };
            self.pending = match (frame.into_data(), pending) {
                (Ok(data), None) => data,
                (Ok(data), Some(pending)) => {
                    let mut joined = BytesMut::from(pending);
                    joined.extend_from_slice(&data);
                    joined.freeze()
                }
                (Err(trailers), _) => return Ok(Some(StreamPart::Passed(trailers))),
            };
        }
    }

    /// The length and the head of the message at this offset, both with the prefix. `None` until the head has arrived.
    fn message_at(&self, start: usize) -> Option<(usize, Bytes)> {
        let [_, len @ ..] = *self.pending.get(start..)?.first_chunk::<PREFIX>()?;
        let len = PREFIX + u32::from_be_bytes(len) as usize;
        let head_end = start + len.min(PREFIX + HEAD_BYTES);
        (head_end <= self.pending.len()).then(|| (len, self.pending.slice(start..head_end)))
    }
}

/// Shows the head of each message to `passes`, as [`MessageFilter::next`] does. `replace` gets each message that does
/// not pass, and returns the one to send instead.
pub(crate) fn replace_messages(
    response: Response,
    passes: impl Fn(&Bytes) -> bool + Send + Sync + 'static,
    replace: impl Fn(Bytes) -> Bytes + Send + 'static,
) -> Response {
    if grpc::code(response.headers()).is_some() {
        return response;
    }
    response.map(|body| {
        let state = (MessageFilter::new(body), passes, replace);
        let frames = stream::try_unfold(state, |(mut filter, passes, replace)| async {
            let frame = filter.next(&passes).await?.map(|part| match part {
                StreamPart::Passed(frame) => frame,
                StreamPart::Taken(message) => Frame::data(replace(message)),
            });
            Ok::<_, BoxError>(frame.map(|frame| (frame, (filter, passes, replace))))
        });
        Body::new(StreamBody::new(frames))
    })
}

/// Shows the head of each message to `inspect` before the message passes unchanged.
pub(crate) fn inspect_messages(response: Response, inspect: impl Fn(&Bytes) + Send + Sync + 'static) -> Response {
    let passes = move |head: &Bytes| {
        inspect(head);
        true
    };
    replace_messages(response, passes, std::convert::identity)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_same_messages_are_taken_however_the_stream_is_cut() {
        let messages = [&b"pass"[..], b"take", b"", &[b'p'; 5000], &[b't'; 5000], b"t", b"p"].map(grpc::framed);
        let is_taken = |message: &Bytes| message.get(PREFIX) == Some(&b't');
        for size in [1, 4, 5, 6, 100, 1000, 100_000] {
            let pieces: Vec<_> = messages.concat().chunks(size).map(Bytes::copy_from_slice).collect();
            let frames = stream::iter(pieces.into_iter().map(|piece| Ok::<_, BoxError>(Frame::data(piece))));
            let mut filter = MessageFilter::new(Body::new(StreamBody::new(frames)));
            let (mut all, mut taken) = (Vec::new(), Vec::new());
            while let Some(part) = filter.next(|head| !is_taken(head)).await.unwrap() {
                match part {
                    StreamPart::Passed(frame) => all.extend(frame.into_data().unwrap()),
                    StreamPart::Taken(message) => {
                        all.extend(message.clone());
                        taken.push(message);
                    }
                }
            }
            assert_eq!(all, messages.concat(), "pieces of {size}");
            assert_eq!(
                taken,
                messages.iter().filter(|message| is_taken(message)).collect::<Vec<_>>(),
                "pieces of {size}"
            );
        }
    }
}
