//! Tests backups with auth, and through a load balancer.

use std::{
    iter,
    path::Path,
    process::{Command, Output},
    time::{Duration, Instant},
};

use tokio::net::TcpListener;

use crate::{
    balancer::balance,
    role::{Role, forebay, free_port, program, single_member_flags},
};

fn server(dir: &Path, data: &str, peer: u16) -> Role {
    let url = format!("http://127.0.0.1:{peer}");
    let args = [
        format!("--data-dir={}", dir.join(data).display()),
        format!("--listen-peer-urls={url}"),
        format!("--initial-advertise-peer-urls={url}"),
        format!("--initial-cluster=default={url}"),
        "--bcrypt-cost=4".to_owned(),
    ];
    let mut role = Role::spawn(dir, data, "server", "http", &args);
    role.ready();
    role
}

fn utl(args: &[&str]) -> Output {
    let ran = Command::new(program()).args(["utl", "snapshot"]).args(args).env_clear().output();
    ran.expect("the binary runs")
}

/// Returns the response to a read of a key.
async fn read(role: &Role, token: &str, key: &str) -> String {
    let fields: &[(&str, &str)] = if token.is_empty() { &[] } else { &[("Authorization", token)] };
    role.ask_with("/v3/kv/range", fields, &format!(r#"{{"key":"{key}"}}"#)).await
}

/// `foo` and `bar` in base64.
const FOO: &str = "Zm9v";
const BAR: &str = "YmFy";

#[tokio::test(flavor = "multi_thread")]
async fn only_root_takes_a_snapshot_and_a_restore_keeps_users_and_permissions() {
    let dir = tempfile::tempdir().unwrap();
    let peer = free_port();
    let asked = server(dir.path(), "asked", peer);
    for (path, body) in [
        ("kv/put", format!(r#"{{"key":"{FOO}","value":"{FOO}"}}"#)),
        ("kv/put", format!(r#"{{"key":"{BAR}","value":"{BAR}"}}"#)),
        ("auth/user/add", r#"{"name":"root","password":"root"}"#.to_owned()),
        ("auth/user/add", r#"{"name":"alice","password":"alice"}"#.to_owned()),
        ("auth/role/add", r#"{"name":"some"}"#.to_owned()),
        ("auth/role/grant", format!(r#"{{"name":"some","perm":{{"permType":"READ","key":"{FOO}"}}}}"#)),
        ("auth/user/grant", r#"{"user":"alice","role":"some"}"#.to_owned()),
        ("auth/user/grant", r#"{"user":"root","role":"root"}"#.to_owned()),
        ("auth/enable", "{}".to_owned()),
    ] {
        let answer = asked.ask_plain(&format!("/v3/{path}"), &body).await;
        assert!(answer.starts_with("HTTP/1.1 200 "), "{path}: {answer}");
    }

    let file = dir.path().join("backup.db");
    let (path, endpoint) = (file.to_str().unwrap(), format!("--endpoints=127.0.0.1:{}", asked.port));
    for (who, refused) in [
        (None, "user name is empty"),
        (Some("--user=alice:alice"), "permission denied"),
        (Some("--user=root:guess"), "authentication failed"),
    ] {
        let args: Vec<&str> = ["save", path, &endpoint].into_iter().chain(who).collect();
        let ran = utl(&args);
        let log_text = String::from_utf8_lossy(&ran.stderr).into_owned();
        assert!(!ran.status.success() && log_text.contains(refused) && !file.exists(), "{who:?}: {log_text}");
    }
    let ran = utl(&["save", path, &endpoint, "--user=root:root"]);
    assert!(ran.status.success(), "{}", String::from_utf8_lossy(&ran.stderr));
    let before = asked.log_in("alice", "alice").await.unwrap();
    drop(asked);

    let (into, url) = (dir.path().join("restored"), format!("http://127.0.0.1:{peer}"));
    let ran = utl(&[
        "restore",
        path,
        &format!("--data-dir={}", into.display()),
        // As in etcdutl, a name stands for its address.
        &format!("--initial-advertise-peer-urls=http://localhost:{peer}"),
        &format!("--initial-cluster=default={url}"),
    ]);
    assert!(ran.status.success(), "{}", String::from_utf8_lossy(&ran.stderr));
    let restored = server(dir.path(), "restored", peer);
    assert!(read(&restored, "", FOO).await.contains("user name is empty"), "auth is on from the first request on");
    assert!(read(&restored, &before, FOO).await.contains("invalid auth token"), "a token is no part of it");
    assert!(restored.log_in("alice", "guess").await.unwrap_err().contains("authentication failed"));
    let alice = restored.log_in("alice", "alice").await.unwrap();
    assert!(read(&restored, &alice, FOO).await.contains(&format!(r#""value":"{FOO}""#)));
    assert!(read(&restored, &alice, BAR).await.contains("permission denied"));
    let root = restored.log_in("root", "root").await.unwrap();
    assert!(read(&restored, &root, BAR).await.contains(&format!(r#""value":"{BAR}""#)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_gets_past_a_frozen_member_behind_a_load_balancer() {
    let dir = tempfile::tempdir().unwrap();
    let member = Role::start_plain(dir.path(), "server", &single_member_flags(&dir.path().join("data")));
    // The kernel accepts connections for a frozen process.
    let frozen = TcpListener::bind("127.0.0.1:0").await.unwrap();
    for command in ["ctl", "utl"] {
        let ports = iter::once(frozen.local_addr().unwrap().port()).chain(iter::repeat(member.port));
        let balancer = balance(ports).await;
        let began = Instant::now();
        forebay(dir.path(), &format!("{command} snapshot save {command}.db --endpoints={balancer}")).unwrap();
        assert!(began.elapsed() < Duration::from_secs(15), "{command} took {:?}", began.elapsed());
        forebay(dir.path(), &format!("utl snapshot verify {command}.db")).unwrap();
    }
}

#[test]
fn a_backup_of_a_frozen_member_fails_soon() {
    let dir = tempfile::tempdir().unwrap();
    let frozen = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let began = Instant::now();
    let save = format!("utl snapshot save backup.db --endpoints={}", frozen.local_addr().unwrap());
    let error = forebay(dir.path(), &save).unwrap_err();
    assert!(began.elapsed() < Duration::from_secs(60), "it took {:?}", began.elapsed());
    assert!(error.contains("timed out"), "{error}");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}
