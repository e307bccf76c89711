//! Graceful leave. A retiring server first waits until a peer that stays has all its data, and then marks its data folder,
//! so that an automatic restart does not undo the retirement.
//!
//! That wait is the *drain*, in which the server [turns its clients away](DrainPhase). A plain stop skips it. Both end
//! with the *goodbye*, in which the engine tells its peers that the server leaves.

use std::time::Duration;

use knot_engine::Instant;

use super::{Resources, Stop};
use crate::handle::ServerEngine;
use crate::transitions::{DrainPhase, Retirement};

const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Load balancers have this long to notice that the server is not ready.
const WRITES_END_AFTER: Duration = Duration::from_secs(5);
const DRAIN_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct Leaving {
    goodbye: Option<Goodbye>,
    draining: Option<Drain>,
}

/// The engine is announcing the leave to its peers.
#[derive(Clone, Copy, Debug)]
struct Goodbye {
    retires: bool,
    /// The server stops then even if the engine has not finished.
    deadline: Instant,
}

/// A retiring server is waiting until a peer has all its data.
#[derive(Clone, Copy, Debug)]
struct Drain {
    began: Instant,
    check_at: Instant,
}

impl Leaving {
    pub(super) fn has_begun(&self) -> bool {
        self.goodbye.is_some()
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let goodbye_at = self.goodbye.map(|goodbye| goodbye.deadline);
        let check_at = self.draining.map(|drain| drain.check_at);
        [goodbye_at, check_at].into_iter().flatten().min()
    }

    pub(super) fn begin(&mut self, retire: bool, engine: &mut ServerEngine, resources: &Resources, now: Instant) {
        if self.has_begun() {
            return;
        }

        if retire {
            engine.begin_handover(now);
            if self.holds_last_copy(engine, now) {
                let began = self.draining.map_or(now, |drain| drain.began);
                self.draining = Some(Drain { began, check_at: now + DRAIN_INTERVAL });
                let takes_writes = now.since(began) < WRITES_END_AFTER;
                let phase = if takes_writes { DrainPhase::Unready } else { DrainPhase::RefusingWrites };
                resources.transitions.set_drain_phase(phase);
                return;
            }
        }

        // The last member hands nothing over, so its data must stay usable. The driver waits for this one sync, because
        // the record of the retirement must be durable before a peer hears the goodbye.
        if retire
            && !engine.is_last_member()
            && let Err(error) = resources.storage.mark_retired()
        {
            tracing::warn!(%error, "cannot record the retirement: this server joins again if it is restarted");
        }

        self.goodbye = Some(Goodbye { retires: retire, deadline: now + LEAVE_TIMEOUT });
        self.draining = None;
        engine.leave(retire, now);
    }

    /// Whether data would be lost if this server retired now.
    fn holds_last_copy(&self, engine: &ServerEngine, now: Instant) -> bool {
        // Pending and unplaced edits are not replicated, so equal roots say nothing about them.
        let has_unplaced = !engine.is_last_member() && engine.history_status(now).unplaced > 0;
        // The other members have left meanwhile.
        let is_left_over = self.draining.is_some() && engine.is_last_member();
        has_unplaced || is_left_over || !engine.is_held_elsewhere()
    }

    /// Returns why to stop, if the goodbye has timed out.
    pub(super) fn handle_timeout(
        &mut self,
        engine: &mut ServerEngine,
        resources: &Resources,
        now: Instant,
    ) -> Option<Stop> {
        if let Some(drain) = self.draining
            && drain.check_at <= now
        {
            if drain.began + DRAIN_TIMEOUT <= now {
                self.draining = None;
                resources.transitions.set_drain_phase(DrainPhase::Serving);
                engine.cancel_handover(now);
                resources.transitions.set_retirement(Retirement::Refused);
                tracing::error!(
                    "stays in the cluster: no server that stays has all of this server's data; reconnect it, resolve its unplaced edits, and retire one server at a time"
                );
            } else {
                self.begin(true, engine, resources, now);
            }
        }

        let goodbye = self.goodbye?;
        if goodbye.deadline <= now { self.finish(resources) } else { None }
    }

    /// Returns why to stop, unless no goodbye has begun.
    pub(super) fn finish(&self, resources: &Resources) -> Option<Stop> {
        let retired = self.goodbye?.retires;
        resources.transitions.set_retirement(if retired { Retirement::Done } else { Retirement::Stopped });
        Some(if retired { Stop::Retired } else { Stop::Asked })
    }
}
