//! Chooses where a replay puts an inserted or moved element: directly after the last of its predecessors that the
//! present list has. The element then follows all that its author saw before it.
//!
//! Usually that is the nearest predecessor that still exists, because both lists have their positions in one order.
//! But an element with duplicates shows at the first of them, and a retry may have put it anywhere. For example, a
//! client has read `[y, x]` from one server, and appends `z`. Another attempt has inserted `x` before `y`:
//!
//! ```text
//! positions:   x  y  x
//! elements:    x  y
//! ```
//!
//! The nearest predecessor is `x`, which now shows before `y`. So the search goes on to the left until it meets a
//! counterpart that is [in order](Counterpart::InOrder), here `y`, and takes the last of all that it has found.

use std::collections::{BTreeMap, BTreeSet};

use super::counterparts::{Counterpart, Counterparts};
use super::old_log::LateChange;
use crate::documents::automerge::format::{Digest, Id, OpKey, Target};
use crate::documents::automerge::trees::{Flag, Serial, Serials};
use crate::sometimes;

/// The positions of one replay. A `Serial` belongs to the old log, unless it is said otherwise.
pub(super) struct Placement<'a> {
    change: &'a LateChange,
    /// The new position for each old one that the replay has placed.
    placed: BTreeMap<Serial, Anchor>,
    /// The markers of each moved insertion, in the `searched_lists`.
    markers: BTreeMap<Serial, Serials>,
    searched_lists: BTreeSet<Serial>,
}

/// A place in a present list that a new position can follow.
#[derive(Clone, Copy)]
pub(super) struct Anchor {
    pub(super) list: Id,
    /// `None` for the start of the list.
    pub(super) position: Option<Id>,
    /// The identity from which a PUT would derive that of the next element, if it is known.
    pub(super) identity: Option<Digest>,
    /// That position in the present tree. If the replay itself writes it, the last present position before it.
    stored: Option<Serial>,
}

impl Anchor {
    fn start_of(list: Id) -> Self {
        Self { list, position: None, identity: Some(Digest::default()), stored: None }
    }

    fn from_stored(position: Serial, found: &Counterparts<'_>) -> Self {
        let present = found.tree();
        let list = present.id(present.container(position));
        let identity = Some(present.identity(position));
        Self { list, position: Some(present.id(position)), identity, stored: Some(position) }
    }

    /// The target that inserts after it.
    pub(super) const fn target(self) -> Target {
        Target { container: self.list, key: OpKey::After(self.position) }
    }
}

impl<'a> Placement<'a> {
    pub(super) const fn new(change: &'a LateChange) -> Self {
        Self { change, placed: BTreeMap::new(), markers: BTreeMap::new(), searched_lists: BTreeSet::new() }
    }

    /// Records that the operation `id` has put an old position after an anchor, and which identity it has stated.
    pub(super) fn record(&mut self, position: Serial, after: Anchor, id: Id, identity: Option<Digest>) {
        self.placed.insert(position, Anchor { position: Some(id), identity, ..after });
    }

    /// The target that sets the element of an old position, if the replay has placed that.
    pub(super) fn element(&self, position: Serial) -> Option<Target> {
        let placed = self.placed.get(&position)?;
        Some(Target { container: placed.list, key: OpKey::Element(placed.position?) })
    }

    /// Finds the anchor for an old position. `list` is the present list that takes it if it has no predecessor there.
    pub(super) fn anchor(&mut self, position: Serial, list: Id, found: &mut Counterparts<'_>) -> Anchor {
        if let Some(anchor) = self.named_anchor(position, list, found) {
            return anchor;
        }

        let old = found.old.tree();
        let mut nearest = Anchor::start_of(list);
        let mut unordered = Vec::new();
        for predecessor in old.tree.positions_before(position) {
            if let Some(placed) = self.placed.get(&predecessor) {
                nearest = *placed;
                break;
            }
            if found.old.change_of(predecessor).is_some_and(|change| change.index > self.change.index) {
                continue;
            }

            match found.position(predecessor) {
                Some(Counterpart::InOrder(counterpart)) => {
                    nearest = Anchor::from_stored(counterpart, found);
                    break;
                }
                // It shows the element wherever that is now, and the author saw it elsewhere or not at all.
                Some(Counterpart::Anywhere(_)) if self.has_seen_vacated(predecessor, found) => {}
                Some(Counterpart::Duplicated(shown) | Counterpart::Anywhere(shown)) => unordered.push(shown),
                None => sometimes!("predecessor removed"),
            }
        }

        unordered.extend(nearest.stored);
        match found.last_in_array(old.container(position), &unordered) {
            Some(last) if Some(last) != nearest.stored => Anchor::from_stored(last, found),
            Some(_) | None => nearest,
        }
    }

    /// The present markers of the moves of an element that the old log has, but that the change had not seen. A merge
    /// lets such a move compete with that of the change, and later late changes build on the outcome.
    pub(super) fn concurrent_moves(&mut self, marker: Serial, found: &mut Counterparts<'_>) -> Serials {
        let log = found.old;
        let old = log.tree();
        if log.is_linear() {
            return Serials::new();
        }

        let mut concurrent = Serials::new();
        for &insertion in old.marker(marker).unwrap_or_default() {
            for other in self.markers_of(insertion, old.container(marker), found) {
                if !log.state().history.sees(&self.change.stamp.clock, old.id(other)) {
                    concurrent.extend(found.markers(other));
                }
            }
        }
        concurrent
    }

    /// A shortcut for the usual case. A new position names its left neighbour, and without concurrent changes, only
    /// the positions of later changes can lie between the two.
    fn named_anchor(&self, position: Serial, list: Id, found: &mut Counterparts<'_>) -> Option<Anchor> {
        let is_new = found.old.change_of(position).is_some_and(|change| change.index == self.change.index);
        if !is_new || !found.old.is_linear() {
            return None;
        }

        let Some(named) = found.old.tree().follows(position) else { return Some(Anchor::start_of(list)) };
        if let Some(placed) = self.placed.get(&named) {
            return Some(*placed);
        }
        let Counterpart::InOrder(counterpart) = found.position(named)? else { return None };
        Some(Anchor::from_stored(counterpart, found))
    }

    /// Whether the author of the change had seen the element of a position removed, or moved away.
    fn has_seen_vacated(&mut self, position: Serial, found: &Counterparts<'_>) -> bool {
        let old = found.old.tree();
        let clock = &self.change.stamp.clock;
        let has_seen = |id: Id| found.old.state().history.sees(clock, id);
        let has_seen_removed = |slot: &Serial| {
            old.values(*slot).all(|value| !has_seen(old.id(value)) || old.removers(value).any(has_seen))
        };

        if let Some(insertions) = old.marker(position) {
            return old.superseded_by(position).iter().copied().any(has_seen)
                || insertions.iter().all(has_seen_removed);
        }
        if has_seen(old.id(position)) && has_seen_removed(&position) {
            return true;
        }
        old.has(position, Flag::Moved)
            && self.markers_of(position, old.container(position), found).iter().any(|marker| has_seen(old.id(*marker)))
    }

    /// All markers of an insertion in a list, including the superseded ones.
    fn markers_of(&mut self, insertion: Serial, list: Serial, found: &Counterparts<'_>) -> Serials {
        let old = found.old.tree();
        if self.searched_lists.insert(list) {
            for position in old.slots(list) {
                for moved in old.marker(position).unwrap_or_default() {
                    self.markers.entry(*moved).or_default().push(position);
                }
            }
        }
        self.markers.get(&insertion).cloned().unwrap_or_default()
    }
}
