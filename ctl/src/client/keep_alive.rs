//! Keeps a lease alive.

use std::{
    rc::Rc,
    time::{Duration, Instant},
};

use forebay_proto::{
    Error as Known,
    etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse},
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::{Client, Error, ResponseStream, stubs};

/// Pause after a stream has broken.
const PAUSE: Duration = Duration::from_millis(500);

/// The renewals of one lease.
pub struct KeepAlive {
    client: Rc<Client>,
    id: i64,
    /// The time of the next renewal.
    due: Instant,
    /// The time when the lease may have expired, if there is no response until then.
    expires: Instant,
    stream: Option<(mpsc::UnboundedSender<LeaseKeepAliveRequest>, ResponseStream<LeaseKeepAliveResponse>)>,
    /// True if a member without a leader ends the stream, so that another member gets the renewals.
    requires_leader: bool,
}

impl KeepAlive {
    pub fn new(client: Rc<Client>, id: i64) -> KeepAlive {
        let now = Instant::now();
        // The TTL is not known yet. These are the limits of etcd's Go client.
        let expires =
            now + client.settings.dial_timeout.map_or(Duration::from_secs(5), |limit| limit + Duration::from_secs(1));
        KeepAlive { client, id, due: now, expires, stream: None, requires_leader: true }
    }

    /// Waits until the next renewal is due, and renews the lease. Returns `None` if the lease has expired or was
    /// revoked, or if there was no response for its TTL.
    pub async fn next(&mut self) -> Option<LeaseKeepAliveResponse> {
        loop {
            tokio::time::sleep_until(self.due.into()).await;
            match tokio::time::timeout_at(self.expires.into(), self.renew()).await {
                Err(_) => return None,
                Ok(Ok(answer)) => {
                    let ttl = Duration::from_secs(u64::try_from(answer.ttl).ok().filter(|ttl| *ttl > 0)?);
                    (self.due, self.expires) = (Instant::now() + ttl / 3, Instant::now() + ttl);
                    return Some(answer);
                }
                Ok(Err(_)) => {
                    self.stream = None;
                    self.due = Instant::now() + PAUSE;
                }
            }
        }
    }

    /// Renews a lease once, without waiting.
    pub async fn once(client: Rc<Client>, id: i64) -> Result<LeaseKeepAliveResponse, Error> {
        let (endpoints, mut refusals) = (client.settings.endpoints.len(), 0);
        let mut renewals = KeepAlive { requires_leader: false, ..KeepAlive::new(client, id) };
        loop {
            match renewals.renew().await {
                Ok(answer) if answer.ttl <= 0 => {
                    let gone = Known::LeaseNotFound;
                    return Err(Error::answered(gone.code(), gone.message()));
                }
                Err(error) if renewals.client.may_avoid_learner(&error) && refusals < endpoints => {
                    (renewals.stream, refusals) = (None, refusals + 1);
                    tokio::time::sleep(PAUSE).await;
                }
                Err(error) if error.is_unavailable() && !error.is(Known::NoLeader) => {
                    renewals.stream = None;
                    tokio::time::sleep(PAUSE).await;
                }
                answered => return answered,
            }
        }
    }

    async fn renew(&mut self) -> Result<LeaseKeepAliveResponse, Error> {
        let ask = LeaseKeepAliveRequest { id: self.id };
        let (_, answers) = match &mut self.stream {
            Some(stream) => {
                // If the stream has ended, the next read reports that.
                let _ = stream.0.send(ask);
                stream
            }
            none => {
                let (sender, asks) = mpsc::unbounded_channel();
                // Send a request first, because servers return no response headers before that.
                let _ = sender.send(ask);
                let opened = self.client.open(
                    None,
                    self.requires_leader,
                    UnboundedReceiverStream::new(asks),
                    async |channel, asks| stubs::lease(channel).lease_keep_alive(asks).await,
                );
                none.insert((sender, opened.await?))
            }
        };
        self.client.next(answers).await?.ok_or_else(|| Error::Broken("the server ended the stream".to_owned()))
    }
}
