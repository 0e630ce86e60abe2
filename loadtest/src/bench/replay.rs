//! Replays a recording: the same requests, in the same order and at the same intervals.
//!
//! A recording is the output of `forebay tap -o json`, with one line for each completed request. It has the lengths of
//! values but not their content, so the replay writes other values of the same length. Some data is valid only in the
//! recorded cluster and is left out: revisions in reads and compares, and leases. A transaction therefore always runs
//! its success branch.

use std::{collections::HashMap, io::BufRead, time::Duration};

use anyhow::{Context as _, ensure};
use forebay_proto::{
    each_part,
    etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest, request_op::Request as Op},
    tap::{read_line, value_length},
};
use rand::rngs::SmallRng;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;
use tonic::Status;

use super::scenario::value;
use crate::{client::Connection, raw};

/// The codes of requests that their client was not allowed to make. The user of the replay may be allowed to. etcd
/// reports a missing login as an invalid argument.
const DENIED_CODES: [&str; 3] = ["PermissionDenied", "Unauthenticated", "InvalidArgument"];

/// A line of the recording.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Line {
    at_micros: Option<u64>,
    #[serde(default)]
    client: String,
    #[serde(default)]
    rpc: String,
    #[serde(default)]
    code: String,
    request: Option<Value>,
    /// A tap that is too slow reports how many requests it missed.
    missed: Option<u64>,
}

/// Requests in the order in which they began.
#[derive(Clone, Debug, Default)]
pub struct Recording {
    requests: Vec<RecordedCall>,
    /// The number of clients that sent them.
    pub clients: usize,
    /// Calls that are not replayed: streams, leases, and requests that were denied or too large to record.
    pub left_out: u64,
    /// Requests that the tap missed.
    pub missed: u64,
}

#[derive(Clone, Debug)]
struct RecordedCall {
    /// The time since the first request.
    at: Duration,
    /// The client that sent the request.
    client: usize,
    request: Request,
}

/// A recorded request. Its values contain only their lengths.
#[derive(Clone, Debug, PartialEq)]
enum Request {
    Range(RangeRequest),
    RangeStream(RangeRequest),
    Put(PutRequest),
    DeleteRange(DeleteRangeRequest),
    Txn(TxnRequest),
}

impl Request {
    /// Converts a request, without data that belongs to the recorded cluster. Returns `None` for methods that are not
    /// replayed.
    fn of(rpc: &str, request: Value) -> anyhow::Result<Option<Request>> {
        fn read<T: DeserializeOwned>(request: Value) -> anyhow::Result<T> {
            Ok(serde_json::from_value(request)?)
        }
        let range = |range: RangeRequest| RangeRequest { revision: 0, ..range };
        Ok(Some(match rpc {
            "Range" => Request::Range(range(read(request)?)),
            "RangeStream" => Request::RangeStream(range(read(request)?)),
            "Put" => Request::Put(PutRequest { lease: 0, ..read(request)? }),
            "DeleteRange" => Request::DeleteRange(read(request)?),
            "Txn" => {
                let mut txn: TxnRequest = read(request)?;
                txn.compare.clear();
                let timeless = &mut |op: &mut Op| match op {
                    Op::RequestPut(put) => put.lease = 0,
                    Op::RequestRange(range) => range.revision = 0,
                    _ => {}
                };
                each_part(&mut txn, timeless, &mut |_| {});
                Request::Txn(txn)
            }
            _ => return Ok(None),
        }))
    }
}

impl Recording {
    /// Reads the output of a tap.
    pub fn read(mut lines: impl BufRead) -> anyhow::Result<Recording> {
        let mut recording = Recording::default();
        let mut clients = HashMap::new();
        let mut begun = Vec::new();
        let mut text = String::new();
        for number in 1.. {
            if !read_line(&mut lines, &mut text)? {
                break;
            }
            if text.trim().is_empty() {
                continue;
            }
            let line: Line = serde_json::from_str(&text)
                .with_context(|| format!("line {number} is no line of `forebay tap -o json`"))?;
            recording.missed += line.missed.unwrap_or(0);
            let request = match line.request.filter(|_| !DENIED_CODES.contains(&&*line.code)) {
                Some(request) => Request::of(&line.rpc, request).with_context(|| format!("line {number}"))?,
                None => None,
            };
            let (Some(at), Some(request)) = (line.at_micros, request) else {
                recording.left_out += u64::from(line.missed.is_none());
                continue;
            };
            let next = clients.len();
            let client = *clients.entry(line.client).or_insert(next);
            begun.push((at, client, request));
        }
        // A tap writes a request when it ends, so a slow request comes after requests that began later.
        begun.sort_by_key(|(at, ..)| *at);
        let first = begun.first().map_or(0, |(at, ..)| *at);
        ensure!(!begun.is_empty(), "there is nothing in it that can be sent again");
        let recorded = |(at, client, request)| RecordedCall { at: Duration::from_micros(at - first), client, request };
        recording.requests = begun.into_iter().map(recorded).collect();
        recording.clients = clients.len();
        Ok(recording)
    }

    /// Divides the times between requests by `speed`.
    pub fn at_speed(mut self, speed: f64) -> Recording {
        self.requests.iter_mut().for_each(|recorded| recorded.at = recorded.at.div_f64(speed));
        self
    }

    /// Returns the share of one process: every request whose index modulo `parts` is `index`.
    pub fn part(&self, index: usize, parts: usize) -> Recording {
        let requests = self.requests.iter().skip(index).step_by(parts).cloned().collect();
        Recording { requests, ..self.clone() }
    }

    /// Returns the time of each request.
    pub fn times(&self) -> impl Iterator<Item = Duration> {
        self.requests.iter().map(|recorded| recorded.at)
    }

    /// Sends a request on its client's connection. Returns the kind of request.
    pub async fn send(
        &self,
        number: u64,
        connections: &[Connection],
        rng: &mut SmallRng,
        since_epoch: Duration,
    ) -> Result<&'static str, Status> {
        let place = usize::try_from(number).unwrap_or(usize::MAX);
        let recorded = &self.requests[place % self.requests.len()];
        let connection = &connections[recorded.client % connections.len()];
        let mut fill = |put: &mut PutRequest| {
            put.value = value(rng, value_length(put), since_epoch);
        };
        Ok(match &recorded.request {
            Request::Range(range) => {
                raw::call(connection, raw::RANGE, range).await?;
                "range"
            }
            Request::RangeStream(range) => {
                raw::call(connection, raw::RANGE_STREAM, range).await?;
                "range-stream"
            }
            Request::Put(put) => {
                let mut put = put.clone();
                fill(&mut put);
                raw::call(connection, raw::PUT, &put).await?;
                "put"
            }
            Request::DeleteRange(delete) => {
                raw::call(connection, raw::DELETE_RANGE, delete).await?;
                "delete"
            }
            Request::Txn(txn) => {
                let mut txn = txn.clone();
                let filled = &mut |op: &mut Op| {
                    if let Op::RequestPut(put) = op {
                        fill(put);
                    }
                };
                each_part(&mut txn, filled, &mut |_| {});
                raw::call(connection, raw::TXN, &txn).await?;
                "txn"
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use forebay_proto::etcdserverpb::{Compare, RequestOp};
    use serde_json::json;

    use super::*;

    fn line(at: u64, client: &str, rpc: &str, request: impl serde::Serialize) -> String {
        json!({"atMicros": at, "client": client, "rpc": rpc, "request": request}).to_string() + "\n"
    }

    fn recording() -> Recording {
        let put = PutRequest { key: "k".into(), value: "300".into(), lease: 7, ..Default::default() };
        let compare = Compare { key: "k".into(), ..Default::default() };
        let op = RequestOp { request: Some(Op::RequestPut(put.clone())) };
        let txn = TxnRequest { compare: vec![compare], success: vec![op], failure: Vec::new() };
        let range = RangeRequest { key: "a".into(), revision: 9, limit: 3, ..Default::default() };
        let text = [
            line(2_000_000, "ip=10.0.0.1", "Put", &put),
            line(1_000_000, "ip=10.0.0.2", "Range", &range),
            line(4_000_000, "ip=10.0.0.1", "Txn", &txn),
            line(3_000_000, "ip=10.0.0.1", "Watch", Value::Null),
            json!({"missed": 5}).to_string(),
        ];
        Recording::read(text.concat().as_bytes()).expect("it can be read")
    }

    #[test]
    fn requests_are_sorted_by_start_and_lose_cluster_specific_fields() {
        let recording = recording();
        assert_eq!((recording.clients, recording.left_out, recording.missed), (2, 1, 5));
        let times: Vec<u64> = recording.times().map(|at| at.as_secs()).collect();
        assert_eq!(times, [0, 1, 3]);
        let [range, put, txn] = &recording.requests[..] else { panic!("{recording:?}") };
        assert_matches!(&range.request, Request::Range(range) if range.revision == 0 && range.limit == 3);
        assert_matches!(&put.request, Request::Put(put) if put.lease == 0);
        assert!(put.client == txn.client && range.client != put.client);
        let Request::Txn(txn) = &txn.request else { panic!("{txn:?}") };
        let Some(Op::RequestPut(put)) = &txn.success[0].request else { panic!("{txn:?}") };
        assert!(txn.compare.is_empty() && put.lease == 0);
    }

    #[test]
    fn a_request_that_was_denied_is_not_replayed() {
        let delete = |code| json!({"atMicros": 1, "rpc": "DeleteRange", "code": code, "request": {"key": "Lw=="}});
        let codes = ["PermissionDenied", "Unauthenticated", "InvalidArgument", "Ok", "ResourceExhausted"];
        let text = codes.map(|code| delete(code).to_string() + "\n").concat();
        let recording = Recording::read(text.as_bytes()).expect("it can be read");
        assert_eq!((recording.left_out, recording.requests.len()), (3, 2));
    }

    #[test]
    fn a_recording_can_be_sped_up_and_split() {
        let recording = recording().at_speed(2.0);
        assert_eq!(recording.times().map(|at| at.as_millis()).collect::<Vec<_>>(), [0, 500, 1500]);
        assert_eq!(recording.part(0, 2).times().count() + recording.part(1, 2).times().count(), 3);
    }

    #[test]
    fn an_invalid_recording_is_refused_with_the_line_number() {
        let error = |text: &str| format!("{:#}", Recording::read(text.as_bytes()).expect_err(text));
        assert!(error("{}\nnothing").starts_with("line 2 is no line of `forebay tap -o json`"));
        assert!(error("").contains("nothing in it that can be sent again"));
        let wrong = line(1, "a", "Put", json!({"key": 7}));
        assert!(error(&wrong).starts_with("line 1"), "{}", error(&wrong));
    }
}
