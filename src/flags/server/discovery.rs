//! etcd's flags for a discovery service.

use std::collections::BTreeSet;

use forebay_ctl::{TlsFiles, client::Login};

use crate::{discovery::service::DiscoveryService, flags::go::Duration};

/// The values of the flags.
#[derive(Clone, Debug)]
pub struct DiscoverySettings {
    pub endpoints: BTreeSet<String>,
    pub token: String,
    pub tls: TlsFiles,
    pub is_plain: bool,
    pub user: String,
    pub password: String,
    pub dial_timeout: Duration,
    pub request_timeout: Duration,
    pub keepalive_time: Duration,
    pub keepalive_timeout: Duration,
}

impl Default for DiscoverySettings {
    fn default() -> DiscoverySettings {
        DiscoverySettings {
            endpoints: BTreeSet::new(),
            token: String::new(),
            tls: TlsFiles::default(),
            is_plain: true,
            user: String::new(),
            password: String::new(),
            dial_timeout: Duration::from_secs(2),
            request_timeout: Duration::from_secs(5),
            keepalive_time: Duration::from_secs(2),
            keepalive_timeout: Duration::from_secs(6),
        }
    }
}

impl DiscoverySettings {
    /// Returns `None` if no service is named.
    pub(super) fn into_service(self) -> Option<DiscoveryService> {
        (!self.endpoints.is_empty()).then(|| DiscoveryService {
            endpoints: self.endpoints.into_iter().collect(),
            token: self.token,
            tls: self.tls,
            is_plain: self.is_plain,
            login: Login::User { name: self.user, password: self.password },
            dial_timeout: self.dial_timeout.to_std(),
            request_timeout: self.request_timeout.to_std(),
            keepalive_time: self.keepalive_time.to_std(),
            keepalive_timeout: self.keepalive_timeout.to_std(),
        })
    }
}
