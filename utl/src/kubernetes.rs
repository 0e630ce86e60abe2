//! The envelope in which Kubernetes stores objects as protobuf.

use bytes::Bytes;
use prost::Message;

/// The prefix of objects that are stored as protobuf. An [`Envelope`] follows it.
pub const MAGIC: &[u8] = b"k8s\0";

/// The message `runtime.Unknown`: an object and its type.
#[derive(Clone, PartialEq, Message)]
pub struct Envelope {
    #[prost(message, optional, tag = "1")]
    pub type_meta: Option<TypeMeta>,
    #[prost(bytes = "bytes", tag = "2")]
    pub raw: Bytes,
}

/// The message `runtime.TypeMeta`.
#[derive(Clone, PartialEq, Message)]
pub struct TypeMeta {
    #[prost(string, tag = "1")]
    pub api_version: String,
    #[prost(string, tag = "2")]
    pub kind: String,
}
