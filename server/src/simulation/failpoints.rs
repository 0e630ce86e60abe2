//! Ends simulated members at failpoints, which are named places in the code.

use std::{
    cell::Cell,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    rc::Rc,
};

use forebay_storage::failpoint::{self, Point};

use crate::raft::panic_text;

/// The armed failpoint of one run. Each run has its own, because a run must depend on its seed alone.
#[derive(Clone, Default)]
pub(super) struct ArmedFailpoint {
    armed: Rc<Cell<Option<FailpointTrigger>>>,
    hit: Rc<Cell<HitFailpoints>>,
}

/// The failpoints at which members have ended, one bit for each.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct HitFailpoints(u128);

const _: () = assert!(Point::ALL.len() <= u128::BITS as usize);

#[derive(Clone, Copy)]
struct FailpointTrigger {
    /// The failpoint at which the next member ends.
    at: Point,
    /// The number of times that the failpoint is passed before it triggers.
    after: u32,
    /// The failpoint to arm after that. Equal to `at` if there is no second one.
    goal: Point,
}

impl ArmedFailpoint {
    /// Installs a failpoint hook for the members that run on this thread.
    pub(super) fn new() -> ArmedFailpoint {
        let failpoint = ArmedFailpoint::default();
        let watching = failpoint.clone();
        failpoint::watch(move |point| watching.on_reach(point));
        failpoint
    }

    /// Arms a failpoint, unless a member still has to reach the second failpoint of the last one.
    pub(super) fn set(&self, goal: Point, after: u32) {
        // A member installs a snapshot at its start only if it ended while it was restoring one.
        let at = if goal == Point::StartInstall { Point::RaftRestore } else { goal };
        if self.armed.get().is_none_or(|set| set.at != Point::StartInstall) {
            self.armed.set(Some(FailpointTrigger { at, after, goal }));
        }
    }

    pub(super) fn is_set(&self) -> bool {
        self.armed.get().is_some()
    }

    pub(super) fn clear(&self) {
        self.armed.set(None);
    }

    /// Runs `work` while no failpoint is armed.
    pub(super) fn suspended<T>(&self, work: impl FnOnce() -> T) -> T {
        let set = self.armed.take();
        let result = work();
        self.armed.set(set);
        result
    }

    /// The failpoints at which members have ended so far.
    pub(super) fn hit(&self) -> HitFailpoints {
        self.hit.get()
    }

    fn on_reach(&self, point: Point) {
        let Some(set) = self.armed.get().filter(|set| set.at == point) else { return };
        if set.after > 0 {
            return self.armed.set(Some(FailpointTrigger { after: set.after - 1, ..set }));
        }
        self.armed.set((set.goal != point).then_some(FailpointTrigger { at: set.goal, ..set }));
        self.hit.set(self.hit.get().and(HitFailpoints(1 << point as u32)));
        // This skips the panic hook, because an injected fault needs no message.
        resume_unwind(Box::new(format!("injected fault at {}", point.name())));
    }
}

impl HitFailpoints {
    /// Combines two sets.
    pub(super) fn and(self, other: HitFailpoints) -> HitFailpoints {
        HitFailpoints(self.0 | other.0)
    }

    /// The failpoints at which no member has ended yet.
    pub(super) fn not_hit(self) -> Vec<Point> {
        Point::ALL.iter().copied().filter(|point| self.0 & 1 << *point as u32 == 0).collect()
    }
}

/// Runs some code of a member. Returns `None` if it ended at a failpoint.
pub(super) fn catch_failpoint<T>(work: impl FnOnce() -> T) -> Option<T> {
    match catch_unwind(AssertUnwindSafe(work)) {
        Ok(result) => Some(result),
        Err(panic) if panic_text(&*panic).contains("injected fault") => None,
        Err(panic) => resume_unwind(panic),
    }
}
