//! Combines overlapping disk faults.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Fault, FaultKind};

/// The combined effect of all active faults on one disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DiskCondition {
    pub(crate) full: bool,
    pub(crate) reads_fail: bool,
    /// Extra commit latency.
    pub(crate) slow: Option<Duration>,
}

/// Indices of the active disk faults.
#[derive(Debug, Default)]
pub(crate) struct DiskFaults(BTreeSet<usize>);

impl DiskFaults {
    /// Starts or ends a fault and returns the resulting state of `node`'s disk.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the others leave disks as they are")]
    pub(crate) fn set_active(&mut self, index: usize, on: bool, faults: &[Fault], node: usize) -> DiskCondition {
        if on {
            self.0.insert(index);
        } else {
            self.0.remove(&index);
        }

        let mut condition = DiskCondition::default();
        for fault in self.0.iter().filter_map(|index| faults.get(*index)) {
            match fault.kind {
                FaultKind::DiskFull { node: affected } if affected == node => condition.full = true,
                FaultKind::ReadFails { node: affected } if affected == node => condition.reads_fail = true,
                FaultKind::SlowDisk { node: affected, commit_ms } if affected == node => {
                    condition.slow = condition.slow.max(Some(Duration::from_millis(commit_ms)));
                }
                _ => {}
            }
        }
        condition
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_is_full_until_the_last_fault_ends() {
        let faults =
            [FaultKind::DiskFull { node: 1 }, FaultKind::DiskFull { node: 1 }, FaultKind::ReadFails { node: 0 }];
        let faults = faults.map(|kind| Fault::new(0, Some(1), kind));
        let mut disk_faults = DiskFaults::default();
        let mut change = |index, on| disk_faults.set_active(index, on, &faults, 1);
        assert!(change(0, true).full && change(1, true).full && change(1, false).full);
        assert!(!change(2, true).reads_fail, "the fault is on another server");
        assert_eq!(change(0, false), DiskCondition::default());
    }
}
