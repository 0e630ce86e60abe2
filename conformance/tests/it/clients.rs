//! Runs clients in other languages. Each script must print the same for a target as for the reference.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use forebay_conformance::{
    diff::differences,
    peers::{self, Missing, Release},
    target::{Target, TargetKind, require},
};

use crate::{for_each_installed, harness::tests};

tests! {
    Light etcd_is_like_itself = like_the_reference(TargetKind::Etcd(Release::V3_7));
    Light the_server_is_like_etcd = like_the_reference(TargetKind::Server);
    Light the_gateway_over_the_server_is_like_etcd = like_the_reference(TargetKind::GatewayOverServer);
    Light the_gateway_over_etcd_is_like_etcd = like_the_reference(TargetKind::GatewayOverEtcd(Release::V3_7));
}

/// What the script prints for a fresh target.
async fn facts(kind: TargetKind, program: PathBuf, script: &str) -> Vec<String> {
    let target = Target::start(kind, &[]).await.expect("the target starts");
    let mut command = Command::new(program);
    command.arg(peers::scripts().join(script));
    match script.ends_with(".sh") {
        true => command.arg(target.client.to_string()),
        false => command.arg(target.client.ip().to_string()).arg(target.client.port().to_string()),
    };
    let output = tokio::task::spawn_blocking(move || command.output()).await.expect("waiting does not panic");
    let output = output.expect("the script runs");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{script} on {kind} ended with {}:\n{errors}", output.status);
    String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect()
}

async fn like_the_reference(kind: TargetKind) -> anyhow::Result<()> {
    require(&[TargetKind::REFERENCE, kind])?;
    let bash = Path::new("/bin/bash").to_owned();
    let curl =
        std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).any(|dir| dir.join("curl").is_file());
    let bash = curl.then_some(bash).ok_or_else(|| Missing::required(format!("curl is {}", peers::INSTALL)));
    let clients = [(peers::require_tool("python/bin/python"), "smoke.py"), (bash, "smoke.sh")];
    for_each_installed(clients, async |(program, script)| {
        let program = program?;
        let (theirs, ours) =
            tokio::join!(facts(TargetKind::REFERENCE, program.clone(), script), facts(kind, program, script));
        assert!(theirs.len() > 10, "{script} says little: {theirs:?}");
        assert_eq!(theirs.len(), ours.len(), "{script} on {kind} ends early: {ours:?}");
        let (theirs, ours) = (serde_json::json!(theirs), serde_json::json!(ours));
        let found: Vec<String> = differences(&theirs, &ours).iter().map(ToString::to_string).collect();
        assert!(found.is_empty(), "{script} on {kind}, by line:\n{}", found.join("\n"));
        Ok(())
    })
    .await
}
