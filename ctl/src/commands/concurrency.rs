//! `lock` and `elect`: locks and leader elections, which last as long as a lease is renewed.
//!
//! Each waiting client has its own key under a common prefix, attached to its lease. The client with the oldest key has
//! the lock. Every other client waits until the key before its own is deleted. Clients in other languages that use the
//! same keys wait in the same queue.

use std::{
    rc::Rc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_proto::{
    Error as Known,
    etcdserverpb::{
        Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RangeResponse,
        RequestOp, TxnRequest, TxnResponse, WatchCreateRequest,
        compare::{CompareResult, CompareTarget, TargetUnion},
        range_request::{SortOrder, SortTarget},
        request_op::Request,
        response_op::Response,
    },
    mvccpb::event::EventType,
    prefix_end,
};
use futures::FutureExt as _;
use tokio::sync::watch;

use crate::{
    call::{Call, os_string, wait_with_notice, without_timeout},
    client::{Client, Error, KeepAlive, RetryPolicy, WatchEvents, WatchMessage, WithoutLeader, stubs},
    outcome::{CommandResult, Failure, status},
    output_thread, process,
};

/// The TTL of an election's lease, in seconds.
const ELECTION_TTL: i64 = 60;

/// The pause before a leader watches its key again, after the server has ended the watch.
const REWATCH_PAUSE: Duration = Duration::from_millis(500);

/// How long a command that gives up tries to revoke its lease or to delete its key.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(5);

/// A lease that is renewed until the value is dropped.
struct Session {
    client: Rc<Client>,
    lease: i64,
    /// Becomes true when the lease is lost.
    is_over: watch::Receiver<bool>,
}

impl Session {
    /// Grants the lease and starts its renewals. It also starts the [`output_thread`], so that no write delays them.
    async fn begin(client: Rc<Client>, ttl: i64) -> Result<Session, Failure> {
        output_thread::start()?;
        let ask = LeaseGrantRequest { ttl, id: 0 };
        let send = async |channel, ask| stubs::lease(channel).lease_grant(ask).await;
        let lease = without_timeout(client.call(RetryPolicy::Safe, None, ask, send)).await?.id;
        let (sender, is_over) = watch::channel(false);
        let mut renewals = KeepAlive::new(client.clone(), lease);
        tokio::task::spawn_local(async move {
            while renewals.next().await.is_some() {}
            // This fails if the session was dropped.
            let _ = sender.send(true);
        });
        Ok(Session { client, lease, is_over })
    }

    /// Tries to revoke the lease. If this fails, the lease expires later.
    async fn revoke(&self) {
        let send = async |channel, ask| stubs::lease(channel).lease_revoke(ask).await;
        let until = Some(Instant::now() + REVOKE_TIMEOUT);
        let _ = self.client.call(RetryPolicy::Safe, until, LeaseRevokeRequest { id: self.lease }, send).await;
    }

    /// Waits until the lease is lost.
    async fn lost(&self) {
        // If the channel is closed, the lease is lost too.
        let _ = self.is_over.clone().wait_for(|is_over| *is_over).await;
    }
}

/// A client's key in the queue under a prefix.
struct WaitingKey {
    client: Rc<Client>,
    prefix: Bytes,
    key: Bytes,
    /// The create revision of the key.
    created: i64,
}

async fn txn(client: &Client, ask: TxnRequest) -> Result<TxnResponse, Error> {
    client.call(RetryPolicy::Never, None, ask, async |channel, ask| stubs::kv(channel).txn(ask).await).await
}

async fn range(client: &Client, ask: RangeRequest) -> Result<RangeResponse, Error> {
    client.call(RetryPolicy::Safe, None, ask, async |channel, ask| stubs::kv(channel).range(ask).await).await
}

fn key_only(key: &Bytes) -> RangeRequest {
    RangeRequest { key: key.clone(), ..RangeRequest::default() }
}

impl WaitingKey {
    /// Creates a key at the end of the queue, with this value.
    async fn take(session: &Session, name: &Bytes, value: Bytes) -> Result<WaitingKey, Error> {
        let prefix = Bytes::from([&name[..], b"/"].concat());
        let key = Bytes::from([&prefix[..], format!("{:x}", session.lease).as_bytes()].concat());
        let is_new = Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Create.into(),
            key: key.clone(),
            target_union: Some(TargetUnion::CreateRevision(0)),
            range_end: Bytes::new(),
        };
        let put = PutRequest { key: key.clone(), value, lease: session.lease, ..PutRequest::default() };
        let ask = TxnRequest {
            compare: vec![is_new],
            success: vec![RequestOp { request: Some(Request::RequestPut(put)) }],
            failure: vec![RequestOp { request: Some(Request::RequestRange(key_only(&key))) }],
        };
        let answer = txn(&session.client, ask).await?;
        let held = answer.responses.first().and_then(|operation| match &operation.response {
            Some(Response::ResponseRange(range)) => range.kvs.first(),
            _ => None,
        });
        let created = held.map_or(answer.header.map_or(0, |header| header.revision), |kv| kv.create_revision);
        Ok(WaitingKey { client: session.client.clone(), prefix, key, created })
    }

    /// Waits until this key is the first one.
    async fn first(&self) -> Result<(), Error> {
        loop {
            let before = RangeRequest {
                key: self.prefix.clone(),
                range_end: prefix_end(&self.prefix),
                limit: 1,
                sort_order: SortOrder::Descend.into(),
                sort_target: SortTarget::Create.into(),
                max_create_revision: self.created - 1,
                ..RangeRequest::default()
            };
            let answer = range(&self.client, before).await?;
            let Some(last) = answer.kvs.first() else { return Ok(()) };
            let revision = answer.header.map_or(0, |header| header.revision);
            match self.wait_until_deleted(&last.key, revision).await {
                // The next read shows whether the key is still there.
                Err(error) if error.is(Known::Compacted) => {}
                waited => waited?,
            }
        }
    }

    /// Waits until a key is deleted.
    async fn wait_until_deleted(&self, key: &Bytes, revision: i64) -> Result<(), Error> {
        let create = WatchCreateRequest { key: key.clone(), start_revision: revision, ..WatchCreateRequest::default() };
        let mut events = WatchEvents::new(self.client.clone(), create, WithoutLeader::Move);
        while let Some(message) = events.next().await {
            if let Some(error) = message.error {
                return Err(error);
            }
            if message.response.events.iter().any(|event| event.r#type() == EventType::Delete) {
                return Ok(());
            }
        }
        Err(Error::Local("lost watcher waiting for delete".to_owned()))
    }

    /// Reads the key. Returns `None` if it was deleted.
    async fn read(&self) -> Result<Option<RangeResponse>, Error> {
        let answer = range(&self.client, key_only(&self.key)).await?;
        Ok(Some(answer).filter(|answer| !answer.kvs.is_empty()))
    }

    /// Deletes the key. Its name has this session's lease, so a second attempt cannot delete the key of another client.
    async fn leave(&self) -> Result<(), Error> {
        let ask = DeleteRangeRequest { key: self.key.clone(), ..DeleteRangeRequest::default() };
        let send = async |channel, ask| stubs::kv(channel).delete_range(ask).await;
        self.client.call(RetryPolicy::Safe, None, ask, send).await.map(drop)
    }
}

/// Runs a step on the way to the lock or the leadership. A signal ends the command like etcdctl. After a signal or an
/// error, the lease is revoked, so that others do not wait for its key.
async fn unless_stopped<T>(
    session: &Session,
    stop: &mut (impl Future<Output = ()> + Unpin),
    step: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let result = tokio::select! {
        biased;
        () = stop => Err(Error::Local("context canceled".to_owned())),
        result = step => result,
    };
    if result.is_err() {
        session.revoke().await;
    }
    result
}

/// Creates a key with this value, and waits until it is the first one.
async fn wait_in_line(session: &Session, name: &Bytes, value: Bytes) -> Result<WaitingKey, Error> {
    let own_key = WaitingKey::take(session, name, value).await?;
    wait_with_notice(own_key.first(), "whoever is first").await?;
    Ok(own_key)
}

/// Reads a key that has become the first one. Returns `None` if it is gone, or if its lease is no longer renewed. After
/// an outage, such a lease may still last a while.
async fn confirm(
    session: &Session,
    stop: &mut (impl Future<Output = ()> + Unpin),
    own_key: &WaitingKey,
) -> Result<Option<RangeResponse>, Error> {
    tokio::select! {
        biased;
        () = session.lost() => {}
        found = unless_stopped(session, stop, own_key.read()) => return found,
    }
    session.revoke().await;
    Ok(None)
}

/// Returns the command's result from the end of its program and the deletion of its key. The program's failure wins.
fn result_of(ended: Result<(), process::ProcessFailure>, left: Result<(), Error>) -> CommandResult {
    match ended {
        Ok(()) => Ok(left?),
        Err(ended) => Err(Failure::new(ended.status.unwrap_or(status::ERROR), ended.text)),
    }
}

pub async fn lock(call: Rc<Call>) -> CommandResult {
    let Some((name, command)) = call.given.words.split_first() else {
        return Err(Failure::arguments("lock takes a lock name argument and an optional command to execute"));
    };
    let client = call.client().await?;
    let ttl = Some(call.given.int("ttl")).filter(|ttl| *ttl > 0).unwrap_or(ELECTION_TTL);
    let session = Session::begin(client, ttl).await?;
    let mut stop = Box::pin(call.stop_signal()?);
    let own_key = unless_stopped(&session, &mut stop, wait_in_line(&session, name, Bytes::new())).await?;
    let Some(held) = confirm(&session, &mut stop, &own_key).await? else {
        let text = if command.is_empty() { "lock lost on init" } else { "mutex: session is expired" };
        return Err(Failure::new(status::ERROR, text));
    };
    if !command.is_empty() {
        let revision = held.header.map_or(0, |header| header.revision);
        let variables =
            vec![("ETCD_LOCK_KEY", os_string(&own_key.key)), ("ETCD_LOCK_REV", revision.to_string().into())];
        let ended = process::run(command, variables).await;
        // Like etcdctl, this waits for a server without a time limit.
        return result_of(ended, own_key.leave().await);
    }
    call.print_async(&held).await?;
    tokio::select! {
        () = stop => Ok(own_key.leave().await?),
        () = session.lost() => Err(Failure::new(status::ERROR, "session expired")),
    }
}

pub async fn elect(call: Rc<Call>) -> CommandResult {
    let is_listening = call.given.is("listen");
    match &call.given.words[..] {
        [name] if is_listening => observe(&call, name).await,
        [_] => Err(Failure::arguments("no proposal argument but -l not set")),
        [_, _] if is_listening => Err(Failure::arguments("proposal given but -l is set")),
        [name, proposal] => campaign(&call, name, proposal, &[]).await,
        // Without the dashes, a proposal with an unquoted space would run a program.
        [name, proposal, command @ ..] if !is_listening && call.given.before_dashes == Some(2) => {
            campaign(&call, name, proposal, command).await
        }
        _ => {
            let text = "elect takes one election name argument and an optional proposal argument";
            Err(Failure::arguments(text))
        }
    }
}

async fn campaign(call: &Call, name: &Bytes, proposal: &Bytes, command: &[Bytes]) -> CommandResult {
    let session = Session::begin(call.client().await?, ELECTION_TTL).await?;
    // If SIGHUP ended this process, the program would go on under the next leader.
    let mut stop = call.stop_signal_with(!command.is_empty())?.shared();
    let own_key = unless_stopped(&session, &mut stop, wait_in_line(&session, name, proposal.clone())).await?;
    if !command.is_empty() {
        return run_as_leader(command, &session, &own_key, stop).await;
    }
    let expired = || Failure::new(status::ERROR, "elect: session expired");
    call.print_async(&confirm(&session, &mut stop, &own_key).await?.ok_or_else(expired)?).await?;
    tokio::select! {
        () = stop => Ok(own_key.leave().await?),
        () = session.lost() => Err(expired()),
    }
}

/// Runs a program while this key leads. The program gets SIGTERM after a signal, or when the leadership is lost.
async fn run_as_leader(
    command: &[Bytes],
    session: &Session,
    own_key: &WaitingKey,
    mut stop: impl Future<Output = ()> + Clone + Unpin,
) -> CommandResult {
    let deposed = || Failure::new(status::ERROR, "elect: leadership lost");
    let found = confirm(session, &mut stop, own_key).await?;
    let mut revision = found.ok_or_else(deposed)?.header.map_or(0, |header| header.revision);
    let variables = vec![("ETCD_ELECT_KEY", os_string(&own_key.key)), ("ETCD_ELECT_REV", revision.to_string().into())];
    // A watch can end although the key exists, for example after a compaction.
    let deleted = async {
        while own_key.wait_until_deleted(&own_key.key, revision).await.is_err() {
            match own_key.read().await {
                Ok(Some(found)) => revision = found.header.map_or(0, |header| header.revision),
                Ok(None) => break,
                // A failed read says nothing about the key. If the failures last, the lease is lost.
                Err(_) => {}
            }
            tokio::time::sleep(REWATCH_PAUSE).await;
        }
    };
    let mut is_deposed = false;
    let must_end = async {
        is_deposed = tokio::select! {
            () = stop.clone() => false,
            () = session.lost() => true,
            () = deleted => true,
        };
    };
    let ended = process::run_until(command, variables, must_end).await;
    if is_deposed {
        return Err(deposed());
    }
    let not_resigned = |why: &str| Err(Error::Local(format!("elect: could not resign: {why}")));
    let left = tokio::select! {
        biased;
        left = own_key.leave() => left,
        () = session.lost() => not_resigned("session expired"),
        // The signal may be the one that has ended the program.
        () = stop.then(|()| tokio::time::sleep(REVOKE_TIMEOUT)) => not_resigned("context canceled"),
    };
    result_of(ended, left)
}

/// Prints the current leader, and each later one.
async fn observe(call: &Call, name: &Bytes) -> CommandResult {
    let client = call.client().await?;
    let stop = Box::pin(call.stop_signal()?);
    let observing = async {
        let prefix = Bytes::from([&name[..], b"/"].concat());
        loop {
            let leader = leader(&client, &prefix).await?;
            call.print(&leader)?;
            follow(call, &client, &leader).await?;
        }
    };
    tokio::select! {
        failed = observing => failed,
        () = stop => Ok(()),
    }
}

/// Returns the key of the leader. Waits if there is none.
async fn leader(client: &Rc<Client>, prefix: &Bytes) -> Result<RangeResponse, Failure> {
    let range_end = prefix_end(prefix);
    loop {
        let oldest = RangeRequest {
            key: prefix.clone(),
            range_end: range_end.clone(),
            limit: 1,
            sort_order: SortOrder::Ascend.into(),
            sort_target: SortTarget::Create.into(),
            ..RangeRequest::default()
        };
        let mut answer = range(client, oldest).await?;
        if !answer.kvs.is_empty() {
            (answer.count, answer.more) = (0, false);
            return Ok(answer);
        }
        let create = WatchCreateRequest {
            key: prefix.clone(),
            range_end: range_end.clone(),
            start_revision: answer.header.map_or(0, |header| header.revision),
            ..WatchCreateRequest::default()
        };
        let mut events = WatchEvents::new(client.clone(), create, WithoutLeader::Move);
        // The new key may already be deleted, so the loop reads the leader again.
        let is_put =
            |message: &WatchMessage| message.response.events.iter().any(|event| event.r#type() == EventType::Put);
        while next_unless_compacted(&mut events).await?.is_some_and(|message| !is_put(&message)) {}
    }
}

/// Returns the next message for an observer. After `None`, it must read the leader again.
async fn next_unless_compacted(events: &mut WatchEvents) -> Result<Option<WatchMessage>, Failure> {
    match events.next().await {
        Some(WatchMessage { error: Some(error), .. }) if error.is(Known::Compacted) => Ok(None),
        Some(message) if message.error.is_none() => Ok(Some(message)),
        _ => Err(Failure::new(status::ERROR, "elect: observer lost")),
    }
}

/// Prints the values of a leader until its key is deleted.
async fn follow(call: &Call, client: &Rc<Client>, leader: &RangeResponse) -> CommandResult {
    let key = leader.kvs.first().map(|kv| kv.key.clone()).unwrap_or_default();
    let start_revision = leader.header.map_or(0, |header| header.revision) + 1;
    let create = WatchCreateRequest { key, start_revision, ..WatchCreateRequest::default() };
    let mut events = WatchEvents::new(client.clone(), create, WithoutLeader::Move);
    while let Some(message) = next_unless_compacted(&mut events).await? {
        for event in &message.response.events {
            if event.r#type() == EventType::Delete {
                return Ok(());
            }
            let kvs = event.kv.iter().cloned().collect();
            call.print(&RangeResponse { header: message.response.header, kvs, ..RangeResponse::default() })?;
        }
    }
    Ok(())
}
