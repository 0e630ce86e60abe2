//! Faults of etcd releases that can lose or expose data, or make members differ, and the releases that fix them.
//!
//! Where possible, our members avoid a fault, in [`crate::propose::release_differences`] and where they apply entries.
//! The remaining faults occur when a client sends its request to an etcd member. So the operator must know of them.

use crate::version::Version;

/// A fault that a later release fixes.
#[derive(Clone, Copy, Debug)]
pub struct KnownFault {
    /// The effect on the member, as a clause that follows the member's name.
    pub what: &'static str,
    /// The minor versions of etcd 3 with this fault, each with the patch release that fixes it.
    fixed_in: &'static [(u64, u64)],
}

impl KnownFault {
    fn affects(&self, release: Version) -> bool {
        let fixed_in = self.fixed_in.iter().find(|(minor, _)| *minor == release.minor);
        release.major == 3 && fixed_in.is_some_and(|(_, patch)| release.patch < *patch)
    }
}

/// Means that no patch release fixes the fault.
const NEVER: u64 = u64::MAX;

/// The newest patch release of each minor version that Forebay was tested with.
const NEWEST: [Version; 4] = [release(4, 45), release(5, 37), release(6, 18), release(7, 5)];

const fn release(minor: u64, patch: u64) -> Version {
    Version { major: 3, minor, patch }
}

/// All known faults, the worst first. Those of 3.7.1 and later are left out, because our members report that release.
const FAULTS: [KnownFault; 20] = [
    KnownFault { what: "can diverge from the other members after a crash", fixed_in: &[(5, 3)] },
    KnownFault { what: "uses stale permissions after a snapshot from its leader", fixed_in: &[(4, 22), (5, 6)] },
    KnownFault { what: "can lose revisions if it crashes during a defragmentation", fixed_in: &[(5, 6)] },
    KnownFault {
        what: "can corrupt its data if a snapshot arrives during a defragmentation",
        fixed_in: &[(4, 38), (5, 23), (6, 5)],
    },
    KnownFault {
        what: "can miss later writes if it restarts after a change of users or roles, before a key is written",
        fixed_in: &[(4, 9)],
    },
    KnownFault {
        what: "lets a user who may read one key read all later keys",
        fixed_in: &[(4, NEVER), (5, 37), (6, 18)],
    },
    KnownFault {
        what: "can lose data if the power fails soon after a defragmentation",
        fixed_in: &[(4, NEVER), (5, 37), (6, 18)],
    },
    KnownFault { what: "forgets leases with negative ids when it restarts", fixed_in: &[(4, 20), (5, 5)] },
    KnownFault {
        what: "can lose or regain leases, or apply refused writes, when it restarts during or after an alarm",
        fixed_in: &[(4, NEVER)],
    },
    KnownFault { what: "revokes leases although it is no longer the leader", fixed_in: &[(4, 31), (5, 13)] },
    KnownFault {
        what: "keeps permissions with empty key ranges, and orders other permissions differently",
        fixed_in: &[(4, 25), (5, 9)],
    },
    KnownFault {
        what: "does not check all permissions in transactions, and so applies writes that newer members refuse",
        fixed_in: &[(4, 44), (5, 30), (6, 11)],
    },
    KnownFault {
        what: "keeps a lease that newer members revoke, if root's JWT is older than the last change of users or roles",
        fixed_in: &[(4, NEVER), (5, 10)],
    },
    KnownFault { what: "lists promoted learners as learners", fixed_in: &[(5, 20)] },
    KnownFault { what: "lists members of the cluster that its backup was taken from", fixed_in: &[(5, 26)] },
    KnownFault {
        what: "lists a learner as a voter once its URLs are changed",
        fixed_in: &[(4, NEVER), (5, 31), (6, 12)],
    },
    KnownFault {
        what: "accepts puts in nested transactions although there is no space",
        fixed_in: &[(4, NEVER), (5, 33), (6, 14), (7, 1)],
    },
    KnownFault { what: "checks no permissions while an alarm is raised", fixed_in: &[(4, NEVER), (5, 36)] },
    KnownFault {
        what: "forgets that an alarm is raised when another one is raised or cleared",
        fixed_in: &[(4, NEVER), (5, NEVER)],
    },
    KnownFault {
        what: "refuses, unlike other releases, transactions that write and also read at an unavailable revision",
        fixed_in: &[(4, NEVER), (5, NEVER), (6, NEVER)],
    },
];

/// The number of faults at the start of [`FAULTS`] for which a release should be replaced at once.
const URGENT: usize = 3;

/// Returns the faults of a release, the worst first.
pub fn faults(release: Version) -> impl Iterator<Item = &'static KnownFault> {
    FAULTS.iter().filter(move |fault| fault.affects(release))
}

/// Returns the worst fault of a release, if the release should be replaced at once.
pub fn urgent_fault(release: Version) -> Option<&'static KnownFault> {
    FAULTS[..URGENT].iter().find(|fault| fault.affects(release))
}

/// The newest patch release to upgrade to, or that of the next minor version if this release is the newest.
/// `None` for a release that may be one of our members.
pub fn upgrade_of(release: Version) -> Option<Version> {
    let is_newer = |newest: &&Version| **newest > release && newest.minor <= release.minor + 1;
    NEWEST.iter().find(is_newer).copied().filter(|_| release < Version::server())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(text: &str) -> usize {
        faults(Version::parse(text).unwrap()).count()
    }

    #[test]
    fn newer_patch_releases_have_fewer_faults() {
        assert_eq!([count("3.7.1"), count("3.7.0"), count("3.6.18"), count("3.8.0"), count("4.0.0")], [0, 1, 1, 0, 0]);
        assert!(count("3.5.1") > count("3.5.19") && count("3.5.19") > count("3.5.33"));
        let first = faults(Version::parse("3.5.2").unwrap()).next().unwrap();
        assert_eq!(first.what, "can diverge from the other members after a crash");
    }

    #[test]
    fn an_upgrade_is_the_newest_patch_and_then_the_next_minor_version() {
        let upgrade = |text| upgrade_of(Version::parse(text).unwrap()).map(|release| release.to_string());
        assert_eq!(upgrade("3.5.1").as_deref(), Some("3.5.37"));
        assert_eq!(upgrade("3.5.37").as_deref(), Some("3.6.18"));
        assert_eq!(upgrade("3.7.1"), None);
    }
}
