//! `utl heal`: replaces a damaged member by a new one with the same address. The leader sends it the data.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context as _, ensure};
use forebay_proto::{
    Error, MEMBER_URLS_KEY,
    etcdserverpb::{
        AlarmRequest, AlarmType, Member, MemberAddRequest, MemberListRequest, MemberRemoveRequest, ResponseHeader,
        alarm_request::AlarmAction, cluster_client::ClusterClient, maintenance_client::MaintenanceClient,
    },
};
use forebay_utl::{
    gotext,
    heal::{Files, Identity, process_with_old_db, scarce_space_beside},
};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status, metadata::MetadataValue};

use super::{
    arguments::read,
    live::{self, PortState, Session},
    outcome::{CommandResult, Failure, Out},
};
use crate::flags::{
    Problem, go,
    table::{Flag, Slot},
    url::Url,
};

/// The values of the flags.
#[derive(Clone, Debug)]
pub struct HealSettings {
    data_dir: String,
    wal_dir: String,
    member: String,
    peer_urls: Vec<Url>,
    is_learner: bool,
    force: bool,
    timeout: go::Duration,
    live: live::ConnectionSettings,
}

impl Default for HealSettings {
    fn default() -> HealSettings {
        HealSettings {
            data_dir: String::new(),
            wal_dir: String::new(),
            member: String::new(),
            peer_urls: Vec::new(),
            is_learner: false,
            force: false,
            timeout: go::Duration::from_secs(10),
            live: live::ConnectionSettings::default(),
        }
    }
}

impl live::HasConnection for HealSettings {
    fn live(&mut self) -> &mut live::ConnectionSettings {
        &mut self.live
    }
}

#[rustfmt::skip]
pub fn flags() -> Vec<Flag<HealSettings>> {
    use Slot::{Bool, Duration, Text, Urls};
    const GROUP: &str = "utl heal";
    let flag = Flag::<HealSettings>::new;
    let mut flags: Vec<Flag<HealSettings>> = vec![
        flag(GROUP, "data-dir", Text(|s| &mut s.data_dir), "The data directory of the stopped, damaged member."),
        flag(GROUP, "wal-dir", Text(|s| &mut s.wal_dir), "Directory of its log, if it is not in the data directory."),
        flag(GROUP, "member", Text(|s| &mut s.member), "The member's ID, as `forebay ctl member list` shows it. Required if the log no longer contains it."),
        flag(GROUP, "initial-advertise-peer-urls", Urls(|s| &mut s.peer_urls), "URLs where other members reach it. Required if the cluster no longer lists the member."),
        flag(GROUP, "learner", Bool(|s| &mut s.is_learner), "Add the member as a learner, if the cluster no longer lists it."),
        flag(GROUP, "force", Bool(|s| &mut s.force), "Continue although the files are undamaged, for a member whose keys differ (alarm CORRUPT), or that has lost a part of its log. Also continue if a proxy listens at the member's URL."),
        flag(GROUP, "timeout", Duration(|s| &mut s.timeout), "How long to wait for a file lock; 0 for no limit."),
    ];
    flags.extend(live::flags());
    flags
}

pub(super) fn run(args: &[String], out: Out<'_>) -> CommandResult {
    let mut settings = HealSettings::default();
    let words = read(&flags(), &mut settings, args)?;
    if settings.data_dir.is_empty() || settings.live.endpoints.is_empty() || !words.is_empty() {
        return Err(Failure::usage("heal needs --data-dir, and the --endpoints of healthy members"));
    }
    let files = Files {
        data_dir: PathBuf::from(&settings.data_dir),
        wal_dir: (!settings.wal_dir.is_empty()).then(|| PathBuf::from(&settings.wal_dir)),
    }
    .with_linked_log();
    if let Some(inner) = files.data_dir_below().filter(|_| !settings.force) {
        let problem =
            Problem::new(format!("{} has no directory `member`, but {} has", settings.data_dir, inner.display()));
        return Err(Failure::Failed(problem.hint("check --data-dir, or use --force to create the member here")));
    }
    files.check_member_dir()?;
    files.check_wal_dir()?;
    if !settings.force && files.is_healed() {
        let problem = Problem::new(format!("{} is healed already, and gets its data at the start", settings.data_dir));
        return Err(Failure::Failed(problem.hint("start the member, or use --force to replace it again")));
    }
    match files.damage(settings.timeout.to_std())? {
        Some(damage) => writeln!(out, "damaged: {damage}")?,
        None if settings.force => {}
        None => {
            let problem = Problem::new(format!("nothing is wrong with {}", settings.data_dir));
            return Err(Failure::Failed(problem.hint("start the member, or use --force to replace it anyway")));
        }
    }
    let logged = files.identity();
    let old = old_member_id(&settings, logged, files.is_unfinished())?;
    if !settings.force && files.belongs_to_others(old) {
        let problem = Problem::new(format!("the db file in {} does not list member {old:x}", settings.data_dir));
        return Err(Failure::Failed(
            problem.hint("check --data-dir, --wal-dir and --member, or use --force to replace it anyway"),
        ));
    }
    // The files are locked before the cluster removes the member, so that nobody can start the member in between.
    let locked = files.lock(settings.timeout.to_std())?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (new, add) = runtime.block_on(replace(&settings, old, logged, out))?;
    let aside = files.begin_anew(locked, new).map_err(|error| {
        let hint = format!("the cluster has replaced the member already; {}", how_to_resume(old, &add));
        Failure::Failed(Problem::new(error.to_string()).hint(hint))
    })?;
    if let Some(process) = aside.iter().find_map(|path| process_with_old_db(path)) {
        let problem =
            Problem::new(format!("process {process} has opened the old db file meanwhile, and may serve its data"));
        return Err(Failure::Failed(problem.hint("stop it and whatever restarts it, then heal again with --force")));
    }
    let names: Vec<_> = aside.iter().map(|path| path.display().to_string()).collect();
    let kept = if aside.is_empty() { String::new() } else { format!("; the old files are in {}", names.join(" and ")) };
    writeln!(
        out,
        "{} now belongs to member {:x}, which replaces {old:x}{kept}. Start it as before: the leader sends it all data",
        settings.data_dir, new.member_id,
    )?;
    if let Some(free) = aside.iter().find_map(|path| scarce_space_beside(path)) {
        writeln!(
            out,
            "but first move the old files to another disk, or delete them: only {} is free, and a member with a full \
             disk stops the writes of the whole cluster",
            gotext::humane_bytes(free)
        )?;
    } else if !aside.is_empty() {
        writeln!(out, "delete the old files when the member is healthy")?;
    }
    Ok(())
}

/// Returns the ID of the damaged member, from its log or from `--member`.
fn old_member_id(settings: &HealSettings, logged: Option<Identity>, is_unfinished: bool) -> anyhow::Result<u64> {
    let logged = logged.map(|logged| logged.member_id);
    // An interrupted run may have written the log of the new member, while its advice names the old one.
    if settings.member.is_empty() || is_unfinished && logged.is_some() {
        return logged.context(
            "the log no longer contains the member's ID. If the log is in another directory, give --wal-dir. If it is \
             lost, give --member, as `etcdctl member list` shows it",
        );
    }
    let id = u64::from_str_radix(&settings.member, 16).context("--member: write the id in hexadecimal digits")?;
    ensure!(
        logged.is_none_or(|logged| logged == id),
        "{} does not belong to member {id:x}; leave --member out",
        settings.data_dir
    );
    Ok(id)
}

/// Makes the cluster replace the member `old`, and returns the new member's identity and the request that added it.
/// After an interruption it can be repeated.
async fn replace(
    settings: &HealSettings,
    old: u64,
    logged: Option<Identity>,
    out: Out<'_>,
) -> anyhow::Result<(Identity, MemberAddRequest)> {
    // A linearizable list needs a quorum, so a response proves that the cluster works without the damaged member.
    let list = async |session: &Session| {
        let mut list = session.request(MemberListRequest { linearizable: true });
        // A gateway would list its own URL for every member.
        list.metadata_mut().insert(MEMBER_URLS_KEY, MetadataValue::from_static("true"));
        let listed = ClusterClient::new(session.channel.clone()).member_list(list).await;
        let needs_user = listed.as_ref().is_err_and(|status| Error::UserEmpty.matches(status));
        let problem = match needs_user {
            true => "auth is enabled, so add --user root:PASSWORD",
            false => {
                "the cluster does not work without this member; start the other members, or if most are lost, \
                 restore all from a snapshot"
            }
        };
        Ok(listed.context(problem)?.into_inner())
    };
    let (session, listed) = settings.live.first(list).await?;
    let mut cluster = ClusterClient::new(session.channel.clone());
    let ResponseHeader { cluster_id, member_id: answered_by, .. } = listed.header.unwrap_or_default();
    if let Some(logged) = logged {
        ensure!(
            logged.cluster_id == cluster_id,
            "{} belongs to cluster {:x}, but the members at {} belong to {cluster_id:x}",
            settings.data_dir,
            logged.cluster_id,
            settings.live.endpoints.join(",")
        );
    }
    let add = match listed.members.iter().find(|member| member.id == old) {
        Some(member) => {
            ensure!(answered_by != old, "member {old:x} is still running: it answers through --endpoints");
            let is_listed = |url: &Url| member.peer_ur_ls.contains(&url.to_string());
            ensure!(
                settings.peer_urls.iter().all(is_listed),
                "the cluster lists member {old:x} at {}; to move it, first run `forebay ctl member update {old:x} \
                 --peer-urls=URL`, or else leave --initial-advertise-peer-urls out",
                member.peer_ur_ls.join(",")
            );
            check_stopped(settings, member, logged.is_some()).await?;
            let add = MemberAddRequest { peer_ur_ls: member.peer_ur_ls.clone(), is_learner: member.is_learner };
            writeln!(out, "replacing member {old:x}; if this is interrupted, {}", how_to_resume(old, &add))?;
            out.flush()?;
            let remove = async || cluster.member_remove(session.request(MemberRemoveRequest { id: old })).await;
            match retry_while_unavailable(remove).await {
                // An attempt that timed out may have removed it.
                Err(status) if Error::MemberNotFound.matches(&status) => {}
                removed => drop(removed.with_context(|| format!("member remove; {}", how_to_resume(old, &add)))?),
            }
            writeln!(out, "removed member {old:x} at {}", member.peer_ur_ls.join(","))?;
            // A closed output must not leave the cluster with a member less.
            let _ = out.flush();
            add
        }
        // The member was removed before: by the operator, or by an interrupted heal.
        None => {
            let peer_urls: Vec<String> = settings.peer_urls.iter().map(Url::to_string).collect();
            ensure!(
                !peer_urls.is_empty(),
                "the cluster does not list member {old:x} any more: give --initial-advertise-peer-urls to add one in its \
                 place, and --learner if it was one"
            );
            let add = MemberAddRequest { peer_ur_ls: peer_urls, is_learner: settings.is_learner };
            let waits = |member: &&Member| member.client_ur_ls.is_empty() && member.peer_ur_ls == add.peer_ur_ls;
            if let Some(waiting) = listed.members.iter().find(waits) {
                return Ok((Identity { member_id: waiting.id, cluster_id }, add));
            }
            add
        }
    };
    // The alarm of a removed member would stay, and with it the cluster would refuse requests.
    let (action, alarm) = (AlarmAction::Deactivate.into(), AlarmType::Corrupt.into());
    let mut maintenance = MaintenanceClient::new(session.channel.clone());
    let disarm = async || maintenance.alarm(session.request(AlarmRequest { action, member_id: old, alarm })).await;
    if let Err(status) = retry_while_unavailable(disarm).await {
        let _ = writeln!(out, "cannot clear an alarm CORRUPT ({}); check `forebay ctl alarm list`", status.message());
    }
    let add_member = async || match cluster.member_add(session.request(add.clone())).await {
        // IDs depend on the second. A member that was added in this second and removed again has used this one.
        Err(status) if Error::MemberNotFound.matches(&status) => Err(Status::unavailable(status.message())),
        added => added,
    };
    let added = retry_while_unavailable(add_member).await;
    let first = match &added {
        Err(status) if Error::Unhealthy.matches(status) => "start the other members that are down, and ",
        _ => "",
    };
    let added = added.with_context(|| format!("member add; {first}{}", how_to_resume(old, &add)))?;
    let member_id = added.into_inner().member.context("the response contains no member")?.id;
    Ok((Identity { member_id, cluster_id }, add))
}

/// Fails if the member seems to run. `has_log` says that the locked directory has its log, which shows that it does
/// not. Otherwise its peer URLs are tried too, because its client URLs may be closed to this machine.
async fn check_stopped(settings: &HealSettings, member: &Member, has_log: bool) -> anyhow::Result<()> {
    let id = member.id;
    let may_run =
        |url| format!("member {id:x} may still be running: {url} accepts connections. If that is a proxy, add --force");
    for url in &member.client_ur_ls {
        let port = settings.live.probe(url, id).await;
        ensure!(port != PortState::Serving, "member {id:x} is still running: it answers at {url}");
        ensure!(port == PortState::Closed || settings.force, may_run(url));
    }
    for url in member.peer_ur_ls.iter().filter(|_| !has_log && !settings.force) {
        ensure!(!live::accepts_connections(url).await, may_run(url));
    }
    Ok(())
}

fn how_to_resume(old: u64, add: &MemberAddRequest) -> String {
    let learner = if add.is_learner { " --learner" } else { "" };
    format!(
        "run this command again, with --member={old:x} --initial-advertise-peer-urls={}{learner}",
        add.peer_ur_ls.join(",")
    )
}

const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(200);

/// Repeats a change of the members while the cluster is unavailable. A cluster refuses changes until its members have
/// been connected for five seconds, and it takes a moment to notice that the damaged member has stopped.
async fn retry_while_unavailable<T>(mut change: impl AsyncFnMut() -> Result<T, Status>) -> Result<T, Status> {
    let began = Instant::now();
    loop {
        let answered = timeout(RETRY_TIMEOUT, change()).await;
        match answered.unwrap_or_else(|_| Err(Status::deadline_exceeded("the member does not answer"))) {
            Err(status) if status.code() == Code::Unavailable && began.elapsed() < RETRY_TIMEOUT => sleep(PAUSE).await,
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_of_an_interrupted_run_works_after_it_has_written_the_new_log() {
        let settings = HealSettings { member: "a".to_owned(), ..HealSettings::default() };
        let new = Some(Identity { member_id: 0xb, cluster_id: 1 });
        assert_eq!(old_member_id(&settings, new, true).unwrap(), 0xb);
        assert_eq!(old_member_id(&settings, None, true).unwrap(), 0xa);
        old_member_id(&settings, new, false).unwrap_err();
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_is_repeated_only_while_the_cluster_is_unavailable() {
        let unhealthy = || Status::from(Error::Unhealthy);
        let healthy_at = Instant::now() + Duration::from_secs(5);
        retry_while_unavailable(async || if Instant::now() < healthy_at { Err(unhealthy()) } else { Ok(()) })
            .await
            .unwrap();

        let began = Instant::now();
        retry_while_unavailable::<()>(async || Err(Status::permission_denied("not root"))).await.unwrap_err();
        assert_eq!(began.elapsed(), Duration::ZERO);

        let refusal = retry_while_unavailable::<()>(async || Err(unhealthy())).await.unwrap_err();
        assert_eq!((refusal.message(), began.elapsed()), (unhealthy().message(), RETRY_TIMEOUT));
    }
}
