//! Recognises the updates of an object that Kubernetes is deleting.
//!
//! Kubernetes deletes a pod, or an object with a finalizer, in steps. It first adds a `deletionTimestamp`, and then
//! updates the status. Both make the object larger, so a full quota would keep its users from making room. An
//! eviction, as by `kubectl drain`, adds a condition to the pod before that. And the pods of a Job keep their
//! finalizer until the Job's status lists them, also while their namespace is deleted.

use bytes::Bytes;
use forebay_proto::etcdserverpb::{TxnRequest, request_op::Request};
use prost::Message;
use serde::Deserialize;

use super::KubernetesWrite;
use crate::policy::HardLimits;

/// Such updates may use this multiple of the limits for bytes. There is a bound because a client can keep an object in
/// that state for ever.
const LIMIT_FACTOR: u64 = 2;

/// The first two fields of the condition that announces a pod's eviction: its type and its status.
const EVICTION_CONDITION: &[u8] = b"\x0a\x10DisruptionTarget\x12\x04True";

/// `runtime.Unknown`, the envelope of the built-in kinds.
#[derive(Message)]
struct Envelope {
    #[prost(message, optional, tag = "1")]
    type_meta: Option<TypeMeta>,
    #[prost(message, optional, tag = "2")]
    object: Option<Object>,
}

#[derive(Message)]
struct TypeMeta {
    #[prost(bytes = "bytes", tag = "2")]
    kind: Bytes,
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

/// Returns true if a txn updates an object with a `deletionTimestamp`, a pod that is being evicted, or a Job. Encrypted
/// objects do not show that.
pub fn is_termination(txn: &TxnRequest) -> bool {
    let (Some(KubernetesWrite::Update { .. }), Some(Request::RequestPut(put))) =
        (KubernetesWrite::of(txn), txn.success.first().and_then(|op| op.request.as_ref()))
    else {
        return false;
    };
    match put.value.strip_prefix(b"k8s\0") {
        Some(encoded) => {
            let Ok(Envelope { type_meta, object }) = Envelope::decode(encoded) else { return false };
            match &type_meta.unwrap_or_default().kind[..] {
                b"Job" => true,
                b"Pod" if memchr::memmem::find(encoded, EVICTION_CONDITION).is_some() => true,
                _ => object.and_then(|object| object.metadata?.deletion_timestamp).is_some(),
            }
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
