//! etcd's gRPC services, one file for each. A handler has four steps: read and check the request, call the member,
//! convert an error to a status, and fill in the header.

pub(crate) mod audit;
mod auth;
mod cluster;
mod concurrency;
mod delete_room;
mod election;
mod health;
pub(crate) mod keep_alive;
mod kv;
pub(crate) mod lease;
mod local_client;
mod lock;
mod maintenance;
mod observe;
mod quotas;
mod reflection;
mod rights;
mod stored_values;
mod waiting_key;
mod watch;

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use forebay_edge::{Api, Request, Response, Service, grpc, listener::Peer};
use forebay_proto::{Error, methods::RequiredRights};
use futures::{
    FutureExt as _,
    future::{BoxFuture, ready},
};
use http::HeaderMap;
use tonic::{Code, Status};

use crate::{auth::InProcess, member::Member};

/// The API of the member.
pub(crate) struct Rpc {
    member: Member,
}

impl Member {
    /// The API that listeners serve.
    pub fn api(&self) -> Api {
        Api::new(Rpc { member: self.clone() })
    }

    /// The API for calls that this process makes in its own name. They have the role root, so no client's request may
    /// reach it.
    pub fn root_api(&self) -> Api {
        let api = self.api();
        Api::new(move |mut request: Request| {
            request.extensions_mut().insert(InProcess);
            let api = api.clone();
            async move { api.call(request).await }
        })
    }
}

impl Service for Rpc {
    fn call(&self, request: Request) -> BoxFuture<'_, Response> {
        let member = &self.member;
        let version = match check_metadata(member, request.headers()) {
            Ok(version) => version,
            Err(error) => return ready(grpc::refuse(error.into())).boxed(),
        };
        let is_stream = STREAMS.contains(&request.uri().path());
        member.metrics().client_requests.count(is_stream, version);
        if member.is_learner() && !LEARNER.contains(&request.uri().path()) && is_etcd_method(request.uri().path()) {
            return ready(grpc::refuse(learner_refusal(request.headers()))).boxed();
        }
        if lacks_memory(member, request.uri().path()) {
            // Clients open a stream again only after UNAVAILABLE.
            let code = if is_stream { Code::Unavailable } else { Error::TooManyRequests.code() };
            return ready(grpc::refuse(Status::new(code, Error::TooManyRequests.message()))).boxed();
        }
        let requires_leader = is_stream && grpc::requires_leader(request.headers()) && request.uri().path() != SNAPSHOT;
        let lost_leader = requires_leader.then(|| member.lost_leader());
        // The handlers of unary calls enforce their own deadlines.
        let deadline = match is_stream.then(|| grpc::deadline(request.headers(), Instant::now())).transpose() {
            Ok(deadline) => deadline.flatten(),
            Err(status) => return ready(grpc::refuse(status)).boxed(),
        };
        let mut answer = match request.uri().path().starts_with("/grpc.reflection.") {
            true => reflection::reflect(request).boxed(),
            false => dispatch(member, request),
        };
        if let Some(lost) = lost_leader {
            answer = answer_until(lost.map(|()| Error::NoLeader.into()).boxed(), answer).boxed();
        }
        if let Some(deadline) = deadline {
            let passed = tokio::time::sleep_until(deadline.into()).map(|()| grpc::deadline_exceeded());
            answer = answer_until(passed.boxed(), answer).boxed();
        }
        answer
    }
}

/// Returns true if the member has no memory for another call of this method.
fn lacks_memory(member: &Member, path: &str) -> bool {
    /// With these methods, operators examine a member, and they or clients free memory.
    const ALWAYS_SERVED: [&str; 13] = [
        "/etcdserverpb.KV/DeleteRange",
        "/etcdserverpb.KV/Compact",
        "/etcdserverpb.Lease/LeaseRevoke",
        "/v3lockpb.Lock/Unlock",
        "/v3electionpb.Election/Resign",
        "/etcdserverpb.Auth/Authenticate",
        "/etcdserverpb.Auth/UserDelete",
        "/etcdserverpb.Auth/UserRevokeRole",
        "/etcdserverpb.Auth/RoleDelete",
        "/etcdserverpb.Auth/RoleRevokePermission",
        "/etcdserverpb.Maintenance/",
        "/etcdserverpb.Cluster/",
        "/grpc.health.v1.Health/Check",
    ];
    let memory = member.memory();
    memory.is_exhausted()
        && !ALWAYS_SERVED.iter().any(|prefix| path.starts_with(prefix))
        && (path != "/etcdserverpb.Lease/LeaseKeepAlive" || memory.refuses_keep_alives())
}

/// Responds to a stream. It ends with the status of `end`, even if it is still waiting for its response.
async fn answer_until(mut end: BoxFuture<'static, Status>, answer: BoxFuture<'_, Response>) -> Response {
    tokio::select! {
        biased;
        response = answer => response.map(|body| body.until(end)),
        status = &mut end => grpc::refuse(status),
    }
}

/// Handles a call if the caller is allowed to make it.
fn dispatch(member: &Member, request: Request) -> BoxFuture<'_, Response> {
    if !member.auth().is_enabled() {
        return serve(member, request);
    }
    let need = rights::need(request.uri().path());
    let line = audit::AuditLine::of(member, &request, need);
    let answer = match need {
        RequiredRights::User | RequiredRights::Admin => {
            let (credentials, deadline) = (Member::credentials(&request), member.deadline(request.headers()));
            async move {
                let admitted = async { rights::admit(member, need, &credentials, deadline?).await };
                match admitted.await {
                    Ok(()) => serve(member, request).await,
                    Err(status) => grpc::refuse(status),
                }
            }
            .boxed()
        }
        RequiredRights::Nothing | RequiredRights::Keys | RequiredRights::Apply => serve(member, request),
        RequiredRights::Unserved => ready(grpc::refuse(grpc::unknown_method(request.uri().path()))).boxed(),
    };
    match line {
        None => answer,
        Some(line) => answer.inspect(move |answer| line.write(member.audit(), answer)).boxed(),
    }
}

/// Passes a request to its handler.
fn serve(member: &Member, request: Request) -> BoxFuture<'_, Response> {
    let call = CallTimer::begin(member, &request);
    match request.uri().path() {
        "/etcdserverpb.KV/Range" => call.answer(kv::range(member, request)),
        "/etcdserverpb.KV/RangeStream" => answer(kv::range_stream(member, request)),
        "/etcdserverpb.KV/Put" => call.answer(kv::put(member, request)),
        "/etcdserverpb.KV/DeleteRange" => call.answer(kv::delete_range(member, request)),
        "/etcdserverpb.KV/Txn" => call.answer(kv::txn(member, request)),
        "/etcdserverpb.KV/Compact" => call.answer(kv::compact(member, request)),
        "/etcdserverpb.Watch/Watch" => ready(watch::watch(member, request)).boxed(),
        "/etcdserverpb.Lease/LeaseGrant" => call.answer(lease::grant(member, request)),
        "/etcdserverpb.Lease/LeaseRevoke" => call.answer(lease::revoke(member, request)),
        "/etcdserverpb.Lease/LeaseKeepAlive" => ready(keep_alive::keep_alive(member, request)).boxed(),
        "/etcdserverpb.Lease/LeaseTimeToLive" => call.answer(lease::time_to_live(member, request)),
        "/etcdserverpb.Lease/LeaseLeases" => call.answer(lease::leases(member, request)),
        "/etcdserverpb.Cluster/MemberList" => call.answer(cluster::list(member, request)),
        "/etcdserverpb.Cluster/MemberAdd" => call.answer(cluster::add(member, request)),
        "/etcdserverpb.Cluster/MemberRemove" => call.answer(cluster::remove(member, request)),
        "/etcdserverpb.Cluster/MemberUpdate" => call.answer(cluster::update(member, request)),
        "/etcdserverpb.Cluster/MemberPromote" => call.answer(cluster::promote(member, request)),
        "/etcdserverpb.Maintenance/MoveLeader" => call.answer(maintenance::move_leader(member, request)),
        "/etcdserverpb.Maintenance/Downgrade" => call.answer(maintenance::downgrade(member, request)),
        "/etcdserverpb.Maintenance/Alarm" => call.answer(maintenance::alarm(member, request)),
        "/etcdserverpb.Maintenance/Status" => call.answer(maintenance::status(member, request)),
        "/etcdserverpb.Maintenance/Defragment" => call.answer(maintenance::defragment(member, request)),
        "/etcdserverpb.Maintenance/Hash" => call.answer(maintenance::hash(member, request)),
        "/etcdserverpb.Maintenance/HashKV" => call.answer(maintenance::hash_kv(member, request)),
        "/etcdserverpb.Maintenance/Snapshot" => answer(maintenance::snapshot(member, request)),
        "/v3lockpb.Lock/Lock" => answer(lock::lock(member, request)),
        "/v3lockpb.Lock/Unlock" => call.answer(lock::unlock(member, request)),
        "/v3electionpb.Election/Campaign" => answer(election::campaign(member, request)),
        "/v3electionpb.Election/Proclaim" => call.answer(election::proclaim(member, request)),
        "/v3electionpb.Election/Leader" => call.answer(election::leader(member, request)),
        "/v3electionpb.Election/Observe" => answer(observe::observe(member, request)),
        "/v3electionpb.Election/Resign" => call.answer(election::resign(member, request)),
        forebay_proto::quotas::HOLD => call.answer(quotas::hold(member, request)),
        "/etcdserverpb.Auth/AuthEnable" => call.answer(auth::enable(member, request)),
        "/etcdserverpb.Auth/AuthDisable" => call.answer(auth::disable(member, request)),
        "/etcdserverpb.Auth/AuthStatus" => call.answer(auth::status(member, request)),
        "/etcdserverpb.Auth/Authenticate" => call.answer(auth::authenticate(member, request)),
        "/etcdserverpb.Auth/UserAdd" => call.answer(auth::add_user(member, request)),
        "/etcdserverpb.Auth/UserGet" => call.answer(auth::user(member, request)),
        "/etcdserverpb.Auth/UserList" => call.answer(auth::users(member, request)),
        "/etcdserverpb.Auth/UserDelete" => call.answer(auth::delete_user(member, request)),
        "/etcdserverpb.Auth/UserChangePassword" => call.answer(auth::change_password(member, request)),
        "/etcdserverpb.Auth/UserGrantRole" => call.answer(auth::grant_role(member, request)),
        "/etcdserverpb.Auth/UserRevokeRole" => call.answer(auth::revoke_role(member, request)),
        "/etcdserverpb.Auth/RoleAdd" => call.answer(auth::add_role(member, request)),
        "/etcdserverpb.Auth/RoleGet" => call.answer(auth::role(member, request)),
        "/etcdserverpb.Auth/RoleList" => call.answer(auth::roles(member, request)),
        "/etcdserverpb.Auth/RoleDelete" => call.answer(auth::delete_role(member, request)),
        "/etcdserverpb.Auth/RoleGrantPermission" => call.answer(auth::grant_permission(member, request)),
        "/etcdserverpb.Auth/RoleRevokePermission" => call.answer(auth::revoke_permission(member, request)),
        "/grpc.health.v1.Health/Check" => call.answer(health::check(member, request)),
        "/grpc.health.v1.Health/Watch" => answer(health::watch(member, request)),
        path => ready(grpc::refuse(grpc::unknown_method(path))).boxed(),
    }
}

/// Checks the metadata that etcd checks for every call. Returns the client's version.
fn check_metadata<'h>(member: &Member, headers: &'h HeaderMap) -> Result<Option<&'h str>, Error> {
    let version =
        match grpc::field(headers, &grpc::CLIENT_API_VERSION).map(|version| std::str::from_utf8(version.as_bytes())) {
            Some(Err(_)) => return Err(Error::InvalidClientApiVersion),
            Some(Ok(version)) => Some(version),
            None => None,
        };
    if grpc::requires_leader(headers) && !member.has_leader() {
        return Err(Error::NoLeader);
    }
    Ok(version)
}

/// The refusal of a request that a learner does not serve. etcd's Go client tries another endpoint only if the code is
/// that of its own release, and the code has changed in 3.6. Clients that name no release, such as jetcd, need the old
/// code too.
fn learner_refusal(headers: &HeaderMap) -> Status {
    let error = Error::NotSupportedForLearner;
    let version = grpc::field(headers, &grpc::CLIENT_API_VERSION);
    let is_old = version.is_none_or(|version| version == "3.4" || version == "3.5");
    Status::new(if is_old { Code::Unavailable } else { error.code() }, error.message())
}

/// A unary call, measured from its arrival.
struct CallTimer {
    start: Instant,
    expected: Duration,
    uri: http::Uri,
    remote: Option<SocketAddr>,
}

impl CallTimer {
    fn begin(member: &Member, request: &Request) -> CallTimer {
        CallTimer {
            start: Instant::now(),
            expected: member.config().warning_unary_request_duration,
            uri: request.uri().clone(),
            remote: request.extensions().get::<Peer>().map(|peer| peer.address),
        }
    }

    /// Awaits the handler, and logs the call if it took too long.
    fn answer<'m>(
        self,
        handler: impl Future<Output = Result<Response, Status>> + Send + 'm,
    ) -> BoxFuture<'m, Response> {
        // An async block would reserve memory for the handler twice: once as its captured variable, and once as the
        // future that it awaits.
        handler.map(move |result| self.finish(result)).boxed()
    }

    /// This part is not generic, so it is compiled once for all methods.
    fn finish(self, result: Result<Response, Status>) -> Response {
        let took = self.start.elapsed();
        if took > self.expected {
            tracing::warn!(
                "time spent" = ?took,
                remote = self.remote.map(tracing::field::display),
                "response type" = self.uri.path(),
                error = result.as_ref().err().map(Status::message),
                "request stats"
            );
        }
        result.unwrap_or_else(grpc::refuse)
    }
}

fn answer<'m>(handler: impl Future<Output = Result<Response, Status>> + Send + 'm) -> BoxFuture<'m, Response> {
    handler.map(|result| result.unwrap_or_else(grpc::refuse)).boxed()
}

/// Methods that stream their requests or responses.
const STREAMS: [&str; 6] = [
    "/etcdserverpb.KV/RangeStream",
    "/etcdserverpb.Watch/Watch",
    "/etcdserverpb.Lease/LeaseKeepAlive",
    SNAPSHOT,
    "/v3electionpb.Election/Observe",
    "/grpc.health.v1.Health/Watch",
];

/// This stream ends by itself, and needs a leader only at its start.
const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";

fn is_etcd_method(path: &str) -> bool {
    !path.starts_with("/grpc.")
}

/// The methods that a learner serves. It may lag far behind, so it only accepts serializable ranges.
const LEARNER: [&str; 3] = ["/etcdserverpb.KV/Range", "/etcdserverpb.Maintenance/Status", SNAPSHOT];
