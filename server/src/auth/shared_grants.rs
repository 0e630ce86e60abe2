//! Lets users with the same roles share their combined permissions, which take about 300 bytes for each permission.
//!
//! The unit is the whole list of roles, because the results of a search depend on all permissions in the tree.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;

use super::permissions::GrantedKeys;

/// The combined permissions of each list of roles. They are freed when their last user lets go of them.
#[derive(Debug, Default)]
pub(super) struct SharedGrants(Mutex<HashMap<Box<[String]>, Weak<GrantedKeys>>>);

impl SharedGrants {
    /// Returns the permissions of these roles. Calls `combine` if no user has them.
    pub(super) fn get(&self, roles: &[String], combine: impl FnOnce() -> Arc<GrantedKeys>) -> Arc<GrantedKeys> {
        if let Some(granted) = self.0.lock().get(roles).and_then(Weak::upgrade) {
            return granted;
        }
        // Other users must not wait for this.
        let granted = combine();
        let mut table = self.0.lock();
        if let Some(combined_meanwhile) = table.get(roles).and_then(Weak::upgrade) {
            return combined_meanwhile;
        }
        // Unused entries are removed before the table would grow. The reserve keeps that rare.
        if table.len() == table.capacity() {
            table.retain(|_, granted| granted.strong_count() > 0);
            let used = table.len();
            table.reserve(used);
        }
        table.insert(roles.into(), Arc::downgrade(&granted));
        granted
    }

    /// The memory of all combined permissions.
    pub(super) fn bytes(&self) -> usize {
        self.0.lock().values().filter_map(Weak::upgrade).map(|granted| granted.bytes()).sum()
    }

    /// Forgets the permissions of all lists with a role, because the role has changed.
    pub(super) fn invalidate(&mut self, role: &[u8]) {
        self.0.get_mut().retain(|roles, _| roles.iter().all(|own| own.as_bytes() != role));
    }
}
