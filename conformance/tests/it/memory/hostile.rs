//! Clients that ask for more than a member's memory limit allows. The member may refuse them, but keeps its limit.

use forebay_conformance::http::Call;
use forebay_loadtest::{
    abuse::{self, Abuse, AbuserResponses},
    client, raw,
};
use forebay_proto::{etcdserverpb::request_op::Request, v3electionpb::LeaderRequest};
use prost::Message as _;
use tokio::{sync::watch, time::sleep};

use super::*;

tests! {
    OwnCore responses_that_do_not_fit_into_memory_are_refused;
    OwnCore floods_do_not_exceed_the_memory_limit;
    OwnCore values_in_memory_are_not_copied_beyond_the_limit;
}

const LIMIT_MIB: u64 = 256;
/// The keys that [`Abuse`] lists and watches.
const JOBS: (&str, &str) = ("/registry/jobs/", "/registry/jobs0");
/// The number of keys. With [`VALUE_BYTES`] each, their values take one and a half times the memory limit.
const JOB_COUNT: usize = 6000;
/// How long each hostile client runs.
const DURATION: Duration = Duration::from_secs(2);

fn job(number: usize) -> String {
    format!("{}{number:05}", JOBS.0)
}

fn all_jobs() -> RangeRequest {
    RangeRequest { key: JOBS.0.into(), range_end: JOBS.1.into(), ..Default::default() }
}

fn watch_jobs(start_revision: i64) -> WatchCreateRequest {
    let RangeRequest { key, range_end, .. } = all_jobs();
    WatchCreateRequest { key, range_end, start_revision, prev_kv: true, ..Default::default() }
}

/// Starts a member with more data than memory.
async fn filled() -> anyhow::Result<(Target, KvClient<Channel>)> {
    let (target, kv) = member(&[&format!("--memory-limit={LIMIT_MIB}MiB")]).await?;
    put_all(&kv, (0..JOB_COUNT).map(job), VALUE_BYTES).await?;
    Ok((target, kv.max_decoding_message_size(usize::MAX)))
}

/// Checks that the member has never exceeded its limit, and waits until it serves again.
async fn check_survived(target: &Target, kv: &KvClient<Channel>, what: &str) -> anyhow::Result<()> {
    let peak_mib = target.peak_anonymous_memory()? >> 20;
    assert!(peak_mib <= LIMIT_MIB, "{peak_mib} MiB after {what}");
    let began = Instant::now();
    while let Err(status) = put_all(kv, ["probe".to_owned()].into_iter(), 1).await {
        assert!(began.elapsed() < Duration::from_secs(30), "after {what}: {status}");
        sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

async fn run(abuse: Abuse, target: &client::Target, duration: Duration) -> anyhow::Result<AbuserResponses> {
    let (stop, stopped) = watch::channel(false);
    let stopping = async {
        sleep(duration).await;
        stop.send(true)
    };
    tokio::join!(abuse::abuse(abuse, target, 1.0, stopped), stopping).0
}

fn assert_too_large(status: &Status) {
    assert!(status.code() == Code::ResourceExhausted && status.message().contains("ask for fewer keys"), "{status}");
}

async fn responses_that_do_not_fit_into_memory_are_refused() -> anyhow::Result<()> {
    within(async {
        let (target, mut kv) = filled().await?;
        let txn = |range: RangeRequest, times| {
            let op = RequestOp { request: Some(Request::RequestRange(range)) };
            TxnRequest { success: vec![op; times], ..Default::default() }
        };
        assert_too_large(&kv.txn(txn(all_jobs(), 1)).await.unwrap_err());
        let some = RangeRequest { limit: 50, ..all_jobs() };
        assert_too_large(&kv.txn(txn(some.clone(), 128)).await.unwrap_err());
        assert_eq!(kv.txn(txn(some, 2)).await?.into_inner().responses.len(), 2);

        let connection = client::Target::at(target.client).connect(1).await?.remove(0);
        // A plain list succeeds, because it is sent in pieces. As JSON, the same list is refused.
        raw::call(&connection, raw::RANGE, &all_jobs()).await?;
        let one_chunk = RangeRequest { limit: -1, ..all_jobs() };
        raw::call(&connection, raw::RANGE_STREAM, &one_chunk).await?;
        let as_json = Call::post("/v3/kv/range", r#"{"key": "AA==", "range_end": "AA=="}"#).send(target.client).await?;
        assert!(as_json.status == 429 && as_json.body_text().contains("ask for fewer keys"), "{}", as_json.status);
        check_survived(&target, &kv, "reads").await?;

        // A watch loads the values of many revisions in parts, but must load all values of one revision at once.
        let revision = put_all(&kv, ["probe".to_owned()].into_iter(), 1).await?;
        let singly = JOB_COUNT / 6;
        let delete = |number| DeleteRangeRequest { key: job(number).into(), ..Default::default() };
        let deletions = stream::iter(0..singly).map(async |number| kv.clone().delete_range(delete(number)).await);
        deletions.buffer_unordered(16).try_for_each(async |_| Ok(())).await?;
        let rest = DeleteRangeRequest { key: JOBS.0.into(), range_end: JOBS.1.into(), prev_kv: true };
        let status = kv.delete_range(rest).await.unwrap_err();
        assert_too_large(&status);
        assert!(status.message().starts_with("the request was applied"), "{status}");
        assert_eq!(kv.range(all_jobs()).await?.into_inner().count, 0, "only the response has failed");
        let mut responses = open_watch(&session::connect(&target).await?, watch_jobs(revision + 1)).await?;
        let mut seen = 0;
        let reason = loop {
            let response = responses.message().await?.expect("the stream goes on");
            seen += response.events.iter().filter(|event| event.prev_kv.is_some()).count();
            if response.canceled {
                break response.cancel_reason;
            }
        };
        // The last revisions before the large one may be read together with it.
        assert!(seen > singly - 10 && reason.contains("ask for fewer keys"), "{seen} events, then {reason}");
        check_survived(&target, &kv, "deletions").await
    })
    .await
}

async fn floods_do_not_exceed_the_memory_limit() -> anyhow::Result<()> {
    within(async {
        let (target, kv) = filled().await?;
        let abused = client::Target::at(target.client);
        // This response is short enough not to count for the memory of long responses.
        put_all(&kv, ["short".to_owned()].into_iter(), 15 << 10).await?;
        let get = RangeRequest { key: "short".into(), ..Default::default() }.encode_to_vec();
        let watch = WatchRequest { request_union: Some(RequestUnion::CreateRequest(watch_jobs(1))) }.encode_to_vec();
        let list = all_jobs().encode_to_vec();
        put_all(&kv, ["election/1".to_owned()].into_iter(), 1 << 20).await?;
        let observe = LeaderRequest { name: "election".into() }.encode_to_vec();
        for (calls, path, request) in [
            (30_000, raw::RANGE, get),
            (3000, raw::RANGE_STREAM, list),
            (3000, "/etcdserverpb.Watch/Watch", watch),
            (1000, "/v3electionpb.Election/Observe", observe),
        ] {
            // The member may stop reading.
            let connection = tokio::time::timeout(DURATION, abuse::unread(&abused, calls, path, &request, true)).await;
            let connection = connection.ok().transpose()?;
            sleep(DURATION).await;
            drop(connection);
            check_survived(&target, &kv, path).await?;
        }
        for abuse in [Abuse::SlowReaders, Abuse::WatchFlood, Abuse::BigValues, Abuse::HugeTxn, Abuse::OpenStreams] {
            // On a busy machine, the first response may take longer.
            let mut duration = DURATION;
            while run(abuse, &abused, duration).await? == AbuserResponses::default() {
                duration *= 2;
            }
            check_survived(&target, &kv, abuse.name()).await?;
        }
        Ok(())
    })
    .await
}

async fn values_in_memory_are_not_copied_beyond_the_limit() -> anyhow::Result<()> {
    within(async {
        let limit = format!("--memory-limit={LIMIT_MIB}MiB");
        let (target, mut kv) = member(&[&limit]).await?;
        // This data fits into memory without eviction, but a second copy of it does not.
        let revision = put_all(&kv, (0..1750).map(job), VALUE_BYTES).await?;
        let one_chunk = RangeRequest { limit: -1, ..all_jobs() };
        let connection = client::Target::at(target.client).connect(1).await?.remove(0);
        assert_too_large(&raw::call(&connection, raw::RANGE_STREAM, &one_chunk).await.unwrap_err());

        kv.delete_range(DeleteRangeRequest { key: JOBS.0.into(), range_end: JOBS.1.into(), prev_kv: false }).await?;
        let mut responses = open_watch(&session::connect(&target).await?, watch_jobs(revision + 1)).await?;
        assert!(responses.message().await?.is_some_and(|response| response.created));
        let ended = responses.message().await?.expect("the stream goes on");
        assert!(ended.canceled && ended.cancel_reason.contains("ask for fewer keys"), "{}", ended.cancel_reason);
        check_survived(&target, &kv, "long messages").await
    })
    .await
}
