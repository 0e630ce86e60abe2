use serde_json::Value as Json;

use super::*;
use crate::{Mode, OnLimit};

const FULL: &str = include_str!("../../testdata/full.yaml");

/// A policy file with these lines as its `spec`.
fn spec(lines: &str) -> String {
    format!("apiVersion: forebay.dev/v1alpha1\nkind: TrafficPolicy\nspec:\n{lines}\n")
}

fn errors(text: &str) -> Vec<String> {
    let problems = load(text).expect_err(text);
    assert!(!problems.is_empty());
    let hint = |problem: &Problem| problem.hint.as_ref().map(|hint| format!(" [{hint}]")).unwrap_or_default();
    problems.iter().map(|problem| format!("{problem}{}", hint(problem))).collect()
}

fn warnings(text: &str) -> Vec<String> {
    let loaded = load(text).unwrap_or_else(|problems| panic!("{text}: {problems:?}"));
    loaded.warnings.iter().map(Problem::to_string).collect()
}

#[test]
fn the_policy_of_the_abuse_benchmark_has_no_warnings() {
    assert_eq!(warnings(include_str!("../../testdata/one-client.yaml")), [""; 0]);
}

#[test]
fn a_file_with_every_key_becomes_a_policy() {
    let loaded = load(FULL).unwrap_or_else(|problems| panic!("{problems:#?}"));
    assert!(loaded.warnings.is_empty(), "{:#?}", loaded.warnings);
    let policy = loaded.policy;
    let names: Vec<&str> = policy.rules.iter().map(|rule| rule.name.as_str()).collect();
    assert!(names[..5].iter().all(|name| name.starts_with("forebay-")), "{names:?}");
    assert_eq!(names[5..], ["leases", "cronjob-lists", "health", "default", "forebay-catch-all"]);
    let lists = &policy.rules[6];
    assert_eq!(
        (lists.mode, lists.on_limit, &policy.level(lists.level).name[..]),
        (Mode::Enforce, OnLimit::Paginate, "workload")
    );
    assert_eq!(policy.rules[7].mode, Mode::Shadow, "a rule that does not say so counts only");
    assert_eq!(policy.levels.len(), 5, "catch-all exists without being named");
    assert_eq!(policy.quotas[0].hard.bytes, Some(256 << 20));
}

#[test]
fn the_built_in_policy_is_valid_and_limits_nobody() {
    let loaded = load(Policy::builtin_text()).unwrap_or_else(|problems| panic!("{problems:#?}"));
    assert_eq!(loaded.warnings, []);
    let own = loaded.policy.rules.iter().filter(|rule| !rule.is_ours());
    assert!(own.clone().count() > 0 && own.into_iter().all(|rule| rule.limits.is_empty() && rule.total.is_empty()));
}

#[test]
fn rules_and_quotas_have_the_same_default_mode_and_files_of_the_first_release_keep_theirs() {
    let lines = "  flowRules:\n    - {name: a, matchingPrecedence: 1, match: {}}\n  quotas:\n    - {name: q, prefix: /a/, hard: {objects: 1}}";
    let modes = |text: &str| {
        let policy = load(text).unwrap_or_else(|problems| panic!("{text}: {problems:?}")).policy;
        let rule = policy.rules.iter().find(|rule| rule.name == "a").expect("the rule");
        assert_eq!(policy.level(rule.level).name, "catch-all");
        (rule.mode, policy.quotas[0].mode)
    };
    let first = spec(lines);
    let current = first.replace("v1alpha1", "v1beta1");
    assert_eq!(modes(&first), (Mode::Shadow, Mode::Enforce));
    assert_eq!(modes(&current), (Mode::Shadow, Mode::Shadow));
    assert_eq!(modes(&current.replace("spec:", "spec:\n  mode: Enforce")), (Mode::Enforce, Mode::Enforce));
}

#[test]
fn mistakes_of_all_kinds_are_reported_at_once() {
    let text = spec(
        "  priorityLevels:
    - {name: a, shares: many, share: 3}
  flowRules:
    - {name: one, matchingPrecedence: x, match: {}, priorityLevel: a}
    - {name: two, matchingPrecedence: 2, match: {}, priorityLevel: a, mode: Enforced, limits: {requests: 5}}
    - {name: three, matchingPrecedence: 3, match: {}, priorityLevel: a}
  quotas:
    - {name: q, prefix: /a/, hard: {objects: few}}",
    );
    let found = errors(&text);
    let wanted = [
        "line 5, column 31: spec.priorityLevels[0]: unknown key \"share\"",
        "line 5, column 25: spec.priorityLevels[0].shares: invalid type",
        "line 7, column 39: spec.flowRules[0].matchingPrecedence: invalid type",
        "line 8, column 77: spec.flowRules[1].mode: unknown variant `Enforced`",
        "line 8, column 106: spec.flowRules[1].limits.requests: invalid type",
        "line 11, column 46: spec.quotas[0].hard.objects: ",
    ];
    assert_eq!(found.len(), wanted.len(), "{found:#?}");
    for (found, wanted) in found.iter().zip(wanted) {
        assert!(found.contains(wanted), "wanted {wanted:?}\nfound  {found:?}");
    }
}

#[test]
fn a_value_that_cannot_be_read_hides_no_other_mistake() {
    let text = spec(
        "  flowRules:
    - just text
    - {name: one, matchingPrecedence: x, match: {}, priorityLevel: none}
    - {name: one, matchingPrecedence: y, match: {}}
    - {name: two, matchingPrecedence: 3, match: {}, limits: {concurrency: 0}}",
    );
    let found = errors(&text.replace("TrafficPolicy", "Policy"));
    let wanted = [
        "kind: unknown variant",
        "spec.flowRules[0]: invalid type",
        "spec.flowRules[1].matchingPrecedence: invalid type",
        "spec.flowRules[2].matchingPrecedence: invalid type",
        "line 7, column 8: spec.flowRules[2].name: duplicate name \"one\": entry 2",
        "spec.flowRules[1].priorityLevel: unknown priority level",
        "spec.flowRules[3].limits.concurrency: concurrency of 0",
    ];
    assert_eq!(found.len(), wanted.len(), "{found:#?}");
    for (found, wanted) in found.iter().zip(wanted) {
        assert!(found.contains(wanted), "wanted {wanted:?}\nfound  {found:?}");
    }
}

#[test]
fn a_part_that_cannot_be_read_causes_no_false_reports() {
    let rules = "  flowRules:\n    - {name: r, matchingPrecedence: 1, match: {}, priorityLevel: a}";
    for levels in ["priorityLevels: [{name: [a]}]", "priorityLevels: [a]", "priorityLevels: a", "levels: [{name: a}]"] {
        let found = errors(&spec(&format!("  {levels}\n{rules}")));
        assert_eq!(found.len(), 1, "{found:#?}");
    }
    for lines in ["  admin: [root]", "  identity: [nothing]", "  quotas: [{name: q, prefix: /a/, hard: 5}]"] {
        assert_eq!(errors(&spec(lines)).len(), 1, "{lines}");
    }
}

#[test]
fn limits_that_wider_ranges_or_many_clients_evade_cause_warnings() {
    let text = spec(
        "  flowRules:
    - {name: a, matchingPrecedence: 1, match: {keys: [/jobs/], rpcs: [Range]}, limits: {requests: 1/s}}
    - {name: b, matchingPrecedence: 2, match: {rpcs: [Range]}, priorityLevel: exempt}
    - {name: c, matchingPrecedence: 3, match: {touching: [/jobs/], rpcs: [Put]}, limits: {requests: 1/s}}",
    );
    let found = warnings(&text);
    assert_eq!(found.len(), 2, "{found:#?}");
    assert!(found[0].contains("spec.flowRules[0].match.keys: a request for a wider range"), "{found:?}");
    assert!(found[1].contains("spec.flowRules[1].priorityLevel: any client can send"), "{found:?}");
}

#[test]
fn the_policy_for_kubernetes_is_valid_and_never_limits_what_keeps_the_cluster_alive() {
    let loaded = load(Policy::kubernetes_text()).unwrap_or_else(|problems| panic!("{problems:#?}"));
    assert_eq!(loaded.warnings, []);
    let limited = |name: &str| {
        let rule = loaded.policy.rules.iter().find(|rule| rule.name == name).unwrap_or_else(|| panic!("rule {name}"));
        assert_eq!(rule.mode, Mode::Enforce, "{name}");
        !rule.limits.is_empty() || !rule.total.is_empty()
    };
    assert_eq!(
        ["heartbeats", "api-server", "events", "long-lists", "other-lists", "others"].map(limited),
        [false, false, true, true, true, true]
    );
}

#[test]
fn the_policy_for_kubernetes_limits_long_lists_of_nodes_except_for_api_servers() {
    use crate::{Client, Cost, ExpectedObjects, Request, Rpc, prefix};
    let policy = load(Policy::kubernetes_text()).expect("a valid file").policy;
    for (client, keys, objects, rule) in [
        ("CN=backup", "/registry/minions/", 100_000, "other-lists"),
        ("CN=backup", "/registry/leases/", 100_000, "other-lists"),
        ("CN=backup", "/registry/leases/", 10, "heartbeats"),
        ("CN=kube-apiserver", "/registry/minions/", 100_000, "heartbeat-lists"),
        ("CN=kube-apiserver", "/registry/minions/", 10, "heartbeats"),
        ("CN=kube-apiserver", "/registry/pods/", 100_000, "long-lists"),
    ] {
        let (client, keys) = (Client::default().with(client).expect("a client"), [prefix::range(keys.as_bytes())]);
        let request = Request { keys: &keys, ..Request::new(&client, Rpc::Range) };
        let cost = Cost::predict(&request, Some(ExpectedObjects { objects, object_bytes: 1_000 }));
        assert_eq!(policy.rule(policy.classify(&request, &cost).rule).name, rule);
    }
}

#[test]
fn the_policy_for_kubernetes_limits_txns_of_other_clients_that_touch_events() {
    use crate::{Client, Cost, Request, Rpc, prefix};
    let policy = load(Policy::kubernetes_text()).expect("a valid file").policy;
    let keys = [prefix::range(b"/registry/")];
    for (client, rule) in [("CN=backup", "others"), ("CN=kube-apiserver", "events")] {
        let client = Client::default().with(client).expect("a client");
        let request = Request { keys: &keys, ..Request::new(&client, Rpc::Txn) };
        assert_eq!(policy.rule(policy.classify(&request, &Cost::predict(&request, None)).rule).name, rule);
    }
}

/// The schema must have every key that the types write, and the full file must contain every key of the schema.
#[test]
fn the_schema_and_the_types_have_the_same_keys() {
    fn compare(schema: &Json, root: &Json, value: &Json, path: &str) {
        let schema = match schema.get("$ref").and_then(Json::as_str) {
            Some(reference) => root.pointer(&reference[1..]).expect("a definition"),
            None => schema,
        };
        if let (Some(properties), Some(object)) =
            (schema.get("properties").and_then(Json::as_object), value.as_object())
        {
            assert_eq!(schema["additionalProperties"], false, "{path}");
            for (key, value) in object {
                compare(&properties[key], root, value, &format!("{path}.{key}"));
            }
        }
        if let Some(elements) = value.as_array() {
            elements.iter().for_each(|element| compare(&schema["items"], root, element, path));
        }
    }
    fn keys(value: &Json, into: &mut std::collections::BTreeSet<String>) {
        match value {
            Json::Object(object) => object.iter().for_each(|(key, value)| {
                into.insert(key.clone());
                keys(value, into);
            }),
            Json::Array(elements) => elements.iter().for_each(|element| keys(element, into)),
            _ => {}
        }
    }
    fn properties(schema: &Json, into: &mut std::collections::BTreeSet<String>) {
        if let Some(object) = schema.as_object() {
            if let Some(own) = object.get("properties").and_then(Json::as_object) {
                into.extend(own.keys().cloned());
            }
            object.values().for_each(|value| properties(value, into));
        }
    }
    let root: Json = serde_json::from_str(SCHEMA).expect("the schema is JSON");
    let document = serde_json::to_value(load(FULL).expect("a valid file").document).expect("JSON");
    compare(&root, &root, &document, "");
    let (mut written, mut known) = Default::default();
    keys(&document, &mut written);
    properties(&root, &mut known);
    assert_eq!(written, known);
    let again = yaml_serde::to_string(&load(FULL).expect("a valid file").document).expect("YAML");
    assert_eq!(load(&again).expect("what was written can be read").document, load(FULL).expect("valid").document);
}

#[test]
fn every_unknown_key_is_reported_with_position_and_suggestion() {
    let text = spec(
        "  flowrules: []\n  priorityLevels:\n    - {name: a, share: 3}\n    - name: b\n      queuelength: 4\n  xyzzy: 1",
    );
    assert_eq!(
        errors(&text),
        [
            "line 4, column 3: spec: unknown key \"flowrules\" [did you mean flowRules?]",
            "line 6, column 17: spec.priorityLevels[0]: unknown key \"share\" [did you mean shares?]",
            "line 8, column 7: spec.priorityLevels[1]: unknown key \"queuelength\" [did you mean queueLength?]",
            "line 9, column 3: spec: unknown key \"xyzzy\" [valid keys: admin, builtInRates, flowRules, identity, \
             mode, namespaces, priorityLevels, quotas, trustedPeers]",
        ]
    );
}

#[test]
fn invalid_values_are_reported_with_their_position() {
    let rule = |line: &str| {
        spec(&format!(
            "  flowRules:\n    - name: a\n      matchingPrecedence: 1\n      match: {{}}\n      priorityLevel: exempt\n      {line}"
        ))
    };
    for (text, part) in [
        ("a: [", "line"),
        ("apiVersion: forebay.dev/v2\nkind: TrafficPolicy\nspec: {}", "line 1, column 13"),
        ("apiVersion: forebay.dev/v1alpha1\nspec: {}", "missing field `kind`"),
        (&rule("limits: {requests: 5}"), "line 9, column 26"),
        (&rule("limits: {requests: 0/s}"), "must be above 0"),
        (&rule("limits: {load: fast}"), "invalid rate"),
        (&rule("mode: Enforced"), "unknown variant `Enforced`"),
        (&rule("distinguishBy: [prefix/0]"), "invalid flow distinguisher"),
        (&rule("total: {burst: -1}"), "expected a quantity"),
        (&rule("name: b"), "duplicate"),
        (&spec("  identity: [tlscommonname]"), "did you mean tlsCommonName?"),
        (&spec("  admin: [root]"), "expected *, or one of"),
        ("", "line"),
        ("- 1", "line"),
    ] {
        let errors = errors(text);
        assert!(errors[0].contains(part), "{text}\n{errors:?}");
    }
}

#[test]
fn the_digest_follows_the_content_and_not_the_layout() {
    let digest = |text: &str| load(&spec(text)).expect("valid").policy.digest;
    let first = digest("  builtInRates: {logins: 30/s}");
    assert_eq!(first, digest("  # For the fleet.\n  builtInRates:\n    logins: '30/s'\n"));
    assert_ne!(first, digest("  builtInRates: {logins: 31/s}"));

    let quotas = |version: &str, mode: &str, names: [&str; 2]| {
        let quotas = names.map(|name| format!("{{name: {name}, prefix: /{name}/, hard: {{objects: 1}}}}")).join(", ");
        let text =
            format!("apiVersion: forebay.dev/{version}\nkind: TrafficPolicy\nspec: {{{mode}quotas: [{quotas}]}}");
        load(&text).expect("valid").policy
    };
    let enforced = quotas("v1alpha1", "", ["a", "b"]);
    assert_eq!(enforced.digest, quotas("v1beta1", "mode: Enforce, ", ["b", "a"]).digest);
    assert_ne!(enforced.digest, quotas("v1beta1", "", ["a", "b"]).digest);
    assert_ne!(enforced.digest, enforced.clone().shadowed().digest);
}

#[test]
fn namespaces_that_are_removed_or_get_another_prefix_have_moved() {
    let policy = |list: &[(&str, &str)]| {
        let entry = |(name, prefix): &(_, _)| format!("{{name: {name}, subjects: [CN={name}], prefix: {prefix}}}");
        let entries: Vec<String> = list.iter().map(entry).collect();
        load(&spec(&format!("  namespaces: [{}]", entries.join(", ")))).expect("valid").policy
    };
    let old = policy(&[("a", "/a/"), ("b", "/b/"), ("c", "/c/")]);
    assert_eq!(old.namespaces_moved_by(&policy(&[("d", "/d/"), ("b", "/x/"), ("a", "/a/")])), ["b", "c"]);
}

#[test]
fn a_built_in_rate_cannot_be_lowered() {
    assert!(load(&spec("  builtInRates: {logins: 1200/m, locks: 1k/s}")).is_ok());
    let found = errors(&spec("  builtInRates: {logins: 1199/m, locks: 999/s}"));
    let wanted = ["logins: the rate must be at least its default, 20/s", "locks: the rate must be at least its"];
    assert!(found.len() == 2 && found.iter().zip(wanted).all(|(found, wanted)| found.contains(wanted)), "{found:?}");
}

#[test]
fn contradictions_and_starvation_are_refused_with_their_line() {
    let text = spec(
        "  identity: []
  admin: ['*']
  priorityLevels:
    - {name: Work, shares: 0}
    - {name: open, exempt: true, queues: 4}
    - {name: exempt, shares: 5}
    - {name: narrow, queues: 2, handSize: 3}
    - {name: open, codel: {target: 100ms, interval: 10ms}}
  flowRules:
    - {name: forebay-x, matchingPrecedence: 5, match: {}, priorityLevel: narow}
    - name: b
      matchingPrecedence: 5
      match: {rpcs: [LeaseKeepAlive], minObjects: 5}
      priorityLevel: narrow
      limits:
        concurrency: 0
        burst: 5
  quotas:
    - {name: q, prefix: /a/b/, per: segment(3), hard: {}, allowWhenExceeded: [UpdateNotLarger]}
    - {name: r, prefix: /c/, hard: {bytes: 10, objectBytes: 11, uncompactedBytes: 9}}
    - {name: s, prefix: /c/, hard: {objects: 1}}
  namespaces:
    - {name: n, subjects: [], prefix: ''}",
    );
    let found = errors(&text);
    let wanted = [
        "line 4, column 3: spec.identity: the list of identity sources is empty",
        "line 5, column 11: spec.admin[0]: anybody can claim to be *",
        "line 11, column 8: spec.priorityLevels[4].name: duplicate name \"open\": entry 2 already uses it",
        "spec.priorityLevels[0].name: invalid name \"Work\"",
        "spec.priorityLevels[0].shares: shares of 0 gives the level no seats",
        "spec.priorityLevels[1].queues: requests of an exempt level never wait",
        "spec.priorityLevels[2]: the level \"exempt\" must be exempt",
        "spec.priorityLevels[3].handSize: handSize must not exceed queues (2)",
        "spec.priorityLevels[4].codel.interval: interval must not be shorter than target",
        "spec.flowRules[0].name: names that begin with \"forebay-\"",
        "spec.flowRules[0].priorityLevel: unknown priority level \"narow\" [did you mean narrow?]",
        "spec.flowRules[1].match.rpcs[0]: LeaseKeepAlive is handled by a built-in rule",
        "spec.flowRules[1].match.minObjects: none of the rule's methods returns objects",
        "line 19, column 9: spec.flowRules[1].limits.concurrency: concurrency of 0 would block every request",
        "spec.flowRules[1].limits.burst: burst needs a rate, but requests is not set",
        "spec.flowRules[1].matchingPrecedence: rule \"forebay-x\" has the same",
        "spec.quotas[0].per: the prefix has 3 slashes",
        "spec.quotas[0].hard: the quota sets no limit",
        "spec.quotas[0].allowWhenExceeded: Delete and LeaseRevoke must be allowed",
        "spec.quotas[1].hard.objectBytes: objectBytes must not exceed bytes (10)",
        "spec.quotas[1].hard.uncompactedBytes: uncompactedBytes must be at least bytes",
        "spec.quotas[2].prefix: quota \"r\" already covers the same keys",
        "spec.namespaces[0].prefix: the prefix is empty, so the namespace restricts nothing",
        "spec.namespaces[0].subjects: the namespace has no subjects",
    ];
    assert_eq!(found.len(), wanted.len(), "{found:#?}");
    for (found, wanted) in found.iter().zip(wanted) {
        assert!(found.contains(wanted), "wanted {wanted:?}\nfound  {found:?}");
    }
}

#[test]
fn a_condition_whose_last_entry_is_commented_out_causes_a_warning() {
    for (condition, path) in [
        ("\n        subjects:\n        # - agent=batch*", "line 8, column 9: spec.flowRules[0].match.subjects"),
        (" {rpcs: [Put], touching: []}", "spec.flowRules[0].match.touching"),
        ("\n        # rpcs: [Put]", "spec.flowRules[0].match"),
    ] {
        let rule = format!("  flowRules:\n    - name: a\n      matchingPrecedence: 5\n      match:{condition}");
        let (found, wanted) = (warnings(&spec(&rule)), format!("{path}: this condition is empty"));
        assert!(found.iter().any(|warning| warning.contains(&wanted)), "{found:?}");
    }
}

#[test]
fn likely_mistakes_cause_warnings() {
    let text = spec(
        "  identity: [userAgent, peerIP]
  priorityLevels:
    - {name: unused}
    - {name: slow, maxWait: 10s}
  flowRules:
    - {name: all, matchingPrecedence: 10, mode: Enforce, match: {rpcs: [Range, Put]}, priorityLevel: slow}
    - {name: late, matchingPrecedence: 20, match: {rpcs: [Put], keys: [/a/]}, priorityLevel: slow}
    - name: wide
      matchingPrecedence: 5
      match: {rpcs: [Txn]}
      priorityLevel: slow
      limits: {requests: 100/s}
      total: {requests: 50/s}
      onLimit: Paginate
  quotas:
    - {name: outer, prefix: /a/, hard: {objects: 10}}
    - {name: inner, prefix: /a/b, hard: {objects: 20, objectBytes: 2MiB}}",
    );
    let found = warnings(&text);
    let wanted = [
        "line 4, column 14: spec.identity[0]: a client can evade its limits by changing its user agent",
        "spec.priorityLevels[0]: no rule sends requests to level \"unused\"",
        "spec.priorityLevels[1].maxWait: etcd clients time out after 5s",
        "line 10, column 7: spec.flowRules[1]: never reached: rule \"all\"",
        "spec.flowRules[2].limits.requests: this limit is never reached: total.requests",
        "spec.flowRules[2].onLimit: Paginate has no effect",
        "spec.quotas[1].prefix: the quota also covers keys like /a/bx",
        "spec.quotas[1].hard.objectBytes: this limit is never reached: it exceeds etcd's default request size",
        "spec.quotas[1].hard.objects: this limit is never reached: the enclosing quota \"outer\"",
    ];
    assert_eq!(found.len(), wanted.len(), "{found:#?}");
    for (found, wanted) in found.iter().zip(wanted) {
        assert!(found.contains(wanted), "wanted {wanted:?}\nfound  {found:?}");
    }
}

#[test]
fn a_wildcard_or_typographic_quotes_in_a_prefix_cause_warnings() {
    let found = warnings(&spec("  flowRules: [{name: a, matchingPrecedence: 5, match: {touching: [/a/*, “/b/”]}}]"));
    assert!(found.len() == 2 && found[0].contains("no wildcard") && found[1].contains("typographic"), "{found:#?}");
}

#[test]
fn quotas_and_namespaces_get_the_warnings_about_prefixes_too() {
    for list in ["quotas: [{hard: {objects: 1}", "namespaces: [{subjects: [ip=10.0.0.1]"] {
        let hints = |prefix: &str| -> Vec<_> {
            let loaded = load(&spec(&format!("  {list}, name: a, prefix: {prefix}}}]"))).expect(prefix);
            loaded.warnings.into_iter().filter_map(|warning| warning.hint).collect()
        };
        for (prefix, hint) in [
            ("/teams/*/", "end the prefix before it"),
            ("/teams/*", "end the prefix before it"),
            ("“/teams/”", "use \" or '"),
            (r"/gr\xc3\xbcn/", r#"write "/grün/""#),
            (r#""/gr\xc3\xbcn/""#, r#"write "/grün/""#),
            (r"/a\xff/", "end the prefix before it"),
        ] {
            assert_eq!(hints(prefix), [hint], "{list}: {prefix}");
        }
        for prefix in ["/grün/", "/日本/", r"/dos\xyz/", r#""/a\x01/""#] {
            assert_eq!(hints(prefix), [""; 0], "{list}: {prefix}");
        }
    }
}

#[test]
fn separators_at_the_end_of_a_file_are_ignored() {
    for end in ["---", "---\r\n\r\n# Source: empty.yaml\r\n--- \r\n", "---\n#\u{a0}\n"] {
        assert_eq!(load(&format!("---\n{FULL}{end}")).expect(end).document, load(FULL).expect("it is valid").document);
    }
}

#[test]
fn mistakes_in_the_yaml_are_reported_at_their_line() {
    let quota = "  quotas:\n  - name: a\n    prefix: name\n    hard: {objects: 1}";
    for (line, wanted) in [
        ("    name: b", "line 8, column 5: spec.quotas[0]: duplicate entry with key \"name\""),
        ("    mode: \u{1b}", "line 8, column 11: control characters are not allowed"),
        ("---\nkind: Other", "line 8, column 1: a second document begins here, but a file has one policy"),
        (
            "    mode: true",
            "line 8, column 11: spec.quotas[0].mode: invalid type: boolean `true`, expected Shadow or Enforce",
        ),
    ] {
        assert_eq!(errors(&spec(&format!("{quota}\n{line}"))), [wanted]);
    }
    let found = errors(&spec(quota).replace("TrafficPolicy", ""));
    assert!(found[0].ends_with("expected TrafficPolicy"), "{found:?}");
}

#[test]
fn mistakes_in_the_names_of_proxied_clients_cause_warnings() {
    let found = warnings(&spec(
        "  identity: [peerIP, 'metadata:x-forwarded-for', userAgent]
  trustedPeers: [10.0.0.5]
  admin: ['ip=2001:db8::', 'metadata=2001:db8::', 'metadata=2001:db8::/64', 'ip=2001:db8::/64', 'ip=::1',
    'metadata=10.0.0.0/33', 'metadata=a/b']",
    ));
    let wanted = [
        "identity[1]: this source is never used",
        "admin[0]: ip=2001:db8:: matches only",
        "admin[1]: meta",
        "10.0.0.0/33 is no valid network",
    ];
    assert_eq!(found.len(), wanted.len(), "{found:#?}");
    assert!(found.iter().zip(wanted).all(|(found, wanted)| found.contains(wanted)), "{found:#?}");
}

#[test]
fn subjects_and_limits_that_never_apply_cause_warnings() {
    let text = spec(
        "  admin: [CN=*.example.com, listener=admin]
  flowRules:
    - name: a
      matchingPrecedence: 1
      match: {subjects: [listener=public, user=a-*], rpcs: [Put]}
      limits: {watches: 1, streams: 1, txnObjects: 1, objects: 1}
    - {name: b, matchingPrecedence: 2, match: {touching: [/a/]}, total: {watches: 1, streams: 1}}
    - {name: w, matchingPrecedence: 3, match: {rpcs: [Watch]}, scope: Cluster, limits: {concurrency: 1}}
    - {name: l, matchingPrecedence: 4, match: {rpcs: [Lock], touching: [/locks/]}, limits: {concurrency: 1}}
  namespaces:
    - {name: c, subjects: [metadata=alice], prefix: /c/}",
    );
    let found = warnings(&text);
    let wanted = [
        "spec.admin[0]: CN=*.example.com matches only names that contain a literal *",
        "spec.flowRules[0].match.subjects[0]: listener=public matches no client",
        "spec.flowRules[0].limits.watches: this limit has no effect",
        "spec.flowRules[0].limits.txnObjects: this limit has no effect",
        "spec.flowRules[0].limits.objects: this limit has no effect",
        "spec.flowRules[0].limits.streams: this limit has no effect: none of",
        "spec.flowRules[1].total.streams: this limit has no effect: a stream has no keys",
        "spec.flowRules[2].limits.concurrency: this limit has no effect",
        "spec.flowRules[2].scope: Cluster has no effect",
        "spec.namespaces[0].subjects[0]: metadata=alice matches no client",
    ];
    assert_eq!(found.len(), wanted.len(), "{found:#?}");
    for (found, wanted) in found.iter().zip(wanted) {
        assert!(found.contains(wanted), "wanted {wanted:?}\nfound  {found:?}");
    }
    assert_eq!(warnings(&format!("{text}  trustedPeers: [10.0.0.1]\n")).len(), wanted.len() - 1);
}

#[test]
fn a_namespace_by_address_warns_about_clients_behind_a_proxy() {
    for (peers, subjects, expected) in [
        ("10.0.0.1", "ip=10.9.0.0/24", 1),
        ("10.0.0.1", "ip=10.9.0.0/24, metadata=10.9.0.*", 0),
        ("", "ip=10.9.0.0/24", 0),
    ] {
        let spec =
            format!("{{trustedPeers: [{peers}], namespaces: [{{name: a, subjects: [{subjects}], prefix: /a/}}]}}");
        let found = warnings(&format!("apiVersion: forebay.dev/v1beta1\nkind: TrafficPolicy\nspec: {spec}"));
        assert_eq!(found.iter().filter(|text| text.contains("may see all keys")).count(), expected, "{spec}");
    }
}

#[test]
fn namespaces_that_hide_or_contain_each_other_cause_warnings() {
    for ((first, prefix), second, wanted) in [
        (("user=a", "/team1"), "user=b", Some("can read and delete the keys of namespace \"second\"")),
        (("user=a", "/"), "user=b", None),
        (("user=team*", "/a/"), "user=team-b", Some("never reached: namespace \"first\"")),
        (("'*'", "/a/"), "ip=10.0.0.0/8", Some("never reached")),
        (("user=team", "/a/"), "user=team-b", None),
        (("user=team-b", "/a/"), "user=team*", None),
        (("user=team*", "/a/"), "user=team-b, CN=b", None),
    ] {
        let first = format!("{{name: first, subjects: [{first}], prefix: {prefix}}}");
        let spec = format!("{{namespaces: [{first}, {{name: second, subjects: [{second}], prefix: /team10}}]}}");
        let found = warnings(&format!("apiVersion: forebay.dev/v1beta1\nkind: TrafficPolicy\nspec: {spec}"));
        assert_eq!(found.len(), usize::from(wanted.is_some()), "{spec}: {found:?}");
        assert!(wanted.is_none_or(|wanted| found[0].contains(wanted)), "{spec}: {found:?}");
    }
}

#[test]
fn a_rule_whose_prefixes_lack_the_namespace_of_its_clients_causes_a_warning() {
    let first = "{name: b, subjects: [CN=b], prefix: /b/}";
    for (subjects, prefix, expected) in
        [("user=a", "/jobs/", 1), ("user=a", "/a/jobs/", 0), ("user=a", "/b/jobs/", 0), ("user=a, user=b", "/jobs/", 0)]
    {
        let rule =
            format!("{{name: r, matchingPrecedence: 1, match: {{subjects: [{subjects}], touching: [{prefix}]}}}}");
        let spec =
            format!("{{flowRules: [{rule}], namespaces: [{first}, {{name: a, subjects: [user=a], prefix: /a/}}]}}");
        let found = warnings(&format!("apiVersion: forebay.dev/v1beta1\nkind: TrafficPolicy\nspec: {spec}"));
        assert_eq!(found.iter().filter(|text| text.contains("use no key under")).count(), expected, "{spec}");
    }
}

#[test]
fn limits_that_some_of_their_requests_escape_cause_warnings() {
    for (matches, limits, wanted) in [
        ("rpcs: [Range]", "objects: 9", &["evades this limit with RangeStream"][..]),
        ("rpcs: [Range, RangeStream]", "objects: 9", &[]),
        ("rpcs: [Watch], touching: [/a/]", "load: 1MiB/s", &["does not cover the history"]),
        ("rpcs: [Watch]", "load: 1MiB/s", &[]),
        ("rpcs: [Lock, Unlock]", "requests: 1/s", &["do not apply to Unlock"]),
    ] {
        let rule = format!("{{name: r, matchingPrecedence: 1, match: {{{matches}}}, limits: {{{limits}}}}}");
        let found = warnings(&spec(&format!("  flowRules:\n    - {rule}")));
        let are_wanted = found.iter().zip(wanted).all(|(found, wanted)| found.contains(wanted));
        assert!(found.len() == wanted.len() && are_wanted, "{rule}: {found:?}");
    }
}

#[test]
fn plain_numbers_as_names_and_tabs_in_a_continued_list_are_read_as_in_the_first_release() {
    let lines = "  identity: [authUser,\n\t\tpeerIP]\n  quotas:\n    - {name: 1.10, prefix: 2024, hard: {objects: 1}}";
    let policy = load(&spec(lines)).unwrap_or_else(|problems| panic!("{problems:#?}")).policy;
    assert_eq!((policy.quotas[0].name.as_str(), &policy.quotas[0].prefix[..]), ("1.10", &b"2024"[..]));
    assert_eq!(policy.identity.len(), 2);
}

#[test]
fn a_prefix_that_was_left_empty_is_an_error() {
    for lines in [
        "  quotas:\n    - {name: q, prefix: , hard: {objects: 1}}",
        "  namespaces:\n    - {name: n, subjects: [CN=a], prefix: ~}",
        "  flowRules:\n    - name: r\n      matchingPrecedence: 1\n      match:\n        keys:\n          - # /b/",
    ] {
        assert!(errors(&spec(lines))[0].contains("expected a string"), "{lines}");
    }
}

#[test]
fn a_file_that_is_too_large_is_not_read() {
    let text = spec(&format!("  admin: [CN={}]", "a".repeat(FILE_BYTES_MAX)));
    assert!(errors(&text)[0].contains("the file has more than"));
    let rules = "    - {name: a, matchingPrecedence: 1, match: {}, priorityLevel: exempt}\n".repeat(1_001);
    assert_eq!(errors(&spec(&format!("  flowRules:\n{rules}"))).len(), 1);
}

#[test]
fn an_identity_from_a_field_with_credentials_gets_a_warning() {
    for (key, warnings) in [("authorization", 1), ("token", 1), ("x-tenant", 0)] {
        let text = spec(&format!("  identity: ['metadata:{key}', peerIP]\n  trustedPeers: [10.0.0.0/8]"));
        let found = load(&text).expect("valid").warnings;
        assert_eq!(found.iter().filter(|warning| warning.text.contains("credentials")).count(), warnings, "{key}");
    }
}
