//! Recognises the updates of an object that Kubernetes is deleting.
//!
//! Kubernetes deletes a pod, or an object with a finalizer, in steps. It first adds a `deletionTimestamp`, and then
//! updates the status. Both make the object larger, so a full quota would keep its users from making room.

use bytes::Bytes;
use forebay_proto::etcdserverpb::{TxnRequest, request_op::Request};
use prost::Message;
use serde::Deserialize;

use super::KubernetesWrite;
use crate::policy::HardLimits;

/// Such updates may use this multiple of the limits for bytes. There is a bound because a client can keep an object in
/// that state for ever.
const LIMIT_FACTOR: u64 = 2;

/// `runtime.Unknown`, the envelope of the built-in kinds.
#[derive(Message)]
struct Envelope {
    #[prost(message, optional, tag = "2")]
    object: Option<Object>,
}

#[derive(Message)]
struct Object {
    #[prost(message, optional, tag = "1")]
    metadata: Option<ObjectMeta>,
}

#[derive(Message)]
struct ObjectMeta {
    #[prost(bytes = "bytes", optional, tag = "9")]
    deletion_timestamp: Option<Bytes>,
}

#[derive(Deserialize)]
struct JsonObject {
    metadata: JsonObjectMeta,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct JsonObjectMeta {
    deletion_timestamp: Option<String>,
}

/// Returns true if a txn updates an object that has a `deletionTimestamp`. Encrypted objects do not show it.
pub fn is_termination(txn: &TxnRequest) -> bool {
    let (Some(KubernetesWrite::Update { .. }), Some(Request::RequestPut(put))) =
        (KubernetesWrite::of(txn), txn.success.first().and_then(|op| op.request.as_ref()))
    else {
        return false;
    };
    match put.value.strip_prefix(b"k8s\0") {
        Some(envelope) => {
            Envelope::decode(envelope).ok().and_then(|envelope| envelope.object?.metadata?.deletion_timestamp).is_some()
        }
        // Custom resources are JSON. Few contain the word, so few are parsed.
        None => {
            memchr::memmem::find(&put.value, b"deletionTimestamp").is_some()
                && serde_json::from_slice::<JsonObject>(&put.value)
                    .is_ok_and(|object| object.metadata.deletion_timestamp.is_some())
        }
    }
}

impl HardLimits {
    /// The limits for a write that is, or is not, a step of a deletion.
    pub fn for_write(self, is_termination: bool) -> HardLimits {
        let raise =
            |hard: Option<u64>| hard.map(|hard| if is_termination { hard.saturating_mul(LIMIT_FACTOR) } else { hard });
        HardLimits {
            objects: self.objects,
            bytes: raise(self.bytes),
            object_bytes: raise(self.object_bytes),
            uncompacted_bytes: raise(self.uncompacted_bytes),
        }
    }
}
