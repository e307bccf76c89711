//! Finds the members that are slow to forward pushes.
//!
//! A *relay* is a push that its receiver, the *head*, must forward to a *span*: a range of node ids.
//!
//! A member can be alive and still forward nothing, for example behind a stream that has stalled. So the sender asks for
//! an acknowledgement of some relays, the *probes*. A head that misses one is replaced. In a full mesh, a head
//! acknowledges a probe only once a member of its span has done so, since the head may be partitioned from its own zone.
//!
//! The latest probe of a head gives its state:
//!
//! | Acknowledged | Up to the probe's `until` | Afterwards |
//! |---|---|---|
//! | no | the sender waits | the head has failed, and the sender avoids it for `AVOIDED_FOR` |
//! | yes | the sender trusts the head | the next relay is a probe |
//!
//! The last relays of a burst have no next one. In a full mesh, an empty relay follows them as the *closing probe*.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::identity::NodeId;
use crate::time::Instant;

/// The time for an acknowledgement is this, plus a multiple of the round trip.
const ACK_WAIT_MIN: Duration = Duration::from_secs(1);
const ACK_WAIT_ROUND_TRIPS: u32 = 3;
/// The pause between an acknowledgement and the next probe.
const TRUSTED_FOR: Duration = Duration::from_millis(500);
/// After that pause, the closing probe waits this long for a relay that makes it needless.
const NEXT_RELAY_AWAITED_FOR: Duration = Duration::from_millis(250);
/// How long a missed acknowledgement counts. It is long, because each new try of the head may delay its whole span.
const AVOIDED_FOR: Duration = Duration::from_secs(300);
/// Beyond this many heads, the probe with the earliest `until` is forgotten.
const HEADS_MAX: usize = 1_024;

/// The latest probe of each head.
#[derive(Debug, Default)]
pub(super) struct Heads(BTreeMap<NodeId, ProbedRelay>);

/// A relay for which the sender has asked an acknowledgement.
#[derive(Clone, Copy, Debug)]
struct ProbedRelay {
    /// The number of the relay. `None` once the head has acknowledged it in time.
    awaited: Option<u64>,
    /// The deadline of that acknowledgement, and afterwards the time for the next probe.
    until: Instant,
}

impl Heads {
    /// Call for each relay. Returns whether it must ask for an acknowledgement.
    pub(super) fn probe(
        &mut self,
        head: NodeId,
        seq: u64,
        round_trip: impl FnOnce() -> Option<Duration>,
        now: Instant,
    ) -> bool {
        if self.0.get(&head).is_some_and(|probe| now <= probe.until) {
            return false;
        }
        self.await_until(head, seq, now + ACK_WAIT_MIN + round_trip().unwrap_or_default() * ACK_WAIT_ROUND_TRIPS);
        true
    }

    /// No session opened in time for the relay `seq`, which counts as a missed acknowledgement.
    pub(super) fn on_unreachable(&mut self, head: NodeId, seq: u64, now: Instant) {
        self.await_until(head, seq, now);
    }

    /// The head has acknowledged the relay `seq`. Returns whether that counts, which a late acknowledgement does not.
    pub(super) fn on_held(&mut self, head: NodeId, seq: u64, now: Instant) -> bool {
        let Some(probe) = self.0.get_mut(&head) else { return false };
        let is_in_time = probe.awaited == Some(seq) && now <= probe.until;
        if is_in_time {
            *probe = ProbedRelay { awaited: None, until: now + TRUSTED_FOR };
        }
        is_in_time
    }

    /// When the sender must act on the head's unconfirmed relays: the head has then failed, or is due a closing probe.
    pub(super) fn due_at(&self, head: NodeId) -> Option<Instant> {
        let probe = self.0.get(&head)?;
        let wait = if probe.awaited.is_some() { Duration::from_micros(1) } else { NEXT_RELAY_AWAITED_FOR };
        Some(probe.until + wait)
    }

    /// When the member last missed an acknowledgement, if that still counts against it.
    pub(super) fn failed_at(&self, head: NodeId, now: Instant) -> Option<Instant> {
        let probe = self.0.get(&head)?;
        let is_missed = probe.awaited.is_some() && probe.until < now;
        let is_recent = now < probe.until + AVOIDED_FOR;
        (is_missed && is_recent).then_some(probe.until)
    }

    fn await_until(&mut self, head: NodeId, seq: u64, until: Instant) {
        if self.0.len() >= HEADS_MAX && !self.0.contains_key(&head) {
            let earliest = self.0.iter().min_by_key(|(_, probe)| probe.until).map(|(head, _)| *head);
            if let Some(earliest) = earliest {
                self.0.remove(&earliest);
            }
        }
        self.0.insert(head, ProbedRelay { awaited: Some(seq), until });
    }
}
