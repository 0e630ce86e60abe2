//! Reads all data of a member through its API, and writes data of every kind.

use forebay_proto::{
    etcdserverpb::{
        AlarmMember, AlarmRequest, AlarmType, AuthRoleListRequest, AuthUserListRequest, CompactionRequest,
        HashKvRequest, LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, Member,
        MemberListRequest, MemberUpdateRequest, PutRequest, StatusRequest, alarm_request::AlarmAction,
        auth_client::AuthClient, cluster_client::ClusterClient, kv_client::KvClient, lease_client::LeaseClient,
        maintenance_client::MaintenanceClient,
    },
    mvccpb::KeyValue,
};

use tonic::transport::Channel;

use crate::{
    cases::requests::{Operation as _, all, always, del},
    session,
    target::Target,
};

/// All data of a member.
#[derive(Clone, Debug, PartialEq)]
pub struct Content {
    /// The current keys.
    pub keys: Vec<KeyValue>,
    /// The current revision.
    pub revision: i64,
    /// The hash of the whole history.
    pub hash: u32,
    /// The leases: ID, granted TTL and keys.
    pub leases: Vec<(i64, i64, Vec<Vec<u8>>)>,
    /// The members.
    pub members: Vec<Member>,
    /// The active alarms.
    pub alarms: Vec<AlarmMember>,
}

/// The position of a member's raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The term.
    pub term: u64,
    /// The last index.
    pub index: u64,
}

/// Reads all data of a member.
pub async fn content(target: &Target) -> anyhow::Result<Content> {
    let channel = session::connect(target).await?;
    let answer = KvClient::new(channel.clone()).range(all()).await?.into_inner();
    let mut maintenance = MaintenanceClient::new(channel.clone());
    let hash = maintenance.hash_kv(HashKvRequest::default()).await?.into_inner().hash;
    let alarms = maintenance.alarm(AlarmRequest::default()).await?.into_inner().alarms;
    let mut client = LeaseClient::new(channel.clone());
    let mut leases = Vec::new();
    for lease in client.lease_leases(LeaseLeasesRequest {}).await?.into_inner().leases {
        let request = LeaseTimeToLiveRequest { id: lease.id, keys: true };
        let lease = client.lease_time_to_live(request).await?.into_inner();
        let mut keys: Vec<Vec<u8>> = lease.keys.iter().map(|key| key.to_vec()).collect();
        keys.sort_unstable();
        leases.push((lease.id, lease.granted_ttl, keys));
    }
    leases.sort_unstable();
    let members = ClusterClient::new(channel).member_list(MemberListRequest::default()).await?.into_inner().members;
    let revision = answer.header.unwrap_or_default().revision;
    Ok(Content { keys: answer.kvs, revision, hash, leases, members, alarms })
}

/// Returns the names of users and roles, or `None` if the target does not serve the Auth service.
pub async fn identities(target: &Target) -> anyhow::Result<Option<(Vec<String>, Vec<String>)>> {
    let mut auth = AuthClient::new(session::connect(target).await?);
    match auth.user_list(AuthUserListRequest {}).await {
        Err(status) if status.code() == tonic::Code::Unimplemented => Ok(None),
        users => {
            let roles = auth.role_list(AuthRoleListRequest {}).await?.into_inner().roles;
            Ok(Some((users?.into_inner().users, roles)))
        }
    }
}

/// Returns the position of a member's raft log.
pub async fn progress(target: &Target) -> anyhow::Result<Progress> {
    let mut maintenance = MaintenanceClient::new(session::connect(target).await?);
    let status = maintenance.status(StatusRequest {}).await?.into_inner();
    Ok(Progress { term: status.raft_term, index: status.raft_index })
}

fn put(key: String, lease: i64) -> PutRequest {
    PutRequest { value: format!("value of {key}").into(), key: key.into(), lease, ..Default::default() }
}

/// Returns a lease ID whose bytes are ASCII, and whose varint has no byte that begins a UTF-8 sequence. Dumps print
/// both with quotes. Which other characters a tool can print depends on its Unicode tables.
fn ascii_id() -> i64 {
    rand::random::<i64>() & 0x7f7e_7d7b_776f_5f3f
}

/// Writes data of every kind, and leaves an alarm active. `round` keeps the keys of different rounds apart.
pub async fn write(target: &Target, round: &str) -> anyhow::Result<()> {
    let channel = session::connect(target).await?;
    disarm(channel.clone()).await?;
    let mut kv = KvClient::new(channel.clone());
    let mut leases = LeaseClient::new(channel.clone());
    let granted = leases.lease_grant(LeaseGrantRequest { ttl: 3600, id: ascii_id() }).await?.into_inner();
    let revoked = leases.lease_grant(LeaseGrantRequest { ttl: 3600, id: ascii_id() }).await?.into_inner();
    kv.put(put(format!("{round}/revoked"), revoked.id)).await?;
    leases.lease_revoke(LeaseRevokeRequest { id: revoked.id }).await?;
    for n in 0..20 {
        kv.put(put(format!("{round}/{:02}", n % 13), if n % 5 == 0 { granted.id } else { 0 })).await?;
    }
    kv.txn(always(["x", "y"].map(|key| put(format!("{round}/txn/{key}"), 0).op()))).await?;
    let deleted = kv.delete_range(del(format!("{round}/03"))).await?.into_inner();
    let revision = deleted.header.unwrap_or_default().revision - 10;
    kv.compact(CompactionRequest { revision, physical: true }).await?;
    kv.put(put(format!("{round}/last"), 0)).await?;
    // This writes a membership entry without changing the membership.
    let mut cluster = ClusterClient::new(channel.clone());
    let members = cluster.member_list(MemberListRequest::default()).await?.into_inner().members;
    for Member { id, peer_ur_ls, .. } in members {
        cluster.member_update(MemberUpdateRequest { id, peer_ur_ls }).await?;
    }
    let mut maintenance = MaintenanceClient::new(channel);
    let member_id = maintenance.status(StatusRequest {}).await?.into_inner().header.unwrap_or_default().member_id;
    let (action, alarm) = (AlarmAction::Activate as i32, AlarmType::Nospace as i32);
    maintenance.alarm(AlarmRequest { action, member_id, alarm }).await?;
    Ok(())
}

/// Disarms all alarms, also those of members that a restore left behind.
async fn disarm(channel: Channel) -> anyhow::Result<()> {
    let mut maintenance = MaintenanceClient::new(channel);
    for AlarmMember { member_id, alarm } in maintenance.alarm(AlarmRequest::default()).await?.into_inner().alarms {
        maintenance.alarm(AlarmRequest { action: AlarmAction::Deactivate as i32, member_id, alarm }).await?;
    }
    Ok(())
}
