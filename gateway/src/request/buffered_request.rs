//! Reads the first message of a request, and restores the body for forwarding.

use std::{
    collections::VecDeque,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::{Bytes, BytesMut};
use forebay_edge::{Body, BoxError, grpc::PREFIX};
use http_body::Frame;
use http_body_util::BodyExt as _;
use tonic::Status;

use super::call::CallFailure;

/// etcd's error if a client sends a second message where the method allows only one.
const SECOND_MESSAGE_ERROR: &str =
    "cardinality violation: received multiple request messages for non-client-streaming RPC";

/// A request body after its first message was read.
pub(crate) struct BufferedRequest {
    /// The first message without its prefix. `None` if the message is incomplete, compressed or too long. The upstream
    /// reports such errors better.
    pub(crate) message: Option<Bytes>,
    /// The whole body, with the part that was read at its beginning.
    pub(crate) body: Body,
}

/// Reads the first message, of at most `max` bytes.
///
/// Set `read_to_end` for methods that the upstream answers only after the end of the request body. Then the whole body
/// is read first, so that a slow upload does not keep the upstream waiting.
///
/// `reserve` gets the length of the message with its prefix, once the message is complete. A length that a client only
/// announces reserves no memory.
pub(crate) async fn read<E: From<CallFailure>>(
    mut body: Body,
    max: usize,
    read_to_end: bool,
    reserve: impl FnOnce(usize) -> Result<(), E>,
) -> Result<BufferedRequest, E> {
    if let Some(message) = body.message(max) {
        reserve(PREFIX + message.len())?;
        return Ok(BufferedRequest { message: Some(message), body });
    }
    let mut pieces = VecDeque::new();
    let (mut len, mut has_ended) = (0, false);
    let mut reserve = Some(reserve);
    loop {
        match framed_len(&pieces, len) {
            Some(frame_len) if frame_len > max + PREFIX => break,
            Some(frame_len) if len >= frame_len => {
                if let Some(reserve) = reserve.take() {
                    reserve(frame_len)?;
                }
                if !read_to_end || has_ended {
                    let is_compressed = pieces.iter().find_map(|piece: &Bytes| piece.first()) != Some(&0);
                    let message = (!is_compressed).then(|| first_message(&mut pieces, frame_len));
                    return Ok(BufferedRequest { message, body: rejoin(pieces, body) });
                }
                if len > frame_len {
                    return Err(CallFailure::Refused(Status::internal(SECOND_MESSAGE_ERROR)).into());
                }
            }
            _ if has_ended => break,
            _ => {}
        }
        let Some(frame) = body.frame().await else {
            has_ended = true;
            continue;
        };
        // gRPC requests have no trailers. etcd ignores those that a client sends, so they are dropped.
        if let Ok(piece) = frame.map_err(CallFailure::from_body)?.into_data() {
            len += piece.len();
            pieces.push_back(piece);
        }
    }
    Ok(BufferedRequest { message: None, body: rejoin(pieces, body) })
}

/// Returns the length of the first message with its prefix, or `None` if the prefix is incomplete.
fn framed_len(pieces: &VecDeque<Bytes>, len: usize) -> Option<usize> {
    if len < PREFIX {
        return None;
    }
    let mut prefix = pieces.iter().flat_map(|piece| piece.iter()).skip(1);
    let mut next = || *prefix.next().expect("the length was checked");
    Some(PREFIX + u32::from_be_bytes([next(), next(), next(), next()]) as usize)
}

/// Returns the first message. If it came in several pieces, they are joined, so that it is in memory only once.
fn first_message(pieces: &mut VecDeque<Bytes>, frame_len: usize) -> Bytes {
    if pieces[0].len() < frame_len {
        let mut joined = BytesMut::with_capacity(pieces.iter().map(Bytes::len).sum());
        pieces.drain(..).for_each(|piece| joined.extend_from_slice(&piece));
        pieces.push_back(joined.freeze());
    }
    pieces[0].slice(PREFIX..frame_len)
}

/// Puts the pieces that were already read back in front of the rest of the body.
pub(crate) fn rejoin(mut pieces: VecDeque<Bytes>, rest: Body) -> Body {
    let ended = http_body::Body::is_end_stream(&rest);
    match (pieces.len(), ended) {
        (0, _) => rest,
        (1, true) => Body::full(pieces.pop_front().expect("the length was checked")),
        _ => Body::new(RejoinedBody { pieces, rest }),
    }
}

struct RejoinedBody {
    pieces: VecDeque<Bytes>,
    rest: Body,
}

impl http_body::Body for RejoinedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match self.pieces.pop_front() {
            Some(piece) => Poll::Ready(Some(Ok(Frame::data(piece)))),
            None => Pin::new(&mut self.rest).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.pieces.is_empty() && self.rest.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt as _, StreamExt as _, stream};
    use http_body_util::StreamBody;

    use super::*;

    async fn intake(bytes: &'static [u8], size: usize, max: usize) -> (Option<Bytes>, Bytes) {
        let frames = bytes.chunks(size).map(|piece| Ok::<_, BoxError>(Frame::data(Bytes::from_static(piece))));
        let body = Body::new(StreamBody::new(stream::iter(frames)));
        let intake = read::<CallFailure>(body, max, false, |_| Ok(())).await.unwrap();
        (intake.message, intake.body.collect().await.unwrap().to_bytes())
    }

    #[tokio::test]
    async fn the_first_message_is_read_and_the_body_is_as_it_was() {
        let two = b"\0\0\0\0\x03abc\0\0\0\0\x01d";
        for size in [1, 3, 5, 6, 8, 9, 100] {
            let (message, body) = intake(two, size, 3).await;
            assert_eq!((message.as_deref(), &body[..]), (Some(&b"abc"[..]), &two[..]), "pieces of {size}");
        }
    }

    #[tokio::test]
    async fn a_message_in_several_pieces_shares_its_memory_with_the_body() {
        let frames =
            b"\0\0\0\0\x03abc".chunks(3).map(|piece| Ok::<_, BoxError>(Frame::data(Bytes::from_static(piece))));
        let body = Body::new(StreamBody::new(stream::iter(frames)));
        let mut request = read::<CallFailure>(body, 3, true, |_| Ok(())).await.unwrap();
        let forwarded = request.body.frame().await.unwrap().unwrap().into_data().unwrap();
        assert!(std::ptr::eq(&forwarded[PREFIX..], &request.message.unwrap()[..]));
    }

    #[tokio::test]
    async fn an_unreadable_message_passes_unchanged() {
        for bytes in [&b""[..], b"\0\0\0", b"\0\0\0\0\x03ab", b"\x01\0\0\0\x01a", b"\0\0\0\0\x04abcd"] {
            let (message, body) = intake(bytes, 2, 3).await;
            assert_eq!((message, &body[..]), (None, bytes));
        }
    }

    #[test]
    fn an_incomplete_message_reserves_nothing_and_is_not_forwarded() {
        // The last message is complete, but its upstream waits for the end of the body.
        for (begun, read_to_end, holds) in
            [(&b"\0\0\x10\0\0ab"[..], false, 0), (b"\x01\0\x10\0\0ab", false, 0), (b"\0\0\0\0\x02ab", true, 7)]
        {
            let mut held = 0;
            let frame = Ok::<_, BoxError>(Frame::data(Bytes::from_static(begun)));
            let body = Body::new(StreamBody::new(stream::iter([frame]).chain(stream::pending())));
            let reserve = |bytes| {
                held = bytes;
                Ok(())
            };
            assert!(read::<CallFailure>(body, 1 << 21, read_to_end, reserve).now_or_never().is_none());
            assert_eq!(held, holds);
        }
    }
}
