//! Draws the workloads, and apart from them the options of each request.

use std::collections::BTreeMap;

use super::super::scenario::{COLLECTIONS, JOBS, LEASES, LEDGERS, LONG_TTL_S, SET_UP_MS, Step, Swarm, Verb, Workload};
use crate::draw::Draw;
use crate::scenario::Target;

/// A causal token is usually that of one of the latest edits.
const RECENT_MARKS: u32 = 4;

/// How often a request has each option, per mille. A seed switches about a third of them off.
struct Rates {
    w: u64,
    key: u64,
    token: u64,
    ttl: u64,
    condition: u64,
    user: u64,
}

struct Requests<'a> {
    swarm: &'a Swarm,
    draw: Draw,
    rates: Rates,
    /// The last mark of each document.
    marks: BTreeMap<Target, u32>,
    steps: Vec<Step>,
}

pub(super) fn workload(swarm: &Swarm) -> Workload {
    let mut draw = Draw::new(swarm.stage.seed, "swarm requests");
    let mut rate = || *draw.pick(&[0, 0, 100, 300, 300, 700]);
    let rates = Rates { w: rate(), key: rate(), token: rate(), ttl: rate(), condition: rate(), user: rate() };
    let (has_jobs, has_leases, has_feeds, indexed) =
        (draw.chance(600), draw.chance(450), draw.chance(500), draw.chance(500));
    let has_ledgers = draw.chance(750) || !(has_jobs || has_leases);
    let mut requests = Requests { swarm, draw, rates, marks: BTreeMap::new(), steps: Vec::new() };
    if has_ledgers {
        requests.add_ledgers();
    }
    if has_jobs {
        requests.add_jobs();
    }
    if has_leases {
        requests.add_leases();
    }
    for (collection, is_used) in COLLECTIONS.into_iter().zip([has_ledgers, has_jobs, has_leases]) {
        if is_used && has_feeds {
            requests.add_feed(collection);
        }
    }
    let mut steps = requests.steps;
    steps.retain(|step| step.at_ms <= swarm.stage.quiet_at_ms);
    steps.sort_by_key(|step| step.at_ms);
    Workload { indexed: indexed && has_ledgers, requests: steps }
}

impl Requests<'_> {
    fn add_ledgers(&mut self) {
        let mut verbs = vec![Verb::Set, Verb::Bulk, Verb::Increment, Verb::Append];
        self.draw.shuffle(&mut verbs);
        verbs.truncate(1 + self.draw.index(verbs.len()));
        verbs.extend(verbs.contains(&Verb::Append).then_some(Verb::Query));
        verbs.extend([Verb::Read].repeat(verbs.len().div_ceil(2)));
        let mut targets: Vec<Target> = (0..=self.draw.index(3)).map(|key| global(LEDGERS, key)).collect();
        // A zone may have only one server, and then nothing can heal its damaged documents.
        let is_damaged = self.swarm.stage.faults.iter().any(|fault| fault.kind.damages().is_some());
        if !is_damaged && self.draw.chance(400) {
            targets.push(Target { zone: Some(self.swarm.stage.nodes[0].zone.clone()), ..global(LEDGERS, 0) });
        }
        self.add_mix(&verbs, &targets, 150);
    }

    fn add_jobs(&mut self) {
        let mut verbs = vec![Verb::Create, Verb::Delete];
        verbs.extend(self.draw.chance(600).then_some(Verb::Set));
        let targets: Vec<Target> = (0..*self.draw.pick(&[2, 8, 24])).map(|key| global(JOBS, key)).collect();
        self.add_mix(&verbs, &targets, 250);
    }

    fn add_mix(&mut self, verbs: &[Verb], targets: &[Target], every_ms: u64) {
        for at_ms in self.times(every_ms) {
            let (verb, target) = (*self.draw.pick(verbs), self.draw.pick(targets));
            let node = self.machine(target);
            self.add(step(at_ms, node, verb, target));
        }
    }

    /// Each lease has a key of its own, so a reader can tell an early expiry from an earlier one.
    fn add_leases(&mut self) {
        for (key, mut at_ms) in self.times(2_500).into_iter().enumerate() {
            let (target, ttl_s) = (global(LEASES, key), self.draw.between(2, 5));
            let (begins_ms, home, roams) = (at_ms, self.machine(&target), self.draw.chance(400));
            for _ in 0..self.draw.between(1, 8) {
                let node = if roams { self.machine(&target) } else { home };
                self.add(Step { ttl_s: Some(ttl_s), ..step(at_ms, node, Verb::Renew, &target) });
                at_ms += ttl_s * self.draw.between(300, 800);
            }
            for at_ms in (begins_ms..at_ms + ttl_s * 1_000 + 2_000).step_by(700) {
                let node = self.machine(&target);
                self.add(step(at_ms, node, Verb::Read, &target));
            }
        }
    }

    /// The reader mostly stays with its machine, because a switch resets the feed.
    fn add_feed(&mut self, collection: &str) {
        let target = global(collection, 0);
        let mut node = self.machine(&target);
        for at_ms in self.times(3_000) {
            if self.draw.chance(100) {
                node = self.machine(&target);
            }
            self.steps.push(step(at_ms, node, Verb::Follow, &target));
        }
    }

    /// Adds a request with its options and its retries.
    fn add(&mut self, mut step: Step) {
        let (verb, target) = (step.action, step.target());
        let last = self.marks.entry(target.clone()).or_default();
        if *last > 0 && self.draw.chance(self.rates.token) {
            let span = if self.draw.chance(800) { RECENT_MARKS.min(*last) } else { *last };
            step.after = Some(*last - u32::try_from(self.draw.between(0, span.into())).unwrap_or_default());
        }
        step.user = self.draw.chance(self.rates.user);
        if !verb.is_write() {
            return self.steps.push(step);
        }
        *last += 1;
        step.mark = *last;
        if self.draw.chance(self.rates.w) {
            step.w = 1 + self.draw.index(2);
        }
        if verb.leaves_mark() && self.draw.chance(self.rates.ttl) {
            step.ttl_s = Some(LONG_TTL_S);
        }
        step.conditional =
            matches!(verb, Verb::Set | Verb::Increment | Verb::Append) && self.draw.chance(self.rates.condition);
        step.keyed = verb.takes_key() && self.draw.chance(self.rates.key);
        let mut attempts = vec![step.clone()];
        for _ in 0..if step.keyed { self.draw.index(3) } else { 0 } {
            let wait_ms = *self.draw.pick(&[20, 300, 3_000, 10_000]);
            let at_ms = step.at_ms + self.draw.between(0, wait_ms);
            attempts.push(Step { at_ms, node: self.machine(&target), ..step.clone() });
        }
        // A key belongs to one user.
        let user = step.user || attempts.iter().any(|attempt| self.swarm.is_leaf(attempt.node));
        self.steps.extend(attempts.into_iter().map(|attempt| Step { user, ..attempt }));
    }

    fn machine(&mut self, target: &Target) -> usize {
        if target.zone.is_some() {
            *self.draw.pick(&self.swarm.holders(target))
        } else {
            self.draw.index(self.swarm.machines().end)
        }
    }

    fn times(&mut self, every_ms: u64) -> Vec<u64> {
        let next = |at_ms: &u64| Some(at_ms + 1 + self.draw.exponential(every_ms));
        std::iter::successors(Some(SET_UP_MS), next).take_while(|at_ms| *at_ms < self.swarm.stage.quiet_at_ms).collect()
    }
}

fn global(collection: &str, key: usize) -> Target {
    Target { zone: None, collection: collection.to_owned(), key: format!("k{key}") }
}

fn step(at_ms: u64, node: usize, action: Verb, target: &Target) -> Step {
    let Target { zone, collection, key } = target.clone();
    Step { at_ms, node, action, zone, collection, key, ..Step::default() }
}
