//! The operations of a PUT or a merge patch: "Differences" in the specification.

use std::collections::BTreeSet;

use serde_json::Value;

use super::matching::is_contained;
use super::operations::{Key, Source};
use super::requests::{Writer, field};
use super::state::{Content, Place};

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
    /// `patch` is the part of a merge patch that names this place.
    pub(super) fn differ(&mut self, place: &Place, old: &Value, new: &Value, patch: Option<&Value>) {
        match (old, new) {
            _ if old == new && patch == Some(old) && place.key != Key::Whole => self.keep(place, new),
            (Value::Object(old), Value::Object(new)) => {
                let named = patch.and_then(Value::as_object).into_iter().flat_map(|patch| patch.keys());
                for name in old.keys().chain(new.keys()).chain(named).collect::<BTreeSet<_>>() {
                    let place = field(&place.values[0], name);
                    match (old.get(name), new.get(name)) {
                        (Some(old), Some(new)) => self.differ(&place, old, new, patch.and_then(|all| all.get(name))),
                        (None, Some(new)) => self.set(&place, new),
                        (_, None) => self.remove(&place),
                    }
                }
            }
            _ if old == new => {}
            (Value::Array(old), Value::Array(new)) => self.differ_arrays(place, old, new),
            _ => self.set(place, new),
        }
    }

    fn differ_arrays(&mut self, place: &Place, old: &[Value], new: &[Value]) {
        let array = &place.values[0];
        let origins = self.origins(old, new);
        self.resolve_arrays(place, &origins, new);
        for (at, element) in array.shown().enumerate() {
            if !origins.iter().any(|origin| origin.index() == Some(at)) {
                self.remove(element);
            }
        }
        let (mut left, mut order) = (None, Vec::new());
        for (origin, value) in origins.into_iter().zip(new) {
            let (key, position) = match origin.index() {
                None => self.insert(array, value, Some(Source::Difference(value.clone(), left))),
                Some(at) => {
                    let element = &array.places[at];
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

    /// A difference resolves the array's conflicts if it keeps no element, and a conflict with an array that it contains.
    fn resolve_arrays(&mut self, place: &Place, origins: &[Origin], new: &[Value]) {
        let array = &place.values[0];
        let keeps = origins.iter().any(|origin| matches!(origin, Origin::Unmoved(_) | Origin::Moved(_)));
        if !keeps && array.shown().next().is_some() {
            self.dismiss(place);
            return array.places.iter().filter(|element| !element.is_shown()).for_each(|removed| self.dismiss(removed));
        }
        self.dismiss_losers(place, |operations, loser| {
            loser.content == Content::Array && is_contained(operations, loser, new)
        });
    }

    fn origins(&mut self, old: &[Value], new: &[Value]) -> Vec<Origin> {
        let kind = |value: &Value| Kind::of(value, old, new);
        let is_same = |from: usize, to: usize| {
            old[from] == new[to]
                || kind(&old[from]) == Kind::Identified && identifier(&old[from]) == identifier(&new[to])
        };
        let mut origins = vec![Origin::Inserted; new.len()];
        let unmoved = self.longest_common(old.len(), new.len(), is_same);
        unmoved.iter().for_each(|(from, to)| origins[*to] = Origin::Unmoved(*from));
        let is_left = |origins: &[Origin], from: usize| origins.iter().all(|origin| origin.index() != Some(from));
        loop {
            let pairs = (0..old.len()).flat_map(|from| (0..new.len()).map(move |to| (from, to)));
            let is_free = |(from, to): &(usize, usize)| is_left(&origins, *from) && origins[*to] == Origin::Inserted;
            let mut pairs: Vec<_> = pairs.filter(is_free).filter(|(from, to)| is_same(*from, *to)).collect();
            let Some((first, _)) = pairs.first().copied() else { break };
            pairs.retain(|(from, _)| old[*from] == old[first]);
            let (from, to) = pairs[self.choices.index(pairs.len())];
            origins[to] = Origin::Moved(from);
        }
        let mut start = (0, 0);
        for end in unmoved.into_iter().chain([(old.len(), new.len())]) {
            let olds: Vec<_> = (start.0..end.0).filter(|from| is_left(&origins, *from)).collect();
            let news: Vec<_> = (start.1..end.1).filter(|to| origins[*to] == Origin::Inserted).collect();
            let old_kinds: Vec<Kind> = olds.iter().map(|from| kind(&old[*from])).collect();
            let new_kinds: Vec<Kind> = news.iter().map(|to| kind(&new[*to])).collect();
            for (from, to) in self.replacements(&old_kinds, &new_kinds) {
                origins[news[to]] = Origin::Replaces(olds[from]);
            }
            start = (end.0 + 1, end.1 + 1);
        }
        origins
    }

    /// Any longest common subsequence, as pairs of indexes.
    fn longest_common(
        &mut self,
        old: usize,
        new: usize,
        is_same: impl Fn(usize, usize) -> bool,
    ) -> Vec<(usize, usize)> {
        let (mut longest, mut same) = (vec![vec![0; new + 1]; old + 1], Vec::new());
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
            return (0..old.len()).zip(0..new.len()).filter(|_| replaces).collect();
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
    fn of(value: &Value, old: &[Value], new: &[Value]) -> Self {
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

fn identifier(value: &Value) -> Option<(&'static str, &Value)> {
    let of = |name: &'static str| Some((name, value.get(name).filter(|id| id.is_string() || id.is_number())?));
    IDENTIFIERS.into_iter().find_map(of)
}
