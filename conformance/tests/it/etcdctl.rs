//! etcdctl of every release on every target.

use std::process::Command;

use forebay_conformance::{
    etcdctl::{self, twins},
    peers::{self, Release},
    target::{Target, TargetKind, require},
};

use crate::{for_each_installed, harness::tests};

tests! {
    Heavy etcd_is_like_itself = like_the_reference(TargetKind::Etcd(Release::V3_7));
    Heavy the_server_is_like_etcd = like_the_reference(TargetKind::Server);
    Heavy the_gateway_over_the_server_is_like_etcd = like_the_reference(TargetKind::GatewayOverServer);
    Heavy the_gateway_over_etcd_is_like_etcd = like_the_reference(TargetKind::GatewayOverEtcd(Release::V3_7));
    Heavy forebay_ctl_is_like_etcdctl_3_5 = ctl_is_like_etcdctl("3.5.33");
    Heavy forebay_ctl_is_like_etcdctl_3_6 = ctl_is_like_etcdctl("3.6.14");
    Heavy forebay_ctl_is_like_etcdctl_3_7 = ctl_is_like_etcdctl("3.7");
    Light elect_runs_a_command_only_while_it_leads;
}

async fn like_the_reference(kind: TargetKind) -> anyhow::Result<()> {
    require(&[TargetKind::REFERENCE, kind])?;
    for_each_installed(Release::ALL, async |release| {
        peers::require_tool(&format!("{release}/etcdctl"))?;
        let failures = etcdctl::check(kind, release).await.expect("the script can be run");
        assert!(failures.is_empty(), "etcdctl {release}: {} differences:\n{}", failures.len(), failures.join("\n"));
        Ok(())
    })
    .await
}

async fn ctl_is_like_etcdctl(release: &'static str) -> anyhow::Result<()> {
    require(&[TargetKind::REFERENCE, TargetKind::Server])?;
    peers::require_tool(&format!("{release}/etcdctl"))?;
    let failures = twins::compare(release).await?;
    assert!(failures.is_empty(), "{} differences:\n{}", failures.len(), failures.join("\n"));
    Ok(())
}

async fn elect_runs_a_command_only_while_it_leads() -> anyhow::Result<()> {
    let forebay = peers::forebay()?;
    let target = Target::start(TargetKind::Server, &[]).await?;
    let ctl = |words: &[&str]| {
        let mut command = Command::new(&forebay);
        let output =
            command.arg("ctl").args(words).env("ETCDCTL_ENDPOINTS", target.url()).env("F", &forebay).output()?;
        anyhow::Ok((output.status.code(), String::from_utf8([output.stdout, output.stderr].concat())?))
    };
    let lead = |script: &str| ctl(&["elect", "job", "me", "--", "sh", "-c", script]);
    let candidates = || ctl(&["get", "--prefix", "job/"]).map(|(_, keys)| keys);

    let failed = lead(r#""$F" ctl get --print-value-only "$ETCD_ELECT_KEY"; exit 3"#)?;
    assert_eq!(failed, (Some(3), "me\nError: exit status 3\n".into()));
    assert_eq!(candidates()?, "", "the leader resigns when its command ends");

    let until_term =
        |action: &str| lead(&format!("trap 'echo TERM; exit' TERM; {action}; for n in $(seq 300); do sleep 0.1; done"));
    let deposed = until_term(r#""$F" ctl del "$ETCD_ELECT_KEY" >/dev/null"#)?;
    assert_eq!(deposed, (Some(1), "TERM\nError: elect: leadership lost\n".into()));
    let revoked = until_term(r#""$F" ctl lease revoke "${ETCD_ELECT_KEY#job/}" >/dev/null"#)?;
    assert_eq!(revoked, deposed, "the leadership ends with its lease");
    assert_eq!(until_term("kill $PPID")?, (Some(0), "TERM\n".into()));
    assert_eq!(candidates()?, "", "the leader resigns after a signal");

    assert_eq!(ctl(&["elect", "job", "me", "true"])?.0, Some(128), "a command needs the dashes");
    Ok(())
}
