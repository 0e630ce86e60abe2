//! The stream of lease renewals.
//!
//! Each renewal waits for a quorum. One client may have thousands of leases, so the renewals of a stream run at the same
//! time and share that wait. Their responses keep the order of the requests.

use std::sync::Arc;

use bytes::Bytes;
use forebay_edge::{Body, Request, Response, grpc};
use forebay_proto::{
    Error,
    etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse},
};
use futures::{
    FutureExt as _, StreamExt as _,
    future::{self, BoxFuture},
    stream::{self, FuturesOrdered},
};
use tonic::{Code, Status};

use crate::{auth::Credentials, member::Member};

/// The most unanswered renewals of one stream on the leader.
const UNANSWERED_MAX: usize = 256;
/// The same on another member, where each needs a connection to the leader.
const FORWARDED_MAX: usize = 8;
/// While a member has this many unanswered renewals, it forwards only one of each stream.
pub(crate) const FORWARDED_RENEWALS_MAX: usize = 256;

pub(super) fn keep_alive(member: &Member, request: Request) -> Response {
    let credentials = Arc::new(Member::credentials(&request));
    let (parts, body) = request.into_parts();
    let requests = Some(grpc::Messages::new(&parts.headers, body, member.config().max_message_bytes()));
    let session = KeepAliveSession { member: member.clone(), credentials, requests, unanswered: FuturesOrdered::new() };
    let responses =
        stream::try_unfold(session, |mut session| async move { Ok(session.next().await?.map(|next| (next, session))) });
    grpc::respond(Body::grpc_stream(responses))
}

struct KeepAliveSession {
    member: Member,
    credentials: Arc<Credentials>,
    /// `None` after the last request.
    requests: Option<grpc::Messages<LeaseKeepAliveRequest>>,
    unanswered: FuturesOrdered<BoxFuture<'static, Result<Bytes, Status>>>,
}

impl KeepAliveSession {
    /// Returns the next framed response, or `None` at the end.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            let unanswered_max = match self.member.raft_status().leader == self.member.id() {
                true => UNANSWERED_MAX,
                false => FORWARDED_MAX.min(self.member.0.forwarded_renewals.available_permits() + 1),
            };
            let Some(requests) = self.requests.as_mut().filter(|_| self.unanswered.len() < unanswered_max) else {
                return self.unanswered.next().await.transpose();
            };
            let request = tokio::select! {
                biased;
                Some(response) = self.unanswered.next() => return response.map(Some),
                () = self.member.draining() => Err(Error::Stopped.into()),
                request = requests.next() => request,
            };
            match request {
                Ok(Some(request)) => self.unanswered.push_back(self.renew(request.id).boxed()),
                Ok(None) => self.requests = None,
                Err(status) => self.end_with(status),
            }
        }
    }

    /// Renews one lease. The header is created first, so that its revision is not newer than the renewal.
    fn renew(&self, id: i64) -> impl Future<Output = Result<Bytes, Status>> + use<> {
        let (member, credentials) = (self.member.clone(), Arc::clone(&self.credentials));
        let (header, deadline) = (Some(member.header()), member.internal_deadline());
        let permit = Arc::clone(&member.0.forwarded_renewals).try_acquire_owned();
        async move {
            let _permit = permit;
            let caller = member.identify(&credentials, deadline).await?;
            member.auth().authorize(&caller, |rights| {
                rights.user()?;
                rights.write_lease(id, &member.lessor())
            })?;
            let ttl = member.renew(id, deadline).await?;
            Ok(grpc::encode(&LeaseKeepAliveResponse { header, id, ttl }))
        }
    }

    /// Ends the stream with an error, after the responses to the earlier requests.
    fn end_with(&mut self, status: Status) {
        // A client that disconnects is not a failure.
        if status.code() != Code::Cancelled && !self.member.is_draining() {
            self.member.metrics().stream_failures.with_label_values(&["receive", "lease-keepalive"]).inc();
        }
        self.requests = None;
        self.unanswered.push_back(future::ready(Err(status)).boxed());
    }
}
