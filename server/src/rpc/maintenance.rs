//! The Maintenance service.

use std::{io::Read, time::Duration};

use bytes::{BufMut as _, Bytes, BytesMut};
use forebay_edge::{Body, Request, Response, grpc};
use forebay_proto::{Error, etcdserverpb::*};
use futures::{StreamExt as _, stream};
use prost::{
    Message as _,
    encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len},
};
use rustix::process::setpriority_process;
use sha2::{Digest as _, Sha256};
use tonic::Status;

use super::rights;
use crate::{apply::Outcome, member::Member, version};

/// The number of bytes of the db file in one message of a snapshot.
const SNAPSHOT_CHUNK: usize = 32 << 10;
/// The number of snapshot messages that are passed to the connection at once. Passing several takes as long as passing
/// one.
const SNAPSHOT_BATCH: usize = 8;
/// The number of batches that are read ahead for a slow client.
const SNAPSHOT_AHEAD: usize = 2;
/// The `nice` value of threads that send snapshots. Hashing gigabytes uses a core for seconds, so these threads have a
/// lower priority than those that order and apply writes.
const SNAPSHOT_PRIORITY: i32 = 10;
/// The minimum average rate, in bytes per second, at which a client must read a snapshot.
const SNAPSHOT_RATE_MIN: u64 = 256 << 10;
/// The time by which a client may be late at that rate.
const SNAPSHOT_GRACE: Duration = Duration::from_secs(30);
/// The longest time in which a client may read nothing, however fast it was before.
const SNAPSHOT_PAUSE_MAX: Duration = Duration::from_secs(300);
const TOO_SLOW: &str = "the client reads the snapshot too slowly: it must read 256 KiB a second on average, and pause for \
                        less than five minutes";

pub(super) async fn status(member: &Member, request: Request) -> Result<Response, Status> {
    rights::unary::<StatusRequest>(member, request).await?;
    let raft = member.raft_status();
    let mut errors = Vec::new();
    let leader = if member.has_leader() { raft.leader } else { 0 };
    if leader == 0 {
        errors.push(Error::NoLeader.message().to_owned());
    }
    errors.extend(
        member
            .alarms()
            .iter()
            .map(|alarm| format!("memberID:{} alarm:{} ", alarm.member_id, alarm.alarm().as_str_name())),
    );
    let sizes = member.db_sizes();
    Ok(grpc::reply_message(&StatusResponse {
        header: Some(member.header()),
        version: version::SERVER.into(),
        db_size: sizes.total as i64,
        leader,
        raft_index: raft.commit,
        raft_term: raft.term,
        raft_applied_index: raft.applied,
        errors,
        db_size_in_use: sizes.in_use as i64,
        is_learner: member.is_learner(),
        storage_version: member.reported_storage_version().unwrap_or_default(),
        db_size_quota: member.config().quota_backend_bytes.map_or(0, |bytes| bytes as i64),
        downgrade_info: Some(downgrade_info(member)),
    }))
}

fn downgrade_info(member: &Member) -> DowngradeInfo {
    let target = member.downgrade_target();
    DowngradeInfo { enabled: target.is_some(), target_version: target.map_or_else(String::new, |to| to.to_string()) }
}

pub(super) async fn move_leader(member: &Member, request: Request) -> Result<Response, Status> {
    let (parts, wish) = rights::unary::<MoveLeaderRequest>(member, request).await?;
    if member.raft_status().leader != member.id() {
        return Err(Error::NotLeader.into());
    }
    let members = member.members();
    if !members.iter().any(|other| other.id == wish.target_id && !other.is_learner) {
        return Err(Error::BadLeaderTransferee.into());
    }
    // Only the caller's deadline limits this.
    let client_deadline = grpc::deadline(&parts.headers, std::time::Instant::now())?;
    member.move_leader(wish.target_id, client_deadline).await?;
    Ok(grpc::reply_message(&MoveLeaderResponse { header: None }))
}

pub(super) async fn downgrade(member: &Member, request: Request) -> Result<Response, Status> {
    let (parts, wish) = rights::unary::<DowngradeRequest>(member, request).await?;
    let deadline = member.deadline(&parts.headers)?;
    let version = match downgrade_request::DowngradeAction::try_from(wish.action) {
        Ok(downgrade_request::DowngradeAction::Validate) => member.validate_downgrade(&wish.version, deadline).await?,
        Ok(downgrade_request::DowngradeAction::Enable) => member.enable_downgrade(&wish.version, deadline).await?,
        Ok(downgrade_request::DowngradeAction::Cancel) => member.cancel_downgrade(deadline).await?,
        Err(_) => return Err(Status::unknown("etcdserver: unknown method")),
    };
    Ok(grpc::reply_message(&DowngradeResponse { header: Some(member.header()), version }))
}

pub(super) async fn alarm(member: &Member, request: Request) -> Result<Response, Status> {
    let (parts, mut alarm) = rights::unary::<AlarmRequest>(member, request).await?;
    let deadline = member.deadline(&parts.headers)?;
    let caller = member.caller(&parts, deadline).await?;
    if alarm.action != alarm_request::AlarmAction::Get as i32 {
        member.auth().authorize(&caller, |rights| rights.admin())?;
    }
    if alarm.action == alarm_request::AlarmAction::Activate as i32 && alarm.alarm == AlarmType::None as i32 {
        // Both actions do nothing without a type, except in etcd 3.4, which may crash on the first.
        alarm.set_action(alarm_request::AlarmAction::Deactivate);
    }
    let request = InternalRaftRequest { alarm: Some(alarm), ..Default::default() };
    let Outcome::Alarm(alarms) = member.propose(&caller, request, deadline).await? else {
        unreachable!("an alarm was proposed")
    };
    Ok(grpc::reply_message(&AlarmResponse { header: Some(member.header()), alarms }))
}

pub(super) async fn defragment(member: &Member, request: Request) -> Result<Response, Status> {
    rights::unary::<DefragmentRequest>(member, request).await?;
    member.defragment().await?;
    Ok(grpc::reply_message(&DefragmentResponse { header: None }))
}

pub(super) async fn hash(member: &Member, request: Request) -> Result<Response, Status> {
    rights::unary::<HashRequest>(member, request).await?;
    let hash = member.run_maintenance(|member, is_wanted| member.backend().hash(is_wanted)).await?;
    Ok(grpc::reply_message(&HashResponse { header: Some(member.header()), hash }))
}

pub(super) async fn hash_kv(member: &Member, request: Request) -> Result<Response, Status> {
    let (_, query) = rights::unary::<HashKvRequest>(member, request).await?;
    let (hashed, revision) = member.hash_kv(query.revision).await?;
    Ok(grpc::reply_message(&HashKvResponse {
        header: Some(member.header_at(revision)),
        hash: hashed.hash,
        compact_revision: hashed.compact_revision,
        hash_revision: hashed.revision,
    }))
}

pub(super) async fn snapshot(member: &Member, request: Request) -> Result<Response, Status> {
    rights::unary::<SnapshotRequest>(member, request).await?;
    let permit = member.snapshot_permit()?;
    let version = member.storage_version().unwrap_or_default();
    let (sender, messages) = tokio::sync::mpsc::channel(SNAPSHOT_AHEAD);
    let (failed, failure) = tokio::sync::oneshot::channel();
    let runtime = tokio::runtime::Handle::current();
    let member = member.clone();
    let thread = std::thread::Builder::new().name("snapshot".into()).spawn(move || {
        // Timers on this thread need the runtime, and follow its clock.
        let _entered = runtime.enter();
        // On Linux this affects only the current thread. If it is not permitted, the thread keeps its normal priority.
        let _ = setpriority_process(None, SNAPSHOT_PRIORITY);
        let _timer = member.metrics().backend.snapshot_seconds.start_timer();
        let sent = member.backend().snapshot().and_then(|(size, db)| {
            // The client's time begins only now, because the copy may have waited for a defragmentation.
            let mut pace = SnapshotPace::new(tokio::time::Instant::now());
            send_snapshot(&version, size, db, |frame| {
                let deadline = pace.deadline(frame.len(), tokio::time::Instant::now());
                runtime.block_on(async {
                    tokio::select! {
                        // Check the deadline first, so that a late client is refused even if this thread is late too.
                        biased;
                        () = tokio::time::sleep_until(deadline) => Err(Status::unavailable(TOO_SLOW)),
                        sent = sender.send(frame) => sent.map_err(|_| Status::cancelled("context canceled")),
                        // While the member drains, a snapshot may finish like a unary call.
                        () = member.0.raft.stopped() => Err(Error::Stopped.into()),
                    }
                })
            })
        });
        // Release the permit before the stream ends, so that the client can request the next snapshot at once.
        drop(permit);
        if let Err(status) = sent {
            // This fails if the client has disconnected, which is fine.
            let _ = failed.send(status);
        }
    });
    thread.map_err(|error| Status::unavailable(format!("snapshot: {error}")))?;
    let failure = stream::once(failure).filter_map(async |failed| failed.ok().map(Err));
    let messages = tokio_stream::wrappers::ReceiverStream::new(messages).map(Ok).chain(failure);
    Ok(grpc::respond(Body::grpc_stream(messages)))
}

/// Limits how slowly a client may read a snapshot. Each snapshot uses a thread and keeps old pages of the db file.
struct SnapshotPace {
    start: tokio::time::Instant,
    bytes: u64,
}

impl SnapshotPace {
    fn new(start: tokio::time::Instant) -> SnapshotPace {
        SnapshotPace { start, bytes: 0 }
    }

    /// The time until which the client must accept the next `len` bytes: the time that the previous bytes take at the
    /// minimum rate, plus a grace period. It is capped, because each GiB would let a frozen client stay for an hour.
    fn deadline(&mut self, len: usize, now: tokio::time::Instant) -> tokio::time::Instant {
        let deadline = self.start + SNAPSHOT_GRACE + Duration::from_secs(self.bytes / SNAPSHOT_RATE_MIN);
        self.bytes += len as u64;
        deadline.min(now + SNAPSHOT_PAUSE_MAX)
    }
}

/// Sends the db file in pieces, then its SHA-256 hash. Stops at the first error of `send`.
fn send_snapshot(
    version: &str,
    size: u64,
    mut db: impl Read,
    mut send: impl FnMut(Bytes) -> Result<(), Status>,
) -> Result<(), Status> {
    let mut hash = Sha256::new();
    let mut remaining = size;
    while remaining > 0 {
        let length = remaining.min((SNAPSHOT_BATCH * SNAPSHOT_CHUNK) as u64) as usize;
        let mut batch = BytesMut::with_capacity(length + SNAPSHOT_BATCH * MESSAGE_ROOM);
        for _ in 0..length.div_ceil(SNAPSHOT_CHUNK) {
            let blob_length = remaining.min(SNAPSHOT_CHUNK as u64);
            remaining -= blob_length;
            put_message(version, remaining, blob_length as usize, &mut batch, |blob| {
                db.read_exact(blob).map_err(|error| Status::unknown(format!("snapshot: {error}")))?;
                hash.update(&blob);
                Ok(())
            })?;
        }
        send(batch.freeze())?;
    }
    let blob = Bytes::copy_from_slice(&hash.finalize());
    send(grpc::encode(&SnapshotResponse { header: None, remaining_bytes: 0, blob, version: version.to_owned() }))
}

/// More bytes than a message needs in addition to its blob.
const MESSAGE_ROOM: usize = 128;

/// Appends a framed message. The blob is read directly into its place in the buffer, to avoid a copy.
fn put_message(
    version: &str,
    remaining: u64,
    blob_length: usize,
    out: &mut BytesMut,
    read: impl FnOnce(&mut [u8]) -> Result<(), Status>,
) -> Result<(), Status> {
    const BLOB: u32 = 3;
    let head = SnapshotResponse { remaining_bytes: remaining, ..SnapshotResponse::default() };
    let tail = SnapshotResponse { version: version.to_owned(), ..SnapshotResponse::default() };
    let blob_field = key_len(BLOB) + encoded_len_varint(blob_length as u64) + blob_length;
    out.put_slice(&grpc::prefix(head.encoded_len() + blob_field + tail.encoded_len()));
    head.encode_raw(out);
    encode_key(BLOB, WireType::LengthDelimited, out);
    encode_varint(blob_length as u64, out);
    let at = out.len();
    out.resize(at + blob_length, 0);
    read(&mut out[at..])?;
    tail.encode_raw(out);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_earns_a_client_time_but_no_long_pause() {
        let start = tokio::time::Instant::now();
        let mut pace = SnapshotPace::new(start);
        let mut deadline = |len, at| (pace.deadline(len, start + Duration::from_secs(at)) - start).as_secs();
        assert_eq!(deadline(1 << 20, 0), 30);
        assert_eq!(deadline(1 << 30, 1), 34);
        assert_eq!(deadline(1 << 20, 10), 310);
        assert_eq!(deadline(1 << 20, 309), 609);
    }

    #[test]
    fn a_snapshot_counts_down_and_ends_with_its_hash() {
        let db: Vec<u8> = (0..300_000u32).map(|n| n as u8).collect();
        let (mut messages, mut batches) = (Vec::new(), 0);
        send_snapshot("3.7.0", db.len() as u64, &db[..], |mut frames| {
            batches += 1;
            while !frames.is_empty() {
                let length = u32::from_be_bytes(frames[1..grpc::PREFIX].try_into().unwrap());
                let message = frames.split_to(grpc::PREFIX + length as usize).slice(grpc::PREFIX..);
                let parsed = SnapshotResponse::decode(message.clone()).unwrap();
                assert_eq!(parsed.encode_to_vec(), message, "as anybody would encode it");
                messages.push(parsed);
            }
            Ok(())
        })
        .unwrap();
        let (hash, parts) = messages.split_last().unwrap();
        let chunks = [[SNAPSHOT_CHUNK; 9].as_slice(), &[5088]].concat();
        assert_eq!(parts.iter().map(|part| part.blob.len()).collect::<Vec<_>>(), chunks);
        let left = |part: usize| 300_000 - chunks[..=part].iter().sum::<usize>() as u64;
        assert_eq!(
            parts.iter().map(|part| part.remaining_bytes).collect::<Vec<_>>(),
            [0, 1, 2, 3, 4, 5, 6, 7, 8, 9].map(left)
        );
        assert_eq!(batches, 3);
        assert_eq!(parts.iter().flat_map(|part| part.blob.to_vec()).collect::<Vec<_>>(), db);
        assert_eq!((hash.remaining_bytes, &hash.blob[..]), (0, &Sha256::digest(&db)[..]));
    }
}
