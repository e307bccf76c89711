//! Graceful leave. A retiring server first waits until a peer has all its data.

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
        if retire && !self.engine.is_held_elsewhere() {
            let until = self.leaving.draining.map_or(now + DRAIN_TIMEOUT, |drain| drain.until);
            self.leaving.draining = Some(Drain { until, next: now + DRAIN_INTERVAL });
            return;
        }
        self.leaving = Leaving { goodbye: Some((retire, now + LEAVE_TIMEOUT)), draining: None };
        self.engine.leave(retire, now);
    }

    pub(super) fn advance_leave(&mut self, now: Instant) {
        if let Some(drain) = self.leaving.draining.filter(|drain| drain.next <= now) {
            if drain.until <= now {
                self.leaving.draining = None;
                self.parts.transitions.set_retirement(Retirement::Refused);
                tracing::error!(
                    "stays in the cluster: no other server has all of this server's data; reconnect it and retry"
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
