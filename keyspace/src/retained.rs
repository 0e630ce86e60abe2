//! Keeps a state readable for the ranges of write txns, which run after the writer has gone on.
//!
//! Other readers begin again if a compaction overtakes them. These cannot, because their writes are made. So later
//! compactions wait for them.

use std::sync::{Arc, OnceLock};

use crate::{
    cold::ColdValues, revision::Revision, shared::SharedKeyspace, snapshot::Snapshot, store::Keyspace, tree::Tree,
};

/// The state of one publish. All txns of that publish share it, so that the writer copies the tree's nodes only once.
#[derive(Debug)]
pub(crate) struct RetainedState {
    /// Set by the publish.
    tree: OnceLock<Tree>,
    shared: Arc<SharedKeyspace>,
    replaced_file: Arc<OnceLock<ColdValues>>,
    _compaction_guard: Arc<()>,
}

impl RetainedState {
    /// The state after the change at `position`.
    pub(crate) fn snapshot(&self, position: Revision) -> Snapshot<'_> {
        let tree = self.tree.get().expect("a txn is published before its ranges are read");
        Snapshot::within_txn(tree, position, &self.shared, &self.replaced_file)
    }
}

impl Keyspace {
    /// Retains the state of the next publish.
    pub(crate) fn retain(&mut self) -> Arc<RetainedState> {
        let create = || RetainedState {
            tree: OnceLock::new(),
            shared: self.shared.clone(),
            replaced_file: self.replaced_file.clone(),
            _compaction_guard: self.next_compaction_guard.clone(),
        };
        self.retained.get_or_insert_with(|| Arc::new(create())).clone()
    }

    /// Gives the present state to those who have retained it.
    pub(crate) fn publish_retained(&mut self) {
        if let Some(retained) = self.retained.take() {
            retained.tree.get_or_init(|| self.tree.clone());
        }
    }
}
