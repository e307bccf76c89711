//! Encodes and decodes a snapshot: the state at a [`Cut`], without the overwritten values that no later change can
//! need. To drop those is to *prune* the state, and [`pruning`] decides which they are.
//!
//! # Format
//!
//! A snapshot is a chain of Automerge changes that rebuild the plain tree, so release 0.1.0 can load it as a base
//! snapshot. The last change is empty, and its message holds the [`ExtraState`], which includes the merged tree.

mod pruned;
mod pruning;
mod stamps;
mod viewers;

use std::collections::{BTreeMap, BTreeSet};

use automerge::Change;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use self::pruned::MergedParts;
use self::pruning::Audience;
use self::stamps::StoredStamp;
use self::viewers::Viewers;
use super::document_state::DocumentState;
use super::held::HeldChange;
use crate::documents::automerge::format::{
    Atom, Author, Encoded, Envelope, Id, Op, OpAction, Operations, Receipts, Target, chunk, pack, unpack,
};
use crate::documents::automerge::trees::{History, Stamp, Stamps, TreePair};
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
    stamps: Vec<(ChangeHash, StoredStamp)>,
    merged: MergedParts,
    /// The remembered idempotency keys.
    receipts: Receipts,
    /// The late edits that the document has replayed, by their author.
    replayed: BTreeMap<Author, Replayed>,
    /// The state began at a base snapshot of release 0.1.0, which drops the notes that say what authors meant.
    may_lack_notes: bool,
}

/// Encodes a snapshot. `state` holds exactly the changes before the cut, and `later` are the known changes after it.
pub(crate) fn encode(state: DocumentState, later: &[&HeldChange]) -> Option<Bytes> {
    let DocumentState { history, trees, mut receipts, replayed, may_lack_notes, .. } = state;
    let viewers = earliest_viewers(&history, later)?;
    let stamps = stamps_for(&history, later);

    let roots = roots(stamps.iter().map(|(_, stamp)| *stamp));
    let (plain, merged) = pruning::prune(&trees, &roots, Audience::AtLeast, &viewers);
    drop(trees);
    receipts.prune(&|id| viewers.is_settled(id));

    let stamps = stamps.into_iter().map(|(hash, stamp)| (hash, StoredStamp::new(stamp, &history))).collect();
    let message = format!("{STATE_PREFIX}{}", pack(&ExtraState { stamps, merged, receipts, replayed, may_lack_notes }));
    Some(encode_chain(&plain, history.last_op(), &message).concat().into())
}

/// Like [`encode`], but only the changes that rebuild the plain tree. The last one descends from all others.
pub(crate) fn plain_changes(state: &DocumentState, later: &[&HeldChange]) -> Option<Vec<Change>> {
    let viewers = earliest_viewers(&state.history, later)?;
    let (plain, _) = pruning::prune(&state.trees, &BTreeSet::new(), Audience::AtLeast, &viewers);
    encode_chain(&plain, state.history.last_op(), "").iter().map(|chunk| Change::try_from(&chunk[..]).ok()).collect()
}

/// Drops the values that are live at none of the state's frontiers. After `None`, the state is unusable.
pub(super) fn prune(state: &mut DocumentState) -> Option<()> {
    let history = &state.history;
    let stamps: Vec<&Stamp> = state.frontiers.kept().iter().filter_map(|hash| Some(&**history.stamp(hash)?)).collect();
    let clocks: Vec<_> = stamps.iter().map(|stamp| stamp.clock.clone()).collect();

    let roots = roots(stamps.into_iter());
    let (plain, merged) = pruning::prune(&state.trees, &roots, Audience::Exactly, &Viewers::new(history, &clocks));

    // Free the old trees first, to lower the peak of memory.
    state.trees = TreePair::default();
    state.set_trees(pruned::restore(plain, merged, &roots)?);
    Some(())
}

/// The stamps of the heads, and of the changes that the `later` ones depend on.
fn stamps_for<'a>(history: &'a History, later: &[&HeldChange]) -> Vec<(ChangeHash, &'a Stamp)> {
    let deps = later.iter().flat_map(|change| &change.header.deps);
    let hashes: BTreeSet<&ChangeHash> = history.heads().iter().chain(deps).collect();
    hashes.into_iter().filter_map(|hash| Some((*hash, &**history.stamp(hash)?))).collect()
}

/// The clocks of the first of the `later` changes. Each of the others has seen all that one of these has.
fn earliest_viewers(history: &History, later: &[&HeldChange]) -> Option<Viewers> {
    let deps = later.iter().map(|change| &change.header.deps);
    let first: BTreeSet<_> = deps.filter(|deps| deps.iter().all(|dep| history.contains(dep))).collect();

    let mut clocks = Vec::new();
    for deps in first {
        clocks.push(history.clock_after(&history.parents(deps)?));
    }
    Some(Viewers::new(history, &clocks))
}

/// Rebuilds the state from an untrusted snapshot.
pub(crate) fn decode(genesis: ChangeHash, cut: &Cut, bytes: &[u8]) -> Option<DocumentState> {
    if bytes.is_empty() {
        return None;
    }

    let mut ops = Vec::new();
    let mut room = OPERATIONS_MAX;
    let mut extra = None;
    for change in chunks(bytes) {
        let change = change?;
        room = room.checked_sub(chunk::operations(change)?)?;
        let by_automerge = || Op::decode_all(&Change::try_from(change).ok()?.decode());
        ops.extend(Encoded::read(change).and_then(|encoded| Op::from_rows(&encoded)).or_else(by_automerge)?);
        extra = packed_extra_state(change);
    }

    match extra {
        Some(packed) => restore(genesis, cut, ops, unpack(packed, UNPACKED_BYTES_MAX)?),
        None => from_earlier_release(genesis, cut, ops),
    }
}

/// Builds the plain tree from `ops`, and all else from `extra`.
fn restore(genesis: ChangeHash, cut: &Cut, ops: Vec<Op>, extra: ExtraState) -> Option<DocumentState> {
    let ExtraState { stamps, merged, receipts, replayed, may_lack_notes } = extra;
    let stamps: Stamps = stamps.into_iter().map(|(hash, stamp)| (hash, stamp.into_stamp())).collect();
    let trees = pruned::restore(ops, merged, &roots(stamps.iter().map(|(_, stamp)| stamp)))?;
    let history = History::from_snapshot(genesis, cut, stamps)?;

    let mut state = DocumentState { receipts, replayed, may_lack_notes, ..DocumentState::new(history) };
    state.set_trees(trees);
    Some(state)
}

/// Whether this release wrote the snapshot.
pub(crate) fn has_notes(bytes: &[u8]) -> bool {
    chunks(bytes).last().flatten().and_then(packed_extra_state).is_some()
}

/// Loads a snapshot of release 0.1.0, which holds only the plain tree.
///
/// It has no clocks, so each operation counts as having seen all others. That hides no conflict: reads never show a
/// write inside a removed value if release 0.1.0 has made both the write and the removal.
fn from_earlier_release(genesis: ChangeHash, cut: &Cut, ops: Vec<Op>) -> Option<DocumentState> {
    let mut state =
        DocumentState { may_lack_notes: true, ..DocumentState::new(History::from_unstamped_cut(genesis, cut)?) };
    state.set_trees(pruned::translate(ops));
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

/// The top-level maps that the stamps name. Each life has its own.
fn roots<'a>(stamps: impl Iterator<Item = &'a Stamp>) -> BTreeSet<Id> {
    stamps.flat_map(|stamp| stamp.lives.iter().chain(&stamp.lingering)).map(|life| life.root).collect()
}

/// Chains sorted operations into as few changes as possible. The last changes raise the operation counter to `last_op`
/// and carry the message.
fn encode_chain(ops: &[Op], last_op: u32, message: &str) -> Vec<Vec<u8>> {
    let mut chain = Chain::default();
    let runs = runs(ops);
    for run in runs.iter().flat_map(|run| run.chunks(usize::try_from(CHANGE_OPS_MAX).unwrap_or(usize::MAX))) {
        chain.push(&run[0].id.author, run[0].id, run, "");
    }

    if ops.last().map_or(0, |op| op.id.counter) < last_op {
        // The latest operations were dropped, so two fillers end at `last_op`. Both fit, as a document's only
        // operation is never dropped.
        let first = Id { counter: last_op.saturating_sub(1).max(1), ..Id::ROOT };
        chain.push(&FILLER, first, &filler(first).each_ref(), "");
    }

    chain.push(&FILLER, Id { counter: last_op + 1, ..Id::ROOT }, &[], message);
    chain.chunks
}

/// Splits sorted operations into runs of consecutive ids, each after the runs that it refers to.
///
/// Concurrent changes have the same counters, so their operations alternate. Each author's run therefore stays open
/// until it has a gap, or another author refers to it.
fn runs(ops: &[Op]) -> Vec<Vec<&Op>> {
    let mut closed = Vec::new();
    let mut open: BTreeMap<Author, Vec<&Op>> = BTreeMap::new();
    for op in ops {
        for id in op.references().filter(|id| id.author != op.id.author) {
            if open.get(&id.author).is_some_and(|run| run[0].id <= id) {
                closed.extend(open.remove(&id.author));
            }
        }

        let run = open.entry(op.id.author).or_default();
        if run.last().is_some_and(|last| last.id.plus(1) != Some(op.id)) {
            closed.push(std::mem::take(run));
        }
        run.push(op);
    }

    closed.extend(open.into_values());
    closed
}

/// Encoded changes, each of which depends on the one before.
#[derive(Default)]
struct Chain {
    chunks: Vec<Vec<u8>>,
    head: Option<ChangeHash>,
    last_seqs: BTreeMap<Actor, u64>,
}

impl Chain {
    fn push(&mut self, actor: &[u8], first: Id, ops: &[&Op], message: &str) {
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
        let (chunk, hash) = envelope.encode(&Operations::from_ops(ops.iter().copied(), &[first.author]));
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
