//! A fuzzer generates requests from the OpenAPI description, and checks the responses against it.

use std::process::{Command, Stdio};

use forebay_conformance::{
    peers,
    target::{Target, TargetKind, require},
};

use crate::harness::tests;

tests! {
    Heavy responses_to_a_fuzzer_match_the_schema;
}

/// Leaves out endless streams, and calls that stop the member, change the membership, or raise an alarm.
const INCLUDED_PATHS: &str = "/v3/(kv|lease|maintenance/(status|hash|hashkv|defragment)|cluster/member/list)";
const EXCLUDED_PATHS: &str = "keepalive";
const CHECKS: &str = "not_a_server_error,response_schema_conformance,content_type_conformance,status_code_conformance";

async fn responses_to_a_fuzzer_match_the_schema() -> anyhow::Result<()> {
    let schemathesis = peers::require_tool("schemathesis/bin/schemathesis")?;
    require(&[TargetKind::Server])?;
    let target = Target::start(TargetKind::Server, &[]).await?;
    // schemathesis writes files into its working directory.
    let dir = tempfile::TempDir::with_prefix("conformance-openapi-")?;
    let output = Command::new(schemathesis)
        .current_dir(dir.path())
        .arg("run")
        .arg(format!("{}/openapi.json", target.url()))
        .args(["--url", &target.url(), "--phases", "fuzzing", "--max-examples", "10", "--seed", "1", "--no-color"])
        .args(["--include-path-regex", INCLUDED_PATHS, "--exclude-path-regex", EXCLUDED_PATHS, "--checks", CHECKS])
        .stdin(Stdio::null())
        .output()?;
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    Ok(())
}
