//! With a short retention: purged documents stay deleted, and trimmed ones equal their full history.

use std::collections::BTreeMap;

use knot_engine::{Etag, Instant};

use crate::checker::convergence::Seen;
use crate::checker::{Invariant, Referee};
use crate::harness::Archive;
use crate::models::ledger::{Outcome, Write};
use crate::scenario::{Action, Scenario, Target};
use crate::swarm::history::History;
use crate::swarm::history::operations::{Observation, parse_document};

/// If one server took all writes of a document and the last was a delete, the document does not exist at the end.
pub(super) fn check_deleted(history: &History, referee: &mut Referee, end: Instant) {
    for (target, replicas) in &history.operations.seen {
        if ends_with_delete(history, referee, target)
            && let Some((node, _)) = replicas.iter().find(|(_, seen)| seen.value.is_some())
        {
            referee.at(end).report(Invariant::DeletedStaysDeleted, *node, || format!("{} is back", target.id()));
        }
    }
}

/// Whether the document's last write is an acknowledged delete that has seen all other writes, and that no fault has
/// lost.
fn ends_with_delete(history: &History, referee: &Referee, target: &Target) -> bool {
    let mut writes: Vec<&Write> =
        referee.facts.ledger.writes_to(target).filter(|write| write.may_show_in(target)).collect();
    writes.sort_by_key(|write| write.asked);
    let Some(last) = writes.pop() else { return false };
    if last.operation.action != Action::Delete || !matches!(last.outcome, Outcome::Acknowledged { .. }) {
        return false;
    }

    let node = last.operation.node;
    let has_seen_all = writes.iter().all(|write| {
        write.operation.node == node && matches!(write.outcome, Outcome::Acknowledged { at, .. } if at < last.asked)
    });
    let first_asked = writes.first().map_or(last.asked, |write| write.asked);
    has_seen_all && !history.has_lost_disk_since(node, first_asked)
}

/// A document as a server returned it.
struct Served<'a> {
    node: usize,
    target: &'a Target,
    at: Instant,
    seen: Seen,
    /// The read has asked for the conflicts, so that `seen` has them.
    has_conflicts: bool,
}

/// Every read and every final state equals the result of all changes.
pub(super) fn check_full_histories(scenario: &Scenario, history: &History, referee: &mut Referee, end: Instant) {
    let Some(archive) = &history.archive else { return };
    let reads = all_reads(scenario, history, end);

    let mut checked = BTreeMap::new();
    for read in &reads {
        let Some(etag) = read.seen.etag else { continue };
        let is_repeat = checked.insert(etag, &read.seen) == Some(&read.seen);
        if !is_repeat && let Err(why) = compare(archive, read, etag) {
            referee.at(read.at).report(Invariant::ReplayEqual, read.node, || why);
        }
    }
}

fn all_reads<'a>(scenario: &'a Scenario, history: &'a History, end: Instant) -> Vec<Served<'a>> {
    let mut reads = Vec::new();
    for Observation { node, target, at, seen, .. } in &history.operations.observations {
        reads.push(Served { node: *node, target, at: *at, seen: seen.clone(), has_conflicts: true });
    }

    for (index, exchange) in &history.operations.exchanges {
        let operation = &scenario.operations[*index];
        if operation.action == Action::Read
            && let Some((at, answer)) = &exchange.reply
            && let Ok(seen) = parse_document(answer.clone())
        {
            reads.push(Served { node: operation.node, target: &operation.target, at: *at, seen, has_conflicts: false });
        }
    }

    for (target, replicas) in &history.operations.seen {
        for (node, seen) in replicas {
            reads.push(Served { node: *node, target, at: end, seen: seen.clone(), has_conflicts: false });
        }
    }
    reads
}

fn compare(archive: &Archive, read: &Served<'_>, etag: Etag) -> Result<(), String> {
    let id = read.target.id();
    let Seen { value, conflicts, .. } = &read.seen;
    let full = archive.rebuild(&id, etag)?;

    let has_other_conflicts = read.has_conflicts && value.is_some() && *conflicts != full.conflicts;
    if *value != full.value || has_other_conflicts {
        return Err(format!("{id} is {value:?} with {conflicts:?} at {etag}, but its full history gives {full:?}"));
    }
    Ok(())
}
