//! Handles txns that depend on stored values. These may be on the disk, and a small request may store them again.

use forebay_keyspace::{Snapshot, cold::ReadError, eval};
use forebay_proto::etcdserverpb::{RequestOp, TxnRequest, request_op};
use forebay_services::{disk_threads, range};
use tonic::Status;

use crate::{
    auth::Caller,
    member::{Member, task_failed},
};

/// Prepares a write that depends on stored values, before it is proposed.
pub(super) async fn prepare(member: &Member, caller: &Caller, txn: &TxnRequest) -> Result<(), Status> {
    if !eval::depends_on_values(txn) {
        return Ok(());
    }
    let kept = member.reader().view().evaluate(|snapshot| Ok(kept_bytes(snapshot, txn)))?;
    let has_cold_values = member.reader().has_cold_values();
    // Apply refuses a caller without permission, who must not learn the size of the values.
    let is_allowed = || member.auth().authorize(caller, |rights| rights.txn(txn, &member.0.lessor)).is_ok();
    if !((kept > 0 || has_cold_values) && is_allowed()) {
        return Ok(());
    }
    if kept > 0 {
        check_kept_memory(member, kept)?;
        member.check_disk_space(kept).await?;
    }
    if has_cold_values { read_cold_values(member, txn).await } else { Ok(()) }
}

/// The size of the objects that puts with `ignore_value` store once more, in the larger branch.
fn kept_bytes(snapshot: &Snapshot<'_>, txn: &TxnRequest) -> u64 {
    let of_operation = |op: &RequestOp| match &op.request {
        Some(request_op::Request::RequestPut(put)) if put.ignore_value => {
            snapshot.get(&put.key, snapshot.revision()).map_or(0, |version| version.size())
        }
        Some(request_op::Request::RequestTxn(nested)) => kept_bytes(snapshot, nested),
        _ => 0,
    };
    u64::max(txn.success.iter().map(of_operation).sum(), txn.failure.iter().map(of_operation).sum())
}

/// Fails if memory is short for [`kept_bytes`]. Apply holds them twice: as they were read, and in the new versions.
fn check_kept_memory(member: &Member, bytes: u64) -> Result<(), Status> {
    member.memory().check_response(usize::try_from(2 * bytes).unwrap_or(usize::MAX)).map_err(|_| {
        Status::resource_exhausted(format!(
            "forebay: the puts with ignore_value store {} MiB again, which the memory limit does not leave; send \
             fewer at a time",
            bytes.div_ceil(1 << 20)
        ))
    })
}

/// Reads the cold values on which a write depends.
///
/// Apply reads them again, but then from the page cache, so other writes do not wait for the disk. And a value that
/// this member cannot read fails only the request; in apply, it stops the member.
async fn read_cold_values(member: &Member, txn: &TxnRequest) -> Result<(), Status> {
    let (reader, owned) = (member.reader().clone(), txn.clone());
    let dry_run = move |is_wanted: &dyn Fn() -> bool| {
        reader.evaluate_loading(is_wanted, |snapshot| eval::dry_run(snapshot, &owned))
    };
    match off_thread(member, txn, None, dry_run).await? {
        Err(ReadError::Value(error)) => Err(range::value_error_status(error)),
        // Only apply decides about the request, because the state may change until then.
        Ok(()) | Err(ReadError::Refused(_)) => Ok(()),
    }
}

/// Runs the evaluation of a txn on another thread, because its parts together may take long even if each is quick.
/// `keys` is from [`range::txn_blocking_keys`]. `evaluate` gets a function that returns false once its caller has gone.
pub(super) async fn off_thread<T: Send + 'static>(
    member: &Member,
    txn: &TxnRequest,
    keys: Option<u64>,
    evaluate: impl FnOnce(&dyn Fn() -> bool) -> T + Send + 'static,
) -> Result<T, Status> {
    let (_caller, is_wanted) = disk_threads::caller_guard();
    let evaluate = move || evaluate(&is_wanted);
    let evaluated = if keys.is_some() || eval::compares_value_ranges(txn) {
        range::evaluate_blocking(keys.unwrap_or(0), evaluate).await
    } else if member.reader().has_cold_values() && eval::depends_on_values(txn) {
        disk_threads::spawn(evaluate).await
    } else {
        tokio::task::spawn_blocking(evaluate).await
    };
    evaluated.map_err(task_failed)
}
