//! `lease`.

use std::rc::Rc;

use forebay_proto::etcdserverpb::{LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest};
use tokio::{sync::mpsc, task};

use crate::{
    call::{Call, without_timeout},
    client::{Error, KeepAlive, RetryPolicy, stubs},
    go,
    outcome::{CommandResult, Failure, status},
    output_thread,
    print::{ChangeResponse, Format, LeaseTimeToLive},
    screen,
};

pub async fn grant(call: Rc<Call>) -> CommandResult {
    let [ttl] = &call.given.texts()[..] else {
        return Err(Failure::arguments("lease grant command needs TTL argument"));
    };
    let ttl = go::parse_int_radix(ttl, 10)
        .map_err(|error| Failure::arguments(format!("bad TTL ({})", error.strconv_text("ParseInt", ttl))))?;
    let client = call.client().await?;
    let ask = LeaseGrantRequest { ttl, id: 0 };
    // This may be sent again. If it creates a second lease, that lease expires by itself.
    let send = async |channel, ask| stubs::lease(channel).lease_grant(ask).await;
    let answered = client.call(RetryPolicy::Safe, call.deadline(), ask, send).await;
    call.print(&answered.map_err(|error| failed("grant", &error))?)
}

pub async fn revoke(call: Rc<Call>) -> CommandResult {
    let id = id(&call, "lease revoke command needs 1 argument")?;
    let client = call.client().await?;
    let ask = LeaseRevokeRequest { id };
    let send = async |channel, ask| stubs::lease(channel).lease_revoke(ask).await;
    let answer =
        client.call(RetryPolicy::Safe, call.deadline(), ask, send).await.map_err(|error| failed("revoke", &error))?;
    call.print(&ChangeResponse { sentence: format!("lease {id:016x} revoked"), answer })
}

fn failed(what: &str, error: &Error) -> Failure {
    let failure = Failure::new(status::ERROR, format!("failed to {what} lease ({error})"));
    match error.hint() {
        Some(hint) => failure.hint(hint),
        None => failure,
    }
}

pub async fn remaining(call: Rc<Call>) -> CommandResult {
    let id = id(&call, "lease timetolive command needs lease ID as argument")?;
    let has_keys = call.given.is("keys");
    let client = call.client().await?;
    let ask = LeaseTimeToLiveRequest { id, keys: has_keys };
    let send = async |channel, ask| stubs::lease(channel).lease_time_to_live(ask).await;
    let answer = without_connection(without_timeout(client.call(RetryPolicy::Safe, None, ask, send)).await)?;
    call.print(&LeaseTimeToLive { answer, has_keys })
}

pub async fn list(call: Rc<Call>) -> CommandResult {
    let client = call.client().await?;
    let send = async |channel, ask| stubs::lease(channel).lease_leases(ask).await;
    let answered = without_timeout(client.call(RetryPolicy::Safe, None, LeaseLeasesRequest {}, send)).await;
    call.print(&without_connection(answered)?)
}

/// Sets the exit status that etcdctl has for all failures of this command.
fn without_connection<T>(answered: Result<T, Failure>) -> Result<T, Failure> {
    answered.map_err(|failure| match failure {
        Failure::Failed { text, hint, .. } => Failure::Failed { status: status::CONNECTION, text, hint },
        other => other,
    })
}

pub async fn keep_alive(call: Rc<Call>) -> CommandResult {
    let id = id(&call, "lease keep-alive command needs lease ID as argument")?;
    let client = call.client().await?;
    if call.given.is("once") {
        let renewed = without_timeout(KeepAlive::once(client, id)).await;
        return call.print(&without_connection(renewed)?);
    }
    output_thread::start()?;
    let mut renewals = KeepAlive::new(client, id);
    // The renewals go on while nobody reads the output. As in etcd's Go client, their responses are dropped then.
    let (queue, mut responses) = mpsc::channel(16);
    task::spawn_local(async move {
        while let Some(renewed) = renewals.next().await {
            let _ = queue.try_send(renewed);
        }
    });
    while let Some(renewed) = responses.recv().await {
        call.print_async(&renewed).await?;
    }
    if call.printer()?.format == Format::Simple {
        output_thread::run(move || screen::print_line(&format!("lease {id:016x} expired or revoked."))).await?;
    }
    Ok(())
}

/// Returns the lease ID from the only argument.
fn id(call: &Call, otherwise: &str) -> Result<i64, Failure> {
    let [id] = &call.given.texts()[..] else { return Err(Failure::arguments(otherwise)) };
    go::parse_int_radix(id, 16).map_err(|error| {
        let why = error.strconv_text("ParseInt", id);
        Failure::arguments(format!("bad lease ID arg ({why}), expecting ID in Hex"))
    })
}
