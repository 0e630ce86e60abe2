//! Checks of a policy file, and of the policies that gateways use.

use std::fmt;

use forebay_proto::own_keys::SHARED_RATES;

use super::{
    Finding,
    clients::{as_operator, is_member_alone},
    fail, pass, skip, warn,
};
use crate::doctor::{
    command::shell,
    facts::{Endpoint, Facts, upstream_urls},
    metrics_page::MetricsPage,
};

/// Checks the given policy file, and the policies that the endpoints use.
pub(super) fn policy(facts: &Facts) -> Vec<Finding> {
    let problem = stale_policy(facts).or_else(|| differing_policies(facts)).or_else(|| unshared_rates(facts));
    let Some((path, problems, status)) = &facts.policy else {
        return vec![problem.unwrap_or_else(|| active_policy(facts))];
    };
    let path = path.display().to_string();
    let check = format!("forebay policy check {}", shell(&path));
    let file = match (status, problems) {
        (0, 0) => return vec![problem.unwrap_or_else(|| good_file(facts, &path))],
        (0, warnings) => warn("policy", format!("{path} has {warnings} warnings"), check),
        _ => fail("policy", format!("{path} has {problems} errors"), check),
    };
    [file].into_iter().chain(problem).collect()
}

/// The finding for a file without problems. It may be checked before it is rolled out, so it need not be active.
fn good_file(facts: &Facts, path: &str) -> Finding {
    let differs = |running: &RunningPolicy<'_>| facts.policy_digest.as_ref().is_some_and(|own| *own != running.digest);
    let other = running_policies(facts).into_iter().find(differs);
    let inactive = other.map(|other| format!(", but {other}")).unwrap_or_default();
    pass("policy", format!("{path} is good{inactive}"))
}

/// The policy of a gateway, or of `forebay up`, as its metrics show it.
struct RunningPolicy<'f> {
    endpoint: &'f Endpoint,
    name: String,
    /// Empty without a policy file.
    digest: String,
    /// The prefix of `--namespace`.
    prefix: String,
}

impl RunningPolicy<'_> {
    /// Returns true if both are probably meant to be equal. Gateways of one cluster may also serve different clients,
    /// each with a policy of another name. But clients move between all members.
    fn should_equal(&self, other: &RunningPolicy<'_>) -> bool {
        let [own, others] = [self, other].map(|policy| upstream_urls(std::slice::from_ref(policy.endpoint)));
        let are_members = own.is_empty() && others.is_empty();
        let is_one_policy = self.name == other.name || self.digest.is_empty() || other.digest.is_empty();
        are_members || !own.is_disjoint(&others) && self.prefix == other.prefix && is_one_policy
    }
}

impl fmt::Display for RunningPolicy<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let url = &self.endpoint.url;
        match (self.name.as_str(), self.digest.as_str()) {
            (_, "") => write!(f, "{url} has no policy file"),
            ("", digest) => write!(f, "{url} uses a policy with the digest {digest}"),
            (name, digest) => write!(f, "{url} uses {name} with the digest {digest}"),
        }
    }
}

fn running_policies(facts: &Facts) -> Vec<RunningPolicy<'_>> {
    let running = facts.endpoints.iter().filter_map(|endpoint| {
        let (labels, _) = endpoint.page.as_ref()?.samples("forebay_admission_policy_info").next()?;
        let [name, digest, prefix] = ["name", "digest", "prefix"].map(|label| labels.get(label));
        Some(RunningPolicy { endpoint, name, digest, prefix })
    });
    running.collect()
}

fn differing_policies(facts: &Facts) -> Option<Finding> {
    let running = running_policies(facts);
    let mut pairs = running.iter().flat_map(|one| running.iter().map(move |other| (one, other)));
    let (one, other) = pairs.find(|(one, other)| one.digest != other.digest && one.should_equal(other))?;
    let evidence = format!("{one}, but {other}. A client's limits and namespace depend on which one it reaches");
    Some(warn("policy", evidence, facts.access.metrics(&other.endpoint.url, "^forebay_admission_policy_")))
}

fn unshared_rates(facts: &Facts) -> Option<Finding> {
    let is_unshared = |page: &MetricsPage| page.sum("forebay_admission_rates_unshared") == Some(1.0);
    let url = &facts.endpoints.iter().find(|endpoint| endpoint.page.as_ref().is_some_and(is_unshared))?.url;
    let evidence = format!(
        "{url} does not divide the rates of scope: Cluster with other gateways; --upstream-user must be able to read \
         and write below {SHARED_RATES}"
    );
    Some(warn("policy", evidence, facts.access.metrics(url, "^forebay_admission_rates_unshared")))
}

fn stale_policy(facts: &Facts) -> Option<Finding> {
    let is_stale = |endpoint: &&Endpoint| {
        let current = endpoint.page.as_ref().and_then(|page| page.sum("forebay_admission_policy_is_current"));
        current == Some(0.0) || endpoint.policy.as_ref().is_some_and(|policy| policy["current"] == false)
    };
    let endpoint = facts.endpoints.iter().find(is_stale)?;
    let (other_cause, next) = match is_member_alone(endpoint) {
        true => {
            (", or the cluster has other quotas", facts.access.metrics(&endpoint.url, "^forebay_admission_policy_"))
        }
        false => ("", facts.access.observe("policy status", "policy", &endpoint.url)),
    };
    let url = &endpoint.url;
    let evidence =
        format!("{url} still uses an older policy: its policy file is invalid{other_cause}. Its log says why");
    Some(warn("policy", evidence, next))
}

fn active_policy(facts: &Facts) -> Finding {
    let in_force = facts.endpoints.iter().find_map(|endpoint| Some((endpoint, endpoint.policy.as_ref()?)));
    match (in_force, as_operator(facts)) {
        (None, Some(next)) => skip("policy", "the gateway shows its active policy only to the operator", next),
        (None, None) => {
            skip("policy", "no policy file was given, and no endpoint is a local gateway", "forebay policy default")
        }
        (Some((_, policy)), _) => {
            let name = policy["name"].as_str().filter(|name| !name.is_empty()).unwrap_or("a policy without a name");
            let rules = policy["rules"].as_array().map_or(&[][..], Vec::as_slice);
            let shadowed = match rules.iter().filter(|rule| rule["mode"] == "Shadow").count() {
                0 => String::new(),
                count => format!(", {count} in Shadow mode"),
            };
            pass("policy", format!("{name} is active, {} rules{shadowed}", rules.len()))
        }
    }
}
