//! Put.

use forebay_proto::{Error, etcdserverpb::PutRequest};

use crate::{
    cold::ColdValues,
    record::{RecordForm, Version},
    snapshot::Snapshot,
    store::WriteTxn,
};

/// The result of a Put.
#[derive(Clone, Debug)]
pub struct PutResult {
    /// The revision of the put.
    pub revision: i64,
    /// The replaced version, if the request has `prev_kv`.
    pub prev: Option<Version>,
    /// Loads the value of `prev`, if it is cold.
    pub cold: Option<ColdValues>,
}

/// Evaluates a Put. After an error, nothing was written.
pub fn put(
    txn: &mut WriteTxn<'_>,
    lease_exists: &impl Fn(i64) -> bool,
    request: &PutRequest,
) -> Result<PutResult, Error> {
    let referred = check(&txn.snapshot(), lease_exists, request)?;
    Ok(write(txn, request, referred.as_ref()))
}

/// Checks the lease, and finds the current version of the key if `ignore_value` or `ignore_lease` needs it.
pub(super) fn check(
    snapshot: &Snapshot<'_>,
    lease_exists: &impl Fn(i64) -> bool,
    request: &PutRequest,
) -> Result<Option<Version>, Error> {
    if request.lease != 0 && !lease_exists(request.lease) {
        return Err(Error::LeaseNotFound);
    }
    if !request.ignore_value && !request.ignore_lease {
        return Ok(None);
    }
    let mut referred = snapshot.get(&request.key, snapshot.revision()).ok_or(Error::KeyNotFound)?;
    if request.ignore_value {
        snapshot.load(std::slice::from_mut(&mut referred))?;
    }
    Ok(Some(referred))
}

/// Writes a put that has passed [`check`].
///
/// In a txn, `referred` is the version before the txn. The txn cannot have put the key before, but it may have deleted
/// the key if the txn has not passed [`crate::check::txn`]. etcd 3.7 crashes in this case.
pub(super) fn write(txn: &mut WriteTxn<'_>, request: &PutRequest, referred: Option<&Version>) -> PutResult {
    let value = referred.filter(|_| request.ignore_value).map_or(&request.value[..], Version::value);
    let lease = referred.filter(|_| request.ignore_lease).map_or(request.lease, Version::lease);
    let prev = txn.put(&request.key, value, lease);
    let prev = prev.filter(|_| request.prev_kv);
    let cold = txn.snapshot().cold_values(&prev, RecordForm::Full);
    PutResult { revision: txn.revision(), prev, cold }
}
