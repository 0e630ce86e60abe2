//! The number and size of the objects under prefixes, learned from earlier responses.
//!
//! A gateway without a mirror of a range predicts the next list from the last one. A prefix is unknown if it was never
//! listed, or if it was forgotten. Then [`Cost::predict`](crate::Cost::predict) assumes the worst.

use std::hash::BuildHasher as _;

use foldhash::HashMap;
use forebay_proto::{KeyRange, prefix_end};

use crate::{ActualCost, ExpectedObjects, RangeContent, Request, cost::SCANNED_OBJECT_BYTES, prefix};

/// The number of folders above the start of a range that are tried. It bounds the work for a key of many slashes.
const FOLDERS_MAX: usize = 8;

/// The counts and mean sizes of recently read prefixes. Every read looks up its prefix, so this is not a cache of
/// `moka`, in which a lookup takes 0.2 µs.
#[derive(Debug)]
pub struct SizeEstimates {
    /// By the hash of the prefix, because a prefix can be as long as a request.
    prefixes: HashMap<u64, PrefixSize>,
    capacity: usize,
    /// A counter of lookups and updates, to find the least recently used prefixes.
    clock: u64,
}

#[derive(Clone, Copy, Debug)]
struct PrefixSize {
    /// `None` if only single objects were read so far.
    objects: Option<u64>,
    /// The count of the last range that was only a part of the prefix, such as the last page of a list.
    objects_in_part: Option<u64>,
    object_bytes: u64,
    used: u64,
}

impl SizeEstimates {
    /// Creates an empty table for at most `capacity` prefixes.
    pub fn new(capacity: usize) -> SizeEstimates {
        SizeEstimates { prefixes: HashMap::default(), capacity: capacity.max(1), clock: 0 }
    }

    /// The expected content of a request's ranges; `None` if one of them is unknown.
    pub fn expected(&mut self, request: &Request<'_>) -> Option<ExpectedObjects> {
        let (mut objects, mut bytes, mut largest) = (0u64, 0u64, 0);
        self.clock += 1;
        for keys in request.keys {
            let (count, mut object_bytes) =
                self.count_and_size(keys).or_else(|| self.of_later_page(keys, request.limit))?;
            largest = largest.max(object_bytes);
            if object_bytes == 0 && !matches!(keys, KeyRange::Key(_)) {
                // The objects were only counted so far.
                object_bytes = ExpectedObjects::counted(count, None).object_bytes;
            }
            objects = objects.saturating_add(count);
            bytes = bytes.saturating_add(count.saturating_mul(object_bytes));
        }
        // A prefix that was empty at its last read keeps the size of its objects, for a count that is more recent.
        let object_bytes = bytes.checked_div(objects).unwrap_or(largest);
        (!request.keys.is_empty()).then_some(ExpectedObjects { objects, object_bytes })
    }

    /// The number of objects that was learned for a range, and their mean size.
    fn count_and_size(&mut self, keys: &KeyRange) -> Option<(u64, u64)> {
        let known = self.prefixes.get_mut(&self.storage_key(keys))?;
        known.used = self.clock;
        let count = match keys {
            KeyRange::Key(_) => 1,
            _ if prefix::of_range(keys).is_some() => known.objects?,
            _ => known.objects_in_part.or(known.objects)?,
        };
        Some((count, known.object_bytes))
    }

    /// Like [`Self::count_and_size`], from the first page of a list. Its count may be old, so the page counts as full.
    fn of_later_page(&mut self, page: &KeyRange, limit: u64) -> Option<(u64, u64)> {
        let (count, object_bytes) = self.count_and_size(&whole_list(page).filter(|_| limit > 0)?)?;
        Some((count.max(limit), object_bytes))
    }

    /// Learns from the response to a read of one range. `count` is the count in the response, which a limit does not
    /// reduce.
    pub fn learn(&mut self, request: &Request<'_>, actual: ActualCost, count: Option<u64>) {
        let [keys] = request.keys else { return };
        self.clock += 1;
        let mean = actual.bytes.checked_div(actual.objects).filter(|_| request.answer == RangeContent::Objects);
        // A count of 0 is left out of a response.
        let is_complete = actual.objects == 0 || (request.limit == 0 && request.answer != RangeContent::Count);
        let complete = is_complete.then_some(actual.objects);
        let objects = if matches!(keys, KeyRange::Key(_)) { None } else { count.or(complete) };
        if mean.is_none() && objects.is_none() {
            return;
        }
        let stored_under = self.storage_key(keys);
        if !self.prefixes.contains_key(&stored_under) {
            self.make_room();
        }
        let new = PrefixSize { objects: None, objects_in_part: None, object_bytes: mean.unwrap_or(0), used: 0 };
        let known = self.prefixes.entry(stored_under).or_insert(new);
        known.used = self.clock;
        match objects {
            Some(_) if prefix::of_range(keys).is_some() => (known.objects, known.objects_in_part) = (objects, None),
            Some(part) => (known.objects, known.objects_in_part) = (known.objects.map(|all| all.max(part)), objects),
            None => {}
        }
        if let Some(mean) = mean {
            // A list gives the exact mean. A single object is only one sample.
            let single = matches!(keys, KeyRange::Key(_)) && known.object_bytes > 0;
            known.object_bytes = if single { (known.object_bytes * 15 + mean) / 16 } else { mean };
        }
    }

    /// Learns from the response to a sorted or filtered range. Its count corrects that of an earlier read. Its objects
    /// are no fair sample, so they give only a low estimate of a size that is not known yet.
    pub fn learn_from_scan(&mut self, request: &Request<'_>, actual: ActualCost, count: Option<u64>) {
        let Some(expected) = self.expected(request) else { return };
        let bytes = actual.bytes.min(actual.objects.saturating_mul(SCANNED_OBJECT_BYTES));
        let sample = if expected.has_known_size() { ActualCost::default() } else { ActualCost { bytes, ..actual } };
        self.learn(request, sample, count);
    }

    /// The key under which a range is stored. A range that lies in no folder is stored under its own bounds.
    fn storage_key(&self, keys: &KeyRange) -> u64 {
        self.prefixes.hasher().hash_one(storage_prefix(keys).ok_or(keys))
    }

    /// Drops the less recently used half of a full table. This happens rarely, so learning stays cheap.
    fn make_room(&mut self) {
        if self.prefixes.len() < self.capacity {
            return;
        }
        let mut used: Vec<u64> = self.prefixes.values().map(|known| known.used).collect();
        let middle = used.len() / 2;
        let (_, median, _) = used.select_nth_unstable(middle);
        let median = *median;
        self.prefixes.retain(|_, known| known.used > median);
    }
}

/// The prefix under which a range is stored: its own, or the folder of a single key. Other ranges, such as the next
/// page of a list, use the deepest folder that holds them, which contains at least as many objects.
fn storage_prefix(keys: &KeyRange) -> Option<&[u8]> {
    match keys {
        KeyRange::Key(key) => Some(prefix::parent(key)),
        KeyRange::Range(start, _) => match prefix::of_range(keys) {
            Some(prefix) => Some(prefix),
            None => {
                let ends = start.iter().enumerate().rev().filter(|(_, byte)| **byte == b'/').map(|(at, _)| at + 1);
                ends.map(|end| &start[..end]).take(FOLDERS_MAX).find(|folder| prefix::holds(folder, keys))
            }
        },
        KeyRange::From(_) => prefix::of_range(keys),
    }
}

/// The range of the list of which this one may be a later page: all keys, or the prefix with which it ends.
fn whole_list(page: &KeyRange) -> Option<KeyRange> {
    match page {
        KeyRange::Key(_) => None,
        KeyRange::Range(start, end) => {
            start.get(..end.len()).filter(|prefix| prefix_end(prefix) == end).map(prefix::range)
        }
        KeyRange::From(_) => Some(KeyRange::From("\0".into())),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{Client, Rpc};

    fn read<'a>(client: &'a Client, keys: &'a [KeyRange]) -> Request<'a> {
        Request { keys, ..Request::new(client, Rpc::Range) }
    }

    fn key(key: &str) -> [KeyRange; 1] {
        [KeyRange::Key(Bytes::copy_from_slice(key.as_bytes()))]
    }

    #[test]
    fn a_list_predicts_the_cost_of_the_next() {
        let (client, mut sizes) = (Client::default(), SizeEstimates::new(10));
        let pods = [prefix::range(b"/r/pods/")];
        assert_eq!(sizes.expected(&read(&client, &pods)), None);
        sizes.learn(&read(&client, &pods), ActualCost { objects: 100, bytes: 50_000 }, None);
        assert_eq!(sizes.expected(&read(&client, &pods)), Some(ExpectedObjects { objects: 100, object_bytes: 500 }));
        assert_eq!(
            sizes.expected(&read(&client, &key("/r/pods/a"))),
            Some(ExpectedObjects { objects: 1, object_bytes: 500 })
        );
        assert_eq!(sizes.expected(&read(&client, &[prefix::range(b"/r/")])), None);
    }

    #[test]
    fn objects_that_were_only_counted_are_assumed_to_be_large() {
        let (client, mut sizes) = (Client::default(), SizeEstimates::new(10));
        let pods = [prefix::range(b"/r/pods/")];
        sizes.learn(&Request { answer: RangeContent::Count, ..read(&client, &pods) }, ActualCost::default(), Some(9));
        assert_eq!(sizes.expected(&read(&client, &pods)), Some(ExpectedObjects::counted(9, None)));
        for bytes in [50, 70] {
            sizes.learn_from_scan(&read(&client, &pods), ActualCost { objects: 1, bytes }, Some(8));
            assert_eq!(sizes.expected(&read(&client, &pods)), Some(ExpectedObjects { objects: 8, object_bytes: 50 }));
        }
    }

    #[test]
    fn a_range_that_lies_in_no_folder_is_learned_too() {
        let (client, mut sizes) = (Client::default(), SizeEstimates::new(10));
        let ranges = [
            KeyRange::Range("a".into(), "c".into()),
            KeyRange::Range("a".into(), "d".into()),
            KeyRange::From("a".into()),
        ];
        for (objects, keys) in (1..).zip(ranges.chunks(1)) {
            assert_eq!(sizes.expected(&read(&client, keys)), None);
            sizes.learn(&read(&client, keys), ActualCost { objects, bytes: objects * 7 }, None);
            assert_eq!(sizes.expected(&read(&client, keys)), Some(ExpectedObjects { objects, object_bytes: 7 }));
        }
    }

    #[test]
    fn the_first_page_predicts_later_ones_also_if_the_prefix_is_no_folder() {
        let client = Client::default();
        for (start, next, end) in [("/app", "/app/m", "/apq"), ("app", "app/m", "apq"), ("\0", "/app/m", "\0")] {
            let mut sizes = SizeEstimates::new(10);
            let [all, rest] = [start, next].map(|key| [KeyRange::new(key.into(), end.into())]);
            let wider = [KeyRange::Range("/app/m".into(), "/aqq".into())];
            let page = |keys, limit| Request { limit, ..read(&client, keys) };
            assert_eq!(sizes.expected(&page(&rest, 10)), None);
            sizes.learn(&page(&all, 10), ActualCost { objects: 10, bytes: 1_000 }, Some(50));
            let expected = |objects| Some(ExpectedObjects { objects, object_bytes: 100 });
            assert_eq!(
                [10, 900, 0].map(|limit| sizes.expected(&page(&rest, limit))),
                [expected(50), expected(900), None]
            );
            assert_eq!(sizes.expected(&page(&wider, 10)), None);
        }
    }

    #[test]
    fn an_empty_prefix_is_known_to_be_empty() {
        let (client, mut sizes) = (Client::default(), SizeEstimates::new(10));
        let locks = [prefix::range(b"/locks/")];
        sizes.learn(&Request { limit: 500, ..read(&client, &locks) }, ActualCost::default(), None);
        assert_eq!(sizes.expected(&read(&client, &locks)), Some(ExpectedObjects { objects: 0, object_bytes: 0 }));
        sizes.learn(&read(&client, &locks), ActualCost { objects: 2, bytes: 200 }, Some(2));
        sizes.learn(&read(&client, &locks), ActualCost::default(), None);
        assert_eq!(ExpectedObjects::counted(3, sizes.expected(&read(&client, &locks))).object_bytes, 100);
    }

    #[test]
    fn the_last_page_of_a_list_does_not_make_the_whole_list_look_small() {
        let (client, mut sizes) = (Client::default(), SizeEstimates::new(10));
        let pods = [prefix::range(b"/r/pods/")];
        let rest = [KeyRange::Range(Bytes::from_static(b"/r/pods/ns/y\0"), Bytes::from_static(b"/r/pods0"))];
        let objects = |sizes: &mut SizeEstimates, keys| sizes.expected(&read(&client, keys)).map(|known| known.objects);
        sizes.learn(&read(&client, &rest), ActualCost { objects: 2, bytes: 200 }, Some(2));
        assert_eq!((objects(&mut sizes, &pods), objects(&mut sizes, &rest)), (None, Some(2)));
        sizes.learn(&read(&client, &pods), ActualCost { objects: 5_000, bytes: 500_000 }, Some(5_000));
        sizes.learn(&read(&client, &rest), ActualCost { objects: 2, bytes: 200 }, Some(2));
        assert_eq!((objects(&mut sizes, &pods), objects(&mut sizes, &rest)), (Some(5_000), Some(2)));
    }

    #[test]
    fn a_page_updates_the_estimate_from_its_count() {
        let (client, mut sizes) = (Client::default(), SizeEstimates::new(10));
        let pods = [prefix::range(b"/r/pods/")];
        let page = Request { limit: 10, ..read(&client, &pods) };
        sizes.learn(&page, ActualCost { objects: 10, bytes: 1_000 }, Some(5_000));
        assert_eq!(sizes.expected(&read(&client, &pods)), Some(ExpectedObjects { objects: 5_000, object_bytes: 100 }));
        let rest = [KeyRange::Range(Bytes::from_static(b"/r/pods/m\0"), Bytes::from_static(b"/r/pods0"))];
        assert_eq!(sizes.expected(&read(&client, &rest)), Some(ExpectedObjects { objects: 5_000, object_bytes: 100 }));
        let count = Request { answer: RangeContent::Count, ..read(&client, &pods) };
        sizes.learn(&count, ActualCost::default(), Some(6_000));
        assert_eq!(sizes.expected(&read(&client, &pods)), Some(ExpectedObjects { objects: 6_000, object_bytes: 100 }));
    }

    #[test]
    fn single_objects_update_sizes_and_not_counts() {
        let (client, mut sizes) = (Client::default(), SizeEstimates::new(10));
        sizes.learn(&read(&client, &key("/r/pods/a")), ActualCost { objects: 1, bytes: 1_600 }, Some(1));
        assert_eq!(sizes.expected(&read(&client, &[prefix::range(b"/r/pods/")])), None);
        sizes.learn(&read(&client, &key("/r/pods/b")), ActualCost { objects: 1, bytes: 3_200 }, Some(1));
        let expected = sizes.expected(&read(&client, &key("/r/pods/c"))).expect("known");
        assert_eq!(expected.object_bytes, 1_700);
    }

    #[test]
    fn unused_prefixes_are_evicted_and_memory_is_bounded() {
        let (client, mut sizes) = (Client::default(), SizeEstimates::new(100));
        sizes.learn(&read(&client, &key("/hot/a")), ActualCost { objects: 1, bytes: 10 }, None);
        for folder in 0..10_000 {
            assert!(sizes.expected(&read(&client, &key("/hot/a"))).is_some());
            sizes.learn(&read(&client, &key(&format!("/{folder}/a"))), ActualCost { objects: 1, bytes: 10 }, None);
        }
        assert!(sizes.prefixes.len() <= 100);
        assert!(sizes.expected(&read(&client, &key("/hot/b"))).is_some());
    }
}
