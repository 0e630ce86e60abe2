//! Chooses the upstream stream for each renewal.
//!
//! A member answers a stream in order. A follower needs a round trip for each renewal, and that of an expired lease
//! waits for its revoke. So a renewal must never wait behind another client's renewal of another lease. A busy stream
//! serves either one client or one lease, and any client may take an idle one.

use std::{
    collections::{BTreeSet, HashMap},
    time::Duration,
};

use bytes::Bytes;
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};
use tonic::Status;

use super::pending::{PendingRenewals, RenewalRequest};

/// Identifies the stream of a client.
pub(super) type ClientId = u64;
/// Identifies an upstream stream.
pub(super) type StreamId = u64;

/// The most idle streams of a pool. Locks and watches need the upstream's streams too.
const IDLE_STREAMS_MAX: usize = 16;
/// No further client joins a stream that has been silent for this long. Its member may wait for a frozen leader, and
/// the lease would expire although the next leader could renew it.
const SILENCE_MAX: Duration = Duration::from_millis(500);

/// The upstream streams of one identity.
#[derive(Default)]
pub(super) struct StreamPool {
    streams: HashMap<StreamId, PooledStream>,
    /// The lowest is used first, so that the others stay idle and get closed.
    idle: BTreeSet<StreamId>,
    by_client: HashMap<ClientId, StreamId>,
    by_lease: HashMap<i64, StreamId>,
    /// The number of open client streams with this identity.
    clients: usize,
}

struct PooledStream {
    /// The leases to renew. It never holds one twice.
    renewals: mpsc::UnboundedSender<i64>,
    abort: oneshot::Sender<()>,
    pending: PendingRenewals,
    /// The time of the last response, or at which the stream became busy.
    silent_since: Instant,
    /// Set if all pending renewals are from this client. It is a key of `by_client`.
    client: Option<ClientId>,
    /// Set if all pending renewals are for this lease, and other clients may join. It is a key of `by_lease`.
    lease: Option<i64>,
}

/// A stream that the caller must open.
pub(super) struct NewStream {
    /// The leases to renew.
    pub(super) leases: mpsc::UnboundedReceiver<i64>,
    /// Gets a value if the stream must end without waiting for its responses.
    pub(super) aborted: oneshot::Receiver<()>,
}

impl StreamPool {
    /// Queues a renewal, and returns its stream. `waits_on` is the stream of the client's last renewal of this lease,
    /// if that is not answered yet.
    pub(super) fn enqueue(
        &mut self,
        client: ClientId,
        waits_on: Option<StreamId>,
        request: RenewalRequest,
        new_id: impl FnOnce() -> StreamId,
    ) -> (StreamId, Option<NewStream>) {
        let (lease, now, mut opened) = (request.lease, Instant::now(), None);
        if let Some(stream) = self.by_lease.get(&lease).and_then(|id| self.streams.get_mut(id))
            && stream.is_silent(now)
        {
            stream.lease = None;
            self.by_lease.remove(&lease);
        }
        // A client stays where its renewal hangs, as at etcd. Otherwise each of its repetitions would open a stream.
        let stuck = waits_on.filter(|id| self.streams.get(id).is_some_and(|stream| stream.is_silent(now)));
        let busy = stuck.or_else(|| self.by_lease.get(&lease).or_else(|| self.by_client.get(&client)).copied());
        let id = busy.or_else(|| self.idle.pop_first()).unwrap_or_else(|| {
            let ((renewals, leases), (abort, aborted)) = (mpsc::unbounded_channel(), oneshot::channel());
            let id = new_id();
            let pending = PendingRenewals::default();
            let stream = PooledStream { renewals, abort, pending, silent_since: now, client: None, lease: None };
            self.streams.insert(id, stream);
            opened = Some(NewStream { leases, aborted });
            id
        });
        let stream = self.streams.get_mut(&id).expect("the indexes name only streams of the pool");
        if busy.is_none() {
            (stream.client, stream.lease, stream.silent_since) = (Some(client), Some(lease), now);
            self.by_client.insert(client, id);
            self.by_lease.insert(lease, id);
        }
        stream.client.take_if(|only| *only != client).and_then(|only| self.by_client.remove(&only));
        stream.lease.take_if(|only| *only != lease).and_then(|only| self.by_lease.remove(&only));
        let due = stream.pending.enqueue(request);
        stream.renew(due);
        (id, opened)
    }

    /// Passes a response to the clients that wait for it.
    pub(super) fn on_response(&mut self, id: StreamId, message: &Bytes) -> Result<(), Status> {
        let stream =
            self.streams.get_mut(&id).ok_or_else(|| Status::internal("the upstream answered on a closed stream"))?;
        let due = stream.pending.on_response(message)?;
        stream.silent_since = Instant::now();
        stream.renew(due);
        if !stream.pending.is_idle() {
            return Ok(());
        }
        if self.idle.len() < IDLE_STREAMS_MAX {
            self.release(id);
            self.idle.insert(id);
        } else {
            self.close(id);
        }
        Ok(())
    }

    /// Ends a stream if all clients that waited for it are gone. Otherwise clients that reconnect during an outage
    /// would leave more and more streams behind.
    pub(super) fn abort_if_abandoned(&mut self, id: StreamId) {
        if self.streams.get(&id).is_some_and(|stream| stream.pending.is_abandoned()) {
            self.release(id);
            // This fails if the stream has just broken, which is fine.
            let _ = self.streams.remove(&id).map(|stream| stream.abort.send(()));
        }
    }

    pub(super) fn is_busy(&self, id: StreamId) -> bool {
        self.streams.get(&id).is_some_and(|stream| !stream.pending.is_idle())
    }

    /// Removes a stream, which ends its requests, and returns its unanswered renewals.
    pub(super) fn close(&mut self, id: StreamId) -> PendingRenewals {
        self.release(id);
        self.idle.remove(&id);
        self.streams.remove(&id).map(|stream| stream.pending).unwrap_or_default()
    }

    pub(super) fn add_client(&mut self) {
        self.clients += 1;
    }

    /// Counts a client as gone. After the last one, the idle streams are closed unless `keeps_idle` is set.
    pub(super) fn remove_client(&mut self, keeps_idle: bool) {
        self.clients -= 1;
        if self.clients == 0 && !keeps_idle {
            std::mem::take(&mut self.idle).into_iter().for_each(|id| drop(self.close(id)));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.streams.is_empty() && self.clients == 0
    }

    /// Removes a stream from its client and its lease.
    fn release(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        stream.client.take().and_then(|client| self.by_client.remove(&client));
        stream.lease.take().and_then(|lease| self.by_lease.remove(&lease));
    }
}

impl PooledStream {
    /// Returns true if the stream has waited longer than [`SILENCE_MAX`] for a response.
    fn is_silent(&self, now: Instant) -> bool {
        !self.pending.is_idle() && now - self.silent_since > SILENCE_MAX
    }

    fn renew(&self, lease: Option<i64>) {
        // If the stream is broken, its task closes it and fails the renewal.
        let _ = lease.map(|lease| self.renewals.send(lease));
    }
}

#[cfg(test)]
mod tests {
    use forebay_proto::etcdserverpb::LeaseKeepAliveResponse;
    use prost::Message as _;

    use super::*;
    use crate::mirror::lease_renewals::pending::RenewalResult;

    /// A pool whose clients stay connected.
    #[derive(Default)]
    struct Fixture {
        pool: StreamPool,
        streams: Vec<NewStream>,
        clients: Vec<oneshot::Receiver<RenewalResult>>,
        /// The stream of each client's last renewal of each lease.
        last: HashMap<(ClientId, i64), StreamId>,
    }

    impl Fixture {
        fn renew(&mut self, client: ClientId, lease: i64) {
            let (answer, answered) = oneshot::channel();
            self.clients.push(answered);
            let id = self.streams.len() as StreamId + 1;
            let waits_on = self.last.get(&(client, lease)).copied();
            let (id, opened) = self.pool.enqueue(client, waits_on, RenewalRequest { lease, answer }, || id);
            self.last.insert((client, lease), id);
            self.streams.extend(opened);
        }

        fn answer(&mut self, stream: StreamId, id: i64) {
            let response = LeaseKeepAliveResponse { id, ttl: 10, ..Default::default() };
            self.pool.on_response(stream, &response.encode_to_vec().into()).unwrap();
        }

        /// The leases that were sent on each stream since the last call.
        fn sent(&mut self) -> Vec<Vec<i64>> {
            self.streams
                .iter_mut()
                .map(|stream| std::iter::from_fn(|| stream.leases.try_recv().ok()).collect())
                .collect()
        }
    }

    #[test]
    fn a_renewal_never_waits_behind_another_clients_lease() {
        let mut fixture = Fixture::default();
        for (client, lease) in [(1, 10), (2, 20), (1, 11), (3, 11)] {
            fixture.renew(client, lease);
        }
        assert_eq!(fixture.sent(), [vec![10, 11], vec![20], vec![11]]);
    }

    #[test]
    fn clients_that_take_turns_share_one_stream() {
        let mut fixture = Fixture::default();
        for client in 1..=3 {
            fixture.renew(client, client as i64);
            fixture.answer(1, client as i64);
        }
        assert_eq!(fixture.sent(), [[1, 2, 3]]);
    }

    #[test]
    fn idle_streams_end_with_the_last_client_unless_they_are_kept() {
        let mut fixture = Fixture::default();
        fixture.pool.add_client();
        fixture.renew(1, 10);
        fixture.answer(1, 10);
        fixture.pool.remove_client(true);
        (0..2).for_each(|_| fixture.pool.add_client());
        fixture.pool.remove_client(false);
        assert!(!fixture.streams[0].leases.is_closed());
        fixture.pool.remove_client(false);
        assert!(fixture.streams[0].leases.is_closed() && fixture.pool.is_empty());
    }

    #[test]
    fn clients_of_one_lease_share_its_renewals_and_keep_other_leases_off_that_stream() {
        let mut fixture = Fixture::default();
        for (client, lease) in [(1, 10), (2, 10), (3, 10), (1, 11)] {
            fixture.renew(client, lease);
        }
        fixture.answer(1, 10);
        fixture.answer(1, 10);
        assert_eq!(fixture.sent(), [vec![10, 10], vec![11]]);
        assert!(!fixture.pool.is_busy(1) && fixture.pool.is_busy(2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_renewal_does_not_wait_behind_another_clients_that_hangs() {
        let mut fixture = Fixture::default();
        fixture.renew(1, 10);
        tokio::time::advance(SILENCE_MAX * 2).await;
        for client in [1, 2, 3] {
            fixture.renew(client, 10);
        }
        assert_eq!(fixture.sent(), [[10], [10]], "the first client stays on its stream, and the others share one");
        fixture.answer(2, 10);
        fixture.answer(2, 10);
        let answered: Vec<bool> = fixture.clients.iter_mut().map(|client| client.try_recv().is_ok()).collect();
        assert_eq!(answered, [false, false, true, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn clients_that_repeat_their_renewals_in_an_outage_open_no_more_streams() {
        let mut fixture = Fixture::default();
        for _ in 0..5 {
            fixture.renew(1, 10);
            fixture.renew(2, 10);
            tokio::time::advance(SILENCE_MAX * 2).await;
        }
        assert_eq!(fixture.sent(), [[10]]);
    }

    #[test]
    fn few_streams_stay_open_after_a_burst() {
        let mut fixture = Fixture::default();
        (1..=100).for_each(|client| fixture.renew(client, client as i64));
        (1..=100).for_each(|stream| fixture.answer(stream, stream as i64));
        assert_eq!(fixture.streams.iter().filter(|stream| !stream.leases.is_closed()).count(), IDLE_STREAMS_MAX);
    }

    #[test]
    fn a_stream_is_aborted_when_its_last_waiting_client_is_gone() {
        let mut fixture = Fixture::default();
        fixture.renew(1, 10);
        fixture.renew(2, 10);
        for is_last in [false, true] {
            fixture.clients.remove(0);
            fixture.pool.abort_if_abandoned(1);
            assert_eq!((fixture.streams[0].aborted.try_recv().is_ok(), fixture.pool.is_empty()), (is_last, is_last));
        }
    }

    #[test]
    fn a_closed_stream_gets_no_more_renewals() {
        let mut fixture = Fixture::default();
        fixture.renew(1, 10);
        fixture.renew(2, 20);
        fixture.answer(2, 20);
        assert_eq!([1, 2].map(|stream| fixture.pool.close(stream).is_idle()), [false, true]);
        fixture.renew(1, 10);
        assert_eq!(fixture.sent(), [[10], [20], [10]]);
    }
}
