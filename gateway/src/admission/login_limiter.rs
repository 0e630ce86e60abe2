//! Limits how many logins run at once.
//!
//! A wrong password counts only after the upstream has refused it. So that few passwords can be tried before the first
//! refusal counts, each address may have only a few logins under way. Its other logins wait.

use std::{
    hash::{BuildHasher as _, RandomState},
    net::IpAddr,
    sync::Arc,
};

use forebay_policies::failed_logins::network;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Logins that one address may have under way. A large value lets more wrong passwords through before they count. With
/// a small value, clients that start together wait longer.
const CONCURRENT_LOGINS_MAX: usize = 16;
/// Number of semaphores. Addresses are distributed over them by a keyed hash, so a client cannot find out with which
/// addresses it shares one.
const SHARDS: usize = 1024;

pub(super) struct LoginLimiter {
    hasher: RandomState,
    shards: Box<[Arc<Semaphore>]>,
}

impl Default for LoginLimiter {
    fn default() -> LoginLimiter {
        let shards = (0..SHARDS).map(|_| Arc::new(Semaphore::new(CONCURRENT_LOGINS_MAX))).collect();
        LoginLimiter { hasher: RandomState::new(), shards }
    }
}

impl LoginLimiter {
    /// Waits until this address may log in. The login ends when the returned permit is dropped.
    pub(super) async fn acquire(&self, address: IpAddr) -> OwnedSemaphorePermit {
        let shard = self.hasher.hash_one(network(address)) as usize % SHARDS;
        Arc::clone(&self.shards[shard]).acquire_owned().await.expect("the semaphore is never closed")
    }
}
