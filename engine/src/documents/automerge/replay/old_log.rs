//! Applies the old log of a returning server once more, to learn what each late change has done.
//!
//! What a change has added, overwritten and incremented is read from the merged tree, so it means the same for the
//! changes of all releases.
//!
//! A replay asks two kinds of question. [`OldLog::tree`] has the values that a change names, overwritten ones included,
//! and each `Serial` belongs to it. [`OldLog::state`] says how the log ends, such as whether a value survives. For a
//! short log, one state answers both. A long one is read in [windows](super::windows), each with a tree of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use serde_json::Value;

use super::receipts;
use crate::documents::automerge::corrections;
use crate::documents::automerge::document::AutomergeDocument;
use crate::documents::automerge::format::{
    Author, ByOperation, CORRECTION, Digest, Id, Note, OpRole, Original, Receipt, links,
};
use crate::documents::automerge::read::Shown;
use crate::documents::automerge::state::{DocumentState, Invalid, Rules};
use crate::documents::automerge::trees::{Datum, Journal, Life, Pool, Serial, Stamp, TreeRef, TreeSteps};
use crate::documents::lineage::{DERIVED_KEY, EditHash, KeyHash, ReplayRecord, Replayed, derived_key};
use crate::documents::{ChangeHeader, Document, Editor};
use crate::identity::ChangeHash;
use crate::time::Wall;

#[derive(Debug)]
pub(crate) struct OldLog {
    /// The state after the last change.
    state: DocumentState,
    /// `None` if `state` has the values of all late changes.
    window: Option<Box<Window>>,
    /// The late changes in the order of their ids. It is causal, and every server that holds them chooses the same.
    changes: Vec<LateChange>,
    /// The index of each late change with operations.
    by_operation: ByOperation<usize>,
    /// Every life by its root, with the index of its creation if that is late.
    lives: BTreeMap<Id, (Arc<Life>, Option<usize>)>,
    /// The slots and values of the elements that a change has replaced although it [keeps its receipt](receipts). If a
    /// replay has to bring such an element back, it uses an identity that no other request has.
    private: BTreeSet<(Id, Id)>,
    /// A delete cannot name its editor, so an empty change before it does. These authors have just written one.
    announced: BTreeMap<Author, Editor>,
    duplicates: BTreeMap<Id, Vec<Id>>,
    is_linear: bool,
    /// How many removed values of each shape a list has, once a replay has asked.
    removed_shapes: Mutex<BTreeMap<Serial, BTreeMap<Digest, usize>>>,
}

/// Consecutive late changes, and the state after them.
#[derive(Debug)]
struct Window {
    state: DocumentState,
    changes: Range<usize>,
}

/// The fields with a `Serial` are empty outside the present window.
#[derive(Debug)]
pub(super) struct LateChange {
    /// Its place among the late changes.
    pub(super) index: usize,
    pub(super) stamp: Arc<Stamp>,
    /// The id of its first operation.
    first: Id,
    pub(super) wall: Wall,
    pub(super) editor: Option<Editor>,
    /// The values and the markers of moves that it has added, in the order of its operations.
    pub(super) added: Vec<Serial>,
    pub(super) overwritten: Vec<Serial>,
    /// Each counter with the amount added to it.
    pub(super) increments: Vec<(Serial, i64)>,
    /// The root of the life that it begins.
    pub(super) created: Option<Serial>,
    /// Its client's receipt, or else one that every server derives alike. Concurrent replays thus count once.
    pub(super) receipt: Receipt,
    /// Its replay has that as its own receipt; see [`receipts`].
    pub(super) keeps_receipt: bool,
    /// If it is itself a replay: its originals, and their clients' keys.
    pub(super) record: ReplayRecord,
    /// The old log has another change for the same request.
    pub(super) has_other_attempt: bool,
    /// The attempts of its request that are concurrent with it. Empty for an increment.
    pub(super) concurrent_attempts: Vec<Arc<Stamp>>,
    /// It has inserted the elements that a PUT or merge patch had, and its server lacked.
    pub(super) inserts_by_diff: bool,
    /// If so, the [paths](path_of) of the arrays into which it has inserted.
    pub(super) extended_arrays: Vec<Vec<String>>,
    /// It adds to a counter, or begins one.
    pub(super) counts: bool,
    /// It holds no write of a client, as a correction does.
    pub(super) is_silent: bool,
    pub(super) is_legacy: bool,
}

/// What applying a change has shown.
struct WatchedChange {
    stamp: Arc<Stamp>,
    rules: Rules,
    journal: Journal,
    is_valid: bool,
}

/// Reading the changes.
impl OldLog {
    /// Applies the document's changes once more, and watches the late ones. Returns `None` if one does not apply.
    pub(crate) fn new(document: &AutomergeDocument, is_late: &dyn Fn(&ChangeHeader) -> bool) -> Option<Self> {
        let source = document.built.source();
        let (_, state) = source.restarted().ok()?;
        let mut log = Self::from_state(state);

        // The document has only the invalid operations that it tolerates.
        for held in source.changes() {
            log.push(&held.chunk, &held.header, is_late(&held.header))?;
        }
        log.index_changes();
        Some(log)
    }

    /// A log without late changes, which begins at this state.
    pub(super) fn from_state(state: DocumentState) -> Self {
        let mut log = Self {
            state,
            window: None,
            changes: Vec::new(),
            by_operation: ByOperation::default(),
            lives: BTreeMap::new(),
            private: BTreeSet::new(),
            announced: BTreeMap::new(),
            duplicates: BTreeMap::new(),
            is_linear: true,
            removed_shapes: Mutex::default(),
        };
        for stamp in log.state.history.head_stamps() {
            log.add_lives(&stamp);
        }
        log
    }

    /// Applies the next change, and returns whether all its operations are valid. Call [`OldLog::index_changes`] after
    /// the last one.
    pub(super) fn push(&mut self, chunk: &Bytes, header: &ChangeHeader, is_late: bool) -> Option<bool> {
        let applied = apply(&mut self.state, chunk, header)?;
        let WatchedChange { ref stamp, is_valid, .. } = applied;
        self.add_lives(stamp);
        self.is_linear &= stamp.clock.has_no_exceptions();

        let named = AutomergeDocument::editor(chunk);
        let previous = self.announced.remove(&stamp.author);
        if let Some(editor) = &named
            && header.ops == 0
        {
            self.announced.insert(stamp.author, editor.clone());
        }

        if is_late {
            let editor = if stamp.is_delete { previous } else { named };
            let change = LateChange { editor, ..LateChange::new(chunk, header, applied, self.state.trees.merged())? };
            self.add_private_elements(&change);
            self.changes.push(change);
        }
        Some(is_valid)
    }

    /// Keeps only the `awaited` versions, and forgets the serials of the changes from `first` on.
    pub(super) fn prune(&mut self, first: usize, awaited: &BTreeSet<ChangeHash>) -> Option<()> {
        self.changes[first..].iter_mut().for_each(LateChange::forget_serials);
        self.state.prune(awaited.iter().copied())
    }

    /// Derives all else from the state and the changes.
    pub(super) fn index_changes(&mut self) {
        let pool = &self.state.trees.pool;
        let duplicates = corrections::duplicates(&self.state).into_iter();
        self.duplicates = duplicates.map(|(value, others)| (pool.id(value), pool.ids(&others))).collect();
        self.removed_shapes = Mutex::default();

        self.changes
            .sort_by_key(|change| order_of(change.first.counter.into(), change.has_operations(), change.actor()));
        let mut concurrent_attempts = self.state.attempts.concurrent_attempts();
        for (index, change) in self.changes.iter_mut().enumerate() {
            change.index = index;
            change.has_other_attempt = self.state.receipts.attempts_of(&change.receipt) > 1;
            change.concurrent_attempts = concurrent_attempts.remove(&change.first).unwrap_or_default();
            if change.has_operations() {
                self.by_operation.insert(change.first, index);
            }
            if let Some((_, creation)) = change.stamp.begun_life().and_then(|life| self.lives.get_mut(&life.root)) {
                *creation = Some(index);
            }
        }
    }

    /// For each late value with duplicates, the index of its change and that of the last late duplicate.
    pub(super) fn spans_of_duplicates(&self) -> BTreeSet<(usize, usize)> {
        let index_of = |id: &Id| self.change_with(*id).map(|change| change.index);
        let span =
            |(value, others): (&Id, &Vec<Id>)| Some((index_of(value)?, others.iter().filter_map(index_of).max()?));
        self.duplicates.iter().filter_map(span).collect()
    }

    /// Goes back to an empty window before the first late change. `state` has all other changes.
    pub(super) fn rewind(&mut self, state: DocumentState) {
        let window = self.window.replace(Box::new(Window { state, changes: 0..0 }));
        let changes = window.map_or(0..0, |window| window.changes);
        self.changes[changes].iter_mut().for_each(LateChange::forget_serials);
    }

    /// Moves the window on to the next late changes. Of the earlier versions, it keeps only the `awaited` ones.
    pub(super) fn advance(
        &mut self,
        chunks: &[Bytes],
        headers: &[ChangeHeader],
        awaited: &BTreeSet<ChangeHash>,
    ) -> Option<()> {
        let Window { state, changes } = &mut **self.window.as_mut()?;
        self.changes[changes.clone()].iter_mut().for_each(LateChange::forget_serials);
        self.removed_shapes = Mutex::default();
        state.prune(awaited.iter().copied())?;

        *changes = changes.end..changes.end + chunks.len();
        for ((known, chunk), header) in self.changes[changes.clone()].iter_mut().zip(chunks).zip(headers) {
            let applied = apply(state, chunk, header).filter(|applied| applied.is_valid)?;
            let LateChange { added, overwritten, increments, created, .. } =
                LateChange::new(chunk, header, applied, state.trees.merged())?;
            known.added = added;
            known.overwritten = overwritten;
            known.increments = increments;
            known.created = created;
        }
        Some(())
    }

    fn add_lives(&mut self, stamp: &Stamp) {
        for life in &stamp.lives {
            self.lives.entry(life.root).or_insert_with(|| (Arc::clone(life), None));
        }
    }

    fn add_private_elements(&mut self, change: &LateChange) {
        if !change.keeps_receipt {
            return;
        }

        let tree = self.state.trees.merged();
        for &value in change.added.iter().filter(|value| tree.is_value(**value)) {
            let slot = tree.slot_of(value);
            if tree.is_position(slot) && slot != value {
                self.private.insert((tree.id(slot), tree.id(value)));
            }
        }
    }
}

/// The questions of a replay.
impl OldLog {
    /// The state after the last change. Its serials are not those of [`OldLog::tree`].
    pub(super) const fn state(&self) -> &DocumentState {
        &self.state
    }

    /// The values after the last change of the window.
    pub(super) fn tree(&self) -> TreeRef<'_> {
        self.window.as_ref().map_or(&self.state, |window| &window.state).trees.merged()
    }

    /// The indexes of the late changes that can be replayed now.
    pub(super) fn window(&self) -> Range<usize> {
        self.window.as_ref().map_or(0..self.changes.len(), |window| window.changes.clone())
    }

    pub(super) fn changes(&self) -> &[LateChange] {
        &self.changes
    }

    /// Whether each change has seen all changes before it.
    pub(super) const fn is_linear(&self) -> bool {
        self.is_linear
    }

    /// The late change that has added a value or position.
    pub(super) fn change_of(&self, serial: Serial) -> Option<&LateChange> {
        self.change_with(self.tree().id(serial))
    }

    /// Whether a document has merged or replayed an operation of this log.
    pub(super) fn has_reached(&self, operation: Id, present: &DocumentState) -> bool {
        self.change_with(operation).is_none_or(|change| change.is_recorded_in(present))
    }

    fn change_with(&self, operation: Id) -> Option<&LateChange> {
        // All changes of an author after a late one are late too.
        let index = self.by_operation.last_up_to(operation)?;
        Some(&self.changes[*index])
    }

    /// The identity of the element that a replay inserts for this value.
    pub(super) fn replayed_identity(&self, value: Serial) -> Digest {
        let tree = self.tree();
        let slot = tree.slot_of(value);
        let id = tree.id(value);
        if self.private.contains(&(tree.id(slot), id)) { Digest::unique(id) } else { tree.identity(slot) }
    }

    /// All identities that an element can have in the present document.
    pub(super) fn identities(&self, slot: Serial) -> impl Iterator<Item = Digest> {
        self.identities_in(self.tree(), slot)
    }

    /// The identities of all elements of a list, later ones included.
    pub(super) fn identities_of_list(&self, list: Serial) -> BTreeSet<Digest> {
        let mut identities: BTreeSet<Digest> = self.tree().slots(list).flat_map(|slot| self.identities(slot)).collect();
        if self.window.is_some()
            && let Some(list) = self.at_end(list)
        {
            let end = self.state.trees.merged();
            identities.extend(end.slots(list).flat_map(|slot| self.identities_in(end, slot)));
        }
        identities
    }

    fn identities_in(&self, tree: TreeRef<'_>, slot: Serial) -> impl Iterator<Item = Digest> + use<'_> {
        let id = tree.id(slot);
        let private = self.private.range((id, Id::ROOT)..).take_while(move |(other, _)| *other == id);
        private.map(|(_, value)| Digest::unique(*value)).chain([tree.identity(slot)])
    }

    /// The other values that attempts of one request have written for the same array element; see
    /// [`corrections::duplicates()`].
    pub(super) fn duplicates(&self, value: Serial) -> Vec<Serial> {
        let tree = self.tree();
        self.duplicates.get(&tree.id(value)).into_iter().flatten().filter_map(|id| tree.find(*id)).collect()
    }

    /// Whether the list of a value has another, equal one that is removed.
    pub(super) fn has_removed_equal(&self, value: Serial) -> bool {
        let tree = self.tree();
        let shape_of = |value: Serial| Shown::new(tree, &[value]).shape();
        let mut by_list = self.removed_shapes.lock().unwrap_or_else(PoisonError::into_inner);
        let removed = by_list.entry(tree.container(value)).or_insert_with_key(|list| {
            let mut counts = BTreeMap::new();
            for removed in tree.children(*list).filter(|other| !tree.is_live(*other)) {
                *counts.entry(shape_of(removed)).or_default() += 1;
            }
            counts
        });

        let itself = usize::from(!tree.is_live(value));
        removed.get(&shape_of(value)).is_some_and(|count| *count > itself)
    }

    /// Whether the log has this value, and has not overwritten it.
    pub(super) fn is_live(&self, id: Id) -> bool {
        let end = self.state.trees.merged();
        end.find(id).is_some_and(|value| end.is_live(value))
    }

    /// Whether the log ends with a write at or inside this value that no removal has seen.
    pub(super) fn stays_uncovered(&self, value: Serial) -> bool {
        let end = self.state.trees.merged();
        self.at_end(value).is_some_and(|value| end.uncovered_at(value, true, &|_| false).is_some())
    }

    /// Whether the log ends with an increment of this author that no removal has seen.
    pub(super) fn has_uncovered_increment(&self, counter: Serial, author: &Author) -> bool {
        let tally = self.at_end(counter).and_then(|counter| self.state.trees.merged.tally(counter));
        tally.is_some_and(|tally| tally.uncovered.contains_key(author))
    }

    /// What a read would list for a removed value, with all late edits of it.
    pub(super) fn as_conflict(&self, value: Serial) -> Vec<Value> {
        self.at_end(value).map_or_default(|value| self.state.view_reader().as_conflict(&[value]))
    }

    /// The serial that a value has in [`OldLog::state`]. `None` if that has dropped it as overwritten.
    pub(super) fn at_end(&self, value: Serial) -> Option<Serial> {
        if self.window.is_none() { Some(value) } else { self.state.trees.merged().find(self.tree().id(value)) }
    }

    pub(super) fn root_of(&self, serial: Serial) -> Serial {
        self.tree().ancestors(serial).last().unwrap_or(serial)
    }

    /// The roots of the lives that a change begins, continues or ends, in ascending order.
    pub(super) fn roots_of(&self, change: &LateChange) -> impl DoubleEndedIterator<Item = Serial> {
        change.stamp.lives.iter().filter_map(|life| self.tree().pool.serial(life.root))
    }

    pub(super) fn life(&self, root: Serial) -> Option<&Life> {
        self.lives.get(&self.tree().id(root)).map(|(life, _)| &**life)
    }

    /// The late change that has begun a life.
    pub(super) fn creation_of(&self, root: Serial) -> Option<&LateChange> {
        let (_, creation) = self.lives.get(&self.tree().id(root))?;
        Some(&self.changes[(*creation)?])
    }

    /// The roots of the lives whose delete the creator of this one had seen.
    pub(super) fn replaced_by(&self, root: Serial) -> Vec<Serial> {
        let Some(life) = self.life(root) else { return Vec::new() };
        let replaced = self.lives.iter().filter(|(_, (earlier, _))| self.state.history.replaces(life, earlier));
        replaced.filter_map(|(root, _)| self.tree().pool.serial(*root)).collect()
    }

    /// Whether the log ends with a document whose creator had seen the delete of this life.
    pub(super) fn is_recreated(&self, root: Serial) -> bool {
        let is_replaced = |life| self.shown_lives().any(|(later, _)| self.state.history.replaces(later, life));
        self.life(root).is_some_and(is_replaced)
    }

    /// The lives that the log ends with, each with the index of its creation if that is late.
    fn shown_lives(&self) -> impl Iterator<Item = &(Arc<Life>, Option<usize>)> {
        let shown: &[Serial] = if self.state.exists() { &self.state.roots.shown } else { &[] };
        shown.iter().filter_map(|root| self.lives.get(&self.state.trees.pool.id(*root)))
    }

    /// Whether the log ends with a document that shows this life.
    pub(super) fn shows(&self, root: Serial) -> bool {
        self.shown_lives().any(|(life, _)| life.root == self.tree().id(root))
    }

    /// Whether the log ends with a document that has what the change wrote into this life, at least as a conflict.
    pub(super) fn keeps(&self, change: &LateChange, root: Serial) -> bool {
        let is_unseen_by = |recreation: &Arc<Life>| !self.state.history.sees(&recreation.clock, change.first);
        let mut replaced = self.state.roots.replaced.iter();
        let is_same = |other: Serial| self.state.trees.pool.id(other) == self.tree().id(root);
        let is_conflict = replaced.any(|life| is_same(life.root) && life.recreations.iter().all(is_unseen_by));
        self.shows(root) || (is_conflict && self.state.exists())
    }

    /// Whether the log ends with a late creation that has seen an operation, and so has discarded it.
    pub(super) fn is_seen_by_recreation(&self, operation: Id) -> bool {
        let mut creations = self.shown_lives().filter_map(|(_, creation)| Some(&self.changes[(*creation)?]));
        creations.any(|creation| self.state.history.sees(&creation.stamp.clock, operation))
    }

    /// Whether the document that a change has edited was neither deleted nor expired afterwards.
    pub(super) fn has_lasted(&self, change: &LateChange) -> bool {
        self.roots_of(change).any(|root| self.shows(root))
    }

    /// How many changes of the present document this log lacks.
    pub(super) fn lacked_changes(&self, present: &DocumentState) -> u64 {
        let lacked = |(author, seq): (Author, u64)| seq.saturating_sub(self.state.history.applied_prefix(&author).seq);
        present.history.last_changes().map(lacked).sum()
    }
}

impl LateChange {
    fn new(chunk: &Bytes, header: &ChangeHeader, applied: WatchedChange, tree: TreeRef<'_>) -> Option<Self> {
        let WatchedChange { stamp, rules, journal: Journal { mut overwritten, increments }, .. } = applied;
        let first = Id { counter: u32::try_from(header.start_op).ok()?, author: stamp.author };
        let added = added_by(tree, first, stamp.progress.last_op);
        overwritten.retain(|value| !tree.id(*value).is_since(first));

        let created = stamp.begun_life().and_then(|life| tree.pool.serial(life.root));

        // Only a receipt makes two increments count once.
        let note = note_of(chunk, rules)?;
        let counts =
            !increments.is_empty() || added.iter().any(|value| matches!(tree.datum(*value), Datum::Counter(_)));
        let keeps_receipt = counts || receipts::is_kept(tree, &note, first, &added);

        let receipt = request_of(&note, first, header.seq);
        let is_silent = note.is_silent(header.ops) || (header.ops == 0 && created.is_none());
        let inserts_by_diff = note.roles.iter().any(|(_, role)| matches!(role, OpRole::Follows(_)));
        let mut record = note.replays.unwrap_or_default();
        record.keys.retain(|&(key, edit)| is_of_client(edit) && (key, edit) != receipt.hashes());

        Some(Self {
            index: 0,
            first,
            wall: header.wall,
            editor: None,
            created,
            receipt,
            keeps_receipt,
            record,
            has_other_attempt: false,
            concurrent_attempts: Vec::new(),
            inserts_by_diff,
            extended_arrays: if inserts_by_diff { extended_arrays(tree, &added) } else { Vec::new() },
            counts,
            is_silent,
            is_legacy: rules == Rules::Legacy,
            stamp,
            added,
            overwritten,
            increments,
        })
    }

    pub(super) fn actor(&self) -> Author {
        self.stamp.author
    }

    pub(super) fn seq(&self) -> u64 {
        self.stamp.progress.seq
    }

    /// Its editor, unless it is a part of an expiry.
    pub(super) fn user(&self) -> Option<&Editor> {
        self.editor.as_ref().filter(|editor| !editor.is_expiry())
    }

    pub(super) fn client_key(&self) -> Option<(KeyHash, EditHash)> {
        Some(self.receipt.hashes()).filter(|(_, edit)| is_of_client(*edit))
    }

    /// The actor and sequence number of its first original, which all replays of that share.
    pub(super) fn name(&self) -> (Author, u64) {
        self.record.first_original().unwrap_or((self.actor(), self.seq()))
    }

    /// The values and markers that it has added or incremented.
    pub(super) fn written(&self) -> impl Iterator<Item = Serial> {
        self.added.iter().copied().chain(self.increments.iter().map(|(counter, _)| *counter))
    }

    /// The values of the array elements that it has removed or replaced.
    pub(super) fn removed_elements(&self, old: TreeRef<'_>) -> Vec<Serial> {
        self.overwritten.iter().copied().filter(|value| old.is_position(old.slot_of(*value))).collect()
    }

    /// The number of its effects.
    pub(super) const fn work(&self) -> usize {
        self.added.len() + self.overwritten.len() + self.increments.len()
    }

    /// How far a document has merged or replayed the changes of its actor.
    pub(super) fn progress_in(&self, present: &DocumentState) -> Replayed {
        present.progress(&self.actor())
    }

    /// Whether a document has merged or replayed this change, or else all of its originals.
    pub(super) fn is_recorded_in(&self, present: &DocumentState) -> bool {
        if links::is_branch_actor(&self.actor()) {
            return present.receipts.attempts_of(&self.receipt) > 0;
        }

        let last_seq = |progress: Replayed| if self.counts { progress.increments } else { progress.fields };
        let is_recorded = |(actor, done): &(Author, Replayed)| last_seq(present.progress(actor)) >= last_seq(*done);
        let originals = &self.record.changes;
        last_seq(self.progress_in(present)) >= self.seq()
            || (!originals.is_empty() && originals.iter().all(is_recorded))
    }

    /// Whether a document has another attempt of its request.
    pub(super) fn is_retried_in(&self, present: &DocumentState) -> bool {
        present.receipts.attempts_of(&self.receipt) > 0 && !self.is_recorded_in(present)
    }

    /// Call when the tree to which its serials belong is about to be pruned.
    fn forget_serials(&mut self) {
        self.added = Vec::new();
        self.overwritten = Vec::new();
        self.increments = Vec::new();
        self.created = None;
    }

    fn has_operations(&self) -> bool {
        self.stamp.progress.last_op >= self.first.counter
    }
}

/// Sorts late changes by their ids. An empty change shares its counter with its successors, and must stay before them.
pub(super) fn order_of<A>(start_op: u64, has_operations: bool, actor: A) -> (u64, Option<A>) {
    (start_op, has_operations.then_some(actor))
}

/// Returns `None` if the change does not follow the state.
fn apply(state: &mut DocumentState, chunk: &Bytes, header: &ChangeHeader) -> Option<WatchedChange> {
    let steps = TreeSteps::decode(chunk, &mut state.trees.pool).ok()?;
    state.trees.merged.begin_journal();
    let outcome = state.apply(header, steps);
    let (Ok(rules) | Err(Invalid::Operations(rules))) = outcome else { return None };

    let stamp = Arc::clone(state.history.stamp(&header.hash)?);
    Some(WatchedChange { stamp, rules, journal: state.trees.merged.end_journal(), is_valid: outcome.is_ok() })
}

/// The values and markers of consecutive operations. One operation can both replace an element and move it.
fn added_by(tree: TreeRef<'_>, first: Id, last_op: u32) -> Vec<Serial> {
    let mut added = Vec::new();
    for operation in
        (first.counter..=last_op).filter_map(|counter| tree.pool.serial(Id { counter, author: first.author }))
    {
        if tree.is_value(operation) {
            added.push(operation);
        }
        added.extend(tree.position_of(operation).filter(|position| tree.marker(*position).is_some()));
    }
    added
}

/// The names of the fields around a list. Indexes do not matter, because a body has all of an array or none of it.
pub(super) fn path_of(tree: TreeRef<'_>, list: Serial) -> Vec<String> {
    tree.names_around(list).map(str::to_owned).collect()
}

fn extended_arrays(tree: TreeRef<'_>, added: &[Serial]) -> Vec<Vec<String>> {
    let positions = added.iter().filter(|added| tree.is_position(**added));
    let lists: BTreeSet<Serial> = positions.map(|position| tree.container(*position)).collect();
    let paths: BTreeSet<Vec<String>> = lists.into_iter().map(|list| path_of(tree, list)).collect();
    paths.into_iter().collect()
}

/// A change without a note gets an empty one.
fn note_of(chunk: &Bytes, rules: Rules) -> Option<Note> {
    if rules != Rules::Current {
        return Some(Note::default());
    }
    let mut pool = Pool::default();
    TreeSteps::decode(chunk, &mut pool).ok()?.take_note(&mut pool).ok()?
}

/// The request that a change carries out or replays. A change without one gets a key that every server derives alike.
fn request_of(note: &Note, first: Id, seq: u64) -> Receipt {
    let replayed = Original::from_note(note, first).map(|original| original.request);
    replayed.or(note.receipt).unwrap_or_else(|| Receipt::from_hashes(derived_key(&first.author, seq), DERIVED_KEY))
}

fn is_of_client(edit: EditHash) -> bool {
    edit != DERIVED_KEY && edit != CORRECTION
}
