//! Notices streams that the path ends again and again at about the same age. A network check is too short to see that.
//!
//! A *cut* is the end of a stream that this server did not close. For example, a proxy that limits connections to a
//! minute cuts every stream at an age of 60 s.

use std::collections::BTreeMap;
use std::time::Duration;

use knot_engine::{Boot, Instant, NodeId};

/// Two servers that dial each other at once close one of the streams within this time.
const AGE_MIN: Duration = Duration::from_secs(2);
/// Rarer cuts do no harm, and are forgotten sooner.
const AGE_MAX: Duration = Duration::from_secs(600);

/// The latest stream of each peer that this server did not close itself.
#[derive(Default)]
pub(super) struct Cuts(BTreeMap<NodeId, LastCut>);

struct LastCut {
    boot: Boot,
    at: Instant,
    age: Duration,
    /// The stream before it was cut too, in the same run of the peer, and had lasted less than twice as long.
    is_repeated: bool,
}

impl Cuts {
    /// Records that a stream has ended at this `age`. `boot` tells a cut from a restart of the peer.
    pub(super) fn handle_end(&mut self, peer: NodeId, boot: Boot, age: Duration, now: Instant) {
        self.0.retain(|_, last| last.is_recent(now));
        if (AGE_MIN..AGE_MAX).contains(&age) {
            let is_repeated = self.0.get(&peer).is_some_and(|last| last.boot == boot && 2 * age > last.age);
            self.0.insert(peer, LastCut { boot, at: now, age, is_repeated });
        }
    }

    /// The peers whose last two streams were cut, with the age of the second.
    pub(super) fn repeated(&self, now: Instant) -> BTreeMap<NodeId, Duration> {
        let current = self.0.iter().filter(|(_, last)| last.is_repeated && last.is_recent(now));
        current.map(|(peer, last)| (*peer, last.age)).collect()
    }
}

impl LastCut {
    /// Whether the next cut could still come. The pattern has ended once twice the age has passed without one.
    fn is_recent(&self, now: Instant) -> bool {
        now.since(self.at) < 2 * self.age + AGE_MIN
    }
}
