//! The [shapes and identities](Digest) of a [tree](super).
//!
//! Only a merge compares them, and hashing a value costs more than storing it. So the tree computes them on demand:
//!
//! - A container's shape derives from the values that its own change wrote into it, which have [`Flag::WithContainer`].
//! - An element that its list was created with derives its identity from its index at that time, which the tree stores
//!   as its `segment`. Any other derives it from its operation id, unless a note gives it one.
//!
//! A snapshot drops overwritten values, so it brings the shapes with it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Datum, Flag, Memo, SeenOps, Tree, TreeRef};
use crate::documents::automerge::format::{Digest, Id};
use crate::documents::automerge::trees::pool::{Pool, Serial, Serials};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Digests {
    shapes: Memo<BTreeMap<Serial, Digest>>,
    /// The identities that cannot be derived.
    identities: BTreeMap<Serial, Digest>,
    /// The insertions of each list with a tagged one. In any other list, no two have the same key.
    by_key: BTreeMap<Serial, BTreeSet<(ElementKey, Serial)>>,
    /// The entries of all those sets.
    indexed: usize,
}

/// Whether another insertion can have a position's identity. A position that can share it has [`Flag::Tagged`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Tag {
    /// The identity is unique in this list. Only another list's insertion can share it, if the two lists unite.
    #[default]
    None,
    /// A concurrent insertion with this identity is the same element.
    Current,
    /// A writer saw this element removed and gave its identity to a new one. If a concurrent replacement brings this
    /// element back, it is a separate one.
    Retired,
}

/// Insertions with equal keys are one element.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ElementKey {
    identity: Digest,
    is_retired: bool,
}

impl Digests {
    pub(super) fn weight(&self) -> usize {
        const ENTRY_BYTES: usize = 26;
        const LIST_BYTES: usize = 250;
        (self.shapes.lock().len() + self.identities.len() + self.indexed) * ENTRY_BYTES + self.by_key.len() * LIST_BYTES
    }
}

impl Tree {
    pub(crate) fn set_shape(&mut self, container: Serial, shape: Digest) {
        self.digests.shapes.get_mut().insert(container, shape);
    }

    /// Completes a new insertion that keeps its derived identity.
    pub(crate) fn leave_untagged(&mut self, pool: &Pool, position: Serial) {
        if self.digests.by_key.contains_key(&self.container(position)) {
            self.index(pool, position);
        }
    }

    /// Gives a new insertion an identity that concurrent ones can share, and retires the `seen` ones that had it.
    pub(crate) fn tag(&mut self, pool: &Pool, position: Serial, identity: Digest, seen: SeenOps<'_>) {
        let list = self.container(position);
        for earlier in self.currently_tagged(list, identity) {
            if seen.has(earlier, pool) {
                self.unindex(pool, earlier);
                self.set(earlier, Flag::Retired);
                self.index(pool, earlier);
                self.touch(earlier);
            }
        }
        self.set_identity(pool, position, identity, Tag::Current);
    }

    /// Gives a new position its identity and tag.
    pub(crate) fn set_identity(&mut self, pool: &Pool, position: Serial, identity: Digest, tag: Tag) {
        if self.marker(position).is_some() {
            self.digests.identities.insert(position, identity);
            return;
        }

        if tag == Tag::None {
            if identity == Digest::initial(self.segment(position)) {
                self.set(position, Flag::Initial);
            } else if identity != Digest::unique(pool.id(position)) {
                self.digests.identities.insert(position, identity);
            }
            return self.leave_untagged(pool, position);
        }

        // An earlier insertion of the same change may have indexed this one under its derived identity.
        self.unindex(pool, position);
        self.digests.identities.insert(position, identity);
        self.set(position, Flag::Tagged);
        if tag == Tag::Retired {
            self.set(position, Flag::Retired);
        }
        self.index(pool, position);
    }

    /// Pairs a new element with the concurrent insertions of its identity. Each value inside it becomes the duplicate
    /// of the corresponding value there, so that a writer that removes one removes both.
    ///
    /// An insertion that `lacks_receipt` is left out. It would not pair with this one if it arrived second, and the order
    /// must not matter.
    pub(crate) fn pair_with_attempts(
        &mut self,
        pool: &Pool,
        element: Serial,
        position: Serial,
        lacks_receipt: &dyn Fn(Id, Digest) -> bool,
    ) {
        let identity = self.with(pool).identity(position);
        let mut attempts = self.currently_tagged(self.container(position), identity);
        attempts.retain(|attempt| *attempt != position && !lacks_receipt(pool.id(*attempt), identity));
        if attempts.is_empty() || !self.is_value(element) {
            return;
        }

        // List the element and all values inside it.
        let mut values = vec![element];
        let mut done = 0;
        while let Some(value) = values.get(done).copied() {
            values.extend(self.children(value));
            done += 1;
        }

        for attempt in attempts {
            // Both attempts write the same run of operations, so duplicates are equally far from their insertions.
            let tree = self.with(pool);
            let duplicate = |value: &Serial| {
                let duplicate = tree.find(tree.id(attempt).plus(value.0.checked_sub(element.0)?)?)?;
                let is_equal =
                    tree.literal(*value) == tree.literal(duplicate) && tree.shape(*value) == tree.shape(duplicate);
                is_equal.then_some((*value, duplicate))
            };

            // Either every value has a duplicate in this attempt, or none is paired.
            let Some(pairs) = values.iter().map(duplicate).collect::<Option<Vec<_>>>() else { continue };
            for (value, duplicate) in pairs {
                self.pair(pool, value, duplicate);
            }
        }
    }

    pub(crate) fn tag_of(&self, position: Serial) -> Tag {
        match (self.has(position, Flag::Tagged), self.has(position, Flag::Retired)) {
            (false, _) => Tag::None,
            (true, false) => Tag::Current,
            (true, true) => Tag::Retired,
        }
    }

    /// The insertions of a list with an identity that a writer has chosen.
    pub(crate) fn with_identity(&self, list: Serial, identity: Digest) -> impl Iterator<Item = Serial> {
        [false, true].into_iter().flat_map(move |is_retired| self.with_key(list, ElementKey { identity, is_retired }))
    }

    fn currently_tagged(&self, list: Serial, identity: Digest) -> Serials {
        let positions = self.with_key(list, ElementKey { identity, is_retired: false });
        positions.filter(|position| self.has(*position, Flag::Tagged)).collect()
    }

    fn with_key(&self, list: Serial, key: ElementKey) -> impl Iterator<Item = Serial> {
        let index = self.digests.by_key.get(&list).into_iter();
        index
            .flat_map(move |index| index.range((key, Serial::ROOT)..(key, Serial::INVALID)))
            .map(|(_, position)| *position)
    }

    /// Enters an insertion into the index of its list, and notes if it shares its key.
    fn index(&mut self, pool: &Pool, position: Serial) {
        let tree = self.with(pool);
        let list = self.container(position);
        let key = tree.key(position);

        // A note can state any identity, even a derived one. So a new index takes all insertions.
        if !self.digests.by_key.contains_key(&list) {
            let insertions = self.slots(list).filter(|slot| self.marker(*slot).is_none());
            let index: BTreeSet<_> = insertions.map(|slot| (tree.key(slot), slot)).collect();
            self.digests.indexed += index.len();
            self.digests.by_key.insert(list, index);
        }
        let is_new = self.digests.by_key.entry(list).or_default().insert((key, position));
        self.digests.indexed += usize::from(is_new);

        // If there are several others, they have the flag already.
        let other = self.with_key(list, key).find(|other| *other != position);
        if let Some(other) = other {
            self.set(other, Flag::Shared);
            self.set(position, Flag::Shared);
            self.tangle(other);
            self.tangle(position);
        }
    }

    fn unindex(&mut self, pool: &Pool, position: Serial) {
        let key = self.with(pool).key(position);
        if let Some(index) = self.digests.by_key.get_mut(&self.container(position)) {
            self.digests.indexed -= usize::from(index.remove(&(key, position)));
        }
    }
}

impl TreeRef<'_> {
    pub(crate) fn identity(self, position: Serial) -> Digest {
        match self.digests.identities.get(&position) {
            Some(identity) => *identity,
            None if self.has(position, Flag::Initial) => Digest::initial(self.segment(position)),
            None => Digest::unique(self.id(position)),
        }
    }

    pub(crate) fn key(self, position: Serial) -> ElementKey {
        ElementKey { identity: self.identity(position), is_retired: self.has(position, Flag::Retired) }
    }

    /// A hash of what a container held when it was created, if that can decide what it unites with.
    pub(crate) fn shape(self, container: Serial) -> Option<Digest> {
        if !self.datum(container).is_container() {
            return None;
        }
        let known = self.digests.shapes.lock().get(&container).copied();
        if known.is_some() || !self.has(container, Flag::Shaped) {
            return known;
        }

        // The hash takes fields by their names, and all else in the order of its operations.
        let mut first_values: Vec<Serial> = self.first_values(container).collect();
        let name = |value: Serial| self.name(self.slot_of(value));
        first_values.sort_by_key(|value| (name(*value), self.slot_of(*value), *value));

        let shape_of = |value: Serial| self.first_shape(value).unwrap_or_default();
        let shape = if let Datum::Map(_) = self.datum(container) {
            Digest::map_shape(first_values.into_iter().map(|value| (name(value), shape_of(value))))
        } else {
            Digest::list_shape(first_values.into_iter().map(shape_of))
        };
        self.digests.shapes.lock().insert(container, shape);
        Some(shape)
    }

    /// Like [`TreeRef::shape`], but a scalar has one too.
    pub(crate) fn first_shape(self, value: Serial) -> Option<Digest> {
        if self.datum(value).is_container() {
            self.shape(value)
        } else {
            Some(Digest::scalar_shape(self.literal(value)))
        }
    }

    fn first_values(self, container: Serial) -> impl Iterator<Item = Serial> {
        self.tree.children(container).filter(move |value| self.has(*value, Flag::WithContainer))
    }
}
