//! The open streams of a connection, each in its own slot, and the queue of slots that have work to do.
//!
//! One task works on all streams of a connection. When a stream can continue, its slot is woken. The task then
//! processes the slots in the order in which they were woken. So responses that are ready at the same time are written
//! together.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Wake, Waker},
};

use foldhash::HashMap;
use futures::task::AtomicWaker;
use parking_lot::Mutex;

/// Stores a value for each stream.
pub(crate) struct Streams<T> {
    slots: Vec<Option<T>>,
    free: Vec<usize>,
    by_id: HashMap<u32, usize>,
}

impl<T> Streams<T> {
    /// Creates a map whose first `reserved` slots are never used for streams.
    pub(crate) fn new(reserved: usize) -> Streams<T> {
        Streams { slots: (0..reserved).map(|_| None).collect(), free: Vec::new(), by_id: HashMap::default() }
    }

    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(crate) fn insert(&mut self, id: u32, stream: T) -> usize {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        self.slots[slot] = Some(stream);
        self.by_id.insert(id, slot);
        slot
    }

    pub(crate) fn slot(&self, id: u32) -> Option<usize> {
        self.by_id.get(&id).copied()
    }

    pub(crate) fn get(&mut self, slot: usize) -> Option<&mut T> {
        self.slots.get_mut(slot)?.as_mut()
    }

    pub(crate) fn remove(&mut self, id: u32) -> Option<T> {
        let slot = self.by_id.remove(&id)?;
        self.free.push(slot);
        self.slots[slot].take()
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (usize, &mut T)> {
        self.slots.iter_mut().enumerate().filter_map(|(slot, stream)| Some((slot, stream.as_mut()?)))
    }

    pub(crate) fn ids(&self) -> Vec<u32> {
        self.by_id.keys().copied().collect()
    }
}

/// The slots that have work to do.
#[derive(Default)]
pub(crate) struct ReadyStreams {
    shared: Arc<WakeQueue>,
    wakers: Vec<Arc<StreamWaker>>,
    /// Woken slots that wait for space in the output buffer.
    waiting_for_output: VecDeque<usize>,
    /// Slots that wait for the connection's window.
    waiting_for_window: BTreeSet<usize>,
    /// The slot that was woken first when the connection's window was last opened.
    last_first_slot: usize,
}

#[derive(Default)]
struct WakeQueue {
    woken: Mutex<VecDeque<usize>>,
    task: AtomicWaker,
}

/// The waker of a slot. A previous stream of the slot may still wake it. Then the current stream finds nothing to do.
struct StreamWaker {
    index: usize,
    is_woken: AtomicBool,
    shared: Arc<WakeQueue>,
}

impl Wake for StreamWaker {
    fn wake(self: Arc<StreamWaker>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<StreamWaker>) {
        if !self.is_woken.swap(true, Ordering::AcqRel) {
            self.shared.woken.lock().push_back(self.index);
            self.shared.task.wake();
        }
    }
}

impl ReadyStreams {
    /// Sets the task that processes the slots. Call it at the beginning of each poll.
    pub(crate) fn register(&self, cx: &Context<'_>) {
        self.shared.task.register(cx.waker());
    }

    /// Returns the waker of a slot.
    pub(crate) fn waker(&mut self, index: usize) -> Waker {
        while self.wakers.len() <= index {
            let slot =
                StreamWaker { index: self.wakers.len(), is_woken: AtomicBool::new(false), shared: self.shared.clone() };
            self.wakers.push(Arc::new(slot));
        }
        self.wakers[index].clone().into()
    }

    /// Makes a slot wait for the connection's window.
    pub(crate) fn wait_for_window(&mut self, index: usize) {
        self.waiting_for_window.insert(index);
    }

    /// Wakes all slots that wait for the connection's window. Each time, another slot comes first, because the first
    /// one may use the whole window.
    pub(crate) fn wake_window_waiters(&mut self) {
        let waiting_for_window = std::mem::take(&mut self.waiting_for_window);
        let next = waiting_for_window.range(self.last_first_slot + 1..).next().or(waiting_for_window.first());
        let Some(first) = next.copied() else { return };
        self.last_first_slot = first;
        waiting_for_window
            .range(first..)
            .chain(waiting_for_window.range(..first))
            .for_each(|index| self.waker(*index).wake());
    }

    /// Number of woken slots that do not wait for space.
    pub(crate) fn woken(&self) -> usize {
        self.shared.woken.lock().len()
    }

    /// Number of woken slots.
    pub(crate) fn len(&self) -> usize {
        self.woken() + self.waiting_for_output.len()
    }

    /// Returns true if a slot waits for space. Until it is processed, waking it has no effect.
    pub(crate) fn waits_for_output(&self, index: usize) -> bool {
        self.waiting_for_output.contains(&index)
    }

    /// The next slot to process. Slots that have waited for space come first.
    pub(crate) fn next(&mut self) -> Option<usize> {
        let index = self.waiting_for_output.pop_front().or_else(|| self.shared.woken.lock().pop_front())?;
        Some(self.begin(index))
    }

    /// The next slot to process while there is no space. A slot that needs space is put aside. It stays marked as
    /// woken, so this happens only once.
    pub(crate) fn next_without_room(&mut self, needs_none: impl FnOnce(usize) -> bool) -> Option<usize> {
        let index = self.shared.woken.lock().pop_front()?;
        if needs_none(index) {
            return Some(self.begin(index));
        }
        self.waiting_for_output.push_back(index);
        None
    }

    fn begin(&mut self, index: usize) -> usize {
        self.wakers[index].is_woken.swap(false, Ordering::AcqRel);
        index
    }
}
