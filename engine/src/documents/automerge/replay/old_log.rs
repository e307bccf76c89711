//! Applies the old log of a returning server once more, to learn what each late change has done. The resulting state
//! keeps every overwritten value.
//!
//! What a change has added, overwritten and incremented is read from the merged tree, so it means the same for the
//! changes of all releases.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use super::receipts;
use crate::documents::automerge::corrections;
use crate::documents::automerge::document::AutomergeDocument;
use crate::documents::automerge::format::{
    Author, ByOperation, CORRECTION, Digest, Id, Note, OpRole, Original, Receipt, links,
};
use crate::documents::automerge::read::Shown;
use crate::documents::automerge::state::{DocumentState, HeldChange, Invalid, Rules};
use crate::documents::automerge::trees::{Datum, Journal, Life, Pool, Serial, Stamp, TreeRef, TreeSteps};
use crate::documents::lineage::{DERIVED_KEY, EditHash, KeyHash, ReplayRecord, Replayed, derived_key};
use crate::documents::{ChangeHeader, Document, Editor};
use crate::time::Wall;

#[derive(Debug)]
pub(crate) struct OldLog {
    state: DocumentState,
    /// The late changes in the order of their ids. It is causal, and every server that holds them chooses the same.
    changes: Vec<LateChange>,
    /// The index of each late change with operations.
    by_operation: ByOperation<usize>,
    /// Every life by its root, with the index of its creation if that is late.
    lives: BTreeMap<Serial, (Arc<Life>, Option<usize>)>,
    /// The slots and values of the elements that a change has replaced although it [keeps its receipt](receipts). If a
    /// replay has to bring such an element back, it uses an identity that no other request has.
    private: BTreeSet<(Serial, Serial)>,
    duplicates: BTreeMap<Serial, Vec<Serial>>,
    is_linear: bool,
    /// How many removed values of each shape a list has, once a replay has asked.
    removed_shapes: Mutex<BTreeMap<Serial, BTreeMap<Digest, usize>>>,
}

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
    /// It adds to a counter, or begins one.
    pub(super) counts: bool,
    /// It holds no write of a client, as a correction does.
    pub(super) is_silent: bool,
    pub(super) is_legacy: bool,
}

impl OldLog {
    /// Applies the document's changes once more, and watches the late ones. Returns `None` if one does not apply.
    pub(crate) fn new(document: &AutomergeDocument, is_late: &dyn Fn(&ChangeHeader) -> bool) -> Option<Self> {
        let source = document.built.source();
        let (_, state) = source.restarted().ok()?;
        let mut log = Self::from_state(state);

        // A delete cannot name its editor, so an empty change before it does.
        let mut announced: BTreeMap<Author, Editor> = BTreeMap::new();
        for held in source.changes() {
            let (stamp, journal) = log.apply(held)?;
            let named = AutomergeDocument::editor(&held.chunk);
            let previous = announced.remove(&stamp.author);
            if let Some(editor) = &named
                && held.header.ops == 0
            {
                announced.insert(stamp.author, editor.clone());
            }

            if is_late(&held.header) {
                let editor = if stamp.is_delete { previous } else { named };
                log.changes.push(LateChange { editor, ..LateChange::new(held, stamp, journal, log.tree())? });
            }
        }

        log.index_changes();
        Some(log)
    }

    /// A log without late changes, which begins at this state.
    pub(super) fn from_state(state: DocumentState) -> Self {
        let mut log = Self {
            state,
            changes: Vec::new(),
            by_operation: ByOperation::default(),
            lives: BTreeMap::new(),
            private: BTreeSet::new(),
            duplicates: BTreeMap::new(),
            is_linear: true,
            removed_shapes: Mutex::default(),
        };
        for stamp in log.state.history.head_stamps() {
            log.add_lives(&stamp);
        }
        log
    }

    /// Adds the document's last changes as late ones, which name no editor. The log must have all its other changes.
    pub(super) fn with_last_changes_of(mut self, document: &AutomergeDocument, count: usize) -> Option<Self> {
        let changes = document.built.source().changes();
        for held in &changes[changes.len().checked_sub(count)?..] {
            let (stamp, journal) = self.apply(held)?;
            self.changes.push(LateChange::new(held, stamp, journal, self.tree())?);
        }

        self.index_changes();
        Some(self)
    }

    pub(super) const fn state(&self) -> &DocumentState {
        &self.state
    }

    pub(super) const fn tree(&self) -> TreeRef<'_> {
        self.state.trees.merged()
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
        if self.private.contains(&(slot, value)) { Digest::unique(tree.id(value)) } else { tree.identity(slot) }
    }

    /// All identities that an element can have in the present document.
    pub(super) fn identities(&self, slot: Serial) -> impl Iterator<Item = Digest> {
        let private = self.private.range((slot, Serial::ROOT)..(slot, Serial::INVALID));
        private.map(|(_, value)| self.replayed_identity(*value)).chain([self.tree().identity(slot)])
    }

    /// The other values that attempts of one request have written for the same array element; see
    /// [`corrections::duplicates()`].
    pub(super) fn duplicates(&self, value: Serial) -> &[Serial] {
        self.duplicates.get(&value).map_or(&[], Vec::as_slice)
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
        self.tree().find(id).is_some_and(|value| self.tree().is_live(value))
    }

    pub(super) fn root_of(&self, serial: Serial) -> Serial {
        self.tree().ancestors(serial).last().unwrap_or(serial)
    }

    /// The roots of the lives that a change begins, continues or ends, in ascending order.
    pub(super) fn roots_of(&self, change: &LateChange) -> impl DoubleEndedIterator<Item = Serial> {
        change.stamp.lives.iter().filter_map(|life| self.tree().pool.serial(life.root))
    }

    pub(super) fn life(&self, root: Serial) -> Option<&Life> {
        self.lives.get(&root).map(|(life, _)| &**life)
    }

    /// The late change that has begun a life.
    pub(super) fn creation_of(&self, root: Serial) -> Option<&LateChange> {
        let (_, creation) = self.lives.get(&root)?;
        Some(&self.changes[(*creation)?])
    }

    /// The roots of the lives whose delete the creator of this one had seen.
    pub(super) fn replaced_by(&self, root: Serial) -> Vec<Serial> {
        let Some(life) = self.life(root) else { return Vec::new() };
        let replaced = self.lives.iter().filter(|(_, (earlier, _))| self.state.history.replaces(life, earlier));
        replaced.map(|(root, _)| *root).collect()
    }

    /// Whether the log ends with a document that shows this life.
    pub(super) fn shows(&self, root: Serial) -> bool {
        self.state.exists() && self.state.roots.shown.contains(&root)
    }

    /// Whether the log ends with a document that has what the change wrote into this life, at least as a conflict.
    pub(super) fn keeps(&self, change: &LateChange, root: Serial) -> bool {
        let is_unseen_by = |recreation: &Arc<Life>| !self.state.history.sees(&recreation.clock, change.first);
        let mut replaced = self.state.roots.replaced.iter();
        let is_conflict = replaced.any(|life| life.root == root && life.recreations.iter().all(is_unseen_by));
        self.shows(root) || (is_conflict && self.state.exists())
    }

    /// Whether the log ends with a late creation that has seen an operation, and so has discarded it.
    pub(super) fn is_seen_by_recreation(&self, operation: Id) -> bool {
        let mut creations = self.state.roots.shown.iter().filter_map(|root| self.creation_of(*root));
        self.state.exists() && creations.any(|creation| self.state.history.sees(&creation.stamp.clock, operation))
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

    fn apply(&mut self, held: &HeldChange) -> Option<(Arc<Stamp>, Journal)> {
        let steps = TreeSteps::decode(&held.chunk, &mut self.state.trees.pool).ok()?;
        self.state.trees.merged.begin_journal();
        if self.state.apply(&held.header, steps) == Err(Invalid::Header) {
            return None;
        }

        let stamp = Arc::clone(self.state.history.stamp(&held.header.hash)?);
        self.add_lives(&stamp);
        self.is_linear &= stamp.clock.has_no_exceptions();
        Some((stamp, self.state.trees.merged.end_journal()))
    }

    fn add_lives(&mut self, stamp: &Stamp) {
        for life in &stamp.lives {
            if let Some(root) = self.state.trees.pool.serial(life.root) {
                self.lives.entry(root).or_insert_with(|| (Arc::clone(life), None));
            }
        }
    }

    /// Derives all else from the state and the changes.
    fn index_changes(&mut self) {
        self.duplicates = corrections::duplicates(&self.state);
        self.removed_shapes = Mutex::default();

        // An empty change shares its counter with its successors, and must stay before them.
        self.changes.sort_by_key(|change| (change.first.counter, change.has_operations().then_some(change.actor())));

        let mut concurrent_attempts = self.state.attempts.concurrent_attempts();
        for (index, change) in self.changes.iter_mut().enumerate() {
            change.index = index;
            change.has_other_attempt = self.state.receipts.attempts_of(&change.receipt) > 1;
            change.concurrent_attempts = concurrent_attempts.remove(&change.first).unwrap_or_default();
            if change.has_operations() {
                self.by_operation.insert(change.first, index);
            }
            if let Some((_, creation)) = change.created.and_then(|root| self.lives.get_mut(&root)) {
                *creation = Some(index);
            }

            if change.keeps_receipt {
                let tree = self.state.trees.merged();
                let values = change.added.iter().filter(|value| tree.is_value(**value));
                let placed = values.map(|value| (tree.slot_of(*value), *value));
                self.private.extend(placed.filter(|(slot, value)| tree.is_position(*slot) && slot != value));
            }
        }
    }
}

impl LateChange {
    fn new(held: &HeldChange, stamp: Arc<Stamp>, journal: Journal, tree: TreeRef<'_>) -> Option<Self> {
        let first = Id { counter: u32::try_from(held.header.start_op).ok()?, author: stamp.author };
        let added = added_by(tree, first, stamp.progress.last_op);
        let Journal { mut overwritten, increments } = journal;
        overwritten.retain(|value| !tree.id(*value).is_since(first));

        let created = stamp.begun_life().and_then(|life| tree.pool.serial(life.root));

        // Only a receipt makes two increments count once.
        let note = note_of(held)?;
        let counts =
            !increments.is_empty() || added.iter().any(|value| matches!(tree.datum(*value), Datum::Counter(_)));
        let keeps_receipt = counts || receipts::is_kept(tree, &note, first, &added);

        let receipt = request_of(&note, first, held.header.seq);
        let is_silent = note.is_silent(held.header.ops) || (held.header.ops == 0 && created.is_none());
        let mut record = note.replays.unwrap_or_default();
        record.keys.retain(|&(key, edit)| is_of_client(edit) && (key, edit) != receipt.hashes());

        Some(Self {
            index: 0,
            first,
            wall: held.header.wall,
            editor: None,
            created,
            receipt,
            keeps_receipt,
            record,
            has_other_attempt: false,
            concurrent_attempts: Vec::new(),
            inserts_by_diff: note.roles.iter().any(|(_, role)| matches!(role, OpRole::Follows(_))),
            counts,
            is_silent,
            is_legacy: held.rules == Rules::Legacy,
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

    fn has_operations(&self) -> bool {
        self.stamp.progress.last_op >= self.first.counter
    }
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

/// A change without a note gets an empty one.
fn note_of(held: &HeldChange) -> Option<Note> {
    if held.rules != Rules::Current {
        return Some(Note::default());
    }
    let mut pool = Pool::default();
    TreeSteps::decode(&held.chunk, &mut pool).ok()?.take_note(&mut pool).ok()?
}

/// The request that a change carries out or replays. A change without one gets a key that every server derives alike.
fn request_of(note: &Note, first: Id, seq: u64) -> Receipt {
    let replayed = Original::from_note(note, first).map(|original| original.request);
    replayed.or(note.receipt).unwrap_or_else(|| Receipt::from_hashes(derived_key(&first.author, seq), DERIVED_KEY))
}

fn is_of_client(edit: EditHash) -> bool {
    edit != DERIVED_KEY && edit != CORRECTION
}
