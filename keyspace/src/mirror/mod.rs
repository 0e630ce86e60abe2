//! A copy of an upstream's keyspace, at the upstream's revisions. A gateway serves requests from it.
//!
//! The mirror is filled from a list at one revision, and then follows a watch. It holds all live keys of its ranges,
//! and a *window* of their past:
//!
//! ```text
//!            compacted         floor                         revision
//! upstream  ....|----------------|------------------------------|
//! mirror                         |-- reads and changes since ---|
//! ```
//!
//! The mirror serves reads at or above the floor, and knows all changes above the floor. Between the upstream's
//! compaction and the floor, only the upstream has the data: a read fails with [`MirrorReadError::Outside`], and a
//! watcher asks for a private feed ([`crate::watch::FeedRequest`]). Below the compaction, both fail as they would at
//! the upstream, even if the window still has the data.
//!
//! Every message of the upstream is compared with the known state. A contradiction is a [`Desync`]: the mirror accepts
//! no more changes until it is filled again. Readers still see the state from before the contradiction.

mod desync;
mod dropped;
mod journal;
mod load;
mod ranges;
#[cfg(test)]
mod tests;
mod trim;
mod window;

use std::sync::Arc;

use forebay_proto::{
    KeyRange,
    mvccpb::{self, KeyValue, event::EventType},
};

pub use self::{
    desync::{Desync, Key},
    dropped::DroppedMirror,
    journal::{Journal, KEPT_VALUES},
    load::{ListFile, MirrorLoader},
    ranges::Ranges,
    trim::WindowLimits,
    window::{MirrorReadError, MirrorReader},
};
use self::{load::LiveBytes, trim::WindowTrimmer, window::Window};
use crate::{
    record::Version,
    revision::Revision,
    store::Keyspace,
    watch::{History as _, Hub},
};

/// The writing side of a mirror.
///
/// When a method that changes the mirror returns, [`MirrorReader`]s see the change, and it is queued for the watchers.
pub struct Mirror {
    keyspace: Keyspace,
    window: Arc<Window>,
    hub: Hub,
    trim: WindowTrimmer,
    live_bytes: LiveBytes,
    /// Set after a contradiction. The mirror then accepts no changes until it is filled again.
    desync: Option<Desync>,
    scratch: Vec<u8>,
    /// Set if the mirror has a file.
    journal: Option<Journal>,
}

impl Mirror {
    /// Creates a mirror from the loaded records. `max_request_bytes` is the upstream's flag. It decides where watch
    /// responses are split into fragments.
    pub fn new(load: MirrorLoader, limits: WindowLimits, max_request_bytes: usize) -> Result<Mirror, Desync> {
        let journal = load.has_file().then(Journal::default);
        let (ranges, live_bytes, keyspace) = load.finish()?;
        Ok(Mirror { live_bytes, journal, ..Mirror::over(keyspace, ranges, limits, max_request_bytes) })
    }

    /// Creates a mirror from the keyspace in its file. The compacted revision of the keyspace is the floor.
    pub fn resume(keyspace: Keyspace, ranges: Ranges, limits: WindowLimits, max_request_bytes: usize) -> Mirror {
        let mut live_bytes = LiveBytes::default();
        keyspace.for_each_version(&KeyRange::all(), &mut |version, is_newest| {
            if is_newest && !version.is_tombstone() {
                live_bytes.add(version, true);
            }
        });
        let window = keyspace.reader().history(keyspace.compacted_revision() + 1, usize::MAX);
        let journal = Some(Journal::default());
        let mut mirror = Mirror { live_bytes, journal, ..Mirror::over(keyspace, ranges, limits, max_request_bytes) };
        let floor = window.iter().map(|batch| mirror.trim.add(batch)).max();
        mirror.raise_floor(floor.unwrap_or(0));
        mirror
    }

    fn over(keyspace: Keyspace, ranges: Ranges, limits: WindowLimits, max_request_bytes: usize) -> Mirror {
        let window = Arc::new(Window::new(keyspace.reader(), ranges));
        let (hub, trim) = (Hub::new(window.clone(), max_request_bytes), WindowTrimmer::new(limits));
        Mirror {
            keyspace,
            window,
            hub,
            trim,
            live_bytes: LiveBytes::default(),
            desync: None,
            scratch: Vec::new(),
            journal: None,
        }
    }

    /// Takes the changes that the mirror's file does not have yet.
    pub fn take_journal(&mut self) -> Journal {
        self.journal.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Returns a handle for reads.
    pub fn reader(&self) -> MirrorReader {
        MirrorReader::new(self.window.clone())
    }

    /// The hub that sends the changes to watchers.
    pub fn hub(&self) -> &Hub {
        &self.hub
    }

    /// The revision up to which the mirror knows all changes.
    pub fn revision(&self) -> i64 {
        self.window.revision()
    }

    /// Approximate memory use of the records and the window. With a file, live values that can leave memory do not
    /// count.
    pub fn bytes(&self) -> u64 {
        // The last batch stays whatever its size is. With a file, the values that it replaced can leave memory.
        if self.journal.is_some() { self.lasting_bytes() } else { self.bytes_with_values() }
    }

    /// The memory that the records and the window take if no value has left it.
    pub fn bytes_with_values(&self) -> u64 {
        self.live_bytes.kept + self.live_bytes.evictable + self.trim.bytes()
    }

    /// Like [`Mirror::bytes`], without what the last batch adds above the window's limit. The next batch frees that.
    pub fn lasting_bytes(&self) -> u64 {
        self.live_bytes.kept + self.trim.bytes().min(self.trim.limits().bytes)
    }

    /// The contradiction that stopped the mirror, if any.
    pub fn desync(&self) -> Option<&Desync> {
        self.desync.as_ref()
    }

    /// Applies the events of a watch response, in the upstream's order. The response must contain whole revisions, each
    /// above all earlier ones, so join fragments first.
    ///
    /// Either all events become visible together, or none. Each watcher gets them in one response, as from the
    /// upstream.
    pub fn apply(&mut self, events: &[mvccpb::Event]) -> Result<(), Desync> {
        self.check_synced()?;
        let published = self.revision();
        let mut at = Revision { main: published, sub: 0 };
        for event in events {
            at = self.adopt(event, published, at).inspect_err(|desync| self.desync = Some(desync.clone()))?;
        }
        if let Some(batch) = self.keyspace.publish() {
            self.hub.publish_together(&batch);
            if let Some(journal) = &mut self.journal {
                journal.added.extend(batch.changes.iter().map(|change| change.version.clone()));
            }
            let floor = self.trim.add(&batch);
            self.raise_floor(floor);
            self.follow_compaction();
            self.trim.step(&mut self.keyspace, batch.changes.len(), self.journal.as_mut());
        }
        Ok(())
    }

    /// Records a progress notification of the upstream: there are no more changes up to `revision`.
    pub fn advance(&mut self, revision: i64) -> Result<(), Desync> {
        self.check_synced()?;
        let current = self.revision();
        if revision < current {
            return Err(self.desync.insert(Desync::Backwards { revision, current }).clone());
        }
        if revision > current {
            self.keyspace.advance(revision);
            self.hub.advance(revision);
            self.follow_compaction();
        }
        self.trim.step(&mut self.keyspace, 0, self.journal.as_mut());
        Ok(())
    }

    /// Records the upstream's last compaction. A lower revision than the known one is ignored.
    pub fn set_compacted(&mut self, revision: i64) {
        self.window.set_compacted(revision);
        self.follow_compaction();
    }

    /// Returns true if versions below the window are still in memory.
    pub fn needs_trim(&self) -> bool {
        let keyspace = &self.keyspace;
        (keyspace.compacting().next().is_some() || !keyspace.leftovers.is_empty()) && keyspace.is_published()
    }

    /// Removes some thousand of the versions below the window. Without this, only later events would remove them.
    pub fn trim(&mut self) {
        if self.needs_trim() {
            self.trim.step(&mut self.keyspace, 1000, self.journal.as_mut());
            self.keyspace.republish();
        }
    }

    /// Fills the mirror again from a new list of the same upstream, at the current revision or a later one. Watchers
    /// continue from their next revision. If this revision is before the list, they use the window or a private feed.
    ///
    /// A list at a lower revision is refused. If it came from a lagging member, ask for another list. If the upstream
    /// was restored to an older state, use [`Mirror::restart`].
    pub fn replace(&mut self, load: MirrorLoader) -> Result<(), Desync> {
        let current = self.revision();
        if load.revision() < current {
            return Err(Desync::Backwards { revision: load.revision(), current });
        }
        let keyspace = self.loaded(load)?;
        self.keyspace.replace(keyspace);
        self.hub.resync();
        Ok(())
    }

    /// Fills the mirror from an upstream with another history: another cluster, or one that was restored to an older
    /// revision. Every watcher ends as compacted, and then its stream ends.
    pub fn restart(&mut self, load: MirrorLoader) -> Result<(), Desync> {
        let keyspace = self.loaded(load)?;
        let Mirror { keyspace: current, window, hub, .. } = self;
        hub.purge(|| {
            window.forget_compacted();
            current.reset_to(keyspace);
            current.revision()
        });
        Ok(())
    }

    /// Prepares the loaded records, which must have the same ranges, to replace the current keyspace.
    fn loaded(&mut self, load: MirrorLoader) -> Result<Keyspace, Desync> {
        let journal = load.has_file().then(Journal::default);
        let (ranges, live_bytes, keyspace) = load.finish()?;
        assert_eq!(ranges, *self.window.ranges(), "a mirror is reloaded with the same ranges");
        self.trim = WindowTrimmer::new(self.trim.limits());
        (self.live_bytes, self.desync, self.journal) = (live_bytes, None, journal);
        Ok(keyspace)
    }

    fn check_synced(&self) -> Result<(), Desync> {
        self.desync.clone().map_or(Ok(()), Err)
    }

    fn raise_floor(&mut self, floor: i64) {
        if floor > self.keyspace.compacted_revision() {
            self.keyspace.raise_floor(floor);
        }
    }

    /// Raises the floor to the upstream's compaction, once the mirror has reached it.
    fn follow_compaction(&mut self) {
        // Reads below the compaction fail, but watchers may still start at the compacted revision.
        let floor = self.window.compacted() - 1;
        if floor > self.keyspace.compacted_revision() && floor <= self.revision() {
            self.keyspace.raise_floor(floor);
            self.trim.forget_through(floor, &self.keyspace.reader());
        }
    }

    /// Applies one event and returns its revision. `last` is the revision of the previous event.
    fn adopt(&mut self, event: &mvccpb::Event, published: i64, last: Revision) -> Result<Revision, Desync> {
        let kv = event.kv.as_ref().ok_or(Desync::Malformed { key: Key::default(), revision: last.main })?;
        let (key, main) = (|| Key::of(&kv.key), kv.mod_revision);
        if main < last.main || main <= published {
            return Err(Desync::Backwards { revision: main, current: last.main });
        }
        if !self.window.ranges().contains(&kv.key) {
            return Err(Desync::Foreign { key: key(), revision: main });
        }
        let sub = if main == last.main { last.sub + 1 } else { 0 };
        let revision = Revision { main, sub };
        let live = self.keyspace.snapshot().get(&kv.key, i64::MAX);
        let version = match EventType::try_from(event.r#type) {
            Ok(EventType::Put) => self.put(kv, revision, live.as_ref())?,
            Ok(EventType::Delete) if live.is_none() => return Err(Desync::Unknown { key: key(), revision: main }),
            Ok(EventType::Delete) => Version::tombstone(revision, &kv.key, &mut self.scratch),
            Err(_) => return Err(Desync::Malformed { key: key(), revision: main }),
        };
        if !version.is_tombstone() {
            self.live_bytes.add(&version, self.journal.is_some());
        }
        if let Some(live) = &live {
            self.live_bytes.remove(live, self.journal.is_some());
        }
        self.keyspace.adopt(version, live);
        Ok(revision)
    }

    /// The version of a put event. It must continue the known history of the key.
    fn put(&mut self, kv: &KeyValue, revision: Revision, live: Option<&Version>) -> Result<Version, Desync> {
        let malformed = || Desync::Malformed { key: Key::of(&kv.key), revision: revision.main };
        let version = Version::of(kv, revision, &mut self.scratch).ok_or_else(malformed)?;
        let expected = live.map_or((revision.main, 1), |live| (live.create_revision(), live.version() + 1));
        let received = (version.create_revision(), version.version());
        if received != expected {
            return Err(Desync::Discontinuous { key: Key::of(&kv.key), revision: revision.main, received, expected });
        }
        Ok(version)
    }
}
