//! Sends requests to members of a cluster, as users that log in there.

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
use rand::{Rng as _, rngs::StdRng, seq::IndexedRandom as _};
use tonic::{Code, Request, Status, transport::Channel};

use super::{
    actions::Action,
    faults::{ClusterCondition, reason},
};
use crate::{cluster::ClusterMember, peers::Release, programs::Op, target::TargetKind};

const ROOT: &str = "root";
/// How long an answer is waited for.
const PATIENCE: Duration = Duration::from_secs(10);

/// A user at a member.
#[derive(Clone, Debug)]
pub struct Caller {
    channel: Channel,
    token: Option<String>,
}

impl Caller {
    pub fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(PATIENCE);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.parse().expect("a token is a header value"));
        }
        request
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
            Action::Lead(index) => {
                let wish = MoveLeaderRequest { target_id: ids[index % ids.len()] };
                self.maintenance().move_leader(self.request(wish)).await.map(drop)
            }
        }
    }
}

/// The voters that run, and what is known of the cluster by what was answered.
#[derive(Debug)]
pub struct Senders {
    release: Release,
    members: Vec<(TargetKind, Channel)>,
    ids: Vec<u64>,
    /// By member and user.
    tokens: HashMap<(usize, String), String>,
    is_auth_on: bool,
    alarms: BTreeSet<i32>,
    /// Alarms of two types were raised at once, and since then there was always one.
    has_hidden_alarm: bool,
    /// Requests that were carried out, those that were refused, those that only ours may get, and those of them that were
    /// left out because there is none of ours.
    counts: [usize; 4],
}

impl fmt::Display for Senders {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [done, refused, ours, left_out] = self.counts;
        write!(f, "{done} requests carried out, {refused} refused, {ours} for ours alone, {left_out} left out")
    }
}

impl Senders {
    pub fn new(release: Release) -> Senders {
        Senders {
            release,
            members: Vec::new(),
            ids: Vec::new(),
            tokens: HashMap::new(),
            is_auth_on: false,
            alarms: BTreeSet::new(),
            has_hidden_alarm: false,
            counts: [0; 4],
        }
    }

    /// Sends to these members from now on.
    pub async fn follow<'n>(&mut self, members: impl Iterator<Item = &'n ClusterMember>) -> anyhow::Result<()> {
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

    /// Makes the user that may do everything. Auth can be enabled from then on.
    pub async fn add_root(&mut self) -> anyhow::Result<()> {
        let caller = self.nobody(0);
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

    /// How many members there are, and what they are.
    pub fn kinds(&self) -> Vec<TargetKind> {
        self.members.iter().map(|(kind, _)| *kind).collect()
    }

    /// Turns auth off, for what is done without a token.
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

    /// Does what the manual asks for before an etcd 3.4 restarts, which applies entries after its last write again.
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
    pub fn is_lawless(&self) -> bool {
        self.release <= Release::V3_5_33 && self.is_auth_on && !self.alarms.is_empty()
    }

    /// Ends every alarm.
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

    fn nobody(&self, member: usize) -> Caller {
        Caller { channel: self.members[member].1.clone(), token: None }
    }

    /// Somebody who may do everything at this member.
    pub async fn root(&mut self, member: usize) -> Caller {
        self.caller(member, ROOT).await
    }

    /// A user, logged in if auth is on and that is possible.
    async fn caller(&mut self, member: usize, user: &str) -> Caller {
        let nobody = self.nobody(member);
        if !self.is_auth_on {
            return nobody;
        }
        let key = (member, user.to_owned());
        if !self.tokens.contains_key(&key) {
            let login = AuthenticateRequest { name: user.to_owned(), password: user.to_owned() };
            if let Ok(answer) = nobody.auth().authenticate(nobody.request(login)).await {
                self.tokens.insert(key.clone(), answer.into_inner().token);
            }
        }
        Caller { token: self.tokens.get(&key).cloned(), ..nobody }
    }

    /// Sends these at once, each to a member of its own choice. Returns what was sent, to whom, and what came of it.
    pub async fn send_together(&mut self, actions: Vec<Action>, random: &mut StdRng) -> Vec<String> {
        let mut sending = Vec::new();
        for action in actions {
            let at = ClusterCondition {
                auth: self.is_auth_on,
                alarm: !self.alarms.is_empty(),
                hidden_alarm: self.has_hidden_alarm,
            };
            let reason = reason(self.release, &action, at);
            let may = |member: &usize| reason.is_none() || self.members[*member].0 == TargetKind::Server;
            let members: Vec<usize> = (0..self.members.len()).filter(may).collect();
            self.counts[2] += usize::from(reason.is_some());
            let Some(&member) = members.choose(random) else {
                self.counts[3] += 1;
                continue;
            };
            // Most requests for keys come from users with limited permissions.
            let user = if action.is_about_keys() && random.random_bool(0.8) {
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
            self.learn(member, user, &action, &answer);
            let came = answer.map_or_else(|status| status.message().to_owned(), |()| "done".to_owned());
            sent.push(format!("{user} at {} {member}: {action} -> {came}", self.members[member].0));
        }
        sent
    }

    fn learn(&mut self, member: usize, user: &str, action: &Action, answer: &Result<(), Status>) {
        self.counts[usize::from(answer.is_err())] += 1;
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
        // Logging in anew is what clients do once their user has changed.
        if matches!(action, Action::UserDelete(_) | Action::PasswordChange(_) | Action::AuthDisable) {
            self.tokens.clear();
        }
    }
}
