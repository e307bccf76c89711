//! What a server says about its cluster is true: it and a peer that it agreed with have each other's earlier writes.
//! And leaves do not keep a healthy cluster from trimming.

use std::time::Duration;

use super::{LOST_DISK, Promise, Verdicts, at_ms, reads};
use crate::scenario::FaultKind;
use crate::swarm::history::{History, Lookup, SyncClaim, TrimCount};
use crate::swarm::scenario::Swarm;

/// A healthy cluster trims a change within this time, which covers the retention and the rounds of stability.
const TRIMMED_WITHIN: Duration = Duration::from_secs(12);
/// No run keeps this many versions of a document beyond the retention.
const VERSIONS: u64 = 12;

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    for claim in &history.claims {
        check_claim(swarm, history, claim, verdicts);
    }
    if swarm.trims() {
        for count in &history.trimmed {
            check_trimmed(swarm, history, count, verdicts);
        }
    }
}

/// Checks that one side shows each write that the other had acknowledged before they agreed.
fn check_claim(swarm: &Swarm, history: &History, claim: &SyncClaim, verdicts: &mut Verdicts) {
    let SyncClaim { step, agreed, author, lookup } = claim;
    let Ok(state) = &lookup.state else { return };

    for write in history.writes_to(step) {
        if write.step.node != *author || !write.has_changed_before(*agreed) {
            continue;
        }

        // The agreement may have been with an earlier disk of the peer, or with a copy of it.
        let has_lost_disk = history.has_lost_document(&write.step, lookup.node, write.sent..=lookup.answered);
        if !state.shows(write.step.mark) && (has_lost_disk || is_copied(swarm, lookup)) {
            verdicts.excuse(Promise::Status, LOST_DISK);
        } else {
            reads::check_shown(swarm, history, Promise::Status, write, lookup, verdicts);
        }
    }
}

/// Whether the machine of the lookup has had a copy, or has run one.
fn is_copied(swarm: &Swarm, lookup: &Lookup) -> bool {
    let mut clones = swarm.scenario.faults.iter().filter(|fault| matches!(fault.kind, FaultKind::Clone { .. }));
    clones.any(|fault| fault.kind.nodes().contains(&lookup.node) && at_ms(fault.at_ms) <= lookup.answered)
}

/// Checks that the server has trimmed nearly all old changes of the document.
fn check_trimmed(swarm: &Swarm, history: &History, count: &TrimCount, verdicts: &mut Verdicts) {
    let step = &count.step;
    let due = history.writes_to(step).filter(|write| {
        let is_old = write.acknowledged().is_some_and(|reply| reply.changed && reply.at + TRIMMED_WITHIN < count.at);
        is_old && !swarm.is_leaf(write.step.node) && !history.has_author_lost(write)
    });

    if due.count() as u64 <= count.changes + VERSIONS {
        verdicts.hold(Promise::Trimmed);
    } else if were_servers_healthy(swarm, step.at_ms) {
        let what = format!("{} is not trimmed while a leaf is away", step.target().id());
        verdicts.breach(Promise::Trimmed, count.at, step.node, &what);
    } else {
        verdicts.excuse(Promise::Trimmed, "a server had a fault");
    }
}

/// Whether no server has had a fault in the [`TRIMMED_WITHIN`] before `until_ms`.
fn were_servers_healthy(swarm: &Swarm, until_ms: u64) -> bool {
    let from_ms = until_ms.saturating_sub(u64::try_from(TRIMMED_WITHIN.as_millis()).unwrap_or_default());
    let mut begun = swarm.scenario.faults.iter().filter(|fault| fault.at_ms <= until_ms);
    begun.all(|fault| fault.ends_at_ms().is_some_and(|ends_ms| ends_ms < from_ms) || swarm.spares_servers(fault))
}
