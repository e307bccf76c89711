//! Chooses where a pull fetches from, and paces what it fetches from other zones.
//!
//! A peer is far if it is in another zone.

use std::num::NonZeroU64;
use std::time::Duration;

use crate::documents::Document;
use crate::engine::context::Context;
use crate::identity::{NodeId, Span};
use crate::time::Instant;

/// Round trips that differ by less count as equal, so that equally near peers share the load.
const ROUND_TRIP_STEP: Duration = Duration::from_millis(10);
/// A peer with this many documents more has a bulk to offer, which is worth a short wait for a nearer peer.
const BULK_DOCUMENTS: u64 = 256;
/// At this age of a session, a peer that has sent no list of members has none that this node lacks.
const MEMBERS_KNOWN_AFTER: Duration = Duration::from_secs(1);
/// From this age of a session on, a pull no longer waits for a near peer.
const NEARER_AWAITED_FOR: Duration = Duration::from_secs(4);
/// How many members of this zone a waiting pull dials.
const NEARER_DIALED: usize = 2;
/// Under a cap, a window takes a quarter of a second, so that a push waits no longer behind it.
const WINDOWS_PER_SECOND: u64 = 4;
/// A request for documents is repeated for each window, so smaller windows would waste the link.
const WINDOW_BYTES_MIN: u64 = 64 << 10;

/// Orders peers: those of this zone first, then by round trip.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::engine) struct Distance {
    is_far: bool,
    round_trip_steps: u128,
}

pub(in crate::engine) fn distance(cx: &Context<'_, impl Document>, peer: NodeId) -> Distance {
    let round_trip = cx.membership.member(&peer).and_then(|member| member.rtt).unwrap_or(Duration::MAX);
    Distance { is_far: is_far(cx, peer), round_trip_steps: round_trip.as_millis() / ROUND_TRIP_STEP.as_millis() }
}

/// Whether the peer is in another zone. That is assumed of a peer whose record has not arrived.
pub(super) fn is_far(cx: &Context<'_, impl Document>, peer: NodeId) -> bool {
    cx.membership.record(&peer).is_none_or(|record| record.zone != cx.config.zone)
}

/// The numbers of global documents that the local node and its peers have.
pub(super) struct Offers {
    pub(super) ours: u64,
    pub(super) far: u64,
    /// The most that a peer in this zone has reported.
    pub(super) near: Option<u64>,
}

/// Where to fetch what a peer of another zone offers.
pub(super) enum FetchSource {
    /// Pull from that peer now.
    Far,
    /// Wait for a member of this zone, and dial these meanwhile.
    Near { dial: Vec<NodeId> },
}

/// Decides whether a pull from another zone should wait. `age` is that of its session, and `knows_members` tells
/// whether its peer has listed the members.
pub(super) fn choose_source(
    cx: &Context<'_, impl Document>,
    offers: &Offers,
    age: Duration,
    knows_members: bool,
) -> FetchSource {
    let is_bulk = |theirs: u64| theirs > offers.ours.saturating_add(BULK_DOCUMENTS);
    if !is_bulk(offers.far) || age >= NEARER_AWAITED_FOR {
        return FetchSource::Far;
    }

    if let Some(near) = offers.near {
        return if is_bulk(near) { FetchSource::Near { dial: Vec::new() } } else { FetchSource::Far };
    }

    // No member of this zone has reported. Early in the session, this node may not even know them.
    let members = cx.membership.live_in_span(&Span { from: cx.node, to: cx.node }, &cx.config.zone);
    let dial: Vec<NodeId> = members.take(NEARER_DIALED).collect();
    let is_alone = dial.is_empty() && (knows_members || age >= MEMBERS_KNOWN_AFTER);
    if is_alone { FetchSource::Far } else { FetchSource::Near { dial } }
}

/// The cap on what repairs fetch from other zones. A request is paid for when it is sent, as a full window.
#[derive(Debug)]
pub(super) struct Budget {
    bytes_per_second: NonZeroU64,
    window_bytes: u64,
    /// All requests so far are paid for at this time.
    free_at: Instant,
}

impl Budget {
    pub(super) fn new(bytes_per_second: NonZeroU64, window_bytes_max: usize) -> Self {
        let window_bytes = (bytes_per_second.get() / WINDOWS_PER_SECOND).max(WINDOW_BYTES_MIN);
        Self { bytes_per_second, window_bytes: window_bytes.min(window_bytes_max as u64), free_at: Instant::ZERO }
    }

    pub(super) fn window_bytes(&self) -> u32 {
        self.window_bytes.try_into().unwrap_or(u32::MAX)
    }

    pub(super) const fn free_at(&self) -> Instant {
        self.free_at
    }

    pub(super) fn on_request(&mut self, now: Instant) {
        self.free_at = self.free_at.max(now) + Duration::from_micros(self.micros(self.window_bytes));
    }

    /// Corrects the payment by the window's real size.
    pub(super) fn on_window(&mut self, bytes: usize) {
        let paid = self.free_at.as_micros() + self.micros(bytes as u64);
        self.free_at = Instant::from_micros(paid.saturating_sub(self.micros(self.window_bytes)));
    }

    /// The time that this many bytes take at the capped rate.
    fn micros(&self, bytes: u64) -> u64 {
        bytes * 1_000_000 / self.bytes_per_second
    }
}
