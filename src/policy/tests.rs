use super::*;

fn run(words: &str) -> Report {
    let words: Vec<String> = words.split(' ').filter(|word| !word.is_empty()).map(str::to_owned).collect();
    super::run(&words)
}

fn file(dir: &tempfile::TempDir, name: &str, text: &str) -> String {
    let path = dir.path().join(name);
    std::fs::write(&path, text).expect("a writable file");
    path.to_str().expect("a UTF-8 path").to_owned()
}

const GOOD: &str = "apiVersion: forebay.dev/v1alpha1
kind: TrafficPolicy
spec:
  flowRules:
    - name: tenants
      matchingPrecedence: 10
      mode: Enforce
      match: {touching: [/a/]}
      priorityLevel: catch-all
      limits: {requests: 200/s}
";

#[test]
fn a_valid_file_passes_and_an_invalid_one_is_reported_with_line_numbers() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let good = file(&dir, "good.yaml", GOOD);
    let report = run(&format!("check {good}"));
    assert_eq!(report.status, 0);
    assert_eq!(
        report.page,
        format!("{good}: good: 2 levels, 1 rules (0 in Shadow mode), 0 quotas, 0 namespaces, 0 warnings\n")
    );
    let wrong = file(&dir, "wrong.yaml", &GOOD.replace("limits:", "limit:"));
    let report = run(&format!("check {wrong}"));
    assert_eq!((report.status, report.page.as_str()), (1, ""));
    assert_eq!(report.problems[0].text, format!("{wrong}:10:7: spec.flowRules[0]: unknown key \"limit\""));
    assert_eq!(report.problems[0].hint.as_deref(), Some("did you mean limits?"));
    let report = run(&format!("check {}/none", dir.path().display()));
    assert_eq!(report.status, 1);
    assert!(report.problems[0].text.ends_with("no such file or directory"), "{:?}", report.problems);
}

#[test]
fn a_request_is_explained() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let good = file(&dir, "good.yaml", GOOD);
    let with_comma = run(&format!("explain {good} --client user=Doe,Jo,ip=10.0.0.1 --rpc Put --key /a/b"));
    assert!(with_comma.page.contains("client    user=Doe,Jo\n"), "{}", with_comma.page);
    assert_eq!(run(&format!("explain {good} --client user=a --client root")).status, 2);
    assert!(run(&format!("explain {good} --client unknown")).page.contains("client    unknown\n"));
    let report = run(&format!("explain {good} --client ip=10.0.0.1,user=alice --rpc Put --key /a/b --bytes=2048"));
    assert_eq!((report.status, report.problems.as_slice()), (0, [].as_slice()));
    for line in
        ["rule      tenants", "client    user=alice", "cost      1 objects, 2048 bytes of load, 3.125 units, 1 seats"]
    {
        assert!(report.page.lines().any(|found| found == line), "{line:?} is not in\n{}", report.page);
    }
    let page = run(&format!("explain {good} --rpc Put --key /a/b")).page;
    assert!(page.contains("seats, assuming that the request has 256 bytes"), "{page}");
    let report = run(&format!("explain {good} --client root --rpc Rnage --keys x"));
    assert_eq!(report.status, 2);
    let texts: Vec<&str> = report.problems.iter().map(|problem| problem.text.as_str()).collect();
    assert_eq!(texts.len(), 3, "{texts:?}");
    assert!(
        run(&format!("explain {good} --rpc Range --prefix --key /a/ --objects 5"))
            .page
            .contains("5 objects, 5120 bytes")
    );
}

#[test]
fn a_single_key_is_not_explained_as_a_list_and_overridden_flags_are_named() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let good = file(&dir, "good.yaml", GOOD);
    let idle = |report: Report| report.problems.into_iter().map(|problem| problem.text).collect::<Vec<_>>();
    let report = run(&format!("explain {good} --key /a/ --objects 5000 --object-bytes 100"));
    assert!(report.page.contains("cost      1 objects, 100 bytes"), "{}", report.page);
    assert_eq!(idle(report), ["warning: --objects has no effect here"]);
    assert!(run(&format!("explain {good} --key /a/ --object-bytes 100")).page.contains("1 objects, 100 bytes"));
    let report = run(&format!("explain {good} --key /a/ --prefix --from-key --range-end z --objects 5000"));
    assert_eq!(idle(report), ["warning: --from-key has no effect here", "warning: --range-end has no effect here"]);
}

#[test]
fn complete_policies_are_printed_for_a_purpose() {
    for words in ["default --for kubernetes", "default --for=kubernetes"] {
        assert_eq!(run(words).page, Policy::kubernetes_text());
    }
    assert_eq!(run("default").page, Policy::builtin_text());
    let report = run("default --for kubernets");
    assert_eq!(report.status, 2);
    assert_eq!(report.problems[0].hint.as_deref(), Some("use --for kubernetes"));
}

#[test]
fn files_are_compared() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let old = file(&dir, "old.yaml", GOOD);
    let new = file(&dir, "new.yaml", &GOOD.replace("200/s", "300/s"));
    assert_eq!(run(&format!("diff {old} {old}")).status, 0);
    let report = run(&format!("diff {old} {new}"));
    assert_eq!(report.status, 1);
    assert_eq!(report.page, "~ spec.flowRules[tenants].limits.requests: 200/s -> 300/s\n");
    assert_eq!(run(&format!("diff {old} {old}.none")).status, 2);
}

#[test]
fn an_unknown_command_suggests_the_nearest_one() {
    assert!(run("chek a").problems[0].hint.as_deref().is_some_and(|hint| hint.contains("policy check")));
    for words in ["", "check", "check a b", "diff a", "explain", "explain --key a", "schema x"] {
        assert_eq!(run(words).status, 2, "{words}");
    }
    assert!(run("schema").page.starts_with('{') && run("default").page.contains("TrafficPolicy"));
    assert!(run("--help").page.contains("Usage: forebay policy"));
}

#[test]
fn a_policy_is_tried_on_a_recording_without_a_gateway() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let strict =
        file(&dir, "strict.yaml", &GOOD.replace("200/s", "1/s").replace("priorityLevel: catch-all", "onLimit: Reject"));
    let line = |second: u64| {
        format!(
            r#"{{"atMicros":{second}000000,"client":"ip=10.0.0.1","rpc":"Put","request":{{"key":"L2EvYg==","value":"MQ=="}},"#
        ) + r#""rule":"forebay-catch-all","bytes":20,"objects":1,"tookMicros":900,"code":"Ok","refused":null}"#
    };
    let lines: Vec<String> = [1, 1, 1, 2, 9].map(line).into();
    let recording = file(&dir, "day.jsonl", &lines.join("\n"));
    let report = run(&format!("try {strict} --recording {recording}"));
    assert_eq!((report.status, report.problems.as_slice()), (0, [].as_slice()));
    let first = report.page.lines().next();
    assert_eq!(first, Some("5 requests in 8 seconds since 00:00:01 UTC: 0 refused now, 2 with this policy"));
    for command in ["try", "apply --dry-run"] {
        let report = run(&format!("{command} {strict} --recording={recording} -o json"));
        let comparison: serde_json::Value = serde_json::from_str(&report.page).expect("JSON");
        let refusal = &comparison["refusals"][0];
        assert_eq!((&refusal["client"], &refusal["by"]), (&"ip=10.0.0.1".into(), &"tenants".into()));
        assert_eq!((&refusal["refusedNow"], &refusal["refusedThen"]), (&0.into(), &2.into()));
    }
    let changes = run(&format!("apply --dry-run {strict} --recording={recording} -o csv")).page;
    let head = "CLIENT,PREFIX,RPC,REQ/s,LOAD/s,RULE NOW,RULE THEN,LEVEL,MODE,EXCEEDS\nip=10.0.0.1,/a/,Put,";
    assert!(changes.starts_with(head) && changes.contains(",forebay-catch-all,tenants,"), "{changes}");
    assert_eq!(run(&format!("try {strict} --recording {recording}.none")).status, 1);
    assert_eq!(run(&format!("try {recording}")).status, 1, "that is no policy");
    for words in ["try", "try --recording x", "apply x", &format!("try {strict} --recording")] {
        assert_eq!(run(words).status, 2, "{words}");
    }
}
