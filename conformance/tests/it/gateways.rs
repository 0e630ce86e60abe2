//! Checks what clients see while gateways are killed, paused, cut off and restarted. `WATCHERS=10000` sets the number
//! of watchers, and `CLIENTS=10000` the number of readers and writers.

use std::{
    collections::BTreeMap,
    future::{pending, ready},
    process::Command,
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use forebay_conformance::{
    cluster::{Cluster, SLOW_ELECTIONS},
    faulty_proxy::{FaultyProxy, NetworkFaults, SharedFaults},
    gateways::Gateway,
    grpc::RawCodec,
    http::Call,
    peers::{self, Release},
    session,
    target::{Target, TargetKind, require},
};
use forebay_proto::etcdserverpb::{
    self as pb, auth_client::AuthClient, kv_client::KvClient, lease_client::LeaseClient, response_op::Response,
    watch_client::WatchClient, watch_request::RequestUnion,
};
use futures::{StreamExt as _, stream};
use prost::Message as _;
use tokio::{
    sync::{oneshot, watch},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tonic::{Code, Request, Status, Streaming, client::Grpc, transport::Channel};

use crate::{for_each_installed, harness::tests, settings::setting, within};

tests! {
    Light g1_watchers_outlive_a_killed_gateway_over_etcd = within(watchers_survive_a_kill(ETCD));
    Light g1_watchers_outlive_a_killed_gateway_over_the_server = within(watchers_survive_a_kill(TargetKind::Server));
    Light g3_a_gateway_that_was_paused_or_cut_off_answers_nothing_old;
    Light g6_permissions_revoked_at_etcd_end_at_the_gateway = within(revoke_rights(ETCD));
    Light g6_permissions_revoked_at_the_server_end_at_the_gateway =
        within(revoke_rights(TargetKind::Server));
    Light a_gateway_is_as_healthy_with_auth_as_without;
    Light json_errors_have_the_format_of_the_release_behind_the_gateway;
    Light keys_only_has_leases_if_the_release_behind_the_gateway_returns_them;
    Light an_empty_range_end_reads_one_key_although_the_release_behind_the_gateway_reads_more;
    Light an_object_quota_lets_no_update_past_the_nospace_alarm_of_an_older_etcd;
    Light g7_a_lease_ends_with_the_client_that_kept_it_through_a_gateway;
    OwnCore g13_gateways_are_restarted_one_by_one_and_etcds_own_client_sees_no_call_fail;
    Light g14_a_cluster_of_both_kinds_is_mirrored_as_one;
}

const ETCD: TargetKind = TargetKind::Etcd(Release::V3_7);
/// The time limit for each expected event.
const LIMIT: Duration = Duration::from_secs(60);

fn put(key: &str, value: impl ToString) -> pb::PutRequest {
    pb::PutRequest { key: key.to_owned().into(), value: value.to_string().into(), ..Default::default() }
}

fn get(key: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.to_owned().into(), ..Default::default() }
}

/// Writes and returns the revision.
async fn put_key(channel: &Channel, key: &str, value: impl ToString) -> anyhow::Result<i64> {
    let response = KvClient::new(channel.clone()).put(put(key, value)).await?.into_inner();
    Ok(response.header.context("a header")?.revision)
}

fn value(response: &pb::RangeResponse) -> String {
    response.kvs.first().map(|kv| String::from_utf8_lossy(&kv.value).into_owned()).unwrap_or_default()
}

/// A stream with one watcher.
struct Watch {
    messages: Streaming<pb::WatchResponse>,
    /// Dropping this ends the request stream. Otherwise the stream would stay open without a reader.
    _open: oneshot::Sender<()>,
}

impl Watch {
    async fn message(&mut self) -> Result<Option<pb::WatchResponse>, Status> {
        self.messages.message().await
    }
}

async fn watch(channel: Channel, create: pb::WatchCreateRequest, token: Option<&str>) -> Result<Watch, Status> {
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let (open, dropped) = oneshot::channel();
    let end = stream::once(dropped).filter_map(|_| ready(None));
    let mut request = Request::new(stream::iter([request]).chain(end));
    if let Some(token) = token {
        request.metadata_mut().insert("token", token.parse().expect("a token is text"));
    }
    Ok(Watch { messages: WatchClient::new(channel).watch(request).await?.into_inner(), _open: open })
}

/// What a watcher has received. It resumes after errors, like etcd's client.
#[derive(Debug, Default)]
struct ReceivedEvents {
    values: BTreeMap<i64, String>,
    /// The compact revisions with which it was canceled.
    compacted: Vec<i64>,
}

/// Watches `w` from revision `next` up to revision `last`, which the test sets later.
async fn follow(
    channel: Channel,
    mut next: i64,
    mut last: watch::Receiver<Option<i64>>,
) -> anyhow::Result<ReceivedEvents> {
    let mut seen = ReceivedEvents::default();
    let is_done = |next: i64, last: &watch::Receiver<Option<i64>>| last.borrow().is_some_and(|last| next > last);
    while !is_done(next, &last) {
        let create = pb::WatchCreateRequest { key: "w".into(), start_revision: next, ..Default::default() };
        let Ok(Ok(mut messages)) = timeout(Duration::from_secs(20), watch(channel.clone(), create, None)).await else {
            sleep(Duration::from_millis(50)).await;
            continue;
        };
        while !is_done(next, &last) {
            let message = tokio::select! {
                message = messages.message() => message,
                changed = last.changed() => { changed?; continue }
            };
            // If the stream breaks, resume it.
            let Ok(Some(message)) = message else { break };
            if message.canceled {
                ensure!(message.compact_revision >= next, "cancelled at {next}: {message:?}");
                seen.compacted.push(message.compact_revision);
                next = message.compact_revision;
                break;
            }
            for event in message.events {
                let kv = event.kv.context("an event has a key")?;
                ensure!(kv.mod_revision >= next, "{} after {}", kv.mod_revision, next - 1);
                seen.values.insert(kv.mod_revision, String::from_utf8_lossy(&kv.value).into_owned());
                next = kv.mod_revision + 1;
            }
        }
    }
    Ok(seen)
}

/// Kills and restarts a gateway with synced watchers, and with one that starts at a compacted revision.
async fn watchers_survive_a_kill(kind: TargetKind) -> anyhow::Result<()> {
    require(&[TargetKind::Server, kind])?;
    let watchers = setting("WATCHERS").unwrap_or(300);
    let target = Target::start(kind, &[]).await?;
    let direct = session::connect(&target).await?;
    let mut gateway = Gateway::start(&[target.url()], &[]).await?;
    let mut all = BTreeMap::new();
    let first = put_key(&direct, "w", "first").await?;
    all.insert(first, "first".to_owned());
    let (last, told) = watch::channel(None);
    // A connection has room for a thousand streams.
    let channels: Vec<Channel> = (0..watchers.div_ceil(500)).map(|_| gateway.channel()).collect();
    let mut following = JoinSet::new();
    for watcher in 0..watchers {
        following.spawn(follow(channels[watcher as usize % channels.len()].clone(), first, told.clone()));
    }
    let write = async |all: &mut BTreeMap<i64, String>| {
        for number in 0..20 {
            all.insert(put_key(&direct, "w", number).await?, number.to_string());
        }
        anyhow::Ok(())
    };
    write(&mut all).await?;
    let begun = Instant::now();
    while gateway.metric("forebay_mirror_watchers").await? != Some(watchers as f64) {
        ensure!(begun.elapsed() < LIMIT, "the watchers are not there");
        sleep(Duration::from_millis(50)).await;
    }
    // Watchers that lag must get the remaining events after they resume, or a compaction error.
    sleep(Duration::from_secs(1)).await;
    gateway.kill();
    write(&mut all).await?;
    let compacted = first + 5;
    KvClient::new(direct.clone()).compact(pb::CompactionRequest { revision: compacted, physical: true }).await?;
    let late = tokio::spawn(follow(channels[0].clone(), first, told.clone()));
    gateway.restart().await?;
    write(&mut all).await?;
    last.send_replace(all.last_key_value().map(|(revision, _)| *revision));
    let ended = timeout(LIMIT, following.join_all()).await.context("a watcher hangs")?;
    for seen in ended {
        let seen = seen?;
        let from = seen.compacted.last().copied().unwrap_or(first);
        ensure!(seen.compacted.iter().all(|at| *at == compacted), "{:?}", seen.compacted);
        let missed: Vec<_> = all.range(from..).filter(|(at, value)| seen.values.get(at) != Some(value)).collect();
        ensure!(missed.is_empty(), "a watcher missed {missed:?}");
        ensure!(seen.values.keys().all(|at| all.contains_key(at)), "a watcher saw what was not");
    }
    let late = timeout(LIMIT, late).await.context("the late watcher hangs")???;
    ensure!(late.compacted == [compacted] && late.values.len() == all.range(compacted..).count(), "{late:?}");
    Ok(())
}

async fn g3_a_gateway_that_was_paused_or_cut_off_answers_nothing_old() -> anyhow::Result<()> {
    require(&[TargetKind::Server, ETCD])?;
    within(async {
        let target = Target::start(ETCD, &[]).await?;
        let direct = session::connect(&target).await?;
        let network = SharedFaults::new(NetworkFaults::default(), 0);
        let proxy = FaultyProxy::to(target.client, network.clone())?;
        let gateway = Gateway::start(&[format!("http://{}", proxy.address)], &[]).await?;
        let through = gateway.channel();
        let ask = async |serializable| {
            let request = pb::RangeRequest { serializable, ..get("k") };
            timeout(Duration::from_secs(5), KvClient::new(through.clone()).range(request)).await
        };
        for round in 0..3 {
            put_key(&direct, "k", round).await?;
            ensure!(ask(false).await??.into_inner().kvs.len() == 1, "it serves");

            gateway.pause()?;
            let paused = put_key(&direct, "k", format!("paused {round}")).await?;
            let (read, ()) = tokio::join!(ask(false), async {
                sleep(Duration::from_millis(200)).await;
                gateway.resume().expect("it can be resumed");
            });
            let read = read??.into_inner();
            ensure!(
                value(&read) == format!("paused {round}")
                    && read.header.is_some_and(|header| header.revision >= paused)
            );

            network.set_paused(true);
            put_key(&direct, "k", format!("cut {round}")).await?;
            // Wait longer than the maximum time by which a serializable read may be stale.
            sleep(Duration::from_millis(1200)).await;
            for serializable in [false, true] {
                if let Ok(Ok(read)) = ask(serializable).await {
                    let read = value(&read.into_inner());
                    ensure!(read == format!("cut {round}"), "read {read:?}, serializable: {serializable}");
                }
            }
            network.set_paused(false);
            let begun = Instant::now();
            while !matches!(ask(false).await, Ok(Ok(read)) if value(read.get_ref()) == format!("cut {round}")) {
                ensure!(begun.elapsed() < LIMIT, "it does not come back");
                sleep(Duration::from_millis(50)).await;
            }
        }
        Ok(())
    })
    .await
}

/// Users that were created directly at the cluster.
struct Users {
    auth: AuthClient<Channel>,
    root: String,
}

impl Users {
    /// Enables auth. `alice` may read `a`, `bob` may read `b`, and `root` may read everything. Each user's password is
    /// the user's name.
    async fn enable(direct: &Channel) -> anyhow::Result<Users> {
        let mut auth = AuthClient::new(direct.clone());
        for (user, role, key) in [("root", "root", ""), ("alice", "reads-a", "a"), ("bob", "reads-b", "b")] {
            let options = Some(forebay_proto::authpb::UserAddOptions::default());
            let added =
                pb::AuthUserAddRequest { name: user.into(), password: user.into(), options, ..Default::default() };
            auth.user_add(added).await?;
            auth.role_add(pb::AuthRoleAddRequest { name: role.into() }).await?;
            if !key.is_empty() {
                let perm = forebay_proto::authpb::Permission { key: key.into(), ..Default::default() };
                auth.role_grant_permission(pb::AuthRoleGrantPermissionRequest { name: role.into(), perm: Some(perm) })
                    .await?;
            }
            auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() }).await?;
        }
        auth.auth_enable(pb::AuthEnableRequest {}).await?;
        let root = Users::log_in(direct.clone(), "root").await?;
        Ok(Users { auth, root })
    }

    async fn log_in(channel: Channel, name: &str) -> anyhow::Result<String> {
        let request = pb::AuthenticateRequest { name: name.into(), password: name.into() };
        Ok(AuthClient::new(channel).authenticate(request).await?.into_inner().token)
    }
}

fn with_token<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().expect("a token is text"));
    request
}

async fn revoke_rights(kind: TargetKind) -> anyhow::Result<()> {
    require(&[TargetKind::Server, kind])?;
    let target = Target::start(kind, &[]).await?;
    let direct = session::connect(&target).await?;
    let password = target.scratch().join("gateway-password");
    std::fs::write(&password, "root")?;
    let password = password.display().to_string();
    let gateway =
        Gateway::start(&[target.url()], &["--upstream-user=root", "--upstream-password-file", &password]).await?;
    for key in ["a", "b"] {
        put_key(&direct, key, "v").await?;
    }
    let mut users = Users::enable(&direct).await?;
    let begun = Instant::now();
    let through = gateway.channel();
    let (alice, bob) = (Users::log_in(through.clone(), "alice").await?, Users::log_in(through.clone(), "bob").await?);
    let read = async |token: &str, key| KvClient::new(through.clone()).range(with_token(token, get(key))).await;
    while gateway.metric("forebay_mirror_serving").await? != Some(1.0) || read(&alice, "a").await.is_err() {
        ensure!(begun.elapsed() < LIMIT, "there is no mirror again");
        sleep(Duration::from_millis(50)).await;
    }
    let of = |key: &'static str| pb::WatchCreateRequest { key: key.into(), ..Default::default() };
    let mut alices = watch(through.clone(), of("a"), Some(&alice)).await?;
    let mut bobs = watch(through.clone(), of("b"), Some(&bob)).await?;
    for messages in [&mut alices, &mut bobs] {
        ensure!(messages.message().await?.is_some_and(|message| message.created && !message.canceled), "a watch");
    }
    ensure!(read(&alice, "b").await.is_err_and(|status| status.code() == Code::PermissionDenied), "not hers");

    let revoke = pb::AuthUserRevokeRoleRequest { name: "alice".into(), role: "reads-a".into() };
    users.auth.user_revoke_role(with_token(&users.root, revoke)).await?;
    ensure!(read(&alice, "a").await.is_err(), "no cached answer after that");
    let ended = timeout(LIMIT, alices.message()).await.context("her watch goes on")?;
    ensure!(ended.is_err_and(|status| status.code() == Code::Unavailable), "her watch ends so that she comes back");
    let mut again = watch(through.clone(), of("a"), Some(&alice)).await?;
    ensure!(again.message().await?.is_some_and(|message| message.canceled), "and is refused");

    users.auth.user_delete(with_token(&users.root, pb::AuthUserDeleteRequest { name: "alice".into() })).await?;
    ensure!(read(&alice, "a").await.is_err(), "nor for a client that is gone");
    // Deleting alice raised the auth revision, against which tokens are checked. Bob's watch must still work.
    KvClient::new(direct.clone()).put(with_token(&users.root, put("b", "more"))).await?;
    let event = timeout(LIMIT, bobs.message()).await.context("the user's watch is silent")?;
    ensure!(event?.is_some_and(|message| message.events.len() == 1), "on the stream that he had");
    ensure!(value(&read(&bob, "b").await?.into_inner()) == "more", "and his token is as good");
    Ok(())
}

/// Since 3.7, etcd with auth enabled answers Status only for authenticated users.
async fn a_gateway_is_as_healthy_with_auth_as_without() -> anyhow::Result<()> {
    require(&[TargetKind::Server, ETCD])?;
    within(async {
        let target = Target::start(ETCD, &[]).await?;
        let password = target.scratch().join("gateway-password");
        std::fs::write(&password, "root")?;
        let user = ["--upstream-user=root", "--upstream-password-file", password.to_str().context("UTF-8")?];
        let with_user = Gateway::start(&[target.url()], &user).await?;
        let without_user = Gateway::start(&[target.url()], &[]).await?;
        let page = async |gateway: &Gateway, path| anyhow::Ok(Call::get(path).send(gateway.client).await?.body_text());
        let version = page(&with_user, "/version").await?;
        ensure!(version.contains(r#""etcdserver":"3.7."#), "{version}");
        Users::enable(&session::connect(&target).await?).await?;
        // The gateway checks the health of its endpoints every 5 s.
        sleep(Duration::from_secs(6)).await;
        for gateway in [&with_user, &without_user] {
            // A slow check counts as failed until the next one.
            let asked = Instant::now();
            loop {
                let health = page(gateway, "/health").await?;
                if health == r#"{"health":"true","reason":""}"# {
                    break;
                }
                ensure!(asked.elapsed() < LIMIT, "{health}");
                sleep(Duration::from_millis(100)).await;
            }
        }
        // A gateway with an upstream user still learns the version. Its first page may be from the moment after etcd's
        // start in which the storage version is 3.5.
        let version = Call::get("/version").send(target.client).await?.body_text();
        let asked = Instant::now();
        while page(&with_user, "/version").await? != version {
            ensure!(asked.elapsed() < LIMIT, "the version is not known any more");
            sleep(Duration::from_millis(100)).await;
        }
        // So does one without, from the member's page. Patroni does not start without it.
        while !page(&without_user, "/version").await?.contains(r#""etcdserver":"3.7."#) {
            ensure!(asked.elapsed() < LIMIT, "the version is not known without a user");
            sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    })
    .await
}

async fn json_errors_have_the_format_of_the_release_behind_the_gateway() -> anyhow::Result<()> {
    for_each_installed([Release::V3_5_33, Release::V3_7].map(TargetKind::Etcd), async |kind| {
        require(&[TargetKind::Server, kind])?;
        let target = Target::start(kind, &[]).await?;
        let gateway = Gateway::start(&[target.url()], &[]).await?;
        let error = async |at| {
            let answer = Call::post("/v3/lease/revoke", r#"{"ID":7}"#).send(at).await?;
            anyhow::Ok((answer.status, serde_json::from_slice::<serde_json::Value>(&answer.body)?))
        };
        assert_eq!(error(gateway.client).await?, error(target.client).await?, "{kind}");
        Ok(())
    })
    .await
}

async fn keys_only_has_leases_if_the_release_behind_the_gateway_returns_them() -> anyhow::Result<()> {
    for_each_installed(
        [Release::V3_5_33, Release::V3_6_14, Release::V3_7].map(TargetKind::GatewayOverEtcd),
        async |kind| {
            require(&[kind])?;
            let target = Target::start(kind, &[]).await?;
            Call::post("/v3/lease/grant", r#"{"ID":7,"TTL":600}"#).send(target.member).await?;
            Call::post("/v3/kv/put", r#"{"key":"YQ==","lease":7}"#).send(target.member).await?;
            let keys = async |at| {
                let answer = Call::post("/v3/kv/range", r#"{"key":"YQ==","keys_only":true}"#).send(at).await?;
                anyhow::Ok(serde_json::from_slice::<serde_json::Value>(&answer.body)?["kvs"].take())
            };
            let direct = keys(target.member).await?;
            assert_eq!(direct[0]["lease"] == "7", kind.release() != Some(Release::V3_7), "{kind}: {direct}");
            assert_eq!(keys(target.client).await?, direct, "{kind}");
            Ok(())
        },
    )
    .await
}

async fn an_object_quota_lets_no_update_past_the_nospace_alarm_of_an_older_etcd() -> anyhow::Result<()> {
    const POLICY: &str = "{apiVersion: forebay.dev/v1beta1, kind: TrafficPolicy, \
                          spec: {quotas: [{name: few, prefix: k, mode: Enforce, hard: {objects: 100}}]}}";
    let kind = TargetKind::Etcd(Release::V3_4);
    require(&[kind])?;
    let (etcd, policy) = (Target::start(kind, &[]).await?, tempfile::NamedTempFile::new()?);
    std::fs::write(&policy, POLICY)?;
    let policy_flag = format!("--policy={}", policy.path().display());
    let gateway = Gateway::start(&[etcd.client.to_string()], &[&policy_flag]).await?;
    put_key(&gateway.channel(), "k", "old").await?;
    // A gateway nests an update only while it has other writes under way.
    let update_often = async |expected: &str| {
        let update = r#"{"success":[{"request_put":{"key":"aw==","value":"bmV3"}}]}"#;
        let send = async |_| Call::post("/v3/kv/txn", update).send(gateway.client).await;
        let mut answers = stream::iter(0..100).map(send).buffer_unordered(8);
        while let Some(answer) = answers.next().await {
            let text = answer?.body_text();
            ensure!(text.contains(expected) && !text.contains("response_txn"), "{text}");
        }
        Ok(())
    };
    update_often(r#""succeeded":true,"responses":[{"response_put""#).await?;
    Call::post("/v3/maintenance/alarm", r#"{"action":"ACTIVATE","alarm":"NOSPACE"}"#).send(etcd.client).await?;
    update_often("database space exceeded").await
}

async fn an_empty_range_end_reads_one_key_although_the_release_behind_the_gateway_reads_more() -> anyhow::Result<()> {
    /// A range from `a`, with a `range_end` of length 0. prost would leave that out.
    const RANGE: &[u8] = b"\x0a\x01a\x12\x00";
    let counts = async |url: String| {
        let mut grpc = Grpc::new(Channel::from_shared(url)?.connect().await?);
        let mut call = async |method: &str, message: Vec<u8>| {
            grpc.ready().await?;
            let path = format!("/etcdserverpb.KV/{method}").parse()?;
            anyhow::Ok(grpc.unary(Request::new(message.into()), path, RawCodec).await?.into_inner())
        };
        let range = pb::RangeResponse::decode(call("Range", RANGE.to_vec()).await?)?;
        let txn = pb::TxnResponse::decode(call("Txn", [b"\x12\x07\x0a\x05", RANGE].concat()).await?)?;
        let Some(Response::ResponseRange(in_txn)) = &txn.responses[0].response else { bail!("{txn:?}") };
        anyhow::Ok([range.count, in_txn.count])
    };
    for_each_installed([Release::V3_4, Release::V3_5].map(TargetKind::Etcd), async |kind| {
        require(&[TargetKind::Server, kind])?;
        let target = Target::start(kind, &[]).await?;
        let mut kv = KvClient::new(session::connect(&target).await?);
        for key in ["a", "b", "c"] {
            kv.put(put(key, "")).await?;
        }
        assert_eq!(counts(target.url()).await?, [3, 3], "{kind} has the fault");
        for flags in [&[][..], &["--mirror=off"]] {
            let gateway = Gateway::start(&[target.url()], flags).await?;
            assert_eq!(counts(format!("http://{}", gateway.client)).await?, [1, 1], "{kind} {flags:?}");
        }
        Ok(())
    })
    .await
}

async fn g7_a_lease_ends_with_the_client_that_kept_it_through_a_gateway() -> anyhow::Result<()> {
    const TTL: i64 = 6;
    require(&[TargetKind::Server, ETCD])?;
    within(async {
        let target = Target::start(ETCD, &[]).await?;
        let mut direct = LeaseClient::new(session::connect(&target).await?);
        let gateway = Gateway::start(&[target.url()], &[]).await?;
        direct.lease_grant(pb::LeaseGrantRequest { id: 7, ttl: TTL }).await?;
        let proxy = FaultyProxy::to(gateway.client, SharedFaults::new(NetworkFaults::default(), 0))?;
        let client = tokio::spawn({
            let connection = Channel::from_shared(format!("http://{}", proxy.address))?.connect_lazy();
            async move {
                let mut client = LeaseClient::new(connection);
                let renewals = stream::unfold((), |()| async {
                    sleep(Duration::from_millis(200)).await;
                    Some((pb::LeaseKeepAliveRequest { id: 7 }, ()))
                });
                let mut answers = client.lease_keep_alive(renewals).await?.into_inner();
                while let Some(answer) = answers.message().await? {
                    ensure!(answer.ttl == TTL, "a renewal is answered");
                }
                pending::<anyhow::Result<()>>().await
            }
        });
        sleep(Duration::from_secs(3)).await;
        ensure!(!client.is_finished(), "the lease is kept: {:?}", client.await);
        // Simulate the loss of the client's machine. A client that is only dropped would keep sending its renewals.
        drop(proxy);
        let died = Instant::now();
        while direct.lease_time_to_live(pb::LeaseTimeToLiveRequest { id: 7, keys: false }).await?.into_inner().ttl > 0 {
            // Expiry takes one TTL and etcd's check interval. The rest is an allowance for busy machines.
            ensure!(died.elapsed() < Duration::from_secs(5 * TTL as u64), "somebody keeps it");
            sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    })
    .await
}

async fn g13_gateways_are_restarted_one_by_one_and_etcds_own_client_sees_no_call_fail() -> anyhow::Result<()> {
    let benchmark = peers::require_tool("tools/benchmark")?;
    require(&[TargetKind::Server, ETCD])?;
    within(async {
        let clients = setting("CLIENTS").unwrap_or(200);
        let target = Target::start(ETCD, &[]).await?;
        let upstream = [target.url()];
        let (one, other) = tokio::join!(Gateway::start(&upstream, &[]), Gateway::start(&upstream, &[]));
        let mut gateways = [one?, other?];
        let endpoints = gateways.each_ref().map(|gateway| gateway.client.to_string()).join(",");
        let mut load = JoinSet::new();
        for work in [&["put", "--key-space-size=1000"][..], &["range", "k"]] {
            let mut command = Command::new(&benchmark);
            command.args([format!("--endpoints={endpoints}"), format!("--clients={}", clients / 2)]);
            // The load lasts long enough for both restarts.
            command.arg("--conns=50").args(work).args(["--rate=1000", "--total=12000"]);
            load.spawn_blocking(move || command.output());
        }
        for gateway in &mut gateways {
            sleep(Duration::from_secs(1)).await;
            gateway.stop().await?;
            gateway.restart().await?;
        }
        while let Some(done) = load.join_next().await {
            let output = done??;
            let told = String::from_utf8_lossy(&output.stdout).into_owned();
            ensure!(output.status.success() && told.contains("Requests/sec"), "{told}");
            ensure!(!told.contains("Error distribution"), "calls failed: {told}");
        }
        Ok(())
    })
    .await
}

async fn g14_a_cluster_of_both_kinds_is_mirrored_as_one() -> anyhow::Result<()> {
    require(&[TargetKind::Server, ETCD])?;
    within(async {
        let cluster = Cluster::start(&[ETCD, TargetKind::Server, ETCD], SLOW_ELECTIONS).await?;
        let upstream: Vec<String> = cluster.members.iter().map(|node| node.url()).collect();
        let gateway = Gateway::start(&upstream, &[]).await?;
        let through = gateway.channel();
        let of_all = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
        let mut messages = watch(through.clone(), of_all, None).await?;
        ensure!(messages.message().await?.is_some_and(|message| message.created), "a watch");
        for round in 0..30 {
            let revision = cluster.members[round % 3].put("k", &round.to_string()).await?;
            let read = KvClient::new(through.clone()).range(get("k")).await?.into_inner();
            ensure!(value(&read) == round.to_string(), "written at {revision}: {read:?}");
            let event = timeout(LIMIT, messages.message()).await??.context("the watch goes on")?;
            ensure!(
                event.events.len() == 1 && event.header.is_some_and(|header| header.revision >= revision),
                "{event:?}"
            );
        }
        Ok(())
    })
    .await
}
