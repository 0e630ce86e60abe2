//! Prints users, roles and permissions.

use forebay_proto::{
    authpb::{Permission, permission::Type},
    etcdserverpb::{
        AuthRoleGetResponse, AuthRoleListResponse, AuthStatusResponse, AuthUserGetResponse, AuthUserListResponse,
    },
    prefix_end,
};
use forebay_utl::gotext::quote;
use prost::Message as _;

use super::{
    Printable, Printer,
    json::{self, Object},
};
use crate::screen::Page;

/// The permissions of a role.
pub struct Permissions {
    pub role: String,
    pub answer: AuthRoleGetResponse,
}

impl Printable for Permissions {
    fn simple(&self, page: &mut Page, _: &Printer) {
        page.line(format!("Role {}", self.role));
        // The role root has all permissions, although none is stored.
        let is_root = self.role == "root" && self.answer.perm.is_empty();
        for (heading, kind) in [("KV Read:", Type::Read), ("KV Write:", Type::Write)] {
            page.line(heading);
            if is_root {
                page.line("\t[, <open ended>");
            }
            let allowed = self.answer.perm.iter().filter(|held| [kind, Type::Readwrite].contains(&held.perm_type()));
            allowed.for_each(|permission| range(page, permission));
        }
    }

    fn fields(&self, page: &mut Page, printer: &Printer) -> bool {
        page.header(self.answer.header.as_ref(), printer.is_hex);
        for permission in &self.answer.perm {
            page.field("PermType", format!(" {}", permission.perm_type().as_str_name()));
            page.quoted("Key", &permission.key);
            page.quoted("RangeEnd", &permission.range_end);
        }
        true
    }

    fn json(&self, _: bool) -> String {
        let permission = |permission: &Permission| {
            Object::new()
                .number("permType", permission.perm_type)
                .bytes("key", &permission.key)
                .bytes("range_end", &permission.range_end)
                .end()
        };
        json::answer(self.answer.header.as_ref()).list("perm", self.answer.perm.iter().map(permission)).end()
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.answer.encode_to_vec())
    }
}

/// Prints the keys of a permission.
fn range(page: &mut Page, permission: &Permission) {
    let Permission { key, range_end, .. } = permission;
    page.add(b"\t");
    if range_end.is_empty() {
        return page.line(key);
    }
    page.add(b"[");
    page.add(key);
    match &range_end[..] {
        b"\0" => page.add(b", <open ended>"),
        end => {
            page.add(b", ");
            page.add(end);
            page.add(b")");
        }
    }
    if !key.is_empty() && prefix_end(key) == range_end[..] {
        page.add(b" (prefix ");
        page.add(key);
        page.add(b")");
    }
    page.line("");
}

impl Printable for AuthRoleListResponse {
    fn simple(&self, page: &mut Page, _: &Printer) {
        self.roles.iter().for_each(|role| page.line(role));
    }

    fn fields(&self, page: &mut Page, printer: &Printer) -> bool {
        page.header(self.header.as_ref(), printer.is_hex);
        let roles: String = self.roles.iter().map(|role| format!(" {}", quote(role.as_bytes()))).collect();
        page.line(format!("\"Roles\" :{roles}"));
        true
    }

    fn json(&self, _: bool) -> String {
        json::answer(self.header.as_ref()).list("roles", self.roles.iter().map(|role| json::string(role))).end()
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

impl Printable for AuthUserListResponse {
    fn simple(&self, page: &mut Page, _: &Printer) {
        self.users.iter().for_each(|user| page.line(user));
    }

    fn json(&self, _: bool) -> String {
        json::answer(self.header.as_ref()).list("users", self.users.iter().map(|user| json::string(user))).end()
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

/// The roles of a user.
pub struct Roles {
    pub user: String,
    pub answer: AuthUserGetResponse,
}

impl Printable for Roles {
    fn simple(&self, page: &mut Page, _: &Printer) {
        page.line(format!("User: {}", self.user));
        let roles: String = self.answer.roles.iter().map(|role| format!(" {role}")).collect();
        page.line(format!("Roles:{roles}"));
    }

    fn json(&self, _: bool) -> String {
        let roles = self.answer.roles.iter().map(|role| json::string(role));
        json::answer(self.answer.header.as_ref()).list("roles", roles).end()
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.answer.encode_to_vec())
    }
}

impl Printable for AuthStatusResponse {
    fn simple(&self, page: &mut Page, _: &Printer) {
        page.line(format!("Authentication Status: {}", self.enabled));
        page.line(format!("AuthRevision: {}", self.auth_revision));
    }

    fn json(&self, _: bool) -> String {
        json::answer(self.header.as_ref())
            .switch("enabled", self.enabled)
            .number("authRevision", self.auth_revision)
            .end()
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}
