//! The workload of documents that expire.

use super::requests::{Requests, global};
use crate::scenario::Target;
use crate::swarm::scenario::{LEASES, LONG_TTL_S, SET_UP_MS, Step, Verb};

/// Each lease has a key of its own, so a reader can tell an early expiry from an earlier one.
pub(super) fn add_leases(requests: &mut Requests<'_>) {
    for (key, begins_ms) in requests.times(2_500).into_iter().enumerate() {
        let lease = Lease { target: global(LEASES, key), begins_ms, ttl_s: requests.draw.between(2, 5) };
        match requests.draw.index(8) {
            0 => lease.add_rate_limit(requests),
            1 => {
                let home = requests.machine(&lease.target);
                lease.add_lasting(requests, home);
            }
            style => lease.add_registration(requests, style < 4),
        }
    }
}

/// A lease that this machine renews throughout the run.
pub(super) fn add_lasting(requests: &mut Requests<'_>, home: usize) {
    let target = Target { key: format!("of-{home}"), ..global(LEASES, 0) };
    Lease { target, begins_ms: SET_UP_MS, ttl_s: 2 }.add_lasting(requests, home);
}

struct Lease {
    target: Target,
    begins_ms: u64,
    ttl_s: u64,
}

impl Lease {
    /// It is renewed a few times, and then lapses. Another machine may patch it right after its creation.
    fn add_registration(&self, requests: &mut Requests<'_>, is_patched: bool) {
        let (mut at_ms, home, roams) = (self.begins_ms, requests.machine(&self.target), requests.draw.chance(400));
        for _ in 0..requests.draw.between(1, if is_patched { 3 } else { 8 }) {
            let node = if roams { requests.machine(&self.target) } else { home };
            requests.add(self.step(at_ms, node, Verb::Renew, self.ttl_s));
            at_ms += self.ttl_s * requests.draw.between(300, 800);
        }
        let targets = std::slice::from_ref(&self.target);
        if is_patched {
            let times =
                vec![self.begins_ms + requests.draw.between(0, 20), requests.draw.between(self.begins_ms, at_ms)];
            requests.add_mix(&[Verb::Set, Verb::Increment], targets, times);
        }
        let reads = (self.begins_ms..at_ms + self.ttl_s * 1_000 + 2_000).step_by(700).collect();
        requests.add_mix(&[Verb::Read], targets, reads);
    }

    /// One machine keeps it alive beyond the run, while all others edit it.
    fn add_lasting(&self, requests: &mut Requests<'_>, home: usize) {
        let ends_ms = requests.swarm.stage.quiet_at_ms;
        for at_ms in (self.begins_ms..ends_ms).step_by(600) {
            requests.add(self.step(at_ms, home, Verb::Extend, self.ttl_s));
        }
        requests.add(self.step(ends_ms, home, Verb::Extend, LONG_TTL_S));
        let times = requests.times_in(self.begins_ms + 500..ends_ms, 400);
        let verbs = [Verb::Set, Verb::Increment, Verb::Title, Verb::Read, Verb::Read, Verb::Read];
        requests.add_mix(&verbs, std::slice::from_ref(&self.target), times);
    }

    fn add_rate_limit(&self, requests: &mut Requests<'_>) {
        for at_ms in requests.times_in(self.begins_ms..self.begins_ms + 3_000 * self.ttl_s, 400) {
            let node = requests.machine(&self.target);
            requests.add(self.step(at_ms, node, Verb::Count, self.ttl_s));
        }
    }

    fn step(&self, at_ms: u64, node: usize, verb: Verb, ttl_s: u64) -> Step {
        Step { ttl_s: Some(ttl_s), ..Step::new(at_ms, node, verb).on(&self.target) }
    }
}
