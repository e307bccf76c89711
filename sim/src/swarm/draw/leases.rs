//! The workload of *leases*: documents that expire unless a client renews them.
//!
//! | Use | Clients | Verb |
//! |---|---|---|
//! | registration | renew it a few times, and let it expire | `Renew`: a PUT with a time to live |
//! | lasting lease | keep it alive beyond the run | `Extend`: a merge patch with a time to live |
//! | rate limit | count in it, across its expiries | `Count`: an increment that starts an expired lease again |
//!
//! A *machine* is a server or a leaf. A lease's *home* is the machine that renews it.

use std::ops::Range;

use super::requests::{Requests, global};
use crate::scenario::Target;
use crate::swarm::scenario::{BUSY_LEASE, LEASES, LONG_TTL_S, SET_UP_MS, Step, Verb};

/// The mean time between two new leases.
const LEASE_EVERY_MS: u64 = 2_500;
/// The mean time between two random requests for a lasting lease or a rate limit.
const REQUEST_EVERY_MS: u64 = 400;
const READ_EVERY_MS: usize = 700;
const EXTEND_EVERY_MS: usize = 600;
/// Other requests for a lasting lease begin this long after its creation.
const REQUESTS_AFTER_MS: u64 = 500;
/// The first patch of a registration follows its creation within this time.
const FIRST_PATCH_WITHIN_MS: u64 = 20;
/// Reads continue for this long after the latest possible deadline.
const EXPIRY_MARGIN_MS: u64 = 2_000;
/// At this rate, a leaf usually has an edit in flight when a server deletes the lease.
const BUSY_EDIT_EVERY_MS: usize = 50;
const BUSY_PER_MILLE: u64 = 500;
/// A server usually deletes a lease this long after its deadline.
const DELETED_AFTER_MS: Range<u64> = 170..290;
const RENEWALS_MAX: u64 = 7;
const PATCHED_RENEWALS_MAX: u64 = 2;
/// The share of registrations whose renewals go to random machines instead of their home.
const ROAMING_PER_MILLE: u64 = 400;

/// Adds leases throughout the run. Each has a key of its own, so a reader cannot mistake the expiry of a previous lease
/// for an early one.
pub(super) fn add_leases(requests: &mut Requests<'_>) {
    for (key, begins_ms) in requests.times(LEASE_EVERY_MS).into_iter().enumerate() {
        let lease = Lease { target: global(LEASES, key), begins_ms, ttl_s: requests.draw.between(2, 5) };
        match requests.draw.index(8) {
            0 => lease.add_rate_limit(requests),
            1 => {
                let home = requests.machine(&lease.target);
                lease.add_lasting(requests, home);
            }
            2 | 3 => lease.add_patched_registration(requests),
            _ => lease.add_registration(requests),
        }
    }

    let leaf = requests.swarm.machines().find(|node| requests.swarm.is_leaf(*node));
    if let Some(leaf) = leaf
        && requests.draw.chance(BUSY_PER_MILLE)
    {
        let target = Target { key: BUSY_LEASE.to_owned(), ..global(LEASES, 0) };
        Lease { target, begins_ms: SET_UP_MS, ttl_s: 2 }.add_busy(requests, leaf);
    }
}

/// Adds a few leases that run when one of these periods begins, and whose renewals or patches meet their
/// deadlines.
pub(super) fn add_brief(requests: &mut Requests<'_>, periods_ms: &[Range<u64>]) {
    for key in 0..requests.draw.index(6) + 2 {
        let ttl_s = requests.draw.between(1, 4);
        let period_ms = requests.draw.pick(periods_ms).start;
        let begins_ms = period_ms - requests.draw.between(0, 1_000 * ttl_s);
        let lease = Lease { target: global(LEASES, key), begins_ms: begins_ms.max(SET_UP_MS), ttl_s };
        if requests.draw.chance(600) {
            lease.add_close_renewals(requests);
        } else {
            lease.add_last_patches(requests, period_ms);
        }
    }
}

/// Adds a lease that the machine `home` renews throughout the run.
pub(super) fn add_lasting(requests: &mut Requests<'_>, home: usize) {
    let target = Target { key: format!("of-{home}"), ..global(LEASES, 0) };
    Lease { target, begins_ms: SET_UP_MS, ttl_s: 2 }.add_lasting(requests, home);
}

/// One document with a time to live. Its methods add the requests for different uses of it.
struct Lease {
    target: Target,
    begins_ms: u64,
    ttl_s: u64,
}

impl Lease {
    /// Clients renew the lease a few times, and then let it expire.
    fn add_registration(&self, requests: &mut Requests<'_>) {
        let ends_ms = self.add_renewals(requests, RENEWALS_MAX);
        self.add_reads(requests, ends_ms);
    }

    /// A short registration, which any machine patches right after its creation and once more later.
    fn add_patched_registration(&self, requests: &mut Requests<'_>) {
        let ends_ms = self.add_renewals(requests, PATCHED_RENEWALS_MAX);
        let times = vec![
            self.begins_ms + requests.draw.between(0, FIRST_PATCH_WITHIN_MS),
            requests.draw.between(self.begins_ms, ends_ms),
        ];
        requests.add_mix(&[Verb::Set, Verb::Increment], std::slice::from_ref(&self.target), times);
        self.add_reads(requests, ends_ms);
    }

    /// Renews the lease after 30 to 80 % of its time to live. Returns when the next renewal would have been due.
    fn add_renewals(&self, requests: &mut Requests<'_>, renewals_max: u64) -> u64 {
        let home = requests.machine(&self.target);
        let roams = requests.draw.chance(ROAMING_PER_MILLE);

        let mut at_ms = self.begins_ms;
        for _ in 0..requests.draw.between(1, renewals_max + 1) {
            let node = if roams { requests.machine(&self.target) } else { home };
            requests.add(self.step(at_ms, node, Verb::Renew, self.ttl_s));
            at_ms += self.ttl_s * requests.draw.between(300, 800);
        }
        at_ms
    }

    /// Any machine renews the lease shortly before its deadline, or just when a server is about to delete it.
    fn add_close_renewals(&self, requests: &mut Requests<'_>) {
        let ttl_ms = self.ttl_s * 1_000;
        let mut at_ms = self.begins_ms;
        for _ in 0..requests.draw.between(2, 6) {
            let node = requests.machine(&self.target);
            let verb = *requests.draw.pick(&[Verb::Renew, Verb::Extend]);
            requests.add(self.step(at_ms, node, verb, self.ttl_s));
            let target = std::slice::from_ref(&self.target);
            requests.add_mix(&[Verb::Read, Verb::Read, Verb::Set], target, vec![at_ms + ttl_ms / 2]);
            requests.add_mix(&[Verb::Read], target, vec![at_ms + ttl_ms * 9 / 10]);
            requests.add(Step::new(at_ms + ttl_ms * 4 / 5, node, Verb::Read).on(&self.target));

            at_ms += if requests.draw.chance(500) {
                ttl_ms + requests.draw.between(DELETED_AFTER_MS.start, DELETED_AFTER_MS.end)
            } else {
                requests.draw.between(ttl_ms / 4, ttl_ms)
            };
        }
    }

    /// Patches without a renewal, soon after `from_ms`. They must not keep the lease alive.
    fn add_last_patches(&self, requests: &mut Requests<'_>, from_ms: u64) {
        let server = requests.server();
        requests.add(self.step(self.begins_ms, server, Verb::Renew, self.ttl_s));
        let times = (0..2).map(|_| from_ms + requests.draw.between(0, REQUESTS_AFTER_MS)).collect();
        requests.add_mix(&[Verb::Set], std::slice::from_ref(&self.target), times);
    }

    /// Reads the lease regularly, until it must have expired.
    fn add_reads(&self, requests: &mut Requests<'_>, renewals_end_ms: u64) {
        let expired_ms = renewals_end_ms + self.ttl_s * 1_000 + EXPIRY_MARGIN_MS;
        let times = (self.begins_ms..expired_ms).step_by(READ_EVERY_MS).collect();
        requests.add_mix(&[Verb::Read], std::slice::from_ref(&self.target), times);
    }

    /// One machine keeps the lease alive beyond the run, while all others edit it.
    fn add_lasting(&self, requests: &mut Requests<'_>, home: usize) {
        let ends_ms = requests.swarm.scenario.quiet_at_ms;
        for at_ms in (self.begins_ms..ends_ms).step_by(EXTEND_EVERY_MS) {
            requests.add(self.step(at_ms, home, Verb::Extend, self.ttl_s));
        }
        requests.add(self.step(ends_ms, home, Verb::Extend, LONG_TTL_S));

        let times = requests.times_in(self.begins_ms + REQUESTS_AFTER_MS..ends_ms, REQUEST_EVERY_MS);
        // Half of the requests are reads. `Title` overwrites one field that all clients share.
        let verbs = [Verb::Set, Verb::Increment, Verb::Title, Verb::Read, Verb::Read, Verb::Read];
        requests.add_mix(&verbs, std::slice::from_ref(&self.target), times);
    }

    /// Nobody renews the lease, but a leaf keeps editing it beyond its deadline.
    fn add_busy(&self, requests: &mut Requests<'_>, leaf: usize) {
        let server = requests.server();
        requests.add(self.step(self.begins_ms, server, Verb::Renew, self.ttl_s));

        let deadline_ms = self.begins_ms + self.ttl_s * 1_000;
        let ends_ms = deadline_ms + EXPIRY_MARGIN_MS + REQUESTS_AFTER_MS;
        for at_ms in (deadline_ms..ends_ms).step_by(BUSY_EDIT_EVERY_MS) {
            requests.add(Step::new(at_ms, leaf, Verb::Set).on(&self.target));
        }
        requests.add(Step::new(ends_ms, server, Verb::Read).on(&self.target));
    }

    /// Clients count in the lease for three times its time to live, so that it expires and starts again.
    fn add_rate_limit(&self, requests: &mut Requests<'_>) {
        for at_ms in requests.times_in(self.begins_ms..self.begins_ms + 3_000 * self.ttl_s, REQUEST_EVERY_MS) {
            let node = requests.machine(&self.target);
            requests.add(self.step(at_ms, node, Verb::Count, self.ttl_s));
        }
    }

    fn step(&self, at_ms: u64, node: usize, verb: Verb, ttl_s: u64) -> Step {
        Step { ttl_s: Some(ttl_s), ..Step::new(at_ms, node, verb).on(&self.target) }
    }
}
