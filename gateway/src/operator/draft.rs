//! Drafts a rule that limits one client, prefix and method: `/forebay/v1/draft`.
//!
//! The draft is checked like a policy file before it is shown. It matches nothing but the traffic in question, and only
//! counts until the operator enforces it. Traffic that the active policy protects gets no draft, because the draft
//! would come before the protecting rule.

use std::collections::{BTreeSet, HashSet};

use forebay_policies::{
    Client, ClientName, Cost, ExpectedObjects, Limits, Mode, OnLimit, Policy, Request, Rpc, Rule, Scope, Subject, Work,
    builtin::CATCH_ALL, file, is_ipv6_host_name, prefix, units::Rate,
};
use forebay_proto::KeyRange;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{admission::AdmissionState, clock::now, reporting::WINDOW};

/// Traffic as the accounting knows it, without the refused requests.
struct Traffic {
    client: String,
    /// The recorded clients that a rule for that name would match. Other rules may match their other attributes.
    recorded: HashSet<Client>,
    prefix: Vec<u8>,
    rpc: Rpc,
    requests_per_second: f64,
    objects: u64,
    bytes: u64,
}

impl Traffic {
    /// The clients that a draft would affect. Without recorded ones, only the name is known.
    fn clients(&self, policy: &Policy) -> Result<Vec<Client>, String> {
        // Built-in rules come before a draft, so the calls of an admin at the same address are no obstacle.
        let is_exempt = |client: &Client| protecting_rule(self, client, policy).is_some_and(Rule::is_ours);
        let (exempt, others): (Vec<Client>, Vec<Client>) = self.recorded.iter().cloned().partition(is_exempt);
        let named = vec![Client::default().with(&self.client)?];
        Ok([others, exempt].into_iter().find(|clients| !clients.is_empty()).unwrap_or(named))
    }
}

/// A row of `/forebay/v1/top`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct DraftQuery {
    client: String,
    prefix: String,
    rpc: String,
}

impl AdmissionState {
    /// Drafts a rule for the traffic of a row.
    pub(crate) fn draft(&self, DraftQuery { client, prefix, rpc }: DraftQuery) -> Result<Value, String> {
        let policy = &self.active_policy.load_full().policy;
        let pattern = subject(&client).and_then(|text| text.parse::<Subject>()).ok();
        let is_matched = |known: &Client| pattern.as_ref().is_some_and(|pattern| pattern.matches(known));
        let recorded = self.reporter.recorder.clients(now(), is_matched);
        let traffic = {
            let accounting = self.reporter.accounting.lock();
            let row = accounting.rows().iter().find(|row| {
                row.client == client && row.rpc.name() == rpc && row.prefix.escape_ascii().to_string() == prefix
            });
            let row = row.ok_or("this client is gone from the list")?;
            if row.rpc.work() == Work::Stream && row.last.requests == 0 {
                return Err("this is the data of streams that are open, and a rule limits only new ones".to_owned());
            }
            let served = row.last.requests.saturating_sub(row.last.refused);
            let requests = served.max(1);
            Traffic {
                client,
                recorded,
                prefix: row.prefix.clone(),
                rpc: row.rpc,
                requests_per_second: served as f64 / WINDOW.as_secs_f64(),
                objects: row.last.objects / requests,
                bytes: row.last.bytes / requests,
            }
        };
        draft(&traffic, policy)
    }
}

/// Returns the rule as an entry of `flowRules`, and a complete file with it.
fn draft(traffic: &Traffic, policy: &Policy) -> Result<Value, String> {
    let subject = subject(&traffic.client)?;
    let prefix = std::str::from_utf8(&traffic.prefix)
        .map_err(|_| "a policy file cannot have this prefix, because it is not UTF-8")?;
    if prefix.is_empty() && traffic.rpc.names_keys() {
        let rpc = traffic.rpc.name();
        return Err(format!("these requests have no common prefix, so a rule would limit every {rpc} of this client"));
    }
    if let Some(rule) = traffic.clients(policy)?.iter().find_map(|client| protecting_rule(traffic, client, policy)) {
        return Err(format!(
            "rule {} protects this traffic or a part of it from limits; limiting it could stop heartbeats, elections or \
             other vital requests",
            rule.name
        ));
    }
    // Texts of JSON are texts of YAML too.
    let quoted = |text: &str| Value::from(text).to_string();
    // `keys` keeps the rule from matching requests for wider ranges. `touching` says that this is intended.
    let keys = match prefix {
        "" => String::new(),
        prefix => format!(", keys: [{0}], touching: [{0}]", quoted(prefix)),
    };
    let name = free_name(&format!("limit-{}", traffic.rpc.name().to_lowercase()), policy);
    let present = present_rule(traffic, policy)?;
    let level = policy.level(present.level).name.as_str();
    // A limit of objects for Range alone could be evaded.
    let limits_objects = present.limits.objects.is_some() || present.total.objects.is_some();
    let rpcs = if traffic.rpc == Rpc::Range && limits_objects { "Range, RangeStream" } else { traffic.rpc.name() };
    let rule = format!(
        "    - name: {name}\n      matchingPrecedence: {}\n      mode: Shadow\n      \
         match: {{subjects: [{}], rpcs: [{rpcs}]{keys}}}\n      priorityLevel: {level}\n{}",
        first_precedence(policy),
        quoted(&subject),
        limit_lines(traffic, present),
    );
    let whole = file_with(&rule, level, policy);
    match file::load(&whole) {
        Ok(loaded) => match loaded.warnings.iter().find(|warning| warning.path.starts_with("spec.flowRules")) {
            None => Ok(json!({"rule": rule, "file": whole})),
            Some(problem) => Err(format!("no rule can limit this traffic alone: {}", problem.text)),
        },
        Err(problems) => {
            let reason = problems.first().map_or("", |problem| problem.text.as_str());
            Err(format!("no rule can limit this traffic: {reason}"))
        }
    }
}

/// Returns a complete file with the rule. Any file replaces the built-in policy, so it repeats that one if it is
/// active.
fn file_with(rule: &str, level: &str, active: &Policy) -> String {
    // Without the trusted proxies, no client would have a name in metadata.
    let proxies = match &active.trusted_peers[..] {
        [] => String::new(),
        peers => format!("  identity: {}\n  trustedPeers: {}\n", json!(active.identity), json!(peers)),
    };
    let levels_and_rules = match (builtin_levels_and_rules(active), level) {
        (Some(text), _) => text,
        (None, CATCH_ALL) => "  flowRules:\n".to_owned(),
        (None, level) => format!("  priorityLevels:\n    - {{name: {level}}}\n  flowRules:\n"),
    };
    let head = "apiVersion: forebay.dev/v1beta1\nkind: TrafficPolicy\nmetadata: {name: mine}\nspec:\n";
    format!("{head}{proxies}{levels_and_rules}{rule}")
}

/// Returns the levels and rules of the built-in policy as text, if they are active.
fn builtin_levels_and_rules(active: &Policy) -> Option<String> {
    let of_flag = active.prefix_of_flag();
    let namespace = String::from_utf8_lossy(of_flag.unwrap_or_default());
    let text = Policy::builtin_text();
    let mut text = text[text.find("  priorityLevels:")?..].to_owned();
    if of_flag.is_some() {
        for keys in Policy::builtin().rules.iter().map(|rule| &rule.matches.keys).filter(|keys| !keys.is_empty()) {
            let prefixed: Vec<_> = keys.iter().map(|key| format!("{namespace}{key}")).collect();
            text = text.replace(&format!("[{}]", keys.join(", ")), &json!(prefixed).to_string());
        }
    }
    (active.rules == Policy::builtin_in(&namespace).rules).then_some(text)
}

/// Returns the draft's lines about limits: half of the rate, and the other limits of the present rule. Those would end
/// otherwise, because only the first enforced rule applies.
fn limit_lines(traffic: &Traffic, present: &Rule) -> String {
    let rpc = traffic.rpc;
    // The history that a watch reads counts under the rule of its stream, which has no keys.
    let has_load = rpc != Rpc::Watch || traffic.prefix.is_empty();
    let applicable = |limits: &Limits| Limits {
        watches: limits.watches.filter(|_| rpc == Rpc::Watch),
        concurrency: limits.concurrency.filter(|_| rpc.work() != Work::Stream),
        objects: limits.objects.filter(|_| rpc.lists()),
        txn_objects: limits.txn_objects.filter(|_| rpc == Rpc::Txn),
        load: limits.load.filter(|_| has_load),
        load_burst: limits.load_burst.filter(|_| has_load),
        streams: limits.streams.filter(|_| rpc.work() == Work::Stream && traffic.prefix.is_empty()),
        ..*limits
    };
    let half = Rate::per_second(((traffic.requests_per_second / 2.0).ceil() as u64).max(1));
    let rates = [Some(half), present.limits.requests, present.total.requests].into_iter().flatten();
    let requests = rates.min_by_key(|rate| rate.amount_per_hour());
    let total = applicable(&present.total);
    let on_limit = if present.on_limit == OnLimit::Paginate && rpc.lists() { "Paginate" } else { "Queue" };
    let lines = [
        Some(format!("limits: {}", yaml(&Limits { requests, burst: None, ..applicable(&present.limits) }))),
        (!total.is_empty()).then(|| format!("total: {}", yaml(&total))),
        (present.scope == Scope::Cluster).then(|| "scope: Cluster".to_owned()),
        Some(format!("onLimit: {on_limit}")),
    ];
    lines.into_iter().flatten().map(|line| format!("      {line}\n")).collect()
}

/// Returns the limits as a YAML mapping on one line.
fn yaml(limits: &Limits) -> String {
    let field = |(name, value): (&String, &Value)| format!("{name}: {}", value.to_string().trim_matches('"'));
    let fields: Vec<String> = json!(limits).as_object().into_iter().flatten().map(field).collect();
    format!("{{{}}}", fields.join(", "))
}

/// Returns the pattern that matches one client.
fn subject(client: &str) -> Result<String, String> {
    if client.ends_with('*') {
        return Err("the client's name is cut or ends with *, so a rule would also match other clients".to_owned());
    }
    if client == ClientName::Unknown.to_string() {
        return Err("the policy has no name for this client; add peerIP to spec.identity".to_owned());
    }
    // The accounting has one name for all addresses of an IPv6 host, which has a /64 network.
    let is_v6 = matches!(client.split_once('='), Some(("ip" | "metadata", name)) if is_ipv6_host_name(name));
    let subject = if is_v6 { format!("{client}/64") } else { client.to_owned() };
    subject.parse::<Subject>().map(|_| subject)
}

/// Returns a protecting rule from which a draft would take requests.
///
/// A draft matches all keys under its prefix. So this tries a single key and a list, under that prefix and under each
/// longer prefix that a rule names.
fn protecting_rule<'a>(traffic: &Traffic, client: &Client, policy: &'a Policy) -> Option<&'a Rule> {
    let named = policy.rules.iter().flat_map(|rule| rule.matches.keys.iter().chain(&rule.matches.touching));
    let longer = named.map(String::as_bytes).filter(|named| named.starts_with(&traffic.prefix));
    for start in std::iter::once(&traffic.prefix[..]).chain(longer) {
        for keys in [[KeyRange::Key(start.to_vec().into())], [prefix::range(start)]] {
            let keys = if traffic.rpc.names_keys() { &keys[..] } else { &[] };
            let request = Request { keys, ..Request::new(client, traffic.rpc) };
            let cost = Cost::predict(&request, None);
            for rule in policy.rules.iter().filter(|rule| rule.matches.holds(&request, &cost)) {
                if protects(rule, policy) {
                    return Some(rule);
                }
                // A rule in Shadow mode does not end the search.
                if rule.mode == Mode::Enforce {
                    break;
                }
            }
        }
    }
    None
}

/// Returns true if a rule's level is exempt, or if the rule singles out clients or keys and does not limit them.
fn protects(rule: &Rule, policy: &Policy) -> bool {
    let names_clients = rule.matches.subjects.iter().any(|subject| *subject != Subject::Everybody);
    let names_keys = !rule.matches.keys.is_empty() || !rule.matches.touching.is_empty();
    let is_unlimited = rule.limits.is_empty() && rule.total.is_empty();
    policy.level(rule.level).exempt || is_unlimited && (names_clients || names_keys)
}

/// Returns the rule that applies to the traffic now. Fails if there are several, because a draft can keep the limits of
/// only one.
fn present_rule<'a>(traffic: &Traffic, policy: &'a Policy) -> Result<&'a Rule, String> {
    let keys = [prefix::range(&traffic.prefix)];
    let expected = ExpectedObjects { objects: traffic.objects, object_bytes: traffic.bytes / traffic.objects.max(1) };
    let rule_of = |client| {
        let request = Request { keys: &keys, bytes: traffic.bytes, ..Request::new(client, traffic.rpc) };
        policy.classify(&request, &Cost::predict(&request, Some(expected))).rule
    };
    let clients = traffic.clients(policy)?;
    let rules: BTreeSet<_> = clients.iter().map(rule_of).collect();
    let mut rules = rules.into_iter().map(|rule| policy.rule(rule));
    let rule = rules.next().expect("there is a client");
    match rules.next() {
        None => Ok(rule),
        Some(other) => Err(format!(
            "a rule for this name would take clients from the rules {} and {}, and cannot keep the limits of both",
            rule.name, other.name
        )),
    }
}

/// Returns a precedence before that of all rules of the file, or the lowest that is free.
fn first_precedence(policy: &Policy) -> u32 {
    let taken: Vec<u32> = policy.rules.iter().filter(|rule| !rule.is_ours()).map(|rule| rule.precedence).collect();
    match taken.iter().min() {
        Some(first) if *first > 1 => (first - 1).min(100),
        _ => (1..=10_000).find(|precedence| !taken.contains(precedence)).unwrap_or(100),
    }
}

fn free_name(name: &str, policy: &Policy) -> String {
    let is_free = |name: &String| policy.rules.iter().all(|rule| rule.name != *name);
    let numbered = (2..).map(|number| format!("{name}-{number}"));
    std::iter::once(name.to_owned()).chain(numbered).find(is_free).expect("invariant: the numbers do not end")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn traffic(client: &str, prefix: &[u8], rpc: Rpc) -> Traffic {
        let (client, prefix) = (client.to_owned(), prefix.to_vec());
        Traffic { client, recorded: HashSet::new(), prefix, rpc, requests_per_second: 9.0, objects: 1, bytes: 100 }
    }

    /// Returns the name of the first rule of the file that matches a request for all keys under a prefix.
    fn matching(file: &str, client: &str, rpc: Rpc, keys: &[u8]) -> String {
        let policy = file::load(file).expect("a good file").policy;
        let client = Client::default().with(client).expect("one client");
        let keys = [prefix::range(keys)];
        let request = Request::new(&client, rpc);
        let request = Request { keys: &keys, ..request };
        let cost = Cost::predict(&request, None);
        let rules = policy.rules.iter().filter(|rule| !rule.is_ours());
        let mut found = rules.filter(|rule| rule.matches.holds(&request, &cost));
        found.next().map_or_else(String::new, |rule| rule.name.clone())
    }

    #[test]
    fn a_draft_is_a_good_file_and_matches_only_its_traffic() {
        let policy = Policy::builtin();
        let drafted = draft(&traffic("CN=a \"b\"", b"/jobs/", Rpc::Range), &policy).expect("a draft");
        let file = drafted["file"].as_str().expect("a file");
        let matches = |client: &str, rpc, keys: &[u8]| matching(file, client, rpc, keys) == "limit-range";
        assert!(matches("CN=a \"b\"", Rpc::Range, b"/jobs/") && matches("CN=a \"b\"", Rpc::Range, b"/jobs/x/"));
        assert!(!matches("CN=a", Rpc::Range, b"/jobs/"), "another client");
        assert!(!matches("CN=a \"b\"", Rpc::Put, b"/jobs/"), "another method");
        assert!(!matches("CN=a \"b\"", Rpc::Range, b"/"), "a wider range");
        assert!(!matches("CN=a \"b\"", Rpc::Range, b"/pods/"), "another prefix");
    }

    #[test]
    fn a_draft_keeps_the_built_in_rules_for_the_keys_of_a_namespace() {
        let drafted = draft(&traffic("ip=10.0.0.1", b"/a/", Rpc::Put), &Policy::builtin_in("n, \"/")).expect("a draft");
        let file = drafted["file"].as_str().expect("a file");
        assert_eq!(matching(file, "ip=10.0.0.2", Rpc::Put, b"n, \"//registry/leases/"), "elections");
        assert_eq!(matching(file, "ip=10.0.0.2", Rpc::Put, b"/registry/leases/"), "default");
    }

    #[test]
    fn a_draft_comes_before_the_rules_of_the_file() {
        let first = draft(&traffic("ip=10.0.0.1", b"/a/", Rpc::Put), &Policy::builtin()).expect("a draft");
        let policy = file::load(first["file"].as_str().expect("a file")).expect("a good file").policy;
        let second = draft(&traffic("ip=10.0.0.1", b"/a/", Rpc::Put), &policy).expect("a draft");
        let rule = second["rule"].as_str().expect("a rule");
        assert!(rule.contains("name: limit-put-2\n") && rule.contains("matchingPrecedence: 98\n"), "{rule}");
    }

    #[test]
    fn a_draft_keeps_what_protects_the_upstream_now() {
        let lists =
            Traffic { objects: 100_000, bytes: 1 << 28, ..traffic("ip=10.0.0.1", b"/registry/jobs/", Rpc::Range) };
        let drafted = |policy: &Policy| {
            file::load(draft(&lists, policy).expect("a draft")["file"].as_str().expect("a file")).expect("valid").policy
        };
        let rule = |policy: &Policy, name: &str| policy.rules.iter().find(|rule| rule.name == name).cloned();
        assert!(rule(&drafted(&Policy::builtin()), "elections").is_some());
        let kubernetes = file::load(&Policy::kubernetes_text().replace("Shadow", "Enforce")).expect("valid").policy;
        let old = present_rule(&lists, &kubernetes).expect("a rule");
        let new = rule(&drafted(&kubernetes), "limit-range").expect("the draft");
        assert!(old.limits.load.is_some() && old.limits.concurrency.is_some(), "{old:?}");
        assert_eq!(
            (new.limits.load, new.limits.concurrency, &new.total),
            (old.limits.load, old.limits.concurrency, &old.total)
        );
    }

    #[test]
    fn limits_of_the_present_rule_that_would_cause_a_warning_do_not_prevent_a_draft() {
        let head = "apiVersion: forebay.dev/v1beta1\nkind: TrafficPolicy\nspec:\n  mode: Enforce\n  flowRules:\n";
        let rule =
            "    - {name: all, matchingPrecedence: 100, match: {}, limits: {objects: 9, load: 1k/s, loadBurst: 2k}}";
        let policy = file::load(&format!("{head}{rule}")).expect("a good file").policy;
        for rpc in [Rpc::Range, Rpc::Watch] {
            draft(&traffic("ip=10.0.0.1", b"/a/", rpc), &policy).expect("a draft");
        }
    }

    #[test]
    fn every_method_gets_a_good_rule_or_a_reason() {
        let policy = file::load(Policy::kubernetes_text()).expect("a good file").policy;
        for rpc in Rpc::ALL {
            for prefix in [&b""[..], b"/a/", b"/\xff/"] {
                match draft(&traffic("ip=2001:db8::", prefix, *rpc), &policy) {
                    Ok(drafted) => assert!(drafted["rule"].as_str().expect("a rule").contains("ip=2001:db8::/64")),
                    Err(reason) => assert!(!reason.is_empty() && !reason.contains("no effect"), "{reason}"),
                }
            }
        }
        assert!(draft(&traffic(&ClientName::Unknown.to_string(), b"", Rpc::Put), &Policy::builtin()).is_err());
        assert!(draft(&traffic("CN=a*", b"", Rpc::Put), &Policy::builtin()).is_err());
        let cut = forebay_policies::accounting::shortened_name(format!("{:a<200}", "agent="));
        assert!(draft(&traffic(&cut, b"/a/", Rpc::Put), &Policy::builtin()).is_err_and(|why| why.contains("cut")));
    }

    #[test]
    fn a_client_behind_a_proxy_gets_a_draft() {
        for text in [Policy::builtin_text(), Policy::kubernetes_text()] {
            let policy = Policy {
                identity: vec!["metadata:x-forwarded-for".parse().unwrap()],
                trusted_peers: vec!["0.0.0.0/0".parse().unwrap()],
                ..file::load(text).expect("a good file").policy
            };
            for (shown, sent) in [("192.0.2.1", "192.0.2.1"), ("2001:db8::", "2001:db8::5")] {
                let drafted = draft(&traffic(&format!("metadata={shown}"), b"/jobs/", Rpc::Range), &policy).unwrap();
                let file = drafted["file"].as_str().expect("a file");
                assert_eq!(matching(file, &format!("metadata={sent}"), Rpc::Range, b"/jobs/"), "limit-range");
                assert_eq!(file::load(file).unwrap().policy.identity, policy.identity);
            }
        }
    }

    #[test]
    fn protected_traffic_gets_no_draft() {
        for text in [Policy::kubernetes_text().to_owned(), Policy::kubernetes_text().replace("Enforce", "Shadow")] {
            let policy = file::load(&text).expect("a good file").policy;
            for (client, prefix, rule) in [
                ("ip=10.0.0.1", "/registry/leases/kube-system/", "heartbeats"),
                ("ip=10.0.0.1", "/registry/", "heartbeats"),
                ("CN=kube-apiserver", "/registry/pods/default/", "api-server"),
                ("CN=root", "/a/", "forebay-admin"),
            ] {
                let reason = draft(&traffic(client, prefix.as_bytes(), Rpc::Txn), &policy).expect_err(prefix);
                assert!(reason.starts_with(&format!("rule {rule} protects")), "{reason}");
            }
            assert!(draft(&traffic("ip=10.0.0.1", b"/registry/jobs/", Rpc::Range), &policy).is_ok());
        }
    }

    #[test]
    fn keys_without_a_common_prefix_get_no_draft() {
        let draft = |rpc| draft(&traffic("ip=10.0.0.1", b"", rpc), &Policy::builtin());
        assert!(draft(Rpc::Put).is_err_and(|reason| reason.contains("every Put of this client")));
        assert!(draft(Rpc::LeaseGrant).is_ok(), "the method has no keys");
    }

    #[test]
    fn a_draft_knows_the_rules_that_match_a_client_by_its_other_attributes() {
        let text = "apiVersion: forebay.dev/v1beta1\nkind: TrafficPolicy\nspec:\n  mode: Enforce\n  flowRules:
    - {name: small, matchingPrecedence: 50, match: {subjects: [ip=10.0.0.1]}, limits: {requestBytes: 1KiB}}
    - {name: vital, matchingPrecedence: 60, match: {subjects: [ip=10.0.0.2]}}";
        let policy = file::load(text).expect("a good file").policy;
        let draft = |addresses: &[&str]| {
            let alice = |address: &&str| Client::default().with("user=alice").unwrap().with(address).unwrap();
            let recorded = addresses.iter().map(alice).collect();
            draft(&Traffic { recorded, ..traffic("user=alice", b"/a/", Rpc::Put) }, &policy)
        };
        assert!(draft(&["ip=10.0.0.1"]).unwrap()["rule"].as_str().unwrap().contains("requestBytes: 1KiB"));
        assert!(draft(&["ip=10.0.0.1", "listener=admin"]).is_ok());
        assert!(draft(&["listener=admin"]).unwrap_err().starts_with("rule forebay-admin protects"));
        assert!(draft(&["ip=10.0.0.1", "ip=10.0.0.2"]).unwrap_err().starts_with("rule vital protects"));
        assert!(draft(&["ip=10.0.0.1", "ip=10.0.0.3"]).unwrap_err().contains("the rules small and forebay-catch-all"));
    }
}
