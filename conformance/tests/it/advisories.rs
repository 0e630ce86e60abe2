//! The exploits of etcd's security advisories. None may work on Forebay. As a control, they must work on etcd 3.4.

use forebay_conformance::{
    advisories::{self, EXPLOITS},
    peers::Release,
    target::{TargetKind, require},
};

use crate::{finds_nothing, harness::tests, sources};

tests! {
    Light etcd_3_4_has_exactly_the_listed_vulnerabilities;
    Light no_attack_succeeds_on_etcd_3_7 =
        finds_nothing(TargetKind::Etcd(Release::V3_7), advisories::successful_exploits);
    Light no_attack_succeeds_on_the_server = finds_nothing(TargetKind::Server, advisories::successful_exploits);
    Light no_attack_succeeds_through_the_gateway =
        finds_nothing(TargetKind::GatewayOverEtcd(Release::V3_7), advisories::successful_exploits);
    Light no_attack_succeeds_through_the_gateway_over_the_server =
        finds_nothing(TargetKind::GatewayOverServer, advisories::successful_exploits);
    Light every_test_that_the_threat_model_names_is_there;
}

async fn etcd_3_4_has_exactly_the_listed_vulnerabilities() -> anyhow::Result<()> {
    let kind = TargetKind::Etcd(Release::V3_4);
    require(&[kind])?;
    let worked = advisories::successful_exploits(kind).await?;
    let expected = EXPLOITS.iter().filter(|exploit| exploit.works_on_3_4);
    let expected: Vec<String> = expected.map(|exploit| format!("{}: {}", exploit.id, exploit.about)).collect();
    assert_eq!(worked, expected);
    Ok(())
}

async fn every_test_that_the_threat_model_names_is_there() -> anyhow::Result<()> {
    let model = std::fs::read_to_string(sources::root().join("THREAT_MODEL.md")).expect("the threat model is there");
    let names = sources::test_names(&["."])?;
    let cells = model.lines().filter_map(|line| line.strip_suffix(" |")?.rsplit(" | ").next());
    let named = cells.filter(|cell| cell.starts_with('`'));
    let tests: Vec<&str> = named.flat_map(|tests| tests.split(", ")).map(|test| test.trim_matches('`')).collect();
    assert!(tests.len() > 40, "the tables are not where they were");
    // These two names refer to modules.
    for test in tests.into_iter().filter(|test| !["advisories", "hostile"].contains(test)) {
        assert!(names.contains(test), "there is no test {test}");
    }
    Ok(())
}
