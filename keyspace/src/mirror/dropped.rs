//! Frees a dropped mirror that is still referred to. A watch stream does that until its client reads again, which a
//! frozen client never does.

use std::sync::{Arc, Weak};

use super::Mirror;
use crate::{shared::SharedKeyspace, store::Keyspace, tree::Tree};

/// A weak handle to the keyspace of a dropped mirror, which readers and watch streams may still hold.
pub struct DroppedMirror(Weak<SharedKeyspace>);

impl From<Mirror> for DroppedMirror {
    fn from(mirror: Mirror) -> DroppedMirror {
        DroppedMirror(Arc::downgrade(&mirror.keyspace.shared))
    }
}

impl DroppedMirror {
    /// Frees the keys, the window and the file. Readers then see no keys, so none may answer a request any more.
    pub fn free(self) {
        if let Some(shared) = self.0.upgrade() {
            shared.take_over(&Keyspace::from_tree(Tree::new(), shared.revision()).shared);
            shared.cold.close();
        }
    }
}
