//! Prints responses in etcdctl's output formats, byte for byte.

mod auth;
mod cluster;
mod endpoint;
pub mod json;
mod kv;
mod lease;

pub use self::{
    auth::{Permissions, Roles},
    cluster::{ChangeResponse, HeaderOnly, environment},
    endpoint::{EndpointHash, EndpointHealth, EndpointStatus},
    kv::kind as event,
    lease::LeaseTimeToLive,
};
use forebay_proto::etcdserverpb::ResponseHeader;
use forebay_utl::{gotext::quote, table::boxed};

use crate::{
    arguments::ParsedArguments,
    outcome::{CommandResult, Failure, status},
    screen::{Page, Style},
};

/// `--write-out`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Simple,
    Fields,
    Json,
    Protobuf,
    Table,
}

impl Format {
    const ALL: [(&'static str, Format); 5] = [
        ("simple", Format::Simple),
        ("fields", Format::Fields),
        ("json", Format::Json),
        ("protobuf", Format::Protobuf),
        ("table", Format::Table),
    ];

    fn name(self) -> &'static str {
        Format::ALL.iter().find(|(_, format)| *format == self).map_or("", |(name, _)| name)
    }
}

/// The output format and its options.
#[derive(Clone, Copy, Debug)]
pub struct Printer {
    pub format: Format,
    /// Keys and values, or ids, in hexadecimal.
    pub is_hex: bool,
    /// Print values without their keys.
    pub value_only: bool,
    /// Kubernetes objects as YAML.
    pub decodes: bool,
}

/// A response that can be printed, with one method for each output format.
pub trait Printable {
    fn simple(&self, page: &mut Page, printer: &Printer);

    /// Writes lines of names and values. Returns `false` if the response lacks this format.
    fn fields(&self, _: &mut Page, _: &Printer) -> bool {
        false
    }

    /// Returns the JSON that Go writes for the client's structs.
    fn json(&self, is_hex: bool) -> String;

    fn protobuf(&self) -> Option<Vec<u8>>;

    /// Names of columns, and rows.
    fn table(&self) -> Option<(Vec<&'static str>, Vec<Vec<String>>)> {
        None
    }
}

impl Printer {
    pub fn new(given: &ParsedArguments) -> Result<Printer, Failure> {
        let name = given.text("write-out");
        let format = Format::ALL.iter().find(|(known, _)| *known == name).map(|(_, format)| *format);
        let format = format.ok_or_else(|| {
            Failure::new(status::FEATURE, "unsupported output format")
                .hint("There are simple, fields, json, protobuf and table.")
        })?;
        Ok(Printer { format, is_hex: given.is("hex"), value_only: false, decodes: false })
    }

    /// Prints a response to standard output.
    pub fn print(&self, answer: &impl Printable) -> CommandResult {
        Ok(self.page(answer, Style::stdout())?.print()?)
    }

    /// Renders a response in the selected format.
    pub fn page(&self, answer: &impl Printable, style: Style) -> Result<Page, Failure> {
        let mut page = Page::new(style);
        let is_supported = match self.format {
            Format::Simple => {
                answer.simple(&mut page, self);
                true
            }
            Format::Fields => answer.fields(&mut page, self),
            Format::Json => {
                page.line(answer.json(self.is_hex));
                true
            }
            Format::Protobuf => answer.protobuf().map(|bytes| page.add(&bytes)).is_some(),
            Format::Table => answer.table().map(|(head, rows)| page.add(boxed(&head, &rows).as_bytes())).is_some(),
        };
        match is_supported {
            true => Ok(page),
            false => {
                let text = format!("{} not supported as output format", self.format.name());
                Err(Failure::new(status::FEATURE, text).hint("simple and json always are."))
            }
        }
    }
}

impl Page {
    /// `"Name" : value`.
    fn field(&mut self, name: &str, value: impl std::fmt::Display) {
        self.line(format!("\"{name}\" : {value}"));
    }

    /// Writes a field whose value is bytes, in quotes.
    fn quoted(&mut self, name: &str, value: &[u8]) {
        self.field(name, quote(value));
    }

    /// Writes an ID, in hexadecimal with `--hex`.
    fn id(&mut self, name: &str, id: u64, is_hex: bool) {
        if is_hex { self.field(name, format!("{id:x}")) } else { self.field(name, id) }
    }

    /// Writes a lease ID. With `--hex`, its format differs from that of other IDs.
    fn lease(&mut self, name: &str, id: i64, is_hex: bool) {
        if is_hex { self.field(name, format!("{id:016x}")) } else { self.field(name, id) }
    }

    fn header(&mut self, header: Option<&ResponseHeader>, is_hex: bool) {
        let header = header.copied().unwrap_or_default();
        self.id("ClusterID", header.cluster_id, is_hex);
        self.id("MemberID", header.member_id, is_hex);
        if header.revision > 0 {
            self.field("Revision", header.revision);
        }
        self.field("RaftTerm", header.raft_term);
    }
}
