//! Reads and changes the `ResponseHeader` at the beginning of a response, without decoding the rest.

use std::collections::VecDeque;

use bytes::{BufMut as _, Bytes, BytesMut};
use forebay_edge::{
    Body, Response,
    grpc::{self, PREFIX},
};
use forebay_proto::etcdserverpb::ResponseHeader;
use http_body_util::BodyExt as _;
use prost::Message as _;

use crate::request::{buffered_request::rejoin, call::CallFailure};

/// Protobuf key of field 1, for a value with a length.
const HEADER_TAG: u8 = 0x0a;
/// Upper bound for the length of a response header, including the bytes before it.
const HEADER_MAX: usize = 128;

/// Decodes the header at the beginning of a response. Returns `None` if `data` does not contain all of it.
pub(crate) fn header(data: &Bytes) -> Option<ResponseHeader> {
    header_in(data.get(PREFIX..)?)
}

/// Does the same as [`header`] for a message of a RangeStream, whose first field is a `RangeResponse`.
pub(crate) fn nested_header(data: &Bytes) -> Option<ResponseHeader> {
    header_in(first_field(data.get(PREFIX..)?)?.1)
}

fn header_in(message: &[u8]) -> Option<ResponseHeader> {
    let (len, rest) = first_field(message)?;
    ResponseHeader::decode(rest.get(..len)?).ok()
}

/// If a message begins with field 1, returns the length of its value, and the bytes from that value on.
fn first_field(message: &[u8]) -> Option<(usize, &[u8])> {
    let mut rest = message.strip_prefix(&[HEADER_TAG])?;
    Some((usize::try_from(prost::encoding::decode_varint(&mut rest).ok()?).ok()?, rest))
}

/// Waits for the header of a response. Returns the header, if there is one, and the unchanged response.
pub(crate) async fn read_header(
    response: Box<Response>,
) -> Result<(Option<ResponseHeader>, Box<Response>), CallFailure> {
    if let Some((data, _)) = response.body().whole() {
        return Ok((header(data), response));
    }
    if grpc::code(response.headers()).is_some() {
        return Ok((None, response));
    }
    let (head, mut body) = response.into_parts();
    let mut buffered = Bytes::new();
    loop {
        let response_header = header(&buffered);
        if response_header.is_some() || buffered.len() > HEADER_MAX {
            return Ok((response_header, Response::from_parts(head, rejoin(VecDeque::from([buffered]), body)).into()));
        }
        let Some(frame) = body.frame().await else {
            return Err(CallFailure::Broken("the upstream ended its response without a status".into()));
        };
        match frame.map_err(CallFailure::from_body)?.into_data() {
            Ok(data) if buffered.is_empty() => buffered = data,
            Ok(data) => buffered = [buffered, data].concat().into(),
            Err(frame) => {
                let trailers = frame.into_trailers().unwrap_or_default();
                return Ok((None, Response::from_parts(head, Body::with_trailers(buffered, trailers)).into()));
            }
        }
    }
}

/// Replaces the revision in the header of a response. The first frame must contain the whole header.
pub(crate) async fn raise_revision(response: Box<Response>, revision: i64) -> Result<Box<Response>, CallFailure> {
    let (head, mut body) = response.into_parts();
    let first = body.frame().await.and_then(Result::ok).and_then(|frame| frame.into_data().ok());
    let data =
        first.ok_or_else(|| CallFailure::Broken("the first frame of the upstream's response is missing".into()))?;
    let raised = with_revision(&data, revision).unwrap_or(data);
    Ok(Response::from_parts(head, rejoin(VecDeque::from([raised]), body)).into())
}

/// Returns `data` with at least this revision in its header.
pub(crate) fn with_revision(data: &Bytes, revision: i64) -> Option<Bytes> {
    let response_header = header(data)?;
    let [flag, length @ ..] = *data.first_chunk::<PREFIX>()?;
    // Tag and length take one byte each, because the header is shorter than 128 bytes.
    let header_end = PREFIX + 2 + response_header.encoded_len();
    let raised = ResponseHeader { revision: revision.max(response_header.revision), ..response_header };
    let grown = raised.encoded_len() - response_header.encoded_len();
    let mut out = BytesMut::with_capacity(data.len() + grown);
    out.put_u8(flag);
    out.put_u32(u32::from_be_bytes(length) + u32::try_from(grown).ok()?);
    prost::encoding::message::encode(1, &raised, &mut out);
    out.put_slice(data.get(header_end..)?);
    Some(out.freeze())
}
