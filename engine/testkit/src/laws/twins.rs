//! Finds the concurrent insertions that are one element with a new insertion.

use super::operations::{Id, Key, Operations, Source};
use super::requests::Writer;
use super::state::Node;

impl Writer<'_> {
    pub(super) fn twins(&mut self, array: &Node, source: &Source) -> Vec<Id> {
        let operations = &*self.operations;
        let path = |set: Id| operations.path(set).cloned().collect::<Vec<_>>();
        let is_candidate = |id: &Id| {
            let other = &operations[*id];
            other.source.as_ref().is_some_and(|theirs| operations.are_alike(theirs, source))
                && other.write != self.write
                && self.seen >> other.write & 1 == 0
                && operations.value(other.within[0]) == operations.value(array.sets[0])
                && operations.are_alike_paths(&path(other.within[0]), &path(array.sets[0]))
                && !array.shown().flat_map(|element| &element.sets).any(|set| operations.are_twins(*set, *id))
        };
        let all: Vec<Id> = (0..operations.len()).rev().filter(is_candidate).collect();

        // Insertions that a replica held side by side are different elements, and only one of them can be meant.
        let groups = all.iter().map(|first| {
            all.iter().fold(vec![*first], |mut group, id| {
                let joins =
                    group.iter().all(|other| other != id && !operations.coexisted(*id.min(other), *id.max(other)));
                group.extend(joins.then_some(*id));
                group.sort_unstable();
                group
            })
        });
        let mut options: Vec<Vec<Id>> = groups.collect();
        options.dedup();

        // The specification demands one element only after the same element, and in the same copy of an array.
        let is_certain = |id: &Id| match (source, &operations[*id].source) {
            (Source::Moved(_), _) => operations[*id].within == array.sets,
            (
                Source::Difference(_, Some(Key::Inserted(one))),
                Some(Source::Difference(_, Some(Key::Inserted(other)))),
            ) => one == other || operations.are_twins(*one, *other),
            (Source::Difference(..), _) => true,
        };
        options.extend((!all.iter().any(is_certain)).then(Vec::new));
        options.swap_remove(self.choices.index(options.len()))
    }
}

impl Operations {
    fn are_twins(&self, one: Id, other: Id) -> bool {
        self[one].twins.contains(&other) || self[other].twins.contains(&one)
    }

    fn coexisted(&self, earlier: Id, later: Id) -> bool {
        let is_removal = |id: Id| self[id].overwrites.contains(&earlier) && self.saw(later, id);
        self.saw(later, earlier) && !(earlier..later).any(is_removal)
    }

    fn are_alike(&self, one: &Source, other: &Source) -> bool {
        match (one, other) {
            (Source::Difference(value, left), Source::Difference(theirs, their_left)) => {
                value == theirs && self.are_alike_paths(left.as_slice(), their_left.as_slice())
            }
            (Source::Moved(path), Source::Moved(theirs)) => self.are_alike_paths(path, theirs),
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
