//! Draws the [options](FaultOptions) of disk faults. Only level 2 has the files that they concern.

use super::{Damage, FaultKind, FaultOptions, Scenario, Tuning};
use crate::draw::Draw;

/// From too little for one commit to enough for a few segments.
const ROOM_BYTES: [u64; 5] = [0, 2_000, 20_000, 40_000, 80_000];

impl Tuning {
    /// Gives about half of the scenario's disk faults an option.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the rest have no such options")]
    pub(crate) fn draw_disk_options(&mut self, scenario: &Scenario) {
        let mut draw = Draw::new(scenario.seed, "disk options");
        for fault in &scenario.faults {
            let usual = self.options(fault).clone();
            let options = match fault.kind {
                FaultKind::DiskFull { .. } => FaultOptions { room_bytes: Some(*draw.pick(&ROOM_BYTES)), ..usual },
                FaultKind::BitRot { .. } => {
                    FaultOptions { damage: *draw.pick(&[Damage::Truncated, Damage::Missing]), ..usual }
                }
                FaultKind::MisdirectedWrite { .. } => FaultOptions { reads: true, ..usual },
                _ => continue,
            };
            if draw.chance(500) {
                self.set_options(fault, options);
            }
        }
    }
}
