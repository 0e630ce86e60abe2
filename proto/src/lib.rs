//! etcd's messages on the wire and on disk, and definitions that all other crates share.
//!
//! The `.proto` files are in `proto/proto/`. Their numbers and names are those of etcd. Every `bytes` field is a
//! [`bytes::Bytes`], so decoding a message never copies a key or a value. `tests/generated.rs` turns them into the
//! code in `src/generated/`.

/// Creates a module from the generated code of a package: its types and, for the client API, their JSON form.
macro_rules! generated {
    ($(#[$doc:meta])* $package:ident $(, $serde:literal)?) => {
        $(#[$doc])*
        #[allow(clippy::cloned_instead_of_copied, clippy::uninlined_format_args, reason = "generated code")]
        #[allow(clippy::useless_borrows_in_formatting, reason = "generated code")]
        pub mod $package {
            include!(concat!("generated/", stringify!($package), ".rs"));
            $(include!(concat!(env!("OUT_DIR"), "/", $serde));)?
        }
    };
}

generated! {
    /// The client API, the content of raft entries, and WAL metadata.
    etcdserverpb, "etcdserverpb.serde.rs"
}
generated! {
    /// Keys, values and events.
    mvccpb, "mvccpb.serde.rs"
}
generated! {
    /// Users, roles and permissions.
    authpb, "authpb.serde.rs"
}
generated! {
    /// Membership data in the raft log.
    membershippb, "membershippb.serde.rs"
}
generated! {
    /// The Lock service.
    v3lockpb, "v3lockpb.serde.rs"
}
generated! {
    /// The Election service.
    v3electionpb, "v3electionpb.serde.rs"
}
generated! {
    /// Leases on disk and between members.
    leasepb
}
generated! {
    /// Raft entries, messages and snapshots in etcd's encoding.
    raftpb
}
generated! {
    /// Records of the write-ahead log.
    walpb
}
generated! {
    /// The envelope of a `.snap` file.
    snappb
}
/// The messages of gRPC's standard health service.
pub mod health {
    include!("generated/grpc.health.v1.rs");

    /// The encoded `FileDescriptorSet` of the service, for server reflection.
    pub const DESCRIPTORS: &[u8] = include_bytes!("generated/health_descriptors.bin");
}

mod error;
pub mod escape;
pub mod http_error;
pub mod json;
pub mod lenient;
pub mod methods;
mod nesting;
pub mod own_keys;
pub mod quotas;
mod range;
pub mod rpc;
pub mod suggest;
pub mod tap;
pub mod types;
pub mod varint;

pub use error::{Error, NEVER_SENT, VERIFY_ONLY_KEY};
pub use nesting::{
    NestingError, TXN_DEPTH_MAX, decode_raft_request, decode_txn, each_part, encode_txn, txn_operations,
};
pub use range::{KeyRange, key_after, prefix_end};

/// The encoded `FileDescriptorSet` of etcd's files, for server reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!("generated/descriptors.bin");

/// The metadata key that makes a gateway keep the members' own client URLs in a member list. Its value is ignored.
pub const MEMBER_URLS_KEY: &str = "forebay-member-urls";
