//! Finds where the plain tree may have drifted, so that it no longer reads like the merged tree.
//!
//! An edit leaves the two trees reading alike, for all the changes that it has seen. So they can differ only where
//! changes have written since the last edit that had seen all others. The trees record those slots as touched.
//!
//! | A field or element that | The writer |
//! |---|---|
//! | is touched, or lies inside a touched one | suspects it: compares it, and opens it if the trees differ |
//! | holds a touched one | opens it |
//! | is any other | leaves it closed, unless the edit has opened it |
//!
//! For example, A moves an element while B sets a field in it. B's write is in the merged tree's element, but not in
//! A's plain copy of it. The next edit suspects that element alone, and copies the field.

use std::collections::{BTreeMap, BTreeSet};

use crate::documents::automerge::format::Literal;
use crate::documents::automerge::read::{self, Array, Object, Shown};
use crate::documents::automerge::trees::{Flag, LivePositions, Serial, Tree, TreePair};

pub(super) struct Drift<'a> {
    trees: &'a TreePair,
    merged: TouchedPaths,
    plain: TouchedPaths,
}

/// The slots of one tree that are touched or hold a touched one, by their container. The flag is set for the former.
struct TouchedPaths(BTreeMap<(Serial, Serial), bool>);

impl<'a> Drift<'a> {
    pub(super) fn new(trees: &'a TreePair) -> Self {
        Self { trees, merged: TouchedPaths::new(&trees.merged), plain: TouchedPaths::new(&trees.plain) }
    }

    /// Whether the field or element with these slots is touched.
    pub(super) fn is_touched(&self, merged: &[Serial], plain: &[Serial]) -> bool {
        self.merged.has_touched(&self.trees.merged, merged) || self.plain.has_touched(&self.trees.plain, plain)
    }

    /// Opens the fields that may have drifted. `hosts` are the plain maps that show the object.
    pub(super) fn open_fields(&self, object: &mut Object<'_>, hosts: &[Serial], is_suspect: bool) {
        let merged = self.trees.merged();
        let plain = self.trees.plain();
        let mut names = BTreeSet::new();
        for (tree, paths, maps) in [(merged, &self.merged, &object.maps[..]), (plain, &self.plain, hosts)] {
            if is_suspect {
                names.extend(maps.iter().flat_map(|map| tree.live_slots(*map)).map(|slot| tree.name(slot)));
            } else {
                names.extend(paths.slots_in(maps).map(|(slot, _)| tree.name(slot)));
            }
        }

        for name in names {
            if self.must_open(&merged.fields(&object.maps, name), &plain.fields(hosts, name), is_suspect) {
                object.field(name);
            }
        }
    }

    /// Opens the elements that may have drifted. `host` is the plain list that shows the array.
    ///
    /// Returns whether the two are aligned: the list shows each stored element at its stored index. If not, all
    /// elements are open.
    pub(super) fn open_elements(&self, array: &mut Array<'_>, host: Serial, is_suspect: bool) -> bool {
        let positions = self.trees.plain.live_positions(host);
        if !self.is_aligned(array, host, &positions, is_suspect) {
            array.open_where(|_| true);
            return false;
        }

        let mut indexes: Vec<usize> = if is_suspect {
            (0..positions.len()).collect()
        } else {
            let in_merged = self.merged.slots_in(&array.lists).filter_map(|(slot, _)| array.layout.index_of(slot));
            let hosts = [host];
            let in_plain = self.plain.slots_in(&hosts).filter_map(|(slot, _)| self.trees.plain.live_index(slot));
            in_plain.chain(in_merged).collect()
        };
        indexes.sort_unstable();
        indexes.dedup();
        indexes.retain(|index| self.must_open(&array.layout.slots(*index), &[positions.get(*index)], is_suspect));
        array.open_stored(&indexes);
        true
    }

    /// Whether a merged container and a plain one hold the very same values at all levels, and no concurrent ones.
    pub(super) fn have_same_contents(&self, container: Serial, host: Serial) -> bool {
        let TreePair { merged, plain, .. } = self.trees;
        if merged.has(container, Flag::Tangled) {
            return false;
        }

        let mut plain_slots = plain.live_slots(host);
        let is_same = |slot: Serial| {
            let Some(value) = merged.sole_value(slot) else { return false };
            plain_slots.next().and_then(|slot| plain.sole_value(slot)) == Some(value) && self.is_same_in_both(value)
        };
        merged.live_slots(container).all(is_same) && plain_slots.next().is_none()
    }

    fn must_open(&self, merged: &[Serial], plain: &[Serial], is_in_suspect: bool) -> bool {
        let is_suspect = is_in_suspect || self.is_touched(merged, plain);
        !is_suspect || !self.reads_alike(merged, plain)
    }

    /// Whether both trees have the same live values in a field or element, and any one of them reads as all.
    ///
    /// Equal arrays in one field pass. Release 0.1.0 shows one of them, and deletes the others when it edits that one.
    /// So they need a common copy only once this release edits them.
    fn reads_alike(&self, merged: &[Serial], plain: &[Serial]) -> bool {
        let live = self.trees.merged().live_descending(merged);
        let is_field = merged.iter().all(|slot| !self.trees.merged.is_position(*slot));
        live == self.trees.plain().live_descending(plain)
            && live.iter().all(|value| self.is_same_in_both(*value))
            && (live.len() == 1 || is_field && read::are_interchangeable(self.trees.merged(), &live))
    }

    #[inline]
    fn is_same_in_both(&self, value: Serial) -> bool {
        let merged = self.trees.merged();
        if merged.is_counter(value) {
            return self.trees.plain().total(value).map(Literal::Counter)
                == Some(Shown::new(merged, &[value]).literal());
        }
        !merged.datum(value).is_container() || self.have_same_contents(value, value)
    }

    fn is_aligned(&self, array: &Array<'_>, host: Serial, positions: &LivePositions<'_>, is_suspect: bool) -> bool {
        let TreePair { merged, plain, copies, .. } = self.trees;
        if array.layout.len() != positions.len() {
            return false;
        }

        if !is_suspect && self.are_touched_alike(array, host) {
            return true;
        }

        // Concurrent insertions and removals have the same effect on both trees.
        if array.lists[..] == [host] && !merged.has(host, Flag::Tangled) && merged.has_same_positions(host, plain) {
            return true;
        }
        (0..positions.len()).all(|index| {
            let origin = copies.origin(self.trees.plain().live_descending(&[positions.get(index)])[0]);
            merged.is_value(origin) && array.layout.slots(index).contains(&merged.slot_of(origin))
        })
    }

    /// Whether both lists have the same touched positions, each an element by itself and with the same index in both.
    ///
    /// The lists were aligned before these were touched. Their other elements have kept their order, so lists of equal
    /// length are aligned now.
    fn are_touched_alike(&self, array: &Array<'_>, host: Serial) -> bool {
        let hosts = [host];
        let mut in_merged: Vec<Serial> = self.merged.touched_in(&array.lists).collect();
        in_merged.sort_unstable();

        let is_alike = |slot: &Serial| {
            array.layout.is_alone(*slot) && array.layout.index_of(*slot) == self.trees.plain.live_index(*slot)
        };
        self.plain.touched_in(&hosts).eq(in_merged.iter().copied()) && in_merged.iter().all(is_alike)
    }
}

impl TouchedPaths {
    fn new(tree: &Tree) -> Self {
        let mut paths = BTreeMap::new();
        for &slot in tree.touched() {
            paths.insert((tree.container(slot), slot), true);
            for container in tree.ancestors(slot) {
                let Some(outer) = tree.parent(container) else { break };
                paths.entry((outer, tree.slot_of(container))).or_insert(false);
            }
        }
        Self(paths)
    }

    fn has_touched(&self, tree: &Tree, slots: &[Serial]) -> bool {
        slots.iter().any(|slot| self.0.get(&(tree.container(*slot), *slot)) == Some(&true))
    }

    fn touched_in(&self, containers: &[Serial]) -> impl Iterator<Item = Serial> {
        self.slots_in(containers).filter(|(_, is_touched)| *is_touched).map(|(slot, _)| slot)
    }

    fn slots_in(&self, containers: &[Serial]) -> impl Iterator<Item = (Serial, bool)> {
        let within = |container: &Serial| self.0.range((*container, Serial::ROOT)..(*container, Serial::INVALID));
        containers.iter().flat_map(within).map(|((_, slot), is_touched)| (*slot, *is_touched))
    }
}
