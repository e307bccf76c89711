//! Lets a fault take effect at a coverage mark.
//!
//! The simulation begins faults only between two ticks, and a machine does much within one. So the part of a fault that
//! concerns the machine's next I/O happens at once, and the rest follows before the next tick.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use knot_engine::Instant;

use super::current;
use super::host::{Host, now};
use super::play::crash_kind;
use super::wires::Wires;
use crate::models::triggers::{Listening, Triggers};
use crate::observation::coverage;
use crate::primitives::shared::Shared;
use crate::scenario::{Fault, FaultKind, Scenario, Tuning};

/// What the listener of a run needs.
pub(super) struct Strikes {
    pub(super) scenario: Arc<Scenario>,
    pub(super) tuning: Tuning,
    pub(super) triggers: Shared<Triggers>,
    pub(super) hosts: Vec<Host>,
    pub(super) wires: Wires,
    /// When the current tick began.
    pub(super) tick_began: Rc<Cell<Instant>>,
}

impl Strikes {
    pub(super) fn listen(self) -> Listening {
        Listening::begin(Box::new(move |mark| self.on_mark(mark)))
    }

    fn on_mark(&self, mark: &'static str) {
        let Some(node) = current::machine() else { return };
        coverage::on_mark(node, mark, self.tick_began.get());

        let fired = self.triggers.lock().handle_mark(node, mark, now());
        for index in fired {
            self.strike(&self.scenario.faults[index]);
        }
    }

    /// Applies an effect that does no harm if the beginning of the fault repeats it.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the rest can wait for the end of the tick")]
    fn strike(&self, fault: &Fault) {
        let options = self.tuning.options(fault);
        match fault.kind {
            // The process runs on until the tick ends, but reaches neither its disk nor its peers.
            FaultKind::Crash { node, power, .. } => {
                self.hosts[node].disk.set_fuse(Some(0));
                self.wires.lock().process_died(node, crash_kind(power));
            }
            // Only tasks that are ready at this instant still run.
            FaultKind::Pause { node } => self.hosts[node].interrupt.notify_waiters(),
            FaultKind::DiskFull { node } if options.room_bytes.is_some() => {
                self.hosts[node].disk.set_room(options.room_bytes)
            }
            FaultKind::MisdirectedWrite { node } if options.reads => self.hosts[node].disk.set_misreads(true),
            FaultKind::DiskFull { node } => self.hosts[node].disk.set_full(true),
            FaultKind::ReadFails { node } => self.hosts[node].disk.set_reads_fail(true),
            FaultKind::FsyncFails { node, .. } => self.hosts[node].disk.set_sync_fails(true),
            FaultKind::Reset { node } => self.wires.lock().reset(node),
            FaultKind::HalfOpen { node } => self.wires.lock().make_half_open(node),
            _ => {}
        }
    }
}
