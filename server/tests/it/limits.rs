//! Requests that cannot be stored, or would crash a member, are refused before they are proposed.

use forebay_proto::{Error, authpb::Permission, etcdserverpb::*};
use tonic::Code;

use crate::{
    auth::user,
    support::{Node, error, refusal},
};

/// The longest key of the db file, and so the longest name of a user or a role.
const NAME_MAX: usize = 32_768;

#[tokio::test]
async fn names_that_are_too_long_for_the_db_file_are_refused() {
    let node = Node::start().await;
    let role = |len| AuthRoleAddRequest { name: "r".repeat(len) };
    let too_long = |kind: &str| {
        let text = format!("forebay: a {kind} name has at most 32768 bytes, this one has 32769");
        (Code::InvalidArgument, text)
    };
    node.role_add(role(NAME_MAX)).await.unwrap();
    assert_eq!(refusal(node.role_add(role(NAME_MAX + 1)).await), too_long("role"));
    node.user_add(user(&"u".repeat(NAME_MAX), "")).await.unwrap();
    assert_eq!(refusal(node.user_add(user(&"u".repeat(NAME_MAX + 1), "")).await), too_long("user"));

    // After a crash, the log is applied again, and all acknowledged changes are there.
    let node = node.crashed().await;
    assert_eq!(node.role_list(AuthRoleListRequest {}).await.unwrap().roles, ["r".repeat(NAME_MAX)]);
    assert_eq!(node.user_list(AuthUserListRequest {}).await.unwrap().users, ["u".repeat(NAME_MAX)]);
}

#[tokio::test]
async fn requests_that_would_crash_etcd_at_apply_are_refused() {
    let node = Node::start().await;
    let alarm = |action, alarm| AlarmRequest { action, member_id: 1, alarm };
    assert_eq!(refusal(node.alarm(alarm(9, 1)).await), (Code::InvalidArgument, "unknown alarm action 9".into()));
    assert_eq!(refusal(node.alarm(alarm(1, 9)).await), (Code::InvalidArgument, "unknown alarm type 9".into()));

    let id = node.member.id();
    for urls in [&[][..], &["nonsense"], &["http://a:1", "http://a"], &["http://a:1/x"], &["unix://a b"]] {
        let peer_ur_ls: Vec<String> = urls.iter().map(|url| (*url).to_owned()).collect();
        let update = MemberUpdateRequest { id, peer_ur_ls: peer_ur_ls.clone() };
        assert_eq!(refusal(node.member_update(update).await), error(Error::MemberBadUrls), "{urls:?}");
        let add = MemberAddRequest { peer_ur_ls, is_learner: true };
        assert_eq!(refusal(node.member_add(add).await), error(Error::MemberBadUrls), "{urls:?}");
    }
    let of_nobody = MemberUpdateRequest { id: 0, peer_ur_ls: vec!["http://a:1".to_owned()] };
    assert_eq!(refusal(node.member_update(of_nobody).await), error(Error::MemberNotFound));

    let grant = |perm| AuthRoleGrantPermissionRequest { name: "r".into(), perm };
    let of_nothing = Permission { perm_type: 0, key: "b".into(), range_end: "a".into() };
    node.role_add(AuthRoleAddRequest { name: "r".into() }).await.unwrap();
    assert_eq!(refusal(node.role_grant_permission(grant(None)).await), error(Error::PermissionNotGiven));
    assert_eq!(refusal(node.role_grant_permission(grant(Some(of_nothing))).await), error(Error::InvalidAuthMgmt));
}
