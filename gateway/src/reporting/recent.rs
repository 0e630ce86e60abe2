//! The last hour: the load of the heaviest clients, and the refusals by client and rule.
//!
//! An operator often looks only after a storm has begun. Both lists have an upper limit, because clients choose their
//! names.

use std::{
    cmp::Reverse,
    collections::{HashMap, VecDeque},
    hash::BuildHasher as _,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use foldhash::quality::RandomState;
use forebay_policies::{
    ClientName, Rpc,
    accounting::{AccountingRow, RequestSums, shortened_name},
};
use serde_json::{Value, json};

use super::WINDOW;
use crate::admission::refusal::RefusalReport;

/// Points of the load; there is one for each window of the accounting.
const POINTS: usize = 360;
/// Clients that are remembered for each point.
const CLIENTS_KEPT: usize = 10;
/// Clients in the response. All others are summed.
const CLIENTS_SHOWN: usize = 6;
/// Pairs of client and rule whose refusals are counted separately.
const REFUSALS_MAX: usize = 200;
/// The name under which the refusals of all other clients are counted.
const OTHERS: &str = "(others)";
/// The longest part of a prefix that is remembered. Prefixes come from clients.
const PREFIX_BYTES_MAX: usize = 256;
/// Pairs of client and rule that are listed for the last window. All others are summed.
const WINDOW_REFUSALS_SHOWN: usize = 20;
/// Seconds for which refusals are counted separately: those of a window, and the current one.
const SECONDS_KEPT: usize = WINDOW.as_secs() as usize + 1;

/// The load and the refusals of the last hour.
#[derive(Debug, Default)]
pub(crate) struct RecentActivity {
    load: VecDeque<LoadSample>,
    /// By the hash of client and rule, so that a known pair is found without an allocation.
    refusals: HashMap<u64, ClientRefusals>,
    /// Has a random key, so that no client can choose a name that is taken for another.
    hasher: RandomState,
}

/// The bytes of each client in one window.
#[derive(Debug, Default)]
pub(crate) struct ClientLoads(HashMap<String, u64>);

/// The load in one window.
#[derive(Debug)]
struct LoadSample {
    /// Bytes of the heaviest clients.
    clients: Vec<(String, u64)>,
    /// Bytes of all clients.
    bytes: u64,
    refused: u64,
}

/// The refusals of one client by one rule. The fields from `prefix` on are those of the last refusal.
#[derive(Debug)]
struct ClientRefusals {
    client: String,
    rule: Box<str>,
    count: u64,
    /// A second since 1970 and its refusals, at the index of that second modulo [`SECONDS_KEPT`].
    by_second: [(u64, u64); SECONDS_KEPT],
    /// Seconds since 1970.
    first: u64,
    last: u64,
    prefix: Vec<u8>,
    rpc: Rpc,
    reason: String,
    text: String,
    retry_after: Option<Duration>,
}

/// The refusals of one client by one rule or quota in the last window.
#[derive(Debug)]
pub(crate) struct WindowRefusals {
    pub(crate) client: String,
    pub(crate) rule: String,
    pub(crate) refused: u64,
    /// The retry time of the latest refusal.
    pub(crate) retry_after: Option<Duration>,
}

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

impl ClientLoads {
    /// Adds the last window of these rows.
    pub(crate) fn add(&mut self, rows: &[AccountingRow]) {
        for row in rows.iter().filter(|row| !row.last.is_empty()) {
            if let Some(bytes) = self.0.get_mut(&row.client) {
                *bytes += row.last.bytes;
            } else {
                self.0.insert(row.client.clone(), row.last.bytes);
            }
        }
    }

    /// The clients with the most bytes.
    pub(crate) fn heaviest(self) -> Vec<(String, u64)> {
        let mut clients: Vec<(String, u64)> = self.0.into_iter().collect();
        clients.sort_unstable_by_key(|(_, bytes)| Reverse(*bytes));
        clients.truncate(CLIENTS_KEPT);
        clients.shrink_to_fit();
        clients
    }
}

impl RecentActivity {
    /// Adds the heaviest clients of a window, and the sums of all. Call it at the end of each window.
    pub(crate) fn observe(&mut self, clients: Vec<(String, u64)>, all: RequestSums) {
        self.load.truncate(POINTS - 1);
        self.load.push_front(LoadSample { clients, bytes: all.bytes, refused: all.refused });
        let oldest = now().saturating_sub(POINTS as u64 * WINDOW.as_secs());
        self.refusals.retain(|_, refusals| refusals.last >= oldest);
    }

    /// Counts a refusal. If there are too many pairs, further clients are counted together for each rule.
    ///
    /// Every refused request calls this under one lock, so a known pair needs no allocation.
    pub(crate) fn refused(&mut self, client: ClientName<'_>, rpc: Rpc, prefix: &[u8], report: &RefusalReport) {
        let mut pair = self.hasher.hash_one((client, &report.rule));
        let is_other = self.refusals.len() >= REFUSALS_MAX && !self.refusals.contains_key(&pair);
        if is_other {
            pair = self.hasher.hash_one((OTHERS, &report.rule));
        }
        let now = now();
        let refusals = self.refusals.entry(pair).or_insert_with(|| ClientRefusals {
            client: if is_other { OTHERS.to_owned() } else { client.to_string() },
            rule: report.rule.clone(),
            count: 0,
            by_second: [(0, 0); SECONDS_KEPT],
            first: now,
            last: now,
            prefix: Vec::new(),
            rpc,
            reason: String::new(),
            text: String::new(),
            retry_after: None,
        });
        refusals.count += 1;
        let (second, count) = &mut refusals.by_second[(now % SECONDS_KEPT as u64) as usize];
        (*second, *count) = (now, if *second == now { *count + 1 } else { 1 });
        (refusals.last, refusals.rpc, refusals.retry_after) = (now, rpc, report.retry_after);
        refusals.prefix.clear();
        refusals.prefix.extend_from_slice(&prefix[..prefix.len().min(PREFIX_BYTES_MAX)]);
        for (own, said) in [(&mut refusals.reason, &report.reason), (&mut refusals.text, &report.text)] {
            own.clear();
            own.push_str(said);
        }
    }

    /// The load of the clients that were heaviest over the whole hour, oldest point first.
    pub(crate) fn load_json(&self) -> Value {
        let mut sums: HashMap<&str, u64> = HashMap::new();
        for (client, bytes) in self.load.iter().flat_map(|point| &point.clients) {
            *sums.entry(client).or_default() += bytes;
        }
        let mut heaviest: Vec<(&str, u64)> = sums.into_iter().collect();
        heaviest.sort_unstable_by_key(|(client, bytes)| (Reverse(*bytes), *client));
        heaviest.truncate(CLIENTS_SHOWN);
        let seconds = WINDOW.as_secs();
        let of = |point: &LoadSample, client: &str| {
            point.clients.iter().find(|(own, _)| own == client).map_or(0, |(_, bytes)| *bytes)
        };
        let clients = heaviest.iter().map(|(client, _)| {
            let load: Vec<u64> = self.load.iter().rev().map(|point| of(point, client) / seconds).collect();
            json!({"client": client, "loadBytesPerSecond": load})
        });
        let clients: Vec<Value> = clients.collect();
        let others = self.load.iter().rev().map(|point| {
            let shown: u64 = heaviest.iter().map(|(client, _)| of(point, client)).sum();
            point.bytes.saturating_sub(shown) / seconds
        });
        json!({
            "stepSeconds": seconds,
            "clients": clients,
            "otherLoadBytesPerSecond": others.collect::<Vec<_>>(),
            "refused": self.load.iter().rev().map(|point| point.refused).collect::<Vec<_>>(),
        })
    }

    /// The pairs of client and rule with the most refusals in the last window, and then the sum of all others.
    pub(crate) fn window_refusals(&self) -> Vec<WindowRefusals> {
        self.refusals_in_window_before(now())
    }

    fn refusals_in_window_before(&self, end: u64) -> Vec<WindowRefusals> {
        let window = end.saturating_sub(WINDOW.as_secs())..end;
        let counted = self.refusals.values().map(|refusals| {
            let seconds = refusals.by_second.iter().filter(|(second, _)| window.contains(second));
            (seconds.map(|(_, count)| count).sum::<u64>(), refusals)
        });
        let mut pairs: Vec<(u64, &ClientRefusals)> = counted.filter(|(refused, _)| *refused > 0).collect();
        pairs.sort_unstable_by_key(|&(refused, refusals)| (Reverse(refused), &refusals.client, &refusals.rule));
        let others = WindowRefusals {
            client: OTHERS.to_owned(),
            rule: OTHERS.to_owned(),
            refused: pairs.iter().skip(WINDOW_REFUSALS_SHOWN).map(|(refused, _)| refused).sum(),
            retry_after: None,
        };
        let shown = pairs.into_iter().take(WINDOW_REFUSALS_SHOWN).map(|(refused, refusals)| WindowRefusals {
            client: shortened_name(refusals.client.to_string()),
            rule: refusals.rule.to_string(),
            refused,
            retry_after: refusals.retry_after,
        });
        shown.chain([others]).collect()
    }

    /// The refusals of the last hour, the latest first.
    pub(crate) fn refusals_json(&self) -> Value {
        let mut pairs: Vec<&ClientRefusals> = self.refusals.values().collect();
        pairs.sort_unstable_by_key(|refusals| (Reverse(refusals.last), &refusals.client, &refusals.rule));
        let refusals = pairs.into_iter().map(|refusals| {
            json!({
                "client": refusals.client,
                "rule": refusals.rule,
                "reason": refusals.reason,
                "error": refusals.text,
                "retryAfterMillis": refusals.retry_after.map(|after| after.as_millis() as u64),
                "rpc": refusals.rpc.name(),
                "prefix": refusals.prefix.escape_ascii().to_string(),
                "refused": refusals.count,
                "firstUnixSeconds": refusals.first,
                "lastUnixSeconds": refusals.last,
            })
        });
        json!({"refusals": refusals.collect::<Vec<_>>()})
    }
}

#[cfg(test)]
mod tests {
    use forebay_policies::accounting::{Accounting, PARTS};

    use super::*;

    #[test]
    fn an_hour_of_load_has_the_heaviest_clients_and_everybody_else() {
        let (mut recent, mut accounting) = (RecentActivity::default(), Accounting::new(1_000));
        for _ in 0..POINTS + 5 {
            for client in 0..20u64 {
                let sums = RequestSums { requests: 1, bytes: 1_000 * client, ..RequestSums::default() };
                accounting.record(ClientName::User(&client.to_string()), b"/a/", Rpc::Put, sums, None);
            }
            (0..PARTS).for_each(|_| accounting.rotate());
            let mut loads = ClientLoads::default();
            loads.add(accounting.rows());
            recent.observe(loads.heaviest(), accounting.all().last);
        }
        let shown = recent.load_json();
        let clients = shown["clients"].as_array().expect("a list");
        assert_eq!((clients.len(), &clients[0]["client"]), (CLIENTS_SHOWN, &"user=19".into()));
        assert_eq!(clients[0]["loadBytesPerSecond"], json!(vec![1_900; POINTS]));
        let all: u64 = (0..20).sum::<u64>() * 100;
        let shown_load: u64 = (14..20).sum::<u64>() * 100;
        assert_eq!(shown["otherLoadBytesPerSecond"], json!(vec![all - shown_load; POINTS]));
    }

    #[test]
    fn refusals_are_counted_by_client_and_rule_and_their_number_has_a_limit() {
        let mut recent = RecentActivity::default();
        let report = |rule: &str| RefusalReport {
            rule: rule.into(),
            reason: "requests".into(),
            retry_after: None,
            text: "too many".into(),
        };
        for rule in ["lists", "lists", "puts"] {
            recent.refused(ClientName::User("a"), Rpc::Range, b"/a/\n", &report(rule));
        }
        let shown = recent.refusals_json();
        let counts: Vec<_> = shown["refusals"].as_array().expect("a list").iter().map(|row| &row["refused"]).collect();
        assert_eq!(counts, [2, 1]);
        assert_eq!(shown["refusals"][0]["prefix"], "/a/\\n");
        // In a storm, every client is refused again and again.
        for name in (0..3).flat_map(|_| 0..5 * REFUSALS_MAX) {
            recent.refused(ClientName::User(&name.to_string()), Rpc::Put, b"", &report("puts"));
        }
        assert_eq!(recent.refusals.len(), REFUSALS_MAX + 1);
        let count = |client: &str| {
            let mut puts = recent.refusals.values().filter(|refusals| &*refusals.rule == "puts");
            puts.find(|refusals| refusals.client == client).map(|refusals| refusals.count)
        };
        assert_eq!((count("user=0"), count("user=999")), (Some(3), None));
        let separate = REFUSALS_MAX - 2;
        assert_eq!(count(OTHERS), Some(3 * (5 * REFUSALS_MAX - separate) as u64));
    }

    #[test]
    fn the_last_window_lists_the_most_refused_clients_and_sums_the_others() {
        let mut recent = RecentActivity::default();
        let retry_after = Some(Duration::from_millis(250));
        let report = RefusalReport { rule: "lists".into(), reason: "load".into(), retry_after, text: "".into() };
        for name in (0..50).chain([7, 7]) {
            recent.refused(ClientName::User(&name.to_string()), Rpc::Range, b"/a/", &report);
        }
        let shown = recent.refusals_in_window_before(now() + 1);
        assert_eq!(shown.len(), WINDOW_REFUSALS_SHOWN + 1);
        let first = &shown[0];
        assert_eq!(
            (&*first.client, &*first.rule, first.refused, first.retry_after),
            ("user=7", "lists", 3, retry_after)
        );
        assert_eq!(shown.iter().map(|pair| pair.refused).sum::<u64>(), 52);
        let later = recent.refusals_in_window_before(now() + 1 + WINDOW.as_secs());
        assert_eq!((later.len(), &*later[0].client, later[0].refused), (1, OTHERS, 0));
    }
}
