//! The command line of `forebay top`, `quota` and `tap`, and of the `policy` commands that query a gateway.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use forebay_policies::{Client, ClientName, Rpc, Subject, prefix};
use forebay_proto::KeyRange;
use serde_json::{Map, Value};

use crate::flags::{
    Problem, go,
    syntax::{self, ParsedFlags},
    table::{Flag, Slot},
};

/// The values of the flags, not validated.
#[derive(Clone, Debug)]
pub struct ObserveSettings {
    endpoint: String,
    once: bool,
    output: String,
    sort: String,
    by: Vec<String>,
    client: String,
    prefix: String,
    rpc: String,
    slower: go::Duration,
}

impl Default for ObserveSettings {
    fn default() -> ObserveSettings {
        ObserveSettings {
            endpoint: "127.0.0.1:2379".to_owned(),
            once: false,
            output: "table".to_owned(),
            sort: "load".to_owned(),
            by: COLUMNS.map(str::to_owned).to_vec(),
            client: String::new(),
            prefix: String::new(),
            rpc: String::new(),
            slower: go::Duration::from_secs(0),
        }
    }
}

/// The columns by which rows can be grouped.
const COLUMNS: [&str; 3] = ["client", "prefix", "rpc"];

/// The flags. Other commands call some of them by other names, which are accepted too.
#[rustfmt::skip] // keeps one flag per row
pub fn flags() -> Vec<Flag<ObserveSettings>> {
    use Slot::{Bool, Choice, List, Text};
    let flag = |name, slot, help| Flag::new("Flags", name, slot, help);
    vec![
        flag("endpoint", Text(|s| &mut s.endpoint), "The gateway's client or metrics port without TLS, or unix://PATH."),
        flag("output", Choice(|s| &mut s.output, &["table", "json", "csv"]), "The format; also -o."),
        flag("once", Bool(|s| &mut s.once), "top: print one table and exit, even on a terminal."),
        flag("sort", Choice(|s| &mut s.sort, &["load", "req", "obj", "size", "p99"]), "top: the column by which rows are sorted; not for JSON."),
        flag("by", List(|s| &mut s.by), "top: columns by which rows are grouped: client, prefix and rpc; not for JSON.").repeatable(),
        flag("client", Text(|s| &mut s.client), "tap: only this client, or a policy's subject: CN=kube-*."),
        flag("prefix", Text(|s| &mut s.prefix), "tap: only requests for keys with this prefix, and very large txns; no watches."),
        flag("rpc", Text(|s| &mut s.rpc), "tap: only requests of this method."),
        flag("slower", Slot::Duration(|s| &mut s.slower), "tap: only requests that took at least this long."),
    ]
}

/// The validated values of the flags.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Arguments {
    /// `host:port` of a gateway's client or metrics URL, or the URL of a Unix socket.
    pub(super) endpoint: String,
    pub(super) once: bool,
    pub(super) output: OutputFormat,
    pub(super) sort: SortColumn,
    pub(super) by: GroupBy,
    client: Option<String>,
    prefix: Option<String>,
    rpc: Option<String>,
    slower: Duration,
    given: Vec<&'static str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OutputFormat {
    Table,
    Json,
    Csv,
}

/// The column by which rows are sorted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SortColumn {
    Load,
    Requests,
    Objects,
    Size,
    P99,
}

/// The columns by which rows are grouped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct GroupBy {
    pub(super) client: bool,
    pub(super) prefix: bool,
    pub(super) rpc: bool,
}

impl Arguments {
    /// Parses the arguments after the command.
    pub(super) fn read(words: &[String]) -> Result<Arguments, Problem> {
        let words = syntax::with_aliases(words, &[("endpoints", "endpoint")]);
        let mut settings = ObserveSettings::default();
        let flags = flags();
        let ParsedFlags { rest, errors, set, .. } = syntax::parse(&flags, &mut settings, &words);
        if let Some(error) = errors.into_iter().next() {
            return Err(error);
        }
        if let Some(word) = rest.first() {
            return Err(Problem::new(format!("unexpected {}", go::quote(word))).hint("this command takes only flags"));
        }
        if !settings.rpc.is_empty() {
            settings.rpc.parse::<Rpc>().map_err(|error| Problem::new(format!("--rpc: {error}")))?;
        }
        if !settings.endpoint.starts_with("unix:") && settings.endpoint.contains(',') {
            let hint = "each gateway knows only its own clients and policy, so run the command once for each";
            return Err(Problem::new("--endpoint takes one gateway, not a list").hint(hint));
        }
        if ["https://", "unixs:"].iter().any(|scheme| settings.endpoint.starts_with(scheme)) {
            return Err(Problem::new("--endpoint must be a port without TLS").hint("use one of --listen-metrics-urls"));
        }
        let given = |text: String| (!text.is_empty()).then_some(text);
        let endpoint = settings.endpoint.trim_prefix("http://");
        Ok(Arguments {
            endpoint: endpoint.trim_end_matches('/').to_owned(),
            once: settings.once,
            output: match settings.output.as_str() {
                "json" => OutputFormat::Json,
                "csv" => OutputFormat::Csv,
                _ => OutputFormat::Table,
            },
            sort: match settings.sort.as_str() {
                "req" => SortColumn::Requests,
                "obj" => SortColumn::Objects,
                "size" => SortColumn::Size,
                "p99" => SortColumn::P99,
                _ => SortColumn::Load,
            },
            by: GroupBy::read(&settings.by)?,
            client: given(settings.client),
            prefix: given(settings.prefix),
            rpc: given(settings.rpc),
            slower: settings.slower.to_std(),
            given: set.into_iter().map(|index| flags[index].name).collect(),
        })
    }

    /// Returns the flags that were given, but belong to another command.
    pub(super) fn idle_flags(&self, command: &str) -> Vec<&'static str> {
        let is_idle = |flag: &&str| match *flag {
            // Only `top` and `tap` print more than once.
            "once" => command == "tap",
            "sort" | "by" => command != "top",
            "client" | "prefix" | "rpc" | "slower" => command != "tap",
            _ => false,
        };
        self.given.iter().copied().filter(is_idle).collect()
    }

    /// Returns a warning if `--client` is no subject, so that only a client with exactly this name is shown.
    pub(super) fn client_warning(&self) -> Option<Problem> {
        let client = self.client.as_ref().filter(|client| **client != ClientName::Unknown.to_string())?;
        let error = client.parse::<Subject>().err()?;
        Some(Problem::new(format!("warning: --client: {error}")).hint("only a client with exactly this name is shown"))
    }

    /// Returns true if the filters accept this event of `tap`.
    pub(super) fn wants(&self, event: &Value) -> bool {
        let text = |key: &str| event[key].as_str().unwrap_or_default();
        let is_client = self.client.as_ref().is_none_or(|wanted| text("client") == wanted || is_from(event, wanted));
        let is_rpc = self.rpc.as_ref().is_none_or(|wanted| text("rpc") == wanted);
        let under = self.prefix.as_ref().is_none_or(|prefix| {
            // The field `key` is escaped, and only the first of the request's keys. A large txn lacks the others.
            text("key").starts_with(&prefix.as_bytes().escape_ascii().to_string())
                || touches(&event["request"], prefix)
                || text("rpc") == "Txn" && event["request"].is_null()
        });
        let took = Duration::from_micros(event["tookMicros"].as_u64().unwrap_or(u64::MAX));
        // The requests that were missed may have matched.
        event["missed"].is_u64() || is_client && is_rpc && under && took >= self.slower
    }
}

/// Returns true if a request in JSON, or a part of it, has a key or a range that reaches under the prefix.
fn touches(request: &Value, prefix: &str) -> bool {
    let field = |name: &str| Some(Bytes::from(STANDARD.decode(request[name].as_str()?).ok()?));
    let keys = field("key").map(|key| KeyRange::new(key, field("range_end").unwrap_or_default()));
    let mut parts =
        request.as_array().into_iter().flatten().chain(request.as_object().into_iter().flat_map(Map::values));
    keys.is_some_and(|keys| prefix::touches(prefix.as_bytes(), &keys)) || parts.any(|part| touches(part, prefix))
}

/// Returns true if a subject of a policy matches the client of an event of `tap`.
fn is_from(event: &Value, subject: &str) -> bool {
    let mut attributes = event["attributes"].as_array().into_iter().flatten().filter_map(Value::as_str);
    subject.parse::<Subject>().is_ok_and(|subject| {
        attributes.any(|attribute| Client::default().with(attribute).is_ok_and(|client| subject.matches(&client)))
    })
}

impl GroupBy {
    fn read(words: &[String]) -> Result<GroupBy, Problem> {
        if let Some(other) = words.iter().find(|word| !COLUMNS.contains(&word.as_str())) {
            let problem = Problem::new(format!("--by cannot be {}", go::quote(other)));
            return Err(problem.hint("use client, prefix or rpc, separated by commas"));
        }
        let has = |column: &str| words.iter().any(|word| word == column);
        Ok(GroupBy { client: has("client"), prefix: has("prefix"), rpc: has("rpc") })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_of_endpoints_is_refused_but_a_path_may_have_a_comma() {
        let read = |endpoints: &str| Arguments::read(&[format!("--endpoints={endpoints}")]);
        let problem = read("http://a:2379,http://b:2379").unwrap_err();
        assert!(format!("{problem:?}").contains("one gateway"), "{problem:?}");
        assert_eq!(read("unix:///run/a,b").unwrap().endpoint, "unix:///run/a,b");
    }
}
