//! Decides on which thread a range is evaluated, and how many large ones are evaluated at a time.

use std::sync::LazyLock;

use bytes::Bytes;
use forebay_keyspace::{
    RangeSize, Reader, check,
    cold::{ReadError, ValueError},
    eval::{self, AppliedTxn, TxnResult},
};
use forebay_proto::{
    Error, KeyRange,
    etcdserverpb::{
        RangeRequest, TxnRequest,
        range_request::{SortOrder, SortTarget},
    },
};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    task::JoinError,
};

/// A range of at most this many keys is read on the thread of its request. A larger one would delay other requests on
/// that thread, so it is read on a thread for blocking work.
const INLINE_KEYS: u64 = 10_000;
/// A read-only txn is always evaluated on a thread for blocking work. Up to this many keys, it needs no turn.
const QUICK_TXN_KEYS: u64 = 30_000;
/// The number of keys that the evaluations of all reads collect at a time. Their results count against the memory limit
/// only afterwards. One list takes half of this at most, so that it does not hold up all others.
const KEYS_AT_ONCE: u32 = 1_000_000;
/// The most keys of a range in each queue of waiting evaluations. Larger ranges wait in one more queue.
const QUEUE_KEYS: [u64; 3] = [30_000, 100_000, 300_000];
/// The keys that one queue may evaluate in a turn, so that a queue of small ranges gets as much time as the others.
const TURN_KEYS: u64 = 500_000;
/// The turn of a write txn ends with the range with which it reaches this many keys.
const TXN_TURN_KEYS: u64 = 100_000;
/// For each queue: the keys in the results of txns whose responses have no memory yet. One counts as a quarter at most.
const TXN_RESULT_KEYS: u32 = 400_000;

static OF_READS: Evaluations = Evaluations::new();
/// Apart from reads, because the write is already applied, and compactions wait for its ranges.
static OF_WRITES: Evaluations = Evaluations::new();

/// The room for the result of a long txn. Keep it until the response has its memory, because nothing else counts the
/// result.
pub struct TxnResultPermit {
    _keys: SemaphorePermit<'static>,
}

impl TxnResultPermit {
    /// Waits for room for the result of a read-only txn, unless it is short. `keys` is from [`txn_blocking_keys`].
    pub async fn of_read(txn: &TxnRequest, keys: Option<u64>) -> Option<TxnResultPermit> {
        OF_READS.reserve_result(keys?.min(returned_max(eval::ranges(txn)))).await
    }
}

/// Returns `None` if a range can be evaluated on the thread of its request, and otherwise about how many keys its
/// evaluation collects.
pub fn blocking_keys(request: &RangeRequest, reader: &Reader) -> Option<u64> {
    let range = || KeyRange::new(request.key.clone(), request.range_end.clone());
    blocking_keys_by_size(request, || reader.range_size(&range(), request.revision))
}

/// Like [`blocking_keys`], for the ranges and comparisons of a read-only txn. Many short ones count as a long one.
pub fn txn_blocking_keys(txn: &TxnRequest, reader: &Reader) -> Option<u64> {
    let keys = |key: &Bytes, end: &Bytes| match end.is_empty() {
        true => 0,
        false => reader.range_size(&KeyRange::new(key.clone(), end.clone()), 0).keys,
    };
    let compared = txn.compare.iter().map(|compare| keys(&compare.key, &compare.range_end));
    let read = eval::ranges(txn).map(|range| keys(&range.key, &range.range_end).min(collected_max(range)));
    let visited: u64 = compared.chain(read).sum();
    let of_long_ranges = eval::ranges(txn).filter_map(|range| blocking_keys(range, reader)).reduce(u64::saturating_add);
    of_long_ranges.max(Some(visited).filter(|visited| *visited > QUICK_TXN_KEYS))
}

/// Evaluates the ranges of a write txn. If they are long together, they take turns with those of other txns on a thread
/// for blocking work. The work ends if the future is dropped, or if `check` refuses the length of the response so far.
pub async fn finish_txn(
    mut txn: AppliedTxn,
    check: impl Fn(usize) -> Result<(), ValueError>,
) -> Result<(TxnResult, Option<TxnResultPermit>), ReadError> {
    let (mut count, mut keys) = next_turn(&txn);
    if keys <= INLINE_KEYS {
        return Ok((txn.finish(), None));
    }
    let is_last = |txn: &AppliedTxn, count| count == txn.ranges().len();
    let visited_max = if is_last(&txn, count) { keys } else { u64::MAX };
    let permit = OF_WRITES.reserve_result(visited_max.min(returned_max(txn.ranges()))).await;
    let mut len = 0;
    while !is_last(&txn, count) {
        let turn = move || (len + txn.evaluate_next(count), txn);
        (len, txn) = OF_WRITES.evaluate(keys, turn).await.map_err(|_| Error::Stopped)?;
        check(len)?;
        (count, keys) = next_turn(&txn);
    }
    Ok((OF_WRITES.evaluate(keys, || txn.finish()).await.map_err(|_| Error::Stopped)?, permit))
}

/// Returns the number of ranges in the next turn of a txn, and about how many keys they visit.
fn next_turn(txn: &AppliedTxn) -> (usize, u64) {
    let (mut count, mut visited) = (0, 0);
    for (request, RangeSize { keys, changed }) in txn.range_sizes() {
        (count, visited) = (count + 1, visited + keys.min(collected_max(request)) + changed);
        if visited >= TXN_TURN_KEYS {
            break;
        }
    }
    (count, visited)
}

/// The most keys that these ranges return together, however many they have.
fn returned_max<'r>(ranges: impl Iterator<Item = &'r RangeRequest>) -> u64 {
    let of_range = |range: &RangeRequest| match range.limit {
        _ if range.count_only => 0,
        _ if range.range_end.is_empty() => 1,
        // Cold values are sorted, and cut to the limit, only when the response is written.
        limit @ 1.. if range.sort_target() != SortTarget::Value => limit.unsigned_abs(),
        _ => u64::MAX,
    };
    ranges.map(of_range).fold(0, u64::saturating_add)
}

/// The most keys that a range collects, however many it has.
fn collected_max(request: &RangeRequest) -> u64 {
    // Other orders apply to all keys of the range, before the limit.
    let is_by_key = request.sort_target() == SortTarget::Key || request.sort_order() == SortOrder::None;
    match request.limit {
        _ if request.count_only => 0,
        limit @ 1.. if is_by_key && !check::has_revision_filters(request) => limit.unsigned_abs(),
        _ => u64::MAX,
    }
}

fn blocking_keys_by_size(request: &RangeRequest, size: impl FnOnce() -> RangeSize) -> Option<u64> {
    let limit = collected_max(request);
    if request.range_end.is_empty() || request.revision == 0 && limit <= INLINE_KEYS {
        return None;
    }
    let RangeSize { keys, changed } = size();
    (keys.min(limit).max(changed) > INLINE_KEYS).then(|| (keys + changed).min(limit))
}

/// Evaluates a read that collects about `keys` keys, on a thread for blocking work, when it is its turn.
pub async fn evaluate_blocking<T: Send + 'static>(
    keys: u64,
    evaluate: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    OF_READS.evaluate(keys, evaluate).await
}

/// Sorts by cold values in its turn. `sort` gets a function that returns false once this future is dropped, so that a
/// client that has gone away does not keep the turn.
pub async fn sort_blocking<T: Send + 'static>(
    sort: impl FnOnce(&dyn Fn() -> bool) -> T + Send + 'static,
) -> Result<T, JoinError> {
    let (_caller, is_wanted) = crate::disk_threads::caller_guard();
    // Values take far more memory than keys, so this counts as the largest range.
    evaluate_blocking(u64::MAX, move || sort(&is_wanted)).await
}

/// Long evaluations that take turns.
///
/// At most half of the processors do this work at a time, so that small requests are still served while many clients
/// read large ranges. Fewer do if the ranges are very large, so that the memory does not grow with the processors.
/// Ranges of different magnitudes take turns, so that a list does not wait behind a queue of much larger ones.
struct Evaluations {
    keys: Semaphore,
    queues: [Semaphore; QUEUE_KEYS.len() + 1],
    txn_results: [Semaphore; QUEUE_KEYS.len() + 1],
}

impl Evaluations {
    const fn new() -> Evaluations {
        Evaluations {
            keys: Semaphore::const_new(KEYS_AT_ONCE as usize),
            queues: [const { Semaphore::const_new(TURN_KEYS as usize) }; _],
            txn_results: [const { Semaphore::const_new(TXN_RESULT_KEYS as usize) }; _],
        }
    }

    async fn reserve_result(&'static self, keys: u64) -> Option<TxnResultPermit> {
        if keys <= INLINE_KEYS {
            return None;
        }
        let room = self.txn_results[queue_of(keys)].acquire_many(keys.min(u64::from(TXN_RESULT_KEYS / 4)) as u32);
        Some(TxnResultPermit { _keys: room.await.expect("the semaphore is never closed") })
    }

    async fn evaluate<T: Send + 'static>(
        &'static self,
        keys: u64,
        evaluate: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        static PROCESSORS: LazyLock<usize> =
            LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));
        let queue = &self.queues[queue_of(keys)];
        let turn = queue.acquire_many(keys.clamp(INLINE_KEYS, TURN_KEYS) as u32).await;
        let permit = self.keys.acquire_many(share(keys, *PROCESSORS)).await.expect("the semaphore is never closed");
        drop(turn);
        tokio::task::spawn_blocking(move || {
            // The permit is held until the evaluation ends, even if the client has gone away.
            let _permit = permit;
            evaluate()
        })
        .await
    }
}

fn queue_of(keys: u64) -> usize {
    QUEUE_KEYS.partition_point(|most| *most < keys)
}

/// Returns the part of [`KEYS_AT_ONCE`] that one evaluation takes.
fn share(keys: u64, processors: usize) -> u32 {
    let threads = (processors / 2).max(1) as u32;
    (keys.min(u64::from(KEYS_AT_ONCE / 2)) as u32).max(KEYS_AT_ONCE / threads)
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    };

    use forebay_keyspace::Keyspace;
    use forebay_proto::etcdserverpb::{Compare, RequestOp, request_op::Request};
    use futures::FutureExt as _;

    use super::*;

    fn everything() -> RangeRequest {
        RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() }
    }

    #[tokio::test]
    async fn large_evaluations_hold_their_permit_even_if_the_caller_is_cancelled() {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let (now, most) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
        let work = |_| {
            let (now, most) = (now.clone(), most.clone());
            tokio::spawn(evaluate_blocking(0, move || {
                most.fetch_max(now.fetch_add(1, SeqCst) + 1, SeqCst);
                std::thread::sleep(std::time::Duration::from_millis(5));
                now.fetch_sub(1, SeqCst);
            }))
        };
        let (gone, staying): (Vec<_>, Vec<_>) = ((0..4 * processors).map(work).collect(), (0..4).map(work).collect());
        tokio::task::yield_now().await;
        gone.iter().for_each(tokio::task::JoinHandle::abort);
        for stays in staying {
            stays.await.unwrap().unwrap();
        }
        assert!((1..=(processors / 2).max(1)).contains(&most.load(SeqCst)), "{most:?} at once");
    }

    #[tokio::test]
    async fn many_small_lists_pass_many_large_ones() {
        let done = Arc::new(AtomicUsize::new(0));
        let work = |keys| {
            let done = done.clone();
            tokio::spawn(evaluate_blocking(keys, move || {
                std::thread::sleep(std::time::Duration::from_millis(5));
                done.fetch_add(1, SeqCst)
            }))
        };
        let _large: Vec<_> = (0..100).map(|_| work(500_000)).collect();
        let small: Vec<_> = (0..60).map(|_| work(12_000)).collect();
        let mut last = 0;
        for list in small {
            last = last.max(list.await.unwrap().unwrap());
        }
        assert!(last < 60 + 40, "{} large ones came first", last - 59);
    }

    /// Returns a txn with this many ranges, each too long for the thread of its request.
    fn applied_txn(ranges: usize) -> AppliedTxn {
        let mut keyspace = Keyspace::new();
        for n in 0..=INLINE_KEYS {
            keyspace.write().put(&n.to_be_bytes(), b"", 0);
        }
        let success = vec![RequestOp { request: Some(Request::RequestRange(everything())) }; ranges];
        let applied =
            eval::txn(&mut keyspace.write(), &|_| true, &TxnRequest { success, ..Default::default() }).unwrap();
        keyspace.publish();
        applied
    }

    #[tokio::test]
    async fn a_long_write_txn_takes_turns_with_others_and_ends_at_its_memory_limit() {
        let (long, short, turns) = (applied_txn(100_000), applied_txn(25), AtomicUsize::new(0));
        let check = |needed| match turns.fetch_add(1, SeqCst) {
            ..30 => Ok(()),
            _ => Err(ValueError::NoMemory { needed, limit: 0 }),
        };
        let others = async { (finish_txn(short, |_| Ok(())).await.unwrap().0, turns.load(SeqCst)) };
        let (refused, (result, turns_before)) = tokio::join!(finish_txn(long, check), others);
        assert!(turns_before < 30, "the short txn has waited for {turns_before} turns");
        let is_whole =
            |op: &eval::OpResult| matches!(op, eval::OpResult::Range(range) if range.kvs.len() as u64 > INLINE_KEYS);
        assert!(result.responses.len() == 25 && result.responses.iter().all(is_whole));
        let Err(ReadError::Value(ValueError::NoMemory { needed, .. })) = refused else { panic!("no refusal") };
        assert!(needed > 31 * 8 * TXN_TURN_KEYS as usize, "{needed} bytes are not those of all turns");
    }

    #[tokio::test]
    async fn the_results_of_txns_wait_only_for_those_of_their_magnitude() {
        let reserve = async |limit, keys| {
            let range = RequestOp { request: Some(Request::RequestRange(RangeRequest { limit, ..everything() })) };
            TxnResultPermit::of_read(&TxnRequest { success: vec![range], ..Default::default() }, Some(keys)).await
        };
        let four = futures::future::join_all([u64::MAX; 4].map(|keys| reserve(0, keys))).await;
        let mut fifth = std::pin::pin!(reserve(0, u64::MAX));
        assert!(futures::poll!(&mut fifth).is_pending());
        assert!(matches!(reserve(0, QUICK_TXN_KEYS).now_or_never(), Some(Some(_))));
        assert!(matches!(reserve(1, u64::MAX).now_or_never(), Some(None)));
        drop(four);
        assert!(futures::poll!(fifth).is_ready());
    }

    #[tokio::test]
    async fn the_ranges_of_a_write_txn_do_not_wait_for_reads() {
        let applied = applied_txn(1);
        let (releases, reads): (Vec<_>, Vec<_>) = (0..2)
            .map(|_| {
                let (release, released) = std::sync::mpsc::channel::<()>();
                (release, tokio::spawn(evaluate_blocking(u64::MAX, move || released.recv())))
            })
            .unzip();
        tokio::task::yield_now().await;
        let finished = tokio::time::timeout(std::time::Duration::from_secs(30), finish_txn(applied, |_| Ok(()))).await;
        assert!(finished.is_ok() && !reads.iter().any(|read| read.is_finished()));
        drop(releases);
    }

    #[test]
    fn more_processors_evaluate_more_ranges_at_a_time_but_not_more_keys() {
        let at_once = |keys| [1, 2, 8, 64].map(|processors| KEYS_AT_ONCE / share(keys, processors));
        assert_eq!(at_once(500), [1, 1, 4, 32]);
        assert_eq!(at_once(100_000), [1, 1, 4, 10]);
        assert_eq!(at_once(u64::MAX), [1, 1, 2, 2]);
    }

    #[test]
    fn the_comparisons_and_short_ranges_of_a_txn_count_together() {
        let mut keyspace = Keyspace::new();
        let mut writes = keyspace.write();
        for n in 0..INLINE_KEYS {
            writes.put(&n.to_be_bytes(), b"", 0);
        }
        writes.end();
        keyspace.publish();
        let of = |compares, ranges, limit| {
            let compare = Compare { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
            let range = RequestOp { request: Some(Request::RequestRange(RangeRequest { limit, ..everything() })) };
            let txn = TxnRequest { compare: vec![compare; compares], success: vec![range; ranges], failure: vec![] };
            txn_blocking_keys(&txn, &keyspace.reader())
        };
        assert_eq!([of(3, 0, 0), of(1, 2, 0), of(0, 100, 1)], [None; 3]);
        assert_eq!([of(4, 0, 0), of(2, 2, 0), of(0, 4, 0)], [Some(4 * INLINE_KEYS); 3]);
    }

    #[test]
    fn a_range_is_quick_if_few_keys_are_looked_at() {
        const MANY: u64 = 1 << 20;
        let of = |request: RangeRequest, keys, changed| blocking_keys_by_size(&request, || RangeSize { keys, changed });
        let one_key = RangeRequest { key: "a".into(), ..Default::default() };
        assert_eq!(blocking_keys_by_size(&one_key, || unreachable!("one key")), None);
        let page = RangeRequest { limit: 500, ..everything() };
        assert_eq!(of(page.clone(), MANY, 0), None);
        assert_eq!(of(RangeRequest { revision: 7, ..page.clone() }, MANY, 1000), None);
        assert_eq!(of(RangeRequest { revision: 7, ..page.clone() }, MANY, MANY), Some(500));
        assert_eq!(of(RangeRequest { min_mod_revision: 7, ..page }, MANY, 0), Some(MANY));
        let count = RangeRequest { count_only: true, ..everything() };
        assert_eq!(of(count.clone(), MANY, 0), None);
        assert_eq!(of(RangeRequest { revision: 7, ..count }, MANY, MANY), Some(0));
        assert_eq!(of(everything(), INLINE_KEYS, 0), None);
        assert_eq!(of(everything(), INLINE_KEYS + 1, 0), Some(10_001));
        assert_eq!(of(RangeRequest { revision: 7, ..everything() }, 0, MANY), Some(MANY), "deleted since");
    }
}
