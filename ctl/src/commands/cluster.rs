//! `member`, `alarm`, `move-leader` and `downgrade`.

use std::rc::Rc;

use forebay_proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, DowngradeRequest, MemberAddRequest, MemberListRequest, MemberPromoteRequest,
    MemberRemoveRequest, MemberUpdateRequest, MoveLeaderRequest, alarm_request::AlarmAction,
    downgrade_request::DowngradeAction,
};

use super::{endpoint, kv::is_serializable};
use crate::{
    call::{Call, connect},
    client::{Client, Error, RetryPolicy, stubs},
    go,
    outcome::{CommandResult, Failure, status},
    print::{ChangeResponse, Format, environment},
    screen,
};

pub async fn list(call: Rc<Call>) -> CommandResult {
    let ask = MemberListRequest { linearizable: !is_serializable(&call.given)? };
    let client = call.client().await?;
    let send = async |channel, ask| stubs::cluster(channel).member_list(ask).await;
    call.print(&client.call(RetryPolicy::Safe, call.deadline(), ask, send).await?)
}

pub async fn add(call: Rc<Call>) -> CommandResult {
    let words = call.given.texts();
    let name = match &words[..] {
        [] => return Err(Failure::arguments("member name not provided")),
        [name] => name,
        several => {
            let urls = several.iter().filter(|word| word.to_lowercase().starts_with("http"));
            let meant: String = urls.map(|url| format!(", did you mean --peer-urls={url}")).collect();
            return Err(Failure::arguments(format!("too many arguments{meant}")));
        }
    };
    let urls = peer_urls(&call)?;
    let client = call.client().await?;
    let ask = MemberAddRequest { peer_ur_ls: check_peer_urls(&call, &urls)?, is_learner: call.given.is("learner") };
    let send = async |channel, ask| stubs::cluster(channel).member_add(ask).await;
    let answer = client.call(RetryPolicy::Never, call.deadline(), ask, send).await?;
    let member = answer.member.clone().unwrap_or_default();
    let role = if member.is_learner { " as learner " } else { " " };
    let sentence = format!("Member {:16x} added{role}to cluster {:16x}", member.id, cluster(answer.header.as_ref()));
    let environment = environment(name, &urls, &answer);
    if answer.members.iter().any(|other| other.name == *name) {
        screen::print_hint(&format!(
            "Another member is called {name}. Give the new one another name in the variables below."
        ));
    }
    call.print(&ChangeResponse { sentence, answer })?;
    if call.printer()?.format == Format::Simple {
        screen::print_line(&environment)?;
    }
    Ok(())
}

fn peer_urls(call: &Call) -> Result<String, Failure> {
    let urls = call.given.text("peer-urls");
    if urls.is_empty() { Err(Failure::arguments("member peer urls not provided")) } else { Ok(urls) }
}

fn cluster(header: Option<&forebay_proto::etcdserverpb::ResponseHeader>) -> u64 {
    header.map_or(0, |header| header.cluster_id)
}

/// Returns the member ID from the only argument.
fn id(call: &Call) -> Result<u64, Failure> {
    let [id] = &call.given.texts()[..] else { return Err(Failure::arguments("member ID is not provided")) };
    go::parse_uint_radix(id, 16).map_err(|error| {
        let why = error.strconv_text("ParseUint", id);
        Failure::arguments(format!("bad member ID arg ({why}), expecting ID in Hex"))
    })
}

pub async fn remove(call: Rc<Call>) -> CommandResult {
    let id = id(&call)?;
    let client = call.client().await?;
    let send = async |channel, ask| stubs::cluster(channel).member_remove(ask).await;
    let answer = client.call(RetryPolicy::Never, call.deadline(), MemberRemoveRequest { id }, send).await?;
    let sentence = format!("Member {id:16x} removed from cluster {:16x}", cluster(answer.header.as_ref()));
    call.print(&ChangeResponse { sentence, answer })
}

pub async fn update(call: Rc<Call>) -> CommandResult {
    let id = id(&call)?;
    let peer_ur_ls = check_peer_urls(&call, &peer_urls(&call)?)?;
    let client = call.client().await?;
    let send = async |channel, ask| stubs::cluster(channel).member_update(ask).await;
    let answer = client.call(RetryPolicy::Never, call.deadline(), MemberUpdateRequest { id, peer_ur_ls }, send).await?;
    let sentence = format!("Member {id:16x} updated in cluster {:16x}", cluster(answer.header.as_ref()));
    call.print(&ChangeResponse { sentence, answer })
}

pub async fn promote(call: Rc<Call>) -> CommandResult {
    let id = id(&call)?;
    let client = call.client().await?;
    let send = async |channel, ask| stubs::cluster(channel).member_promote(ask).await;
    let answer = client.call(RetryPolicy::Never, call.deadline(), MemberPromoteRequest { id }, send).await?;
    let sentence = format!("Member {id:16x} promoted in cluster {:16x}", cluster(answer.header.as_ref()));
    call.print(&ChangeResponse { sentence, answer })
}

/// Lists or disarms alarms.
pub async fn alarm(
    client: &Client,
    until: Option<std::time::Instant>,
    action: AlarmAction,
    member_id: u64,
    alarm: i32,
) -> Result<AlarmResponse, Error> {
    let ask = AlarmRequest { action: action.into(), member_id, alarm };
    client.call(RetryPolicy::Safe, until, ask, async |channel, ask| stubs::maintenance(channel).alarm(ask).await).await
}

pub async fn alarms(call: Rc<Call>) -> CommandResult {
    if !call.given.words.is_empty() {
        return Err(Failure::arguments("alarm list command accepts no arguments"));
    }
    let client = call.client().await?;
    call.print(&alarm(&client, call.deadline(), AlarmAction::Get, 0, 0).await?)
}

pub async fn disarm(call: Rc<Call>) -> CommandResult {
    if !call.given.words.is_empty() {
        return Err(Failure::arguments("alarm disarm command accepts no arguments"));
    }
    let client = call.client().await?;
    let until = call.deadline();
    // The output has no header, because it joins the responses of several requests.
    let mut ended = AlarmResponse::default();
    for raised in alarm(&client, until, AlarmAction::Get, 0, 0).await?.alarms {
        let answer = alarm(&client, until, AlarmAction::Deactivate, raised.member_id, raised.alarm).await?;
        ended.alarms.extend(answer.alarms);
    }
    call.print(&ended)
}

pub async fn move_leader(call: Rc<Call>) -> CommandResult {
    let [target] = &call.given.texts()[..] else {
        return Err(Failure::arguments("move-leader command needs 1 argument"));
    };
    let target = go::parse_uint_radix(target, 16)
        .map_err(|error| Failure::arguments(error.strconv_text("ParseUint", target)))?;
    call.printer()?;
    let until = call.deadline();
    let endpoints = call.endpoints().await?;
    for endpoint in &endpoints {
        let client = connect(call.settings(vec![endpoint.clone()])?).await?;
        let status = endpoint::ask_status(&client, until).await?;
        if status.header.is_none_or(|header| header.member_id != status.leader) {
            continue;
        }
        let send = async |channel, ask| stubs::maintenance(channel).move_leader(ask).await;
        let answer = client.call(RetryPolicy::Safe, until, MoveLeaderRequest { target_id: target }, send).await?;
        let sentence = format!("Leadership transferred from {:x} to {target:x}", status.leader);
        return call.print(&ChangeResponse { sentence, answer });
    }
    Err(Failure::new(status::ARGUMENTS, format!("no leader endpoint given at [{}]", endpoints.join(" ")))
        .hint("`endpoint status --cluster -w table` shows which member leads."))
}

pub async fn validate(call: Rc<Call>) -> CommandResult {
    let version = version(&call)?;
    change_version(&call, DowngradeAction::Validate, version, "validate").await
}

pub async fn downgrade(call: Rc<Call>) -> CommandResult {
    let version = version(&call)?;
    change_version(&call, DowngradeAction::Enable, version, "enable").await
}

pub async fn cancel_downgrade(call: Rc<Call>) -> CommandResult {
    change_version(&call, DowngradeAction::Cancel, String::new(), "cancel").await
}

fn version(call: &Call) -> Result<String, Failure> {
    match &call.given.texts()[..] {
        [] => Err(Failure::arguments("TARGET_VERSION not provided")),
        [version] if version.is_empty() => Err(Failure::arguments("target version not provided")),
        [version] => Ok(version.clone()),
        _ => Err(Failure::arguments("too many arguments")),
    }
}

/// Checks peer URLs. A cluster may accept URLs with which the member cannot start.
fn check_peer_urls(call: &Call, urls: &str) -> Result<Vec<String>, Failure> {
    (call.host.check_urls)(urls).map_err(|why| Failure::new(status::ERROR, why))?;
    Ok(urls.split(',').map(str::to_owned).collect())
}

async fn change_version(call: &Call, action: DowngradeAction, version: String, what: &str) -> CommandResult {
    let client = call.client().await?;
    let ask = DowngradeRequest { action: action.into(), version };
    let send = async |channel, ask| stubs::maintenance(channel).downgrade(ask).await;
    let answer = client.call(RetryPolicy::Never, call.deadline(), ask, send).await?;
    call.print(&ChangeResponse {
        sentence: format!("Downgrade {what} success, cluster version {}", answer.version),
        answer,
    })
}
