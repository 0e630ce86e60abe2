//! The gRPC stubs of etcd's services. Each applies the client's size limit for responses, instead of tonic's 4 MiB.

use forebay_proto::etcdserverpb::{
    auth_client::AuthClient, cluster_client::ClusterClient, kv_client::KvClient, lease_client::LeaseClient,
    maintenance_client::MaintenanceClient, watch_client::WatchClient,
};
use tonic::transport::Channel;

/// A connection, with the size limit for its responses.
pub struct LimitedChannel {
    pub(crate) channel: Channel,
    pub(super) receive_max: usize,
}

pub fn auth(limited: LimitedChannel) -> AuthClient<Channel> {
    AuthClient::new(limited.channel).max_decoding_message_size(limited.receive_max)
}

pub fn cluster(limited: LimitedChannel) -> ClusterClient<Channel> {
    ClusterClient::new(limited.channel).max_decoding_message_size(limited.receive_max)
}

pub fn kv(limited: LimitedChannel) -> KvClient<Channel> {
    KvClient::new(limited.channel).max_decoding_message_size(limited.receive_max)
}

pub fn lease(limited: LimitedChannel) -> LeaseClient<Channel> {
    LeaseClient::new(limited.channel).max_decoding_message_size(limited.receive_max)
}

pub fn maintenance(limited: LimitedChannel) -> MaintenanceClient<Channel> {
    MaintenanceClient::new(limited.channel).max_decoding_message_size(limited.receive_max)
}

pub fn watch(limited: LimitedChannel) -> WatchClient<Channel> {
    WatchClient::new(limited.channel).max_decoding_message_size(limited.receive_max)
}
