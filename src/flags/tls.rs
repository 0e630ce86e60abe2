//! Code that the TLS flags of all roles and client commands share.

use forebay_edge::tls::{ClientOptions, KeyPair, ServerVerification};

use super::{Notice, Problem, go, server_config::TlsVersion};
use crate::logging::Level;

/// Parses `tls-min-version` and `tls-max-version`. Empty means the default.
pub fn versions(
    min: &str,
    max: &str,
    cipher_suites: &[String],
    problems: &mut Vec<Problem>,
) -> (TlsVersion, Option<TlsVersion>) {
    let mut problem = |text: String, hint: &str| problems.push(Problem::new(text).hint(hint));
    let mut version = |text: &str| match text {
        "" => None,
        "TLS1.2" => Some(TlsVersion::Tls12),
        "TLS1.3" => Some(TlsVersion::Tls13),
        other => {
            problem(
                format!("unexpected TLS version {} (must be one of: TLS1.2, TLS1.3)", go::quote(other)),
                "write TLS1.2 or TLS1.3",
            );
            None
        }
    };
    let (oldest, newest) = (version(min), version(max));
    if newest.is_some_and(|newest| oldest > Some(newest)) {
        problem(
            format!("min version ({min}) is greater than max version ({max})"),
            "raise --tls-max-version or leave it out",
        );
    }
    if oldest == Some(TlsVersion::Tls13) && !cipher_suites.is_empty() {
        problem(
            "cipher suites cannot be configured when only TLS1.3 is enabled".to_owned(),
            "leave --cipher-suites out, all TLS 1.3 cipher suites are secure",
        );
    }
    (oldest.unwrap_or(TlsVersion::Tls12), newest)
}

/// Returns a log line about requested cipher suites that are too weak to be used.
pub fn weak_suites_notice(weak_suites: &[&str]) -> Notice {
    Notice::new(
        Level::Warn,
        "cipher suites without forward secrecy or with CBC are not supported here; using the others",
    )
    .with("cipher-suites", weak_suites.join(","))
}

/// Returns a warning if a flag allows only the empty name, as after an unset variable in a template. etcd 3.4 and early
/// 3.5 then allow every name.
pub fn empty_name_notice(flag: &str, allowed: &[String]) -> Option<Notice> {
    let text =
        "the only allowed name is empty, so certificates with a name are refused; leave the flag out to allow all";
    (allowed == [""]).then(|| Notice::new(Level::Warn, text).with("flag", flag))
}

/// Reports flags that restrict clients but have no effect without a CA file. `restrictions` has each flag, and true if
/// it is given.
pub fn without_authority(restrictions: &[(&str, bool)], problems: &mut Vec<Problem>) {
    for (flag, _) in restrictions.iter().filter(|(_, given)| *given) {
        problems.push(
            Problem::new(format!("--{flag} cannot verify certificates without --trusted-ca-file"))
                .hint("set --trusted-ca-file to the CA that signs the certificates"),
        );
    }
}

/// Returns a client's options for `--cacert`, `--insecure-skip-tls-verify` and its certificate. `alpn` is the HTTP
/// version to offer.
pub fn client_options(cacert: &str, skip_verify: bool, identity: Option<KeyPair>, alpn: &'static str) -> ClientOptions {
    let verify = match cacert {
        _ if skip_verify => ServerVerification::InsecureSkip,
        "" => ServerVerification::System,
        path => ServerVerification::Authorities(path.into()),
    };
    ClientOptions::new(verify, identity, alpn)
}
