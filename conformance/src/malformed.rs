//! Sends requests that can be decoded, but that no normal client sends. For every method, a complete request is
//! changed: one field is missing, empty, repeated, or has an extreme value.
//!
//! The requests are generated from the descriptors, so new methods of etcd are tested too.

use std::{
    collections::{BTreeSet, HashMap},
    time::{Duration, Instant},
};

use anyhow::ensure;
use bytes::Bytes;
use forebay_proto::{
    DESCRIPTORS,
    etcdserverpb::{self as pb, auth_client::AuthClient, kv_client::KvClient, lease_client::LeaseClient},
};
use futures::future::join_all;
use prost::{Message as _, encoding};
use prost_types::{
    DescriptorProto, FieldDescriptorProto, FileDescriptorSet,
    field_descriptor_proto::{Label, Type},
};
use tokio::time;
use tonic::{client::Grpc, transport::Channel};

use crate::{
    grpc::RawCodec,
    http::Call,
    session,
    target::{Target, TargetKind},
};

/// Time limit for a response. Some methods wait for an event that never happens.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum nesting of a message type in itself.
const NESTED_MAX: usize = 2;

/// Time limit until a member responds or has ended.
const LIMIT: Duration = Duration::from_secs(20);
/// Number of requests that are sent at once.
const CONCURRENCY: usize = 128;
/// The name of a user, a role and a key that exist before the requests are sent.
const NAME: &str = "n";
/// An existing lease.
const LEASE: u64 = 7;

/// A request, and a description of its fault.
struct MalformedRequest {
    path: String,
    /// The changed field and the change. For a nested field, the outer fields come first, separated by colons.
    about: String,
    message: Bytes,
}

impl MalformedRequest {
    /// Returns the changed field and the method, without the outer fields.
    fn fault(&self) -> String {
        let field = self.about.rsplit(": ").next().unwrap_or_default();
        let field = field.split(' ').find(|word| !["no", "two", "empty"].contains(word)).unwrap_or(field);
        format!("{} of {}", field, self.path)
    }
}

/// Returns all requests, ordered by method.
fn all() -> Vec<MalformedRequest> {
    let files = FileDescriptorSet::decode(DESCRIPTORS).expect("the descriptors decode").file;
    let mut types = HashMap::new();
    for file in &files {
        for message in &file.message_type {
            collect(&format!(".{}", file.package()), message, &mut types);
        }
    }
    let mut all = Vec::new();
    for file in &files {
        for service in &file.service {
            for method in &service.method {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                for full in (MessageTypes { types: &types }).full(method.input_type(), &mut Vec::new()) {
                    let variants = mutants(&full).into_iter().chain([("whole".to_owned(), full)]);
                    all.extend(variants.map(|(about, fields)| MalformedRequest {
                        path: path.clone(),
                        about,
                        message: encoded(&fields).into(),
                    }));
                }
            }
        }
    }
    all.dedup_by(|a, b| a.path == b.path && a.message == b.message);
    all
}

fn collect<'d>(package: &str, message: &'d DescriptorProto, types: &mut HashMap<String, &'d DescriptorProto>) {
    let name = format!("{package}.{}", message.name());
    for nested in &message.nested_type {
        collect(&name, nested, types);
    }
    types.insert(name, message);
}

/// A field of a generated message.
#[derive(Clone)]
struct Field {
    name: String,
    number: u32,
    repeated: bool,
    value: FieldValue,
}

#[derive(Clone)]
enum FieldValue {
    Number(u64),
    Bytes(Vec<u8>),
    Message(Vec<Field>),
}

struct MessageTypes<'d> {
    types: &'d HashMap<String, &'d DescriptorProto>,
}

impl MessageTypes<'_> {
    /// Returns messages of a type with all fields set. There is one message for each choice of each oneof.
    fn full(&self, name: &str, within: &mut Vec<String>) -> Vec<Vec<Field>> {
        if within.iter().filter(|outer| *outer == name).count() >= NESTED_MAX {
            return vec![Vec::new()];
        }
        within.push(name.to_owned());
        let message = self.types[name];
        let choices = |field: &FieldDescriptorProto| match field.r#type() {
            Type::Message => Some(field.type_name().to_owned()),
            _ => None,
        };
        let mut usual: Vec<Field> = Vec::new();
        let mut others: Vec<Vec<Field>> = Vec::new();
        let mut taken = Vec::new();
        for field in &message.field {
            let mut values: Vec<FieldValue> = match choices(field) {
                Some(name) => self.full(&name, within).into_iter().map(FieldValue::Message).collect(),
                None => vec![plausible(field)],
            };
            let of = |value| Field {
                name: field.name().to_owned(),
                number: field.number().unsigned_abs(),
                repeated: field.label() == Label::Repeated,
                value,
            };
            let is_other = field.oneof_index.is_some_and(|oneof| taken.contains(&oneof));
            let first = values.remove(0);
            if is_other {
                others.push(vec![of(first)]);
            } else {
                taken.extend(field.oneof_index);
                usual.push(of(first));
            }
            others.extend(values.into_iter().map(|value| vec![of(value)]));
        }
        within.pop();
        // Each alternative replaces the usual value of its field, or of its oneof.
        let replaced = others.into_iter().map(|other| {
            let number = other[0].number;
            let oneof =
                message.field.iter().find(|field| field.number() as u32 == number).and_then(|field| field.oneof_index);
            let stays = |field: &&Field| {
                let own = message.field.iter().find(|other| other.number() as u32 == field.number);
                field.number != number && (oneof.is_none() || own.and_then(|own| own.oneof_index) != oneof)
            };
            usual.iter().filter(stays).cloned().chain(other).collect()
        });
        let replaced: Vec<Vec<Field>> = replaced.collect();
        [usual.clone()].into_iter().chain(replaced).collect()
    }
}

fn plausible(field: &FieldDescriptorProto) -> FieldValue {
    match (field.r#type(), field.name()) {
        (Type::String | Type::Bytes, "range_end") => FieldValue::Bytes(b"o".to_vec()),
        (Type::String | Type::Bytes, _) => FieldValue::Bytes(NAME.into()),
        (_, "ID" | "id" | "lease") => FieldValue::Number(LEASE),
        _ => FieldValue::Number(1),
    }
}

/// Returns all variants of the message with one change.
fn mutants(fields: &[Field]) -> Vec<(String, Vec<Field>)> {
    let mut variants = Vec::new();
    for at in 0..fields.len() {
        let Field { name, repeated, value, .. } = &fields[at];
        let mut without = fields.to_vec();
        without.remove(at);
        variants.push((format!("no {name}"), without));
        if *repeated {
            let mut twice = fields.to_vec();
            twice.insert(at, fields[at].clone());
            variants.push((format!("two {name}"), twice));
        }
        let changed: Vec<(String, FieldValue)> = match value {
            FieldValue::Number(_) => [99, u64::MAX, i64::MIN as u64]
                .map(|number| (format!("{name} {}", number as i64), FieldValue::Number(number)))
                .into(),
            FieldValue::Bytes(_) => [&b""[..], b"\xff\xfe", b"a/../b\nc"]
                .map(|bytes| {
                    (format!("{name} {:?}", bytes.escape_ascii().to_string()), FieldValue::Bytes(bytes.to_vec()))
                })
                .into(),
            FieldValue::Message(inner) => {
                let within = mutants(inner)
                    .into_iter()
                    .map(|(about, inner)| (format!("{name}: {about}"), FieldValue::Message(inner)));
                [(format!("empty {name}"), FieldValue::Message(Vec::new()))].into_iter().chain(within).collect()
            }
        };
        for (about, value) in changed {
            let mut other = fields.to_vec();
            other[at].value = value;
            variants.push((about, other));
        }
    }
    variants.push(("nothing".to_owned(), Vec::new()));
    variants
}

fn encoded(fields: &[Field]) -> Vec<u8> {
    let mut out = Vec::new();
    for Field { number, value, .. } in fields {
        match value {
            FieldValue::Number(value) => encoding::uint64::encode(*number, value, &mut out),
            FieldValue::Bytes(bytes) => encoding::bytes::encode(*number, bytes, &mut out),
            FieldValue::Message(inner) => encoding::bytes::encode(*number, &encoded(inner), &mut out),
        }
    }
    out
}

/// Sends all requests. Returns the faults that made the member end, without repetitions.
pub async fn crash_causes(kind: TargetKind) -> anyhow::Result<BTreeSet<String>> {
    let mut requests = all();
    // Requests that may cost the member its quorum, or block writes with an alarm, come last.
    requests.sort_by_key(|request| match request.path.split('/').nth(1) {
        Some("etcdserverpb.Cluster") => 2,
        Some("etcdserverpb.Maintenance") => 1,
        _ => 0,
    });
    let mut causes = BTreeSet::new();
    let mut fixture = Fixture::start(kind).await?;
    let of_methods = requests.chunk_by(|a, b| a.path == b.path);
    for group in of_methods.flat_map(|of_method| of_method.chunks(CONCURRENCY)) {
        let group: Vec<&MalformedRequest> = group.iter().filter(|request| !causes.contains(&request.fault())).collect();
        if fixture.survives(&group).await? {
            continue;
        }
        let (before, log) = (causes.len(), fixture.target.log());
        fixture = Fixture::start(kind).await?;
        for request in group {
            if !causes.contains(&request.fault()) && !fixture.survives(&[request]).await? {
                causes.insert(request.fault());
                fixture = Fixture::start(kind).await?;
            }
        }
        ensure!(causes.len() > before, "{kind} ended, and nothing that was asked ends it alone:\n{log}");
    }
    Ok(causes)
}

/// A target and a connection to it.
struct Fixture {
    target: Target,
    channel: Channel,
}

impl Fixture {
    async fn start(kind: TargetKind) -> anyhow::Result<Fixture> {
        let target = Target::start(kind, &[]).await?;
        let channel = session::connect(&target).await?;
        Ok(Fixture { target, channel })
    }

    /// Creates the user, role, lease and key that the requests use, if they do not exist.
    async fn prepare(&self) {
        let name = || NAME.to_owned();
        let mut auth = AuthClient::new(self.channel.clone());
        let _ = auth.user_add(pb::AuthUserAddRequest { name: name(), password: name(), ..Default::default() }).await;
        let _ = auth.role_add(pb::AuthRoleAddRequest { name: name() }).await;
        let grant = pb::LeaseGrantRequest { id: LEASE as i64, ttl: 3600 };
        let _ = LeaseClient::new(self.channel.clone()).lease_grant(grant).await;
        let put = pb::PutRequest { key: name().into(), value: name().into(), ..Default::default() };
        let _ = KvClient::new(self.channel.clone()).put(put).await;
    }

    /// Sends these requests. Returns true if the member still runs after them.
    async fn survives(&mut self, requests: &[&MalformedRequest]) -> anyhow::Result<bool> {
        self.prepare().await;
        join_all(requests.iter().map(|request| self.send(request))).await;
        // A member that is ending does not respond any more. A slow member responds later.
        let started = Instant::now();
        while Call::get("/version").send(self.target.member).await.is_err() {
            if self.target.has_ended()? {
                return Ok(false);
            }
            ensure!(started.elapsed() < LIMIT, "{} neither answers nor ends", self.target.kind);
            time::sleep(Duration::from_millis(10)).await;
        }
        Ok(true)
    }

    /// Sends a request, and waits for the first message of the response.
    async fn send(&self, request: &MalformedRequest) {
        let mut grpc = Grpc::new(self.channel.clone());
        let call = async {
            grpc.ready().await.ok()?;
            let path = request.path.parse().expect("a method is a path");
            // Client streams get one message. The call ends when it is dropped.
            let message = futures::stream::iter([request.message.clone()]);
            let mut answer = grpc.streaming(tonic::Request::new(message), path, RawCodec).await.ok()?.into_inner();
            answer.message().await.ok()
        };
        let _ = time::timeout(RESPONSE_TIMEOUT, call).await;
    }
}
