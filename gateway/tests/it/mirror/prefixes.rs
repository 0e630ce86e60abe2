//! A mirror of only some prefixes: watchers and quotas of the other keys.

use tokio::time::Instant;

use super::*;
use crate::{admission::policy, etcd::Etcd};

/// Less than any of the pauses and heartbeats that an answer could wait for.
const PROMPTLY: Duration = Duration::from_millis(50);

/// Starts a gateway that mirrors only `/q/`.
async fn reduced(admission: AdmissionConfig) -> Setup {
    let etcd = FakeEtcd::new();
    etcd.put_all((0..100).map(|number| format!("big/{number}")), &"x".repeat(10_000));
    let mirror = MirrorConfig { max_bytes: 200_000, prefixes: vec!["/q/".into()], ..MirrorConfig::default() };
    Setup::configured(etcd, Config { mirror: Some(mirror), admission, ..Config::default() }).await
}

async fn in_front_of(etcd: &Etcd, mirror: MirrorConfig) -> Setup {
    Setup::in_front_of(&etcd.url, Config { mirror: Some(mirror), ..Config::default() }).await
}

pub(super) fn on_key(key: &str) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: key.to_owned().into(), ..Default::default() }
}

#[tokio::test]
async fn a_confined_mirror_has_all_keys_only_if_etcd_is_too_old_for_less() {
    for (release, served) in [("3.4", "hit"), ("3.7", "uncovered")] {
        let Some(etcd) = Etcd::start(release).await else { continue };
        let mirror = MirrorConfig { prefixes: vec!["own/".into()], is_confined: true, ..MirrorConfig::default() };
        let setup = in_front_of(&etcd, mirror).await;
        setup.get("other").await;
        assert_eq!(setup.served(served), 1.0, "etcd {release}");
    }
}

#[tokio::test(start_paused = true)]
async fn b40_a_mirror_of_prefixes_notices_a_restore_that_lost_only_writes_to_other_keys() {
    for is_restored in [false, true] {
        let etcd = FakeEtcd::new();
        let fill = || etcd.put_all((0..12_000).map(|number| format!("own/{number:05}")), "old");
        fill();
        etcd.put("other", "lost");
        let mirror = MirrorConfig {
            prefixes: (0..30).map(|number| format!("empty{number}/").into()).chain(["own/".into()]).collect(),
            is_confined: true,
            past_revisions: 0,
            ..MirrorConfig::default()
        };
        let setup = Setup::over(etcd.clone(), mirror).await;
        let cluster_id = setup.get("own/10001").await.header.unwrap().cluster_id;
        etcd.set_down(true);
        sleep(Duration::from_secs(5)).await;
        if is_restored {
            etcd.restore(cluster_id);
            fill();
            etcd.put("own/10001", "new");
        }
        etcd.put("other", "later");
        etcd.set_down(false);
        for _ in 0..10 {
            assert_eq!(value(&setup.get("own/10001").await), if is_restored { "new" } else { "old" });
            sleep(Duration::from_millis(500)).await;
        }
        assert_eq!(setup.metric("forebay_mirror_rebuilds_total", ""), f64::from(is_restored));
        assert!(setup.served("hit") > 1.0);
    }
}

#[tokio::test]
async fn the_search_for_later_writes_finds_none_in_an_etcd_that_was_not_restored() {
    for release in ["3.5.33", "3.6.14", "3.7"] {
        let Some(etcd) = Etcd::start(release).await else { continue };
        let dir = tempfile::tempdir().unwrap();
        let start = async || {
            let (prefixes, dir) = (vec!["own/".into()], Some(dir.path().into()));
            in_front_of(&etcd, MirrorConfig { prefixes, is_confined: true, dir, ..MirrorConfig::default() }).await
        };
        let first = start().await;
        for key in ["own/a", "own/b", "other"] {
            first.put(key, "v").await;
        }
        first.get("own/a").await;
        super::file::stop(first, dir.path()).await;
        assert_eq!(start().await.metric("forebay_mirror_resumes_total", ""), 1.0, "etcd {release}");
    }
}

#[tokio::test]
async fn a_confined_mirror_takes_all_keys_when_an_upgrade_of_etcd_is_rolled_back() {
    let Some(mut etcd) = Etcd::start("3.5.33").await else { return };
    let mirror = MirrorConfig { prefixes: vec!["own/".into()], is_confined: true, ..MirrorConfig::default() };
    let setup = in_front_of(&etcd, mirror).await;
    etcd.switch_to("3.5").await;
    setup.until("the mirror is rebuilt", || setup.metric("forebay_mirror_rebuilds_total", "too_old") == 1.0).await;
    setup.serving().await;
    setup.get("other").await;
    assert_eq!(setup.served("hit"), 1.0);
}

#[tokio::test]
async fn a_confined_mirror_resumes_a_file_of_all_keys_only_if_etcd_is_too_old_for_less() {
    for (release, resumes, served) in [("3.4", 1.0, "hit"), ("3.7", 0.0, "uncovered")] {
        let Some(etcd) = Etcd::start(release).await else { continue };
        let dir = tempfile::tempdir().unwrap();
        let start = async |is_confined| {
            let (prefixes, dir) = (vec!["own/".into()], Some(dir.path().into()));
            in_front_of(&etcd, MirrorConfig { prefixes, is_confined, dir, ..MirrorConfig::default() }).await
        };
        let first = start(false).await;
        first.put("other", "v").await;
        first.get("other").await;
        super::file::stop(first, dir.path()).await;
        let second = start(true).await;
        second.get("other").await;
        let seen = (second.metric("forebay_mirror_resumes_total", ""), second.served(served));
        assert_eq!(seen, (resumes, 1.0), "etcd {release}");
    }
}

#[tokio::test(start_paused = true)]
async fn many_watchers_of_other_keys_get_their_events_at_once() {
    let setup = reduced(AdmissionConfig::default()).await;
    let mut stream = setup.watch(None).await;
    for number in 0..40 {
        stream.create(on_key(&format!("other/{number}"))).await;
    }
    for number in (0..40).rev() {
        let (began, written) = (Instant::now(), setup.etcd.put(&format!("other/{number}"), "v"));
        assert_eq!(stream.events(1).await, [format!("{written} other/{number} v")]);
        assert!(began.elapsed() < PROMPTLY, "watcher {number} waited for {:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn each_progress_request_is_answered_beside_a_watcher_of_other_keys() {
    let setup = reduced(AdmissionConfig::default()).await;
    let mut stream = setup.watch(None).await;
    stream.create(on_key("/q/a")).await;
    stream.create(on_key("other")).await;
    for _ in 0..5 {
        sleep(Duration::from_millis(700)).await;
        let (began, written) = (Instant::now(), setup.etcd.put("unwatched", "v"));
        let union = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
        stream.writer.send(pb::WatchRequest { request_union: Some(union) }.encode_to_vec()).await;
        let progress = stream.next().await;
        assert_eq!((progress.watch_id, progress.header.unwrap().revision), (-1, written));
        assert!(began.elapsed() < PROMPTLY, "{:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_watcher_of_other_keys_gets_each_periodic_progress_notification() {
    let setup = reduced(AdmissionConfig::default()).await;
    let mut stream = setup.watch(None).await;
    stream.create(pb::WatchCreateRequest { progress_notify: true, ..on_key("other") }).await;
    // The upstream's revision grows all the time, so the private watch is always behind the mirror.
    let etcd = setup.etcd.clone();
    let writer = tokio::spawn(async move {
        loop {
            etcd.put("/q/a", "v");
            sleep(Duration::from_millis(90)).await;
        }
    });
    let interval = MirrorConfig::default().progress_interval;
    for _ in 0..3 {
        // The client reads all the time, so the notification is due before the private watch has caught up.
        let message = timeout(interval + interval / 10, stream.reader.next()).await.expect("no notification is lost");
        let progress = pb::WatchResponse::decode(message.unwrap()).unwrap();
        assert_eq!((progress.watch_id, progress.events.len()), (0, 0));
    }
    writer.abort();
}

#[tokio::test(start_paused = true)]
async fn a_byte_quota_of_other_keys_does_not_switch_off_one_of_mirrored_keys() {
    let quotas = "  quotas:
    - {name: wide, prefix: /, hard: {bytes: 50}}
    - {name: mirrored, prefix: /q/, hard: {bytes: 100}}\n";
    let setup = reduced(AdmissionConfig { policy: policy(quotas), ..AdmissionConfig::default() }).await;
    assert_eq!(setup.put_object("/q/a", 100).await.0, 0, "a quota that cannot be counted is not enforced");
    let (code, message) = setup.put_object("/q/b", 10).await;
    assert!(code == 8 && message.contains("quota mirrored exceeded"), "{code} {message}");
    assert!(setup.is_uncounted("wide").await && !setup.is_uncounted("mirrored").await);
}
