//! A policy that changes while the gateway runs.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_policy_file_is_followed_and_a_broken_one_changes_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("policy.yaml");
    let text = |requests| {
        let spec = FIVE_A_SECOND.replace("5/s, burst: 5", requests);
        format!("apiVersion: forebay.dev/v1alpha1\nkind: TrafficPolicy\nspec:\n{spec}")
    };
    std::fs::write(&path, text("1/s, burst: 1")).unwrap();
    let mut file = PolicyFile::new(path.clone(), Default::default());
    let setup = Setup::new(Store::default(), file.load().unwrap());
    let admission = setup.gateway.admission().clone();
    let passes = async |most: usize| {
        time::sleep(Duration::from_secs(5)).await;
        let answers = join_all((0..most + 1).map(|_| setup.call(from("10.0.0.1", get("a"))))).await;
        answers.iter().filter(|answer| answer.status().0 == 0).count()
    };
    assert_eq!(passes(1).await, 1);
    // A member may wait long for its quorum before the file is watched.
    std::fs::write(&path, text("4/s, burst: 4")).unwrap();
    tokio::spawn(async move { admission.run(Some(file)).await });
    let reloaded = async { while passes(4).await != 4 {} };
    time::timeout(Duration::from_secs(3600), reloaded).await.expect("a change before the start is noticed");
    for (content, most, current) in
        [(text("3/s, burst: 3"), 3, 1.0), ("flowRules: [".into(), 3, 0.0), (text("2/s, burst: 2"), 2, 1.0)]
    {
        std::fs::write(&path, content).unwrap();
        let reloaded = async {
            while passes(most).await != most || setup.metric("forebay_admission_policy_is_current") != current {}
        };
        time::timeout(Duration::from_secs(3600), reloaded).await.expect("a change is noticed");
    }
    assert!(setup.metric("forebay_admission_policy_reloads_total") >= 3.0);
}

#[tokio::test(start_paused = true)]
async fn a_new_policy_keeps_what_a_client_has_used_and_a_higher_rate_applies_at_once() {
    let limited = |requests| policy(&FIVE_A_SECOND.replace("5/s, burst: 5", requests));
    let setup = Setup::new(Store::default(), limited("1/h"));
    let passes = async || setup.call(from("10.0.0.1", get("a"))).await.status().0 == 0;
    assert!(passes().await);
    setup.gateway.admission().set_policy(limited("1/h"));
    assert!(!passes().await);
    setup.gateway.admission().set_policy(limited("10/s"));
    assert!(passes().await);
}

#[tokio::test]
async fn a_mode_that_an_operator_has_set_stays_until_the_file_has_another_text() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("policy.yaml");
    let text = format!("apiVersion: forebay.dev/v1alpha1\nkind: TrafficPolicy\nspec:\n{FIVE_A_SECOND}");
    std::fs::write(&path, &text).unwrap();
    let mut file = PolicyFile::new(path.clone(), Default::default());
    let loaded = file.load().unwrap();
    let setup = Setup::new(Store::default(), loaded.with_mode("five", forebay_policies::Mode::Shadow).unwrap());
    for (text, is_enforced) in [(text.clone(), false), (text + "# Changed.\n", true)] {
        std::fs::remove_file(&path).unwrap();
        setup.gateway.admission().reload_if_changed(&mut file).await;
        std::fs::write(&path, text).unwrap();
        setup.gateway.admission().reload_if_changed(&mut file).await;
        assert_eq!(setup.metric("forebay_admission_policy_is_current"), 1.0);
        let answers = join_all((0..50).map(|_| setup.call(from("10.0.0.1", get("a"))))).await;
        assert_eq!(answers.iter().any(|answer| answer.status().0 == EXHAUSTED), is_enforced);
    }
}
