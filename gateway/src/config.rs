//! The configuration of a gateway: plain values that were validated when they were parsed.

use std::time::Duration;

use crate::{
    admission::AdmissionConfig, gateway_id::GatewayId, mirror::MirrorConfig, own_calls::credentials::Credentials,
    registration::Registration,
};

/// The configuration of a gateway.
#[derive(Clone, Debug)]
pub struct Config {
    /// Client URLs of this gateway. If set, MemberList answers with them instead of the members' own URLs, so that
    /// clients that follow the member list stay behind the gateway.
    pub advertise_client_urls: Vec<String>,
    /// True if MemberList must not show the members' own URLs to clients with a namespace, even without
    /// [`Config::advertise_client_urls`].
    pub hides_member_urls: bool,
    /// How the gateway takes its endpoints from the member list. `None` means never.
    pub endpoint_sync: Option<EndpointSync>,
    /// Where the gateway registers itself in the upstream. With [`Config::hides_member_urls`], the member list then
    /// contains the URLs of all gateways that are registered there.
    pub registration: Option<Registration>,
    /// Largest request message. If this is below the upstream's limit, the gateway refuses requests that the upstream
    /// would accept.
    pub max_message_bytes: usize,
    /// ID of this gateway among gateways that forward to each other.
    pub id: GatewayId,
    /// Upstream user for the gateway's own calls. The gateway writes its own keys and announces quotas as this user.
    /// Client requests never use it.
    pub user: Option<Credentials>,
    /// Configuration of the mirror. `None` disables the mirror.
    pub mirror: Option<MirrorConfig>,
    /// Configuration of limits, quotas and memory.
    pub admission: AdmissionConfig,
}

/// The settings for following the member list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EndpointSync {
    pub interval: Duration,
    /// True if the operator has asked for it. Otherwise the list is followed only if the endpoints are the members
    /// themselves, all of them: a load balancer or a choice of members must not be bypassed.
    pub is_explicit: bool,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            advertise_client_urls: Vec::new(),
            hides_member_urls: false,
            endpoint_sync: None,
            registration: None,
            max_message_bytes: MAX_MESSAGE_BYTES,
            id: GatewayId::random(),
            user: None,
            mirror: None,
            admission: AdmissionConfig::default(),
        }
    }
}

/// etcd's default `--max-request-bytes`, plus the overhead that etcd allows for gRPC.
pub const MAX_MESSAGE_BYTES: usize = (1536 << 10) + (512 << 10);
