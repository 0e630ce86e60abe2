//! The configuration of admission.

use std::{sync::Arc, time::Duration};

use forebay_policies::Policy;

use super::LocalMember;
use crate::operator::admin_token::AdminToken;

/// The configuration of admission.
#[derive(Clone, Debug)]
pub struct AdmissionConfig {
    /// The policy that applies until another one is loaded.
    pub policy: Policy,
    /// Memory for requests and responses that are held at the same time, in bytes. If it is too small, large lists and
    /// many slow clients wait for each other. The process itself needs some more memory.
    pub memory_bytes: usize,
    /// Reads large lists in pages. This helps an upstream that builds a whole response at once. Forebay's own members
    /// do not.
    pub lists_in_pages: bool,
    /// Unary requests that take this long or longer are logged.
    pub slow_request: Duration,
    /// Secret that identifies the operator. Requests with this token are accepted from any address, and no limit
    /// applies to them.
    pub admin_token: Option<AdminToken>,
    /// True if the upstream sees the certificates of clients and takes their common names as users. Only a member in
    /// the same process does.
    pub has_certificate_users: bool,
    /// The upstream, if it is a member in the same process.
    pub local_member: Option<Arc<dyn LocalMember>>,
}

impl Default for AdmissionConfig {
    fn default() -> AdmissionConfig {
        AdmissionConfig {
            policy: Policy::builtin(),
            memory_bytes: 1 << 30,
            lists_in_pages: true,
            slow_request: Duration::from_secs(1),
            admin_token: None,
            has_certificate_users: false,
            local_member: None,
        }
    }
}
