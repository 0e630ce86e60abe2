//! The values of the gateway's TLS flags, and their validation.

use std::path::PathBuf;

use forebay_edge::tls::Protocol;

use crate::{
    flags::{
        Notice, Problem,
        server_config::{TlsFiles, TlsVersion},
        tls,
        url::{Url, is_here},
    },
    logging::Level,
};

/// The validated TLS settings. The files have not been read yet.
#[derive(Clone, Debug, PartialEq)]
pub struct GatewayTls {
    /// The gateway's certificate, and the checks of client certificates.
    pub clients: TlsFiles,
    /// The directory of a self-signed certificate, and its validity in years.
    pub self_signed: (PathBuf, u64),
    pub min_version: TlsVersion,
    /// `None` allows the newest version.
    pub max_version: Option<TlsVersion>,
    /// Names as Go spells them. Empty uses the library's default.
    pub cipher_suites: Vec<String>,
    pub upstream: UpstreamTls,
}

/// How the gateway connects to `https` endpoints.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct UpstreamTls {
    /// The CA certificates for the endpoints; `None` uses the machine's own.
    pub authorities: Option<PathBuf>,
    /// The client certificate and its key.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// The host name to verify in the endpoints' certificates; `None` uses the endpoint's host.
    pub server_name: Option<String>,
    /// The domain under which DNS has named the endpoints.
    pub discovery_domain: Option<String>,
    /// Do not verify the endpoints' certificates.
    pub insecure_skip_verify: bool,
    /// Allow a client certificate with a common name. An etcd with auth runs every call without a token as the user of
    /// that name.
    pub allow_common_name: bool,
}

/// The values of the flags, not validated.
#[derive(Clone, Debug, Default)]
pub struct GatewayTlsSettings {
    pub(super) cert_file: String,
    pub(super) key_file: String,
    pub(super) trusted_ca_file: String,
    pub(super) crl_file: String,
    pub(super) client_cert_auth: bool,
    pub(super) auto_tls: bool,
    pub(super) data_dir: String,
    pub(super) self_signed_cert_validity: u64,
    pub(super) allowed_hostname: Vec<String>,
    pub(super) cipher_suites: Vec<String>,
    pub(super) min_version: String,
    pub(super) max_version: String,
    pub(super) cacert: String,
    pub(super) cert: String,
    pub(super) key: String,
    pub(super) server_name: String,
    pub(super) insecure_skip_verify: bool,
    pub(super) allow_common_name: bool,
}

fn path(text: &str) -> Option<PathBuf> {
    (!text.is_empty()).then(|| PathBuf::from(text))
}

impl GatewayTlsSettings {
    /// Returns true if an endpoint without a scheme means `https`, by etcdctl's rule.
    pub(super) fn implies_upstream_tls(&self) -> bool {
        !self.cacert.is_empty() || !self.cert.is_empty() || self.insecure_skip_verify
    }

    /// Returns log lines about settings that are valid, but have no effect or leave a port open.
    pub(super) fn notices(&self, client_urls: &[Url]) -> Vec<Notice> {
        let text = "this URL has no TLS, so it serves every client, whatever the TLS flags say; write https://";
        let unprotected = client_urls.iter().filter(|url| !url.is_tls() && self.implies_client_tls());
        let mut notices: Vec<_> = unprotected.map(|url| Notice::new(Level::Warn, text).with("url", url)).collect();
        let text = "the upstream sees the gateway's certificate, but clients of this URL need none; if the upstream \
                    admits clients by certificate, set --trusted-ca-file and --client-cert-auth here too";
        let lends_certificate = !self.cert.is_empty() && self.trusted_ca_file.is_empty() && !self.client_cert_auth;
        let open = client_urls.iter().filter(|url| lends_certificate && url.host().is_some_and(|host| !is_here(host)));
        notices.extend(open.map(|url| Notice::new(Level::Warn, text).with("url", url)));
        let weak = Protocol::weak_suites(&self.cipher_suites);
        notices.extend((!weak.is_empty()).then(|| tls::weak_suites_notice(&weak)));
        notices.extend(tls::empty_name_notice("client-cert-allowed-hostname", &self.allowed_hostname));
        notices
    }

    /// Returns true if a flag asks for TLS with clients.
    pub(super) fn implies_client_tls(&self) -> bool {
        self.auto_tls || [&self.cert_file, &self.key_file, &self.trusted_ca_file].iter().any(|file| !file.is_empty())
    }

    /// Clears the TLS flags for endpoints. Returns true if any was set.
    pub(super) fn forget_upstream(&mut self) -> bool {
        let given = self.implies_upstream_tls() || !self.key.is_empty();
        (self.cacert, self.cert, self.key) = Default::default();
        self.insecure_skip_verify = false;
        given
    }

    /// Clears `--client-crl-file` if clients are not asked for certificates. Returns true if that removed a file.
    pub(super) fn forget_unused_revocations(&mut self) -> bool {
        self.trusted_ca_file.is_empty() && !std::mem::take(&mut self.crl_file).is_empty()
    }

    /// `uses_tls` is true if at least one endpoint uses TLS.
    pub(super) fn validate(self, listening: &[Url], uses_tls: bool, problems: &mut Vec<Problem>) -> GatewayTls {
        let has_files = !self.cert_file.is_empty() || !self.key_file.is_empty();
        let mut problem = |text: String, hint: &str| problems.push(Problem::new(text).hint(hint));
        if let Some(url) = listening.iter().find(|url| url.is_tls())
            && (self.cert_file.is_empty() || self.key_file.is_empty())
            && (has_files || !self.auto_tls)
        {
            problem(
                format!("TLS key/cert (--cert-file, --key-file) must be provided for {url} with HTTPS scheme"),
                "give both files, or --auto-tls to generate a certificate",
            );
        }
        if has_files && !listening.iter().any(Url::is_tls) {
            problem(
                "--cert-file and --key-file are given, but no listen URL uses TLS".to_owned(),
                "write https:// in --listen-client-urls",
            );
        }
        if self.cert.is_empty() != self.key.is_empty() {
            problem("--cert and --key must both be given, or neither".to_owned(), "give both files");
        }
        if self.implies_upstream_tls() && !uses_tls {
            problem(
                "--cacert, --cert and --insecure-skip-tls-verify apply to https endpoints, but no endpoint uses https"
                    .to_owned(),
                "write https:// before the endpoints, or no scheme at all; ETCDCTL_CACERT and ETCDCTL_CERT set these flags too",
            );
        }
        if self.trusted_ca_file.is_empty() {
            let restrictions = [
                ("client-cert-auth", self.client_cert_auth),
                ("client-crl-file", !self.crl_file.is_empty()),
                ("client-cert-allowed-hostname", !self.allowed_hostname.is_empty()),
            ];
            tls::without_authority(&restrictions, problems);
        }
        let (min_version, max_version) =
            tls::versions(&self.min_version, &self.max_version, &self.cipher_suites, problems);
        GatewayTls {
            clients: TlsFiles {
                cert_file: path(&self.cert_file),
                key_file: path(&self.key_file),
                trusted_ca_file: path(&self.trusted_ca_file),
                crl_file: path(&self.crl_file),
                client_cert_auth: self.client_cert_auth,
                auto_tls: self.auto_tls,
                allowed_hostnames: self.allowed_hostname,
                ..TlsFiles::default()
            },
            self_signed: (
                path(&self.data_dir).unwrap_or_else(|| "default.proxy".into()),
                self.self_signed_cert_validity.max(1),
            ),
            min_version,
            max_version,
            cipher_suites: self.cipher_suites,
            upstream: UpstreamTls {
                authorities: path(&self.cacert),
                identity: path(&self.cert).zip(path(&self.key)),
                server_name: (!self.server_name.is_empty()).then_some(self.server_name),
                discovery_domain: None,
                insecure_skip_verify: self.insecure_skip_verify,
                allow_common_name: self.allow_common_name,
            },
        }
    }
}
