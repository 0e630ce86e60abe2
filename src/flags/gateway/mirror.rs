//! Validates the flags of the mirror, and the upstream user of the gateway.

use std::{path::PathBuf, time::Duration};

use forebay_gateway::mirror::Credentials;

use super::settings::GatewaySettings;
use crate::flags::{Problem, go, server, syntax::bytes};

/// The validated configuration of the mirror.
#[derive(Clone, Debug, PartialEq)]
pub struct MirrorFlags {
    /// The prefixes to mirror if not all keys fit. With a namespace, they lie within it, and nothing else is mirrored.
    pub prefixes: Vec<String>,
    pub max_bytes: u64,
    /// The directory for the mirror's file, if it has one.
    pub dir: Option<PathBuf>,
    pub progress_interval: Duration,
    pub rechecks_watches: bool,
}

/// The smallest accepted size. A smaller mirror could not hold the history of a few large values.
const MAX_BYTES_LEAST: u64 = 16 << 20;

/// Returns the mirror's configuration, or `None` if the mirror is off.
pub(super) fn validate(s: &GatewaySettings) -> Result<Option<MirrorFlags>, Problem> {
    let max_bytes = bytes(&s.mirror_max_bytes).filter(|bytes| *bytes >= MAX_BYTES_LEAST).ok_or_else(|| {
        Problem::new(format!("--mirror-max-bytes of {} is not a size of 16MiB or more", go::quote(&s.mirror_max_bytes)))
            .hint("write bytes, or a number with KiB, MiB or GiB: --mirror-max-bytes=1GiB")
    })?;
    let progress_interval = server::progress_interval(s.watch_progress_notify_interval);
    let prefixes = within_namespace(&s.mirror_prefix, &s.namespace);
    let dir = (s.mirror == "on" && !s.tls.data_dir.is_empty()).then(|| PathBuf::from(&s.tls.data_dir).join("mirror"));
    let rechecks_watches = s.recheck_watch_permissions;
    Ok((s.mirror != "off").then_some(MirrorFlags { prefixes, max_bytes, dir, progress_interval, rechecks_watches }))
}

/// Returns the prefixes that lie within the namespace, or else the namespace itself. Other keys belong to other
/// tenants, and no client can read them.
fn within_namespace(prefixes: &[String], namespace: &str) -> Vec<String> {
    let given = prefixes.iter().filter(|prefix| !prefix.is_empty());
    let covers_namespace = given.clone().any(|prefix| namespace.starts_with(prefix.as_str()));
    let within: Vec<String> = given.filter(|prefix| prefix.starts_with(namespace)).cloned().collect();
    if !namespace.is_empty() && (covers_namespace || within.is_empty()) { vec![namespace.to_owned()] } else { within }
}

/// Returns the upstream user and password. The gateway uses them to fill its mirror and to write its own keys.
pub(super) fn user(s: &GatewaySettings) -> Result<Option<Credentials>, Problem> {
    match (s.upstream_user.as_str(), s.upstream_password_file.as_str()) {
        ("", "") => Ok(None),
        ("", _) => Err(Problem::new("--upstream-password-file is given without a user").hint("set --upstream-user")),
        // The value is not repeated, because it may be NAME:PASSWORD, as for `--user`.
        (_, "") => Err(Problem::new("--upstream-user is given without a password file")
            .hint("give only the name, put the password into a file and set --upstream-password-file")),
        (user, path) => match Credentials::read(user, path.as_ref()) {
            Ok(credentials) => Ok(Some(credentials)),
            Err(error) => Err(Problem::new(format!("--upstream-password-file {path}: {error}"))),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_units() {
        assert_eq!(bytes("1GiB"), Some(1 << 30));
        assert_eq!(bytes("1048576"), Some(1 << 20));
        assert_eq!(bytes("16 MiB"), Some(16 << 20));
        for bad in ["", "GiB", "1GB", "-1", "1.5GiB", "99999999999GiB"] {
            assert_eq!(bytes(bad), None, "{bad}");
        }
    }

    #[test]
    fn no_prefix_reaches_beyond_the_namespace() {
        for (namespace, given, mirrored) in [
            ("", "", ""),
            ("", "x,y", "x,y"),
            ("t/a/", "", "t/a/"),
            ("t/a/", "pods/", "t/a/"),
            ("t/a/", "t/,t/a/x", "t/a/"),
            ("t/a/", "t/a/x,forebay/", "t/a/x"),
        ] {
            let prefixes: Vec<String> = given.split(',').map(str::to_owned).collect();
            assert_eq!(within_namespace(&prefixes, namespace).join(","), mirrored, "{given} in {namespace}");
        }
    }

    #[test]
    fn a_password_comes_from_a_file_and_only_with_a_user() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("password");
        std::fs::write(&path, "secret\n").expect("a writable file");
        let path = path.to_str().expect("a UTF-8 path").to_owned();
        let settings = |name: &str, path: &str| GatewaySettings {
            upstream_user: name.into(),
            upstream_password_file: path.into(),
            ..GatewaySettings::default()
        };
        let read = user(&settings("root", &path)).expect("accepted").expect("a user");
        assert_eq!((&read.name[..], &read.password[..]), ("root", "secret"));
        for (name, path) in [("root", ""), ("", &path[..]), ("root", "/nonexistent")] {
            assert!(user(&settings(name, path)).is_err(), "{name:?} {path:?}");
        }
        assert!(!format!("{:?}", user(&settings("root:secret", ""))).contains("secret"));
        let interval = |interval| {
            let settings = GatewaySettings { watch_progress_notify_interval: interval, ..GatewaySettings::default() };
            validate(&settings).expect("accepted").expect("a mirror").progress_interval.as_millis()
        };
        assert_eq!([0, 5_000, -1].map(go::Duration::from_millis).map(interval), [600_000, 5_000, 100]);
        let off = GatewaySettings { mirror: "off".into(), ..GatewaySettings::default() };
        assert_eq!(validate(&off).expect("accepted"), None);
    }
}
