//! Which faults are active, and since when the cluster has been undisturbed. Deadlines count from then.
//!
//! A *disturbance* is a fault that excuses a false failure declaration. The cluster is *calm* while there is none.
//! Light loss and a single short pause are no disturbances, because membership must tolerate them.

use knot_engine::Instant;

use crate::checker::{ACCURACY_GRACE, LOSS_ENVELOPE, PAUSE_ENVELOPE};
use crate::scenario::{Fault, FaultKind};

#[derive(Debug, Default)]
pub(super) struct Calm {
    /// Indices of active faults. A permanent fault is the new baseline, not an active fault.
    active: Vec<usize>,
    /// When a fault last began or ended.
    changed_at: Instant,
    /// Active faults that may affect membership.
    disturbances: u32,
    /// When the last of them ended.
    since: Instant,
    /// The fault index of a short pause, which membership must tolerate without declaring a failure.
    pause: Option<usize>,
    pause_ended: Option<Instant>,
}

impl Calm {
    /// Records the start of a fault. A `hasty` cluster has short timeouts, and tolerates no pause.
    pub(super) fn fault_begins(&mut self, index: usize, fault: &Fault, hasty: bool, now: Instant) {
        if fault.for_ms.is_some() {
            self.active.push(index);
        }
        self.changed_at = now;

        if !hasty && self.is_tolerated_pause(fault, now) {
            self.pause = Some(index);
        } else if disturbs(fault) {
            self.disturbances += 1;
        }
    }

    /// Whether a fault is a short pause that begins long enough after the previous one.
    fn is_tolerated_pause(&self, fault: &Fault, now: Instant) -> bool {
        let is_short = fault.for_ms.is_some_and(|for_ms| u128::from(for_ms) <= PAUSE_ENVELOPE.as_millis());
        let has_recovered = self.pause.is_none() && self.pause_ended.is_none_or(|at| now.since(at) >= ACCURACY_GRACE);
        matches!(fault.kind, FaultKind::Pause { .. }) && is_short && has_recovered
    }

    pub(super) fn fault_ends(&mut self, index: usize, fault: &Fault, now: Instant) {
        if let Some(at) = self.active.iter().position(|active| *active == index) {
            self.active.remove(at);
        }
        self.changed_at = now;

        if self.pause == Some(index) {
            self.pause = None;
            self.pause_ended = Some(now);
        } else if disturbs(fault) {
            self.disturbances = self.disturbances.saturating_sub(1);
            self.since = now;
        }
    }

    /// Something other than a fault has disturbed the cluster for a moment.
    pub(super) const fn interrupt(&mut self, now: Instant) {
        self.since = now;
    }

    /// The cluster stays disturbed for the rest of the run.
    pub(super) const fn end(&mut self, now: Instant) {
        self.disturbances += 1;
        self.since = now;
    }

    pub(super) fn active(&self) -> &[usize] {
        &self.active
    }

    pub(super) const fn changed_at(&self) -> Instant {
        self.changed_at
    }

    /// Since when the cluster has been calm; `None` during a disturbance. Tolerated pauses do not count.
    pub(super) fn since(&self) -> Option<Instant> {
        (self.disturbances == 0).then_some(self.since)
    }

    /// When the last disturbance or tolerated pause ended.
    pub(super) fn last_disturbance(&self) -> Instant {
        self.since.max(self.pause_ended.unwrap_or(Instant::ZERO))
    }

    /// Whether a disturbance or a tolerated pause is in progress.
    pub(super) const fn is_disturbed(&self) -> bool {
        self.disturbances > 0 || self.pause.is_some()
    }
}

/// Whether the fault excuses false failure detection. A permanent crash excuses nothing about other servers.
fn disturbs(fault: &Fault) -> bool {
    match &fault.kind {
        FaultKind::Loss(packets) | FaultKind::Corrupt(packets) => packets.per_mille > LOSS_ENVELOPE,
        FaultKind::Duplicate(_)
        | FaultKind::Reorder(_)
        | FaultKind::Clock { .. }
        | FaultKind::DiskFull { .. }
        | FaultKind::SlowDisk { .. } => false,
        FaultKind::Partition { .. }
        | FaultKind::DatagramsBlocked { .. }
        | FaultKind::Gray { .. }
        | FaultKind::Lag { .. }
        | FaultKind::Throttle { .. }
        | FaultKind::Mtu { .. }
        | FaultKind::Reset { .. }
        | FaultKind::HalfOpen { .. }
        | FaultKind::StreamsStall { .. }
        | FaultKind::SlowReader { .. }
        | FaultKind::Crash { .. }
        | FaultKind::CrashAtStorage { .. }
        | FaultKind::Stop { .. }
        | FaultKind::Restore { .. }
        | FaultKind::DiskLost { .. }
        | FaultKind::Clone { .. }
        | FaultKind::Evict { .. }
        | FaultKind::Pause { .. }
        | FaultKind::SlowCpu { .. }
        | FaultKind::FsyncFails { .. }
        | FaultKind::ReadFails { .. }
        | FaultKind::BitRot { .. }
        | FaultKind::MisdirectedWrite { .. } => fault.for_ms.is_some(),
    }
}
