//! Finds the values and positions of the old log in the present document.
//!
//! The search follows the path from the top: a field by its name, and an element by its identity, which a replay
//! preserves. In that place, the counterpart of an old value is
//!
//! 1. the value with its id, or else
//! 2. the value that a replay of its change has written, as a [link](links) shows, or else
//! 3. an equal value, if its change has reached the document without a link. A client's retry does that, and so does a
//!    replay by a release that wrote no links.
//!
//! The search finds only what every snapshot keeps. A change that names anything else would be invalid on a replica
//! that has loaded the document from a snapshot or a base snapshot.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::adopted::{AdoptedDuplicates, Candidates, UnknownElements};
use super::old_log::{LateChange, OldLog};
use crate::documents::automerge::format::{ByOperation, Id, ReplayLink, links};
use crate::documents::automerge::read;
use crate::documents::automerge::state::DocumentState;
use crate::documents::automerge::trees::{Datum, Flag, Layout, Serial, Serials, TreeRef};

/// What a replay has learnt about the late changes before the next one.
#[derive(Debug, Default)]
pub(super) struct Traces {
    /// By the index of the late change.
    changes: BTreeMap<usize, ChangeTrace>,
    adopted: AdoptedDuplicates,
    /// The old values that the document shows as conflicts.
    as_rivals: BTreeSet<Id>,
    seen_attempts: SeenAttempts,
}

/// The present changes that a [branch](super::branch) lacks, although it has their requests. Its client knows what
/// they have written.
#[derive(Clone, Debug, Default)]
pub(super) struct SeenAttempts {
    /// The first counter of each, and the number of its operations.
    ops: ByOperation<(u32, u32)>,
}

/// How a late change has reached the present document.
#[derive(Debug, Default)]
struct ChangeTrace {
    links: Vec<ReplayLink>,
    /// Some of its values have arrived without a link.
    has_unlinked_values: bool,
    /// Its elements may have arrived with other identities.
    may_have_other_identities: bool,
    /// The running replay has written it.
    is_fresh: bool,
}

/// The search in one state of the present document.
pub(super) struct Counterparts<'a> {
    pub(super) old: &'a OldLog,
    pub(super) present: &'a DocumentState,
    traces: &'a mut Traces,
    /// The results of [`Counterparts::containers`].
    containers: BTreeMap<Serial, Serials>,
    lists: BTreeMap<Serial, ListIndex>,
    /// For an old list, the number of each position of its counterparts in array order.
    orders: BTreeMap<Serial, BTreeMap<Serial, usize>>,
    unknown: UnknownElements<'a>,
    corrected_moves: Vec<ReplayLink>,
}

/// The present position that stands for an old one.
#[derive(Clone, Copy)]
pub(super) enum Counterpart {
    /// It is the old position itself, or its only replay. It follows the counterparts of all earlier positions.
    InOrder(Serial),
    /// There is such a position, but this one shows the element. It is that or an earlier duplicate.
    Duplicated(Serial),
    /// A retry, a correction or another request has decided where the element is.
    Anywhere(Serial),
}

/// What only a pass over a present list can find.
#[derive(Default)]
struct ListIndex {
    /// The elements that it was created with, by their number.
    initial: BTreeMap<u32, Serial>,
    /// The current markers of each moved insertion.
    markers: BTreeMap<Serial, Serials>,
}

impl SeenAttempts {
    pub(super) fn insert(&mut self, first: Id, ops: u32) {
        self.ops.insert(first, (first.counter, ops));
    }

    fn contains(&self, operation: Id) -> bool {
        self.ops.last_up_to(operation).is_some_and(|(first, ops)| operation.counter - first < *ops)
    }
}

impl Traces {
    pub(super) fn with_seen_attempts(seen_attempts: SeenAttempts) -> Self {
        Self { seen_attempts, ..Self::default() }
    }

    /// Call for a change that an earlier replay has recorded.
    pub(super) fn follow_links(&mut self, change: &LateChange, present: &DocumentState) {
        let links = links::find(&present.receipts, change.name());

        // If other late creations have begun all that the document shows, this one was skipped as deleted.
        let is_of_other =
            |root: &Serial| links::sole_creator(&present.receipts, present.trees.pool.id(*root)).is_some();
        if change.created.is_some() && links.is_empty() && present.roots.shown.iter().all(is_of_other) {
            return;
        }

        let is_retried = present.receipts.attempts_of(&change.receipt) > links.len();
        let may_have_other_identities = links.is_empty() || (is_retried && change.inserts_by_diff);
        let trace = ChangeTrace {
            has_unlinked_values: links.is_empty() || is_retried,
            may_have_other_identities,
            is_fresh: false,
            links,
        };
        self.changes.insert(change.index, trace);
    }

    /// Call for a change whose values another change may have written.
    pub(super) fn mark_retried(&mut self, change: &LateChange) {
        let trace = self.changes.entry(change.index).or_default();
        trace.has_unlinked_values = true;
        trace.may_have_other_identities = change.inserts_by_diff;
    }

    /// Call when the old log has another window.
    pub(super) fn forget_lists(&mut self) {
        self.adopted.forget_lists();
    }

    pub(super) fn mark_replayed(&mut self, change: &LateChange, present: &DocumentState, as_rivals: Vec<Id>) {
        let trace = self.changes.entry(change.index).or_default();
        trace.links = links::find(&present.receipts, change.name());
        trace.is_fresh = true;
        self.as_rivals.extend(as_rivals);
    }
}

impl ChangeTrace {
    fn links_to(&self, id: Id) -> bool {
        self.links.iter().any(|link| link.contains(id))
    }
}

impl<'a> Counterparts<'a> {
    pub(super) fn new(old: &'a OldLog, present: &'a DocumentState, traces: &'a mut Traces) -> Self {
        Self {
            old,
            present,
            traces,
            containers: BTreeMap::new(),
            lists: BTreeMap::new(),
            orders: BTreeMap::new(),
            unknown: UnknownElements::new(present.trees.merged()),
            corrected_moves: links::find(&present.receipts, links::CORRECTED_MOVES),
        }
    }

    /// The present merged tree.
    pub(super) const fn tree(&self) -> TreeRef<'a> {
        self.present.trees.merged()
    }

    /// The top-level map that shows an old life, or would if the document were not deleted.
    pub(super) fn root(&self, root: Serial) -> Option<Serial> {
        let trace = self.old.creation_of(root).and_then(|creation| self.traces.changes.get(&creation.index));
        let has_arrived_in = |shown: Serial, trace: &ChangeTrace| {
            trace.links_to(self.tree().id(shown)) || (trace.links.is_empty() && self.old.shows(root))
        };
        let mut shown = self.present.roots.shown.iter().copied();
        shown.find(|shown| self.is_same_life(root, *shown) || trace.is_some_and(|trace| has_arrived_in(*shown, trace)))
    }

    /// Whether a present top-level map shows an old life, and no concurrent one.
    pub(super) fn shows_only(&self, root: Serial, shown: Serial) -> bool {
        let has_begun_it = |creation: &LateChange| {
            self.root(root) == Some(shown)
                && links::sole_creator(&self.present.receipts, self.tree().id(shown))
                    == Some(links::name_hash(creation.name()))
        };
        self.is_same_life(root, shown) || self.old.creation_of(root).is_some_and(has_begun_it)
    }

    /// Whether an old and a present top-level map come from one change.
    fn is_same_life(&self, root: Serial, shown: Serial) -> bool {
        // A base snapshot of release 0.1.0 gives all that it holds one nameless life.
        let ids = [self.old.tree().id(root), self.tree().id(shown)];
        let may_be_in_snapshot = self.old.creation_of(root).is_none() && ids[0].counter >= ids[1].counter;
        ids[0] == ids[1] || (ids.contains(&Id::ROOT) && may_be_in_snapshot)
    }

    /// The live counterpart of a container or counter, followed by the values that read as one with it. Empty if it or
    /// a container around it is removed.
    pub(super) fn containers(&mut self, container: Serial) -> Serials {
        if let Some(known) = self.containers.get(&container) {
            return known.clone();
        }

        let found = if self.old.tree().parent(container).is_some() {
            self.group_of(container)
        } else if self.root(container).is_some() {
            Serials::from(self.present.roots.shown.as_slice())
        } else {
            Serials::new()
        };
        self.containers.insert(container, found.clone());
        found
    }

    /// The counterparts of a value that are live, or shown as a conflict. Concurrent replays leave several.
    pub(super) fn values(&mut self, value: Serial) -> Serials {
        let old = self.old.tree();
        let tree = self.tree();
        let slots = self.slots(old.slot_of(value));
        let mut candidates = tree.live_descending(&slots);
        candidates.extend(tree.stranded_values(&slots));

        let trace = self.trace_of(value);
        let is_exact = |candidate: &Serial| {
            let id = tree.id(*candidate);
            let is_replay = trace.is_some_and(|trace| trace.links_to(id))
                || (self.is_by_seen_attempt(*candidate) && tree.shape(*candidate) == old.shape(value));
            id == old.id(value) || (is_replay && self.is_alike(value, *candidate))
        };
        let exact: Serials = candidates.iter().copied().filter(is_exact).collect();
        if !exact.is_empty() || !trace.is_some_and(|trace| trace.has_unlinked_values) {
            return exact;
        }

        // An element that was written with other contents has replaced this one.
        if old.is_position(old.slot_of(value)) {
            candidates.retain(|candidate| tree.shape(*candidate) == old.shape(value));
        }
        candidates.retain(|candidate| self.is_alike(value, *candidate) && !self.old.is_live(tree.id(*candidate)));
        candidates
    }

    /// The present slots of an old field or element.
    pub(super) fn slots(&mut self, slot: Serial) -> Serials {
        let old = self.old.tree();
        let containers = self.containers(old.container(slot));
        if !old.is_position(slot) {
            return self.tree().fields(&containers, old.name(slot));
        }

        let mut slots = Serials::new();
        for list in &containers {
            slots.extend(self.insertions_in(*list, slot));
        }
        if slots.is_empty() && self.trace_of(slot).is_some_and(|trace| trace.may_have_other_identities) {
            slots.extend(self.adopt_equal(slot, Candidates::All));
        }
        slots
    }

    /// The insertions of an old element that still have a value.
    pub(super) fn live_slots(&mut self, slot: Serial) -> Serials {
        let mut slots = self.slots(slot);
        slots.retain(|slot| self.tree().has_live_value(*slot));
        slots
    }

    /// An insertion of an old element that holds a conflict.
    pub(super) fn disputed_slot(&mut self, slot: Serial) -> Option<Serial> {
        let slots = self.slots(slot);
        let stranded = self.tree().stranded_values(&slots).next()?;
        Some(self.tree().slot_of(stranded))
    }

    /// The live insertions of the element that an old marker has moved, and its current markers.
    pub(super) fn moved_element(&mut self, marker: Serial) -> (Serials, Serials) {
        let old = self.old.tree();
        let named = old.tree.marker(marker).unwrap_or_default().iter().filter_map(|named| old.position_of(*named));
        let insertions: BTreeSet<Serial> = named.flat_map(|insertion| self.live_slots(insertion)).collect();
        let insertions: Serials = insertions.into_iter().collect();
        let markers = self.current_markers(old.container(marker), &insertions);
        (insertions, markers)
    }

    /// The counterpart of an insertion or marker, if a new position can follow it.
    pub(super) fn position(&mut self, position: Serial) -> Option<Counterpart> {
        if let Some(corrected) = self.corrected_place(position) {
            return Some(Counterpart::Anywhere(corrected));
        }

        let old = self.old.tree();
        let is_marker = old.marker(position).is_some();
        let candidates = if is_marker { self.markers(position) } else { self.live_slots(position) };
        if let Some(shown) = self.first_in_array(old.container(position), &candidates) {
            return Some(self.among_duplicates(position, &candidates, shown));
        }

        // A removed element that has left a conflict counts, because a later edit can bring it back in that place.
        let substitute = if is_marker { self.restored_place(position) } else { self.disputed_slot(position) };
        substitute.map(Counterpart::Anywhere)
    }

    /// The counterparts of an old marker that no move has superseded.
    pub(super) fn markers(&mut self, marker: Serial) -> Serials {
        let (_, mut markers) = self.moved_element(marker);
        let trace = self.trace_of(marker);
        markers.retain(|candidate| {
            let id = self.tree().id(*candidate);
            let is_replay = trace.is_some_and(|trace| trace.links_to(id) || trace.has_unlinked_values);
            id == self.old.tree().id(marker) || is_replay || self.is_by_seen_attempt(*candidate)
        });
        markers
    }

    /// Of several present positions, the one that comes last in the array.
    pub(super) fn last_in_array(&mut self, old_list: Serial, positions: &[Serial]) -> Option<Serial> {
        if positions.len() <= 1 {
            return positions.first().copied();
        }
        let order = self.order(old_list);
        positions.iter().copied().max_by_key(|position| order.get(position))
    }

    /// The live insertion that must take the new value of an old element, so that the element keeps its place.
    pub(super) fn shown_slot(&mut self, slot: Serial) -> Option<Serial> {
        let mut insertions = self.live_slots(slot);
        if insertions.len() <= 1 {
            return insertions.pop();
        }

        // A marker moves only the insertions that it names.
        let list = self.old.tree().container(slot);
        let markers = self.current_markers(list, &insertions);
        if let Some(marker) = self.first_in_array(list, &markers) {
            let moved = self.tree().tree.marker(marker).unwrap_or_default();
            insertions.retain(|insertion| moved.contains(insertion));
        }
        self.first_in_array(list, &insertions)
    }

    /// Takes an equal element that the old log does not know as the counterpart of the one with this value.
    pub(super) fn adopt_equal(&mut self, written: Serial, candidates: Candidates) -> Option<Serial> {
        let lists = self.containers(self.old.tree().container(written));
        let adopted = self.traces.adopted.reserve_equal(self.old, written, candidates, &lists, &mut self.unknown)?;
        self.adopt(written, adopted);
        Some(adopted)
    }

    /// Returns whether a [duplicate](OldLog::duplicates) of an old value has reached its array. If so, and that
    /// element still exists, it becomes the counterpart.
    pub(super) fn adopt_duplicate(&mut self, value: Serial) -> bool {
        let log = self.old;
        let old = log.tree();
        let mut has_arrived = false;
        for duplicate in log.duplicates(value) {
            let [own, theirs] = [value, duplicate].map(|value| self.containers(old.container(value)));
            if !log.has_reached(old.id(duplicate), self.present) || !own.iter().any(|list| theirs.contains(list)) {
                continue;
            }

            has_arrived = true;
            if let Some(&element) = self.live_slots(old.slot_of(duplicate)).first() {
                self.adopt(value, element);
                break;
            }
        }
        has_arrived
    }

    /// Adopts again what an earlier replay of this change has adopted, because no link records that.
    pub(super) fn adopt_duplicates_of(&mut self, change: &LateChange) {
        for &value in &change.added {
            if !self.old.duplicates(value).is_empty() && self.values(value).is_empty() {
                self.adopt_duplicate(value);
            }
        }
    }

    /// Takes a present element as the counterpart of the one with this old value.
    fn adopt(&mut self, written: Serial, element: Serial) {
        self.traces.adopted.set(self.old.tree().id(self.old.tree().slot_of(written)), self.tree().id(element));
        if let Some(change) = self.old.change_of(written) {
            self.traces.changes.entry(change.index).or_default().has_unlinked_values = true;
        }
    }

    pub(super) fn mark_retried(&mut self, change: &LateChange) {
        self.traces.mark_retried(change);
    }

    /// Whether the running replay has created a container or counter, so that nobody else has written into it.
    pub(super) fn is_fresh(&mut self, container: Serial) -> bool {
        let [only] = self.containers(container)[..] else { return false };
        self.trace_of(container).is_some_and(|trace| trace.is_fresh && trace.links_to(self.tree().id(only)))
    }

    /// Whether the change of an old value has reached the document without a link, as through a retry.
    pub(super) fn has_arrived_unlinked(&self, value: Serial) -> bool {
        self.trace_of(value).is_some_and(|trace| trace.has_unlinked_values)
    }

    pub(super) fn has_seen_attempts(&self) -> bool {
        !self.traces.seen_attempts.ops.is_empty()
    }

    /// Whether one of the [`SeenAttempts`] has written a present value.
    pub(super) fn is_by_seen_attempt(&self, value: Serial) -> bool {
        self.traces.seen_attempts.contains(self.tree().id(value))
    }

    /// Whether the document has an old value as a rival.
    pub(super) fn is_shown_as_rival(&self, value: Serial) -> bool {
        self.traces.as_rivals.contains(&self.old.tree().id(value))
    }

    /// The markers of these present insertions that no move has superseded.
    fn current_markers(&mut self, old_list: Serial, insertions: &[Serial]) -> Serials {
        let mut markers = BTreeSet::new();
        for list in self.containers(old_list) {
            let index = self.index(list);
            markers.extend(insertions.iter().filter_map(|insertion| index.markers.get(insertion)).flatten());
        }
        markers.into_iter().collect()
    }

    /// The marker that shows the element of an old position, if a correction has written it.
    fn corrected_place(&mut self, position: Serial) -> Option<Serial> {
        if self.corrected_moves.is_empty() {
            return None;
        }

        // A position that the element has left keeps its own counterpart.
        let old = self.old.tree();
        let list = old.container(position);
        let markers = match old.marker(position) {
            Some(_) if old.superseded_by(position).is_empty() => self.moved_element(position).1,
            None if !old.has(position, Flag::Moved) => {
                let insertions = self.live_slots(position);
                self.current_markers(list, &insertions)
            }
            Some(_) | None => return None,
        };

        let shown = self.first_in_array(list, &markers)?;
        let id = self.tree().id(shown);
        self.corrected_moves.iter().any(|link| link.contains(id)).then_some(shown)
    }

    /// Chooses among the present positions of an old one, of which `shown` is the first.
    fn among_duplicates(&self, position: Serial, candidates: &[Serial], shown: Serial) -> Counterpart {
        let old = self.old.tree();
        let tree = self.tree();
        let is_own = |id: Id| id == old.id(position) || self.trace_of(position).is_some_and(|trace| trace.links_to(id));
        let Some(&own) = candidates.iter().find(|candidate| is_own(tree.id(**candidate))) else {
            return Counterpart::Anywhere(shown);
        };

        // If the old log has the first duplicate too, that has a counterpart of its own.
        let has_shown = old.pool.serial(tree.id(shown)).and_then(|operation| old.position_of(operation)).is_some();
        if candidates.len() == 1 || has_shown { Counterpart::InOrder(own) } else { Counterpart::Duplicated(shown) }
    }

    /// If the cluster has removed a moved element and a replay has brought it back, its insertion stands for the marker.
    fn restored_place(&mut self, marker: Serial) -> Option<Serial> {
        let (insertions, markers) = self.moved_element(marker);
        if !markers.is_empty() {
            return None;
        }
        self.first_in_array(self.old.tree().container(marker), &insertions)
    }

    /// Of several present positions of one element, the one that shows it; see [`Layout`].
    fn first_in_array(&mut self, old_list: Serial, positions: &[Serial]) -> Option<Serial> {
        if positions.len() <= 1 {
            return positions.first().copied();
        }
        let order = self.order(old_list);
        positions.iter().copied().min_by_key(|position| order.get(position))
    }

    fn order(&mut self, old_list: Serial) -> &BTreeMap<Serial, usize> {
        let tree = self.tree();
        let mut lists = self.containers(old_list);
        lists.sort_by_key(|list| Reverse(tree.id(*list)));
        let numbered = || Layout::all_positions(tree, &lists).into_iter().zip(0..).collect();
        self.orders.entry(old_list).or_insert_with(numbered)
    }

    fn group_of(&mut self, value: Serial) -> Serials {
        let tree = self.tree();
        let Some(counterpart) = self.values(value).into_iter().find(|value| tree.is_live(*value)) else {
            return Serials::new();
        };

        let live = tree.live_descending(&self.slots(self.old.tree().slot_of(value)));
        let group = read::groups(tree, &live).into_iter().find(|group| group.contains(&counterpart));
        let others = group.into_iter().flatten().filter(|other| *other != counterpart);
        std::iter::once(counterpart).chain(others).collect()
    }

    /// The insertions of an old element in one present list.
    fn insertions_in(&mut self, list: Serial, insertion: Serial) -> BTreeSet<Serial> {
        let old = self.old.tree();
        let tree = self.tree();
        let id = self.traces.adopted.get(old.id(insertion)).unwrap_or_else(|| old.id(insertion));
        let by_id = tree.pool.serial(id).and_then(|operation| tree.position_of(operation));
        let mut found: BTreeSet<Serial> = by_id.into_iter().filter(|slot| tree.container(*slot) == list).collect();
        for identity in self.old.identities(insertion) {
            found.extend(tree.with_identity(list, identity));
        }

        // Lists that were created equal share their first elements, whose identities no index holds.
        let old_list = old.container(insertion);
        let is_other_list = tree.id(list) != old.id(old_list);
        if is_other_list && old.has(insertion, Flag::Initial) && tree.shape(list) == old.shape(old_list) {
            found.extend(self.index(list).initial.get(&old.segment(insertion)));
        }
        found
    }

    fn index(&mut self, list: Serial) -> &ListIndex {
        let tree = self.tree();
        self.lists.entry(list).or_insert_with(|| ListIndex::new(tree, list))
    }

    /// Whether a present value was written as an old one was, apart from the contents of a container.
    fn is_alike(&self, value: Serial, candidate: Serial) -> bool {
        let old = self.old.tree();
        let tree = self.tree();

        // Whichever increment arrives first begins a counter, with its own amount.
        let are_counters = matches!(old.datum(value), Datum::Counter(_))
            && (tree.is_counter(candidate) || tree.literal(candidate).value() == old.literal(value).value());
        (are_counters || old.literal(value) == tree.literal(candidate))
            && old.is_written_as_rival(value) == tree.is_written_as_rival(candidate)
    }

    fn trace_of(&self, serial: Serial) -> Option<&ChangeTrace> {
        self.traces.changes.get(&self.old.change_of(serial)?.index)
    }
}

impl ListIndex {
    fn new(tree: TreeRef<'_>, list: Serial) -> Self {
        let mut index = Self::default();
        for position in tree.slots(list) {
            if tree.has(position, Flag::Initial) {
                index.initial.insert(tree.segment(position), position);
            }
            if tree.has(position, Flag::Moved) && tree.superseded_by(position).is_empty() {
                for insertion in tree.marker(position).unwrap_or_default() {
                    index.markers.entry(*insertion).or_default().push(position);
                }
            }
        }
        index
    }
}
