//! The operations of a PUT or a merge patch: "Differences" in `docs/merging.md`.
//!
//! Such a request gives only the new value, so the model must infer the edits. Objects are compared by field. Arrays
//! take three passes: a longest common subsequence stays, other common elements move, and what remains in each gap may
//! be a replacement. From `[a, b, c, d]` to `[b, c, x, a]`, `b` and `c` stay, `a` moves, and the scalar `x` replaces
//! the scalar `d`.
//!
//! A `Register` is the document, a field or an element, with all its concurrent values. Each value is a `Node`. Reads
//! show the first value, the *winner*, and list the *losers* as conflicts. To *dismiss* losers is to resolve their
//! conflict.

use std::collections::BTreeSet;

use serde_json::Value;

use super::matching::is_contained;
use super::operations::{Key, Source};
use super::requests::{Writer, field};
use super::state::{Content, Register};

/// The fields by which an object in an array is recognized after an edit.
const IDENTIFIERS: [&str; 5] = ["id", "_id", "key", "uuid", "name"];

/// Where a new element comes from, by index in the old array.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    Unmoved(usize),
    Moved(usize),
    Replaces(usize),
    Inserted,
}

/// Only elements of one kind replace each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Scalar,
    Array,
    /// An object without a unique identifier.
    Anonymous,
    Identified,
}

impl Writer<'_> {
    /// Records the operations that turn `old` into `new`.
    /// `patch` is the part of a merge patch that names this register.
    pub(super) fn differ(&mut self, register: &Register, old: &Value, new: &Value, patch: Option<&Value>) {
        let is_named = old == new && patch == Some(old) && register.key != Key::Whole;
        match (old, new) {
            _ if is_named && !new.is_object() => self.keep(register, new),
            (Value::Object(old), Value::Object(new)) => {
                // The patch names the object and its present fields, but no field that was removed.
                if is_named {
                    self.keep_winner(register, &Value::Object(new.clone()));
                }

                let named = patch.and_then(Value::as_object).into_iter().flat_map(|patch| patch.keys());
                for name in old.keys().chain(new.keys()).chain(named).collect::<BTreeSet<_>>() {
                    let register = field(&register.values[0], name);
                    match (old.get(name), new.get(name)) {
                        (Some(old), Some(new)) => self.differ(&register, old, new, patch.and_then(|all| all.get(name))),
                        (None, Some(new)) => self.set(&register, new),
                        (_, None) => self.remove(&register),
                    }
                }
            }
            _ if old == new => {}
            (Value::Array(old), Value::Array(new)) => self.differ_arrays(register, old, new),
            _ => self.set(register, new),
        }
    }

    fn differ_arrays(&mut self, register: &Register, old: &[Value], new: &[Value]) {
        let array = &register.values[0];
        let origins = self.origins(old, new);
        self.resolve_arrays(register, &origins, new);

        for (at, element) in array.shown().enumerate() {
            if is_unmatched(&origins, at) {
                self.remove(element);
            }
        }

        let mut left = None;
        let mut order = Vec::new();
        for (origin, value) in origins.into_iter().zip(new) {
            let (key, position) = match origin.index() {
                None => self.insert(array, value, Some(Source::Difference(value.clone(), left))),
                Some(at) => {
                    let element = &array.registers[at];
                    if origin == Origin::Replaces(at) {
                        self.set(element, value);
                    } else {
                        self.differ(element, &old[at], value, None);
                    }
                    let position = if origin == Origin::Moved(at) { self.relocate(element) } else { element.position };
                    (element.key.clone(), position)
                }
            };
            order.push(position);
            left = Some(key);
        }
        self.operations.fix_order(&order);
    }

    /// A difference resolves the array's conflicts if it keeps no element, and a conflict with an array that it
    /// contains.
    fn resolve_arrays(&mut self, register: &Register, origins: &[Origin], new: &[Value]) {
        let array = &register.values[0];
        let keeps = origins.iter().any(|origin| matches!(origin, Origin::Unmoved(_) | Origin::Moved(_)));
        if !keeps && array.shown().next().is_some() {
            self.dismiss(register);
            for removed in array.registers.iter().filter(|element| !element.is_shown()) {
                self.dismiss(removed);
            }
            return;
        }

        self.dismiss_losers(register, |operations, loser| {
            loser.content == Content::Array && is_contained(operations, loser, new)
        });
    }

    /// Finds the origin of each new element. An element that matches no old one is inserted.
    fn origins(&mut self, old: &[Value], new: &[Value]) -> Vec<Origin> {
        let mut origins = vec![Origin::Inserted; new.len()];
        let unmoved = self.longest_common(old.len(), new.len(), |from, to| is_same_element(old, new, from, to));
        for &(from, to) in &unmoved {
            origins[to] = Origin::Unmoved(from);
        }

        self.match_moves(old, new, &mut origins);
        self.match_replacements(old, new, unmoved, &mut origins);
        origins
    }

    /// Marks as moved the unmatched elements that both arrays contain.
    fn match_moves(&mut self, old: &[Value], new: &[Value], origins: &mut [Origin]) {
        loop {
            let mut pairs: Vec<_> = (0..old.len())
                .flat_map(|from| (0..new.len()).map(move |to| (from, to)))
                .filter(|&(from, to)| is_unmatched(origins, from) && origins[to] == Origin::Inserted)
                .filter(|&(from, to)| is_same_element(old, new, from, to))
                .collect();
            let Some((first, _)) = pairs.first().copied() else { break };

            // Among equal elements, any may be the one that moved.
            pairs.retain(|(from, _)| old[*from] == old[first]);
            let (from, to) = pairs[self.choices.index(pairs.len())];
            origins[to] = Origin::Moved(from);
        }
    }

    /// Marks the replacements in each gap between `unmoved` elements.
    fn match_replacements(
        &mut self,
        old: &[Value],
        new: &[Value],
        unmoved: Vec<(usize, usize)>,
        origins: &mut [Origin],
    ) {
        let kind = |value: &Value| Kind::new(value, old, new);
        let mut start = (0, 0);
        for end in unmoved.into_iter().chain([(old.len(), new.len())]) {
            let olds: Vec<_> = (start.0..end.0).filter(|from| is_unmatched(origins, *from)).collect();
            let news: Vec<_> = (start.1..end.1).filter(|to| origins[*to] == Origin::Inserted).collect();
            let old_kinds: Vec<Kind> = olds.iter().map(|from| kind(&old[*from])).collect();
            let new_kinds: Vec<Kind> = news.iter().map(|to| kind(&new[*to])).collect();
            for (from, to) in self.replacements(&old_kinds, &new_kinds) {
                origins[news[to]] = Origin::Replaces(olds[from]);
            }
            start = (end.0 + 1, end.1 + 1);
        }
    }

    /// Any longest common subsequence, as pairs of indexes.
    fn longest_common(
        &mut self,
        old: usize,
        new: usize,
        is_same: impl Fn(usize, usize) -> bool,
    ) -> Vec<(usize, usize)> {
        // `longest[from][to]` is the length of the result for the suffixes that start at these indexes.
        let mut longest = vec![vec![0; new + 1]; old + 1];
        let mut same = Vec::new();
        for from in (0..old).rev() {
            for to in (0..new).rev() {
                longest[from][to] = longest[from + 1][to].max(longest[from][to + 1]);
                if is_same(from, to) {
                    longest[from][to] = longest[from + 1][to + 1] + 1;
                    same.push((from, to));
                }
            }
        }

        let mut pairs: Vec<(usize, usize)> = Vec::new();
        for remaining in (1..=longest[0][0]).rev() {
            let follows = |(from, to): &(usize, usize)| pairs.last().is_none_or(|last| last.0 < *from && last.1 < *to);
            let options = same.iter().rev().copied().filter(follows);
            let options: Vec<_> = options.filter(|(from, to)| longest[*from][*to] == remaining).collect();
            pairs.extend(self.choices.pick(&options));
        }
        pairs
    }

    /// Pairs the remaining elements between two unmoved ones. If their kinds differ, the pairing is not specified.
    fn replacements(&mut self, old: &[Kind], new: &[Kind]) -> Vec<(usize, usize)> {
        let Some(&first) = old.first() else { return Vec::new() };
        if old.iter().chain(new).all(|kind| *kind == first) {
            let replaces = first != Kind::Identified && (first != Kind::Scalar || old.len() == new.len());
            if !replaces {
                return Vec::new();
            }
            return (0..old.len()).zip(0..new.len()).collect();
        }

        let mut pairs: Vec<(usize, usize)> = Vec::new();
        for (from, kind) in old.iter().enumerate().filter(|(_, kind)| **kind != Kind::Identified) {
            let free = pairs.last().map_or(0, |(_, to)| to + 1)..new.len();
            let options: Vec<_> = free.filter(|to| new[*to] == *kind).map(Some).chain([None]).collect();
            pairs.extend(self.choices.pick(&options).flatten().map(|to| (from, to)));
        }
        pairs
    }
}

impl Origin {
    fn index(self) -> Option<usize> {
        match self {
            Self::Unmoved(at) | Self::Moved(at) | Self::Replaces(at) => Some(at),
            Self::Inserted => None,
        }
    }
}

impl Kind {
    fn new(value: &Value, old: &[Value], new: &[Value]) -> Self {
        let own = identifier(value);
        let is_unique = |array: &[Value]| array.iter().filter(|other| identifier(other) == own).count() <= 1;
        match value {
            Value::Object(_) if own.is_some() && is_unique(old) && is_unique(new) => Self::Identified,
            Value::Object(_) => Self::Anonymous,
            Value::Array(_) => Self::Array,
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => Self::Scalar,
        }
    }
}

/// Whether `old[from]` and `new[to]` are equal, or share a unique identifier.
fn is_same_element(old: &[Value], new: &[Value], from: usize, to: usize) -> bool {
    if old[from] == new[to] {
        return true;
    }
    Kind::new(&old[from], old, new) == Kind::Identified && identifier(&old[from]) == identifier(&new[to])
}

/// Whether no new element comes from the old element at index `from`.
fn is_unmatched(origins: &[Origin], from: usize) -> bool {
    origins.iter().all(|origin| origin.index() != Some(from))
}

/// The name and value of the first of [`IDENTIFIERS`] that holds a string or a number.
fn identifier(value: &Value) -> Option<(&'static str, &Value)> {
    let lookup = |name: &'static str| Some((name, value.get(name).filter(|id| id.is_string() || id.is_number())?));
    IDENTIFIERS.into_iter().find_map(lookup)
}
