//! The *full state* of a document, which can merge concurrent changes, and how a change is applied to it.
//!
//! Each change goes into two trees. The *merged* tree holds what the authors meant, and is what reads show. The *plain*
//! tree holds the operations as Automerge understands them. It validates changes, and tells the next writer what an
//! earlier release would read.
//!
//! The trees differ where a change's [note](super::note) gives an operation a *role*. For example, a move is a delete
//! and an inserted *copy* in the plain tree, but only a new position, a *marker*, in the merged tree.
//!
//! [`FullState::apply`] takes five steps:
//!
//! 1. It computes the change's *stamp*, which says what the author had seen, and adds it to the history.
//! 2. It applies the operations to the plain tree. Their `preds` are the values that they replace or increment.
//! 3. It applies them to the merged tree: by the note, or else as an edit of an earlier release.
//! 4. It tracks what a server may have to correct with a change of its own.
//! 5. It remembers the client's request, so that a retry does not count twice.
//!
//! The last two steps are needed because a client may send one request to two servers. Each then writes a change, an
//! *attempt*, and both notes have the same *receipt*: the hashes of the idempotency key and of the edit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::history::{AuthorPrefix, History, Life, Stamp, all_lives, lives_left};
use super::identity::Digest;
use super::legacy;
use super::note::{Note, OpRole};
use super::op::{Atom, Author, Id, Op, OpAction, OpKey, Target, author};
use super::repeats::Repeats;
use super::retries::{Increment, Receipts};
use super::revivals::Revivals;
use super::tree::{Node, Position, Tree, Writer};
use crate::documents::lineage::Replayed;
use crate::documents::{ACTOR_BYTES, ChangeHeader, ChangeKind, OPERATION_COUNTER_MAX};

#[derive(Clone, Debug)]
pub(super) struct FullState {
    pub(super) history: History,
    pub(super) merged: Tree,
    pub(super) plain: Tree,
    pub(super) copies: Copies,
    /// The idempotency keys of the applied requests.
    pub(super) receipts: Receipts,
    /// The concurrent attempts of one request, which may have doubled array elements.
    pub(super) repeats: Repeats,
    /// The engine's own changes that may have undone a delete.
    pub(super) revivals: Revivals,
    /// How far the late changes of each author were replayed.
    pub(super) replayed: BTreeMap<Author, Replayed>,
    /// The increments without an idempotency key, if a replay has asked to collect them. They are never stored.
    pub(super) unkeyed: Option<Vec<Increment>>,
    /// The state began at a base of an earlier release, which drops notes. Later notes may name what it lacks.
    pub(super) may_lack_notes: bool,
}

/// What the operations of the plain tree stand for in the merged tree, where that is not themselves.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Copies {
    pub(super) values: BTreeMap<Id, Vec<Id>>,
    pub(super) positions: BTreeMap<Id, Id>,
}

/// Which rules a change was written for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) enum Rules {
    /// It has a note.
    Current,
    /// An edit by an earlier release.
    Legacy,
    /// Every release writes it alike: a first creation, an empty change or a delete.
    Either,
}

/// Why a change is invalid. The verdict depends only on the change and its ancestors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Invalid {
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
    /// Its valid operations, without those that carried the note.
    ops: &'a [Op],
    note: Option<&'a Note>,
    /// Its last increment, if it was applied by its note.
    increment: Option<Increment>,
}

impl Copies {
    /// The merged values that a plain value stands for, the winner first.
    pub(super) fn origins<'a>(&'a self, id: &'a Id) -> &'a [Id] {
        self.values.get(id).map_or(std::slice::from_ref(id), Vec::as_slice)
    }

    pub(super) fn origin(&self, id: Id) -> Id {
        self.origins(&id).first().copied().unwrap_or(id)
    }

    pub(super) fn position(&self, id: Id) -> Id {
        self.positions.get(&id).copied().unwrap_or(id)
    }
}

impl FullState {
    pub(super) fn new(history: History) -> Self {
        let mut plain = Tree::default();
        plain.add_root(Id::ROOT);
        let (merged, copies, receipts, repeats, revivals, replayed) = Default::default();
        Self {
            history,
            merged,
            plain,
            copies,
            receipts,
            repeats,
            revivals,
            replayed,
            unkeyed: None,
            may_lack_notes: false,
        }
    }

    /// Adds a change to the history and to both trees. Its parents must have been applied.
    pub(super) fn apply(&mut self, header: &ChangeHeader, mut ops: Vec<Op>) -> Result<Rules, Invalid> {
        let note = Note::take(&mut ops).map_err(|_| Invalid::Header)?;
        let (stamp, rules) = stamp(&self.history, header, note.as_ref()).ok_or(Invalid::Header)?;
        self.history.push(header.hash, &header.deps, Arc::clone(&stamp));

        // Each creation of the document has its own top-level map. The change writes into the greatest.
        let root = stamp.lives.last().map_or(Id::ROOT, |life| life.root);
        self.merged.add_root(root);

        let Self { history, merged, plain, copies, may_lack_notes, .. } = self;
        let seen = |id: Id| history.sees(&stamp.clock, id);

        // The plain tree goes first, and drops the invalid operations.
        let submitted_ops = ops.len();
        ops.retain(|op| op.references().all(|id| id < op.id && seen(id)) && apply_plain(plain, op).is_some());

        // The merged tree follows the note, if there is a usable one.
        let first = Id { counter: u32::try_from(header.start_op).unwrap_or(u32::MAX), author: stamp.author };
        let mut merging = Merging { tree: merged, copies, root, first, seen: &seen, increment: None };
        let note = note.map(|(_, note)| note);
        let usable_note = note.as_ref().filter(|note| !*may_lack_notes || merging.can_follow(note));
        let is_note_valid = match usable_note {
            Some(note) => merging.apply(&ops, note).is_some(),
            None => {
                legacy::Translation { merged: merging.tree, plain, copies: merging.copies, root, seen: &seen }
                    .apply(&ops);
                true
            }
        };

        let increment = merging.increment;
        let change = AppliedChange { header, stamp: &stamp, first, ops: &ops, note: note.as_ref(), increment };
        self.track_corrections(&change);
        self.remember_request(&change);

        if is_note_valid && ops.len() == submitted_ops { Ok(rules) } else { Err(Invalid::Operations(rules)) }
    }

    /// Tracks the two results of a merge that a server corrects later: an array element that two attempts have both
    /// inserted, and a delete that has lost only to the engine's own changes.
    fn track_corrections(&mut self, change: &AppliedChange<'_>) {
        let AppliedChange { header, stamp, first, ops, note, increment } = *change;
        let Self { history, repeats, revivals, .. } = self;
        let seen = |id: Id| history.sees(&stamp.clock, id);

        // Increments need no correction, because their receipts make them count once.
        if let Some(note) = note
            && increment.is_none()
        {
            repeats.handle_change(note, stamp, first, header.wall, &seen);
        }

        // An attempt that this change has not seen may bring a removed element back.
        let may_remove_values =
            ops.iter().any(|op| !op.preds.is_empty()) || note.is_some_and(|note| !note.overwrites.is_empty());
        if may_remove_values {
            repeats.handle_removal(&seen);
        }

        // A change that holds no client's write must not keep a deleted document alive.
        let only_records_replay = ops.is_empty() && note.is_some_and(|note| note.replays.is_some());
        let is_by_engine = only_records_replay || (note.is_some() && repeats.is_correction(first));
        revivals.handle_change(stamp, is_by_engine);
    }

    /// Remembers the late edits that the change replays and the request that it carries out, so that each counts once.
    fn remember_request(&mut self, change: &AppliedChange<'_>) {
        let AppliedChange { stamp, note, increment, .. } = *change;
        let Self { history, merged, receipts, replayed, unkeyed, .. } = self;
        let seen = |id: Id| history.sees(&stamp.clock, id);

        if let Some(record) = note.and_then(|note| note.replays.as_ref()) {
            record.changes.iter().for_each(|(author, progress)| replayed.entry(*author).or_default().merge(*progress));
            record.keys.iter().for_each(|(key, edit)| receipts.remember(*key, *edit));
        }

        if let Some(receipt) = note.and_then(|note| note.receipt.as_ref()) {
            // If several attempts increment, the one with the lowest id is the original.
            for (repeated, original_counter) in receipts.record(receipt, increment, &seen) {
                merged.repeat(repeated, original_counter);
            }
        } else if let Some(unkeyed) = unkeyed {
            unkeyed.extend(increment);
        }
    }

    /// The creations of the document, or *lives*, that it shows or has conflicts in.
    pub(super) fn lives(&self) -> Vec<Arc<Life>> {
        lives_left(&self.history.head_stamps())
    }

    /// Estimates the bytes that the state takes in memory.
    pub(super) fn weight(&self) -> usize {
        const ENTRY_BYTES: usize = 120;
        let entries = (self.copies.values.len() + self.copies.positions.len() + self.replayed.len()) * ENTRY_BYTES;
        let requests = self.receipts.weight() + self.repeats.weight() + self.revivals.weight();
        self.history.weight() + self.merged.weight() + self.plain.weight() + requests + entries
    }
}

/// Computes a change's stamp, and the rules that it was written for. `None` if it does not follow the applied changes.
///
/// The stamp also names the *lives* that the change belongs to. Each creation of the document starts a life, an edit
/// continues those of its parents, and a delete ends them. A recreated document thus shows none of its old values.
pub(super) fn stamp(
    history: &History,
    header: &ChangeHeader,
    note: Option<&(Id, Note)>,
) -> Option<(Arc<Stamp>, Rules)> {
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

    let is_first_creation = parents.iter().all(|parent| parent.lives.is_empty());
    let rules = match note {
        Some(_) => Rules::Current,
        None if is_first_creation || header.ops == 0 => Rules::Either,
        None => Rules::Legacy,
    };

    let new_life = |root: Id| vec![Arc::new(Life { root, seq: header.seq, clock: clock.clone() })];
    let lives = match (note, rules) {
        _ if is_first_creation => new_life(Id { counter: 0, author }),
        (Some((id, Note { recreates: true, .. })), _) => new_life(*id),
        // An earlier release reads deleted lives as part of the document, and builds on their values.
        (_, Rules::Legacy) => all_lives(&parents),
        (_, Rules::Current | Rules::Either) => lives_left(&parents),
    };

    // A change that every release writes alike leaves the values of deleted lives in the plain tree.
    let mut lingering = if rules == Rules::Either { all_lives(&parents) } else { Vec::new() };
    lingering.retain(|life| lives.iter().all(|continued| continued.root != life.root));

    let progress = AuthorPrefix { seq: header.seq, last_op: u32::try_from(last_op).ok()? };
    let is_delete = header.kind == ChangeKind::Delete;
    Some((Arc::new(Stamp { author, progress, clock, lives, lingering, is_delete }), rules))
}

/// Applies an operation as Automerge does. `None` leaves the tree unchanged.
pub(super) fn apply_plain(tree: &mut Tree, op: &Op) -> Option<()> {
    let are_preds_at_target = op.preds.iter().all(|pred| tree.node(*pred).is_some_and(|node| node.target == op.target));
    if !are_preds_at_target {
        return None;
    }

    // The plain tree ignores notes, so it treats every write as that of an earlier release.
    let is_legacy = true;
    match &op.action {
        OpAction::Set(atom) => tree.add(op.id, Node::new(op.target.clone(), atom.clone(), is_legacy))?,
        OpAction::Delete | OpAction::Increment(_) if op.preds.is_empty() => return None,
        OpAction::Delete | OpAction::Increment(_) => {}
    }
    for pred in &op.preds {
        match op.action {
            OpAction::Increment(by) if is_counter(tree, *pred) => tree.increment(*pred, by, None),
            OpAction::Increment(_) | OpAction::Set(_) | OpAction::Delete => {
                tree.overwrite(*pred, Writer { id: op.id, is_legacy })
            }
        };
    }
    Some(())
}

pub(super) fn is_counter(tree: &Tree, id: Id) -> bool {
    tree.node(id).is_some_and(|node| matches!(node.atom, Atom::Counter(_)))
}

/// Applies a change with a note to the merged tree. A method returns `None` if the note does not fit the change or the
/// tree.
struct Merging<'a, S> {
    tree: &'a mut Tree,
    copies: &'a mut Copies,
    /// The map that the change's top-level fields go into.
    root: Id,
    /// The id of the change's first operation.
    first: Id,
    /// Whether the change has seen an operation.
    seen: &'a S,
    /// The last increment of the change so far. Creating a counter is one too.
    increment: Option<Increment>,
}

impl<S: Fn(Id) -> bool> Merging<'_, S> {
    fn apply(&mut self, ops: &[Op], note: &Note) -> Option<()> {
        if !note.references().all(self.seen) {
            return None;
        }

        // Overwrite the old values. That also *covers* what the author had seen inside them, so that only concurrent
        // writes in there become conflicts.
        let by = Writer { id: self.first, is_legacy: false };
        let overwriting = ops.iter().filter(|op| !note.ignores_preds && !matches!(op.action, OpAction::Increment(_)));
        let preds = overwriting.flat_map(|op| &op.preds).filter(|pred| !self.is_in_this_change(**pred));
        for id in preds.chain(&note.overwrites).copied().collect::<BTreeSet<Id>>() {
            self.tree.overwrite(id, by)?;
            self.tree.cover(id, self.seen);
        }

        // Apply each operation with its roles.
        let mut unused_roles = note.roles.as_slice();
        let mut inserted = Vec::new();
        for (index, op) in (0..).zip(ops) {
            let own_roles = unused_roles.iter().take_while(|(at, _)| *at == index).count();
            let roles;
            (roles, unused_roles) = unused_roles.split_at(own_roles);
            self.apply_op(op, roles)?;
            if self.tree.position(op.id).is_some() {
                inserted.push((op.id, roles));
            }
        }

        // Equal concurrent insertions are recognised by hashes of their contents, which are complete only now.
        ops.iter().for_each(|op| self.set_shapes(op.id));
        for (id, roles) in inserted {
            self.identify(id, roles)?;
            if note.receipt.is_some() && roles.iter().any(|(_, role)| matches!(role, OpRole::Identity(_))) {
                // Another attempt may have inserted this element too. Both are then overwritten together.
                self.tree.pair_with_attempts(id);
            }
        }
        unused_roles.is_empty().then_some(())
    }

    fn apply_op(&mut self, op: &Op, roles: &[(u32, OpRole)]) -> Option<()> {
        if !roles.iter().any(|(_, role)| role.replaces_meaning()) {
            match op.action {
                OpAction::Set(_) => self.put(op, &op.target)?,
                OpAction::Increment(by) => self.add_increment(op.id, *op.preds.first()?, by)?,
                OpAction::Delete => {}
            }
        }
        for (_, role) in roles {
            match role {
                OpRole::Put(target) => self.put(op, target)?,
                OpRole::Copy(values) => drop(self.copies.values.insert(op.id, values.clone())),
                OpRole::Shows(position) => drop(self.copies.positions.insert(op.id, *position)),
                OpRole::Increment { counter, by } => self.add_increment(op.id, *counter, *by)?,
                OpRole::Move { insertions, supersedes, to } => self.add_marker(op.id, insertions, supersedes, to)?,
                OpRole::Loses => self.tree.overwrite(op.id, Writer { id: op.id, is_legacy: false })?,
                OpRole::Follows(_) | OpRole::Identity(_) => {}
            }
        }
        Some(())
    }

    fn put(&mut self, op: &Op, target: &Target) -> Option<()> {
        let OpAction::Set(atom) = &op.action else { return None };
        let container = if target.container == Id::ROOT { self.root } else { target.container };
        let target = Target { container, key: target.key.clone() };
        let is_legacy = false;
        self.tree.add(op.id, Node::new(target, atom.clone(), is_legacy))?;
        if let Atom::Counter(by) = atom {
            self.increment = Some(Increment { id: op.id, counter: op.id, by: *by });
        }

        // `segment` numbers the elements that a list is created with, from 1. Their identities derive from it.
        let index = u32::try_from(self.tree.positions(container).len()).ok()?;
        if self.is_in_this_change(container)
            && let Some(position) = self.tree.position_mut(op.id)
        {
            position.segment = index;
        }
        Some(())
    }

    fn add_increment(&mut self, id: Id, counter: Id, by: i64) -> Option<()> {
        self.increment = Some(Increment { id, counter, by });
        self.tree.increment(counter, by, Some(Writer { id, is_legacy: false }))
    }

    /// Adds the marker of a move, which supersedes the earlier markers of its element.
    fn add_marker(&mut self, id: Id, insertions: &[Id], supersedes: &[Id], to: &Target) -> Option<()> {
        let OpKey::After(after) = to.key else { return None };
        let identity = self.tree.position(*insertions.first()?)?.identity;
        let marker =
            Position { list: to.container, after, identity, moves: insertions.to_vec(), ..Position::default() };
        self.tree.add_position(id, marker)?;
        supersedes.iter().try_for_each(|earlier| self.tree.position_mut(*earlier).map(|at| at.superseded_by.push(id)))
    }

    /// Records the shape of a new list, or of a new map in a list. Concurrent ones read as one only if their shapes are
    /// equal.
    fn set_shapes(&mut self, id: Id) {
        let needs_shape = |node: &Node| {
            let is_element = node.atom == Atom::Map && matches!(node.target.key, OpKey::Element(_));
            node.shape.is_none() && (node.atom == Atom::List || is_element)
        };
        if self.tree.node(id).is_some_and(needs_shape) {
            self.shape(id);
        }
    }

    /// The hash of a value as it was created. Stores the hash of each container on the way.
    fn shape(&mut self, id: Id) -> Digest {
        let Some(node) = self.tree.node(id) else { return Digest::default() };
        if let Some(shape) = node.first_shape() {
            return shape;
        }
        let shape = if node.atom == Atom::Map {
            let fields = self.tree.fields(id).flat_map(|(key, values)| values.iter().map(|id| (Arc::clone(key), *id)));
            let fields: Vec<_> = fields.collect();
            Digest::map_shape(fields.iter().map(|(key, id)| (key.as_ref(), self.shape(*id))))
        } else {
            let elements: Vec<Id> = self.tree.children(id).collect();
            Digest::list_shape(elements.into_iter().map(|id| self.shape(id)))
        };
        self.tree.set_shape(id, shape);
        shape
    }

    /// Gives an inserted element its *identity*: a hash such that all insertions with it read as one element. The
    /// position before it already has one.
    ///
    /// | The position | Its identity comes from |
    /// |---|---|
    /// | is the marker of a move | the moved element, and is set already |
    /// | has the role `Follows` | its left neighbour and its shape |
    /// | has the role `Identity` | that role |
    /// | is in a list that this change creates | its index there |
    /// | is any other | its id, so it is unique |
    ///
    /// `Tree::tag` sets an identity that concurrent insertions into the same list can share.
    fn identify(&mut self, id: Id, roles: &[(u32, OpRole)]) -> Option<()> {
        let Position { list, after, segment, moves, .. } = self.tree.position(id)?;
        if !moves.is_empty() {
            return Some(());
        }

        let neighbour = after.and_then(|after| self.tree.position(after)).map(|before| before.identity);
        let without_role = if self.is_in_this_change(*list) { Digest::initial(*segment) } else { Digest::unique(id) };
        match roles.iter().map(|(_, role)| role).find(|role| matches!(role, OpRole::Follows(_) | OpRole::Identity(_))) {
            Some(OpRole::Follows(collisions)) => {
                let identity = Digest::following(neighbour.unwrap_or_default(), self.shape(id), *collisions);
                self.tree.tag(id, identity, self.seen)
            }
            Some(OpRole::Identity(identity)) => self.tree.tag(id, *identity, self.seen),
            Some(_) | None => self.tree.position_mut(id).map(|position| position.identity = without_role),
        }
    }

    /// Whether the tree holds what the note names, as its author saw it.
    fn can_follow(&self, note: &Note) -> bool {
        let exists =
            |id: Id| self.is_in_this_change(id) || self.tree.node(id).is_some() || self.tree.position(id).is_some();
        let is_live =
            |id: &Id| self.tree.node(*id).is_none_or(|node| !node.overwritten_by.iter().any(|by| (self.seen)(by.id)));
        let writes_to_live = |role: &OpRole| match role {
            OpRole::Put(target) => is_live(&target.container),
            OpRole::Copy(values) => values.iter().all(is_live),
            OpRole::Increment { counter, .. } => is_live(counter),
            OpRole::Move { .. } | OpRole::Shows(_) | OpRole::Follows(_) | OpRole::Identity(_) | OpRole::Loses => true,
        };
        note.references().all(exists) && note.roles.iter().all(|(_, role)| writes_to_live(role))
    }

    fn is_in_this_change(&self, id: Id) -> bool {
        id.author == self.first.author && id.counter >= self.first.counter
    }
}
