//! The cost of a request. It is predicted before the request is forwarded, and settled when the response is known.
//!
//! There are two measures. *Load* is requests × objects × object size, in bytes. *Units* make different kinds of work
//! comparable, with the weights of TiDB's request units. One unit is 8 reads, 64 KiB read, 1 write, 1 KiB written,
//! 1,000 scanned keys, or 500 watches that receive a write.

use crate::{RangeContent, Request, Rpc, ScannedObjects, Work};

/// The cost of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cost {
    /// Number of objects in the response, or written.
    pub objects: u64,
    /// Number of bytes of objects read and written.
    pub load: u64,
    /// Cost in thousandths of a unit.
    pub units: u64,
    /// The part of the upstream's concurrency that the request takes, from 1 to [`SEATS_MAX`].
    pub seats: u32,
    /// True if the load assumes the worst about unknown objects. The response usually shows far less.
    pub is_worst_case: bool,
}

/// The expected content of a request's ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExpectedObjects {
    pub objects: u64,
    /// The mean size of an object: key and value.
    pub object_bytes: u64,
}

impl ExpectedObjects {
    /// A known number of objects. Their size is the one that was learned, or else the largest possible one.
    pub fn counted(objects: u64, learned: Option<ExpectedObjects>) -> ExpectedObjects {
        let object_bytes = learned.map(|learned| learned.object_bytes).filter(|bytes| *bytes > 0);
        ExpectedObjects { objects, object_bytes: object_bytes.unwrap_or(UNKNOWN.object_bytes) }
    }

    /// The content of ranges that are deleted and not read: it causes no load. `None` means that nothing is known.
    pub fn deleted(expected: Option<ExpectedObjects>) -> ExpectedObjects {
        ExpectedObjects { object_bytes: 0, ..expected.unwrap_or(UNKNOWN) }
    }

    /// Returns true if the size of the objects was learned, and is not merely assumed.
    pub fn has_known_size(self) -> bool {
        ![0, UNKNOWN.object_bytes].contains(&self.object_bytes)
    }

    /// Returns true if the response was as expected, with an object size within a sixteenth. Then there is nothing to
    /// learn. `count` is the count in the response, which a limit does not reduce.
    pub fn is_met(self, actual: ActualCost, count: Option<u64>) -> bool {
        let mean = actual.bytes / actual.objects.max(1);
        actual.objects == self.objects
            && count.is_none_or(|count| count == self.objects)
            && mean.abs_diff(self.object_bytes) <= self.object_bytes / 16
    }
}

impl ScannedObjects {
    /// Adds a range with this number of objects, which have the size that was learned. Otherwise, the objects in
    /// `returned` stand for them. The estimate is low, because those may be unusual, and no response corrects it.
    pub fn add_range(&mut self, objects: u64, learned: Option<ExpectedObjects>, returned: ActualCost) {
        let sampled = returned.bytes.checked_div(returned.objects).map(|mean| mean.min(SCANNED_OBJECT_BYTES));
        let learned = learned.filter(|learned| learned.has_known_size()).map(|learned| learned.object_bytes);
        self.objects = self.objects.saturating_add(objects);
        self.bytes =
            self.bytes.saturating_add(objects.saturating_mul(learned.or(sampled).unwrap_or(SCANNED_OBJECT_BYTES)));
    }
}

/// The actual result of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ActualCost {
    /// Number of objects in the response.
    pub objects: u64,
    /// The size of these objects in bytes, or that of the whole response if its objects are not counted.
    pub bytes: u64,
}

/// Maximum number of seats of one request.
pub const SEATS_MAX: u32 = 10;

/// Number of bytes of objects that take one seat.
const SEAT_BYTES: u64 = 100_000;

/// Number of watches receiving a write that take one seat. Kubernetes uses ten, because it encodes each event for each
/// watch. Here all watches get the same bytes.
const SEAT_WATCHERS: u64 = 100;

/// The cost of one watch that receives a write, in thousandths of a unit. It is some microseconds of CPU time.
const WATCHER_UNITS: u64 = 2;

/// The assumption for an unknown range: the largest possible one. The first response corrects it.
const UNKNOWN: ExpectedObjects = ExpectedObjects { objects: 1_000_000_000, object_bytes: 1_500_000 };

/// The assumed size of an unknown single object.
const UNKNOWN_OBJECT_BYTES: u64 = 2_048;

/// The most that a scanned object counts while the size of its range is unknown.
pub(crate) const SCANNED_OBJECT_BYTES: u64 = 1_024;

/// The assumed size of a key without its value.
const KEY_BYTES: u64 = 100;

impl Cost {
    /// Predicts the cost of a request. `expected` describes its ranges. `None` means that nothing is known, and assumes
    /// the worst.
    pub fn predict(request: &Request<'_>, expected: Option<ExpectedObjects>) -> Cost {
        let single = request.has_only_single_keys();
        let found = match expected {
            Some(expected) => expected,
            None if single => {
                ExpectedObjects { objects: request.keys.len() as u64, object_bytes: UNKNOWN_OBJECT_BYTES }
            }
            None => UNKNOWN,
        };
        let cost = match request.rpc {
            Rpc::Range | Rpc::RangeStream => {
                let limit = if request.limit == 0 { u64::MAX } else { request.limit };
                let objects = found.objects.min(limit);
                let actual = match request.answer {
                    RangeContent::Objects => ActualCost { objects, bytes: objects.saturating_mul(found.object_bytes) },
                    RangeContent::Keys => ActualCost { objects, bytes: objects.saturating_mul(KEY_BYTES) },
                    RangeContent::Count => ActualCost::default(),
                };
                Cost::of(request, actual, found.objects)
            }
            Rpc::DeleteRange => {
                let actual = ActualCost { objects: found.objects, bytes: 0 };
                Cost::of(request, actual, found.objects)
            }
            Rpc::Txn if !single => {
                let bytes = found.objects.saturating_mul(found.object_bytes);
                Cost::of(request, ActualCost { objects: found.objects, bytes }, found.objects)
            }
            Rpc::Txn => Cost::of(request, ActualCost { objects: u64::from(request.ops), bytes: 0 }, 0),
            Rpc::Put => Cost::of(request, ActualCost { objects: 1, bytes: 0 }, 0),
            _ => Cost::of(request, ActualCost::default(), 0),
        };
        Cost { is_worst_case: found.object_bytes == UNKNOWN.object_bytes && cost.load >= UNKNOWN.object_bytes, ..cost }
    }

    /// Returns true if the number of objects is the assumption for an unknown range.
    pub fn has_unknown_objects(&self) -> bool {
        self.objects == UNKNOWN.objects
    }

    /// Computes the actual cost from the response.
    pub fn settle(request: &Request<'_>, actual: ActualCost) -> Cost {
        Cost::of(request, actual, actual.objects)
    }

    fn of(request: &Request<'_>, actual: ActualCost, walked: u64) -> Cost {
        let writes = match (request.rpc, request.rpc.work()) {
            (Rpc::Txn, _) => u64::from(request.writes),
            (_, Work::Write) => 1,
            _ => 0,
        };
        let (written, watchers) = if writes > 0 { (request.bytes, u64::from(request.watchers)) } else { (0, 0) };
        let read = actual.bytes.max(request.scanned.bytes);
        let reading = 125 + (u128::from(read) * 1_000 / (64 << 10)) as u64;
        let writing = writes * 1_000 + (u128::from(written) * 1_000 / (1 << 10)) as u64 + watchers * WATCHER_UNITS;
        let load = read.saturating_add(written);
        let wide = load.div_ceil(SEAT_BYTES).max(1).saturating_add(watchers / SEAT_WATCHERS);
        let seats = wide.min(u64::from(SEATS_MAX)) as u32;
        let units = reading.saturating_add(writing).saturating_add(walked);
        Cost { objects: actual.objects, load, units, seats, is_worst_case: false }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use forebay_proto::KeyRange;

    use super::*;
    use crate::{Client, prefix};

    fn list<'a>(client: &'a Client, keys: &'a [KeyRange], limit: u64) -> Request<'a> {
        Request { keys, limit, ..Request::new(client, Rpc::Range) }
    }

    #[test]
    fn a_large_list_costs_its_payload_and_its_scan() {
        let (client, keys) = (Client::default(), [prefix::range(b"/registry/jobs/")]);
        let jobs = Some(ExpectedObjects { objects: 320_186, object_bytes: 1_100 });
        let cost = Cost::predict(&list(&client, &keys, 0), jobs);
        assert_eq!((cost.objects, cost.load, cost.seats), (320_186, 320_186 * 1_100, SEATS_MAX));
        // 5,374 units of payload and 320 of scanning.
        assert_eq!(cost.units, 125 + 320_186 * 1_100 * 1_000 / 65_536 + 320_186);
        let page = Cost::predict(&list(&client, &keys, 500), jobs);
        assert_eq!((page.objects, page.load, page.seats), (500, 550_000, 6));
    }

    #[test]
    fn a_count_costs_a_scan_and_no_payload() {
        let (client, keys) = (Client::default(), [prefix::range(b"/registry/jobs/")]);
        let request = Request { answer: RangeContent::Count, ..list(&client, &keys, 0) };
        let cost = Cost::predict(&request, Some(ExpectedObjects { objects: 5_000, object_bytes: 1_000 }));
        assert_eq!(cost, Cost { objects: 0, load: 0, units: 125 + 5_000, seats: 1, is_worst_case: false });
    }

    #[test]
    fn an_unknown_range_is_assumed_large_and_an_unknown_key_is_not() {
        let client = Client::default();
        let range = [prefix::range(b"/a/")];
        assert_eq!(Cost::predict(&list(&client, &range, 0), None).seats, SEATS_MAX);
        let key = [KeyRange::Key(Bytes::from_static(b"/a/b"))];
        assert_eq!(Cost::predict(&list(&client, &key, 0), None).seats, 1);
    }

    #[test]
    fn a_write_weighs_as_eight_reads_and_its_kilobytes() {
        let (client, keys) = (Client::default(), [KeyRange::Key(Bytes::from_static(b"/a/b"))]);
        let put = Request { keys: &keys, bytes: 4 << 10, ..Request::new(&client, Rpc::Put) };
        assert_eq!(
            Cost::predict(&put, None),
            Cost { objects: 1, load: 4 << 10, units: 125 + 1_000 + 4_000, seats: 1, is_worst_case: false }
        );
        let large = Request { bytes: 1 << 20, ..put };
        assert_eq!(Cost::predict(&large, None).seats, SEATS_MAX);
    }

    #[test]
    fn watchers_add_seats_to_writes_and_not_to_reads() {
        let (client, keys) = (Client::default(), [KeyRange::Key(Bytes::from_static(b"/a/b"))]);
        let put = |watchers| Request { keys: &keys, bytes: 1 << 10, watchers, ..Request::new(&client, Rpc::Put) };
        let seats = |watchers| Cost::predict(&put(watchers), None).seats;
        assert_eq!((seats(0), seats(99), seats(100), seats(850), seats(u32::MAX)), (1, 1, 2, 9, SEATS_MAX));
        let (alone, watched) = (Cost::predict(&put(0), None), Cost::predict(&put(500), None));
        assert_eq!((watched.units - alone.units, watched.load), (1_000, alone.load));
        let read = Request { rpc: Rpc::Range, ..put(u32::MAX) };
        assert_eq!(Cost::predict(&read, Some(ExpectedObjects { objects: 1, object_bytes: 1 })).seats, 1);
    }

    #[test]
    fn no_size_overflows() {
        let (client, keys) = (Client::default(), [prefix::range(b"/a/")]);
        let request =
            Request { bytes: u64::MAX, ops: u32::MAX, writes: u32::MAX, watchers: u32::MAX, ..list(&client, &keys, 0) };
        for &rpc in Rpc::ALL {
            let request = Request { rpc, ..request.clone() };
            let most = ExpectedObjects { objects: u64::MAX, object_bytes: u64::MAX };
            assert!(Cost::predict(&request, Some(most)).seats <= SEATS_MAX);
            Cost::settle(&request, ActualCost { objects: u64::MAX, bytes: u64::MAX });
        }
    }
}
