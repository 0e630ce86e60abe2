//! The work that a member does without a request: compaction, expiry of leases, and comparing its data with other
//! members. [`requests`] has the maintenance that operators ask for.

pub(crate) mod alarms;
pub(crate) mod auto_compaction;
pub(crate) mod compactor;
pub(crate) mod corruption;
pub(crate) mod disk_space;
pub(crate) mod memory;
pub(crate) mod outage;
pub(crate) mod requests;
mod shrink;
pub(crate) mod stall;
pub(crate) mod upkeep;
