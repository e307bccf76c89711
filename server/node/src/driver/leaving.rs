//! Graceful leave. A retiring server first waits until a peer that stays has all its data, and then marks its data folder,
//! so that an automatic restart does not undo the retirement.

use std::time::Duration;

use knot_engine::Instant;

use super::{Driver, Stop};
use crate::transitions::Retirement;

const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
const DRAIN_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct Leaving {
    /// Whether the server retires, and the deadline of the goodbye.
    goodbye: Option<(bool, Instant)>,
    draining: Option<Drain>,
}

#[derive(Clone, Copy, Debug)]
struct Drain {
    until: Instant,
    next: Instant,
}

impl Leaving {
    pub(super) fn has_begun(&self) -> bool {
        self.goodbye.is_some()
    }

    pub(super) fn next(&self) -> Option<Instant> {
        self.goodbye.map(|(_, at)| at).into_iter().chain(self.draining.map(|drain| drain.next)).min()
    }
}

impl Driver {
    pub(super) fn leave(&mut self, retire: bool) {
        let now = self.now();
        if self.leaving.has_begun() {
            return;
        }
        if retire {
            self.engine.begin_handover(now);
        }
        if retire && self.holds_last_copy(now) {
            let until = self.leaving.draining.map_or(now + DRAIN_TIMEOUT, |drain| drain.until);
            self.leaving.draining = Some(Drain { until, next: now + DRAIN_INTERVAL });
            return;
        }
        // The last member hands nothing over, so its data must stay usable. The driver waits for this one sync, because
        // the mark must be durable before a peer hears the goodbye.
        if retire
            && !self.engine.is_last_member()
            && let Err(error) = self.parts.storage.mark_retired()
        {
            tracing::warn!(%error, "cannot record the retirement: this server joins again if it is restarted");
        }
        self.leaving = Leaving { goodbye: Some((retire, now + LEAVE_TIMEOUT)), draining: None };
        self.engine.leave(retire, now);
    }

    /// Unplaced edits are not replicated, so equal roots do not cover them.
    fn holds_last_copy(&self, now: Instant) -> bool {
        let has_unplaced = !self.engine.is_last_member() && self.engine.history_status(now).unplaced > 0;
        // The other members have left meanwhile.
        let is_left_over = self.leaving.draining.is_some() && self.engine.is_last_member();
        has_unplaced || is_left_over || !self.engine.is_held_elsewhere()
    }

    pub(super) fn advance_leave(&mut self, now: Instant) {
        if let Some(drain) = self.leaving.draining.filter(|drain| drain.next <= now) {
            if drain.until <= now {
                self.leaving.draining = None;
                self.engine.cancel_handover(now);
                self.parts.transitions.set_retirement(Retirement::Refused);
                tracing::error!(
                    "stays in the cluster: no server that stays has all of this server's data; reconnect it, resolve its unplaced edits, and retire one server at a time"
                );
            } else {
                self.leave(true);
            }
        }
        if self.leaving.goodbye.is_some_and(|(_, until)| until <= now) {
            self.has_left();
        }
    }

    pub(super) fn has_left(&mut self) {
        if let Some((retired, _)) = self.leaving.goodbye {
            self.parts.transitions.set_retirement(if retired { Retirement::Done } else { Retirement::Stopped });
            self.stop = Some(if retired { Stop::Retired } else { Stop::Asked });
        }
    }
}
