//! Translates the conditions of a query into the parts of an index that can hold matches.
//!
//! An *entry* of an index is a field's number, a value and a document's key, as bytes that sort like the value. A
//! *span* is a range of entries. Each document has exactly one entry for a field as a whole, its *single value*. An
//! array has further entries for its elements.
//!
//! An entry shortens a long string, and does not tell null from a missing field. So a condition has two sets of spans:
//! every match has an entry in `spans`, and an entry in `proofs` proves a match. For `a.eq.null`, `spans` has the
//! entries for null or missing, and `proofs` is empty. For its negation, `spans` has all entries, and `proofs` all
//! others.

use std::cmp::Ordering;

use super::spans::{Span, difference, intersection, starting_with, union};
use super::{ELEMENT, IndexedField, LONG_ARRAY, NULL_OR_MISSING, TEXT_BYTES_MAX, bytes_of, single_values};
use crate::documents::search::filter::{Check, Condition, Filter, Test};
use crate::documents::search::scalar::Scalar;

/// What one or more conditions require of a document's entries.
#[derive(Debug)]
pub(super) struct Requirement {
    /// The number of a field that it concerns.
    pub(super) field: u8,
    /// Whether it concerns only the single value of that field. A document then has at most one entry in `spans`.
    pub(super) is_single_valued: bool,
    /// Every match has an entry here.
    pub(super) spans: Vec<Span>,
    /// A document with an entry here meets the conditions behind this requirement.
    pub(super) proofs: Vec<Span>,
}

/// What an index can say about a filter.
#[derive(Debug, Default)]
pub(super) struct Requirements {
    pub(super) all: Vec<Requirement>,
    /// Whether they stand for every condition of the filter.
    pub(super) are_complete: bool,
}

impl Requirement {
    fn single_valued(field: u8, spans: Vec<Span>, proofs: Vec<Span>) -> Self {
        Self { field, is_single_valued: true, spans, proofs }
    }

    /// Negates a requirement on a single value. What was not proven may now match, and what could not match is proven.
    fn negated(&self) -> Self {
        let all = [single_values(self.field)];
        Self::single_valued(self.field, difference(&all, &self.proofs), difference(&all, &self.spans))
    }
}

impl Requirements {
    pub(super) fn new(filter: &Filter, fields: &[IndexedField]) -> Self {
        let mut found = Self { all: Vec::new(), are_complete: true };
        for condition in filter.conditions() {
            let requirements = match condition {
                Condition::Test(test) => for_test(test, fields),
                Condition::Any(alternatives) => for_alternatives(alternatives, fields).into_iter().collect(),
            };
            found.are_complete &= !requirements.is_empty();
            for requirement in requirements {
                found.add(requirement);
            }
        }
        found
    }

    /// Conditions on the single value of one field become one requirement, because each alone may select most of it.
    fn add(&mut self, new: Requirement) {
        let can_merge =
            |known: &Requirement| known.field == new.field && known.is_single_valued && new.is_single_valued;
        match self.all.iter_mut().find(|known| can_merge(known)) {
            Some(known) => {
                known.spans = intersection(&known.spans, &new.spans);
                known.proofs = intersection(&known.proofs, &new.proofs);
            }
            None => self.all.push(new),
        }
    }
}

/// The requirement of an `or`: the union of one requirement of each alternative. `None` if an alternative has none.
fn for_alternatives(alternatives: &[Filter], fields: &[IndexedField]) -> Option<Requirement> {
    let mut chosen = Vec::new();
    for alternative in alternatives {
        let Requirements { all, are_complete } = Requirements::new(alternative, fields);
        // One requirement proves an alternative only if it stands for all its conditions.
        let is_proof = are_complete && all.len() == 1;
        let mut first = all.into_iter().next()?;
        if !is_proof {
            first.proofs.clear();
        }
        chosen.push(first);
    }

    let field = chosen.first()?.field;
    let is_single_valued = chosen.iter().all(|part| part.is_single_valued && part.field == field);
    let (spans, proofs): (Vec<_>, Vec<_>) = chosen.into_iter().map(|part| (part.spans, part.proofs)).unzip();
    Some(Requirement { field, is_single_valued, spans: union(spans.concat()), proofs: union(proofs.concat()) })
}

/// The requirements of one test. There are none if the index cannot narrow it.
fn for_test(Test { path, check, is_negated }: &Test, fields: &[IndexedField]) -> Vec<Requirement> {
    let Some((field, _)) = (0..=u8::MAX).zip(fields).find(|(_, field)| field.attribute.path() == Some(path)) else {
        return Vec::new();
    };

    let nulls = || vec![starting_with(vec![field, NULL_OR_MISSING])];
    let requirement = match check {
        Check::Contains(values) if !is_negated => {
            return values.iter().map(|value| for_element(field, value)).collect();
        }
        Check::Contains(_) | Check::LikeInAnyCase(_) => return Vec::new(),
        Check::OneOf(values) => for_values(field, values),
        Check::Compare(bound, accepts) => for_comparison(field, bound, *accepts),
        Check::Like(parts) => for_pattern(field, parts),
        Check::NullOrMissing => Requirement::single_valued(field, nulls(), nulls()),
        Check::Missing => Requirement::single_valued(field, nulls(), Vec::new()),
    };
    vec![if *is_negated { requirement.negated() } else { requirement }]
}

/// The field must equal one of `values`.
fn for_values(field: u8, values: &[Scalar<'static>]) -> Requirement {
    let span = |value: &Scalar<'_>| starting_with(bytes_of(&[field], value));
    // A missing field has the entry of null, but does not equal null.
    let proven = values.iter().filter(|value| is_whole(value) && **value != Scalar::Null);
    Requirement::single_valued(field, union(values.iter().map(span)), union(proven.map(span)))
}

/// The field must begin with the text before the first wildcard. That proves only a pattern of the form `text*`.
fn for_pattern(field: u8, parts: &[String]) -> Requirement {
    let start = Scalar::Text(parts.first().map_or("", String::as_str).into());
    let mut bytes = bytes_of(&[field], &start);
    // Without the byte that ends a string, these bytes begin every longer one.
    bytes.pop();
    let spans = vec![starting_with(bytes)];

    let is_prefix = matches!(parts, [_, rest] if rest.is_empty()) && is_whole(&start);
    let proofs = if is_prefix { spans.clone() } else { Vec::new() };
    Requirement::single_valued(field, spans, proofs)
}

/// The field must be an array that contains `value`. Any long array may do so.
fn for_element(field: u8, value: &Scalar<'_>) -> Requirement {
    let span = starting_with(bytes_of(&[field, ELEMENT], value));
    let proofs = if is_whole(value) { vec![span.clone()] } else { Vec::new() };
    Requirement { field, is_single_valued: false, spans: vec![span, starting_with(vec![field, LONG_ARRAY])], proofs }
}

/// The field must have the type of `bound`, and lie on the side of it that `accepts` allows.
fn for_comparison(field: u8, bound: &Scalar<'_>, accepts: fn(Ordering) -> bool) -> Requirement {
    let bytes = bytes_of(&[field], bound);
    // The first two bytes are the number of the field and the tag of the type.
    let (type_start, type_end) = starting_with(bytes[..2].to_vec());
    let equal = starting_with(bytes);
    let beyond = if accepts(Ordering::Less) { (type_start, equal.0.clone()) } else { (equal.1.clone(), type_end) };

    if !is_whole(bound) {
        // A shortened string can hide values on either side of the bound.
        return Requirement::single_valued(field, union([beyond.clone(), equal]), union([beyond]));
    }
    let spans = if accepts(Ordering::Equal) { union([beyond, equal]) } else { union([beyond]) };
    Requirement::single_valued(field, spans.clone(), spans)
}

/// Whether no other string has the entry bytes of this value.
fn is_whole(value: &Scalar<'_>) -> bool {
    !matches!(value, Scalar::Text(text) if text.len() >= TEXT_BYTES_MAX)
}
