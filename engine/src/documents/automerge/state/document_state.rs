//! The state of a document, which results from applying its changes.
//!
//! [`DocumentState::apply`] takes five steps:
//!
//! 1. It computes the change's [`Stamp`], which says what the author had seen, and remembers it.
//! 2. It applies the operations to both trees.
//! 3. It records where the plain tree may have drifted, so that the next writer makes it read like the merged one.
//! 4. It records what a server may have to correct: concurrent attempts of one request, and silent changes.
//! 5. It remembers the receipt of the client's request, so that a retry does not count twice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::attempts::ConcurrentAttempts;
use super::frontiers::Frontiers;
use super::repeats::Repeats;
use super::replays::{ConcurrentReplays, ReplayedChange};
use super::revivals::Revivals;
use super::snapshot;
use crate::documents::automerge::format::{Author, Id, Increment, Note, Original, Receipts, author, links, note};
use crate::documents::automerge::read::{Object, Shown, ViewReader};
use crate::documents::automerge::trees::{
    AuthorPrefix, Flag, History, Life, LifeRoots, MergeOutcome, ReplacedLife, SeenOps, Stamp, TreePair, TreeStep,
    TreeSteps, all_lives, lives_left, narrow,
};
use crate::documents::json::{Size, pointer_tokens};
use crate::documents::lineage::Replayed;
use crate::documents::{ACTOR_BYTES, ChangeHeader, ChangeKind, OPERATION_COUNTER_MAX};
use crate::identity::ChangeHash;

/// A state is serialised as an [image](super::image).
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct DocumentState {
    pub(crate) history: History,
    pub(crate) trees: TreePair,
    pub(crate) roots: LifeRoots,
    /// The versions whose values the trees still hold.
    pub(super) frontiers: Frontiers,
    /// Whether the plain tree may also have drifted where no slot is marked as touched.
    pub(crate) may_drift_anywhere: bool,
    /// How many edits in a row have left the plain tree alone, because its update did not fit into their changes.
    pub(crate) edits_without_plain: u32,
    /// The idempotency keys of the applied requests.
    pub(crate) receipts: Receipts,
    /// The concurrent attempts of one request, which may have duplicated array elements.
    pub(crate) attempts: ConcurrentAttempts,
    /// The silent changes that may have undone a delete.
    pub(crate) revivals: Revivals,
    /// How far the late changes of each author were replayed.
    pub(crate) replayed: BTreeMap<Author, Replayed>,
    /// The concurrent replays of one late change.
    pub(crate) replays: ConcurrentReplays,
    /// The changes that depend on what a concurrent one has written.
    pub(crate) repeats: Repeats,
    /// The state began at a base snapshot of release 0.1.0, which drops notes. Later notes may name what it lacks.
    pub(super) may_lack_notes: bool,
}

/// Which rules a change was written for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rules {
    /// It has a note.
    Current,
    /// An edit by release 0.1.0.
    Legacy,
    /// Every release writes it alike: a first creation, an empty change or a delete.
    Either,
}

/// Why a change is invalid. The verdict depends only on the change and its ancestors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Invalid {
    /// The state is unchanged.
    Header,
    /// The change is applied without its invalid operations.
    Operations(Rules),
}

/// A change that both trees hold.
struct AppliedChange<'a> {
    header: &'a ChangeHeader,
    stamp: &'a Arc<Stamp>,
    /// The id of its first operation.
    first: Id,
    /// The change's valid operations. The operations that encode its note are omitted.
    steps: &'a [TreeStep],
    note: Option<&'a Note>,
    /// Its last increment, if it was applied by its note.
    increment: Option<Increment>,
    /// The late change that it replays.
    original: Option<Original>,
}

impl DocumentState {
    pub(crate) fn new(history: History) -> Self {
        Self {
            history,
            trees: TreePair::default(),
            roots: LifeRoots::default(),
            frontiers: Frontiers::default(),
            may_drift_anywhere: false,
            edits_without_plain: 0,
            receipts: Receipts::default(),
            attempts: ConcurrentAttempts::default(),
            revivals: Revivals::default(),
            replayed: BTreeMap::new(),
            replays: ConcurrentReplays::default(),
            repeats: Repeats::default(),
            may_lack_notes: false,
        }
    }

    /// Takes trees that were restored from their pruned parts.
    pub(super) fn set_trees(&mut self, trees: TreePair) {
        self.trees = trees;
        self.roots = LifeRoots::default();
        self.follow_lives();
        self.forget_drift();
        self.may_drift_anywhere = true;
    }

    /// Keeps only the values that are live at the heads, or after one of the `wanted` changes. After `None`, the state
    /// is unusable.
    pub(crate) fn prune(&mut self, wanted: impl Iterator<Item = ChangeHash>) -> Option<()> {
        /// With more frontiers, a pruning would take long and drop little.
        const FRONTIERS_MAX: usize = 1_024;

        self.frontiers.advance(&self.history, wanted);
        if self.frontiers.kept().len() <= FRONTIERS_MAX { snapshot::prune(self) } else { Some(()) }
    }

    /// The [repeats](super::repeats), and the changes that they repeat. No pruning may drop their versions.
    pub(crate) const fn repeated(&self) -> &BTreeSet<ChangeHash> {
        self.repeats.changes()
    }

    /// The document as reads show it.
    pub(crate) fn shown(&self) -> Shown<'_> {
        Shown::new(self.trees.merged(), &self.roots.shown)
    }

    pub(crate) fn value_at(&self, pointer: &str) -> Option<Value> {
        let tokens = pointer_tokens(pointer)?;
        tokens.iter().try_fold(self.shown(), |parent, token| parent.child(token)).map(|found| found.value())
    }

    /// Whether the document was created, and is not deleted.
    pub(crate) fn exists(&self) -> bool {
        !self.roots.lives.is_empty() && self.history.head_stamps().iter().any(|head| !head.is_delete)
    }

    /// How far the document has merged or replayed an author's changes.
    pub(crate) fn progress(&self, author: &Author) -> Replayed {
        let merged = self.history.applied_prefix(author).seq;
        let mut progress = self.replayed.get(author).copied().unwrap_or_default();
        progress.merge(Replayed { fields: merged, increments: merged, conflicts: 0 });
        progress
    }

    /// The size of the document if it is not contested, and otherwise an upper bound.
    pub(crate) fn size_max(&self) -> Size {
        self.trees.merged.size_max(&self.roots.shown)
    }

    pub(crate) const fn view_reader(&self) -> ViewReader<'_> {
        ViewReader::new(&self.trees, &self.history)
    }

    pub(crate) fn view(&self) -> Object<'_> {
        self.view_reader().document(&self.roots)
    }

    /// Whether a read may have to choose between concurrent writes. If not, there is no conflict.
    pub(crate) fn is_contested(&self) -> bool {
        self.roots.lives.len() > 1 || self.roots.shown.iter().any(|root| self.trees.merged.has(*root, Flag::Contested))
    }

    /// Adds a change to the history and to both trees. Its parents must have been applied.
    pub(crate) fn apply(&mut self, header: &ChangeHeader, mut change: TreeSteps) -> Result<Rules, Invalid> {
        let mut note = change.take_note(&mut self.trees.pool).map_err(|_| Invalid::Header)?;
        let (stamp, rules) = stamp(&self.history, header, note.as_ref()).ok_or(Invalid::Header)?;
        self.history.push(header.hash, &header.deps, Arc::clone(&stamp));

        // Only a forged note mentions an author without a change among its ancestors. Releases 0.1.1 and 0.1.2 accept
        // it unless such a change has arrived first. To ignore the mention gives their verdict in every order of
        // arrival. They always refuse a misplaced role, which must therefore stay.
        if let Some(note) = &mut note
            && note.are_roles_in_place(change.steps.len())
        {
            note.remove_mentions(|id| !self.history.sees_author(&stamp.clock, &id.author));
        }
        let note = note.as_ref();

        let first = Id { counter: u32::try_from(header.start_op).unwrap_or(u32::MAX), author: stamp.author };
        let MergeOutcome { is_valid, increment } = self.apply_operations(&mut change, first, note, &stamp);

        // A removal that leaves the plain tree alone needs no operation at all.
        let removes_only_by_note = change.steps.is_empty() && note.is_some_and(|note| !note.overwrites.is_empty());
        if removes_only_by_note || change.uses_only_scratch_field() {
            self.edits_without_plain += 1;
        } else if !change.steps.is_empty() {
            self.edits_without_plain = 0;
        }

        let original = note.and_then(|note| Original::from_note(note, first));
        let change = AppliedChange { header, stamp: &stamp, first, steps: &change.steps, note, increment, original };
        if self.history.heads().len() > 1 || !self.roots.are_those_of(&stamp.lives) {
            self.follow_lives();
        }
        if self.has_removed_drift(&change, rules) {
            self.forget_drift();
        }
        self.track_corrections(&change);
        self.track_replays(&change);
        self.remember_request(&change);

        if is_valid { Ok(rules) } else { Err(Invalid::Operations(rules)) }
    }

    /// Applies the operations, which begin with the id `first`, to both trees. Drops the invalid ones from `change`.
    fn apply_operations(
        &mut self,
        change: &mut TreeSteps,
        first: Id,
        note: Option<&Note>,
        stamp: &Stamp,
    ) -> MergeOutcome {
        let Self { history, trees, roots, repeats, may_lack_notes, .. } = self;
        trees.pool.add_ids(first, change.serials.len);

        // Each creation of the document has its own top-level map. The change writes into the greatest.
        let root = trees.prepare(stamp.lives.last().map_or(Id::ROOT, |life| life.root));
        if roots.lives.is_empty()
            && let Some(outcome) = trees.apply_creation(change, note, root)
        {
            trees.plain = trees.merged.to_plain(root);
            return outcome;
        }

        // The plain tree goes first, and drops the invalid operations.
        let has_seen = |id: Id| history.sees(&stamp.clock, id);
        let seen = if stamp.clock.has_no_exceptions() { SeenOps::All } else { SeenOps::Only(&has_seen) };
        let are_steps_valid = trees.apply_plain(change, seen);

        // The merged tree follows the note, if there is a usable one.
        let note = note.filter(|note| !*may_lack_notes || trees.can_follow(change, note, seen));
        if note.is_some_and(|note| !note.references().all(has_seen)) {
            return MergeOutcome { is_valid: false, increment: None };
        }
        let lacks_receipt = |insertion, identity| repeats.lacks_receipt(insertion, identity);
        let outcome = trees.apply_merged(change, note, root, seen, &lacks_receipt);
        MergeOutcome { is_valid: outcome.is_valid && are_steps_valid, ..outcome }
    }

    /// Whether the change's author has made the plain tree read like the merged one, for all that this state holds.
    fn has_removed_drift(&self, change: &AppliedChange<'_>, rules: Rules) -> bool {
        if rules == Rules::Legacy || !change.stamp.clock.has_no_exceptions() {
            return false;
        }

        // A returning server's replay leaves that to a later change. For a write with a base, the last operation tells.
        let has_base = change.original.is_some_and(|original| original.is_of_branch());
        if change.note.is_some_and(|note| note.replays.is_some()) && !has_base {
            return false;
        }

        // A writer that leaves the plain tree alone has no operations, or ends by clearing the scratch field.
        let updates_plain = change.steps.last().is_some_and(|last| !last.is_in_scratch_field());

        // After a base snapshot without notes, the author may have read another merged tree than this state does.
        updates_plain && !self.may_lack_notes
    }

    /// Call once the plain tree reads like the merged one.
    pub(crate) fn forget_drift(&mut self) {
        self.may_drift_anywhere = false;
        self.trees.merged.forget_touched();
        self.trees.plain.forget_touched();
    }

    /// Updates the roots after the heads have changed.
    fn follow_lives(&mut self) {
        let lives = lives_left(&self.history.head_stamps());
        if self.roots.are_those_of(&lives) {
            return;
        }

        let mut roots = LifeRoots::default();
        for life in lives.iter().rev() {
            let root = self.trees.prepare(life.root);
            let recreations: Vec<_> =
                lives.iter().filter(|other| self.history.replaces(other, life)).cloned().collect();
            if recreations.is_empty() {
                roots.shown.push(root);
            } else {
                roots.replaced.push(ReplacedLife { root, recreations });
            }
        }
        self.roots = LifeRoots { lives, ..roots };
        self.may_drift_anywhere = true;
    }

    /// Tracks the two results of a merge that a server corrects later: an array element that two attempts have both
    /// inserted, and a delete that has lost only to the engine's own changes.
    fn track_corrections(&mut self, change: &AppliedChange<'_>) {
        let AppliedChange { header, stamp, first, steps, note, increment, .. } = *change;
        let Self { history, attempts, revivals, repeats, .. } = self;
        let seen = |id: Id| history.sees(&stamp.clock, id);

        // Increments need no correction, because their receipts make them count once.
        if let Some(note) = note
            && increment.is_none()
        {
            attempts.handle_change(note, change.original, stamp, first, header.wall, &seen);
        }

        // A replay can insert elements beside its increment.
        if let Some(note) = note
            && (increment.is_none() || note.replays.is_some())
        {
            repeats.handle_change(header.hash, first, note, &seen);
        }

        // An attempt that this change has not seen may bring a removed element back.
        let may_remove_values =
            steps.iter().any(|step| step.preds.len > 0) || note.is_some_and(|note| !note.overwrites.is_empty());
        if may_remove_values {
            attempts.handle_removal(&seen);
        }

        // A change that holds no client's write must not keep a deleted document alive.
        let only_records_replay = steps.is_empty() && note.is_some_and(|note| note.replays.is_some());
        let is_by_engine = only_records_replay || (note.is_some() && attempts.is_correction(first));
        revivals.handle_change(stamp, header.ops, is_by_engine);
    }

    fn track_replays(&mut self, change: &AppliedChange<'_>) {
        let AppliedChange { stamp, first, note, increment, .. } = *change;
        if let Some(note) = note
            && let Some(record) = &note.replays
            && let Some(Original { name: original, request }) = change.original
        {
            let (request, _) = request.hashes();
            let incremented = increment.map(|increment| increment.counter);
            let replay = ReplayedChange { first, last_op: stamp.progress.last_op, request, original, incremented };
            self.replays.handle_replay(replay, record, &|id| self.history.sees(&stamp.clock, id));
            if let Some(life) = stamp.begun_life() {
                self.replays.handle_creation(life.root, first);
            } else if stamp.lives.iter().any(|life| links::has_link_to(note, life.root)) {
                self.replays.handle_joining_creation(first);
            }
        }

        if self.attempts.is_correction(first) && note.is_some_and(Note::writes_rivals) {
            self.replays.handle_correction(first, stamp.progress.last_op);
        }
        if !stamp.clock.has_no_exceptions() {
            self.replays.handle_concurrent_change();
        }
    }

    /// Remembers the late edits that the change replays and the request that it carries out, so that each counts once.
    fn remember_request(&mut self, change: &AppliedChange<'_>) {
        let AppliedChange { stamp, note, increment, .. } = *change;
        let Self { history, trees, receipts, replayed, .. } = self;
        let seen = |id: Id| history.sees(&stamp.clock, id);

        if let Some(record) = note.and_then(|note| note.replays.as_ref()) {
            record.changes.iter().for_each(|(author, progress)| replayed.entry(*author).or_default().merge(*progress));
            record.keys.iter().for_each(|(key, edit)| receipts.remember(*key, *edit));
        }

        let Some(note @ Note { receipt: Some(receipt), .. }) = note else { return };
        if change.steps.is_empty() && *note == (Note { receipt: note.receipt, ..Note::default() }) {
            return receipts.remember_renewal(receipt);
        }

        // If several attempts increment, the one with the lowest id counts.
        for (duplicate, counted_in) in receipts.record(receipt, increment, &seen) {
            trees.merged.mark_duplicate_increment(&trees.pool, duplicate, counted_in);
        }
    }

    /// Estimates the bytes that the state takes in memory.
    pub(crate) fn weight(&self) -> usize {
        /// The state itself, and the smallest allocations of its maps.
        const EMPTY_BYTES: usize = 3_000;
        const REPLAYED_BYTES: usize = 120;

        let observers = self.attempts.weight() + self.revivals.weight() + self.replays.weight() + self.repeats.weight();
        let requests = self.receipts.weight() + observers;
        EMPTY_BYTES + self.history.weight() + self.trees.weight() + requests + self.replayed.len() * REPLAYED_BYTES
    }
}

/// Computes a change's stamp, and the rules that it was written for. `None` if it does not follow the applied changes.
///
/// The stamp also names the lives that the change belongs to: a creation starts one, an edit continues those of its
/// parents, and a delete ends them.
fn stamp(history: &History, header: &ChangeHeader, note: Option<&Note>) -> Option<(Arc<Stamp>, Rules)> {
    if header.actor.0.len() != ACTOR_BYTES || history.contains(&header.hash) {
        return None;
    }
    let author = author(&header.actor.0)?;
    let parents = history.parents(&header.deps)?;
    let clock = history.clock_after(&parents);

    let parents_last_op = u64::from(history.last_op_of(&header.deps));
    let last_op = parents_last_op + header.ops;
    let has_next_counters = last_op <= OPERATION_COUNTER_MAX && header.start_op == parents_last_op + 1;
    if !has_next_counters || !history.is_next(&clock, &author, header.seq) {
        return None;
    }

    let last_op = u32::try_from(last_op).ok()?;
    let is_first_creation = parents.iter().all(|parent| parent.lives.is_empty());
    let rules = match note {
        Some(_) => Rules::Current,
        None if is_first_creation || header.ops == 0 => Rules::Either,
        None => Rules::Legacy,
    };

    let new_life = |root: Id| vec![Arc::new(Life { root, seq: header.seq, clock: clock.clone() })];
    let lives = match (note, rules) {
        _ if is_first_creation => new_life(Id { counter: 0, author }),
        // The operation that sets the note names the new map.
        (Some(Note { recreates: true, .. }), _) => new_life(Id { counter: last_op + 1 - narrow(note::OPS), author }),
        // Release 0.1.0 reads deleted lives as part of the document, and builds on their values.
        (_, Rules::Legacy) => all_lives(&parents),
        (_, Rules::Current | Rules::Either) => lives_left(&parents),
    };

    // A change that every release writes alike leaves the values of deleted lives in the plain tree.
    let mut lingering = if rules == Rules::Either { all_lives(&parents) } else { Vec::new() };
    lingering.retain(|life| lives.iter().all(|continued| continued.root != life.root));

    let progress = AuthorPrefix { seq: header.seq, last_op };
    let is_delete = header.kind == ChangeKind::Delete;
    Some((Arc::new(Stamp { author, progress, clock, lives, lingering, is_delete }), rules))
}
