//! Tests `forebay top` with a load balancer, and with a gateway that stops answering.

use std::{
    fs::File,
    io::{BufRead as _, BufReader},
    process::Command,
    time::{Duration, Instant},
};

use forebay_loadtest::process::KillOnDrop;
use rustix::{
    process::Signal,
    pty::{self, OpenptFlags},
};

use crate::{
    balancer::balance,
    role::{Role, program, single_member_flags},
};

#[tokio::test(flavor = "multi_thread")]
async fn top_warns_if_several_gateways_answer_at_its_address() {
    let dir = tempfile::tempdir().unwrap();
    let up = Role::start_plain(dir.path(), "up", &single_member_flags(&dir.path().join("data")));
    let gateway = Role::start_plain(dir.path(), "gateway", &[format!("--endpoints=http://127.0.0.1:{}", up.port)]);
    for ports in [[up.port, up.port], [up.port, gateway.port]] {
        let endpoint = format!("--endpoint={}", balance(ports.into_iter().cycle()).await);
        let output = Command::new(program()).args(["top", "--once", &endpoint]).output().unwrap();
        let errors = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success(), "{errors}");
        assert_eq!(errors.contains("several gateways answer"), ports[0] != ports[1], "{errors}");
    }
}

#[test]
fn the_live_view_keeps_its_figures_until_the_gateway_answers_again() {
    let dir = tempfile::tempdir().unwrap();
    let up = Role::start_plain(dir.path(), "up", &single_member_flags(&dir.path().join("data")));
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let screen = pty::openpt(flags).unwrap();
    pty::unlockpt(&screen).unwrap();
    let terminal = pty::ioctl_tiocgptpeer(&screen, flags).unwrap();
    let endpoint = format!("--endpoint=127.0.0.1:{}", up.port);
    let _top = KillOnDrop(Command::new(program()).args(["top", &endpoint]).stdout(terminal).spawn().unwrap());

    // Each page begins by moving the cursor home, and ends by switching the wrapping of lines on.
    let mut pages = BufReader::new(File::from(screen));
    let mut next_page_beginning_with = |first: &str| {
        let (began, first) = (Instant::now(), format!("\x1b[H{first}"));
        loop {
            let mut page = Vec::new();
            while !page.ends_with(b"\x1b[?7h") {
                assert!(pages.read_until(b'h', &mut page).is_ok_and(|read| read > 0), "top has ended");
            }
            let page = String::from_utf8(page).unwrap();
            if page.contains(&first) {
                return page;
            }
            assert!(began.elapsed() < Duration::from_secs(60), "{page:?}");
        }
    };
    next_page_beginning_with("load ");
    up.signal(Signal::STOP);
    let page = next_page_beginning_with("These figures are ");
    assert!(page.contains("timed out") && page.contains("\nload "), "{page:?}");
    up.signal(Signal::CONT);
    next_page_beginning_with("load ");
}
