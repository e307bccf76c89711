//! Finds the members that are slow to forward pushes.
//!
//! A `Relay` frame is a push that its receiver must forward to a range of node ids.
//!
//! A member can be alive and still forward nothing, for example behind a session that has stalled. So the sender asks
//! for an acknowledgement of some relays. A forwarder that misses one is replaced. In a full mesh, a forwarder
//! acknowledges only once a member of its span has done so, since the forwarder may be partitioned from its own zone.
//!
//! The latest such request to a forwarder gives its state:
//!
//! | Acknowledged | Up to the request's `until` | Afterwards |
//! |---|---|---|
//! | no | the sender waits | the forwarder has failed, and the sender avoids it for `AVOIDED_FOR` |
//! | yes | the sender trusts the forwarder | the next relay asks again |
//!
//! The last relays of a burst have no next one. In a full mesh, an empty relay follows them, and asks for the
//! acknowledgement.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::identity::NodeId;
use crate::time::Instant;

/// The time for an acknowledgement is this, plus a multiple of the round trip.
const ACK_WAIT_MIN: Duration = Duration::from_secs(1);
const ACK_WAIT_ROUND_TRIPS: u32 = 3;
/// The pause between an acknowledgement and the next request for one.
const TRUSTED_FOR: Duration = Duration::from_millis(500);
/// After that pause, the empty relay waits this long for a relay that makes it needless.
const NEXT_RELAY_AWAITED_FOR: Duration = Duration::from_millis(250);
/// How long a missed acknowledgement counts. It is long, because each new try of the forwarder may delay its whole
/// span.
const AVOIDED_FOR: Duration = Duration::from_secs(300);
/// Beyond this many forwarders, the request with the earliest `until` is forgotten.
const FORWARDERS_MAX: usize = 1_024;

/// The latest request for an acknowledgement to each forwarder.
#[derive(Debug, Default)]
pub(super) struct Forwarders(BTreeMap<NodeId, AckRequest>);

/// A relay for which the sender has asked an acknowledgement.
#[derive(Clone, Copy, Debug)]
struct AckRequest {
    /// The number of the relay. `None` once the forwarder has acknowledged it in time.
    awaited: Option<u64>,
    /// The deadline of that acknowledgement, and afterwards the time for the next request.
    until: Instant,
}

impl Forwarders {
    /// Call for each relay. Returns whether it must ask for an acknowledgement.
    pub(super) fn request_ack(
        &mut self,
        forwarder: NodeId,
        seq: u64,
        round_trip: impl FnOnce() -> Option<Duration>,
        now: Instant,
    ) -> bool {
        if self.0.get(&forwarder).is_some_and(|request| now <= request.until) {
            return false;
        }
        self.await_until(forwarder, seq, now + ACK_WAIT_MIN + round_trip().unwrap_or_default() * ACK_WAIT_ROUND_TRIPS);
        true
    }

    /// No session opened in time for the relay `seq`, which counts as a missed acknowledgement.
    pub(super) fn on_unreachable(&mut self, forwarder: NodeId, seq: u64, now: Instant) {
        self.await_until(forwarder, seq, now);
    }

    /// The forwarder has acknowledged the relay `seq`. Returns whether that counts, which a late acknowledgement does
    /// not.
    pub(super) fn on_held(&mut self, forwarder: NodeId, seq: u64, now: Instant) -> bool {
        let Some(request) = self.0.get_mut(&forwarder) else { return false };
        let is_in_time = request.awaited == Some(seq) && now <= request.until;
        if is_in_time {
            *request = AckRequest { awaited: None, until: now + TRUSTED_FOR };
        }
        is_in_time
    }

    /// When the sender must act on the forwarder's unconfirmed relays: the forwarder has then failed, or is due an
    /// empty relay.
    pub(super) fn due_at(&self, forwarder: NodeId) -> Option<Instant> {
        let request = self.0.get(&forwarder)?;
        let wait = if request.awaited.is_some() { Duration::from_micros(1) } else { NEXT_RELAY_AWAITED_FOR };
        Some(request.until + wait)
    }

    /// When the member last missed an acknowledgement, if that still counts against it.
    pub(super) fn failed_at(&self, forwarder: NodeId, now: Instant) -> Option<Instant> {
        let request = self.0.get(&forwarder)?;
        let is_missed = request.awaited.is_some() && request.until < now;
        let is_recent = now < request.until + AVOIDED_FOR;
        (is_missed && is_recent).then_some(request.until)
    }

    fn await_until(&mut self, forwarder: NodeId, seq: u64, until: Instant) {
        if self.0.len() >= FORWARDERS_MAX && !self.0.contains_key(&forwarder) {
            let earliest = self.0.iter().min_by_key(|(_, request)| request.until).map(|(forwarder, _)| *forwarder);
            if let Some(earliest) = earliest {
                self.0.remove(&earliest);
            }
        }
        self.0.insert(forwarder, AckRequest { awaited: Some(seq), until });
    }
}
