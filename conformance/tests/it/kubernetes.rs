//! A control plane of Kubernetes whose etcd is behind a gateway.

use std::process::Command;

use forebay_conformance::peers::{self, Missing};

use crate::harness::tests;

tests! {
    OwnCore the_policy_for_kubernetes_holds_a_storm_back_and_keeps_the_control_plane_alive;
}

async fn the_policy_for_kubernetes_holds_a_storm_back_and_keeps_the_control_plane_alive() -> anyhow::Result<()> {
    let forebay = peers::forebay()?;
    if peers::tool("kubernetes/kube-controller-manager").is_none() {
        anyhow::bail!(Missing::optional("not installed; run conformance/install-peers.sh control-plane"));
    }
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/kubernetes/policy.sh");
    let output = Command::new("bash").arg(script).env("FOREBAY_BIN", forebay).output().expect("bash runs");
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text);
    assert!(output.status.success() && text.contains("ok: the policy for Kubernetes"), "{text}");
    Ok(())
}
