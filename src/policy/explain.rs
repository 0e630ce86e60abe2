//! `forebay policy explain`: builds a request from flags and explains how a policy handles it.

use bytes::Bytes;
use forebay_policies::{Client, RangeContent, Request, Rpc, explain, prefix};
use forebay_proto::KeyRange;

use super::files::read;
use crate::{
    flags::{
        Problem,
        syntax::{self, ParsedFlags},
        table::{Flag, Slot, ValueSyntax},
    },
    report::{Report, idle_flag_warning},
};

/// The values of the flags.
#[derive(Clone, Debug)]
pub struct ExplainSettings {
    /// The attributes of the client, such as `user=alice`.
    client: Vec<String>,
    rpc: String,
    key: String,
    range_end: String,
    prefix: bool,
    from_key: bool,
    limit: u64,
    count_only: bool,
    keys_only: bool,
    bytes: u64,
    ops: u64,
    objects: u64,
    object_bytes: u64,
}

impl Default for ExplainSettings {
    fn default() -> ExplainSettings {
        ExplainSettings {
            client: Vec::new(),
            rpc: "Range".to_owned(),
            key: String::new(),
            range_end: String::new(),
            prefix: false,
            from_key: false,
            limit: 0,
            count_only: false,
            keys_only: false,
            bytes: 256,
            ops: 1,
            objects: 0,
            object_bytes: 0,
        }
    }
}

const REQUEST: &str = "Request";
const KNOWN: &str = "Stored keys";

/// The flags. Where etcdctl has the same flag, the name is the same.
#[rustfmt::skip]
pub fn flags() -> Vec<Flag<ExplainSettings>> {
    use Slot::{Bool, Other, Text, Uint};
    let flag = Flag::<ExplainSettings>::new;
    vec![
        flag(REQUEST, "client", Other(ValueSyntax::Text, add_attributes), "The client: CN=, user=, metadata=, agent=, listener=, ip=, separated by commas."),
        flag(REQUEST, "rpc", Text(|s| &mut s.rpc), "The method, such as Range, Put or Txn."),
        flag(REQUEST, "key", Text(|s| &mut s.key), "The key."),
        flag(REQUEST, "range-end", Text(|s| &mut s.range_end), "The end of the range."),
        flag(REQUEST, "prefix", Bool(|s| &mut s.prefix), "All keys with the key as prefix."),
        flag(REQUEST, "from-key", Bool(|s| &mut s.from_key), "All keys from the key on."),
        flag(REQUEST, "limit", Uint(|s| &mut s.limit), "The limit of a range; 0 for none."),
        flag(REQUEST, "count-only", Bool(|s| &mut s.count_only), "Request only the count."),
        flag(REQUEST, "keys-only", Bool(|s| &mut s.keys_only), "Request keys without values."),
        flag(REQUEST, "bytes", Uint(|s| &mut s.bytes), "The size of the request."),
        flag(REQUEST, "ops", Uint(|s| &mut s.ops), "The number of operations in a txn."),
        flag(KNOWN, "objects", Uint(|s| &mut s.objects), "How many objects there are; 0 when it is not known."),
        flag(KNOWN, "object-bytes", Uint(|s| &mut s.object_bytes), "Their mean size; 0 when it is not known."),
    ]
}

/// Adds the attributes of one `--client`. A comma is part of a name unless another attribute follows it.
fn add_attributes(settings: &mut ExplainSettings, list: &str) -> Result<(), String> {
    let parts: Vec<&str> = list.split(',').collect();
    settings.client.extend(parts.chunk_by(|_, next| !next.contains('=')).map(|parts| parts.join(",")));
    Ok(())
}

/// Explains how a policy file handles a request.
pub fn explain(path: &str, args: &[String]) -> Report {
    let mut settings = ExplainSettings::default();
    let flags = flags();
    let ParsedFlags { rest, help, errors, set } = syntax::parse(&flags, &mut settings, args);
    if help {
        return Report::page(crate::help::policy());
    }
    let mut problems = errors;
    problems.extend(rest.first().map(|word| Problem::new(format!("{word:?} is not a flag"))));
    let client = settings.client.iter().try_fold(Client::default(), |client, attribute| client.with(attribute));
    let rpc = settings.rpc.parse::<Rpc>();
    let (client, rpc) = match (client, rpc) {
        (Ok(client), Ok(rpc)) if problems.is_empty() => (client, rpc),
        (client, rpc) => {
            problems.extend(client.err().map(Problem::new));
            problems.extend(rpc.err().map(|error| Problem::new(error.to_string())));
            return Report::failed(2, problems);
        }
    };
    let (loaded, mut warnings) = match read(path) {
        Ok(read) => read,
        Err(problems) => return Report::failed(1, problems),
    };
    let keys = explain::in_namespace(&loaded.policy, &client, keys(&settings));
    let request = settings.request(&client, rpc, &keys);
    let [objects, object_bytes] = [settings.objects, settings.object_bytes].map(|given| (given > 0).then_some(given));
    let given: Vec<&str> = set.iter().map(|&index| flags[index].name).collect();
    warnings.extend(given.iter().filter(|flag| !settings.uses(flag)).map(|flag| idle_flag_warning(flag)));
    let has_request_bytes = given.contains(&"bytes");
    let known = explain::KnownSizes { objects, object_bytes, measured: None, has_request_bytes };
    let explanation = explain::explain_with_sizes(&loaded.policy, &request, known);
    Report { page: explanation.to_string(), problems: warnings, status: 0 }
}

fn keys(settings: &ExplainSettings) -> Vec<KeyRange> {
    let key = || Bytes::copy_from_slice(settings.key.as_bytes());
    if settings.prefix {
        vec![prefix::range(settings.key.as_bytes())]
    } else if settings.from_key {
        vec![KeyRange::From(key())]
    } else if settings.key.is_empty() {
        Vec::new()
    } else {
        vec![KeyRange::new(key(), Bytes::copy_from_slice(settings.range_end.as_bytes()))]
    }
}

impl ExplainSettings {
    /// Returns false if another flag overrides this one, or if it is for ranges and the request has a single key.
    fn uses(&self, flag: &str) -> bool {
        match flag {
            "from-key" => !self.prefix,
            "range-end" => !self.prefix && !self.from_key && !self.key.is_empty(),
            "keys-only" => !self.count_only,
            "objects" => self.objects == 1 || !matches!(keys(self)[..], [KeyRange::Key(_)]),
            _ => true,
        }
    }

    fn request<'a>(&self, client: &'a Client, rpc: Rpc, keys: &'a [KeyRange]) -> Request<'a> {
        let answer = match (self.count_only, self.keys_only) {
            (true, _) => RangeContent::Count,
            (_, true) => RangeContent::Keys,
            _ => RangeContent::Objects,
        };
        let ops = u32::try_from(self.ops).unwrap_or(u32::MAX);
        let writes = if rpc.work() == forebay_policies::Work::Write { ops } else { 0 };
        Request { keys, bytes: self.bytes, ops, writes, limit: self.limit, answer, ..Request::new(client, rpc) }
    }
}
