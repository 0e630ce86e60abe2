//! Prints members and alarms, and responses that contain hardly more than a header.

use forebay_proto::etcdserverpb::{
    AlarmMember, AlarmResponse, AuthRoleAddResponse, AuthRoleDeleteResponse, AuthRoleGrantPermissionResponse,
    AuthRoleRevokePermissionResponse, AuthUserAddResponse, AuthUserChangePasswordResponse, AuthUserDeleteResponse,
    AuthUserGrantRoleResponse, AuthUserRevokeRoleResponse, DowngradeResponse, LeaseRevokeResponse, Member,
    MemberAddResponse, MemberListResponse, MemberPromoteResponse, MemberRemoveResponse, MemberUpdateResponse,
    MoveLeaderResponse, ResponseHeader,
};
use forebay_utl::gotext::quote;
use prost::Message;

use super::{
    Printable, Printer,
    json::{self, Object},
};
use crate::screen::{Colour, Page};

/// The response to a change, with the sentence that reports it.
pub struct ChangeResponse<M> {
    pub sentence: String,
    pub answer: M,
}

/// A response with a header and little else.
pub trait HeaderOnly: Message {
    /// True if the output format `fields` is supported.
    const HAS_FIELDS: bool = true;
    /// True if `--hex` applies to the IDs in JSON. In etcdctl, it does so only for responses with members.
    const HAS_HEX_IDS: bool = false;

    fn header(&self) -> Option<&ResponseHeader>;

    /// Adds the JSON fields after the header.
    fn rest(&self, object: Object, _: bool) -> Object {
        object
    }
}

impl<M: HeaderOnly> Printable for ChangeResponse<M> {
    fn simple(&self, page: &mut Page, _: &Printer) {
        page.line(&self.sentence);
    }

    fn fields(&self, page: &mut Page, printer: &Printer) -> bool {
        page.header(self.answer.header(), printer.is_hex);
        M::HAS_FIELDS
    }

    fn json(&self, is_hex: bool) -> String {
        let header = self.answer.header().map(|header| json::header(header, is_hex && M::HAS_HEX_IDS));
        self.answer.rest(Object::new().some("header", header), is_hex).end()
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.answer.encode_to_vec())
    }
}

macro_rules! headed {
    ($($message:ident)*) => {
        $(impl HeaderOnly for $message {
            fn header(&self) -> Option<&ResponseHeader> {
                self.header.as_ref()
            }
        })*
    };
}

headed! {
    AuthRoleAddResponse AuthRoleDeleteResponse AuthRoleGrantPermissionResponse AuthRoleRevokePermissionResponse
    AuthUserAddResponse AuthUserChangePasswordResponse AuthUserDeleteResponse AuthUserGrantRoleResponse
    AuthUserRevokeRoleResponse LeaseRevokeResponse
}

impl HeaderOnly for MoveLeaderResponse {
    const HAS_FIELDS: bool = false;

    fn header(&self) -> Option<&ResponseHeader> {
        self.header.as_ref()
    }
}

impl HeaderOnly for DowngradeResponse {
    const HAS_FIELDS: bool = false;

    fn header(&self) -> Option<&ResponseHeader> {
        self.header.as_ref()
    }

    fn rest(&self, object: Object, _: bool) -> Object {
        object.string("version", &self.version)
    }
}

fn members(object: Object, members: &[Member], is_hex: bool) -> Object {
    let list = members.iter().map(|member| json::member(member, is_hex));
    // With `--hex`, the list is printed even if it is empty.
    if is_hex { object.raw("members", json::list(list)) } else { object.list("members", list) }
}

macro_rules! with_members {
    ($($message:ident)*) => {
        $(impl HeaderOnly for $message {
            const HAS_FIELDS: bool = false;
            const HAS_HEX_IDS: bool = true;

            fn header(&self) -> Option<&ResponseHeader> {
                self.header.as_ref()
            }

            fn rest(&self, object: Object, is_hex: bool) -> Object {
                members(object, &self.members, is_hex)
            }
        })*
    };
}

with_members! { MemberRemoveResponse MemberUpdateResponse MemberPromoteResponse }

impl HeaderOnly for MemberAddResponse {
    const HAS_FIELDS: bool = false;
    const HAS_HEX_IDS: bool = true;

    fn header(&self) -> Option<&ResponseHeader> {
        self.header.as_ref()
    }

    fn rest(&self, object: Object, is_hex: bool) -> Object {
        let member = self.member.as_ref().map(|member| json::member(member, is_hex));
        members(object.some("member", member), &self.members, is_hex)
    }
}

/// Returns one row for each member.
fn rows(members: &[Member]) -> Vec<Vec<String>> {
    let row = |member: &Member| {
        let status = if member.name.is_empty() { "unstarted" } else { "started" };
        vec![
            format!("{:x}", member.id),
            status.to_owned(),
            member.name.clone(),
            member.peer_ur_ls.join(","),
            member.client_ur_ls.join(","),
            member.is_learner.to_string(),
        ]
    };
    members.iter().map(row).collect()
}

impl Printable for MemberListResponse {
    fn simple(&self, page: &mut Page, _: &Printer) {
        rows(&self.members).iter().for_each(|row| page.line(row.join(", ")));
    }

    fn fields(&self, page: &mut Page, printer: &Printer) -> bool {
        page.header(self.header.as_ref(), printer.is_hex);
        for member in &self.members {
            page.id("ID", member.id, printer.is_hex);
            page.quoted("Name", member.name.as_bytes());
            member.peer_ur_ls.iter().for_each(|url| page.quoted("PeerURL", url.as_bytes()));
            member.client_ur_ls.iter().for_each(|url| page.quoted("ClientURL", url.as_bytes()));
            page.field("IsLearner", member.is_learner);
            page.line("");
        }
        true
    }

    fn json(&self, is_hex: bool) -> String {
        let header = self.header.as_ref().map(|header| json::header(header, is_hex));
        members(Object::new().some("header", header), &self.members, is_hex).end()
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }

    fn table(&self) -> Option<(Vec<&'static str>, Vec<Vec<String>>)> {
        Some((vec!["ID", "Status", "Name", "Peer Addrs", "Client Addrs", "Is Learner"], rows(&self.members)))
    }
}

impl Printable for AlarmResponse {
    fn simple(&self, page: &mut Page, _: &Printer) {
        for AlarmMember { member_id, alarm } in &self.alarms {
            let kind = self::kind(*alarm);
            page.paint(Colour::Bad, format!("memberID:{member_id} alarm:{kind}").as_bytes());
            page.line("");
        }
    }

    fn fields(&self, page: &mut Page, printer: &Printer) -> bool {
        page.header(self.header.as_ref(), printer.is_hex);
        for alarm in &self.alarms {
            page.id("MemberID", alarm.member_id, printer.is_hex);
            page.field("AlarmType", kind(alarm.alarm));
            page.line("");
        }
        true
    }

    fn json(&self, _: bool) -> String {
        let alarm =
            |alarm: &AlarmMember| Object::new().number("memberID", alarm.member_id).number("alarm", alarm.alarm).end();
        json::answer(self.header.as_ref()).list("alarms", self.alarms.iter().map(alarm)).end()
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

/// Returns the name of an alarm, or its number if the name is unknown.
fn kind(alarm: i32) -> String {
    forebay_proto::etcdserverpb::AlarmType::try_from(alarm)
        .map_or_else(|_| alarm.to_string(), |kind| kind.as_str_name().to_owned())
}

/// Returns the environment variables with which a new member must be started.
pub fn environment(name: &str, urls: &str, answer: &MemberAddResponse) -> String {
    let id = answer.member.as_ref().map(|member| member.id);
    let cluster = answer.members.iter().flat_map(|member| {
        let called = if Some(member.id) == id { name } else { member.name.as_str() };
        member.peer_ur_ls.iter().map(move |url| format!("{called}={url}"))
    });
    let cluster: Vec<String> = cluster.collect();
    let quoted = |text: &str| quote(text.as_bytes());
    format!(
        "\nETCD_NAME={}\nETCD_INITIAL_CLUSTER={}\nETCD_INITIAL_ADVERTISE_PEER_URLS={}\nETCD_INITIAL_CLUSTER_STATE=\"existing\"",
        quoted(name),
        quoted(&cluster.join(",")),
        quoted(urls)
    )
}
