//! Limits the tunnel data in flight on a session, so that other frames do not queue behind it.
//!
//! Sockets, proxies and routers buffer megabytes, which is seconds on a slow link. The receiver confirms each data
//! frame at once. As in LEDBAT (RFC 6817), the shortest round trip is taken for the path itself and the rest for
//! queueing, and the budget moves towards [`DELAY_TARGET`] of queueing.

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

#[derive(Debug)]
pub(super) struct Budget {
    bytes: usize,
    /// The cost of each unconfirmed frame, and when it was sent.
    frames: VecDeque<(usize, Instant)>,
    in_flight_bytes: usize,
    shortest: Duration,
    smallest_since: Option<Instant>,
}

impl Default for Budget {
    fn default() -> Self {
        Self {
            bytes: BYTES_MIN,
            frames: VecDeque::new(),
            in_flight_bytes: 0,
            shortest: Duration::MAX,
            smallest_since: None,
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
        self.frames.push_back((cost, now));
    }

    /// Returns false if fewer frames are in flight.
    pub(super) fn handle_received(&mut self, frames: u32, now: Instant) -> bool {
        let is_used = self.in_flight_bytes >= self.bytes / 2;
        for _ in 0..frames {
            let Some((cost, sent_at)) = self.frames.pop_front() else { return false };
            self.in_flight_bytes -= cost;
            self.adapt(cost, now - sent_at, is_used, now);
        }
        true
    }

    fn adapt(&mut self, cost: usize, round_trip: Duration, is_used: bool, now: Instant) {
        self.shortest = self.shortest.min(round_trip);
        let delay = round_trip - self.shortest;
        let distance = delay.abs_diff(DELAY_TARGET).min(DELAY_TARGET);
        let step = usize::try_from(cost as u128 * distance.as_micros() / DELAY_TARGET.as_micros()).unwrap_or(cost);
        // Within one round trip, the budget at most doubles or halves.
        if delay > DELAY_TARGET {
            self.bytes = self.bytes.saturating_sub(step / 2).max(BYTES_MIN);
        } else if is_used {
            self.bytes = (self.bytes + step).min(BYTES_MAX);
        }
        let is_stuck = self.bytes == BYTES_MIN && delay > DELAY_TARGET;
        self.smallest_since = is_stuck.then(|| self.smallest_since.unwrap_or(now));
        if self.smallest_since.is_some_and(|since| now - since >= RELEARN_AFTER) {
            (self.shortest, self.smallest_since) = (round_trip, None);
        }
    }
}
