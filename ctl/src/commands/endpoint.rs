//! `endpoint` and `defrag`: commands about single members.

use std::{
    rc::Rc,
    time::{Duration, Instant},
};

use forebay_proto::{
    Error as Known, MEMBER_URLS_KEY,
    etcdserverpb::{
        AlarmType, DefragmentRequest, HashKvRequest, HashKvResponse, MemberListRequest, RangeRequest, StatusRequest,
        StatusResponse, alarm_request::AlarmAction,
    },
};
use futures::future::join_all;
use tonic::{Request, metadata::MetadataValue};

use super::cluster;
use crate::{
    call::{Call, run_utl},
    client::{Client, ClientSettings, Error, RetryPolicy, stubs},
    go,
    outcome::{CommandResult, Failure, status},
    print::{EndpointHash, EndpointHealth, EndpointStatus},
    screen::{self, Progress},
};

/// Returns the endpoints of the flags, or with `--cluster` those of all members.
async fn endpoints(call: &Call) -> Result<Vec<String>, Failure> {
    call.printer()?;
    if !call.given.is("cluster") {
        return call.endpoints().await;
    }
    let client = call.client().await?;
    let mut urls = client_urls(call, &client, false).await?;
    // A gateway gives every member its own URL. Through it, one member would be checked or defragmented several times.
    if repeated(&urls).is_some() {
        urls = client_urls(call, &client, true).await?;
    }
    if let Some(shared) = repeated(&urls) {
        screen::print_error(&format!(
            "Warning: several members have the URL {shared}, so --cluster does not reach each of them. Give the \
             members' own URLs in --endpoints."
        ));
    }
    Ok(urls)
}

/// Returns the client URLs in the member list. With `skips_gateways`, gateways do not replace them with their own.
async fn client_urls(call: &Call, client: &Client, skips_gateways: bool) -> Result<Vec<String>, Failure> {
    let send = async |channel, mut ask: Request<MemberListRequest>| {
        if skips_gateways {
            ask.metadata_mut().insert(MEMBER_URLS_KEY, MetadataValue::from_static("true"));
        }
        stubs::cluster(channel).member_list(ask).await
    };
    let ask = MemberListRequest { linearizable: true };
    let members = client.call(RetryPolicy::Safe, call.deadline(), ask, send).await.map_err(|error| {
        let text = format!("failed to fetch endpoints from etcd cluster member list: {error}");
        Failure::Failed { status: status::ERROR, text, hint: error.hint() }
    })?;
    Ok(members.members.into_iter().flat_map(|member| member.client_ur_ls).collect())
}

/// Returns a URL that is in the list more than once.
fn repeated(urls: &[String]) -> Option<&String> {
    urls.iter().find(|url| urls.iter().filter(|other| other == url).count() > 1)
}

/// Formats a duration like Go.
fn format_duration(duration: Duration) -> String {
    go::Duration(i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)).to_string()
}

pub async fn health(call: Rc<Call>) -> CommandResult {
    let mut checks = Vec::new();
    for endpoint in endpoints(&call).await? {
        let settings = call.settings(vec![endpoint.clone()])?;
        checks.push(check_health(endpoint, settings, call.given.duration("command-timeout")));
    }
    let found = join_all(checks).await;
    call.print(&found)?;
    match found.iter().all(|health| health.error.is_empty()) {
        true => Ok(()),
        false => Err(Failure::new(status::ERROR, "unhealthy cluster")),
    }
}

/// Checks an endpoint. It is healthy if its cluster responds and no alarm is active.
async fn check_health(endpoint: String, settings: ClientSettings, patience: Duration) -> EndpointHealth {
    let client = match Client::new(settings).await {
        Ok(client) => client,
        Err(error) => return EndpointHealth { endpoint, took: String::new(), error: error.to_string() },
    };
    let began = Instant::now();
    let until = Some(began + patience);
    let ask = RangeRequest { key: "health".into(), ..RangeRequest::default() };
    let send = async |channel, ask| stubs::kv(channel).range(ask).await;
    let answered = client.call(RetryPolicy::Safe, until, ask, send).await.map(drop);
    let took = format_duration(began.elapsed());
    let error = match answered {
        // A refused permission also proves that the cluster has a quorum.
        Err(error) if !error.is(Known::PermissionDenied) => {
            error.hint().inspect(|hint| screen::print_hint(hint));
            error.to_string()
        }
        _ => match cluster::alarm(&client, until, AlarmAction::Get, 0, 0).await {
            Err(_) => "Unable to fetch the alarm list".to_owned(),
            Ok(answer) if answer.alarms.is_empty() => String::new(),
            Ok(answer) => {
                let name = |alarm: i32| match AlarmType::try_from(alarm) {
                    Ok(AlarmType::Nospace) => "NOSPACE ",
                    Ok(AlarmType::Corrupt) => "CORRUPT ",
                    _ => "UNKNOWN ",
                };
                let names: String = answer.alarms.iter().map(|raised| name(raised.alarm)).collect();
                format!("Active Alarm(s): {names}")
            }
        },
    };
    EndpointHealth { endpoint, took, error }
}

pub async fn ask_status(client: &Client, until: Option<Instant>) -> Result<StatusResponse, Error> {
    let send = async |channel, ask| stubs::maintenance(channel).status(ask).await;
    client.call(RetryPolicy::Safe, until, StatusRequest {}, send).await
}

/// Connects to one of several endpoints. If its member does not answer the login, this stores etcdctl's failure in
/// `failed_login` and returns `None`, so that the command can go on with the others.
async fn connect_or_skip(
    call: &Call,
    endpoint: &str,
    failed_login: &mut Option<Failure>,
) -> Result<Option<Rc<Client>>, Failure> {
    match Client::new(call.settings(vec![endpoint.to_owned()])?).await {
        Ok(client) => Ok(Some(client)),
        Err(error @ Error::Deadline { .. }) => {
            *failed_login = Some(Failure::request(status::CONNECTION, &error));
            Ok(None)
        }
        Err(error) => Err(Failure::request(status::CONNECTION, &error)),
    }
}

/// Sends a request to one endpoint after another. Returns the responses, and the last failure if there was one.
async fn each<A>(
    call: &Call,
    what: &str,
    ask: impl AsyncFn(&Client, Option<Instant>) -> Result<A, Error>,
    failure: fn(Error) -> Failure,
) -> Result<(Vec<(String, A)>, Option<Failure>), Failure> {
    let (mut answers, mut failed, mut failed_login) = (Vec::new(), None, None);
    for endpoint in endpoints(call).await? {
        let Some(client) = connect_or_skip(call, &endpoint, &mut failed_login).await? else { continue };
        match ask(&client, call.deadline()).await {
            Ok(answer) => answers.push((endpoint, answer)),
            Err(error) => {
                screen::print_error(&format!("Failed to get the {what} of endpoint {endpoint} ({error})"));
                error.hint().inspect(|hint| screen::print_hint(hint));
                failed = Some(failure(error));
            }
        }
    }
    match failed_login {
        Some(failure) if answers.is_empty() => Err(failure),
        failed_login => Ok((answers, failed_login.or(failed))),
    }
}

pub async fn status(call: Rc<Call>) -> CommandResult {
    let (answers, failed) = each(&call, "status", ask_status, |_| Failure::already_printed()).await?;
    call.print(&answers.into_iter().map(|(endpoint, answer)| EndpointStatus { endpoint, answer }).collect::<Vec<_>>())?;
    failed.map_or(Ok(()), Err)
}

pub async fn hash(call: Rc<Call>) -> CommandResult {
    let revision = call.given.int("rev");
    let ask = async |client: &Client, until| -> Result<HashKvResponse, Error> {
        let send = async |channel, ask| stubs::maintenance(channel).hash_kv(ask).await;
        client.call(RetryPolicy::Safe, until, HashKvRequest { revision }, send).await
    };
    let (answers, failed) = each(&call, "hash", ask, Failure::from).await?;
    call.print(&answers.into_iter().map(|(endpoint, answer)| EndpointHash { endpoint, answer }).collect::<Vec<_>>())?;
    failed.map_or(Ok(()), Err)
}

pub async fn defragment(call: Rc<Call>) -> CommandResult {
    let data_dir = call.given.text("data-dir");
    if !data_dir.is_empty() {
        let words = ["defrag", "--data-dir", &data_dir].map(str::to_owned);
        return run_utl(&call, &words);
    }
    let (mut failed, mut failed_login) = (None, None);
    for endpoint in endpoints(&call).await? {
        let Some(client) = connect_or_skip(&call, &endpoint, &mut failed_login).await? else { continue };
        let mut progress = Progress::new();
        progress.show(&format!("defragmenting {endpoint}, which answers nobody meanwhile"));
        let began = Instant::now();
        let defragmented = defragment_one(&client, call.deadline()).await;
        drop(progress);
        let took = format_duration(began.elapsed());
        match defragmented {
            Ok(()) => screen::print_report(&format!("Finished defragmenting etcd member[{endpoint}]. took {took}"))?,
            Err(error) => {
                failed = Some(Failure::already_printed());
                screen::print_error(&format!("Failed to defragment etcd member[{endpoint}]. took {took}. ({error})"));
                if matches!(error, Error::Deadline { because: None }) {
                    screen::print_hint("The member goes on with it. --command-timeout says how long to wait.");
                }
            }
        }
    }
    failed_login.or(failed).map_or(Ok(()), Err)
}

/// Defragments the member to which the client is connected.
pub async fn defragment_one(client: &Client, until: Option<Instant>) -> Result<(), Error> {
    let send = async |channel, ask| stubs::maintenance(channel).defragment(ask).await;
    client.call(RetryPolicy::Never, until, DefragmentRequest {}, send).await.map(drop)
}
