//! An upstream in this process that a test controls.
//!
//! It is a real keyspace behind etcd's API. It can lag, lose events, be restored to an older state, have users, and
//! lose its leader.

use std::{cell::Cell, collections::HashMap, sync::Arc, time::Duration};

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use forebay_edge::{Body, Request, Response, Service, grpc};
use forebay_keyspace::{
    CompactStep, Keyspace, check,
    eval::{self, Response as _},
    watch::{HeaderBase, Hub},
};
use forebay_proto::{
    Error, KeyRange,
    etcdserverpb::{self as pb, request_op},
};
use forebay_services::watch::{CreateDecision, WatchService, WatchSource};
use futures::{FutureExt as _, future::BoxFuture};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::Status;

/// Maximum size of a request.
const MESSAGE_MAX: usize = 2 << 20;
/// Time without a leader after which streams that require one end.
pub(crate) const LEADERLESS_MAX: Duration = Duration::from_secs(3);

/// The upstream. Clones share its state.
#[derive(Clone)]
pub(crate) struct FakeEtcd(Arc<Inner>);

struct Inner {
    state: Mutex<FakeEtcdState>,
    /// While true, responses to reads are delayed. Their content is already determined.
    held: watch::Sender<bool>,
    /// While true, lists of all keys are delayed as well.
    lists_held: watch::Sender<bool>,
    /// Changed to break every watch stream.
    broken: watch::Sender<()>,
    /// The error of calls that need a leader, while there is none.
    leaderless: watch::Sender<Option<Error>>,
}

struct FakeEtcdState {
    keyspace: Keyspace,
    hub: Hub,
    cluster_id: u64,
    term: u64,
    /// Set while events are not sent.
    mute: bool,
    /// Set if the events of the next write are lost.
    lose_next: bool,
    /// Delay before a watcher is created.
    watch_delay: Duration,
    /// Revision of a lagging member, which answers all calls that need no quorum.
    lagging_at: Option<i64>,
    /// The ranges that each token may read and write; `None` while auth is disabled.
    rights: Option<HashMap<String, Vec<KeyRange>>>,
    /// Common name of the client certificate. It is used as the token of calls without a token.
    common_name: Option<&'static str>,
    /// Set if logins return JWTs, with this auth revision.
    jwt_revision: Option<u64>,
    /// The number of calls with a client's token during which users will change.
    lost_races: Cell<usize>,
    /// Set if logins fail with this error.
    login_error: Option<Error>,
    /// While true, the reads of clients are refused before their token is checked, as the txns of etcd 3.5.1.
    has_no_space: bool,
    /// The password of all users. Without one, any is right.
    password: Option<&'static str>,
    max_txn_ops: usize,
    /// While true, every watcher is refused for a limit.
    refuses_watchers: bool,
    /// The shortest time between two ranges, and when the next one is accepted. Earlier ones are refused.
    range_limit: Option<(Duration, tokio::time::Instant)>,
    /// While true, new calls never get a response.
    is_down: bool,
    calls: HashMap<String, usize>,
    keys_read: usize,
    /// The keys in each message of a RangeStream; `None` if that method is not implemented.
    streamed_keys: Option<usize>,
    /// For each watcher so far, whether it asked for fragments.
    fragments: Vec<bool>,
}

impl FakeEtcd {
    pub(crate) fn new() -> FakeEtcd {
        let (keyspace, hub) = empty();
        let state = FakeEtcdState {
            keyspace,
            hub,
            cluster_id: 7,
            term: 2,
            mute: false,
            lose_next: false,
            watch_delay: Duration::ZERO,
            lagging_at: None,
            rights: None,
            common_name: None,
            jwt_revision: None,
            lost_races: Cell::new(0),
            login_error: None,
            has_no_space: false,
            password: None,
            max_txn_ops: 128,
            refuses_watchers: false,
            range_limit: None,
            is_down: false,
            calls: HashMap::new(),
            keys_read: 0,
            streamed_keys: None,
            fragments: Vec::new(),
        };
        let (held, lists_held, broken, leaderless) = Default::default();
        FakeEtcd(Arc::new(Inner { state: Mutex::new(state), held, lists_held, broken, leaderless }))
    }

    /// Writes a key as another client, past the gateway. Returns the revision.
    pub(crate) fn put(&self, key: &str, value: &str) -> i64 {
        self.0.state.lock().write(|txn| drop(txn.put(key.as_bytes(), value.as_bytes(), 0)))
    }

    /// Writes many keys at one revision, past the gateway.
    pub(crate) fn put_all(&self, keys: impl Iterator<Item = String>, value: &str) -> i64 {
        self.0.state.lock().write(|txn| keys.for_each(|key| drop(txn.put(key.as_bytes(), value.as_bytes(), 0))))
    }

    /// Writes a key this many times, past the gateway.
    pub(crate) fn put_often(&self, key: &str, times: usize) -> i64 {
        let mut state = self.0.state.lock();
        for _ in 1..times {
            let mut txn = state.keyspace.write();
            drop(txn.put(key.as_bytes(), b"v", 0));
            txn.end();
        }
        state.write(|txn| drop(txn.put(key.as_bytes(), b"last", 0)))
    }

    /// Has a member that is at this revision answer all calls that need no quorum.
    pub(crate) fn lag_at(&self, revision: i64) {
        self.0.state.lock().lagging_at = Some(revision);
    }

    pub(crate) fn delete(&self, key: &str) -> i64 {
        let range = KeyRange::Key(key.to_owned().into());
        self.0.state.lock().write(|txn| drop(txn.delete_range(&range)))
    }

    /// Compacts the store, past the gateway.
    pub(crate) fn compact(&self, revision: i64) {
        let keyspace = &mut self.0.state.lock().keyspace;
        drop(keyspace.compact(revision).expect("a revision that can be compacted"));
        keyspace.publish();
        while !matches!(keyspace.compact_step(1000), CompactStep::Idle) {}
    }

    pub(crate) fn set_mute(&self, mute: bool) {
        self.0.state.lock().mute = mute;
    }

    /// Delays each new watcher, like a member that searches a long history.
    pub(crate) fn delay_watches(&self, delay: Duration) {
        self.0.state.lock().watch_delay = delay;
    }

    pub(crate) fn refuse_watchers(&self, refuses: bool) {
        self.0.state.lock().refuses_watchers = refuses;
    }

    pub(crate) fn limit_ranges(&self, interval: Duration) {
        self.0.state.lock().range_limit = Some((interval, tokio::time::Instant::now()));
    }

    pub(crate) fn lose_next(&self) {
        self.0.state.lock().lose_next = true;
    }

    pub(crate) fn set_leaderless(&self, leaderless: bool) {
        self.0.leaderless.send_replace(leaderless.then_some(Error::NoLeader));
    }

    /// Lets calls that need a leader fail as if no member could be reached.
    pub(crate) fn set_unreachable(&self, unreachable: bool) {
        self.0.leaderless.send_replace(unreachable.then_some(Error::TimeoutDueToConnectionLost));
    }

    /// Replaces the store by an empty one with this cluster ID.
    pub(crate) fn restore(&self, cluster_id: u64) {
        self.restore_behind_open_streams(cluster_id);
        self.break_streams();
    }

    /// Like [`FakeEtcd::restore`], but open streams stay silent, as if a load balancer kept them at a frozen member.
    pub(crate) fn restore_behind_open_streams(&self, cluster_id: u64) {
        let mut state = self.0.state.lock();
        (state.keyspace, state.hub) = empty();
        state.cluster_id = cluster_id;
    }

    /// Ends all watchers as a gateway does after a rollback of its upstream.
    pub(crate) fn purge_watchers(&self) {
        self.0.state.lock().hub.purge(|| 1);
    }

    /// Replaces the store by one with another history at the same revision, without notifying watchers.
    pub(crate) fn falsify(&self, key: &str, value: &str) {
        let mut state = self.0.state.lock();
        let revision = state.keyspace.revision();
        (state.keyspace, state.hub) = empty();
        while state.keyspace.revision() < revision {
            state.write(|txn| drop(txn.put(key.as_bytes(), value.as_bytes(), 0)));
        }
    }

    pub(crate) fn break_streams(&self) {
        self.0.broken.send_replace(());
    }

    pub(crate) fn hold(&self, held: bool) {
        self.0.held.send_replace(held);
    }

    /// Holds back lists of all keys, so that no mirror can be filled.
    pub(crate) fn hold_lists(&self, held: bool) {
        self.0.lists_held.send_replace(held);
    }

    /// Enables auth. Calls with any other token are refused.
    pub(crate) fn enable_auth(&self, rights: &[(&str, &[KeyRange])]) {
        let rights = rights.iter().map(|(token, ranges)| ((*token).to_owned(), ranges.to_vec()));
        self.0.state.lock().rights = Some(rights.collect());
    }

    /// Sets the auth revision. Logins then return JWTs, which are valid until it changes.
    pub(crate) fn set_jwt_revision(&self, revision: u64) {
        self.0.state.lock().jwt_revision = Some(revision);
    }

    /// The number of keys in all responses to Range calls.
    pub(crate) fn keys_read(&self) -> usize {
        self.0.state.lock().keys_read
    }

    /// For each watcher so far, whether it asked for fragments.
    pub(crate) fn fragments(&self) -> Vec<bool> {
        self.0.state.lock().fragments.clone()
    }

    /// The token that a login of this user would return.
    pub(crate) fn token(&self, user: &str) -> String {
        self.0.state.lock().token(user)
    }

    pub(crate) fn stream_ranges(&self, keys_per_message: usize) {
        self.0.state.lock().streamed_keys = Some(keys_per_message);
    }

    pub(crate) fn change_users_during_calls(&self, calls: usize) {
        self.0.state.lock().lost_races.set(calls);
    }

    pub(crate) fn set_login_error(&self, error: Option<Error>) {
        self.0.state.lock().login_error = error;
    }

    pub(crate) fn run_out_of_space(&self) {
        self.0.state.lock().has_no_space = true;
    }

    pub(crate) fn set_password(&self, password: &'static str) {
        self.0.state.lock().password = Some(password);
    }

    pub(crate) fn set_max_txn_ops(&self, ops: usize) {
        self.0.state.lock().max_txn_ops = ops;
    }

    pub(crate) fn set_down(&self, is_down: bool) {
        self.0.state.lock().is_down = is_down;
        self.break_streams();
    }

    /// Treats calls without a token as calls of this user.
    pub(crate) fn set_common_name(&self, name: &'static str) {
        self.0.state.lock().common_name = Some(name);
    }

    /// Returns how often a method was called.
    pub(crate) fn calls(&self, method: &str) -> usize {
        self.0.state.lock().calls.get(method).copied().unwrap_or_default()
    }
}

fn empty() -> (Keyspace, Hub) {
    let keyspace = Keyspace::new();
    let hub = Hub::new(Arc::new(keyspace.reader()), 1 << 20);
    (keyspace, hub)
}

impl FakeEtcdState {
    fn write(&mut self, write: impl FnOnce(&mut forebay_keyspace::WriteTxn<'_>)) -> i64 {
        let mut txn = self.keyspace.write();
        write(&mut txn);
        let revision = txn.end();
        if let Some(batch) = self.keyspace.publish()
            && !self.mute
            && !std::mem::take(&mut self.lose_next)
        {
            self.hub.publish(&batch);
        }
        revision
    }

    fn header(&self) -> pb::ResponseHeader {
        let revision = self.keyspace.revision();
        pb::ResponseHeader { cluster_id: self.cluster_id, member_id: 1, raft_term: self.term, revision }
    }

    /// A user's token is the user's name, perhaps followed by the claims of a JWT.
    fn token(&self, user: &str) -> String {
        let claims = |revision| BASE64_URL_SAFE_NO_PAD.encode(format!(r#"{{"revision":{revision}}}"#));
        self.jwt_revision.map_or_else(|| user.to_owned(), |revision| format!("{user}.{}.signature", claims(revision)))
    }

    fn permit(&self, token: Option<&str>, range: &KeyRange) -> Result<(), Error> {
        let Some(rights) = &self.rights else { return Ok(()) };
        let token = token.ok_or(Error::UserEmpty)?;
        let user = token.split('.').next().unwrap_or_default();
        let loses_race = user != "gateway" && self.lost_races.replace(self.lost_races.get().saturating_sub(1)) > 0;
        if loses_race || token != user && token != self.token(user) {
            return Err(Error::AuthOldRevision);
        }
        let ranges = rights.get(user).ok_or(Error::InvalidAuthToken)?;
        let covers = |own: &KeyRange| forebay_keyspace::mirror::Ranges::new([own.clone()]).covers(range);
        if ranges.iter().any(covers) { Ok(()) } else { Err(Error::PermissionDenied) }
    }

    fn range(&self, range: &pb::RangeRequest, token: Option<&str>) -> Result<eval::RangeResult, Error> {
        self.permit(token, &KeyRange::new(range.key.clone(), range.range_end.clone()))?;
        if range.serializable && self.lagging_at.is_some_and(|at| at < range.revision) {
            return Err(Error::FutureRev);
        }
        let at = self.lagging_at.filter(|_| range.serializable && range.revision == 0);
        let asked = pb::RangeRequest { revision: at.unwrap_or(range.revision), ..range.clone() };
        let result = self.keyspace.reader().evaluate(|snapshot| eval::range(snapshot, &asked))?;
        Ok(eval::RangeResult { revision: at.unwrap_or(result.revision), ..result })
    }

    fn txn(&mut self, txn: &pb::TxnRequest, token: Option<&str>) -> Result<eval::TxnResult, Error> {
        check::txn(txn, self.max_txn_ops)?;
        self.permit_txn(txn, token)?;
        if eval::is_read_only(txn) {
            let result = self.keyspace.reader().evaluate(|snapshot| eval::txn_read(snapshot, txn))?;
            let at = self.lagging_at.filter(|_| eval::is_serializable(txn));
            return Ok(eval::TxnResult { revision: at.unwrap_or(result.revision), ..result });
        }
        let mut result = Err(Error::Stopped);
        self.write(|write| result = eval::txn(write, &|_| true, txn));
        result.map(eval::AppliedTxn::finish)
    }

    /// Checks the permissions for both branches, whichever is taken.
    fn permit_txn(&self, txn: &pb::TxnRequest, token: Option<&str>) -> Result<(), Error> {
        for op in txn.success.iter().chain(&txn.failure) {
            match op.request.as_ref().expect("an operation says what it does") {
                request_op::Request::RequestRange(range) => {
                    self.permit(token, &KeyRange::new(range.key.clone(), range.range_end.clone()))?;
                }
                request_op::Request::RequestPut(put) => self.permit(token, &KeyRange::Key(put.key.clone()))?,
                request_op::Request::RequestTxn(txn) => self.permit_txn(txn, token)?,
                request_op::Request::RequestDeleteRange(delete) => {
                    self.permit(token, &KeyRange::new(delete.key.clone(), delete.range_end.clone()))?;
                }
            }
        }
        Ok(())
    }
}

impl Service for FakeEtcd {
    fn call(&self, request: Request) -> BoxFuture<'static, Response> {
        let etcd = self.clone();
        async move { etcd.answer(request).await.unwrap_or_else(grpc::refuse) }.boxed()
    }
}

impl FakeEtcd {
    async fn answer(&self, request: Request) -> Result<Response, Status> {
        let method = request.uri().path().rsplit('/').next().expect("a path has parts").to_owned();
        *self.0.state.lock().calls.entry(method.clone()).or_default() += 1;
        if self.0.state.lock().is_down {
            std::future::pending::<()>().await;
        }
        if grpc::requires_leader(request.headers()) {
            self.require_leader()?;
        }
        let token = request.headers().get("token").map(|token| token.to_str().expect("a token is text").to_owned());
        let is_json = request.headers().contains_key("grpcgateway-accept");
        let token = token.as_deref().or(self.0.state.lock().common_name.filter(|_| !is_json));
        if self.0.state.lock().has_no_space && token != Some("gateway") && matches!(method.as_str(), "Range" | "Txn") {
            return Err(Error::NoSpace.into());
        }
        match method.as_str() {
            "Range" => {
                let (_, range) = grpc::unary::<pb::RangeRequest>(request, 1 << 20).await?;
                if !range.serializable {
                    self.require_leader()?;
                }
                if let Some((interval, next)) = &mut self.0.state.lock().range_limit {
                    if tokio::time::Instant::now() < *next {
                        return Err(Error::TooManyRequests.into());
                    }
                    *next = tokio::time::Instant::now() + *interval;
                }
                let (result, header) = {
                    let state = self.0.state.lock();
                    (state.range(&range, token), state.header())
                };
                self.released().await;
                if range.key == "\0" && range.range_end == "\0" {
                    let _ = self.0.lists_held.subscribe().wait_for(|held| !held).await;
                }
                let (result, mut message) = (result?, bytes::BytesMut::new());
                self.0.state.lock().keys_read += result.kvs.len();
                result.encode(&header, &mut message);
                Ok(grpc::reply(grpc::framed(&message)))
            }
            "RangeStream" => {
                let keys = self.0.state.lock().streamed_keys.ok_or_else(|| Status::unimplemented(&method))?;
                let (_, range) = grpc::unary::<pb::RangeRequest>(request, 1 << 20).await?;
                let (state, mut message) = (self.0.state.lock(), bytes::BytesMut::new());
                state.range(&range, token)?.encode(&state.header(), &mut message);
                let whole = <pb::RangeResponse as prost::Message>::decode(message).expect("it was just encoded");
                let messages = whole.kvs.chunks(keys).map(|kvs| {
                    let range_response = Some(pb::RangeResponse { kvs: kvs.to_vec(), ..Default::default() });
                    Ok(grpc::encode(&pb::RangeStreamResponse { range_response }))
                });
                Ok(grpc::respond(Body::grpc_stream(futures::stream::iter(messages.collect::<Vec<_>>()))))
            }
            "Txn" => {
                let (_, txn) = grpc::unary::<pb::TxnRequest>(request, MESSAGE_MAX).await?;
                let is_serializable = |op: &pb::RequestOp| match &op.request {
                    Some(request_op::Request::RequestRange(range)) => range.serializable,
                    _ => false,
                };
                if !txn.success.iter().chain(&txn.failure).all(is_serializable) {
                    self.require_leader()?;
                }
                let (result, header) = {
                    let mut state = self.0.state.lock();
                    (state.txn(&txn, token), state.header())
                };
                self.released().await;
                let mut message = bytes::BytesMut::new();
                result?.encode(&header, &mut message);
                Ok(grpc::reply(grpc::framed(&message)))
            }
            "Put" => {
                let (_, put) = grpc::unary::<pb::PutRequest>(request, MESSAGE_MAX).await?;
                let mut state = self.0.state.lock();
                state.permit(token, &KeyRange::Key(put.key.clone()))?;
                state.write(|txn| drop(txn.put(&put.key, &put.value, 0)));
                Ok(grpc::reply_message(&pb::PutResponse { header: Some(state.header()), ..Default::default() }))
            }
            "Authenticate" => {
                let (_, login) = grpc::unary::<pb::AuthenticateRequest>(request, 1 << 20).await?;
                if self.0.state.lock().rights.is_none() {
                    return Err(Error::AuthNotEnabled.into());
                }
                if let Some(error) = self.0.state.lock().login_error {
                    return Err(error.into());
                }
                if self.0.state.lock().password.is_some_and(|password| password != login.password) {
                    return Err(Error::AuthFailed.into());
                }
                let token = self.token(&login.name);
                Ok(grpc::reply_message(&pb::AuthenticateResponse { token, ..Default::default() }))
            }
            "LeaseTimeToLive" => {
                let state = self.0.state.lock();
                let header = state.header();
                let header = pb::ResponseHeader { revision: state.lagging_at.unwrap_or(header.revision), ..header };
                let response =
                    pb::LeaseTimeToLiveResponse { header: Some(header), id: 7, ttl: 5, ..Default::default() };
                Ok(grpc::reply_message(&response))
            }
            "Watch" => self.watch(request, token),
            // Renewals get no response. The stream ends like etcd's when the leader is lost.
            "LeaseKeepAlive" => {
                let mut leaderless = self.0.leaderless.subscribe();
                let lost = async move {
                    let _ = leaderless.wait_for(|error| *error == Some(Error::NoLeader)).await;
                    tokio::time::sleep(LEADERLESS_MAX).await;
                    Error::NoLeader.into()
                };
                // Only streams with renewals break. The gateway's idle stream stands for that to a member which stays.
                let (mut broken, mut renewals) = (self.0.broken.subscribe(), request.into_body());
                let broke = async move {
                    renewals.frame().await;
                    let _ = broken.changed().await;
                    Status::unavailable("the member is gone")
                };
                let end = futures::future::select(lost.boxed(), broke.boxed()).map(|end| end.factor_first().0);
                Ok(grpc::respond(Body::grpc_stream(futures::stream::pending()).until(end)))
            }
            _ => Err(Status::unimplemented(method)),
        }
    }

    fn require_leader(&self) -> Result<(), Error> {
        self.0.leaderless.borrow().map_or(Ok(()), Err)
    }

    async fn released(&self) {
        let _ = self.0.held.subscribe().wait_for(|held| !held).await;
    }

    fn watch(&self, request: Request, token: Option<&str>) -> Result<Response, Status> {
        let mut broken = self.0.broken.subscribe();
        let state = self.0.state.lock();
        let header = state.header();
        let base =
            HeaderBase { cluster_id: header.cluster_id, member_id: header.member_id, raft_term: header.raft_term };
        let hub = state.hub.clone();
        let watches = WatchService { hub, max_message: 1 << 20, progress_interval: Duration::from_secs(600) };
        let source = Arc::new(FakeWatchSource { etcd: self.clone(), token: token.map(str::to_owned), base });
        let ended = async move {
            let _ = broken.changed().await;
            Status::unavailable("the stream broke")
        };
        Ok(watches.serve(request, source, ended.boxed()))
    }
}

struct FakeWatchSource {
    etcd: FakeEtcd,
    token: Option<String>,
    base: HeaderBase,
}

impl WatchSource for FakeWatchSource {
    fn header(&self) -> HeaderBase {
        self.base
    }

    fn admit(&self, request: &pb::WatchCreateRequest) -> Option<BoxFuture<'static, CreateDecision>> {
        let range = KeyRange::new(request.key.clone(), request.range_end.clone());
        let (permitted, delay) = {
            let mut state = self.etcd.0.state.lock();
            if state.refuses_watchers {
                return Some(std::future::ready(CreateDecision::Refuse(Error::TooManyRequests.to_string())).boxed());
            }
            state.fragments.push(request.fragment);
            (state.permit(self.token.as_deref(), &range), state.watch_delay)
        };
        if let Err(error) = permitted {
            let reason = format!("rpc error: code = {:?} desc = {error}", error.code());
            return Some(std::future::ready(CreateDecision::Refuse(reason)).boxed());
        }
        (!delay.is_zero()).then(|| tokio::time::sleep(delay).map(|()| CreateDecision::Serve).boxed())
    }
}
