//! Finds the heaviest clients, prefixes and methods, in bounded memory.
//!
//! There is a row for each client × prefix × method. When the table is full, a new row replaces a light one and
//! inherits its weight, as in the space-saving algorithm. So heavy rows stay, however many light ones come and go. The
//! counts of a replaced row are added to [`Accounting::other`], so that the total remains exact.

use std::{hash::BuildHasher as _, time::Duration};

use foldhash::{HashMap, quality::RandomState};
use serde::{Deserialize, Serialize};

use crate::{ClientName, Rpc};

/// Parts of a window. With each part that ends, the window moves on by that part.
pub const PARTS: usize = 10;

/// Sums over requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestSums {
    pub requests: u64,
    /// Objects read and written.
    pub objects: u64,
    /// Bytes of requests and responses.
    pub bytes: u64,
    /// Requests that waited before they were forwarded.
    pub queued: u64,
    /// Requests that were refused.
    pub refused: u64,
}

impl RequestSums {
    /// Returns true if nothing has happened. An open stream has bytes, but no requests.
    pub fn is_empty(self) -> bool {
        self.requests == 0 && self.bytes == 0
    }

    fn add(&mut self, other: RequestSums) {
        self.requests += other.requests;
        self.objects += other.objects;
        self.bytes += other.bytes;
        self.queued += other.queued;
        self.refused += other.refused;
    }

    fn subtract(&mut self, other: RequestSums) {
        self.requests -= other.requests;
        self.objects -= other.objects;
        self.bytes -= other.bytes;
        self.queued -= other.queued;
        self.refused -= other.refused;
    }

    /// The weight of a row: its bytes, plus a fixed amount for each request, so that many small requests count too.
    fn weight(self) -> u64 {
        self.bytes + self.requests * 256
    }
}

/// The sums of one client × prefix × method.
#[derive(Clone, Debug)]
pub struct AccountingRow {
    pub client: String,
    pub prefix: Vec<u8>,
    pub rpc: Rpc,
    /// Sums since the row was created.
    pub total: RequestSums,
    /// Sums of the last window.
    pub last: RequestSums,
    /// Latencies of the requests in the last window, and of up to one window before it.
    pub latency: LatencyHistogram,
    /// The latest refusal. It may be older than the last window.
    pub refusal: Option<Box<RowRefusal>>,
    parts: WindowParts,
    recent_latency: LatencyHistogram,
    previous_latency: LatencyHistogram,
    /// The number of parts that have ended for this row, modulo [`PARTS`].
    rotations: usize,
    key: u64,
    /// The row with the lowest weight is replaced. The weight is halved once a window, and a new row starts with
    /// that of the row it replaces.
    weight: u64,
}

/// The cause of a refusal in a row.
#[derive(Clone, Debug, Default)]
pub struct RowRefusal {
    /// The rule or quota.
    pub by: String,
    pub retry_after: Option<Duration>,
}

/// A histogram of latencies, in powers of two of microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LatencyHistogram([u32; 24]);

/// All rows, and the sums of replaced rows.
#[derive(Debug)]
pub struct Accounting {
    rows: Vec<AccountingRow>,
    index: HashMap<u64, usize>,
    capacity: usize,
    /// Has a random key for each process, so that no client can choose names that share a row.
    hasher: RandomState,
    /// The index at which the next search for a light row begins.
    hand: usize,
    /// The number of ended parts, modulo [`PARTS`].
    rotations: usize,
    /// The number of rows for which the last part has ended. A row that gets a request earlier is updated then.
    rows_rotated: usize,
    other: WindowSums,
    all: WindowSums,
}

/// Sums over many rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WindowSums {
    /// Sums since the start.
    pub total: RequestSums,
    /// Sums of the last window.
    pub last: RequestSums,
    parts: WindowParts,
}

/// The sums of each part of a window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct WindowParts {
    ended: [RequestSums; PARTS],
    /// The sums since the last part ended.
    recent: RequestSums,
}

impl WindowParts {
    /// Ends a part. `last` loses the oldest part and gains this one.
    fn rotate(&mut self, at: usize, last: &mut RequestSums) {
        let ended = std::mem::take(&mut self.recent);
        last.add(ended);
        last.subtract(std::mem::replace(&mut self.ended[at], ended));
    }

    fn add(&mut self, other: &WindowParts) {
        self.ended.iter_mut().zip(other.ended).for_each(|(part, other)| part.add(other));
        self.recent.add(other.recent);
    }
}

/// A new row replaces the lightest of this many rows. Comparing all rows would take too long in a large table.
const CANDIDATES: usize = 16;
/// Maximum length of a name in bytes. Names come from clients.
const NAME_BYTES_MAX: usize = 128;

/// Cuts a client's name if it is too long. A cut name ends with `*`, so it is a subject that matches the client.
pub fn shortened_name(mut client: String) -> String {
    if client.len() > NAME_BYTES_MAX {
        client.truncate(client.floor_char_boundary(NAME_BYTES_MAX - 1));
        client.push('*');
    }
    client
}

impl Accounting {
    /// Creates an empty table with at most `capacity` rows.
    pub fn new(capacity: usize) -> Accounting {
        Accounting {
            rows: Vec::new(),
            index: HashMap::default(),
            capacity: capacity.max(1),
            hasher: RandomState::default(),
            hand: 0,
            rotations: 0,
            rows_rotated: 0,
            other: WindowSums::default(),
            all: WindowSums::default(),
        }
    }

    /// Records a request. `duration` is the time from its arrival to the end of its response; `None` if there was no
    /// response.
    pub fn record(
        &mut self,
        client: ClientName<'_>,
        prefix: &[u8],
        rpc: Rpc,
        sums: RequestSums,
        duration: Option<Duration>,
    ) {
        let prefix = &prefix[..prefix.len().min(NAME_BYTES_MAX)];
        let key = self.hasher.hash_one((client, prefix, rpc));
        self.all.add(sums);
        let at = match self.index.get(&key) {
            Some(at) => *at,
            None => self.insert(key, client, prefix, rpc),
        };
        let row = &mut self.rows[at];
        row.rotate(self.rotations);
        row.total.add(sums);
        row.parts.recent.add(sums);
        row.weight += sums.weight();
        if let Some(duration) = duration {
            row.recent_latency.record(duration);
        }
    }

    /// Remembers the cause of a refusal. Call it after [`Accounting::record`], which creates the row.
    pub fn record_refusal(
        &mut self,
        client: ClientName<'_>,
        prefix: &[u8],
        rpc: Rpc,
        by: &str,
        retry_after: Option<Duration>,
    ) {
        let prefix = &prefix[..prefix.len().min(NAME_BYTES_MAX)];
        let Some(at) = self.index.get(&self.hasher.hash_one((client, prefix, rpc))) else { return };
        let refusal = self.rows[*at].refusal.get_or_insert_default();
        by.clone_into(&mut refusal.by);
        refusal.retry_after = retry_after;
    }

    /// Ends a part of a window: [`AccountingRow::last`] covers the last [`PARTS`] parts. Call it at a constant
    /// interval, because rates are computed from it.
    pub fn rotate(&mut self) {
        self.begin_rotation();
        self.rotate_rows(usize::MAX);
    }

    /// Like [`Accounting::rotate`], but leaves the rows to [`Accounting::rotate_rows`]. Returns true if a whole window
    /// has ended.
    pub fn begin_rotation(&mut self) -> bool {
        // Each row must end every part.
        self.rotate_rows(usize::MAX);
        let at = self.rotations;
        (self.rotations, self.rows_rotated) = ((at + 1) % PARTS, 0);
        for window in [&mut self.other, &mut self.all] {
            window.parts.rotate(at, &mut window.last);
        }
        self.rotations == 0
    }

    /// Updates the next `count` rows after [`Accounting::begin_rotation`], and returns them. Call it until there are
    /// none left. Requests may be recorded in between.
    pub fn rotate_rows(&mut self, count: usize) -> &[AccountingRow] {
        let (from, rotations) = (self.rows_rotated, self.rotations);
        self.rows_rotated = from.saturating_add(count).min(self.rows.len());
        let rows = &mut self.rows[from..self.rows_rotated];
        rows.iter_mut().for_each(|row| row.rotate(rotations));
        rows
    }

    /// All rows, in any order.
    pub fn rows(&self) -> &[AccountingRow] {
        &self.rows
    }

    /// The sums of all replaced rows.
    pub fn other(&self) -> WindowSums {
        self.other
    }

    /// The total: the sum of [`Accounting::rows`] and [`Accounting::other`].
    pub fn all(&self) -> WindowSums {
        self.all
    }

    fn insert(&mut self, key: u64, client: ClientName<'_>, prefix: &[u8], rpc: Rpc) -> usize {
        let row = AccountingRow {
            client: shortened_name(client.to_string()),
            prefix: prefix.to_vec(),
            rpc,
            total: RequestSums::default(),
            last: RequestSums::default(),
            latency: LatencyHistogram::default(),
            refusal: None,
            parts: WindowParts::default(),
            recent_latency: LatencyHistogram::default(),
            previous_latency: LatencyHistogram::default(),
            rotations: self.rotations,
            key,
            weight: 0,
        };
        if self.rows.len() < self.capacity {
            self.rows.push(row);
            self.index.insert(key, self.rows.len() - 1);
            return self.rows.len() - 1;
        }
        let candidates = (0..CANDIDATES.min(self.rows.len())).map(|step| (self.hand + step) % self.rows.len());
        let at = candidates.min_by_key(|at| self.rows[*at].weight).expect("invariant: the capacity is not 0");
        self.hand = (self.hand + CANDIDATES) % self.rows.len();
        self.rows[at].rotate(self.rotations);
        let weight = self.rows[at].weight;
        let evicted = std::mem::replace(&mut self.rows[at], AccountingRow { weight, ..row });
        self.other.total.add(evicted.total);
        self.other.last.add(evicted.last);
        self.other.parts.add(&evicted.parts);
        self.index.remove(&evicted.key);
        self.index.insert(key, at);
        at
    }
}

impl AccountingRow {
    /// Ends a part of the window, if that has not happened yet. `rotations` is [`Accounting::rotations`].
    fn rotate(&mut self, rotations: usize) {
        if self.rotations == rotations {
            return;
        }
        self.parts.rotate(self.rotations, &mut self.last);
        self.rotations = rotations;
        self.latency = self.previous_latency.with(&self.recent_latency);
        if rotations == 0 {
            self.previous_latency = std::mem::take(&mut self.recent_latency);
            self.weight /= 2;
        }
    }
}

impl WindowSums {
    fn add(&mut self, sums: RequestSums) {
        self.total.add(sums);
        self.parts.recent.add(sums);
    }
}

impl LatencyHistogram {
    fn record(&mut self, duration: Duration) {
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        let bucket = micros.bit_width() as usize;
        let bucket = &mut self.0[bucket.min(self.0.len() - 1)];
        *bucket = bucket.saturating_add(1);
    }

    /// Returns the sum of two histograms.
    #[must_use]
    pub fn with(&self, other: &LatencyHistogram) -> LatencyHistogram {
        LatencyHistogram(std::array::from_fn(|bucket| self.0[bucket].saturating_add(other.0[bucket])))
    }

    /// The latency that this share of the requests did not exceed, within a factor of two. Returns `None` if there were
    /// no requests.
    pub fn quantile(&self, share: f64) -> Option<Duration> {
        let count: u64 = self.0.iter().map(|count| u64::from(*count)).sum();
        let wanted = ((count as f64 * share).ceil() as u64).max(1);
        let mut cumulative = 0;
        let bucket = self.0.iter().position(|count| {
            cumulative += u64::from(*count);
            cumulative >= wanted
        })?;
        Some(Duration::from_micros((1 << bucket) - u64::from(bucket > 0)))
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    fn bytes(bytes: u64) -> RequestSums {
        RequestSums { requests: 1, objects: 1, bytes, ..RequestSums::default() }
    }

    #[test]
    fn totals_stay_exact_and_heavy_rows_survive_many_light_ones() {
        let mut random = StdRng::seed_from_u64(5);
        let mut accounting = Accounting::new(100);
        let mut sent = 0;
        for step in 0..100_000u32 {
            let (client, size) = match random.random_range(0..10) {
                0 => (format!("heavy-{}", random.random_range(0..5)), 20_000),
                _ => (format!("light-{}", random.random_range(0..50_000)), random.random_range(10..200)),
            };
            sent += size;
            accounting.record(ClientName::User(&client), b"/a/", Rpc::Range, bytes(size), None);
            if step % 10_000 == 9_999 {
                accounting.rotate();
            }
        }
        let rows: u64 = accounting.rows().iter().map(|row| row.total.bytes).sum();
        assert_eq!(rows + accounting.other().total.bytes, sent);
        assert_eq!(accounting.all().total.bytes, sent);
        let last: u64 = accounting.rows().iter().map(|row| row.last.bytes).sum();
        assert_eq!(last + accounting.other().last.bytes, accounting.all().last.bytes);
        assert_eq!(accounting.rows().len(), 100);
        for heavy in 0..5 {
            let name = format!("user=heavy-{heavy}");
            let row = accounting.rows().iter().find(|row| row.client == name).expect("a heavy client has a row");
            // A tenth of the requests comes from five clients, with 2,000 requests of 20,000 bytes each.
            assert!(row.total.requests > 1_800, "{row:?}");
        }
    }

    #[test]
    fn a_cut_name_is_a_subject_that_matches_its_client() {
        let name = format!("user={}", "é".repeat(NAME_BYTES_MAX));
        let cut = shortened_name(name.clone());
        assert!(cut.len() <= NAME_BYTES_MAX);
        assert!(cut.parse::<crate::Subject>().unwrap().matches(&crate::Client::default().with(&name).unwrap()));
        let longest = "a".repeat(NAME_BYTES_MAX);
        assert_eq!(shortened_name(longest.clone()), longest);
    }

    #[test]
    fn a_formerly_heavy_row_is_replaced() {
        let mut accounting = Accounting::new(16);
        (0..16)
            .for_each(|old| accounting.record(ClientName::User(&old.to_string()), b"", Rpc::Put, bytes(1 << 30), None));
        (0..40 * PARTS).for_each(|_| accounting.rotate());
        for _ in 0..100 {
            accounting.record(ClientName::User("new"), b"", Rpc::Put, bytes(1_000), None);
        }
        assert!(accounting.rows().iter().any(|row| row.client == "user=new" && row.total.requests == 100));
    }

    #[test]
    fn a_request_counts_from_the_next_part_on_for_one_window() {
        let mut accounting = Accounting::new(2);
        accounting.record(ClientName::User("a"), b"", Rpc::Put, bytes(7), Some(Duration::from_millis(3)));
        assert_eq!(accounting.all().last, RequestSums::default());
        for part in 0..2 * PARTS {
            accounting.rotate();
            let (row, all) = (&accounting.rows()[0], accounting.all());
            let expected = if part < PARTS { bytes(7) } else { RequestSums::default() };
            assert_eq!((row.last, all.last), (expected, expected), "part {part}");
            assert!(part >= PARTS || row.latency.quantile(0.5).is_some(), "part {part}");
        }
        accounting.rotate();
        assert_eq!(accounting.rows()[0].latency.quantile(0.5), None);
    }

    #[test]
    fn rows_are_updated_in_steps_while_requests_arrive() {
        let mut accounting = Accounting::new(20);
        for turn in 0..5 * PARTS as u64 {
            assert_eq!(accounting.begin_rotation(), (turn + 1).is_multiple_of(PARTS as u64));
            loop {
                // New clients replace rows that are not updated yet.
                for client in turn..turn + 10 {
                    accounting.record(ClientName::User(&client.to_string()), b"", Rpc::Put, bytes(client), None);
                }
                if accounting.rotate_rows(7).is_empty() {
                    break;
                }
            }
            let last: u64 = accounting.rows().iter().map(|row| row.last.bytes).sum();
            assert_eq!(last + accounting.other().last.bytes, accounting.all().last.bytes, "turn {turn}");
        }
    }

    #[test]
    fn latencies_are_accurate_to_a_factor_of_two() {
        let mut latency = LatencyHistogram::default();
        assert_eq!(latency.quantile(0.5), None);
        (1..=100).for_each(|millis| latency.record(Duration::from_millis(millis)));
        let (half, most) = (latency.quantile(0.5).expect("some"), latency.quantile(0.99).expect("some"));
        assert!(half >= Duration::from_millis(50) && half < Duration::from_millis(100), "{half:?}");
        assert!(most >= Duration::from_millis(99) && most < Duration::from_millis(200), "{most:?}");
        latency.record(Duration::MAX);
    }
}
