//! The single writer of the keyspace.
//!
//! Raft entries, or the events of an upstream, are applied to a [`Keyspace`]. Each write txn gets one main revision.
//! [`Keyspace::publish`] makes all changes since the last publish visible to all [`Reader`]s in one swap, so a batch of
//! entries needs only one. Readers block the writer only for as long as they need to copy the pointers of one leaf.

use std::{
    collections::VecDeque,
    sync::{Arc, OnceLock},
};

use forebay_proto::KeyRange;

use crate::{
    batch::{Batch, Change},
    cold::{ColdValues, ValueStore},
    compact::Compaction,
    reader::Reader,
    record::{Put, Version},
    restore::Restore,
    retained::RetainedState,
    revision::Revision,
    shared::{PublishedState, SharedKeyspace},
    snapshot::{Snapshot, SnapshotKind},
    tree::{Direction, Tree},
};

/// The multi-version keyspace and its writing side.
#[derive(Debug)]
pub struct Keyspace {
    pub(crate) tree: Tree,
    /// The main revision of the last txn, published or not.
    pub(crate) revision: i64,
    /// The revision of the last compaction, published or not.
    pub(crate) compacted: i64,
    /// Changes that are written but not published, in ascending order.
    pending: Vec<Change>,
    /// Compactions that are accepted but not finished, oldest first.
    pub(crate) compactions: VecDeque<Compaction>,
    /// The state that the next publish hands to the ranges of its txns, if they have any.
    pub(crate) retained: Option<Arc<RetainedState>>,
    /// The next compaction removes nothing while others have a reference to this.
    pub(crate) next_compaction_guard: Arc<()>,
    /// Gets the values of the db file before that is replaced, for the retained states.
    pub(crate) replaced_file: Arc<OnceLock<ColdValues>>,
    /// Entries of the db file that have a revision but no key, ascending. A restored snapshot may contain them.
    pub(crate) placeholders: Arc<[Revision]>,
    /// Versions that a compaction before the restore should have removed, ascending for each key. The next compaction
    /// removes them.
    pub(crate) leftovers: VecDeque<Version>,
    /// A buffer for encoding records.
    scratch: Vec<u8>,
    pub(crate) shared: Arc<SharedKeyspace>,
}

impl Default for Keyspace {
    fn default() -> Keyspace {
        Keyspace::new()
    }
}

impl Keyspace {
    /// Creates an empty store at revision 1 that was never compacted.
    ///
    /// ```
    /// use forebay_keyspace::Keyspace;
    /// let mut keyspace = Keyspace::new();
    /// let reader = keyspace.reader();
    /// let mut txn = keyspace.write();
    /// txn.put(b"key", b"value", 0);
    /// assert_eq!(txn.end(), 2);
    /// assert_eq!(reader.revision(), 1, "not published yet");
    /// keyspace.publish();
    /// assert_eq!(reader.revision(), 2);
    /// ```
    pub fn new() -> Keyspace {
        Restore::new(None).finish(0)
    }

    pub(crate) fn restored(
        tree: Tree,
        revision: i64,
        compacted: i64,
        placeholders: Arc<[Revision]>,
        leftovers: VecDeque<Version>,
        shared: Arc<SharedKeyspace>,
    ) -> Keyspace {
        Keyspace {
            tree,
            revision,
            compacted,
            pending: Vec::new(),
            compactions: VecDeque::new(),
            retained: None,
            next_compaction_guard: Arc::default(),
            replaced_file: Arc::default(),
            placeholders,
            leftovers,
            scratch: Vec::new(),
            shared,
        }
    }

    /// Creates a keyspace from the loaded state of another store. Its history begins at `revision`.
    pub(crate) fn from_tree(tree: Tree, revision: i64) -> Keyspace {
        let placeholders: Arc<[Revision]> = Arc::default();
        let published = PublishedState { tree: tree.clone(), revision, placeholders: placeholders.clone() };
        let shared = Arc::new(SharedKeyspace::new(published, revision, VecDeque::new()));
        Keyspace::restored(tree, revision, revision, placeholders, VecDeque::new(), shared)
    }

    /// Sets the db file. From then on, values that are in the file may leave memory.
    pub fn set_store(&self, store: Arc<dyn ValueStore>) {
        self.shared.cold.set_store(store);
    }

    /// A handle for reading the published state.
    pub fn reader(&self) -> Reader {
        Reader::new(self.shared.clone())
    }

    /// The main revision of the last txn, published or not.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The revision of the last compaction, published or not; -1 before the first one.
    pub fn compacted_revision(&self) -> i64 {
        self.compacted
    }

    /// The current state, including unpublished changes. The next txn begins from it.
    pub fn snapshot(&self) -> Snapshot<'_> {
        Snapshot::new(&self.tree, self.revision, self.compacted, &self.shared, SnapshotKind::Writing)
    }

    /// Calls `visit` for every version in a range, by key and oldest first. The flag marks the newest version of a key.
    /// A lock is held during the calls, so `visit` should only count and return.
    pub fn for_each_version(&self, range: &KeyRange, visit: &mut dyn FnMut(&Version, bool)) {
        self.tree.for_each_in(range, &mut |chain| {
            let newest = chain.newest().revision();
            chain.versions().for_each(|version| visit(version, version.revision() == newest));
        });
    }

    /// Begins a write txn.
    pub fn write(&mut self) -> WriteTxn<'_> {
        WriteTxn { main: self.revision + 1, sub: 0, keyspace: self }
    }

    /// Makes all writes and compactions so far visible. Returns the published changes, if there are any.
    pub fn publish(&mut self) -> Option<Arc<Batch>> {
        let batch = (!self.pending.is_empty()).then(|| Arc::new(Batch::new(std::mem::take(&mut self.pending))));
        if let Some(batch) = &batch {
            self.shared.publish(batch.clone(), self.published());
        }
        self.publish_retained();
        // Set the compacted revision after the view, so that a reader whose revision is compacted finds a newer view.
        self.shared.set_compacted(self.compacted);
        batch
    }

    /// Adds a change from another store at a revision above all earlier ones. `prev` is the replaced live version.
    pub(crate) fn adopt(&mut self, version: Version, prev: Option<Version>) {
        self.revision = version.mod_revision();
        self.tree.update(version.key(), |_| version.clone());
        self.pending.push(Change { version, prev });
    }

    /// Publishes a later revision without changes.
    pub(crate) fn advance(&mut self, revision: i64) {
        assert!(self.pending.is_empty(), "what was written is published before the revision advances");
        self.revision = revision;
        self.shared.advance(self.published());
    }

    /// Publishes the tree again, because the one that readers see keeps alive what a compaction has removed. All writes
    /// must be published.
    pub fn republish(&mut self) {
        self.advance(self.revision);
    }

    /// Compacts without a hash, and publishes the new compacted revision at once. [`Keyspace::compact_step`] removes
    /// the old versions.
    pub(crate) fn raise_floor(&mut self, revision: i64) {
        drop(self.compact(revision).expect("a floor rises, and not above the current revision"));
        self.shared.set_compacted(revision);
    }

    /// The state that a publish makes visible.
    pub(crate) fn published(&self) -> PublishedState {
        PublishedState { tree: self.tree.clone(), revision: self.revision, placeholders: self.placeholders.clone() }
    }

    /// Returns true if readers see all writes and compactions.
    pub(crate) fn is_published(&self) -> bool {
        self.pending.is_empty() && self.shared.compacted() == self.compacted
    }

    /// Call this before the db file is replaced by that of a leader's snapshot. Until [`Keyspace::replace`], readers
    /// get the values of the present state from the old file. The ranges of applied txns do so afterwards too.
    pub fn hold_values(&self) {
        if let Some(values) = self.shared.cold.hold() {
            self.replaced_file.get_or_init(|| values);
        }
    }

    /// Replaces the content with that of a keyspace restored from a leader's snapshot. Existing readers continue with
    /// the new content.
    ///
    /// # Panics
    /// If the new revision is lower than the published one.
    pub fn replace(&mut self, restored: Keyspace) {
        assert!(restored.revision >= self.shared.revision(), "the revision of a store never goes back");
        self.reset_to(restored);
    }

    /// Does the same as [`Keyspace::replace`] for a store with another history, so the revision may go back.
    pub(crate) fn reset_to(&mut self, restored: Keyspace) {
        assert!(restored.is_published(), "a restored keyspace has nothing unpublished");
        self.shared.take_over(&restored.shared);
        *self = Keyspace { shared: self.shared.clone(), ..restored };
    }
}

/// A write txn. Its changes share one main revision and become visible together.
///
/// Changes cannot be undone, so all checks must come before the first write. The txn ends when it is dropped.
#[derive(Debug)]
pub struct WriteTxn<'k> {
    keyspace: &'k mut Keyspace,
    main: i64,
    /// The sub revision of the next change. It is also the number of changes so far.
    sub: i64,
}

impl WriteTxn<'_> {
    /// Writes a key. Returns the replaced live version.
    pub fn put(&mut self, key: &[u8], value: &[u8], lease: i64) -> Option<Version> {
        let revision = self.next_revision();
        let Keyspace { tree, scratch, .. } = self.keyspace;
        let (version, before) = tree.update(key, |before| {
            let (create_revision, version) = match before {
                Some(before) if !before.is_tombstone() => (before.create_revision(), before.version() + 1),
                _ => (revision.main, 1),
            };
            Version::put(Put { revision, create_revision, version, lease, key, value }, scratch)
        });
        let prev = before.filter(|before| !before.is_tombstone());
        self.keyspace.pending.push(Change { version, prev: prev.clone() });
        prev
    }

    /// Deletes all live keys of a range in ascending order. Returns the deleted versions.
    pub fn delete_range(&mut self, range: &KeyRange) -> Vec<Version> {
        let mut deleted = Vec::new();
        self.keyspace.tree.scan(range, Revision::end_of(self.main), Direction::Ascending, &mut |version| {
            deleted.push(version.clone());
            std::ops::ControlFlow::Continue(())
        });
        for prev in &deleted {
            let revision = self.next_revision();
            let Keyspace { tree, scratch, .. } = self.keyspace;
            let (version, _) = tree.update(prev.key(), |_| Version::tombstone(revision, prev.key(), scratch));
            self.keyspace.pending.push(Change { version, prev: Some(prev.clone()) });
        }
        deleted
    }

    /// The state including the changes of this txn so far.
    pub fn snapshot(&self) -> Snapshot<'_> {
        let Keyspace { tree, compacted, shared, .. } = &*self.keyspace;
        Snapshot::new(tree, self.revision(), *compacted, shared, SnapshotKind::Writing)
    }

    /// Keeps the present state readable after the next publish. Returns it with its position.
    pub(crate) fn retain(&mut self) -> (Arc<RetainedState>, Revision) {
        let last_change = (self.sub > 0).then(|| Revision { main: self.main, sub: self.sub - 1 });
        (self.keyspace.retain(), last_change.unwrap_or(Revision::end_of(self.main - 1)))
    }

    /// The txn's own main revision after its first change, and the previous revision before that.
    pub fn revision(&self) -> i64 {
        if self.sub == 0 { self.main - 1 } else { self.main }
    }

    /// The changes of this txn so far.
    pub fn changes(&self) -> &[Change] {
        &self.keyspace.pending[self.keyspace.pending.len() - self.sub as usize..]
    }

    /// Ends the txn and returns the store's revision after it.
    pub fn end(self) -> i64 {
        self.revision()
    }

    fn next_revision(&mut self) -> Revision {
        self.sub += 1;
        Revision { main: self.main, sub: self.sub - 1 }
    }
}

impl Drop for WriteTxn<'_> {
    fn drop(&mut self) {
        self.keyspace.revision = self.revision();
    }
}
