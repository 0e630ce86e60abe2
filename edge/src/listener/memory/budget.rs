//! The memory budget of a listener: how much is free, and which requests hold the rest.
//!
//! Large reservations can use only half of the budget. So even if one fills that half and others wait for it, smaller
//! requests have the other half.
//!
//! Responses wait for memory in line. A request that is being received cannot wait, because its data would block the
//! connection. So while there is a line, what cannot wait can use a reserve beside the two halves.

use std::{
    collections::HashMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::Instant};

use super::{progress::TransferProgress, read_line::ReadLine};
use crate::{
    listener::{connection_limiter::ConnectionPermit, limits::ListenerLimits, upload_turns::UploadTurn},
    process_memory::{ResidentGate, resident},
};

/// The size of the units in which the budget is counted.
pub(super) const UNIT: usize = 1 << 10;
/// A reservation is large if it needs more than this fraction of the budget: an eighth.
const LARGE_PART: usize = 8;
/// The indexes of the two halves.
const SMALL: usize = 0;
const LARGE: usize = 1;
/// The index of the reserve. It is a quarter of the budget.
const RESERVE: usize = 2;

/// The memory for all long messages of a listener.
pub(crate) struct MemoryBudget {
    /// Free memory units: the half reserved for requests below [`LARGE_PART`], the shared half, and the reserve.
    free: [Semaphore; 3],
    /// The number of units in each of them.
    units: [usize; 3],
    /// How long a connection may move no data while other requests need its memory.
    stall_timeout: Duration,
    start: Instant,
    /// The number of requests that wait for memory.
    pub(super) waiting: AtomicUsize,
    /// The memory, in units, that responses may take while they wait.
    pub(super) waiting_room: Arc<Semaphore>,
    /// The lines of reads, one for each power of two of their size.
    read_lines: [ReadLine; u32::BITS as usize + 1],
    /// Set when a request was refused for lack of memory. The next search for slow connections clears it.
    refused: AtomicBool,
    open: Mutex<OpenExchanges>,
    pub(super) gate: Option<ResidentGate>,
}

#[derive(Default)]
struct OpenExchanges {
    next: u64,
    exchanges: HashMap<u64, Arc<ExchangeMemory>>,
}

/// The size of a reservation.
#[derive(Clone, Copy)]
pub(super) struct MemoryShare {
    units: u32,
    is_large: bool,
}

impl MemoryBudget {
    pub(crate) fn new(limits: &ListenerLimits) -> MemoryBudget {
        let half = (limits.max_answer_bytes / UNIT / 2).clamp(1, Semaphore::MAX_PERMITS);
        let units = [half, half, half / 2];
        MemoryBudget {
            free: units.map(Semaphore::new),
            units,
            stall_timeout: limits.answer_timeout,
            start: Instant::now(),
            waiting: AtomicUsize::new(0),
            waiting_room: Arc::new(Semaphore::new(half / 2)),
            read_lines: std::array::from_fn(|_| ReadLine::default()),
            refused: AtomicBool::new(false),
            open: Mutex::default(),
            gate: limits.max_resident_bytes.map(|limit| ResidentGate::new(limit, resident)),
        }
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// The units to reserve for this many bytes, and the half that they may come from. A reservation that exceeds a
    /// half gets all of it.
    pub(super) fn share_of(&self, bytes: usize) -> MemoryShare {
        let units = bytes.div_ceil(UNIT);
        let is_large = units > 2 * self.units[LARGE] / LARGE_PART;
        MemoryShare { units: u32::try_from(units.min(self.units[LARGE])).unwrap_or(u32::MAX), is_large }
    }

    /// The line for reads of this many bytes.
    pub(super) fn read_line(&self, bytes: usize) -> &ReadLine {
        &self.read_lines[self.share_of(bytes).units.bit_width() as usize]
    }

    /// Closes connections that are too slow for the memory that they hold, if other requests need memory. Call this
    /// often.
    pub(crate) fn close_slow_connections(&self) {
        let refused = self.refused.swap(false, Ordering::Relaxed);
        let is_wanted = refused || self.waiting.load(Ordering::Relaxed) > 0;
        let open = self.open.lock();
        let slow = open.exchanges.values().filter(|exchange| exchange.is_slow() && is_wanted);
        slow.for_each(|exchange| exchange.connection.abort());
    }

    /// The bytes that all requests together have reserved.
    #[cfg(any(test, feature = "test-util"))]
    pub(super) fn reserved_bytes(&self) -> usize {
        let free: usize = self.free.iter().map(Semaphore::available_permits).sum();
        (self.units.iter().sum::<usize>() - free) * UNIT
    }
}

/// The memory of one request and its response.
pub(super) struct ExchangeMemory {
    pub(super) connection: ConnectionPermit,
    pub(super) progress: TransferProgress,
    reserved_units: AtomicUsize,
    /// See [`RequestMemory::mark_as_counted`](super::RequestMemory::mark_as_counted).
    pub(super) is_counted_elsewhere: AtomicBool,
    /// See [`RequestMemory::is_reserved_by_service`](super::RequestMemory::is_reserved_by_service).
    pub(super) reserves_for_json: AtomicBool,
    /// The turn of a long request.
    pub(super) turn: OnceLock<UploadTurn>,
}

impl ExchangeMemory {
    pub(super) fn new(connection: ConnectionPermit) -> ExchangeMemory {
        ExchangeMemory {
            connection,
            progress: TransferProgress::default(),
            reserved_units: AtomicUsize::new(0),
            is_counted_elsewhere: AtomicBool::new(false),
            reserves_for_json: AtomicBool::new(false),
            turn: OnceLock::new(),
        }
    }

    /// Returns true if memory is reserved for the data that the response has at the moment.
    pub(super) fn is_counted(&self) -> bool {
        self.reserved_units.load(Ordering::Relaxed) > 0 || self.is_counted_elsewhere.load(Ordering::Relaxed)
    }

    pub(super) fn budget(&self) -> &MemoryBudget {
        self.connection.budget()
    }

    /// Lowers a large share to what its half has beside the memory of this request.
    pub(super) fn beside_own(&self, share: MemoryShare) -> MemoryShare {
        let rest = self.budget().units[LARGE].saturating_sub(self.reserved_units.load(Ordering::Relaxed));
        let rest = u32::try_from(rest).ok().filter(|_| share.is_large).unwrap_or(u32::MAX);
        MemoryShare { units: share.units.min(rest), ..share }
    }

    /// Reserves memory if there is enough now.
    pub(super) fn try_reserve(self: &Arc<Self>, share: MemoryShare, may_use_reserve: bool) -> Option<ReservedUnits> {
        // A small reservation may use either half.
        let halves: &[usize] = match share.is_large {
            true => &[LARGE],
            false if may_use_reserve && self.budget().waiting.load(Ordering::Relaxed) > 0 => &[SMALL, LARGE, RESERVE],
            false => &[SMALL, LARGE],
        };
        for half in halves.iter().copied() {
            if let Ok(permit) = self.budget().free[half].try_acquire_many(share.units) {
                permit.forget();
                return Some(ReservedUnits::new(self, share.units, half));
            }
        }
        self.budget().refused.store(true, Ordering::Relaxed);
        None
    }

    /// Reserves memory as soon as there is enough, in the order of the calls.
    pub(super) async fn reserve(self: &Arc<Self>, share: MemoryShare) -> ReservedUnits {
        let budget = self.budget();
        let take = async |half: usize| {
            budget.free[half].acquire_many(share.units).await.expect("the semaphore is never closed").forget();
            half
        };
        let half = tokio::select! {
            biased;
            half = take(SMALL), if !share.is_large => half,
            half = take(LARGE) => half,
        };
        ReservedUnits::new(self, share.units, half)
    }

    fn is_slow(&self) -> bool {
        let budget = self.budget();
        let reserved_bytes = self.reserved_units.load(Ordering::Relaxed) * UNIT;
        self.progress.is_slow(budget.now_ms(), reserved_bytes, budget.stall_timeout)
    }
}

/// One reservation. Dropping it returns its units to the budget.
pub(super) struct ReservedUnits {
    pub(super) exchange: Arc<ExchangeMemory>,
    id: u64,
    units: u32,
    half: usize,
}

impl ReservedUnits {
    fn new(exchange: &Arc<ExchangeMemory>, units: u32, half: usize) -> ReservedUnits {
        let mut open = exchange.budget().open.lock();
        if exchange.reserved_units.fetch_add(units as usize, Ordering::Relaxed) == 0 {
            exchange.progress.restart();
        }
        let id = open.next;
        open.next += 1;
        open.exchanges.insert(id, Arc::clone(exchange));
        ReservedUnits { exchange: Arc::clone(exchange), id, units, half }
    }
}

impl Drop for ReservedUnits {
    fn drop(&mut self) {
        let budget = self.exchange.budget();
        budget.open.lock().exchanges.remove(&self.id);
        self.exchange.reserved_units.fetch_sub(self.units as usize, Ordering::Relaxed);
        budget.free[self.half].add_permits(self.units as usize);
    }
}
