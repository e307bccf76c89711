//! Finds the concurrent insertions that are one element with a new insertion.
//!
//! Such insertions are *duplicates*. For example, two replicas each PUT an array with the same value appended.
//!
//! An insertion's [`Source`] is its value and left neighbour, or the path from which it was moved. Two sources are
//! *alike* if they are equal, except that they may name different insertions whose own sources are alike. So if both
//! replicas append `x` and then `y`, the two `y` are alike although each follows its own `x`.
//!
//! This is part of the reference model of merging. An [`Id`] is the index of an operation. A value's `sets` are the
//! operations that set it, of which there are several if concurrent values have merged. An insertion's `within` is the
//! `sets` of its array. A *difference* is an insertion that follows from comparing two arrays, as for a PUT.
//!
//! Where the specification allows several outcomes, the code lists them as options, and `choices` selects one.

use super::operations::{Id, Key, Operations, Source};
use super::requests::Writer;
use super::state::Node;

impl Writer<'_> {
    /// Chooses the duplicates of an insertion from `source` into `array`.
    pub(super) fn duplicates(&mut self, array: &Node, source: &Source) -> Vec<Id> {
        let operations = &*self.operations;
        let candidates: Vec<Id> =
            (0..operations.len()).rev().filter(|id| self.may_be_duplicate(*id, array, source)).collect();

        // Insertions that a replica held side by side are different elements, and only one of them can be meant.
        let mut options: Vec<Vec<Id>> =
            candidates.iter().map(|first| operations.compatible_group(*first, &candidates)).collect();
        options.dedup();

        // A duplicate is mandatory if both insertions follow the same element, or both moved into the same array. If
        // those are merely alike, the insertion may also have no duplicate.
        let is_mandatory = |id: &Id| match (source, &operations[*id].source) {
            (Source::Moved(..), _) => operations[*id].within == array.sets,
            (
                Source::Difference(_, Some(Key::Inserted(one))),
                Some(Source::Difference(_, Some(Key::Inserted(other)))),
            ) => one == other || operations.are_duplicates(*one, *other),
            (Source::Difference(..), _) => true,
        };
        if !candidates.iter().any(is_mandatory) {
            options.push(Vec::new());
        }

        // A value that is put back where it was removed may be that element again.
        let removed: Vec<Id> = (0..operations.len()).filter(|id| self.is_put_back(*id, array, source)).collect();
        if !removed.is_empty() {
            let with_removed: Vec<Vec<Id>> =
                options.iter().map(|duplicates| [&removed[..], duplicates].concat()).collect();
            options.extend(with_removed);
        }
        options.swap_remove(self.choices.index(options.len()))
    }

    /// Whether operation `id` concurrently inserted a like element into a like array.
    fn may_be_duplicate(&self, id: Id, array: &Node, source: &Source) -> bool {
        let write = self.operations[id].write;
        write != self.write && !self.has_seen(write) && self.is_like_insertion(id, array, source)
    }

    /// Whether operation `id` inserted a like element, which this writer has seen removed.
    fn is_put_back(&self, id: Id, array: &Node, source: &Source) -> bool {
        let is_shown = array.shown().any(|element| element.sets.contains(&id));
        self.has_seen(self.operations[id].write) && !is_shown && self.is_like_insertion(id, array, source)
    }

    fn has_seen(&self, write: usize) -> bool {
        (self.seen >> write) & 1 == 1
    }

    /// Whether operation `id` inserted a like element into a like array, and no shown element stands for it.
    fn is_like_insertion(&self, id: Id, array: &Node, source: &Source) -> bool {
        let operations = &*self.operations;
        let other = &operations[id];
        let has_like_source = other.source.as_ref().is_some_and(|theirs| operations.are_alike(theirs, source));
        if !has_like_source {
            return false;
        }

        let path = |set: Id| operations.path(set).cloned().collect::<Vec<_>>();
        let is_in_like_array = operations.value(other.within[0]) == operations.value(array.sets[0])
            && operations.are_alike_paths(&path(other.within[0]), &path(array.sets[0]));
        if !is_in_like_array {
            return false;
        }

        // It must not be the duplicate of an element that the array already shows.
        !array.shown().flat_map(|element| &element.sets).any(|set| operations.are_duplicates(*set, id))
    }
}

impl Operations {
    /// Grows a sorted group from `first`, adding each candidate that coexisted with none of the group.
    fn compatible_group(&self, first: Id, candidates: &[Id]) -> Vec<Id> {
        let mut group = vec![first];
        for &id in candidates {
            if group.iter().all(|&other| other != id && !self.coexisted(id.min(other), id.max(other))) {
                group.push(id);
                group.sort_unstable();
            }
        }
        group
    }

    fn are_duplicates(&self, one: Id, other: Id) -> bool {
        self[one].duplicates.contains(&other) || self[other].duplicates.contains(&one)
    }

    /// Whether the author of `later` had seen `earlier`, and nothing that overwrites it.
    fn coexisted(&self, earlier: Id, later: Id) -> bool {
        let is_removal = |id: Id| self[id].overwrites.contains(&earlier) && self.saw(later, id);
        self.saw(later, earlier) && !(earlier..later).any(is_removal)
    }

    fn are_alike(&self, one: &Source, other: &Source) -> bool {
        match (one, other) {
            (Source::Difference(value, left), Source::Difference(theirs, their_left)) => {
                value == theirs && self.are_alike_paths(left.as_slice(), their_left.as_slice())
            }
            (Source::Moved(path, value), Source::Moved(their_path, theirs)) => {
                value == theirs && self.are_alike_paths(path, their_path)
            }
            _ => false,
        }
    }

    /// Elements are alike if they were inserted from like sources.
    fn are_alike_paths(&self, one: &[Key], other: &[Key]) -> bool {
        let source = |key: &Key| if let Key::Inserted(id) = key { self[*id].source.as_ref() } else { None };
        let is_alike = |(one, other): (&Key, &Key)| {
            one == other || source(one).zip(source(other)).is_some_and(|(one, other)| self.are_alike(one, other))
        };
        one.len() == other.len() && one.iter().zip(other).all(is_alike)
    }
}
