//! `snapshot`.

use std::{path::PathBuf, rc::Rc};

use forebay_proto::etcdserverpb::SnapshotRequest;
use forebay_utl::{files, gotext::humane_bytes};
use tonic::Request;

use crate::{
    call::{Call, os_string, run_utl, wait_with_notice},
    client::{
        Client, Error,
        stubs::{self, LimitedChannel},
        within,
    },
    outcome::{CommandResult, Failure, status},
    screen::{self, Progress},
    snapshot::{self, SaveError},
};

pub async fn save(call: Rc<Call>) -> CommandResult {
    let [path] = &call.given.words[..] else {
        return Err(Failure::arguments("snapshot save expects one argument <filename>"));
    };
    let path = PathBuf::from(os_string(path));
    files::must_not_be_a_members(&path).map_err(|error| Failure::new(status::INTERRUPTED, error.to_string()))?;
    call.printer()?;
    let endpoints = call.endpoints().await?;
    if endpoints.len() != 1 {
        let text = format!("snapshot must be requested to one selected node, not multiple [{}]", endpoints.join(" "));
        return Err(Failure::new(status::INTERRUPTED, text));
    }
    let interrupted = |error: &Error| Failure::request(status::INTERRUPTED, error);
    let client = Client::new(call.settings(endpoints)?).await.map_err(|error| interrupted(&error))?;
    // A large snapshot takes long, so only an explicit `--command-timeout` applies.
    let until = if call.given.has("command-timeout") { call.deadline() } else { None };
    let send = async |limited: LimitedChannel, ask: Request<_>| {
        snapshot::warn_without_leader(limited.channel.clone(), ask.metadata().clone()).await;
        stubs::maintenance(limited).snapshot(ask).await
    };
    let opened = wait_with_notice(client.open(until, false, SnapshotRequest {}, send), "the member").await;
    let mut pieces = opened.map_err(|error| interrupted(&error))?;
    let mut progress = Progress::new();
    let next = async || within(until, client.next(&mut pieces)).await?;
    let saved = snapshot::save(&path, next, |done, all| {
        progress.part(done, all, || format!("{} of {}", humane_bytes(done), humane_bytes(all)));
    });
    let saved = saved.await;
    drop(progress);
    let saved = saved.map_err(|error| {
        let failure = Failure::new(status::INTERRUPTED, error.to_string());
        match error {
            SaveError::Receive(Error::Broken(why)) => failure.hint(format!("{why}\nNothing was saved.")),
            _ => failure,
        }
    })?;
    screen::print_report(&format!("Snapshot saved at {}", path.display()))?;
    if !saved.version.is_empty() {
        screen::print_report(&format!("Server version {}", saved.version))?;
    }
    Ok(())
}

/// Runs the commands for snapshot files that etcdctl had until 3.5, and etcdutl has since.
pub async fn offline(call: Rc<Call>) -> CommandResult {
    let mut words = vec!["snapshot".to_owned(), call.given.path.name.to_owned()];
    words.extend(call.given.texts());
    run_utl(&call, &words)
}

/// Refuses a command of etcdctl 3.4. Later releases cannot read the store of API version 2.
pub async fn migrate(_: Rc<Call>) -> CommandResult {
    let text = "migrate is not built in: it moves keys of version 2 of the API, which etcd has no more";
    Err(Failure::new(status::FEATURE, text).hint("etcdctl 3.4 does it, on the directory of a stopped member."))
}

/// Refuses a command that etcdctl had until 3.5 with `ETCDCTL_API=2`.
pub async fn backup(_: Rc<Call>) -> CommandResult {
    let text = "backup is not built in: it belongs to version 2 of the API, which etcd has no more; use snapshot save";
    Err(Failure::new(status::ERROR, text))
}
