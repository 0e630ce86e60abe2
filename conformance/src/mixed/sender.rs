//! Sends actions to the members of a cluster as different users.

use std::{
    collections::{BTreeSet, HashMap},
    fmt,
    time::Duration,
};

use forebay_proto::etcdserverpb::{
    alarm_request::AlarmAction, auth_client::AuthClient, cluster_client::ClusterClient, kv_client::KvClient,
    lease_client::LeaseClient, maintenance_client::MaintenanceClient, *,
};
use futures::future::join_all;
use rand::{RngExt as _, rngs::StdRng, seq::IndexedRandom as _};
use tonic::{Code, Request, Status, transport::Channel};

use super::{
    actions::Action,
    etcd_bugs::{ClusterCondition, triggered_bug},
};
use crate::{cluster::ClusterMember, grpc, peers::Release, programs::Op, target::TargetKind};

const ROOT: &str = "root";
/// Time limit for a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection to one member, with a user's token if the user is logged in.
#[derive(Clone, Debug)]
pub struct Caller {
    channel: Channel,
    token: Option<String>,
}

impl Caller {
    pub fn request<T>(&self, message: T) -> Request<T> {
        grpc::request(message, self.token.as_deref(), RESPONSE_TIMEOUT)
    }

    pub fn auth(&self) -> AuthClient<Channel> {
        AuthClient::new(self.channel.clone())
    }

    pub fn leases(&self) -> LeaseClient<Channel> {
        LeaseClient::new(self.channel.clone())
    }

    pub fn maintenance(&self) -> MaintenanceClient<Channel> {
        MaintenanceClient::new(self.channel.clone())
    }

    pub fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone())
    }

    pub fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel.clone())
    }

    async fn learner(&self) -> Result<u64, Status> {
        let list = self.cluster().member_list(self.request(MemberListRequest::default())).await?.into_inner();
        let learner = list.members.iter().find(|member| member.is_learner);
        learner.map(|learner| learner.id).ok_or_else(|| Status::not_found("there is no learner"))
    }

    pub async fn send(&self, action: &Action, ids: &[u64]) -> Result<(), Status> {
        match action.clone() {
            Action::Keys(op) => match op {
                Op::Put(put) => self.kv().put(self.request(put)).await.map(drop),
                Op::Delete(delete) => self.kv().delete_range(self.request(delete)).await.map(drop),
                Op::Txn(txn) => self.kv().txn(self.request(txn)).await.map(drop),
                Op::Compact(compaction) => self.kv().compact(self.request(compaction)).await.map(drop),
                Op::Grant(grant) => self.leases().lease_grant(self.request(grant)).await.map(drop),
                Op::Revoke(revoke) => self.leases().lease_revoke(self.request(revoke)).await.map(drop),
                Op::Defragment => self.maintenance().defragment(self.request(DefragmentRequest {})).await.map(drop),
                other => unreachable!("{other:?} changes nothing"),
            },
            Action::UserAdd(add) => self.auth().user_add(self.request(add)).await.map(drop),
            Action::UserDelete(delete) => self.auth().user_delete(self.request(delete)).await.map(drop),
            Action::PasswordChange(change) => self.auth().user_change_password(self.request(change)).await.map(drop),
            Action::RoleAdd(add) => self.auth().role_add(self.request(add)).await.map(drop),
            Action::RoleDelete(delete) => self.auth().role_delete(self.request(delete)).await.map(drop),
            Action::RoleGrant(grant) => self.auth().user_grant_role(self.request(grant)).await.map(drop),
            Action::RoleRevoke(revoke) => self.auth().user_revoke_role(self.request(revoke)).await.map(drop),
            Action::PermissionGrant(grant) => self.auth().role_grant_permission(self.request(grant)).await.map(drop),
            Action::PermissionRevoke(revoke) => {
                self.auth().role_revoke_permission(self.request(revoke)).await.map(drop)
            }
            Action::AuthEnable => self.auth().auth_enable(self.request(AuthEnableRequest {})).await.map(drop),
            Action::AuthDisable => self.auth().auth_disable(self.request(AuthDisableRequest {})).await.map(drop),
            Action::Alarm(alarm) => self.maintenance().alarm(self.request(alarm)).await.map(drop),
            Action::LearnerAdd(add) => self.cluster().member_add(self.request(add)).await.map(drop),
            Action::LearnerUpdate(peer_ur_ls) => {
                let id = self.learner().await?;
                self.cluster().member_update(self.request(MemberUpdateRequest { id, peer_ur_ls })).await.map(drop)
            }
            Action::LearnerRemove => {
                let id = self.learner().await?;
                self.cluster().member_remove(self.request(MemberRemoveRequest { id })).await.map(drop)
            }
            Action::MoveLeader(index) => {
                let transfer = MoveLeaderRequest { target_id: ids[index % ids.len()] };
                self.maintenance().move_leader(self.request(transfer)).await.map(drop)
            }
        }
    }
}

/// Sends actions to the running voters, and tracks the cluster's auth and alarm state from the responses.
#[derive(Debug)]
pub struct ActionSender {
    release: Release,
    members: Vec<(TargetKind, Channel)>,
    ids: Vec<u64>,
    /// Auth tokens by member index and user name.
    tokens: HashMap<(usize, String), String>,
    is_auth_on: bool,
    alarms: BTreeSet<i32>,
    /// Set when alarms of two types are active at once, and cleared when no alarm is left.
    has_hidden_alarm: bool,
    /// Statistics for failure reports.
    counts: RequestCounts,
}

#[derive(Clone, Copy, Debug, Default)]
struct RequestCounts {
    done: usize,
    refused: usize,
    /// Requests that would trigger a bug of the etcd release.
    forebay_only: usize,
    /// Requests for Forebay only that were not sent, because no Forebay member was running.
    left_out: usize,
}

impl fmt::Display for ActionSender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RequestCounts { done, refused, forebay_only, left_out } = self.counts;
        write!(f, "{done} requests carried out, {refused} refused, {forebay_only} for ours alone, {left_out} left out")
    }
}

impl ActionSender {
    pub fn new(release: Release) -> ActionSender {
        ActionSender {
            release,
            members: Vec::new(),
            ids: Vec::new(),
            tokens: HashMap::new(),
            is_auth_on: false,
            alarms: BTreeSet::new(),
            has_hidden_alarm: false,
            counts: RequestCounts::default(),
        }
    }

    /// Sends to these members from now on.
    pub async fn set_members<'n>(&mut self, members: impl Iterator<Item = &'n ClusterMember>) -> anyhow::Result<()> {
        self.members = members.map(|node| (node.kind, node.channel.clone())).collect();
        self.tokens.clear();
        self.ids.clear();
        for member in 0..self.members.len() {
            let caller = self.root(member).await;
            let status = caller.maintenance().status(caller.request(StatusRequest {})).await?.into_inner();
            self.ids.push(status.header.unwrap_or_default().member_id);
        }
        Ok(())
    }

    /// Creates the user root, without which auth cannot be enabled.
    pub async fn add_root(&mut self) -> anyhow::Result<()> {
        let caller = self.anonymous(0);
        let root = AuthUserAddRequest { name: ROOT.into(), password: ROOT.into(), ..Default::default() };
        caller.auth().user_add(caller.request(root)).await?;
        let grant = AuthUserGrantRoleRequest { user: ROOT.into(), role: ROOT.into() };
        caller.auth().user_grant_role(caller.request(grant)).await?;
        Ok(())
    }

    /// Returns true if all members sort permissions in the same way.
    pub fn has_ordered_permissions(&self) -> bool {
        self.release > Release::V3_5
    }

    /// Returns the kind of each member.
    pub fn kinds(&self) -> Vec<TargetKind> {
        self.members.iter().map(|(kind, _)| *kind).collect()
    }

    /// Disables auth, so that requests without a token succeed.
    pub async fn disable_auth(&mut self) -> anyhow::Result<()> {
        if self.is_auth_on {
            let root = self.root(0).await;
            root.auth().auth_disable(root.request(AuthDisableRequest {})).await?;
            self.is_auth_on = false;
            self.tokens.clear();
            self.catch_up().await;
        }
        Ok(())
    }

    /// Waits until every member has applied all that was committed.
    async fn catch_up(&mut self) {
        for member in 0..self.members.len() {
            let root = self.root(member).await;
            // The read waits for the quorum first. After that, an alarm may refuse it.
            let _ = root.kv().range(root.request(RangeRequest { key: "x".into(), ..Default::default() })).await;
        }
    }

    /// Writes a key before etcd 3.4 restarts, as the manual advises. That release reapplies all entries after its last
    /// write.
    pub async fn prepare_restart(&mut self) -> anyhow::Result<()> {
        if self.release == Release::V3_4 {
            self.disarm().await?;
            let root = self.root(0).await;
            root.kv().put(root.request(PutRequest { key: "restart".into(), ..Default::default() })).await?;
            self.catch_up().await;
            // The write counts only once it is in the db file. `Hash` commits the backend, which a kill would not do.
            for member in 0..self.members.len() {
                let root = self.root(member).await;
                root.maintenance().hash(root.request(HashRequest {})).await?;
            }
        }
        Ok(())
    }

    /// Removes the learner that never started, if there is one.
    pub async fn remove_learner(&mut self) -> anyhow::Result<()> {
        let root = self.root(0).await;
        if let Ok(id) = root.learner().await {
            root.cluster().member_remove(root.request(MemberRemoveRequest { id })).await?;
            // etcd 3.5 answers early, and drops another change of the members that follows at once.
            self.catch_up().await;
        }
        Ok(())
    }

    /// Returns true if an old etcd checks no permissions now, because an alarm is raised.
    pub fn skips_permission_checks(&self) -> bool {
        self.release <= Release::V3_5_33 && self.is_auth_on && !self.alarms.is_empty()
    }

    /// Disarms all alarms.
    pub async fn disarm(&mut self) -> anyhow::Result<()> {
        let root = self.root(0).await;
        let raised = root.maintenance().alarm(root.request(AlarmRequest::default())).await?.into_inner().alarms;
        for AlarmMember { member_id, alarm } in raised {
            let disarm = AlarmRequest { action: AlarmAction::Deactivate as i32, member_id, alarm };
            root.maintenance().alarm(root.request(disarm)).await?;
        }
        self.alarms.clear();
        self.has_hidden_alarm = false;
        Ok(())
    }

    fn anonymous(&self, member: usize) -> Caller {
        Caller { channel: self.members[member].1.clone(), token: None }
    }

    /// Returns a caller for root at this member.
    pub async fn root(&mut self, member: usize) -> Caller {
        self.caller(member, ROOT).await
    }

    /// Returns a caller for a user. The caller has no token if auth is off or the login fails.
    async fn caller(&mut self, member: usize, user: &str) -> Caller {
        let anonymous = self.anonymous(member);
        if !self.is_auth_on {
            return anonymous;
        }
        let key = (member, user.to_owned());
        if !self.tokens.contains_key(&key) {
            let login = AuthenticateRequest { name: user.to_owned(), password: user.to_owned() };
            if let Ok(answer) = anonymous.auth().authenticate(anonymous.request(login)).await {
                self.tokens.insert(key.clone(), answer.into_inner().token);
            }
        }
        Caller { token: self.tokens.get(&key).cloned(), ..anonymous }
    }

    /// Sends the actions concurrently, each to a random member. Returns a line for each, with user, member and result.
    pub async fn send_concurrently(&mut self, actions: Vec<Action>, random: &mut StdRng) -> Vec<String> {
        let mut sending = Vec::new();
        for action in actions {
            let condition = ClusterCondition {
                auth: self.is_auth_on,
                alarm: !self.alarms.is_empty(),
                hidden_alarm: self.has_hidden_alarm,
            };
            let bug = triggered_bug(self.release, &action, condition);
            let is_eligible = |member: &usize| bug.is_none() || self.members[*member].0 == TargetKind::Server;
            let members: Vec<usize> = (0..self.members.len()).filter(is_eligible).collect();
            self.counts.forebay_only += usize::from(bug.is_some());
            let Some(&member) = members.choose(random) else {
                self.counts.left_out += 1;
                continue;
            };
            // Most requests for keys come from users with limited permissions.
            let user = if action.is_key_operation() && random.random_bool(0.8) {
                ["u1", "u2"][random.random_range(0..2)]
            } else {
                ROOT
            };
            sending.push((self.caller(member, user).await, member, user, action));
        }
        let ids = self.ids.clone();
        let answers = join_all(sending.iter().map(|(caller, _, _, action)| caller.send(action, &ids))).await;
        let mut sent = Vec::new();
        for ((_, member, user, action), answer) in sending.into_iter().zip(answers) {
            self.track_result(member, user, &action, &answer);
            let result = answer.map_or_else(|status| status.message().to_owned(), |()| "done".to_owned());
            sent.push(format!("{user} at {} {member}: {action} -> {result}", self.members[member].0));
        }
        sent
    }

    fn track_result(&mut self, member: usize, user: &str, action: &Action, answer: &Result<(), Status>) {
        match answer {
            Ok(()) => self.counts.done += 1,
            Err(_) => self.counts.refused += 1,
        }
        match (action, answer) {
            (Action::AuthEnable, Ok(())) => self.is_auth_on = true,
            (Action::AuthDisable, Ok(())) => self.is_auth_on = false,
            (Action::Alarm(alarm), Ok(())) if alarm.action == 1 => drop(self.alarms.insert(alarm.alarm)),
            (Action::Alarm(alarm), Ok(())) => drop(self.alarms.remove(&alarm.alarm)),
            (_, Err(status)) if status.code() == Code::Unauthenticated => {
                self.tokens.remove(&(member, user.to_owned()));
            }
            _ => {}
        }
        self.has_hidden_alarm = self.alarms.len() > 1 || self.has_hidden_alarm && !self.alarms.is_empty();
        // These actions invalidate tokens, so all users log in again.
        if matches!(action, Action::UserDelete(_) | Action::PasswordChange(_) | Action::AuthDisable) {
            self.tokens.clear();
        }
    }
}
