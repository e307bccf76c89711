//! A server that has only a removed cluster key exchanges no data with the others.
//!
//! That a rotation loses nothing, and that the cluster converges at each of its stages, is for the other checkers.

use std::time::Duration;

use knot_engine::Instant;

use super::{Excuse, Promise, Verdicts};
use crate::harness::site::KeyStage;
use crate::swarm::history::History;
use crate::swarm::history::keys::Probe;
use crate::swarm::scenario::{Swarm, Verb};

/// A reload closes the sessions under a removed key within this time.
const CLOSES_WITHIN: Duration = Duration::from_millis(100);

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    for probe in history.rotation.probes.iter().filter(|probe| share_no_key(swarm, history, probe)) {
        let Probe { author, reader, sent, answered, has_arrived } = *probe;
        let what = format!("it has what n{author} wrote at {sent}, although the two share no cluster key");
        verdicts.judge(Promise::RemovedKey, !has_arrived, excuse(swarm), answered, reader, &what);
    }
}

/// Whether the probe's two servers had different keys all along, and no third server had both.
fn share_no_key(swarm: &Swarm, history: &History, probe: &Probe) -> bool {
    let from = Instant::ZERO + probe.sent.since(Instant::ZERO).saturating_sub(CLOSES_WITHIN);
    let stages = |node: usize| history.rotation.stages(node, from, probe.answered);
    let has_one_key = |node: usize| *stages(node).end() == KeyStage::Old || *stages(node).start() == KeyStage::Removed;

    swarm.servers().all(has_one_key) && stages(probe.author) != stages(probe.reader)
}

fn excuse(swarm: &Swarm) -> Excuse {
    let is_carried = swarm.has_clone() || swarm.has_step(|verb| verb == Verb::RestoreServer);
    is_carried.then_some("a copy of a disk or a backup may have carried the write")
}
