//! The open streams of a connection. Each has its own slot.

use foldhash::HashMap;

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
