//! Reads concurrent legacy changes as release 0.1.0 (commit 4847fd2) did.
//!
//! That release recorded no intent, and guessed it when it read concurrent changes: equal operations counted once, and
//! edits followed elements that looked moved. A document that it has stored must read the same after an upgrade. So
//! while all concurrent changes are legacy ones, reads return the [`LegacyValue`] that those guesses give, instead of
//! the merged tree. The next edit writes that value down, and the merged tree applies again.
//!
//! | Module | Job |
//! |---|---|
//! | this one | decides whether the guesses apply, and loads the changes into the Automerge library |
//! | [`read`] | reads the library's document as JSON |
//! | [`align`] | pairs the elements of two arrays |
//! | [`counters`] | keeps the counters of a moved object |
//! | [`refill`] | writes a value into the library's document |
//! | [`moved`] | guesses moves, and applies concurrent writes to the moved elements |
//! | [`merge`](mod@merge) | makes equal concurrent operations count once, and runs the others |
//!
//! The submodules compute exactly what that release did. Correcting them would change what stored documents read.

mod align;
mod counters;
mod merge;
mod moved;
mod read;
mod refill;

use std::collections::{BTreeMap, BTreeSet};

use automerge::{ActorId, Automerge, Change, ExpandedChange};

pub(crate) use self::merge::LegacyValue;
use crate::documents::Cut;
use crate::documents::automerge::state::{DocumentState, HeldChange, Rules, Source, snapshot};
use crate::documents::automerge::trees::all_lives;
use crate::identity::ChangeHash;

/// Beyond these limits, 4847fd2 did not guess.
const CHANGES_MAX: usize = 8_192;
const OPERATIONS_MAX: u64 = 200_000;

/// Reads concurrent legacy changes as 0.1.0 did, by guessing what their authors meant. Returns `None` if the merged
/// tree applies instead. May panic on hostile changes.
///
/// It steps back through the history three times. Each set contains the next:
///
/// | Set | The changes that | Purpose |
/// |---|---|---|
/// | `shared` | every head has seen | the others are concurrent, and decide whether to guess |
/// | `common` | every change outside `shared` has seen | the guesses compare the others |
/// | `earlier` | every change outside `common` has seen | they collapse into one state; the others are copied onto it |
pub(crate) fn value(source: &Source, state: &DocumentState) -> Option<LegacyValue> {
    let heads = state.history.heads();
    if !may_have_value(source, state) {
        return None;
    }

    // Release 0.1.0 shows the values of a deleted document again if a server that never saw it creates the key. Those
    // values must stay deleted, so the merged tree applies.
    if all_lives(&state.history.head_stamps()).len() != state.roots.lives.len() {
        return None;
    }

    let graph = Graph::new(source.changes());
    let shared = graph.seen_by_all(heads.iter().map(std::slice::from_ref));
    if !needs_guesses(source.changes(), &shared) {
        return None;
    }

    // The guesses compare the changes after `common`, and read the document as each of them saw it.
    let common = graph.seen_by_all_except(&shared);
    if !is_within_limits(source.changes(), &common) {
        return None;
    }

    let earlier = graph.seen_by_all_except(&common);
    let later: Vec<&HeldChange> =
        source.changes().iter().filter(|change| !earlier.contains(&change.header.hash)).collect();
    let (_, start) = source.rebuilt(|header| earlier.contains(&header.hash)).ok()?;
    merge(snapshot::plain_changes(&start, &later)?, &later, &common)
}

/// False if [`value()`] returns at once.
pub(crate) fn may_have_value(source: &Source, state: &DocumentState) -> bool {
    state.history.heads().len() > 1 && source.has_legacy_changes()
}

/// Whether the changes outside `shared` include a legacy edit that does more than increment, and none with a note.
fn needs_guesses(changes: &[HeldChange], shared: &BTreeSet<&ChangeHash>) -> bool {
    let concurrent = || changes.iter().filter(|change| !shared.contains(&change.header.hash));
    concurrent().any(|change| change.rules == Rules::Legacy && !change.only_increments)
        && concurrent().all(|change| change.rules != Rules::Current)
}

/// Whether the changes outside `common` are few enough for 4847fd2 to compare.
fn is_within_limits(changes: &[HeldChange], common: &BTreeSet<&ChangeHash>) -> bool {
    let compared = || changes.iter().filter(|change| !common.contains(&change.header.hash));
    let ops: u64 = compared().map(|change| change.header.ops).sum();
    compared().count() <= CHANGES_MAX && ops <= OPERATIONS_MAX
}

/// Whether a snapshot would hide part of the history that [`value()`] needs.
pub(crate) fn forbids_cut(cut: &Cut, later: &[&HeldChange]) -> bool {
    if !later.iter().any(|change| change.rules == Rules::Legacy) {
        return false;
    }

    let heads: BTreeSet<&ChangeHash> = cut.heads().collect();
    // For each later change, the heads of the cut that it descends from.
    let mut seen: BTreeMap<&ChangeHash, BTreeSet<&ChangeHash>> = BTreeMap::new();
    for HeldChange { header, rules, .. } in later {
        let inherited = header.deps.iter().filter_map(|dep| seen.get(dep)).flatten().copied();
        let known: BTreeSet<_> = inherited.chain(header.deps.iter().filter(|dep| heads.contains(dep))).collect();

        let is_concurrent_with_cut = known.len() < heads.len();
        if is_concurrent_with_cut && *rules != Rules::Current {
            return true;
        }
        seen.insert(&header.hash, known);
    }
    false
}

/// Builds an Automerge document, and runs the guesses on it.
///
/// Automerge needs an unbroken history, so the `later` changes are copied onto the `start` changes.
fn merge(start: Vec<Change>, later: &[&HeldChange], common: &BTreeSet<&ChangeHash>) -> Option<LegacyValue> {
    let last = start.last()?.hash();
    let mut sequences: BTreeMap<ActorId, u64> =
        start.iter().map(|change| (change.actor_id().clone(), change.seq())).collect();
    let mut changes = start;
    let mut common_heads = vec![last];
    // A copy has another hash than its original. These map one to the other, and back.
    let mut copies = BTreeMap::new();
    let mut originals = BTreeMap::new();

    for HeldChange { chunk, header, .. } in later {
        let change = Change::try_from(&chunk[..]).ok()?.decode();
        let mut deps: Vec<_> = header.deps.iter().filter_map(|dep| copies.get(dep)).copied().collect();
        if deps.is_empty() {
            deps.push(last);
        }
        let seq = *sequences.entry(change.actor_id.clone()).and_modify(|seq| *seq += 1).or_insert(1);
        let copy = Change::from(ExpandedChange { seq, deps, hash: None, ..change });

        if common.contains(&header.hash) {
            common_heads.retain(|head| !copy.deps().contains(head));
            common_heads.push(copy.hash());
        }
        copies.insert(header.hash, copy.hash());
        originals.insert(copy.hash(), header.hash.0);
        changes.push(copy);
    }

    let mut doc = Automerge::new();
    doc.apply_changes(changes).ok()?;
    common_heads.sort_unstable();
    merge::merge(&doc, &common_heads, &originals)
}

/// The dependencies of the changes after the snapshot.
struct Graph<'a>(BTreeMap<&'a ChangeHash, &'a [ChangeHash]>);

impl<'a> Graph<'a> {
    fn new(changes: &'a [HeldChange]) -> Self {
        Self(changes.iter().map(|change| (&change.header.hash, &change.header.deps[..])).collect())
    }

    /// The changes that every change outside `part` has seen. `part` must include its ancestors.
    fn seen_by_all_except(&self, part: &BTreeSet<&ChangeHash>) -> BTreeSet<&'a ChangeHash> {
        let is_outside = |hash: &ChangeHash| self.0.contains_key(hash) && !part.contains(hash);
        // The other changes outside descend from these, and so have seen at least as much.
        let first = self.0.iter().filter(|(hash, deps)| is_outside(hash) && !deps.iter().any(is_outside));
        self.seen_by_all(first.map(|(_, deps)| *deps).collect::<BTreeSet<_>>().into_iter())
    }

    /// The changes that each of the sets includes or descends from.
    fn seen_by_all(&self, sets: impl Iterator<Item = &'a [ChangeHash]>) -> BTreeSet<&'a ChangeHash> {
        sets.map(|set| self.seen_by(set)).reduce(|all, seen| &all & &seen).unwrap_or_default()
    }

    /// These changes and their ancestors.
    fn seen_by(&self, set: &'a [ChangeHash]) -> BTreeSet<&'a ChangeHash> {
        let mut seen = BTreeSet::new();
        let mut next: Vec<&'a ChangeHash> = set.iter().collect();
        while let Some(hash) = next.pop() {
            if seen.insert(hash) {
                next.extend(self.0.get(hash).copied().unwrap_or_default());
            }
        }
        seen
    }
}
