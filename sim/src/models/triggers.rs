//! Delays faults until a machine reaches a coverage mark.
//!
//! A fault with `at_mark` is *armed* at its `at_ms`, and *fires* at the chosen hit. A window of microseconds is then as
//! easy to strike as any other.

use std::collections::{BTreeMap, VecDeque};

use knot_engine::Instant;
use knot_engine::marks::{self, Listener};

#[cfg(feature = "l2")]
use crate::scenario::Fault;
use crate::scenario::{Scenario, Tuning};

/// The triggers of one run, by the index of their fault.
#[derive(Debug, Default)]
pub(crate) struct Triggers {
    triggers: BTreeMap<usize, Trigger>,
    /// The faults that have fired, and that the level has yet to begin.
    due: VecDeque<usize>,
}

#[derive(Debug)]
struct Trigger {
    mark: String,
    /// The machines whose hits count. It is empty for a fault of all links.
    nodes: Vec<usize>,
    /// The hits until it fires, including the last.
    hits_left: u32,
    is_armed: bool,
    fired_at: Option<Instant>,
}

impl Triggers {
    pub(crate) fn new(scenario: &Scenario, tuning: &Tuning) -> Self {
        let mut triggers = BTreeMap::new();
        for (index, fault) in scenario.faults.iter().enumerate() {
            let options = tuning.options(fault);
            let Some(mark) = options.at_mark.clone() else { continue };
            let hits_left = options.hit.unwrap_or(1);
            triggers
                .insert(index, Trigger { mark, nodes: fault.kind.nodes(), hits_left, is_armed: false, fired_at: None });
        }
        Self { triggers, due: VecDeque::new() }
    }

    /// Handles a fault's `at_ms`. Returns whether the fault waits for a mark, so that it must not begin now.
    pub(crate) fn arm(&mut self, index: usize) -> bool {
        let Some(trigger) = self.triggers.get_mut(&index) else { return false };
        trigger.is_armed = true;
        true
    }

    /// Handles the end of a fault. Returns whether the fault has never begun, so that there is nothing to end.
    pub(crate) fn disarm(&mut self, index: usize) -> bool {
        self.triggers.get_mut(&index).is_some_and(|trigger| std::mem::take(&mut trigger.is_armed))
    }

    /// Counts a hit, and returns the faults that it fires.
    pub(crate) fn handle_mark(&mut self, node: usize, mark: &str, now: Instant) -> Vec<usize> {
        let mut fired = Vec::new();
        for (index, trigger) in &mut self.triggers {
            let is_affected = trigger.nodes.is_empty() || trigger.nodes.contains(&node);
            if !trigger.is_armed || !is_affected || trigger.mark != mark {
                continue;
            }

            trigger.hits_left -= 1;
            if trigger.hits_left == 0 {
                trigger.is_armed = false;
                trigger.fired_at = Some(now);
                fired.push(*index);
            }
        }
        self.due.extend(&fired);
        fired
    }

    /// The next fault that has fired, and must begin.
    pub(crate) fn poll_fired(&mut self) -> Option<usize> {
        self.due.pop_front()
    }

    /// Lets no further fault fire.
    #[cfg(any(feature = "l2", feature = "l3"))]
    pub(crate) fn disarm_all(&mut self) {
        for trigger in self.triggers.values_mut() {
            trigger.is_armed = false;
        }
    }

    /// The faults as they have happened: each begins when it has fired, and those that never did are missing.
    #[cfg(feature = "l2")]
    pub(crate) fn as_fired(&self, faults: &[Fault]) -> Vec<Fault> {
        let mut happened = Vec::new();
        for (index, fault) in faults.iter().enumerate() {
            match self.triggers.get(&index).map(|trigger| trigger.fired_at) {
                None => happened.push(fault.clone()),
                Some(None) => {}
                Some(Some(fired_at)) => {
                    let at_ms = fired_at.as_micros() / 1_000;
                    let for_ms = fault.ends_at_ms().map(|ends_ms| ends_ms.saturating_sub(at_ms));
                    happened.push(Fault::new(at_ms, for_ms, fault.kind.clone()));
                }
            }
        }
        happened
    }
}

/// Passes this thread's marks to a listener until it is dropped.
#[derive(Debug)]
pub(crate) struct Listening(());

impl Listening {
    pub(crate) fn begin(listener: Listener) -> Self {
        marks::listen(Some(listener));
        Self(())
    }
}

impl Drop for Listening {
    fn drop(&mut self) {
        marks::listen(None);
    }
}
