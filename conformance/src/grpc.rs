//! Helpers for gRPC calls that do not go through a [`Session`](crate::session::Session).

use std::{path::Path, time::Duration};

use bytes::{Buf as _, BufMut as _, Bytes};
use forebay_proto::etcdserverpb::{SnapshotResponse, WatchCreateRequest, WatchRequest, watch_request::RequestUnion};
use futures::{Stream, StreamExt as _, stream};
use tonic::{
    Request, Status, Streaming,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
};

/// Makes a request with a timeout, and with an auth token if there is one.
pub(crate) fn request<M>(message: M, token: Option<&str>, timeout: Duration) -> Request<M> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    if let Some(token) = token {
        request.metadata_mut().insert("token", token.parse().expect("a token is ASCII"));
    }
    request
}

/// Returns a request stream that creates one watcher and then stays open.
pub(crate) fn watch_requests(create: WatchCreateRequest) -> impl Stream<Item = WatchRequest> + Send {
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    stream::iter([request]).chain(stream::pending())
}

/// Writes the response of Maintenance.Snapshot to a file.
pub(crate) async fn save_snapshot(mut chunks: Streaming<SnapshotResponse>, path: &Path) -> anyhow::Result<()> {
    let mut bytes = Vec::new();
    while let Some(chunk) = chunks.message().await? {
        bytes.extend_from_slice(&chunk.blob);
    }
    Ok(std::fs::write(path, bytes)?)
}

/// A codec that passes encoded messages through.
#[derive(Clone, Copy)]
pub struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = RawCodec;
    type Decoder = RawCodec;

    fn encoder(&mut self) -> RawCodec {
        RawCodec
    }

    fn decoder(&mut self) -> RawCodec {
        RawCodec
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put(item);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}
