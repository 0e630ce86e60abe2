//! Reads the output of `forebay tap -o json`, so that a policy can be tried without a gateway.
//!
//! A tap does not say everything that a gateway records: the lines of older releases have one attribute of each client,
//! and no time limits. Watches on a stream are not in a tap.

use std::{
    collections::HashMap,
    io::{self, BufRead},
    time::Duration,
};

use bytes::Bytes;
use forebay_policies::{
    ActualCost, Client, Recording, Rpc, Work, builtin,
    recording::{RecordedOutcome, RecordedRequest, RequestShape},
};
use forebay_proto::{
    each_part,
    etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest, request_op::Request as Op},
    tap::{read_line, value_length},
    v3lockpb::LockRequest,
};
use prost::Message as _;
use serde::Deserialize;
use serde_json::Value;

use crate::{
    admission::WAIT_MAX,
    request::{
        admitted::attributes,
        summary::{RequestSummary, scan},
    },
};

/// The reasons why a file is not a recording.
#[derive(Debug, thiserror::Error)]
pub enum RecordingError {
    /// The file cannot be read.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// A line is not an event of a tap.
    #[error("line {line}: {error}")]
    Line {
        /// Counted from 1.
        line: usize,
        /// The reason.
        error: String,
    },
    /// The file has no requests.
    #[error("the recording contains no requests")]
    Empty,
}

/// A line of the recording.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Line {
    at_micros: Option<u64>,
    #[serde(default)]
    client: String,
    /// Every attribute of the client.
    #[serde(default)]
    attributes: Vec<String>,
    #[serde(default)]
    rpc: String,
    #[serde(default)]
    rule: String,
    #[serde(default)]
    bytes: u64,
    #[serde(default)]
    objects: u64,
    count: Option<u64>,
    #[serde(default)]
    took_micros: u64,
    #[serde(default)]
    rate_wait_micros: u64,
    patience_micros: Option<u64>,
    #[serde(default)]
    code: String,
    refused: Option<RefusedLine>,
    #[serde(default)]
    unserved: bool,
    request: Option<Value>,
    /// A tap that is too slow reports how many requests it missed.
    missed: Option<u64>,
}

#[derive(Deserialize)]
struct RefusedLine {
    by: String,
    reason: String,
}

/// Reads a recording of a tap.
pub fn read_recording(mut lines: impl BufRead) -> Result<Recording, RecordingError> {
    let mut recording = Recording::default();
    let mut shapes = HashMap::new();
    let (mut first, mut last) = (u64::MAX, 0);
    let mut text = String::new();
    for number in 1.. {
        if !read_line(&mut lines, &mut text)? {
            break;
        }
        if text.trim().is_empty() {
            continue;
        }
        let wrong = |error: String| RecordingError::Line { line: number, error };
        let line: Line = serde_json::from_str(&text).map_err(|error| wrong(error.to_string()))?;
        recording.left_out += line.missed.unwrap_or(0);
        let Some(at) = line.at_micros else { continue };
        let end = at.saturating_add(line.took_micros);
        // A stream, or the wait for a lock, may have begun days before the tap.
        let is_open_ended = line.rpc().method().is_open_ended();
        (first, last) = (first.min(if is_open_ended { end } else { at }), last.max(end));
        match line.add(at, &mut recording, &mut shapes).map_err(wrong)? {
            Some(request) => recording.requests.push(request),
            None => recording.left_out += 1,
        }
    }
    if recording.requests.is_empty() {
        return Err(RecordingError::Empty);
    }
    recording.began = Duration::from_micros(first);
    recording.duration = Duration::from_micros(last - first);
    for request in &mut recording.requests {
        request.served = request.served.map(|served| served.saturating_sub(recording.began.saturating_sub(request.at)));
        request.at = request.at.saturating_sub(recording.began);
    }
    recording.sort();
    Ok(recording)
}

impl Line {
    fn rpc(&self) -> Rpc {
        self.rpc.parse().unwrap_or(Rpc::Other)
    }

    /// Converts the line to a request, whose time is still counted from the Unix epoch. Returns `None` if the request
    /// was too long for the tap.
    fn add(
        self,
        at: u64,
        recording: &mut Recording,
        shapes: &mut HashMap<RequestShape, u32>,
    ) -> Result<Option<RecordedRequest>, String> {
        let rpc = self.rpc();
        let mut client = Client::default();
        let name = Some(&self.client).filter(|name| self.attributes.is_empty() && *name != "unknown");
        for attribute in self.attributes.iter().chain(name) {
            // No rule can name an attribute that is not valid, such as an empty one.
            client = client.clone().with_literal(attribute).unwrap_or(client);
        }
        let message = self.request.map(|request| message(rpc, request)).transpose()?.flatten();
        // Streams are recorded without a message, and so were locks by older releases.
        if message.is_none() && rpc.names_keys() && rpc.work() != Work::Stream && !rpc.waits_for_clients() {
            return Ok(None);
        }
        let mut summary = message.as_ref().and_then(|message| scan(rpc, message)).unwrap_or_default();
        // Only the gateway knew the leases of locks, so only its rule tells the reads and deletes that belong to one.
        summary.follows_lock |= self.rule == builtin::ELECTIONS;
        let RequestSummary { puts, range, .. } = &summary;
        let request = attributes(&client, rpc, Some(&summary));
        let (bytes, writes) = (request.bytes, u64::from(request.writes));
        let shape = RequestShape {
            reveals_sizes: range.is_some_and(|range| !range.is_scanned(false)),
            puts: puts.iter().map(|put| put.key as u32).collect(),
            ..RequestShape::new(&request)
        };
        let value_bytes = puts.iter().map(|put| put.value_bytes as u32).collect();
        let next = recording.shapes.len() as u32;
        let shape = *shapes.entry(shape).or_insert_with_key(|shape| {
            recording.shapes.push(shape.clone());
            next
        });
        let outcome = match &self.refused {
            Some(refused) => {
                RecordedOutcome::Refused { by: recording.name(&refused.by), reason: recording.name(&refused.reason) }
            }
            None if self.unserved => RecordedOutcome::Unserved,
            None => {
                let actual = ActualCost {
                    objects: self.objects.saturating_sub(writes),
                    bytes: self.bytes.saturating_sub(bytes),
                };
                RecordedOutcome::Answered { succeeded: self.code == "Ok", actual, count: self.count }
            }
        };
        Ok(Some(RecordedRequest {
            shape,
            at: Duration::from_micros(at),
            served: Some(Duration::from_micros(self.took_micros.saturating_sub(self.rate_wait_micros))),
            wait_max: self.patience_micros.map_or(WAIT_MAX, Duration::from_micros),
            bytes,
            value_bytes,
            rule: recording.name(&self.rule),
            outcome,
        }))
    }
}

/// Builds the message of a request, with zeros for the values.
fn message(rpc: Rpc, request: Value) -> Result<Option<Bytes>, String> {
    fn read<T: serde::de::DeserializeOwned>(request: Value) -> Result<T, String> {
        serde_json::from_value(request).map_err(|error| error.to_string())
    }
    let message = match rpc {
        Rpc::Range | Rpc::RangeStream => read::<RangeRequest>(request)?.encode_to_vec(),
        Rpc::DeleteRange => read::<DeleteRangeRequest>(request)?.encode_to_vec(),
        Rpc::Lock | Rpc::Campaign => read::<LockRequest>(request)?.encode_to_vec(),
        Rpc::Put => {
            let mut put: PutRequest = read(request)?;
            fill(&mut put);
            put.encode_to_vec()
        }
        Rpc::Txn => {
            let mut txn: TxnRequest = read(request)?;
            let filled = &mut |op: &mut Op| {
                if let Op::RequestPut(put) = op {
                    fill(put);
                }
            };
            each_part(&mut txn, filled, &mut |_| {});
            txn.encode_to_vec()
        }
        _ => return Ok(None),
    };
    Ok(Some(message.into()))
}

/// Replaces the length of a value by a value of this length.
fn fill(put: &mut PutRequest) {
    put.value = vec![0; value_length(put)].into();
}

#[cfg(test)]
mod tests {
    use forebay_proto::KeyRange;

    use super::*;

    /// Lines of release 0.1.0.
    const OLD: &str = concat!(
        r#"{"atMicros":2000000,"bytes":318,"client":"ip=10.0.0.1","code":"Ok","key":"/a/b","level":"catch-all","#,
        r#""objects":1,"rateWaitMicros":0,"refused":null,"request":{"key":"L2EvYg==","value":"MzAw"},"rpc":"Put","#,
        r#""rule":"forebay-catch-all","seatWaitMicros":0,"tookMicros":1500}"#,
        "\n",
        r#"{"atMicros":1000000,"bytes":11,"client":"unknown","code":"ResourceExhausted","key":"/a/","level":"x","#,
        r#""objects":0,"refused":{"by":"lists","reason":"requests","retryAfterMillis":7,"error":"etcdserver: too many"},"#,
        r#""request":{"key":"L2Ev","range_end":"L2Ew"},"rpc":"Range","rule":"lists","tookMicros":20}"#,
        "\n",
        r#"{"missed":5}"#,
        "\n",
    );

    #[test]
    fn a_recording_of_an_older_release_is_read() {
        let recording = read_recording(OLD.as_bytes()).expect("a recording");
        assert_eq!((recording.left_out, recording.requests.len()), (5, 2));
        assert_eq!(recording.duration, Duration::from_micros(1_001_500));
        let [list, put] = &recording.requests[..] else { panic!("{recording:?}") };
        assert_eq!((list.at, put.at), (Duration::ZERO, Duration::from_secs(1)));
        assert_eq!(recording.shape(list).keys, [KeyRange::Range("/a/".into(), "/a0".into())]);
        let RecordedOutcome::Refused { by, reason } = list.outcome else { panic!("{list:?}") };
        assert_eq!([by, reason].map(|name| &*recording.names[name as usize]), ["lists", "requests"]);
        assert_eq!((&put.value_bytes[..], put.bytes), (&[300][..], 309));
        let client = &recording.shape(put).client;
        assert_eq!(client.peer, Some("10.0.0.1".parse().expect("an address")));
        let actual = ActualCost { objects: 0, bytes: 9 };
        assert_eq!(put.outcome, RecordedOutcome::Answered { succeeded: true, actual, count: None });
    }

    #[test]
    fn a_name_that_ends_in_an_asterisk_is_kept() {
        let line = r#"{"atMicros":1,"rpc":"Watch","client":"user=team-*"}"#;
        let recording = read_recording(line.as_bytes()).expect("a recording");
        assert_eq!(recording.shapes[0].client.user.as_deref(), Some("team-*"));
    }

    #[test]
    fn an_old_stream_does_not_lengthen_the_recording() {
        let watch = r#"{"atMicros":0,"rpc":"Watch","tookMicros":1400000}"#;
        let recording = read_recording(format!("{OLD}{watch}").as_bytes()).expect("a recording");
        assert_eq!((recording.began.as_millis(), recording.duration.as_millis()), (1000, 1001));
        let watch = recording.requests.iter().find(|request| recording.shape(request).rpc == Rpc::Watch);
        assert_eq!(watch.map(|it| (it.at, it.served)), Some((Duration::ZERO, Some(Duration::from_millis(400)))));
    }

    #[test]
    fn a_delete_releases_a_lock_if_the_gateway_said_so() {
        for (rule, elects) in [(builtin::ELECTIONS, true), ("writes", false)] {
            let line =
                format!(r#"{{"atMicros":1,"rpc":"DeleteRange","rule":"{rule}","request":{{"key":"L2EvYg=="}}}}"#);
            assert_eq!(read_recording(line.as_bytes()).expect("a recording").shapes[0].elects, elects);
        }
    }

    #[test]
    fn a_lock_has_its_name_as_key_unless_an_older_release_recorded_it() {
        let keys = |request: &str| {
            let line = format!(r#"{{"atMicros":1,"rpc":"Lock","request":{request}}}"#);
            read_recording(line.as_bytes()).expect("a recording").shapes[0].keys.clone()
        };
        assert_eq!(keys(r#"{"name":"L2EvYg==","lease":"7"}"#), [KeyRange::Key("/a/b".into())]);
        assert_eq!(keys("null"), []);
    }

    #[test]
    fn a_file_that_is_no_recording_is_refused_with_its_line() {
        let error = |text: &str| read_recording(text.as_bytes()).expect_err(text).to_string();
        assert!(error("{}\nnothing").starts_with("line 2: "), "{}", error("{}\nnothing"));
        assert_eq!(error(""), "the recording contains no requests");
        let wrong = OLD.replace("L2EvYg==", "?");
        assert!(error(&wrong).starts_with("line 1: "), "{}", error(&wrong));
    }
}
