//! Writes the suggested commands. Each works in a shell as it is.

use super::facts::Access;
use crate::flags::url::is_here;

/// Quotes a word for the shell, if that is necessary. Names of clients and files may contain anything.
pub(super) fn shell(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:,@%+=".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Runs a command on a host, by SSH if that is another machine.
pub(super) fn on_host(host: &str, command: &str) -> String {
    if host.is_empty() || is_here(host) {
        return command.to_owned();
    }
    // Within double quotes, single ones need no escape, so the command stays readable.
    let is_plain = !command.contains(['"', '$', '`', '\\', '!']);
    let quoted = if is_plain { format!("\"{command}\"") } else { shell(command) };
    format!("ssh {} {quoted}", shell(host))
}

impl Access {
    fn tls(&self) -> String {
        let files = [("cacert", &self.cacert), ("cert", &self.cert), ("key", &self.key)];
        let given = files.into_iter().filter(|(_, file)| !file.is_empty());
        given.map(|(name, file)| format!(" --{name} {}", shell(file))).collect()
    }

    fn flags(&self) -> String {
        let insecure = if self.is_insecure { " --insecure-skip-tls-verify" } else { "" };
        self.tls() + insecure
    }

    /// A command of `forebay ctl`.
    pub(super) fn ctl(&self, endpoints: &str, words: &str) -> String {
        // etcdctl asks for the password.
        let user = if self.user.is_empty() { String::new() } else { format!(" --user {}", shell(&self.user)) };
        let command = format!("forebay ctl --endpoints {}{}{user} {words}", shell(endpoints), self.flags());
        // Like etcdctl, it refuses a flag whose variable is set.
        let is_flag = |name: &&String| {
            let flag = name.replacen("ETCDCTL_", "--", 1).replace('_', "-").to_lowercase();
            command.split([' ', '=']).any(|word| word == flag || (word, &*flag) == ("-w", "--write-out"))
        };
        let unset: String = self.variables.iter().filter(is_flag).map(|name| format!("-u {name} ")).collect();
        if unset.is_empty() { command } else { format!("env {unset}{command}") }
    }

    pub(super) fn doctor(&self, endpoints: &str) -> String {
        format!("forebay doctor --endpoints {}{}", shell(endpoints), self.flags())
    }

    /// `forebay doctor` for a cluster with auth, which asks for root's password.
    pub(super) fn doctor_as_root(&self, endpoints: &str) -> String {
        let prompt = "printf 'password of root: '; read -r password; ";
        format!(r#"{prompt}{} --user "root:$password""#, self.doctor(endpoints))
    }

    /// A gateway for a first try. With a client certificate, its plain port would give everyone on this machine the
    /// rights of that certificate, so the help is suggested instead.
    pub(super) fn gateway(&self, endpoints: &str) -> String {
        if !self.cert.is_empty() {
            return "forebay help gateway".to_owned();
        }
        let flags = self.flags();
        format!("forebay gateway --endpoints {}{flags} --listen-client-urls http://127.0.0.1:23790", shell(endpoints))
    }

    /// The lines of a metrics page that match a pattern.
    pub(super) fn metrics(&self, url: &str, pattern: &str) -> String {
        format!("{} | grep -E {}", self.curl("-s", url, "metrics"), shell(pattern))
    }

    /// Shows the TLS handshake with an endpoint, and its certificate.
    pub(super) fn handshake(&self, url: &str) -> String {
        self.curl("-sv", &url.replace("http://", "https://"), "health")
    }

    fn curl(&self, flags: &str, url: &str, page: &str) -> String {
        let insecure = if self.is_insecure { " --insecure" } else { "" };
        format!("curl {flags}{}{insecure} {}", self.tls(), shell(&format!("{}/{page}", url.trim_end_matches('/'))))
    }

    /// A command that queries a running gateway, such as `top`. These commands have no TLS, so for a port with TLS,
    /// curl fetches the `page` of the operator's API.
    pub(super) fn observe(&self, command: &str, page: &str, url: &str) -> String {
        if url.starts_with("https://") {
            // The token comes through a pipe, because other users can read the arguments of a process.
            let (token, flags) = match self.has_admin_token {
                true => (r#"printf 'Authorization: Bearer %s' "$FOREBAY_ADMIN_TOKEN" | tr -d '\r\n' | "#, "-s -H @-"),
                false => ("", "-s"),
            };
            return format!("{token}{}", self.curl(flags, url, &format!("forebay/v1/{page}")));
        }
        let host = url.split_once("://").map_or(url, |(_, host)| host);
        format!("forebay {command} --endpoint {}", shell(host.trim_end_matches('/')))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn external_names_are_quoted_for_the_shell() {
        assert_eq!(shell("http://10.0.0.1:2379"), "http://10.0.0.1:2379");
        assert_eq!(shell("a'; rm -rf $HOME"), r"'a'\''; rm -rf $HOME'");
        assert_eq!(shell(""), "''");
        assert_eq!(on_host("10.0.0.1", "echo 'a'"), r#"ssh 10.0.0.1 "echo 'a'""#);
        assert_eq!(on_host("10.0.0.1", "echo $a"), "ssh 10.0.0.1 'echo $a'");
        assert_eq!(on_host("127.0.0.1", "echo"), "echo");
    }

    #[test]
    fn commands_unset_the_variables_that_conflict_with_their_flags() {
        let variables = ["API", "ENDPOINTS", "CERT", "WRITE_OUT"].map(|name| format!("ETCDCTL_{name}")).into();
        assert_eq!(
            Access { cacert: "ca".into(), variables, ..Access::default() }.ctl("a:1", "member list -w json"),
            "env -u ETCDCTL_ENDPOINTS -u ETCDCTL_WRITE_OUT forebay ctl --endpoints a:1 --cacert ca member list -w json"
        );
    }

    #[test]
    fn no_gateway_is_suggested_that_lends_out_a_client_certificate() {
        let verifying = Access { cacert: "ca".into(), ..Access::default() };
        assert!(verifying.gateway("a:1").starts_with("forebay gateway --endpoints a:1 --cacert ca --listen"));
        assert_eq!(Access { cert: "c".into(), key: "k".into(), ..verifying }.gateway("a:1"), "forebay help gateway");
    }

    #[test]
    fn commands_reach_endpoints_as_the_doctor_did() {
        let access = Access { cacert: "my ca.crt".into(), user: "root".into(), ..Access::default() };
        assert_eq!(
            access.ctl("https://a:1", "endpoint health"),
            "forebay ctl --endpoints https://a:1 --cacert 'my ca.crt' --user root endpoint health"
        );
        assert_eq!(
            access.metrics("https://a:1/", "^a"),
            "curl -s --cacert 'my ca.crt' https://a:1/metrics | grep -E '^a'"
        );
        assert_eq!(access.observe("top --once", "top", "http://a:1"), "forebay top --once --endpoint a:1");
        assert_eq!(
            access.observe("top", "top", "https://a:1"),
            "curl -s --cacert 'my ca.crt' https://a:1/forebay/v1/top"
        );
        assert_eq!(
            Access { has_admin_token: true, ..Access::default() }.observe("top", "top", "https://a:1"),
            concat!(
                r#"printf 'Authorization: Bearer %s' "$FOREBAY_ADMIN_TOKEN" | tr -d '\r\n' | "#,
                "curl -s -H @- https://a:1/forebay/v1/top"
            )
        );
    }
}
