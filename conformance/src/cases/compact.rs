//! KV.Compact.

use forebay_proto::etcdserverpb as pb;

use super::{cases, requests::*};
use crate::session::Session;

cases! { "compact":
    invalid_revisions: "revisions that are compacted, in the future, negative";
    of_a_new_store: "revision 0 can be compacted once";
    of_a_new_store_negative: "negative revisions are refused";
    to_the_current_revision: "the history is removed, and the current keys stay";
    makes_no_revision: "the revision after a compaction";
    keeps_later_revisions: "every revision from the compacted one on reads as before";
    tombstones: "a tombstone at the compacted revision stays in the hash";
    scheduled: "reads of compacted revisions fail at once, with and without physical";
    repeated: "several compactions, hashes at every revision after each";
}

fn at(revision: i64) -> pb::CompactionRequest {
    pb::CompactionRequest { revision, physical: true }
}

/// Writes a history with creates, updates, deletes, a txn, and a key that is deleted and created again.
async fn write_history(s: &mut Session) {
    s.put(put("a", "2")).await;
    s.put(put("b", "3")).await;
    s.put(put("a", "4")).await;
    s.delete(del("b")).await;
    s.txn(always([put("c", "6").op(), put("d", "6").op(), del("a").op()])).await;
    s.put(put("b", "7")).await;
    s.delete(del_range("c", "e")).await;
    s.put(put("d", "9")).await;
}

async fn read_all_revisions(s: &mut Session) {
    for revision in 1..=10 {
        s.range(pb::RangeRequest { revision, ..all() }).await;
        s.hash_kv(pb::HashKvRequest { revision }).await;
    }
}

async fn invalid_revisions(s: &mut Session) -> anyhow::Result<()> {
    write_history(s).await;
    for revision in [10, 99, i64::MAX, 4, 4, 3, 0, -1, i64::MIN, 5, 9, 9, 10] {
        s.compact(at(revision)).await;
    }
    Ok(())
}

async fn of_a_new_store(s: &mut Session) -> anyhow::Result<()> {
    for revision in [2, 0, 0, -1, 1, 1] {
        s.compact(at(revision)).await;
        s.range(all()).await;
        s.hash_kv(pb::HashKvRequest { revision: 0 }).await;
    }
    Ok(())
}

async fn of_a_new_store_negative(s: &mut Session) -> anyhow::Result<()> {
    for revision in [-1, -2, i64::MIN, 1] {
        s.compact(pb::CompactionRequest { revision, physical: false }).await;
    }
    Ok(())
}

async fn to_the_current_revision(s: &mut Session) -> anyhow::Result<()> {
    write_history(s).await;
    s.compact(at(9)).await;
    read_all_revisions(s).await;
    s.range(all()).await;
    Ok(())
}

async fn makes_no_revision(s: &mut Session) -> anyhow::Result<()> {
    write_history(s).await;
    s.compact(at(3)).await;
    s.put(put("next", "")).await;
    s.compact(at(10)).await;
    s.put(put("next", "")).await;
    Ok(())
}

async fn keeps_later_revisions(s: &mut Session) -> anyhow::Result<()> {
    write_history(s).await;
    for revision in [4, 7] {
        s.compact(at(revision)).await;
        read_all_revisions(s).await;
    }
    Ok(())
}

async fn tombstones(s: &mut Session) -> anyhow::Result<()> {
    write_history(s).await;
    s.compact(at(5)).await;
    read_all_revisions(s).await;
    s.compact(at(6)).await;
    read_all_revisions(s).await;
    s.compact(at(8)).await;
    read_all_revisions(s).await;
    Ok(())
}

async fn scheduled(s: &mut Session) -> anyhow::Result<()> {
    write_history(s).await;
    s.compact(pb::CompactionRequest { revision: 5, physical: false }).await;
    s.range(pb::RangeRequest { revision: 4, ..all() }).await;
    s.range(pb::RangeRequest { revision: 5, ..all() }).await;
    s.compact(pb::CompactionRequest { revision: 5, physical: false }).await;
    s.compact(pb::CompactionRequest { revision: 6, physical: true }).await;
    s.range(pb::RangeRequest { revision: 5, ..all() }).await;
    Ok(())
}

async fn repeated(s: &mut Session) -> anyhow::Result<()> {
    for round in 0..4i64 {
        for n in 0..10i64 {
            s.put(put(format!("k{}", n % 4), format!("{round}{n}"))).await;
            if n % 3 == 0 {
                s.delete(del(format!("k{}", (n + 1) % 4))).await;
            }
        }
        let current = s.revision().await?;
        s.compact(at(current - 4)).await;
        for revision in current - 5..=current {
            s.hash_kv(pb::HashKvRequest { revision }).await;
            s.range(pb::RangeRequest { revision, ..all() }).await;
        }
    }
    Ok(())
}
