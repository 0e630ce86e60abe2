//! Prints keys and values.

use forebay_proto::{
    etcdserverpb::{DeleteRangeResponse, PutResponse, RangeResponse, ResponseOp, TxnResponse, response_op::Response},
    mvccpb::{Event, KeyValue, event::EventType},
};
use prost::Message as _;

use super::{
    Printable, Printer,
    json::{self, Object},
};
use crate::{
    client::WatchMessage,
    kubernetes,
    screen::{Colour, Page},
};

/// Prints the key on one line, and the value on the next.
fn simple_kv(page: &mut Page, kv: &KeyValue, printer: &Printer) {
    if !printer.value_only {
        match printer.is_hex {
            true => page.paint(Colour::Key, &hex(&kv.key)),
            false => page.paint(Colour::Key, &kv.key),
        }
        page.line("");
    }
    match printer.is_hex {
        true => page.line(hex(&kv.value)),
        false if printer.decodes => page.line(kubernetes::show(kv)),
        false => page.line(&kv.value),
    }
}

/// Formats bytes as `\x66\x6f`.
fn hex(bytes: &[u8]) -> Vec<u8> {
    bytes.iter().flat_map(|byte| format!("\\x{byte:02x}").into_bytes()).collect()
}

fn fields_kv(page: &mut Page, prefix: &str, kv: &KeyValue, printer: &Printer) {
    let name = |name: &str| format!("{prefix}{name}");
    page.quoted(&name("Key"), &kv.key);
    page.field(&name("CreateRevision"), kv.create_revision);
    page.field(&name("ModRevision"), kv.mod_revision);
    page.field(&name("Version"), kv.version);
    page.quoted(&name("Value"), &kv.value);
    page.lease(&name("Lease"), kv.lease, printer.is_hex);
}

impl Printable for RangeResponse {
    fn simple(&self, page: &mut Page, printer: &Printer) {
        self.kvs.iter().for_each(|kv| simple_kv(page, kv, printer));
    }

    fn fields(&self, page: &mut Page, printer: &Printer) -> bool {
        page.header(self.header.as_ref(), printer.is_hex);
        self.kvs.iter().for_each(|kv| fields_kv(page, "", kv, printer));
        page.field("More", self.more);
        page.field("Count", self.count);
        true
    }

    fn json(&self, _: bool) -> String {
        json::answer(self.header.as_ref())
            .list("kvs", self.kvs.iter().map(json::key_value))
            .switch("more", self.more)
            .number("count", self.count)
            .end()
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

impl Printable for PutResponse {
    fn simple(&self, page: &mut Page, printer: &Printer) {
        page.paint(Colour::Good, b"OK");
        page.line("");
        self.prev_kv.iter().for_each(|kv| simple_kv(page, kv, printer));
    }

    fn fields(&self, page: &mut Page, printer: &Printer) -> bool {
        page.header(self.header.as_ref(), printer.is_hex);
        self.prev_kv.iter().for_each(|kv| fields_kv(page, "Prev", kv, printer));
        true
    }

    fn json(&self, _: bool) -> String {
        json::answer(self.header.as_ref()).some("prev_kv", self.prev_kv.as_ref().map(json::key_value)).end()
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

impl Printable for DeleteRangeResponse {
    fn simple(&self, page: &mut Page, printer: &Printer) {
        page.line(self.deleted.to_string());
        self.prev_kvs.iter().for_each(|kv| simple_kv(page, kv, printer));
    }

    fn fields(&self, page: &mut Page, printer: &Printer) -> bool {
        page.header(self.header.as_ref(), printer.is_hex);
        page.field("Deleted", self.deleted);
        self.prev_kvs.iter().for_each(|kv| fields_kv(page, "Prev", kv, printer));
        true
    }

    fn json(&self, _: bool) -> String {
        json::answer(self.header.as_ref())
            .number("deleted", self.deleted)
            .list("prev_kvs", self.prev_kvs.iter().map(json::key_value))
            .end()
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

/// Returns the response of each operation.
fn operations(responses: &[ResponseOp]) -> impl Iterator<Item = &Response> {
    responses.iter().filter_map(|operation| operation.response.as_ref())
}

impl Printable for TxnResponse {
    fn simple(&self, page: &mut Page, printer: &Printer) {
        match self.succeeded {
            true => page.paint(Colour::Good, b"SUCCESS"),
            false => page.paint(Colour::Bad, b"FAILURE"),
        }
        page.line("");
        for response in operations(&self.responses) {
            page.line("");
            match response {
                Response::ResponseRange(answer) => answer.simple(page, printer),
                Response::ResponsePut(answer) => answer.simple(page, printer),
                Response::ResponseDeleteRange(answer) => answer.simple(page, printer),
                Response::ResponseTxn(answer) => answer.simple(page, printer),
            }
        }
    }

    fn fields(&self, page: &mut Page, printer: &Printer) -> bool {
        page.header(self.header.as_ref(), printer.is_hex);
        page.field("Succeeded", self.succeeded);
        operations(&self.responses).all(|response| match response {
            Response::ResponseRange(answer) => answer.fields(page, printer),
            Response::ResponsePut(answer) => answer.fields(page, printer),
            Response::ResponseDeleteRange(answer) => answer.fields(page, printer),
            Response::ResponseTxn(answer) => answer.fields(page, printer),
        })
    }

    fn json(&self, is_hex: bool) -> String {
        let operation = |response: &Response| {
            let (name, answer) = match response {
                Response::ResponseRange(answer) => ("response_range", answer.json(is_hex)),
                Response::ResponsePut(answer) => ("response_put", answer.json(is_hex)),
                Response::ResponseDeleteRange(answer) => ("response_delete_range", answer.json(is_hex)),
                Response::ResponseTxn(answer) => ("response_txn", answer.json(is_hex)),
            };
            Object::new().raw("Response", Object::new().raw(name, answer).end()).end()
        };
        json::answer(self.header.as_ref())
            .switch("succeeded", self.succeeded)
            .list("responses", operations(&self.responses).map(operation))
            .end()
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.encode_to_vec())
    }
}

/// Returns the name of an event's type.
pub fn kind(event: &Event) -> &'static str {
    event.r#type().as_str_name()
}

impl Printable for WatchMessage {
    fn simple(&self, page: &mut Page, printer: &Printer) {
        for event in &self.response.events {
            let colour = if event.r#type() == EventType::Put { Colour::Good } else { Colour::Bad };
            page.paint(colour, kind(event).as_bytes());
            page.line("");
            event.prev_kv.iter().chain(&event.kv).for_each(|kv| simple_kv(page, kv, printer));
        }
    }

    fn fields(&self, page: &mut Page, printer: &Printer) -> bool {
        page.header(self.response.header.as_ref(), printer.is_hex);
        for event in &self.response.events {
            page.field("Type", kind(event));
            event.prev_kv.iter().for_each(|kv| fields_kv(page, "Prev", kv, printer));
            event.kv.iter().for_each(|kv| fields_kv(page, "", kv, printer));
        }
        true
    }

    fn json(&self, _: bool) -> String {
        let response = &self.response;
        let event = |event: &Event| {
            Object::new()
                .number("type", event.r#type)
                .some("kv", event.kv.as_ref().map(json::key_value))
                .some("prev_kv", event.prev_kv.as_ref().map(json::key_value))
                .end()
        };
        let events = match response.events.is_empty() {
            true => "null".to_owned(),
            false => json::list(response.events.iter().map(event)),
        };
        Object::new()
            .raw("Header", json::header(&response.header.unwrap_or_default(), false))
            .raw("Events", events)
            .raw("CompactRevision", response.compact_revision)
            .raw("Canceled", response.canceled)
            .raw("Created", response.created)
            .raw("CancelReason", json::string(&response.cancel_reason))
            .end()
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        Some(self.response.encode_to_vec())
    }
}
