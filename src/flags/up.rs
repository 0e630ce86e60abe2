//! The flags of `forebay up`: the server's flags, read by the rules of our own roles.

use super::{
    Environment, Failure, Invocation, ValidConfig,
    layered::{self, LayeredSettings, Sources},
    server::{self, ServerSettings, SourcedSettings},
    server_config::ServerConfig,
    table::{Flag, Slot},
    url::Url,
};

const SOURCES: Sources<'static> =
    Sources { prefixes: &["FOREBAY_", "ETCD_"], borrowed: &[], file_flag: "config-file", etcd_switches: None };

/// The flags of `forebay up`.
pub fn flags() -> Vec<Flag<ServerSettings>> {
    let mut flags = server::flags();
    for flag in &mut flags {
        match flag.name {
            "config-file" => flag.help = "YAML or JSON file. Flags and variables override it.",
            "policy" => flag.help = "Policy file with limits and quotas. It is read again when it changes.",
            _ => {}
        }
    }
    let print_config = Flag::new(
        "Member",
        "print-config",
        Slot::Bool(|s: &mut ServerSettings| &mut s.print_config),
        "Print every setting and where it came from, and exit. They are not validated.",
    );
    flags.insert(0, print_config.not_in_file());
    let admin_token = Flag::new(
        "Security",
        "admin-token-file",
        Slot::Text(|s: &mut ServerSettings| &mut s.admin_token_file),
        "File with the admin token. Requests with it (Authorization: Bearer) may open the admin pages from any \
         address; all others are refused.",
    );
    let security = flags.iter().rposition(|flag| flag.group == "Security").map_or(flags.len(), |last| last + 1);
    flags.insert(security, admin_token);
    flags
}

/// Reads the configuration. `args` are the arguments without the program and the command.
pub fn load(
    args: &[String],
    env: &Environment,
    default_host: Option<String>,
) -> Result<Invocation<ServerConfig>, Box<Failure>> {
    let flags = flags();
    let LayeredSettings { mut settings, origins, given, mut notices } = layered::load(&flags, &SOURCES, args, env)?;
    if given.help {
        return Ok(Invocation::Help);
    }
    if settings.version {
        return Ok(Invocation::Version);
    }
    if settings.print_config {
        return Ok(Invocation::Print(layered::print(&flags, &mut settings, &origins)));
    }
    let mut given: std::collections::BTreeSet<&'static str> = flags
        .iter()
        .zip(&origins)
        .filter(|(_, origin)| **origin != layered::Origin::Default)
        .map(|(flag, _)| flag.name)
        .collect();
    // etcd requires this flag. If other machines can use the listen URLs, they are advertised.
    let usable = |url: &Url| url.host().is_none_or(|host| !matches!(host, "0.0.0.0" | "::" | ""));
    if !given.contains("advertise-client-urls") && settings.listen_client_urls.iter().all(usable) {
        settings.advertise_client_urls.clone_from(&settings.listen_client_urls);
        given.insert("advertise-client-urls");
    }
    match server::validate(SourcedSettings { settings, given, from_file: false, default_host }) {
        Ok((config, more)) => {
            notices.extend(more);
            Ok(Invocation::Run(Box::new(ValidConfig { config, notices })))
        }
        Err((kind, problems)) => Err(Box::new(Failure { problems, notices, kind })),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn load(args: &[&str], env: &[(&str, &str)]) -> Invocation<ServerConfig> {
        let args: Vec<String> = args.iter().map(|&word| word.to_owned()).collect();
        let env: Vec<_> = env.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
        super::load(&args, &env, None).unwrap_or_else(|failure| panic!("{args:?} {env:?}: {failure:?}"))
    }

    #[test]
    fn the_listen_url_is_advertised_unless_it_means_all_interfaces() {
        let Invocation::Run(ready) = load(&["--listen-client-urls=http://127.0.0.1:23790"], &[]) else {
            panic!("runs")
        };
        assert_eq!(ready.config.advertise_client_urls[0].as_str(), "http://127.0.0.1:23790");
        let everywhere = ["--listen-client-urls=http://0.0.0.0:23790".to_owned()];
        let failure = super::load(&everywhere, &[], None).expect_err("nothing to advertise");
        assert!(failure.problems[0].text.starts_with("--advertise-client-urls is required"));
    }

    #[test]
    fn the_number_of_a_release_in_the_environment_is_no_flag() {
        for variable in [("ETCD_VERSION", "3.5.9"), ("FOREBAY_VERSION", "1")] {
            assert_matches!(load(&[], &[variable]), Invocation::Run(_), "{variable:?}");
        }
    }

    #[test]
    fn our_variable_overrides_etcds_and_a_current_name_an_older_one() {
        for (loser, winner) in [
            ("ETCD_EXPERIMENTAL_CORRUPT_CHECK_TIME", "FOREBAY_CORRUPT_CHECK_TIME"),
            ("ETCD_CORRUPT_CHECK_TIME", "FOREBAY_EXPERIMENTAL_CORRUPT_CHECK_TIME"),
            ("ETCD_EXPERIMENTAL_CORRUPT_CHECK_TIME", "ETCD_CORRUPT_CHECK_TIME"),
        ] {
            let Invocation::Run(ready) = load(&[], &[(loser, "1m"), (winner, "2m")]) else { panic!("runs") };
            assert_eq!(ready.config.member.corrupt_check_time.as_secs(), 120, "{winner}");
        }
    }

    #[test]
    fn a_flag_overrides_its_variable() {
        let env = [("ETCD_NAME", "etcds"), ("FOREBAY_NAME", "ours"), ("ETCD_MAX_TXN_OPS", "7")];
        let Invocation::Run(ready) = load(&[], &env) else { panic!("runs") };
        assert_eq!((ready.config.member.name.as_str(), ready.config.member.max_txn_ops), ("ours", 7));
        let Invocation::Run(ready) = load(&["--name=flagged"], &env) else { panic!("runs") };
        assert_eq!(ready.config.member.name, "flagged");
        let Invocation::Print(text) = load(&["--print-config"], &env) else { panic!("prints") };
        let name = text.lines().find(|line| line.starts_with("name: ")).expect("a line");
        assert!(name.starts_with("name: ours ") && name.ends_with("# FOREBAY_NAME"), "{name}");
    }
}
