//! Limits the tunnel data in flight on a session, so that other frames do not queue behind it.
//!
//! Sockets, proxies and routers buffer megabytes, which is seconds on a slow link. The receiver confirms each data
//! frame at once. As in LEDBAT (RFC 6817), the shortest round trip is taken for the path itself and the rest for
//! queueing, and the budget moves towards [`DELAY_TARGET`] of queueing.
//!
//! For example, take a shortest round trip of 30 ms. A frame of 16 KiB that is confirmed after 40 ms has queued for 10
//! ms, half of the target, and raises a busy budget by 8 KiB. After 70 ms or more, it lowers the budget by 8 KiB.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

const DELAY_TARGET: Duration = Duration::from_millis(20);
const BYTES_MIN: usize = 32 << 10;
const BYTES_MAX: usize = 8 << 20;
/// The least that a frame counts for, which bounds the number of frames in flight.
const FRAME_BYTES_MIN: usize = 256;
/// A delay that lasts this long at the smallest budget is not caused by tunnels.
const RELEARN_AFTER: Duration = Duration::from_secs(5);

/// The congestion control that all tunnels of one session share.
#[derive(Debug)]
pub(super) struct Budget {
    /// How much may be in flight.
    bytes: usize,
    /// The unconfirmed frames, oldest first.
    frames: VecDeque<SentFrame>,
    /// The sum of their costs.
    in_flight_bytes: usize,
    /// The shortest round trip, which stands for the path without queueing.
    shortest: Duration,
    /// Since when the delay has been too high although the budget is at its minimum.
    stuck_since: Option<Instant>,
}

#[derive(Debug)]
struct SentFrame {
    /// The bytes that the frame counts for.
    cost: usize,
    sent_at: Instant,
}

impl Default for Budget {
    fn default() -> Self {
        Self {
            bytes: BYTES_MIN,
            frames: VecDeque::new(),
            in_flight_bytes: 0,
            shortest: Duration::MAX,
            stuck_since: None,
        }
    }
}

impl Budget {
    pub(super) fn has_room(&self) -> bool {
        self.in_flight_bytes < self.bytes
    }

    pub(super) fn handle_sent(&mut self, bytes: usize, now: Instant) {
        let cost = bytes.max(FRAME_BYTES_MIN);
        self.in_flight_bytes += cost;
        self.frames.push_back(SentFrame { cost, sent_at: now });
    }

    /// Takes the peer's confirmation of the oldest `frames`. Returns false if fewer are in flight.
    pub(super) fn handle_received(&mut self, frames: u32, now: Instant) -> bool {
        // A mostly idle budget must not grow, since a low delay then says nothing about a larger one.
        let is_used = self.in_flight_bytes >= self.bytes / 2;

        for _ in 0..frames {
            let Some(SentFrame { cost, sent_at }) = self.frames.pop_front() else { return false };
            self.in_flight_bytes -= cost;
            self.adapt(cost, now - sent_at, is_used, now);
        }
        true
    }

    /// Adjusts the budget for one confirmed frame. It grows only if it `is_used`.
    fn adapt(&mut self, cost: usize, round_trip: Duration, is_used: bool, now: Instant) {
        self.shortest = self.shortest.min(round_trip);
        let delay = round_trip - self.shortest;

        // The step is 0 at the target, and grows with the distance from it up to the frame's whole cost.
        let distance = delay.abs_diff(DELAY_TARGET).min(DELAY_TARGET);
        let step = usize::try_from(cost as u128 * distance.as_micros() / DELAY_TARGET.as_micros()).unwrap_or(cost);

        // Within one round trip, the budget at most doubles or halves.
        if delay > DELAY_TARGET {
            self.bytes = self.bytes.saturating_sub(step / 2).max(BYTES_MIN);
        } else if is_used {
            self.bytes = (self.bytes + step).min(BYTES_MAX);
        }

        if self.bytes == BYTES_MIN && delay > DELAY_TARGET {
            self.on_stuck(round_trip, now);
        } else {
            self.stuck_since = None;
        }
    }

    /// Handles a high delay at the smallest budget. If that lasts, `round_trip` is taken for the path's own.
    fn on_stuck(&mut self, round_trip: Duration, now: Instant) {
        let since = *self.stuck_since.get_or_insert(now);
        if now - since >= RELEARN_AFTER {
            self.shortest = round_trip;
            self.stuck_since = None;
        }
    }
}
