//! Range.

use std::{cmp::Ordering, ops::ControlFlow};

use forebay_proto::{
    Error, KeyRange,
    etcdserverpb::{
        RangeRequest,
        range_request::{SortOrder, SortTarget},
    },
};

use crate::{
    check,
    cold::{ColdValues, ValueError},
    record::{RecordForm, Version},
    snapshot::Snapshot,
};

/// The result of a Range.
#[derive(Clone, Debug, Default)]
pub struct RangeResult {
    /// The current revision when the range was read, also if the request names an older one.
    pub revision: i64,
    /// The keys in the requested order.
    pub kvs: Vec<Version>,
    /// The parts of each record that are sent.
    pub form: RecordForm,
    /// True if the limit left out some keys.
    pub more: bool,
    /// Number of keys in the range, before the limit and the filters.
    pub count: i64,
    /// Loads the values of `kvs`, if some are cold and the response contains them.
    pub cold: Option<ColdValues>,
    /// Set if the keys are sorted and cut only when the values are loaded.
    pub unsorted: Option<ValueOrder>,
}

/// Evaluates a Range.
///
/// With a limit, the cost is one step for each returned key and O(log n) for the count. This is true if the keys are
/// ordered by key, ascending or descending, and there are no filters.
pub fn range(snapshot: &Snapshot<'_>, request: &RangeRequest) -> Result<RangeResult, Error> {
    let at = snapshot.at(request.revision)?;
    let range = KeyRange::new(request.key.clone(), request.range_end.clone());
    let form = form(request);
    let revision = snapshot.revision();
    if request.count_only {
        let count = snapshot.count(&range, at) as i64;
        return Ok(RangeResult { revision, kvs: Vec::new(), form, more: false, count, cold: None, unsorted: None });
    }
    let limit = limit(request.limit);
    let mut unsorted = None;
    let mut sort = |selection: &mut Selection, target, is_descending| {
        if target == SortTarget::Value && selection.kvs.iter().any(Version::is_cold) {
            unsorted = Some(ValueOrder { is_descending, limit });
        } else {
            sort_by(&mut selection.kvs, target, is_descending);
        }
    };
    let mut selection = match (Order::of(request), check::has_revision_filters(request)) {
        (Order::Keys, false) => page(snapshot, &range, at, limit),
        (Order::KeysDescending, false) => page_back(snapshot, &range, at, limit),
        // Without an order, etcd applies the limit in the order of keys, and sorts afterwards. It sorts one key more
        // than the limit, which it has read to find out if there are more.
        (Order::KeysThen(target), false) => {
            let mut selection = collect(snapshot, &range, at, limit.saturating_add(1));
            sort(&mut selection, target, false);
            selection
        }
        (order, _) => {
            let (target, is_descending) = match order {
                Order::Keys => (SortTarget::Key, false),
                Order::KeysDescending => (SortTarget::Key, true),
                Order::KeysThen(target) | Order::Ascending(target) => (target, false),
                Order::Descending(target) => (target, true),
            };
            // Values cannot be compared during the scan, because they may be cold.
            let wanted = if target == SortTarget::Value { usize::MAX } else { limit.saturating_add(1) };
            let (mut first, mut total) = (FirstVersions::new(wanted, target, is_descending), 0);
            snapshot.scan(&range, at, &mut |version| {
                total += 1;
                if passes(request, version) {
                    first.offer(version);
                }
                ControlFlow::Continue(())
            });
            let mut selection = Selection { kvs: first.kvs, more: false, total: Some(total) };
            if order != Order::Keys {
                sort(&mut selection, target, is_descending);
            }
            selection
        }
    };
    selection.more |= selection.kvs.len() > limit;
    if unsorted.is_none() {
        selection.kvs.truncate(limit);
        // A range that is sorted by value has collected all its keys, and a txn keeps the results of many ranges.
        selection.kvs.shrink_to(limit.saturating_mul(2).max(1024));
    }
    let count = selection.total.unwrap_or_else(|| snapshot.count(&range, at)) as i64;
    let needed = if unsorted.is_some() { RecordForm::Full } else { form };
    let cold = snapshot.cold_values(&selection.kvs, needed);
    Ok(RangeResult { revision, kvs: selection.kvs, form, more: selection.more, count, cold, unsorted })
}

fn sort_by(kvs: &mut [Version], target: SortTarget, is_descending: bool) {
    match is_descending {
        false => kvs.sort_by(|a, b| compare(target, a, b)),
        true => kvs.sort_by(|a, b| compare(target, b, a)),
    }
}

/// The fewest versions that are sorted to drop the last ones. If each version beats all before it, frequent sorts of a
/// few would cost more than one of all.
const CUT_LEN_MIN: usize = 128;

/// Finds the first versions in an order without keeping all others. Each waiter of a lock asks for one such key.
struct FirstVersions {
    /// Contains the wanted versions among those offered so far. Equal ones are in the order in which they were offered.
    kvs: Vec<Version>,
    wanted: usize,
    target: SortTarget,
    is_descending: bool,
    /// True once the first `wanted` of `kvs` are sorted, so that the last of them is the one to beat.
    is_cut: bool,
}

impl FirstVersions {
    fn new(wanted: usize, target: SortTarget, is_descending: bool) -> FirstVersions {
        FirstVersions { kvs: Vec::new(), wanted, target, is_descending, is_cut: false }
    }

    fn offer(&mut self, version: &Version) {
        let earlier = if self.is_descending { Ordering::Greater } else { Ordering::Less };
        if self.is_cut && compare(self.target, version, &self.kvs[self.wanted - 1]) != earlier {
            return;
        }
        self.kvs.push(version.clone());
        if self.kvs.len() >= self.wanted.saturating_mul(8).max(CUT_LEN_MIN) {
            sort_by(&mut self.kvs, self.target, self.is_descending);
            self.kvs.truncate(self.wanted);
            self.is_cut = true;
        }
    }
}

/// An order by value. It is applied when the values are loaded, not by the evaluation. So a txn that writes does not
/// wait for the disk, and members that only apply the txn load nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ValueOrder {
    is_descending: bool,
    limit: usize,
}

/// Number of bytes that are loaded at once.
const LOADED_BYTES: usize = 1 << 20;
/// Maximum size of the values that are in memory while they are sorted.
const SORTED_BYTES_MAX: usize = 64 << 20;

impl ValueOrder {
    /// Loads the values, and returns the first versions in this order, up to the limit.
    pub(super) fn apply(
        self,
        kvs: Vec<Version>,
        cold: &ColdValues,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<Vec<Version>, ValueError> {
        let (mut kvs, mut sorted, mut bytes) = (kvs.into_iter(), Vec::new(), 0);
        let bytes_max = SORTED_BYTES_MAX.min(cold.load_max());
        while kvs.len() > 0 {
            if !is_wanted() {
                return Err(ValueError::Cancelled);
            }
            let (start, mut loaded) = (sorted.len(), 0);
            while loaded < LOADED_BYTES
                && let Some(version) = kvs.next()
            {
                loaded += version.value_len();
                sorted.push(version);
            }
            cold.load(&mut sorted[start..])?;
            bytes += loaded;
            if bytes > bytes_max {
                self.cut(&mut sorted);
                bytes = sorted.iter().map(Version::value_len).sum();
                if bytes > bytes_max / 2 {
                    return Err(ValueError::TooLarge(bytes_max / 2));
                }
            }
        }
        self.cut(&mut sorted);
        Ok(sorted)
    }

    fn cut(self, kvs: &mut Vec<Version>) {
        sort_by(kvs, SortTarget::Value, self.is_descending);
        kvs.truncate(self.limit);
    }
}

/// The order of the returned keys. It differs from the request's fields in some cases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Order {
    Keys,
    KeysDescending,
    /// A target without an order: the limit is applied in the order of keys, then the keys are sorted ascending.
    KeysThen(SortTarget),
    Ascending(SortTarget),
    Descending(SortTarget),
}

impl Order {
    fn of(request: &RangeRequest) -> Order {
        match (request.sort_order(), request.sort_target()) {
            (SortOrder::Descend, SortTarget::Key) => Order::KeysDescending,
            (_, SortTarget::Key) => Order::Keys,
            (SortOrder::None, target) => Order::KeysThen(target),
            (SortOrder::Ascend, target) => Order::Ascending(target),
            (SortOrder::Descend, target) => Order::Descending(target),
        }
    }
}

/// Sorts the keys by the request's target, ascending, if the request has a target but no order.
pub(super) fn sort_without_order(request: &RangeRequest, kvs: &mut [Version]) {
    if let Order::KeysThen(target) = Order::of(request) {
        sort_by(kvs, target, false);
    }
}

fn compare(target: SortTarget, a: &Version, b: &Version) -> Ordering {
    match target {
        SortTarget::Key => a.key().cmp(b.key()),
        SortTarget::Version => a.version().cmp(&b.version()),
        SortTarget::Create => a.create_revision().cmp(&b.create_revision()),
        SortTarget::Mod => a.mod_revision().cmp(&b.mod_revision()),
        SortTarget::Value => a.value().cmp(b.value()),
    }
}

fn passes(request: &RangeRequest, version: &Version) -> bool {
    let within = |min: i64, value: i64, max: i64| (min == 0 || value >= min) && (max == 0 || value <= max);
    within(request.min_mod_revision, version.mod_revision(), request.max_mod_revision)
        && within(request.min_create_revision, version.create_revision(), request.max_create_revision)
}

/// The parts of each record that are sent. With `keys_only`, etcd responds from its index, which has no lease. It reads
/// the records only to sort by value, and then sends the lease.
pub(super) fn form(request: &RangeRequest) -> RecordForm {
    match (request.keys_only, request.sort_target()) {
        (false, _) => RecordForm::Full,
        (true, SortTarget::Value) => RecordForm::WithoutValue,
        (true, _) => RecordForm::KeyOnly,
    }
}

/// The maximum number of keys. Zero and negative limits mean all keys.
pub(super) fn limit(requested: i64) -> usize {
    if requested <= 0 { usize::MAX } else { usize::try_from(requested).unwrap_or(usize::MAX) }
}

/// Some keys of a range.
#[derive(Debug)]
pub(super) struct Selection {
    pub(super) kvs: Vec<Version>,
    /// True if the range has more keys.
    pub(super) more: bool,
    /// The number of keys in the whole range, if the scan reached its end.
    total: Option<usize>,
}

impl Selection {
    fn cut(mut self, limit: usize) -> Selection {
        self.more = self.kvs.len() > limit;
        self.kvs.truncate(limit);
        self
    }
}

/// The first keys of a range.
pub(super) fn page(snapshot: &Snapshot<'_>, range: &KeyRange, at: i64, limit: usize) -> Selection {
    collect(snapshot, range, at, limit.saturating_add(1)).cut(limit)
}

/// The last keys of a range, in descending order.
fn page_back(snapshot: &Snapshot<'_>, range: &KeyRange, at: i64, limit: usize) -> Selection {
    let mut collector = Collector::upto(limit.saturating_add(1));
    snapshot.scan_back(range, at, &mut |version| collector.take(version));
    collector.end().cut(limit)
}

fn collect(snapshot: &Snapshot<'_>, range: &KeyRange, at: i64, limit: usize) -> Selection {
    let mut collector = Collector::upto(limit);
    snapshot.scan(range, at, &mut |version| collector.take(version));
    collector.end()
}

struct Collector {
    kvs: Vec<Version>,
    limit: usize,
}

impl Collector {
    fn upto(limit: usize) -> Collector {
        Collector { kvs: Vec::new(), limit }
    }

    fn take(&mut self, version: &Version) -> ControlFlow<()> {
        self.kvs.push(version.clone());
        if self.kvs.len() == self.limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    fn end(self) -> Selection {
        let total = (self.kvs.len() < self.limit).then_some(self.kvs.len());
        Selection { kvs: self.kvs, more: false, total }
    }
}
