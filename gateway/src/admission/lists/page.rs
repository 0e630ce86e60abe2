//! One page of a list: builds its request from the client's request, and splits its response without decoding it.

use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use forebay_edge::{
    Response,
    grpc::{self, PREFIX},
};
use http::HeaderMap;
use http_body_util::BodyExt as _;
use prost::encoding;
use tokio::time;

use super::MEMORY_WAIT_MAX;
use crate::{
    admission::{
        memory::{MemoryReservation, OutOfMemory, RESPONSE_WINDOW},
        refusal::Refusal,
    },
    protobuf::{FieldValue, fields, next_field},
    request::{admitted::WaitTimes, call::CallFailure},
};

/// The start of a page.
#[derive(Clone, Debug)]
pub(super) struct PageStart {
    /// The key that follows the last key of the previous page.
    pub(super) key: Bytes,
    /// The revision of the first page.
    pub(super) revision: i64,
}

/// The framed request for a page. It is the client's message with the changed fields appended: if a field occurs twice,
/// the last one counts. So fields of later releases are kept.
pub(super) fn request(message: &Bytes, start: Option<&PageStart>, limit: u64) -> Bytes {
    let mut more = BytesMut::with_capacity(64);
    if let Some(start) = start {
        encoding::bytes::encode(1, &start.key, &mut more);
        encoding::int64::encode(4, &start.revision, &mut more);
    }
    encoding::int64::encode(3, &i64::try_from(limit).unwrap_or(i64::MAX), &mut more);
    let mut frame = grpc::frame(message.len() + more.len());
    frame.put_slice(message);
    frame.put_slice(&more);
    frame.freeze()
}

/// The client's message as a linearizable request.
pub(super) fn linearizable(message: &Bytes) -> Bytes {
    let mut changed = message.to_vec();
    encoding::bool::encode(7, &false, &mut changed);
    changed.into()
}

/// Reads the message of a page, or the status that the upstream returned instead. The memory is reserved before the
/// message is read. The response counts as broken if nothing arrives for `silence_max`.
pub(super) async fn read(
    response: Box<Response>,
    reserved: &mut MemoryReservation,
    waits: &WaitTimes,
    silence_max: Duration,
) -> Result<Result<Bytes, HeaderMap>, CallFailure> {
    let (head, mut body) = response.into_parts();
    if grpc::code(&head.headers).is_some() {
        return Ok(Err(head.headers));
    }
    let mut prefix = BytesMut::new();
    let mut message: Option<BytesMut> = None;
    loop {
        let frame = time::timeout(silence_max, body.frame()).await;
        let Some(frame) = frame.map_err(|elapsed| CallFailure::Broken(elapsed.into()))? else {
            return Err(CallFailure::Broken("the upstream ended its response without a status".into()));
        };
        let data = match frame.map_err(CallFailure::from_body)?.into_data() {
            Ok(data) => data,
            Err(frame) => {
                let trailers = frame.into_trailers().unwrap_or_default();
                return match message {
                    Some(message) if grpc::code(&trailers) == Some(tonic::Code::Ok) => Ok(Ok(message.freeze())),
                    _ => Ok(Err(trailers)),
                };
            }
        };
        if let Some(message) = &mut message {
            message.extend_from_slice(&data);
            continue;
        }
        prefix.extend_from_slice(&data);
        if let Some(&[flag, a, b, c, d]) = prefix.first_chunk::<PREFIX>() {
            if flag != 0 {
                return Err(CallFailure::Broken(
                    "the upstream sent a compressed Range response, which is not supported".into(),
                ));
            }
            let len = u32::from_be_bytes([a, b, c, d]) as usize;
            // The page's response has a reservation too. Without this check, the list would wait for its own memory.
            if let Some(limit) = reserved.exceeded_limit(len + RESPONSE_WINDOW) {
                return Ok(Err(status_of(&Refusal::list_too_large(limit))));
            }
            if let Err(OutOfMemory) = waits.memory(reserved.grow(len, MEMORY_WAIT_MAX)).await {
                return Ok(Err(status_of(&Refusal::no_memory())));
            }
            let mut whole = BytesMut::with_capacity(len);
            whole.extend_from_slice(&prefix[PREFIX..]);
            message = Some(whole);
        }
    }
}

pub(super) fn status_of(refusal: &Refusal) -> HeaderMap {
    refusal.response().into_parts().0.headers
}

/// The response to the request for a page.
#[derive(Debug, Default)]
pub(super) struct Page {
    /// The encoded fields before the records, which is the header.
    pub(super) before: Bytes,
    /// The encoded records, each with its tag.
    pub(super) records: Bytes,
    /// The encoded fields after the records, except `more`.
    pub(super) after: Bytes,
    pub(super) objects: u64,
    pub(super) more: bool,
    /// The number of keys from the page's start to the end of the range.
    pub(super) count: u64,
    /// The revision in the header.
    pub(super) revision: i64,
    /// The key of the last record.
    pub(super) last_key: Bytes,
}

impl Page {
    /// The size of the records.
    pub(super) fn bytes(&self) -> u64 {
        self.records.len() as u64
    }
}

/// Splits an encoded `RangeResponse`. Returns `None` if it is malformed, or if other fields stand between the records.
pub(super) fn split(message: &Bytes) -> Option<Page> {
    let mut page = Page::default();
    let mut records = 0..0;
    let mut last_record: &[u8] = &[];
    let mut after = BytesMut::new();
    let mut rest = &message[..];
    while !rest.is_empty() {
        let begin = message.len() - rest.len();
        let (tag, value) = next_field(&mut rest)?;
        let end = message.len() - rest.len();
        match (tag, value) {
            (1, FieldValue::Bytes(header)) if begin == 0 => {
                page.before = message.slice(..end);
                page.revision = revision(header)?;
            }
            (2, FieldValue::Bytes(record)) => {
                if page.objects == 0 {
                    records.start = begin;
                } else if records.end != begin {
                    return None;
                }
                records.end = end;
                last_record = record;
                page.objects += 1;
            }
            (3, FieldValue::Varint(more)) => page.more = more != 0,
            (4, FieldValue::Varint(count)) => {
                page.count = count;
                after.put_slice(&message[begin..end]);
            }
            _ => after.put_slice(&message[begin..end]),
        }
    }
    fields(last_record, |tag, value| {
        if let (1, FieldValue::Bytes(key)) = (tag, value) {
            page.last_key = message.slice_ref(key);
        }
        Some(())
    })?;
    page.records = message.slice(records);
    page.after = after.freeze();
    Some(page)
}

/// The revision in an encoded `ResponseHeader`.
fn revision(header: &[u8]) -> Option<i64> {
    let mut revision = 0;
    fields(header, |tag, value| {
        if let (3, FieldValue::Varint(number)) = (tag, value) {
            revision = number.cast_signed();
        }
        Some(())
    })?;
    Some(revision)
}
