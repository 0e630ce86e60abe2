//! `forebay doctor`: finds problems of an etcd cluster, and suggests the next command.
//!
//! The checks run in the order in which an operator debugs: does the cluster run, do members agree, what does the log
//! say, is there space, what is slow, which data is stored, which clients cause load. Then follow versions, backups and
//! policy. [`facts`] queries the endpoints over etcd's JSON API and metrics pages, and [`data_dir`] reads the directory
//! of a stopped member. [`checks`] judges the facts without any I/O, so a test can state any condition. [`live`] lets a
//! running process judge itself in the same way, for the console and the health pages.

mod backups;
pub mod certificate_files;
mod checks;
mod command;
mod data_dir;
mod facts;
pub mod file_metrics;
pub mod identify;
pub mod live;
mod log;
mod machine;
mod metrics_page;
mod target;
mod text;

use std::{fmt::Write as _, path::PathBuf};

use forebay_edge::tls::{ClientOptions, KeyPair};
use forebay_gateway::{PolicyFile, PolicyOptions};

use self::{
    checks::{CheckStatus, Finding},
    facts::{Access, Facts},
    target::Target,
    text::absolute,
};
use crate::{
    flags::{
        Environment, Problem, go,
        syntax::{self, ParsedFlags},
        table::{Flag, Slot},
        tls,
    },
    report::Report,
};

/// The values of the flags, not validated.
#[derive(Clone, Debug)]
pub struct DoctorSettings {
    endpoints: Vec<String>,
    data_dir: String,
    wal_dir: String,
    log: String,
    policy: String,
    backups: String,
    cacert: String,
    cert: String,
    key: String,
    insecure_skip_tls_verify: bool,
    user: String,
    timeout: go::Duration,
    output: String,
}

impl Default for DoctorSettings {
    fn default() -> DoctorSettings {
        DoctorSettings {
            endpoints: vec!["127.0.0.1:2379".to_owned()],
            data_dir: String::new(),
            wal_dir: String::new(),
            log: String::new(),
            policy: String::new(),
            backups: String::new(),
            cacert: String::new(),
            cert: String::new(),
            key: String::new(),
            insecure_skip_tls_verify: false,
            user: String::new(),
            timeout: go::Duration::from_secs(5),
            output: "table".to_owned(),
        }
    }
}

impl DoctorSettings {
    /// Takes the endpoints from etcdctl's variables, and the TLS files and the user that no flag has set.
    fn connect_as_etcdctl(&mut self, env: &Environment) {
        let variable = |flag: &str| {
            let found = env.iter().find(|(name, _)| name.strip_prefix("ETCDCTL_") == Some(flag));
            found.map(|(_, value)| value.clone()).filter(|value| !value.is_empty())
        };
        if let Some(endpoints) = variable("ENDPOINTS") {
            self.endpoints = endpoints.split(',').map(|endpoint| endpoint.trim().to_owned()).collect();
        }
        self.insecure_skip_tls_verify |=
            variable("INSECURE_SKIP_TLS_VERIFY").is_some_and(|text| go::parse_bool(&text) == Ok(true));
        if self.cacert.is_empty() {
            self.cacert = variable("CACERT").unwrap_or_default();
        }
        if self.cert.is_empty() && self.key.is_empty() {
            (self.cert, self.key) = variable("CERT").zip(variable("KEY")).unwrap_or_default();
        }
        if self.user.is_empty() {
            // etcdctl would ask for a missing password. The doctor goes on without a user.
            let with_password = |user: String| match variable("PASSWORD") {
                Some(password) => Some(format!("{user}:{password}")),
                None => user.contains(':').then_some(user),
            };
            self.user = variable("USER").and_then(with_password).unwrap_or_default();
        }
    }
}

const WHAT: &str = "What to examine";
const HOW: &str = "Connection and output";

/// The flags. Where etcdctl has the same flag, the name is the same.
#[rustfmt::skip] // keeps one flag per row
pub fn flags() -> Vec<Flag<DoctorSettings>> {
    use Slot::{Bool, Choice, List, Text};
    let flag = Flag::<DoctorSettings>::new;
    vec![
        flag(WHAT, "endpoints", List(|s| &mut s.endpoints), "Members or gateways, separated by commas. Metrics are read from the same ports.").repeatable(),
        flag(WHAT, "data-dir", Text(|s| &mut s.data_dir), "The data directory of a stopped member."),
        flag(WHAT, "wal-dir", Text(|s| &mut s.wal_dir), "Directory of its WAL, if that is not in the data directory."),
        flag(WHAT, "log", Text(|s| &mut s.log), "A member's log, as JSON or text."),
        flag(WHAT, "policy", Text(|s| &mut s.policy), "A policy file."),
        flag(WHAT, "backups", Text(|s| &mut s.backups), "Directory with saved snapshots."),
        flag(HOW, "cacert", Text(|s| &mut s.cacert), "File with the CAs that sign the certificates of https endpoints. Default: the system's CAs."),
        flag(HOW, "cert", Text(|s| &mut s.cert), "File with the client certificate."),
        flag(HOW, "key", Text(|s| &mut s.key), "File with the certificate's key."),
        flag(HOW, "insecure-skip-tls-verify", Bool(|s| &mut s.insecure_skip_tls_verify), "Do not verify the server's certificate. For tests only."),
        flag(HOW, "user", Text(|s| &mut s.user), "NAME:PASSWORD, if auth is enabled."),
        flag(HOW, "timeout", Slot::Duration(|s| &mut s.timeout), "Time limit for a response."),
        flag(HOW, "output", Choice(|s| &mut s.output, &["table", "json"]), "table or json."),
    ]
}

/// Runs `forebay doctor` with its arguments.
pub fn run(args: &[String], env: &Environment) -> Report {
    let mut settings = DoctorSettings::default();
    let args = syntax::with_aliases(args, &[("endpoint", "endpoints")]);
    let flags = flags();
    let ParsedFlags { rest, help, errors, set } = syntax::parse(&flags, &mut settings, &args);
    if help {
        return Report::page(crate::help::doctor());
    }
    if !set.iter().any(|&index| flags[index].name == "endpoints") {
        match settings.data_dir.is_empty() {
            true => settings.connect_as_etcdctl(env),
            // With only a data directory, the operator asks about a stopped member, so no endpoint is queried.
            false => settings.endpoints.clear(),
        }
    }
    let mut problems = errors;
    problems.extend(rest.first().map(|word| Problem::new(format!("{} is not a flag", go::quote(word)))));
    if settings.cert.is_empty() != settings.key.is_empty() {
        problems.push(Problem::new("--cert and --key must be given together"));
    }
    if settings.data_dir.is_empty() && !settings.wal_dir.is_empty() {
        problems.push(Problem::new("--wal-dir needs --data-dir"));
    }
    if settings.timeout.to_std().is_zero() {
        problems.push(Problem::new("--timeout must be positive"));
    }
    if !settings.user.is_empty() && !settings.user.contains(':') {
        problems.push(Problem::new("--user has no password").hint("write NAME:PASSWORD"));
    }
    if !problems.is_empty() {
        return Report::failed(2, problems);
    }
    match examine(&settings, env) {
        Ok(findings) => {
            let worst = findings.iter().map(|finding| finding.verdict).max().unwrap_or(CheckStatus::Pass);
            let page = if settings.output == "json" { json(&findings) } else { table(&findings) };
            Report { page, status: worst.exit_status(), ..Report::default() }
        }
        Err(error) => Report::failed(2, vec![Problem::new(format!("{error:#}"))]),
    }
}

fn examine(settings: &DoctorSettings, env: &Environment) -> anyhow::Result<Vec<Finding>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let timeout = settings.timeout.to_std();
    let is_tls = !settings.cacert.is_empty() || !settings.cert.is_empty() || settings.insecure_skip_tls_verify;
    let mut targets = Vec::new();
    for endpoint in &settings.endpoints {
        targets.push(Target::parse(endpoint, is_tls, Some(&client_options(settings)), timeout)?);
    }
    let path = |text: &String| (!text.is_empty()).then(|| PathBuf::from(absolute(text)));
    let tls = client_options(settings);
    // A Unix socket that an endpoint names may be on another machine.
    let find = |url: &str| Target::parse(url, is_tls, Some(&tls), timeout).ok().filter(|_| !url.starts_with("unix"));
    let facts = Facts {
        endpoints: runtime.block_on(facts::ask(&targets, find, &settings.user)),
        access: Access {
            cacert: absolute(&settings.cacert),
            cert: absolute(&settings.cert),
            key: absolute(&settings.key),
            is_insecure: settings.insecure_skip_tls_verify,
            has_admin_token: crate::observe::authorization().is_some(),
            user: settings.user.split(':').next().unwrap_or_default().to_owned(),
            variables: env.iter().map(|(name, _)| name).filter(|name| name.starts_with("ETCDCTL_")).cloned().collect(),
        },
        certificates: certificate_files::CertificateFiles {
            own: path(&settings.cert).into_iter().collect(),
            authorities: path(&settings.cacert).into_iter().collect(),
            ..Default::default()
        }
        .read(),
        refused_certificate: None,
        machine: facts::machine(&targets),
        log: path(&settings.log).map(|path| log::read(&path)),
        data_dir: path(&settings.data_dir).map(|dir| data_dir::inspect(&dir, path(&settings.wal_dir).as_deref())),
        policy: path(&settings.policy).map(|path| {
            let report = crate::policy::run(&["check".to_owned(), path.display().to_string()]);
            (path, report.problems.len(), report.status)
        }),
        // A pipe can be read only once.
        policy_digest: path(&settings.policy)
            .filter(|path| path.is_file())
            .and_then(|path| PolicyFile::new(path, PolicyOptions::default()).load().ok())
            .map(|policy| policy.digest),
        backups: path(&settings.backups).map(|path| backups::newest_backup(&path)),
    };
    Ok(checks::examine(&facts))
}

fn client_options(settings: &DoctorSettings) -> ClientOptions {
    let identity = (!settings.cert.is_empty())
        .then(|| KeyPair { certificate: settings.cert.clone().into(), key: settings.key.clone().into() });
    tls::client_options(&settings.cacert, settings.insecure_skip_tls_verify, identity, "http/1.1")
}

/// Writes one line for each check, and the suggested command below it.
fn table(findings: &[Finding]) -> String {
    let mut page = String::new();
    for Finding { verdict, check, evidence, next } in findings {
        let _ = writeln!(page, "{:<4}  {check:<10}  {}", verdict.word(), syntax::one_line(evidence));
        if let Some(next) = next {
            let _ = writeln!(page, "{:16}→ next: {}", "", syntax::one_line(next));
        }
    }
    let count = |verdict| findings.iter().filter(|finding| finding.verdict == verdict).count();
    let _ = writeln!(
        page,
        "\n{} passed, {} warnings, {} failures, {} skipped",
        count(CheckStatus::Pass),
        count(CheckStatus::Warn),
        count(CheckStatus::Fail),
        count(CheckStatus::Skip)
    );
    page
}

fn json(findings: &[Finding]) -> String {
    let findings: Vec<serde_json::Value> = findings
        .iter()
        .map(|Finding { verdict, check, evidence, next }| {
            serde_json::json!({"verdict": verdict.word(), "check": check, "evidence": evidence, "next": next})
        })
        .collect();
    format!("{:#}\n", serde_json::json!({"findings": findings}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_command_line_exits_with_status_two() {
        for line in ["--enpoints=a", "--output=xml", "stray", "--cert=a", "--user=root"] {
            let report = run(&[line.to_owned()], &[]);
            assert_eq!((report.status, report.problems.len()), (2, 1), "{line}: {report:?}");
        }
    }

    #[test]
    fn a_stopped_member_fails_with_a_suggested_command_and_status_two() {
        let free = forebay_loadtest::process::free_address().expect("an address");
        let report = run(&[format!("--endpoints={free}"), "-o".to_owned(), "json".to_owned()], &[]);
        assert_eq!(report.status, 2, "{report:?}");
        let page: serde_json::Value = serde_json::from_str(&report.page).expect("JSON");
        assert_eq!(
            (&page["findings"][0]["verdict"], &page["findings"][0]["check"]),
            (&"FAIL".into(), &"running".into())
        );
        assert!(page["findings"][0]["next"].as_str().expect("a command").contains("systemctl status"), "{page}");
    }

    #[test]
    fn without_the_flag_the_endpoints_are_those_of_etcdctl() {
        let [exported, given] = [(); 2].map(|()| forebay_loadtest::process::free_address().expect("an address"));
        let env = [("ETCDCTL_ENDPOINTS".to_owned(), exported.to_string())];
        let page = run(&[], &env).page;
        assert!(page.contains(&exported.to_string()), "{page}");
        let page = run(&[format!("--endpoints={given}")], &env).page;
        assert!(page.contains(&given.to_string()) && !page.contains(&exported.to_string()), "{page}");
    }

    #[test]
    fn etcdctls_variables_add_what_no_flag_has_set() {
        let env = [("CACERT", "ca"), ("CERT", "c"), ("KEY", "k"), ("USER", "root"), ("PASSWORD", "a:b")]
            .map(|(name, value)| (format!("ETCDCTL_{name}"), value.to_owned()));
        let mut settings = DoctorSettings { cacert: "flag".to_owned(), ..DoctorSettings::default() };
        settings.connect_as_etcdctl(&env);
        assert_eq!([settings.cacert, settings.cert, settings.key, settings.user], ["flag", "c", "k", "root:a:b"]);
        let mut settings = DoctorSettings::default();
        settings.connect_as_etcdctl(&env[2..4]);
        assert_eq!([settings.key, settings.user], ["", ""], "half of a pair is ignored");
        let mut settings = DoctorSettings::default();
        settings.connect_as_etcdctl(&[("ETCDCTL_INSECURE_SKIP_TLS_VERIFY".to_owned(), "true".to_owned())]);
        assert!(settings.insecure_skip_tls_verify);
    }

    #[test]
    fn a_ca_file_is_overdue_when_its_last_ca_is() {
        let ca = |last_year| {
            let mut params = rcgen::CertificateParams::default();
            params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
            params.self_signed(&rcgen::KeyPair::generate().expect("a key")).expect("a certificate").pem()
        };
        let verdict = |cas: &[String]| {
            let file = tempfile::NamedTempFile::new().expect("a file");
            std::fs::write(&file, cas.concat()).expect("a file");
            let cacert = file.path().display().to_string();
            let settings = DoctorSettings { endpoints: Vec::new(), cacert, ..DoctorSettings::default() };
            let findings = examine(&settings, &[]).expect("findings");
            findings.into_iter().find(|finding| finding.check == "tls").map(|finding| finding.verdict)
        };
        assert_eq!(verdict(&[ca(2020)]), Some(CheckStatus::Warn));
        assert_eq!(verdict(&[ca(2020), ca(2200), ca(2021)]), Some(CheckStatus::Pass));
    }

    #[test]
    fn a_finding_is_one_line_and_its_next_command_another() {
        let finding = Finding {
            verdict: CheckStatus::Warn,
            check: "space",
            evidence: "a\nb".to_owned(),
            next: Some("forebay ctl defrag".to_owned()),
        };
        let page = table(&[finding]);
        assert!(page.starts_with("WARN  space       a\\nb\n                → next: forebay ctl defrag\n"), "{page}");
        assert!(page.ends_with("0 passed, 1 warnings, 0 failures, 0 skipped\n"));
    }

    #[test]
    fn suggested_commands_have_absolute_paths() {
        let settings =
            DoctorSettings { endpoints: Vec::new(), backups: "no-backups".to_owned(), ..DoctorSettings::default() };
        let findings = examine(&settings, &[]).expect("findings");
        let next = findings.into_iter().find(|finding| finding.check == "backups").and_then(|finding| finding.next);
        let dir = std::env::current_dir().expect("a directory").join("no-backups");
        assert!(next.expect("a command").contains(&*dir.to_string_lossy()));
    }
}
