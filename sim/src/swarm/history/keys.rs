//! The rotation of the cluster key: which server had which keys when, and what passed between the servers meanwhile.

use std::ops::RangeInclusive;
use std::time::Duration;

use knot_engine::Instant;

use super::Write;
use crate::harness::at_ms;
use crate::harness::site::KeyStage;
use crate::scenario::{Fault, FaultKind};
use crate::swarm::scenario::Swarm;

/// A server has restarted, or has reopened its sessions, this long after a change of its keys.
const RECONNECTS_WITHIN_MS: u64 = 1_000;
/// A client waits for a response for at most this long.
const REQUEST_LASTS: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct Rotation {
    /// In the order of their beginnings. The stages of one server only rise.
    pub(crate) changes: Vec<KeyChange>,
    pub(crate) probes: Vec<Probe>,
}

/// The operator has given a server other keys.
#[derive(Debug)]
pub(crate) struct KeyChange {
    pub(crate) node: usize,
    pub(crate) stage: KeyStage,
    pub(crate) restart: bool,
    pub(crate) began: Instant,
    /// From when no process had the earlier keys.
    pub(crate) ended: Option<Instant>,
}

/// One server has taken a new document, and another has been asked for it.
#[derive(Debug)]
pub(crate) struct Probe {
    pub(crate) author: usize,
    pub(crate) reader: usize,
    /// When the write was sent.
    pub(crate) sent: Instant,
    /// When the read was answered.
    pub(crate) answered: Instant,
    pub(crate) has_arrived: bool,
}

impl Rotation {
    /// The stages that a server may have had in this interval.
    pub(crate) fn stages(&self, node: usize, from: Instant, until: Instant) -> RangeInclusive<KeyStage> {
        let mut lowest = KeyStage::Old;
        let mut highest = KeyStage::Old;
        for change in self.changes.iter().filter(|change| change.node == node) {
            if change.ended.is_some_and(|ended| ended <= from) {
                lowest = change.stage;
            }
            if change.began <= until {
                highest = change.stage;
            }
        }
        lowest..=highest
    }

    /// Whether a request that begins now finds the key of the write's causal token on `node`. A server ignores a token
    /// under any other key.
    pub(crate) fn has_key_of_token(&self, swarm: &Swarm, write: &Write, node: usize, now: Instant) -> bool {
        let of_author = self.stages(write.step.node, write.sent, write.reply.as_ref().map_or(now, |reply| reply.at));
        let may_be_old = *of_author.start() < KeyStage::Promoted;
        let may_be_new = *of_author.end() >= KeyStage::Promoted;

        let soon = swarm.steps.iter().filter(|step| step.node == node && at_ms(step.at_ms) <= now + REQUEST_LASTS);
        let may_lack_old = soon.filter_map(|step| step.action.key_stage()).any(|stage| stage == KeyStage::Removed);
        let may_lack_new = *self.stages(node, now, now).start() == KeyStage::Old;

        let may_reject = (may_be_old && may_lack_old) || (may_be_new && may_lack_new);
        !may_reject
    }

    /// The faults that the changes amount to, for checkers that ask whether a server was disturbed.
    pub(crate) fn as_faults(&self, swarm: &Swarm, run_ended: Instant) -> Vec<Fault> {
        let mut faults = Vec::new();
        for change in &self.changes {
            let node = change.node;
            let kind = if change.restart { FaultKind::Stop { node, moves: false } } else { FaultKind::Reset { node } };
            faults.push(fault(change.began, change.ended.unwrap_or(run_ended), kind));

            // The change partitions the server from those that are two stages behind, until they catch up. That holds
            // only one way, because the server may still accept their key.
            for other in swarm.servers().filter(|other| *other != node) {
                let is_behind = |stage: KeyStage| stage < change.stage && !stage.suits(change.stage);
                if !is_behind(*self.stages(other, change.began, change.began).start()) {
                    continue;
                }

                let caught_up = self.changes.iter().find(|later| later.node == other && !is_behind(later.stage));
                let until = caught_up.and_then(|later| later.ended).unwrap_or(run_ended);
                let partition = FaultKind::Partition { left: vec![other], right: vec![node], one_way: true };
                faults.push(fault(change.began, until, partition));
            }
        }
        faults
    }
}

fn fault(from: Instant, until: Instant, kind: FaultKind) -> Fault {
    let at_ms = from.as_micros() / 1_000;
    Fault::new(at_ms, Some((until.as_micros() / 1_000).saturating_sub(at_ms) + RECONNECTS_WITHIN_MS), kind)
}
