//! A reference implementation of the rules by which the engine validates a change's metadata, in its module `gate`.
//!
//! The engine decides incrementally as changes arrive. This module applies the same rules to the final set of changes,
//! so any dependence on arrival order shows up as a difference.

use std::collections::{BTreeMap, BTreeSet};

use knot_engine::ChangeHash;
use knot_engine::documents::gate::OPERATION_COUNTER_MAX;
use knot_engine::documents::{CHANGE_DEPS_MAX, CHANGE_OPS_MAX, ChangeHeader, Quarantine};

/// A document's changes without its genesis.
pub type Changes = BTreeMap<ChangeHash, ChangeHeader>;

/// Why the rules quarantine a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Why {
    /// The change breaks a rule, and every replica reports this reason.
    Itself(Quarantine),
    /// An ancestor is quarantined, a rival has its sequence number, or it does not apply. The reported reason depends
    /// on arrival order.
    Others,
}

/// All quarantined changes. `fails` selects changes that have valid metadata but do not apply.
pub fn condemned(changes: &Changes, fails: impl Fn(&ChangeHash) -> bool) -> BTreeMap<ChangeHash, Why> {
    let mut condemned = BTreeMap::new();
    let mut winners: BTreeMap<(&[u8], u64), ChangeHash> = BTreeMap::new();
    for (hash, header) in changes {
        match breaks(changes, header) {
            Some(why) => drop(condemned.insert(*hash, Why::Itself(why))),
            // The lowest hash comes first.
            None => drop(winners.entry((&header.actor.0[..], header.seq)).or_insert(*hash)),
        }
    }

    // Of the changes with one actor and sequence number, only the winner may pass.
    for (hash, header) in changes {
        let first = winners.get(&(&header.actor.0[..], header.seq));
        if !condemned.contains_key(hash) && (first != Some(hash) || fails(hash)) {
            condemned.insert(*hash, Why::Others);
        }
    }

    // Quarantine spreads to all descendants.
    loop {
        let has_condemned_parent = |(hash, header): &(&ChangeHash, &ChangeHeader)| {
            !condemned.contains_key(hash) && header.deps.iter().any(|dep| condemned.contains_key(dep))
        };
        let more: Vec<ChangeHash> = changes.iter().filter(has_condemned_parent).map(|(hash, _)| *hash).collect();
        if more.is_empty() {
            return condemned;
        }
        condemned.extend(more.into_iter().map(|hash| (hash, Why::Others)));
    }
}

/// The rule that a change breaks regardless of concurrent changes.
pub fn breaks(changes: &Changes, header: &ChangeHeader) -> Option<Quarantine> {
    if header.ops > CHANGE_OPS_MAX || header.deps.len() > CHANGE_DEPS_MAX {
        return Some(Quarantine::TooLarge);
    }
    if header.actor.node().is_none() {
        return Some(Quarantine::UnboundActor);
    }

    let deps = || header.deps.iter().filter_map(|dep| changes.get(dep));
    let last = deps().map(last_op).max().unwrap_or(0);
    if header.start_op != last.saturating_add(1) || last_op(header) > OPERATION_COUNTER_MAX {
        return Some(Quarantine::OperationCounter);
    }

    let follows = header.seq == 1 || deps().any(|dep| dep.actor == header.actor && dep.seq + 1 == header.seq);
    let before = ancestors(changes, &header.deps);
    let before = || before.iter().filter_map(|hash| changes.get(hash));
    if !follows || before().any(|other| other.actor == header.actor && other.seq == header.seq) {
        return Some(Quarantine::SequenceGap);
    }

    for actor in &header.refers_to {
        if !before().any(|other| other.actor == *actor) {
            return Some(Quarantine::UnknownActor);
        }
    }
    None
}

/// The changes `of` and all their ancestors, as far as `changes` contains them.
pub fn ancestors(changes: &Changes, of: &[ChangeHash]) -> BTreeSet<ChangeHash> {
    let mut found = BTreeSet::new();
    let mut left = of.to_vec();
    while let Some(hash) = left.pop() {
        if let Some(header) = changes.get(&hash)
            && found.insert(hash)
        {
            left.extend(&header.deps);
        }
    }
    found
}

/// The counter of the last operation of a change. For an empty change, it is the counter of the preceding operation.
pub fn last_op(header: &ChangeHeader) -> u64 {
    (header.start_op - 1).saturating_add(header.ops)
}
