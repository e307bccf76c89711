//! Sends pushes in groups while this server writes without a pause.
//!
//! Each push costs its receiver a wake-up and an fsync. During a burst of writes the driver therefore holds pushes for up to
//! [`HOLD`], and a peer stores several with one fsync. It never holds a push that a client waits for, or one after a pause.
//!
//! A pause is a time without edits that is longer than the edits before it took, within [`PAUSE_MIN`] and [`HOLD`].
//!
//! For example, if edits were in progress for 3 ms, the next edit follows a pause if it comes more than 3 ms later.

use std::time::Duration;

use bytes::Bytes;
use knot_engine::knob;
use knot_engine::wire::Frame;
use knot_engine::{Instant, SessionId};

/// The longest time that a push is held.
const HOLD: Duration = Duration::from_millis(10);
/// A client on the same network needs less than this to send its next request, but may need longer than a fast fsync.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// Edits without a pause that begin a burst.
const BURST_EDITS: u32 = 8;
/// The count of edits stops here, so that three pauses in a row end even the longest burst.
const COUNTED_EDITS_MAX: u32 = 4 * BURST_EDITS;
/// Bytes of pushes that may be held.
const HELD_BYTES_MAX: usize = 256 << 10;

#[derive(Debug, Default)]
pub(super) struct Pacing {
    /// Recent edits. A pause halves the count, so a single slow request does not end a long burst.
    edits: u32,
    /// Whether the latest edit is part of a burst.
    is_burst: bool,
    /// Since when edits are in progress.
    busy_since: Option<Instant>,
    /// If none is in progress: when that becomes a pause.
    pause_at: Option<Instant>,
    held: Vec<(SessionId, Bytes)>,
    held_bytes: usize,
    due: Option<Instant>,
}

impl Pacing {
    pub(super) fn handle_edit(&mut self, now: Instant) {
        self.busy_since.get_or_insert(now);
        let follows_pause = self.pause_at.take().is_some_and(|at| now > at);
        self.edits = if follows_pause { self.edits / 2 } else { (self.edits + 1).min(COUNTED_EDITS_MAX) };
        self.is_burst = !follows_pause && self.edits >= knob!("burst_edits", BURST_EDITS);
    }

    /// The last edit in progress was answered.
    pub(super) fn handle_idle(&mut self, now: Instant) {
        let busy_for = now.since(self.busy_since.take().unwrap_or(now));
        self.pause_at = Some(now + busy_for.clamp(PAUSE_MIN, HOLD));
    }

    /// Holds a frame if it can wait. Otherwise the caller sends the held frames first, and then this one.
    pub(super) fn hold(&mut self, session: SessionId, frame: &Bytes, now: Instant) -> bool {
        let has_room = self.held_bytes + frame.len() <= HELD_BYTES_MAX;
        let holds = self.is_burst && has_room && Frame::is_push_without_ack(frame);
        if holds {
            self.held.push((session, frame.clone()));
            self.held_bytes += frame.len();
            self.due.get_or_insert(now + HOLD);
        }
        holds
    }

    /// When the held frames have to be sent.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.due
    }

    pub(super) fn take_held(&mut self) -> Vec<(SessionId, Bytes)> {
        self.held_bytes = 0;
        self.due = None;
        std::mem::take(&mut self.held)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pushes_of_a_burst_that_nobody_waits_for_are_held() {
        let push = |ack| Frame::Push { seq: 300, ack, changes: Vec::new() }.encode();
        let (mut pacing, session, now) = (Pacing::default(), SessionId(2), Instant::ZERO);
        for edit in 1..=BURST_EDITS {
            pacing.handle_edit(now);
            pacing.handle_idle(now);
            assert_eq!(pacing.hold(session, &push(false), now), edit == BURST_EDITS);
        }
        assert!(!pacing.hold(session, &push(true), now));
        assert_eq!(pacing.poll_timeout(), Some(now + HOLD));
        assert_eq!(pacing.take_held(), [(session, push(false))]);
        pacing.handle_edit(now + HOLD);
        assert!(!pacing.hold(session, &push(false), now + HOLD));
        assert_eq!(pacing.poll_timeout(), None);
    }
}
