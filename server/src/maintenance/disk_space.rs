//! Watches the free disk space, and raises the NOSPACE alarm before a disk is full.
//!
//! The alarm makes the whole cluster read-only until an operator clears it. So a learner raises none, and a member
//! clears one that a second db file of its own has caused.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use forebay_proto::etcdserverpb::{AlarmRequest, AlarmType, InternalRaftRequest, alarm_request::AlarmAction};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;

use crate::{auth::Caller, backend::disk_reserve::DiskPressure, member::Member};

/// The interval between two checks.
const INTERVAL: Duration = Duration::from_millis(250);
/// How long a second db file counts after it was last seen. Its space returns in steps.
const SECOND_FILE_LINGERS: Duration = Duration::from_secs(30);
/// The room beyond the reserve at which a temporary alarm is cleared. With less, the next writes would raise it again.
const CLEARING_ROOM: i64 = 16 << 20;

/// The reason for a NOSPACE alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shortage {
    Quota,
    Disk,
}

/// What a member knows about the cause of its alarm.
#[derive(Debug, Default)]
pub(crate) struct DiskAlarm {
    /// The last measurement of the disk that included a second db file.
    second_file_seen: Mutex<Option<Instant>>,
    /// Set if the alarm was raised soon after such a measurement.
    is_temporary: AtomicBool,
}

impl Member {
    /// Updates the reserve and the metrics from the free disk space.
    pub(crate) fn refresh_disk_reserve(&self) {
        // A tombstone takes less space in the db file than in memory, so this estimate is enough.
        let (backend, tombstones) = (&self.0.backend, self.lessor().memory().tombstones);
        let has_second_file = backend.has_second_file();
        if has_second_file {
            *self.0.disk_alarm.second_file_seen.lock() = Some(Instant::now());
        }
        let usage = backend.reserve.measure(&*self.0.disk, backend.db(), &self.config().wal_path(), tombstones);
        let (Some(usage), metrics) = (usage, self.metrics()) else { return };
        metrics.disk_free_bytes.set(i64::try_from(usage.free).unwrap_or(i64::MAX));
        // While there are two db files, a third one need not fit.
        if !has_second_file || usage.pressure != DiskPressure::Low {
            metrics.disk_pressure.set(usage.pressure as i64);
        }
    }

    /// Raises the NOSPACE alarm. Logs the `shortage`, unless the alarm was raised already.
    pub(crate) async fn raise_nospace(&self, shortage: Shortage) {
        let first = self.0.raising_nospace.try_lock();
        if self.has_raised_nospace() {
            return;
        }
        let alarm = &self.0.disk_alarm;
        let had_second_file = alarm.second_file_seen.lock().is_some_and(|seen| seen.elapsed() < SECOND_FILE_LINGERS);
        let is_temporary = shortage == Shortage::Disk && had_second_file;
        alarm.is_temporary.store(is_temporary, Ordering::Relaxed);
        let reason = match shortage {
            Shortage::Quota => "database space exceeded",
            Shortage::Disk if is_temporary => "the disk is nearly full, perhaps because of a second db file",
            Shortage::Disk => "the disk is nearly full",
        };
        match self.change_nospace(AlarmAction::Activate).await {
            _ if first.is_err() => {}
            Ok(()) => tracing::warn!("{reason}; raised the NOSPACE alarm"),
            Err(status) => tracing::warn!(error = status.message(), "failed to raise the NOSPACE alarm"),
        }
    }

    /// Clears this member's alarm if it is temporary, and if its cause is gone.
    async fn clear_temporary_nospace(&self) {
        let (backend, is_temporary) = (&self.0.backend, &self.0.disk_alarm.is_temporary);
        let is_over = || backend.reserve.has_room(CLEARING_ROOM) && !backend.has_second_file();
        if self.has_raised_nospace() && is_over() && is_temporary.swap(false, Ordering::Relaxed) {
            match self.change_nospace(AlarmAction::Deactivate).await {
                Ok(()) => tracing::info!("the disk has room again; cleared the NOSPACE alarm"),
                Err(_) => is_temporary.store(true, Ordering::Relaxed),
            }
        }
    }

    fn has_raised_nospace(&self) -> bool {
        let cluster_state = self.0.cluster.current();
        cluster_state.alarms.iter().any(|alarm| alarm.member_id == self.id() && alarm.alarm() == AlarmType::Nospace)
    }

    async fn change_nospace(&self, action: AlarmAction) -> Result<(), Status> {
        let alarm = AlarmRequest { action: action as i32, member_id: self.id(), alarm: AlarmType::Nospace as i32 };
        let request = InternalRaftRequest { alarm: Some(alarm), ..Default::default() };
        self.propose(&Caller::nobody(), request, self.internal_deadline()).await.map(drop)
    }
}

/// Checks the disks at regular intervals, and raises the NOSPACE alarm if necessary. Ends when the member stops.
pub(crate) async fn watch(member: Member) {
    let work = async {
        let mut has_warned = false;
        loop {
            let looked = member.blocking(|member| {
                member.refresh_disk_reserve();
                Ok(())
            });
            match looked.await.map(|()| member.0.backend.reserve.is_short()) {
                Ok(true) if !member.is_learner() => member.raise_nospace(Shortage::Disk).await,
                Ok(true) if !std::mem::replace(&mut has_warned, true) => tracing::warn!(
                    "the disk is nearly full; this learner stops when it is full, and makes the cluster read-only if \
                     it is promoted"
                ),
                Ok(false) => {
                    has_warned = false;
                    member.clear_temporary_nospace().await;
                }
                Ok(true) | Err(_) => {}
            }
            tokio::time::sleep(INTERVAL).await;
        }
    };
    tokio::select! {
        () = work => {}
        () = member.draining() => {}
    }
}
