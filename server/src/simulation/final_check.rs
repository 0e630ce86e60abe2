//! Checks the cluster after all faults are repaired and the clients have stopped.

use super::world::World;

impl World {
    /// Checks that all members have the same data, that it matches the log, and that no watcher has missed an event.
    pub(super) fn check_final_state(&self) {
        let leader = self.leader().expect("a healed cluster has a leader");
        let cluster_state = self.machines[&leader].running.as_ref().expect("it leads").cluster.current();
        let model = &self.checker.model;
        let everything = model.range(b"\0", b"\0", i64::MAX);
        let mut hashes = Vec::new();
        for member in &cluster_state.members {
            let id = member.id;
            let running = self.machines[&id].running.as_ref().unwrap_or_else(|| panic!("member {id:x} does not run"));
            let status = running.raft.status();
            assert_eq!(status.leader, leader, "member {id:x} follows another leader");
            assert_eq!(status.applied, self.checker.log_len(), "member {id:x} has not applied the whole log");
            assert_eq!(running.reader.revision(), model.revision, "member {id:x} is at another revision");
            let found: Vec<_> = running.contents();
            assert_eq!(found.len(), everything.len(), "member {id:x} holds another number of keys");
            for (found, (key, version)) in found.iter().zip(&everything) {
                let same = found.key() == &key[..]
                    && Some(found.value()) == version.value.as_deref()
                    && (found.mod_revision(), found.create_revision(), found.version(), found.lease())
                        == (version.modified, version.created, version.version, version.lease);
                assert!(same, "member {id:x} holds {found:?} and not {key:?} {version:?}");
            }
            let leases = running.lessor.lock().list().len();
            assert_eq!(leases, model.leases.len(), "member {id:x} holds another number of leases");
            hashes.push(running.reader.fresh_hash(0, &|| true).expect("the current revision has a hash").0);
        }
        assert!(hashes.windows(2).all(|pair| pair[0] == pair[1]), "members have different hashes: {hashes:?}");
        assert!(model.leases.is_empty(), "leases that nobody keeps alive outlived their time: {:?}", model.leases);
        self.watchers.iter().for_each(|watcher| watcher.check_current(model));
    }
}
