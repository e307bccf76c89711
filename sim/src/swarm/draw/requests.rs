//! Collects the requests of the workloads, and draws their options apart from them.
//!
//! A *mark* is the number of an edit. The edit leaves it in its document, so a value shows which edits it holds.
//!
//! The documents called *leases* expire unless a client renews them.

use std::collections::BTreeMap;
use std::ops::Range;

use super::faults::CATCH_UP_MS;
use crate::draw::Draw;
use crate::scenario::Target;
use crate::swarm::scenario::{Credential, LEASES, LONG_TTL_S, SET_UP_MS, Step, Swarm, Verb};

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

/// The steps that the workloads have drawn so far, and the random stream that they share.
pub(super) struct Requests<'a> {
    pub(super) swarm: &'a Swarm,
    pub(super) draw: Draw,
    rates: Rates,
    /// The last mark of each document.
    marks: BTreeMap<Target, u32>,
    last_secret: u32,
    steps: Vec<Step>,
}

impl<'a> Requests<'a> {
    pub(super) fn new(swarm: &'a Swarm) -> Self {
        Self::from_stream(swarm, "swarm requests")
    }

    /// Prepares to add requests to those that the swarm has already, with options from another random stream.
    pub(super) fn after_others(swarm: &'a Swarm, stream: &str) -> Self {
        let mut requests = Self::from_stream(swarm, stream);
        for step in swarm.steps.iter().filter(|step| step.action.is_write()) {
            let last_mark = requests.marks.entry(step.target()).or_default();
            *last_mark = step.mark.max(*last_mark);
        }
        requests
    }

    fn from_stream(swarm: &'a Swarm, stream: &str) -> Self {
        let mut draw = Draw::new(swarm.scenario.seed, stream);
        let mut rate = || *draw.pick(&[0, 0, 100, 300, 300, 700]);
        let rates = Rates { w: rate(), key: rate(), token: rate(), ttl: rate(), condition: rate(), user: rate() };
        Self { swarm, draw, rates, marks: BTreeMap::new(), last_secret: 0, steps: Vec::new() }
    }

    /// Gives most writes an idempotency key, whatever rate the seed has drawn.
    pub(super) const fn with_many_keys(mut self) -> Self {
        self.rates.key = 700;
        self
    }

    pub(super) fn finish(self) -> Vec<Step> {
        self.steps
    }

    /// Whether [`Self::add`] has added a request for this collection.
    pub(super) fn has_used(&self, collection: &str) -> bool {
        self.marks.keys().any(|target| target.collection == collection)
    }

    /// Adds random requests on random machines.
    pub(super) fn add_mix(&mut self, verbs: &[Verb], targets: &[Target], times: Vec<u64>) {
        for at_ms in times {
            let verb = *self.draw.pick(verbs);
            let target = self.draw.pick(targets);
            let node = self.machine(target);
            self.add(Step::new(at_ms, node, verb).on(target));
        }
    }

    /// Adds a request for a document with its options and its retries.
    pub(super) fn add(&mut self, mut step: Step) {
        let target = step.target();
        let last_mark = *self.marks.entry(target.clone()).or_default();
        if last_mark > 0 && self.draw.chance(self.rates.token) {
            step.after = Some(self.earlier_mark(last_mark));
        }
        if self.draw.chance(self.rates.user) {
            step.by = Credential::Token;
        }
        if !step.action.is_write() {
            self.steps.push(step);
            return;
        }

        step.mark = last_mark + 1;
        self.draw_write_options(&mut step);
        self.add_attempts(&step, &target);
        self.marks.insert(target, step.mark);
    }

    /// Draws the mark of the edit whose causal token a request sends.
    fn earlier_mark(&mut self, last_mark: u32) -> u32 {
        let span = if self.draw.chance(800) { RECENT_MARKS.min(last_mark) } else { last_mark };
        last_mark - u32::try_from(self.draw.between(0, span.into())).unwrap_or_default()
    }

    fn draw_write_options(&mut self, step: &mut Step) {
        let verb = step.action;
        if self.draw.chance(self.rates.w) {
            step.w = 1 + self.draw.index(2);
        }
        if verb.leaves_mark() && step.collection != LEASES && self.draw.chance(self.rates.ttl) {
            step.ttl_s.get_or_insert(LONG_TTL_S);
        }
        step.conditional = verb.takes_condition() && self.draw.chance(self.rates.condition);
        step.keyed = verb.takes_key() && self.draw.chance(self.rates.key);
    }

    /// Adds a write. If it has an idempotency key, up to two retries on random machines follow.
    fn add_attempts(&mut self, step: &Step, target: &Target) {
        let retries = if step.keyed { self.draw.index(3) } else { 0 };
        let mut attempts = vec![step.clone()];
        for _ in 0..retries {
            // A proxy can repeat a request while the first attempt still waits for the disk.
            if self.draw.chance(200) {
                attempts.push(step.clone());
            } else {
                let at_ms = self.retry_time(step.at_ms);
                attempts.push(Step { at_ms, node: self.machine(target), ..step.clone() });
            }
        }

        // A key belongs to one user, and a leaf always acts as its owner. The owner of the first leaf therefore sends
        // all attempts, and the leaves of other users get none.
        let swarm = self.swarm;
        let sender = attempts.iter().find_map(|attempt| swarm.owner(attempt.node)).or(swarm.user_of(step));
        attempts.retain(|attempt| swarm.owner(attempt.node).is_none_or(|owner| Some(owner) == sender));

        let by = if sender.is_some() { Credential::Token } else { Credential::Admin };
        let user = sender.unwrap_or_default();
        self.steps.extend(attempts.into_iter().map(|attempt| Step { by, user, ..attempt }));
    }

    /// Draws the time of a retry. Some clients retry as soon as a fault is over, while the servers catch up.
    fn retry_time(&mut self, first_ms: u64) -> u64 {
        let mut begun = self.swarm.scenario.faults.iter().filter(|fault| fault.at_ms <= first_ms);
        match begun.find_map(|fault| fault.ends_at_ms().filter(|ends_ms| first_ms < *ends_ms)) {
            Some(ends_ms) if self.draw.chance(400) => {
                let wait_ms = *self.draw.pick(&[CATCH_UP_MS / 4, CATCH_UP_MS]);
                ends_ms + self.draw.between(0, wait_ms)
            }
            Some(_) | None => {
                let wait_ms = *self.draw.pick(&[20, 300, 3_000, 10_000]);
                first_ms + self.draw.between(0, wait_ms)
            }
        }
    }

    /// Adds a write with the next mark of its document, and draws no options for it.
    pub(super) fn add_marked(&mut self, step: Step) {
        let last_mark = self.marks.entry(step.target()).or_default();
        *last_mark += 1;
        self.steps.push(Step { mark: *last_mark, ..step });
    }

    /// Adds a step without options.
    pub(super) fn add_plain(&mut self, step: Step) {
        self.steps.push(step);
    }

    pub(super) const fn next_secret(&mut self) -> u32 {
        self.last_secret += 1;
        self.last_secret
    }

    /// Draws a machine that holds the document.
    pub(super) fn machine(&mut self, target: &Target) -> usize {
        if target.zone.is_some() {
            *self.draw.pick(&self.swarm.holders(target))
        } else {
            self.draw.index(self.swarm.machines().end)
        }
    }

    /// Draws a server. In a drawn scenario, the servers have the lowest numbers.
    pub(super) fn server(&mut self) -> usize {
        self.draw.index(self.swarm.servers().count())
    }

    /// Random times throughout the run, at this mean interval.
    pub(super) fn times(&mut self, every_ms: u64) -> Vec<u64> {
        self.times_in(SET_UP_MS..self.swarm.scenario.quiet_at_ms, every_ms)
    }

    /// The start of the period, and then random times within it at this mean interval.
    pub(super) fn times_in(&mut self, period_ms: Range<u64>, every_ms: u64) -> Vec<u64> {
        let next = |at_ms: &u64| Some(at_ms + 1 + self.draw.exponential(every_ms));
        std::iter::successors(Some(period_ms.start), next).take_while(|at_ms| *at_ms < period_ms.end).collect()
    }
}

/// The document with this number in a global collection.
pub(super) fn global(collection: &str, key: usize) -> Target {
    Target { zone: None, collection: collection.to_owned(), key: format!("k{key}") }
}
