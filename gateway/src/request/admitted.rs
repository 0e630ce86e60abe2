//! A request that admission has accepted, with everything that admission found out about it.

use std::{
    net::{IpAddr, Ipv4Addr},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_policies::{Client, Cost, ExpectedObjects, RangeContent, Request, RequestClass, Rpc, ScannedObjects};
use forebay_proto::{KeyRange, etcdserverpb::TxnRequest};
use prost::Message as _;

use super::summary::{RangeSummary, RequestSummary};
use crate::{
    admission::{active_policy::ActivePolicy, identity::TokenId},
    clock::now,
};

/// Facts about an admitted request. They travel with the request in its [`Call`](crate::request::call::Call).
pub(crate) struct AdmittedRequest {
    pub(crate) client: Client,
    /// The token that the request carries.
    pub(crate) token: Option<TokenId>,
    pub(crate) rpc: Rpc,
    /// Keys and sizes in the request. `None` if the message could not be read.
    pub(crate) summary: Option<RequestSummary>,
    /// The request's message without its prefix.
    pub(crate) message: Bytes,
    /// Number of watches that receive events from this request.
    pub(crate) watchers: u32,
    /// The objects that the request reads, if it is a txn.
    pub(crate) scanned: ScannedObjects,
    pub(crate) class: RequestClass,
    /// How long the request waited for limits.
    pub(crate) waits: WaitTimes,
    /// The time at which the upstream could begin with the request. Most small requests have none.
    pub(crate) sent_at: OnceLock<Instant>,
    /// Set for a range in descending order of keys once it is on its way to an upstream that may be etcd.
    pub(crate) is_reversed_by_etcd: AtomicBool,
    /// How long the request may wait for its admission.
    pub(crate) wait_max: Duration,
    /// Expected number and size of the objects that the request names.
    pub(crate) expected: Option<ExpectedObjects>,
    /// Predicted cost.
    pub(crate) cost: Cost,
    /// The policy that admitted the request.
    pub(crate) policy: Arc<ActivePolicy>,
}

impl AdmittedRequest {
    /// Returns the attributes that policies look at.
    pub(crate) fn request(&self) -> Request<'_> {
        let (watchers, scanned) = (self.watchers, self.scanned);
        Request { watchers, scanned, ..attributes(&self.client, self.rpc, self.summary.as_ref()) }
    }

    /// Returns whether the response shows how many objects the ranges have, and of which size.
    pub(crate) fn reveals_sizes(&self) -> bool {
        self.range().is_some() && !self.is_scanned_range()
    }

    /// Returns whether the request is a range whose objects etcd must all read, to sort or filter them.
    pub(crate) fn is_scanned_range(&self) -> bool {
        self.range().is_some_and(|range| range.is_scanned(self.is_reversed_by_etcd.load(Ordering::Relaxed)))
    }

    /// Returns the options of the request, if it is a range.
    pub(crate) fn range(&self) -> Option<RangeSummary> {
        self.summary.as_ref()?.range
    }

    /// Returns the address and user name of a login; `None` if the request is not a login.
    pub(crate) fn login(&self) -> Option<(IpAddr, &[u8])> {
        let user = self.summary.as_ref()?.user.as_deref()?;
        let address = self.policy.identity_rules.forwarded_address(&self.client).or(self.client.peer);
        Some((address.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED)), user))
    }

    /// Decodes the request, if it is a txn.
    pub(crate) fn txn(&self) -> Option<TxnRequest> {
        (self.rpc == Rpc::Txn).then(|| TxnRequest::decode(self.message.clone()).ok())?
    }

    /// Returns the length of the message, or 0 if it could not be read.
    pub(crate) fn bytes(&self) -> usize {
        self.summary.as_ref().map_or(0, |summary| summary.bytes)
    }

    /// Returns the first key of the request, by which logs and traces identify it.
    pub(crate) fn key(&self) -> &[u8] {
        self.summary.as_ref().and_then(|summary| summary.keys.first()).map_or(&[], KeyRange::start)
    }
}

/// How long a request waited before it was forwarded.
#[derive(Debug, Default)]
pub(crate) struct WaitTimes {
    /// Waiting time for the rate limit, in microseconds.
    rate: AtomicU64,
    /// Waiting time for seats, in microseconds. For a list in pages, the sum of all pages.
    seat: AtomicU64,
    /// Waiting time for the memory of the response, in microseconds.
    memory: AtomicU64,
}

impl WaitTimes {
    pub(crate) fn rate(&self, waited: Duration) {
        add(&self.rate, waited);
    }

    /// Takes back a part of a wait for a rate, which has ended early.
    pub(crate) fn shorten_rate(&self, saved: Duration) {
        let before = Duration::from_micros(self.rate.swap(0, Ordering::Relaxed));
        self.rate(before.saturating_sub(saved));
    }

    pub(crate) fn seat(&self, waited: Duration) {
        add(&self.seat, waited);
    }

    /// Awaits a reservation of memory, and counts its time.
    pub(crate) async fn memory<T>(&self, reserving: impl Future<Output = T>) -> T {
        let began = now();
        let reserved = reserving.await;
        add(&self.memory, now() - began);
        reserved
    }

    /// Returns true if the request has waited for a rate or a seat.
    pub(crate) fn was_queued(&self) -> bool {
        !(self.rate_waited() + self.seat_waited()).is_zero()
    }

    pub(crate) fn rate_waited(&self) -> Duration {
        Duration::from_micros(self.rate.load(Ordering::Relaxed))
    }

    pub(crate) fn seat_waited(&self) -> Duration {
        Duration::from_micros(self.seat.load(Ordering::Relaxed))
    }

    pub(crate) fn memory_waited(&self) -> Duration {
        Duration::from_micros(self.memory.load(Ordering::Relaxed))
    }
}

fn add(total: &AtomicU64, waited: Duration) {
    total.fetch_add(u64::try_from(waited.as_micros()).unwrap_or(u64::MAX), Ordering::Relaxed);
}

/// Returns the attributes of a request that policies look at.
pub(crate) fn attributes<'a>(client: &'a Client, rpc: Rpc, summary: Option<&'a RequestSummary>) -> Request<'a> {
    let request = Request::new(client, rpc);
    let Some(summary) = summary else { return request };
    let range = summary.range.unwrap_or_default();
    Request {
        keys: &summary.keys,
        bytes: summary.bytes as u64,
        ops: summary.ops.max(1),
        writes: summary.writes_max(),
        limit: u64::try_from(range.limit).unwrap_or(0),
        elects: summary.elects(),
        answer: match range {
            RangeSummary { count_only: true, .. } => RangeContent::Count,
            RangeSummary { keys_only: true, .. } => RangeContent::Keys,
            _ => RangeContent::Objects,
        },
        ..request
    }
}
