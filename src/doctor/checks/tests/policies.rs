//! The checks of the policies that gateways use.

use super::*;

/// The metric of a policy, given as name, digest and the prefix of `--namespace`.
fn info([name, digest, prefix]: [&str; 3]) -> String {
    format!("forebay_admission_policy_info{{digest=\"{digest}\",name=\"{name}\",prefix=\"{prefix}\"}} 1\n")
}

#[test]
fn policies_that_should_be_equal_and_are_not_are_found() {
    let differs = |is_gateway: [bool; 2], other| {
        let finding = found("policy", |facts| {
            for ((endpoint, policy), is_gateway) in
                facts.endpoints.iter_mut().zip([["p", "1", ""], other]).zip(is_gateway)
            {
                let info = info(policy);
                endpoint.page = Some(if is_gateway { gateway_page([1; 3], &info) } else { MetricsPage::parse(&info) });
            }
        });
        finding.verdict == CheckStatus::Warn
    };
    let (members, gateways, chain) = ([false; 2], [true; 2], [true, false]);
    let (same, older, missing) = (["p", "1", ""], ["p", "2", ""], ["builtin", "", ""]);
    let (other, tenant) = (["q", "3", ""], ["builtin", "", "/a/"]);
    assert_eq!([same, older, missing, other].map(|policy| differs(members, policy)), [false, true, true, true]);
    assert_eq!([same, older, missing].map(|policy| differs(gateways, policy)), [false, true, true]);
    assert!(!differs(gateways, other) && !differs(gateways, tenant) && !differs(chain, missing));
}

#[test]
fn a_good_file_that_is_not_active_passes_with_a_remark() {
    let evidence = |digest: Option<&str>| {
        let finding = found("policy", |facts| {
            (facts.policy, facts.policy_digest) = (Some((PathBuf::from("p.yaml"), 0, 0)), digest.map(str::to_owned));
            facts.endpoints[0].page = Some(MetricsPage::parse(&info(["p", "1", ""])));
        });
        assert_eq!(finding.verdict, CheckStatus::Pass);
        finding.evidence
    };
    assert_eq!([Some("1"), None].map(evidence), ["p.yaml is good"; 2]);
    assert_eq!(evidence(Some("2")), "p.yaml is good, but http://10.0.0.1:2379 uses p with the digest 1");
}

#[test]
fn a_gateway_that_cannot_divide_its_rates_is_found() {
    let page = |value| gateway_page([1; 3], &format!("forebay_admission_rates_unshared {value}\n"));
    let is_found = [0, 1].map(|value| found_by_gateway("policy", page(value)).verdict == CheckStatus::Warn);
    assert_eq!(is_found, [false, true]);
}
