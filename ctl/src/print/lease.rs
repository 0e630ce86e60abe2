//! Leases.

use forebay_proto::etcdserverpb::{
    LeaseGrantResponse, LeaseKeepAliveResponse, LeaseLeasesResponse, LeaseTimeToLiveResponse, ResponseHeader,
};
use prost::Message as _;

use super::{
    Printable, Printer,
    json::{self, Object, header_fields},
};
use crate::screen::Page;

/// Writes the fields with which every response about one lease begins.
fn lease_fields(page: &mut Page, printer: &Printer, header: Option<&ResponseHeader>, id: i64, ttl: i64) {
    page.header(header, printer.is_hex);
    page.lease("ID", id, printer.is_hex);
    page.field("TTL", ttl);
}

/// Implements `Printable` for the responses to a grant and to a renewal. They differ only in their message, and in the
/// JSON field `Error`, which only the grant has.
macro_rules! impl_printable_lease {
    ($($message:ident: $sentence:literal $(, $error:ident)?;)*) => { $(
        impl Printable for $message {
            fn simple(&self, page: &mut Page, _: &Printer) {
                page.line(format!($sentence, id = self.id, ttl = self.ttl));
            }

            fn fields(&self, page: &mut Page, printer: &Printer) -> bool {
                lease_fields(page, printer, self.header.as_ref(), self.id, self.ttl);
                true
            }

            fn json(&self, _: bool) -> String {
                header_fields(Object::new(), self.header.as_ref())
                    .raw("ID", self.id)
                    .raw("TTL", self.ttl)
                    $(.raw("Error", json::string(&self.$error)))?
                    .end()
            }

            fn protobuf(&self) -> Option<Vec<u8>> {
                Some(self.encode_to_vec())
            }
        }
    )* };
}

impl_printable_lease! {
    LeaseGrantResponse: "lease {id:016x} granted with TTL({ttl}s)", error;
    LeaseKeepAliveResponse: "lease {id:016x} keepalived with TTL({ttl})";
}

/// The remaining time of a lease.
pub struct LeaseTimeToLive {
    pub answer: LeaseTimeToLiveResponse,
    /// True if the keys of the lease were requested.
    pub has_keys: bool,
}

impl Printable for LeaseTimeToLive {
    fn simple(&self, page: &mut Page, _: &Printer) {
        let LeaseTimeToLiveResponse { id, ttl, granted_ttl, keys, .. } = &self.answer;
        if (*granted_ttl, *ttl) == (0, -1) {
            return page.line(format!("lease {id:016x} already expired"));
        }
        page.add(format!("lease {id:016x} granted with TTL({granted_ttl}s), remaining({ttl}s)").as_bytes());
        if self.has_keys {
            page.add(b", attached keys([");
            page.add(&keys.join(&b' '));
            page.add(b"])");
        }
        page.line("");
    }

    fn fields(&self, page: &mut Page, printer: &Printer) -> bool {
        lease_fields(page, printer, self.answer.header.as_ref(), self.answer.id, self.answer.ttl);
        page.field("GrantedTTL", self.answer.granted_ttl);
        self.answer.keys.iter().for_each(|key| page.quoted("Key", key));
        true
    }

    fn json(&self, _: bool) -> String {
        let keys = &self.answer.keys;
        let keys =
            if keys.is_empty() { "null".to_owned() } else { json::list(keys.iter().map(|key| json::bytes(key))) };
        header_fields(Object::new(), self.answer.header.as_ref())
            .raw("id", self.answer.id)
            .raw("ttl", self.answer.ttl)
            .raw("granted-ttl", self.answer.granted_ttl)
            .raw("keys", keys)
            .end()
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.answer.encode_to_vec())
    }
}

impl Printable for LeaseLeasesResponse {
    fn simple(&self, page: &mut Page, _: &Printer) {
        page.line(format!("found {} leases", self.leases.len()));
        self.leases.iter().for_each(|lease| page.line(format!("{:016x}", lease.id)));
    }

    fn fields(&self, page: &mut Page, printer: &Printer) -> bool {
        page.header(self.header.as_ref(), printer.is_hex);
        self.leases.iter().for_each(|lease| page.lease("ID", lease.id, printer.is_hex));
        true
    }

    fn json(&self, _: bool) -> String {
        let leases = self.leases.iter().map(|lease| Object::new().raw("id", lease.id).end());
        header_fields(Object::new(), self.header.as_ref()).raw("leases", json::list(leases)).end()
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}
