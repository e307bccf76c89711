//! The link between two zones: it delays frames, limits their rate and counts them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use knot_engine::{Instant, SessionId};

/// As the server's driver reports a frame that is slow to arrive.
const PARTIAL_EVERY: Duration = Duration::from_millis(250);

/// A node, its session, and a frame. Without a frame, only a part of one has arrived.
pub(super) type Arrival = (usize, SessionId, Option<Bytes>);

#[derive(Debug, Default)]
pub struct Link {
    /// One way.
    pub delay: Duration,
    /// Shared by all streams in one direction.
    pub bytes_per_second: Option<u32>,
    /// Frames from the first node to the second are lost, as on a stream that has stalled.
    pub stalled: BTreeSet<(usize, usize)>,
    /// The sender, the receiver, the kind and the length of each frame that has crossed.
    pub carried: Vec<(usize, usize, u8, usize)>,
    free_at: [Instant; 2],
    on_the_way: BTreeMap<(Instant, usize), Arrival>,
}

impl Link {
    pub(super) fn send(
        &mut self,
        (from, is_abroad): (usize, bool),
        to: (usize, SessionId),
        frame: Bytes,
        now: Instant,
    ) {
        if self.stalled.contains(&(from, to.0)) {
            return;
        }
        self.carried.push((from, to.0, frame[0], frame.len()));
        let length = u32::try_from(frame.len()).unwrap();
        let takes = self.bytes_per_second.map_or(Duration::ZERO, |rate| Duration::from_secs(1) * length / rate);
        let begins = now.max(self.free_at[usize::from(is_abroad)]);
        self.free_at[usize::from(is_abroad)] = begins + takes;
        let parts =
            (1..).map(|part| PARTIAL_EVERY * part).take_while(|after| *after < takes).map(|after| (after, None));
        for (after, frame) in parts.chain([(takes, Some(frame))]) {
            self.on_the_way.insert((begins + after + self.delay, self.carried.len()), (to.0, to.1, frame));
        }
    }

    pub(super) fn next_arrival(&self) -> Option<Instant> {
        self.on_the_way.keys().next().map(|(at, _)| *at)
    }

    pub(super) fn take_arrived(&mut self, now: Instant) -> Option<Arrival> {
        self.on_the_way.first_entry().filter(|next| next.key().0 <= now).map(|next| next.remove())
    }

    /// The frames of these kinds, and their bytes.
    pub fn count(&self, kinds: &[u8]) -> (usize, usize) {
        let of_kinds = self.carried.iter().filter(|(_, _, kind, _)| kinds.contains(kind));
        of_kinds.fold((0, 0), |(frames, bytes), (.., length)| (frames + 1, bytes + length))
    }
}
