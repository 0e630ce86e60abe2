//! The compares of a txn.

use std::{cmp::Ordering, ops::ControlFlow};

use forebay_proto::{
    Error, KeyRange,
    etcdserverpb::{
        Compare,
        compare::{CompareResult, CompareTarget, TargetUnion},
    },
};

use crate::{record::Version, snapshot::Snapshot};

/// Returns true if every compare holds.
pub(super) fn all_hold(snapshot: &Snapshot<'_>, compares: &[Compare]) -> Result<bool, Error> {
    for compare in compares {
        if !holds(snapshot, compare)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Evaluates one compare. On a range, it must hold for each key. An empty range is treated like a missing key.
fn holds(snapshot: &Snapshot<'_>, compare: &Compare) -> Result<bool, Error> {
    let (mut is_empty, mut all) = (true, true);
    // A lock is held during the scan, so values are loaded afterwards.
    let mut unloaded = Vec::new();
    let range = KeyRange::new(compare.key.clone(), compare.range_end.clone());
    snapshot.scan(&range, snapshot.revision(), &mut |version| {
        is_empty = false;
        if needs_cold_value(compare, version) {
            unloaded.push(version.clone());
        } else {
            all = holds_for(compare, Some(version));
        }
        if all { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    if is_empty {
        return Ok(holds_for(compare, None));
    }
    // Each value is freed after its compare, because a range may have more values than fit in memory.
    for mut version in unloaded {
        if !all {
            break;
        }
        snapshot.load(std::slice::from_mut(&mut version))?;
        all = holds_for(compare, Some(&version));
    }
    Ok(all)
}

/// Returns true if the value must be loaded. If the compare only asks whether the values are equal, different lengths
/// decide it.
fn needs_cold_value(compare: &Compare, version: &Version) -> bool {
    let is_equality = matches!(compare.result(), CompareResult::Equal | CompareResult::NotEqual);
    version.is_cold()
        && compare.target() == CompareTarget::Value
        && !(is_equality && version.value_len() != given_value(compare).len())
}

fn given_value(compare: &Compare) -> &[u8] {
    match &compare.target_union {
        Some(TargetUnion::Value(value)) => value,
        _ => b"",
    }
}

fn holds_for(compare: &Compare, version: Option<&Version>) -> bool {
    let number = |of: fn(&Version) -> i64| version.map_or(0, of);
    let union = compare.target_union.as_ref();
    // If the union has another field than the target needs, the given value is zero or empty.
    let ordering = match CompareTarget::try_from(compare.target) {
        Ok(CompareTarget::Value) => {
            let given = given_value(compare);
            // A compare of the value of a missing key is always false, also NOT_EQUAL.
            let Some(version) = version else { return false };
            match version.is_cold() {
                true => version.value_len().cmp(&given.len()),
                false => version.value().cmp(given),
            }
        }
        Ok(CompareTarget::Version) => number(Version::version).cmp(&match union {
            Some(TargetUnion::Version(given)) => *given,
            _ => 0,
        }),
        Ok(CompareTarget::Create) => number(Version::create_revision).cmp(&match union {
            Some(TargetUnion::CreateRevision(given)) => *given,
            _ => 0,
        }),
        Ok(CompareTarget::Mod) => number(Version::mod_revision).cmp(&match union {
            Some(TargetUnion::ModRevision(given)) => *given,
            _ => 0,
        }),
        Ok(CompareTarget::Lease) => number(Version::lease).cmp(&match union {
            Some(TargetUnion::Lease(given)) => *given,
            _ => 0,
        }),
        Err(_) => Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering.is_eq(),
        Ok(CompareResult::NotEqual) => ordering.is_ne(),
        Ok(CompareResult::Greater) => ordering.is_gt(),
        Ok(CompareResult::Less) => ordering.is_lt(),
        Err(_) => true,
    }
}
