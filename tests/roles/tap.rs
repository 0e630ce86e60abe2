//! Tests how `forebay tap` ends.

use std::{
    fs::File,
    path::Path,
    process::{Command, Output, Stdio},
    time::{Duration, Instant},
};

use crate::role::{Role, forebay, program, single_member_flags};

#[tokio::test]
async fn a_tap_reports_a_full_disk_and_does_not_delay_a_stop() {
    let dir = tempfile::tempdir().unwrap();
    let up = Role::start_plain(dir.path(), "up", &single_member_flags(&dir.path().join("data")));
    let tap = |output: &Path| {
        let mut command = Command::new(program());
        command.args(["tap", "-o", "json", &format!("--endpoint=http://127.0.0.1:{}", up.port)]);
        command.stdout(File::create(output).unwrap()).stderr(Stdio::piped()).spawn().unwrap()
    };
    let recording = dir.path().join("recording");
    let (mut failing, mut working) = (tap("/dev/full".as_ref()), tap(&recording));
    let began = Instant::now();
    while failing.try_wait().unwrap().is_none() || recording.metadata().unwrap().len() == 0 {
        assert!(began.elapsed() < Duration::from_secs(60), "{}", up.log_text());
        forebay(dir.path(), &format!("ctl --endpoints=127.0.0.1:{} put a 1", up.port)).unwrap();
    }
    let ending = |output: Output| (output.status.code(), String::from_utf8(output.stderr).unwrap());
    let (code, message) = ending(failing.wait_with_output().unwrap());
    assert!(code == Some(1) && message.contains("No space left"), "{code:?} {message}");

    up.end(1).await;
    let stopped = Instant::now();
    while working.try_wait().unwrap().is_none() {
        assert!(stopped.elapsed() < Duration::from_secs(60), "the tap does not end");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    // A stop that waits for the tap breaks the connection at the end of its grace period.
    let expected = (Some(0), "tap: the gateway has closed the connection\n".to_owned());
    assert_eq!(ending(working.wait_with_output().unwrap()), expected);
}
