//! Reduces a state to what later changes can still need, and encodes it.
//!
//! The *cut* is the point in the history up to which a snapshot reaches. A full state has two trees: the *merged* tree
//! holds what the authors meant, and the *plain* tree what Automerge, and so an earlier release, reads.
//!
//! # Format
//!
//! A snapshot is a chain of Automerge changes that rebuild the plain tree, so earlier releases can load it as a base.
//! The last change is empty, and its message holds the [`ExtraState`], which includes the merged tree.
//!
//! # What is dropped
//!
//! Some later changes may be concurrent with the cut. An operation is *settled* if all of them have seen it. A value
//! is dropped only if all operations that overwrote it are settled, so no later change can tell the difference.
//!
//! For example, A deletes the object `address` before the cut. If a later change of B has not seen that delete, it may
//! write to `address.city`, so the snapshot keeps the object. Otherwise [`Pruning`] leaves it out.
//!
//! These terms come from [`tree`](super::tree):
//!
//! | Term | Meaning |
//! |---|---|
//! | position | a point in a list, which follows the one that its author saw before it |
//! | marker | the position to which a move has taken an element |
//! | cover | to overwrite a value together with the writes inside it that the author had seen |

use std::collections::{BTreeMap, BTreeSet};

use automerge::Change;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::chunk;
use super::encode::{Envelope, Operations};
use super::history::{History, Stamps};
use super::legacy::Translation;
use super::note::{pack, unpack};
use super::op::{Atom, Author, Id, Op, OpAction, OpKey, Target};
use super::retries::Receipts;
use super::source::HeldChange;
use super::state::{Copies, FullState, apply_plain};
use super::tree::{IncrementTally, Node, Position, Tree};
use crate::documents::lineage::Replayed;
use crate::documents::{Actor, CHANGE_OPS_MAX, Cut};
use crate::identity::ChangeHash;
use crate::time::Wall;

/// Starts the message of the last change.
const STATE_PREFIX: &str = "knot state 1 ";
/// The author of the changes that hold no values.
const FILLER: [u8; 16] = [0; 16];
const OPERATIONS_MAX: u64 = 10 * CHANGE_OPS_MAX;
const UNPACKED_BYTES_MAX: usize = 256 << 20;

/// The part of a state that Automerge changes cannot express.
#[derive(Serialize, Deserialize)]
struct ExtraState {
    /// What the changes at the cut have seen.
    stamps: Stamps,
    merged: Pruned,
    /// Texts are left out of `merged` if the plain tree has them.
    shared_texts: Vec<Id>,
    /// Maps the values and positions of the plain tree to the merged ones.
    copies: Copies,
    /// The remembered idempotency keys.
    receipts: Receipts,
    /// The late edits that the document has replayed, by their author.
    replayed: BTreeMap<Author, Replayed>,
    /// The state began at a base of an earlier release, which drops the notes that say what authors meant.
    may_lack_notes: bool,
}

/// The kept parts of a tree. Each part refers only to lower ids, or to the position with its own id.
#[derive(Default, Serialize, Deserialize)]
struct Pruned {
    nodes: BTreeMap<Id, Node>,
    positions: BTreeMap<Id, Position>,
}

/// Encodes a snapshot. `state` holds exactly the changes before the cut, and `later` are the known changes after it.
pub(super) fn encode(state: &FullState, later: &[&HeldChange]) -> Option<Bytes> {
    let history = &state.history;
    let is_settled = settled(history, later)?;
    let stamps = history.stamps_at_cut(&later.iter().flat_map(|change| &change.header.deps).copied().collect());

    let plain = Pruning::plain(&state.plain, &is_settled);
    let mut copies = state.copies.clone();
    copies.values.retain(|id, _| plain.nodes.contains_key(id));
    copies.positions.retain(|id, _| plain.positions.contains_key(id));

    let pinned = writable_by_earlier_releases(&plain, &copies, &is_settled);
    let mut merged = Pruning::merged(&state.merged, roots(&stamps), pinned, &is_settled);
    let shared_texts = merged.remove_texts_shared_with(&plain);

    let mut receipts = state.receipts.clone();
    receipts.prune(&is_settled);

    let replayed = state.replayed.clone();
    let extra =
        ExtraState { stamps, merged, shared_texts, copies, receipts, replayed, may_lack_notes: state.may_lack_notes };
    let message = format!("{STATE_PREFIX}{}", pack(&extra));
    Some(encode_chain(&plain.ops(), history.last_op(), &message).concat().into())
}

/// The merged values and positions that an earlier release can still write to, because the plain tree shows them.
fn writable_by_earlier_releases(plain: &Pruned, copies: &Copies, is_settled: &dyn Fn(Id) -> bool) -> BTreeSet<Id> {
    let shown = plain.nodes.iter().filter(|(_, node)| node.overwritten_by.iter().all(|by| !is_settled(by.id)));
    let values = shown.flat_map(|(id, _)| copies.origins(id)).copied();
    values.chain(copies.positions.values().copied()).collect()
}

/// Like [`encode`], but only the changes that rebuild the plain tree. The last one descends from all others.
pub(super) fn plain_changes(state: &FullState, later: &[&HeldChange]) -> Option<Vec<Change>> {
    let plain = Pruning::plain(&state.plain, &settled(&state.history, later)?);
    encode_chain(&plain.ops(), state.history.last_op(), "")
        .iter()
        .map(|chunk| Change::try_from(&chunk[..]).ok())
        .collect()
}

/// Returns the test of whether all `later` changes have seen an operation.
fn settled<'a>(history: &'a History, later: &[&HeldChange]) -> Option<impl Fn(Id) -> bool + use<'a>> {
    // Each later change descends from one whose dependencies are all applied, so the clocks of those suffice.
    let deps = later.iter().map(|change| &change.header.deps);
    let first: BTreeSet<_> = deps.filter(|deps| deps.iter().all(|dep| history.contains(dep))).collect();

    let mut clocks = Vec::new();
    for deps in first {
        clocks.push(history.clock_after(&history.parents(deps)?));
    }
    Some(move |id: Id| clocks.iter().all(|clock| history.sees(clock, id)))
}

/// Rebuilds the state from an untrusted snapshot.
pub(super) fn decode(genesis: ChangeHash, cut: &Cut, bytes: &[u8]) -> Option<FullState> {
    if bytes.is_empty() {
        return None;
    }

    let mut ops = Vec::new();
    let mut room = OPERATIONS_MAX;
    let mut extra = None;
    for change in chunks(bytes) {
        let change = change?;
        room = room.checked_sub(chunk::operations(change)?)?;
        ops.extend(Op::decode_all(&Change::try_from(change).ok()?.decode())?);
        extra = packed_extra_state(change);
    }

    match extra {
        Some(packed) => restore(genesis, cut, &ops, unpack(packed, UNPACKED_BYTES_MAX)?),
        None => from_earlier_release(genesis, cut, ops),
    }
}

/// Builds the plain tree from `ops`, and all else from `extra`.
fn restore(genesis: ChangeHash, cut: &Cut, ops: &[Op], extra: ExtraState) -> Option<FullState> {
    let ExtraState { stamps, mut merged, shared_texts, copies, receipts, replayed, may_lack_notes } = extra;
    let roots = roots(&stamps);
    let history = History::from_snapshot(genesis, cut, stamps)?;
    let mut state = FullState { copies, receipts, replayed, may_lack_notes, ..FullState::new(history) };

    for op in ops {
        apply_plain(&mut state.plain, op)?;
    }

    for id in shared_texts {
        merged.nodes.get_mut(&id)?.atom = state.plain.node(id)?.atom.clone();
    }
    for root in roots {
        state.merged.add_root(root);
    }
    merged.restore(&mut state.merged)?;
    Some(state)
}

/// Whether this release wrote the snapshot.
pub(super) fn has_notes(bytes: &[u8]) -> bool {
    chunks(bytes).last().flatten().and_then(packed_extra_state).is_some()
}

/// Loads a snapshot of an earlier release, which holds only the plain tree.
///
/// It has no clocks, so each operation counts as having seen all others. That hides no conflict: reads never show a
/// write inside a removed value if an earlier release has made both the write and the removal.
fn from_earlier_release(genesis: ChangeHash, cut: &Cut, mut ops: Vec<Op>) -> Option<FullState> {
    let mut state = FullState { may_lack_notes: true, ..FullState::new(History::from_unstamped_cut(genesis, cut)?) };
    ops.retain(|op| apply_plain(&mut state.plain, op).is_some());

    let FullState { merged, plain, copies, .. } = &mut state;
    merged.add_root(Id::ROOT);
    Translation { merged, plain, copies, root: Id::ROOT, seen: &|_| true }.apply(&ops);
    Some(state)
}

/// Splits a snapshot into its chunks. The last item is `None` if the bytes end within a chunk.
fn chunks(mut bytes: &[u8]) -> impl Iterator<Item = Option<&[u8]>> {
    std::iter::from_fn(move || {
        if bytes.is_empty() {
            return None;
        }

        let unread = std::mem::take(&mut bytes);
        let Some((change, rest)) = chunk::length(unread).and_then(|length| unread.split_at_checked(length)) else {
            return Some(None);
        };
        bytes = rest;
        Some(Some(change))
    })
}

/// The packed [`ExtraState`] in a change's message, if it has one.
fn packed_extra_state(change: &[u8]) -> Option<&str> {
    std::str::from_utf8(chunk::message(change)?).ok()?.strip_prefix(STATE_PREFIX)
}

/// The top-level maps that the stamps name. Each creation of the document, or *life*, has its own.
fn roots(stamps: &Stamps) -> BTreeSet<Id> {
    stamps.iter().flat_map(|(_, stamp)| stamp.lives.iter().chain(&stamp.lingering)).map(|life| life.root).collect()
}

/// Chains sorted operations into as few changes as possible. The last changes raise the operation counter to `last_op`
/// and carry the message.
fn encode_chain(ops: &[Op], last_op: u32, message: &str) -> Vec<Vec<u8>> {
    let mut chain = Chain::default();
    let runs = ops.chunk_by(|op, next| op.id.plus(1) == Some(next.id));
    for run in runs.flat_map(|run| run.chunks(usize::try_from(CHANGE_OPS_MAX).unwrap_or(usize::MAX))) {
        chain.push(&run[0].id.author, run[0].id, run, "");
    }

    if ops.last().map_or(0, |op| op.id.counter) < last_op {
        // The latest operations were dropped, so two fillers end at `last_op`. Both fit, as a document's only
        // operation is never dropped.
        let first = Id { counter: last_op.saturating_sub(1).max(1), ..Id::ROOT };
        chain.push(&FILLER, first, &filler(first), "");
    }

    chain.push(&FILLER, Id { counter: last_op + 1, ..Id::ROOT }, &[], message);
    chain.chunks
}

/// Encoded changes, each of which depends on the one before.
#[derive(Default)]
struct Chain {
    chunks: Vec<Vec<u8>>,
    head: Option<ChangeHash>,
    last_seqs: BTreeMap<Actor, u64>,
}

impl Chain {
    fn push(&mut self, actor: &[u8], first: Id, ops: &[Op], message: &str) {
        let actor = Actor(Bytes::copy_from_slice(actor));
        let seq = self.last_seqs.entry(actor.clone()).or_default();
        *seq += 1;

        let envelope = Envelope {
            deps: self.head.into_iter().collect(),
            actor: &actor,
            seq: *seq,
            start_op: first.counter.max(1).into(),
            wall: Wall(0),
            message,
        };
        let (chunk, hash) = envelope.encode(&Operations::from_ops(ops.iter(), &[first.author]));
        self.head = Some(hash);
        self.chunks.push(chunk);
    }
}

/// Two operations that only raise the operation counter: they set a field and delete it again.
fn filler(id: Id) -> [Op; 2] {
    let next = Id { counter: id.counter + 1, ..id };
    let target = Target::scratch();
    [
        Op { id, target: target.clone(), action: OpAction::Set(Atom::Null), preds: Vec::new() },
        Op { id: next, target, action: OpAction::Delete, preds: vec![id] },
    ]
}

/// A walk over a tree that copies what the snapshot must keep.
struct Pruning<'a> {
    tree: &'a Tree,
    is_settled: &'a dyn Fn(Id) -> bool,
    /// Values and positions that stay in any case.
    pinned: BTreeSet<Id>,
    kept: Pruned,
}

impl Pruning<'_> {
    fn merged(tree: &Tree, roots: BTreeSet<Id>, pinned: BTreeSet<Id>, is_settled: &dyn Fn(Id) -> bool) -> Pruned {
        let mut pruning = Pruning { tree, is_settled, pinned, kept: Pruned::default() };
        for root in roots {
            pruning.keep_contents(root, false);
        }
        pruning.kept
    }

    fn plain(tree: &Tree, is_settled: &dyn Fn(Id) -> bool) -> Pruned {
        let mut pruning = Pruning { tree, is_settled, pinned: BTreeSet::new(), kept: Pruned::default() };
        pruning.keep_contents(Id::ROOT, false);
        let Pruned { mut nodes, positions } = pruning.kept;

        // Automerge has no position without an insertion, so those of kept positions stay too, emptied.
        for (id, node) in positions.keys().filter_map(|id| Some((*id, tree.node(*id)?))) {
            nodes.entry(id).or_insert_with(|| {
                let mut emptied = node.alone();
                emptied.atom = Atom::Null;
                emptied.tally = None;
                emptied
            });
        }
        Pruned { nodes, positions }
    }

    /// Keeps what is needed inside a container, at all levels.
    ///
    /// `is_in_unsettled_removal` says that an unsettled operation has overwritten this container or one around it. All
    /// contents then stay, because a later change may still see them as conflicts.
    fn keep_contents(&mut self, container: Id, is_in_unsettled_removal: bool) {
        for (id, node) in self.tree.children(container).filter_map(|id| Some((id, self.tree.node(id)?))) {
            let is_unsettled = node.overwritten_by.iter().any(|by| !(self.is_settled)(by.id));
            let is_needed = node.is_live() || is_unsettled || is_in_unsettled_removal || self.pinned.contains(&id);
            // A removed value also stays while it holds a concurrent write, which reads list as a conflict.
            if is_needed || self.tree.stranded_in(id, &|_| false).is_some() {
                self.keep(id, node);
                self.keep_contents(id, is_in_unsettled_removal || is_unsettled);
            }
        }
        self.keep_positions(container);
    }

    fn keep(&mut self, id: Id, node: &Node) {
        let mut node = node.alone();
        if let Some(tally) = &mut node.tally {
            self.prune_tally(id, tally);
        }
        self.kept.nodes.insert(id, node);
    }

    /// Forgets what is no longer needed about single increments of a counter. Its value stays the same.
    fn prune_tally(&self, counter: Id, tally: &mut IncrementTally) {
        // A write that covers one settled increment covers all of them, so two stand for the rest: the latest by an
        // earlier release, and the latest by this one.
        let settled = || tally.uncovered.values().filter(|by| (self.is_settled)(by.id));
        let latest = [true, false].map(|is_legacy| settled().filter(|by| by.is_legacy == is_legacy).max().copied());
        tally.uncovered.retain(|_, by| !(self.is_settled)(by.id) || latest.contains(&Some(*by)));

        // A retried request can increment twice, and reads subtract the repeat. If the original went to this same
        // counter, they always will, so subtract it for good.
        let is_final = |attempt: &Id, (_, originals): &mut (i64, Vec<Id>)| {
            (self.is_settled)(*attempt) && originals.contains(&counter)
        };
        for (_, (amount, _)) in tally.repeats.extract_if(.., is_final) {
            tally.sum = tally.sum.wrapping_sub(amount);
        }
    }

    /// Keeps the needed positions of a list whose values are already pruned.
    fn keep_positions(&mut self, list: Id) {
        // The walk goes backwards, so `kept.last()` is the next kept position of the list.
        let mut kept: Vec<(Id, Position)> = Vec::new();
        for (id, position) in self.tree.sequence(list).into_iter().rev() {
            let shows_element = self.has_kept_value(position) || self.is_needed_marker(position, list);
            // A concurrent insertion finds its place by skipping positions with greater ids. An unsettled position and
            // the one before it can decide where it stops, so they stay even if they are empty.
            let orders_later_insertions =
                !(self.is_settled)(id) || kept.last().is_some_and(|(next, _)| !(self.is_settled)(*next));
            if shows_element || orders_later_insertions || self.pinned.contains(&id) {
                kept.push((id, Position { values: Vec::new(), ..position.clone() }));
            }
        }

        // A position may have followed one that is dropped. Each now follows the nearest earlier one with a lower id,
        // which keeps the order.
        let mut before: Vec<Id> = Vec::new();
        for (id, position) in kept.into_iter().rev() {
            before.truncate(before.partition_point(|earlier| *earlier < id));
            self.kept.positions.insert(id, Position { after: before.last().copied(), ..position });
            before.push(id);
        }
    }

    fn has_kept_value(&self, position: &Position) -> bool {
        position.values.iter().any(|id| self.kept.nodes.contains_key(id))
    }

    /// Whether the position is the destination of a move that a later change can still see as the element's last.
    fn is_needed_marker(&self, position: &Position, list: Id) -> bool {
        let is_superseded =
            !position.superseded_by.is_empty() && position.superseded_by.iter().all(|by| (self.is_settled)(*by));
        if is_superseded {
            return false;
        }

        // Concurrent lists can read as one, so the moved element may be in another list. The walk may not have reached
        // that list yet, so its elements count as kept.
        let mut insertions = position.moves.iter().filter_map(|id| self.tree.position(*id));
        insertions.any(|insertion| self.has_kept_value(insertion) || insertion.list != list)
    }
}

impl Pruned {
    /// Empties the texts that `plain` holds too, and returns their ids.
    fn remove_texts_shared_with(&mut self, plain: &Self) -> Vec<Id> {
        let mut shared = Vec::new();
        for (id, node) in &mut self.nodes {
            if matches!(node.atom, Atom::Text(_)) && plain.nodes.get(id).is_some_and(|other| other.atom == node.atom) {
                node.atom = Atom::Null;
                shared.push(*id);
            }
        }
        shared
    }

    /// The operations that rebuild these parts of a plain tree, ascending.
    fn ops(&self) -> Vec<Op> {
        let mut ops: BTreeMap<Id, Op> = BTreeMap::new();
        for (id, node) in &self.nodes {
            let mut target = node.target.clone();
            if let Some(position) = self.positions.get(id) {
                target.key = OpKey::After(position.after);
            }
            let atom = match (&node.atom, node.total()) {
                (Atom::Counter(_), Some(total)) => Atom::Counter(total),
                (atom, _) => atom.clone(),
            };
            ops.insert(*id, Op { id: *id, target, action: OpAction::Set(atom), preds: Vec::new() });
        }

        // An overwriting operation whose own value is not kept becomes a delete.
        for (id, node) in &self.nodes {
            for by in &node.overwritten_by {
                let delete =
                    || Op { id: by.id, target: node.target.clone(), action: OpAction::Delete, preds: Vec::new() };
                ops.entry(by.id).or_insert_with(delete).preds.push(*id);
            }
        }
        ops.into_values().collect()
    }

    /// Adds the parts to a tree in the order of their ids, so that each finds what it refers to.
    fn restore(self, tree: &mut Tree) -> Option<()> {
        let mut positions = self.positions.into_iter().peekable();
        for (id, node) in self.nodes {
            while let Some((id, position)) = positions.next_if(|(position, _)| *position <= id) {
                tree.add_position(id, position)?;
            }
            tree.add(id, node)?;
        }
        positions.try_for_each(|(id, position)| tree.add_position(id, position))
    }
}
