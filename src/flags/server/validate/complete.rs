//! Fills in settings that etcd derives from other settings.

use super::{Findings, SourcedSettings, list};
use crate::{
    flags::{
        Notice,
        go::Duration,
        server::settings::{self, ServerSettings},
        url::{Url, named_urls},
    },
    logging::Level,
};

impl SourcedSettings {
    /// Returns true if the cluster comes from a discovery flag instead of `initial-cluster`.
    pub(super) fn seeks_cluster(&self) -> bool {
        let s = &self.settings;
        [&s.discovery_srv, &s.discovery_srv_name, &s.discovery_url].iter().any(|given| !given.is_empty())
            || !s.discovery_service.endpoints.is_empty()
    }
}

pub(super) fn complete(input: &mut SourcedSettings, findings: &mut Findings) {
    raise_negative(&mut input.settings, findings);
    if input.given.contains("initial-cluster") && !input.settings.initial_cluster.is_empty() {
        // etcd 3.7 ignores this setting, so old files may still have it.
        input.settings.discovery_url.clear();
    }
    if input.seeks_cluster() && !input.given.contains("initial-cluster") {
        input.settings.initial_cluster.clear();
    }
    if let Some(host) = input.default_host.clone()
        && advertise(input, &host)
    {
        findings.notice(Notice::new(Level::Info, "detected default host for advertise").with("host", host));
    }
    rename_default_cluster(input);
    let s = &mut input.settings;
    if s.data_dir.is_empty() {
        s.data_dir = format!("{}.etcd", s.name);
        findings.notice(Notice::new(Level::Warn, "'data-dir' was empty; using default").with("data-dir", &s.data_dir));
    }
}

/// Replaces negative values by 0, which is the default or off. etcd starts with negative values too, but some of them
/// keep it busy.
fn raise_negative(s: &mut ServerSettings, findings: &mut Findings) {
    let mut say = |flag: &str, given: String| {
        let text = format!("--{flag} is negative; using 0, which means the default or off");
        findings.notice(Notice::new(Level::Warn, text).with("given", given));
    };
    for (flag, duration) in [
        ("backend-batch-interval", &mut s.backend_batch_interval),
        ("compaction-sleep-interval", &mut s.compaction_sleep_interval),
        ("downgrade-check-time", &mut s.downgrade_check_time),
        ("grpc-keepalive-min-time", &mut s.grpc_keepalive_min_time),
        ("grpc-keepalive-interval", &mut s.grpc_keepalive_interval),
        ("grpc-keepalive-timeout", &mut s.grpc_keepalive_timeout),
        ("warning-apply-duration", &mut s.warning_apply_duration),
        ("warning-unary-request-duration", &mut s.warning_unary_request_duration),
    ] {
        if *duration < Duration(0) {
            say(flag, duration.to_string());
            *duration = Duration(0);
        }
    }
    for (flag, number) in
        [("backend-batch-limit", &mut s.backend_batch_limit), ("compaction-batch-limit", &mut s.compaction_batch_limit)]
    {
        if *number < 0 {
            say(flag, number.to_string());
            *number = 0;
        }
    }
}

/// Advertises this machine's address if the member listens on every interface and no advertised URL was given. Returns
/// true if the address was used.
fn advertise(input: &mut SourcedSettings, host: &str) -> bool {
    let s = &mut input.settings;
    let pairs = [
        (&s.listen_peer_urls, &mut s.initial_advertise_peer_urls, settings::DEFAULT_PEER_URL),
        (&s.listen_client_urls, &mut s.advertise_client_urls, settings::DEFAULT_CLIENT_URL),
    ];
    let mut used = false;
    for (listen, advertised, default) in pairs {
        let everywhere = listen.first().filter(|url| url.host() == Some("0.0.0.0")).and_then(Url::port);
        if let Some(port) = everywhere
            && list(advertised) == default
        {
            advertised[0] = advertised[0].with_address(host, port);
            used = true;
        }
    }
    used
}

/// If only the name is given, the cluster consists of this member.
fn rename_default_cluster(input: &mut SourcedSettings) {
    let s = &mut input.settings;
    if s.name != settings::DEFAULT_NAME && s.initial_cluster == settings::DEFAULT_INITIAL_CLUSTER {
        let name = if s.name.is_empty() { settings::DEFAULT_NAME } else { &s.name };
        s.initial_cluster = named_urls(name, &s.initial_advertise_peer_urls);
    }
}
