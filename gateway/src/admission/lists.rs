//! Reads large lists in pages, so that neither the upstream nor the gateway holds many of them at once.
//!
//! A list that is large or of unknown size is read in pages at one revision. The pages are joined to the response that
//! the upstream would have given. Lists of the same keys and priority level run one after another. A request that
//! equals a waiting one joins it, and both get the same response. So a crowd of equal requests costs the upstream two
//! lists, and the gateway the memory of one or two.
//!
//! A request never joins a list that has begun. That list may have a revision from before the request, which a
//! linearizable read must not return.
//!
//! These steps protect the upstream, in this order:
//!
//! | Step | Where |
//! |---|---|
//! | the mirror serves it | a layer above, `crate::mirror` |
//! | it joins an equal list that waits | [`queue`] |
//! | it is read in pages | [`page`], [`assembly`] |
//! | it waits for other lists of its keys, and then for a seat for each page | [`queue`], `admission::flowcontrol` |
//! | it waits for other lists if they would not fit into memory together | [`claim`] |
//! | it is refused after it has waited too long | here, `admission::flowcontrol`, `admission::memory` |
//!
//! A member in this process is not asked for pages. It yields to other requests during a large read, and writes the
//! records while the client reads them, so pages would only be copies.
//!
//! If a list turns out to be small, the first page is the whole list, and nothing is lost.

mod assembly;
mod claim;
mod page;
mod queue;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use forebay_edge::{Body, Response, grpc, listener::RequestMemory};
use forebay_proto::{Error, KeyRange, methods::Method};
use futures::FutureExt as _;
use http::{HeaderMap, HeaderValue, request};
use tokio::time::Instant;

use self::{
    assembly::{AssembledList, ListAssembly},
    claim::{MemoryClaim, MemoryClaims},
    queue::{ListQueue, QueueFull, QueueKey, RequestIdentity},
};
use super::{
    Admission,
    memory::{MemoryLimiter, MemoryReservation, RESPONSE_WINDOW},
    metrics::AdmissionMetrics,
    outage::{self, OutageDetector},
    refusal::{Refusal, RefusalKind},
};
use crate::{
    own_calls::caller::{HAS_NAMESPACES, MIRROR},
    request::{
        admitted::AdmittedRequest,
        call::{Call, CallFailure, Handler, SkippableLayer, WideWindow},
        summary::RangeSummary,
    },
    upstream::Upstream,
};

/// A list that is smaller than this is not read in pages.
const LARGE_BYTES: u64 = 1 << 20;
/// The intended size of a page. A large value needs fewer round trips. A small value lets other requests get a seat
/// sooner.
const PAGE_BYTES: u64 = 1 << 20;
/// For each page, etcd visits all later keys of the range to count them. So in a large range, a page has at least one
/// in this many of them, and may be as large as `PAGE_BYTES_MAX`. So may a page of a distant member.
const KEYS_PER_OBJECT: u64 = 32;
const PAGE_BYTES_MAX: u64 = 4 << 20;
/// Objects in the first page if the size of the objects is unknown.
const PAGE_OBJECTS: u64 = 500;
/// Objects in a page of a near member at most. Small objects cost time too.
const PAGE_OBJECTS_MAX: u64 = 10_000;
/// The usual size of a record without its value, at most.
const KEY_BYTES: u64 = 128;
/// How long a list waits for memory before it is given up.
const MEMORY_WAIT_MAX: Duration = Duration::from_secs(2);
/// How often a list is read again, with a larger first page, because its revision was compacted in the meantime.
const ATTEMPTS: u32 = 4;
/// How long a page of a near member may pause. All other lists of its keys wait meanwhile.
const PAGE_SILENCE_MAX: Duration = Duration::from_secs(1);
/// How many pages of a list are requested again because they paused or broke. After that, a page may pause for as
/// long as its member answers other calls.
const PAGE_RETRIES: u32 = 2;

/// Reads large lists in pages.
pub(crate) struct PagedListLayer<S> {
    inner: Arc<S>,
    list_queue: Arc<ListQueue<SharedList>>,
    memory: MemoryLimiter,
    claims: MemoryClaims,
    metrics: AdmissionMetrics,
    upstream: Upstream,
    outages: OutageDetector,
}

/// The result of a list, for all calls that joined it.
type SharedList = Result<Arc<AssembledList>, Arc<CallFailure>>;

impl<S: Handler> PagedListLayer<S> {
    pub(crate) fn new(inner: S, admission: &Admission, upstream: Upstream) -> PagedListLayer<S> {
        let (memory, metrics) = (admission.0.memory.clone(), admission.0.metrics.clone());
        let claims = MemoryClaims::new(memory.total());
        let (inner, outages) = (Arc::new(inner), OutageDetector::new(admission, upstream.clone()));
        PagedListLayer { inner, list_queue: Arc::default(), memory, claims, metrics, upstream, outages }
    }

    /// The number of objects in the first page; `None` if the call is not to be read in pages.
    fn first_page(admitted: &AdmittedRequest) -> Option<u64> {
        let summary = admitted.summary.as_ref()?;
        let range = summary.range.filter(|range| range.plain && !range.count_only)?;
        let limit = limit(range);
        if matches!(summary.keys.first()?, KeyRange::Key(_)) {
            return None;
        }
        let page = match admitted.expected {
            Some(expected) => {
                let mean = if range.keys_only { expected.object_bytes.min(KEY_BYTES) } else { expected.object_bytes };
                if expected.objects.min(limit).saturating_mul(mean) < LARGE_BYTES {
                    return None;
                }
                let is_known = range.keys_only || expected.has_known_size();
                if is_known { (PAGE_BYTES / mean.max(1)).clamp(1, PAGE_OBJECTS_MAX) } else { PAGE_OBJECTS }
            }
            None => PAGE_OBJECTS,
        };
        (page < limit).then_some(page)
    }
}

impl<S: Handler> SkippableLayer for PagedListLayer<S> {
    type Inner = S;

    fn inner(&self) -> &S {
        &self.inner
    }
}

impl<S: Handler> Handler for PagedListLayer<S> {
    /// Must get only Range calls. `stack.rs` takes all other calls past this layer.
    async fn handle(&self, call: Box<Call>) -> Result<Box<Response>, CallFailure> {
        let admitted = call.admitted.as_ref();
        match admitted.and_then(|admitted| Self::first_page(admitted).map(|page| (Arc::clone(admitted), page))) {
            Some((admitted, page)) => self.read_queued(call, admitted, page).boxed().await,
            None => self.inner.handle(call).await,
        }
    }
}

impl<S: Handler> PagedListLayer<S> {
    /// Reads a list in pages, after earlier lists of the same keys. `page` is the number of objects in the first page.
    async fn read_queued(
        &self,
        call: Box<Call>,
        admitted: Arc<AdmittedRequest>,
        page: u64,
    ) -> Result<Box<Response>, CallFailure> {
        let (head, body) = call.request.into_parts();
        let summary = admitted.summary.as_ref().expect("a list has a summary");
        let keys = summary.keys.first().expect("a list has keys").clone();
        let range = summary.range.expect("a list is a range");
        let keys = QueueKey {
            keys,
            level: admitted.class.level,
            unknown_token: admitted.token.filter(|_| admitted.client.user.is_none()),
            is_serializable: range.serializable,
            requires_leader: grpc::requires_leader(&head.headers),
        };
        let identity = RequestIdentity::new(&head.headers, &call.message);
        let wait_max = super::list_wait_limit(Instant::now(), call.deadline);
        let reading = PagedRead {
            inner: Arc::clone(&self.inner),
            method: call.method,
            head: page_head(head.clone()),
            message: call.message.clone(),
            admitted: Arc::clone(&admitted),
            range,
            page,
            page_bytes: (PAGE_BYTES * u64::from(self.upstream.distance_factor())).min(PAGE_BYTES_MAX),
            silence_max: PAGE_SILENCE_MAX + 2 * self.upstream.round_trip(),
            retries: PAGE_RETRIES,
            memory: self.memory.clone(),
            claim: self.claims.empty_claim(admitted.class.level),
            claim_wait_max: wait_max.max(MEMORY_WAIT_MAX),
        };
        let list =
            self.list_queue.take(keys, identity, reading.read().boxed(), wait_max, || self.metrics.joined_lists.inc());
        match list.await {
            // Only the upstream knows which of the calls get the same keys.
            Ok(Ok(list)) if list.has_status(HAS_NAMESPACES) => {
                self.inner.handle(Box::new(Call { request: http::Request::from_parts(head, body), ..*call })).await
            }
            Ok(Ok(list)) => {
                RequestMemory::of(&head.extensions).mark_as_counted();
                Ok(list.response().into())
            }
            Ok(Err(failure)) => Err(failure.duplicate()),
            Err(QueueFull) if self.outages.has_outage() => Err(outage::failure(call.deadline).await),
            Err(QueueFull) => {
                let rule = admitted.policy.policy.rule(admitted.class.rule).name.as_str();
                let refusal =
                    Refusal { rule: rule.into(), reason: "crowded", kind: RefusalKind::RetryAfter(MEMORY_WAIT_MAX) };
                Ok(refusal.response())
            }
        }
    }
}

/// The head for the requests of the pages. Other clients may wait for the same list, so it has no timeout, and it has
/// the mark of a mirror, which a gateway with namespaces refuses.
fn page_head(mut head: request::Parts) -> request::Parts {
    head.headers.remove(grpc::TIMEOUT);
    head.headers.insert(MIRROR, HeaderValue::from_static("true"));
    head.extensions.insert(WideWindow);
    head
}

/// A list to be read in pages.
struct PagedRead<S> {
    inner: Arc<S>,
    method: &'static Method,
    head: request::Parts,
    /// The request. It may be linearizable although the admitted one is not.
    message: Bytes,
    admitted: Arc<AdmittedRequest>,
    range: RangeSummary,
    /// Objects in the first page.
    page: u64,
    /// The intended size of the later pages.
    page_bytes: u64,
    silence_max: Duration,
    /// How many more pages may be requested again.
    retries: u32,
    memory: MemoryLimiter,
    claim: MemoryClaim,
    claim_wait_max: Duration,
}

impl<S: Handler> PagedRead<S> {
    async fn read(mut self) -> SharedList {
        let mut objects = self.page;
        for _ in 0..ATTEMPTS {
            match self.attempt(objects).await {
                Ok(Some(list)) => return Ok(Arc::new(list.with_claim(self.claim))),
                // The revision was compacted in the meantime.
                Ok(None) => objects = (objects * 4).min(PAGE_OBJECTS_MAX),
                Err(failure) => return Err(Arc::new(failure)),
            }
        }
        Err(Arc::new(CallFailure::Refused(Error::TooManyRequests.into())))
    }

    /// Reads all pages. Returns `None` if their revision was compacted before the end.
    async fn attempt(&mut self, mut objects: u64) -> Result<Option<AssembledList>, CallFailure> {
        let limit = limit(self.range);
        let mut assembly = self.empty_assembly();
        let mut linearizable = None;
        loop {
            let left = limit - assembly.objects();
            let request =
                page::request(linearizable.as_ref().unwrap_or(&self.message), assembly.next(), objects.min(left));
            let message = match self.read_page(request, assembly.reserved()).await? {
                Ok(message) => message,
                Err(status) if assembly.was_compacted_meanwhile(&status) => return Ok(None),
                // A serializable list has reached a member that lags.
                Err(status) if linearizable.is_none() && assembly.was_too_early(&status) => {
                    linearizable = Some(page::linearizable(&self.message));
                    continue;
                }
                Err(status) => return Ok(Some(AssembledList::status(status))),
            };
            let page = page::split(&message)
                .ok_or_else(|| CallFailure::Broken("the upstream sent an invalid Range response".into()))?;
            objects = next_page_objects(&page, self.page_bytes);
            assembly.add(page);
            if !assembly.has_more() || assembly.objects() >= limit {
                return Ok(Some(assembly.finish()));
            }
            // The response of each page has a reservation too.
            let expected = assembly.expected_bytes(limit).saturating_add(RESPONSE_WINDOW);
            if !self.claim.try_set(expected) {
                // The list begins again after the wait, because its pages would take memory from the lists that run.
                assembly = self.empty_assembly();
                if self.admitted.waits.memory(self.claim.wait_for(expected, self.claim_wait_max)).await.is_err() {
                    return Ok(Some(AssembledList::status(page::status_of(&Refusal::no_memory()))));
                }
            }
        }
    }

    /// Reads one page. If its member fails in the middle of it, the page is requested again. The layers below cannot do
    /// that, because they have handed on a part of the response.
    async fn read_page(
        &mut self,
        request: Bytes,
        reserved: &mut MemoryReservation,
    ) -> Result<Result<Bytes, HeaderMap>, CallFailure> {
        let reserved_before = reserved.bytes();
        loop {
            let response = self.inner.handle(self.call(request.clone())).boxed().await?;
            let silence_max = if self.retries > 0 { self.silence_max } else { Duration::MAX };
            match page::read(response, reserved, &self.admitted.waits, silence_max).await {
                Err(CallFailure::Broken(_)) if self.retries > 0 => self.retries -= 1,
                result => return result,
            }
            reserved.shrink_to(reserved_before);
        }
    }

    fn empty_assembly(&self) -> ListAssembly {
        // For etcd, a negative revision is the current one, too.
        ListAssembly::new(self.memory.empty_reservation(), self.range.revision.max(0))
    }

    fn call(&self, frame: Bytes) -> Box<Call> {
        let request = http::Request::from_parts(self.head.clone(), Body::full(frame));
        Call::new(self.method, None, Some(Arc::clone(&self.admitted)), request)
    }
}

/// The number of objects in the page after this one.
fn next_page_objects(page: &page::Page, page_bytes: u64) -> u64 {
    let fitting = |bytes: u64| bytes * page.objects / page.bytes().max(1);
    let objects_max = PAGE_OBJECTS_MAX * page_bytes / PAGE_BYTES;
    (page.count / KEYS_PER_OBJECT).clamp(fitting(page_bytes), fitting(PAGE_BYTES_MAX)).clamp(1, objects_max)
}

/// The most objects that the client wants.
fn limit(range: RangeSummary) -> u64 {
    u64::try_from(range.limit).ok().filter(|limit| *limit > 0).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_grow_with_the_keys_that_etcd_must_count() {
        let next = |count, object_bytes| {
            let page = page::Page { objects: 1, count, records: vec![0; object_bytes].into(), ..Default::default() };
            next_page_objects(&page, PAGE_BYTES)
        };
        assert_eq!([2_000, 96_000, 1_000_000].map(|count| next(count, 1 << 10)), [1_024, 3_000, 4_096]);
        assert_eq!([next(1_000_000, 10), next(1_000_000, 9 << 20)], [PAGE_OBJECTS_MAX, 1]);
        let few_keys = page::Page { objects: 1, count: 2_000, records: vec![0; 1 << 10].into(), ..Default::default() };
        assert_eq!(next_page_objects(&few_keys, 3 * PAGE_BYTES), 3_072, "a distant member");
        let small_keys = page::Page { records: vec![0; 10].into(), ..few_keys };
        assert_eq!(next_page_objects(&small_keys, 3 * PAGE_BYTES), 3 * PAGE_OBJECTS_MAX);
    }
}
