//! Lists all live records of the mirrored ranges at one revision, to fill the mirror.

use std::time::Duration;

use bytes::Bytes;
use forebay_edge::{Body, grpc};
use forebay_keyspace::mirror::{MirrorLoader, Ranges};
use forebay_proto::{
    KeyRange,
    etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse},
    key_after,
    methods::RANGE,
    mvccpb::KeyValue,
};
use prost::Message as _;
use tokio::time;
use tonic::{Code, Status};

use super::{error::FeedError, file::MirrorFile};
use crate::{
    own_calls::{caller::UpstreamCaller, credentials::GatewayUser, identity::needs_login},
    request::call::CallFailure,
    response::{self, ResponsePart, ResponseReader},
};

/// Intended size of a page, which needs this much memory here and at the upstream.
const PAGE_BYTES: u64 = 2 << 20;
/// A longer page or message of a stream is not received. Its keys are listed again in smaller pages.
const MESSAGE_BYTES_MAX: usize = 32 << 20;
/// Number of keys in the first page, the factor by which pages may grow, and the most keys in any page.
const PAGE_KEYS: i64 = 16;
const PAGE_GROWTH: i64 = 8;
const PAGE_KEYS_MAX: i64 = 10_000;
/// How long the upstream may send nothing of a page. It reads the whole page first.
const PAGE_STALL_MAX: Duration = Duration::from_secs(30);
/// How long the upstream may send nothing of a stream. The first messages are small.
const STREAM_STALL_MAX: Duration = Duration::from_secs(5);

const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";

/// Lists the ranges at `revision`, also into an empty `file`. Fails if the records need more than `max_bytes` of
/// memory.
pub(super) async fn list(
    caller: &UpstreamCaller,
    user: &mut GatewayUser,
    ranges: Ranges,
    revision: i64,
    max_bytes: u64,
    file: Option<&MirrorFile>,
) -> Result<MirrorLoader, FeedError> {
    let wanted: Vec<KeyRange> = ranges.iter().collect();
    let mut load = MirrorLoader::new(ranges, revision);
    if let Some(file) = file {
        load = load.with_file(file.for_list());
    }
    let mut lister = Lister { caller, user, load, max_bytes, file, suspect_keys: 0, suspect_limit: PAGE_KEYS };
    let mut can_stream = caller.upstream().can_stream_ranges();
    for range in &wanted {
        let (key, range_end) = range.key_and_range_end();
        let rest = if can_stream { lister.stream(key, range_end.clone()).await? } else { Some(key) };
        if let Some(key) = rest {
            can_stream = false;
            lister.pages(key, range_end).await?;
        }
    }
    if let Some(file) = file {
        file.flush().await?;
    }
    Ok(lister.load)
}

struct Lister<'a> {
    caller: &'a UpstreamCaller,
    user: &'a mut GatewayUser,
    load: MirrorLoader,
    max_bytes: u64,
    file: Option<&'a MirrorFile>,
    /// How many of the next keys were in a message that was too long, and the most keys in a page of them. The
    /// upstream builds a long page even if the gateway does not receive it.
    suspect_keys: i64,
    suspect_limit: i64,
}

impl Lister<'_> {
    /// Lists a range with one RangeStream call. Returns the first key of the rest that must be listed in pages, if the
    /// upstream does not support the call, its messages are too long, or the token is no longer valid.
    async fn stream(&mut self, mut key: Bytes, range_end: Bytes) -> Result<Option<Bytes>, FeedError> {
        let request =
            RangeRequest { key: key.clone(), range_end, revision: self.load.revision(), ..Default::default() };
        let mut replies = self.send(RANGE_STREAM, &request, STREAM_STALL_MAX).await?;
        replies.limit_messages(MESSAGE_BYTES_MAX);
        loop {
            match replies.next_unless_stalled(STREAM_STALL_MAX).await {
                Ok(ResponsePart::Message(message)) => {
                    let chunk = RangeStreamResponse::decode(message).map_err(unreadable)?;
                    let kvs = chunk.range_response.unwrap_or_default().kvs;
                    self.add(&kvs).await?;
                    key = kvs.last().map_or(key, |last| key_after(&last.key));
                }
                Ok(ResponsePart::End(trailers)) => {
                    let status = response::status(&trailers);
                    return match status.code() {
                        Code::Ok => Ok(None),
                        Code::Unimplemented => Ok(Some(key)),
                        _ if needs_login(&status) => Ok(Some(key)),
                        _ => Err(status.into()),
                    };
                }
                Err(_) if let Some(len) = replies.oversized_len() => {
                    self.record_oversized(PAGE_KEYS_MAX, len);
                    return Ok(Some(key));
                }
                Err(failure) => return Err(interrupted(failure).into()),
            }
        }
    }

    async fn pages(&mut self, mut key: Bytes, range_end: Bytes) -> Result<(), FeedError> {
        let mut limit = PAGE_KEYS;
        loop {
            let (range_end, revision) = (range_end.clone(), self.load.revision());
            let request = RangeRequest { key: key.clone(), range_end, revision, limit, ..Default::default() };
            let Some(page) = self.page_with_logins(&request).await? else {
                limit = (limit / PAGE_GROWTH).clamp(1, PAGE_KEYS);
                continue;
            };
            self.add(&page.kvs).await?;
            let Some(last) = page.kvs.last().filter(|_| page.more) else { return Ok(()) };
            key = key_after(&last.key);
            let bytes: u64 = page.kvs.iter().map(|kv| (kv.key.len() + kv.value.len()) as u64).sum();
            let each = bytes.div_ceil(page.kvs.len() as u64).max(1);
            let fitting = i64::try_from(PAGE_BYTES / each).unwrap_or(i64::MAX);
            self.suspect_keys = (self.suspect_keys - limit).max(0);
            let limit_max = if self.suspect_keys > 0 { self.suspect_limit } else { PAGE_KEYS_MAX };
            limit = fitting.clamp(1, limit_max.min(limit * PAGE_GROWTH));
        }
    }

    /// Like [`Lister::page`], but replaces a token that is no longer valid. A list may take longer than a token lasts.
    async fn page_with_logins(&mut self, request: &RangeRequest) -> Result<Option<RangeResponse>, Status> {
        let mut logins = 0;
        loop {
            match self.page(request).await {
                Err(status) => self.user.log_in_after(self.caller, status, &mut logins).await?,
                page => return page,
            }
        }
    }

    /// Reads a page. Returns `None` if it has several keys and is too long.
    async fn page(&mut self, request: &RangeRequest) -> Result<Option<RangeResponse>, Status> {
        let mut reply = self.send(RANGE, request, PAGE_STALL_MAX).await?;
        if request.limit > 1 {
            reply.limit_messages(MESSAGE_BYTES_MAX);
        }
        let message = match reply.next_unless_stalled(PAGE_STALL_MAX).await {
            Ok(ResponsePart::Message(message)) => message,
            Ok(ResponsePart::End(trailers)) => return Err(response::status(&trailers)),
            Err(_) if let Some(len) = reply.oversized_len().filter(|_| request.limit > 1) => {
                self.record_oversized(request.limit, len);
                return Ok(None);
            }
            Err(failure) => return Err(interrupted(failure)),
        };
        // Without its end, dropping the response would reset the stream.
        reply.next_unless_stalled(PAGE_STALL_MAX).await.map_err(interrupted)?;
        RangeResponse::decode(message).map(Some).map_err(unreadable)
    }

    /// Divides up to `keys` keys, whose message had `len` bytes, into pages of the intended size.
    fn record_oversized(&mut self, keys: i64, len: usize) {
        if self.suspect_keys == 0 {
            let pages = (len as u64).div_ceil(PAGE_BYTES).cast_signed();
            (self.suspect_keys, self.suspect_limit) = (keys, (keys / pages).max(PAGE_KEYS));
        }
    }

    /// Sends a request without a deadline, because a long response takes long on a slow network.
    async fn send(
        &self,
        path: &'static str,
        request: &RangeRequest,
        wait_max: Duration,
    ) -> Result<ResponseReader, Status> {
        let opening = self.caller.stream(path, Body::full(grpc::encode(request)), self.user.identity());
        time::timeout(wait_max, opening).await.map_err(|_| interrupted(CallFailure::DeadlineExceeded))?
    }

    async fn add(&mut self, kvs: &[KeyValue]) -> Result<(), FeedError> {
        for kv in kvs {
            self.load.add(kv)?;
        }
        if let Some(file) = self.file {
            file.add_listed(self.load.take_journal()).await?;
        }
        if self.load.bytes() > self.max_bytes { Err(FeedError::TooLarge) } else { Ok(()) }
    }
}

fn interrupted(failure: CallFailure) -> Status {
    Status::unavailable(format!("cannot list the upstream's keys: {failure}"))
}

fn unreadable(error: prost::DecodeError) -> Status {
    Status::internal(format!("cannot decode the upstream's list: {error}"))
}
