//! The renewals on one upstream stream, and the clients that wait for them.

use std::collections::HashMap;

use bytes::Bytes;
use forebay_edge::grpc;
use forebay_proto::etcdserverpb::LeaseKeepAliveResponse;
use prost::Message as _;
use tokio::sync::oneshot;
use tonic::Status;

/// The framed response to a renewal, or the status with which the stream ended.
pub(super) type RenewalResult = Result<Bytes, Status>;

/// A renewal that a client asked for. When the client disconnects, the receiver of `answer` is dropped.
pub(super) struct RenewalRequest {
    pub(super) lease: i64,
    pub(super) answer: oneshot::Sender<RenewalResult>,
}

#[derive(Default)]
pub(super) struct PendingRenewals {
    /// The leases whose renewal was sent. etcd answers in order, but its grpc-proxy does not.
    waiting: HashMap<i64, LeaseWaiters>,
}

#[derive(Default)]
struct LeaseWaiters {
    /// Clients that asked before the current renewal was sent.
    now: Vec<oneshot::Sender<RenewalResult>>,
    /// Clients that asked after it was sent. They need another renewal.
    next: Vec<oneshot::Sender<RenewalResult>>,
}

impl PendingRenewals {
    /// Adds a client's request. Returns the lease if a renewal must be sent now.
    pub(super) fn enqueue(&mut self, request: RenewalRequest) -> Option<i64> {
        let RenewalRequest { lease, answer } = request;
        let waiting = self.waiting.entry(lease).or_default();
        if !waiting.now.is_empty() {
            waiting.next.push(answer);
            return None;
        }
        waiting.now.push(answer);
        Some(lease)
    }

    /// Passes the upstream's response to the clients that waited for it. Returns the lease if another renewal must be
    /// sent, for clients that asked meanwhile.
    pub(super) fn on_response(&mut self, message: &Bytes) -> Result<Option<i64>, Status> {
        let not_sent = || Status::internal("the upstream answered a renewal that was not sent");
        let lease = LeaseKeepAliveResponse::decode(message.clone()).map_err(|_| not_sent())?.id;
        let waiting = self.waiting.get_mut(&lease).ok_or_else(not_sent)?;
        let frame = grpc::framed(message);
        for answer in std::mem::take(&mut waiting.now) {
            let _ = answer.send(Ok(frame.clone()));
        }
        // Do not renew the lease for clients that are gone.
        waiting.now = std::mem::take(&mut waiting.next);
        waiting.now.retain(|answer| !answer.is_closed());
        if waiting.now.is_empty() {
            self.waiting.remove(&lease);
            return Ok(None);
        }
        Ok(Some(lease))
    }

    pub(super) fn end(self, status: &Status) {
        for answer in self.waiting.into_values().flat_map(|waiting| waiting.now.into_iter().chain(waiting.next)) {
            let _ = answer.send(Err(status.clone()));
        }
    }

    /// Returns true if there are renewals, but all their clients are gone.
    pub(super) fn is_abandoned(&self) -> bool {
        let mut clients = self.waiting.values().flat_map(|waiting| waiting.now.iter().chain(&waiting.next));
        !self.is_idle() && clients.all(oneshot::Sender::is_closed)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.waiting.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn renewal(lease: i64) -> (RenewalRequest, oneshot::Receiver<RenewalResult>) {
        let (answer, answered) = oneshot::channel();
        (RenewalRequest { lease, answer }, answered)
    }

    fn renewed(id: i64) -> Bytes {
        LeaseKeepAliveResponse { id, ttl: 10, ..Default::default() }.encode_to_vec().into()
    }

    #[test]
    fn b42_a_renewal_answers_only_earlier_requests() {
        let mut leases = PendingRenewals::default();
        let (first, mut first_answered) = renewal(5);
        assert_eq!(leases.enqueue(first), Some(5), "sent at once");
        let (second, mut second_answered) = renewal(5);
        let (third, mut third_answered) = renewal(5);
        assert_eq!((leases.enqueue(second), leases.enqueue(third)), (None, None), "they wait for the next");
        assert_eq!(leases.on_response(&renewed(5)).unwrap(), Some(5), "which is sent for both");
        assert!(first_answered.try_recv().unwrap().is_ok());
        assert!(second_answered.try_recv().is_err());
        assert_eq!(leases.on_response(&renewed(5)).unwrap(), None);
        assert!(second_answered.try_recv().unwrap().is_ok() && third_answered.try_recv().unwrap().is_ok());
        assert!(leases.is_idle());
    }

    #[test]
    fn b42_nothing_is_renewed_for_a_client_that_has_gone() {
        let mut leases = PendingRenewals::default();
        let (first, _first) = renewal(5);
        leases.enqueue(first);
        let (gone, answered) = renewal(5);
        leases.enqueue(gone);
        drop(answered);
        assert_eq!(leases.on_response(&renewed(5)).unwrap(), None);
        assert!(leases.is_idle());
    }

    #[test]
    fn responses_may_come_in_any_order_but_only_for_renewals_that_were_sent() {
        let mut leases = PendingRenewals::default();
        let (five, mut five_answered) = renewal(5);
        let (six, mut six_answered) = renewal(6);
        leases.enqueue(five);
        leases.enqueue(six);
        assert_eq!(leases.on_response(&renewed(6)).unwrap(), None);
        assert_eq!(six_answered.try_recv().unwrap().unwrap(), grpc::framed(&renewed(6)));
        assert!(five_answered.try_recv().is_err());
        assert!(leases.on_response(&renewed(6)).is_err() && leases.on_response(&renewed(7)).is_err());
    }
}
