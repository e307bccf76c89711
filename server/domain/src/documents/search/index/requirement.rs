//! Translates conditions into spans of entries.
//!
//! An entry shortens a long string, and does not tell null from a missing field. So a condition has two sets of spans:
//! every match has an entry in the wider one, and an entry in the narrower one proves a match. A negation swaps their
//! complements.

use std::cmp::Ordering;

use super::spans::{Span, difference, intersection, under, union};
use super::{ELEMENT, IndexedField, LONG_ARRAY, NULL_OR_MISSING, TEXT_BYTES_MAX, bytes_of, single_values};
use crate::documents::search::filter::{Check, Condition, Filter, Test};
use crate::documents::search::scalar::Scalar;

#[derive(Debug)]
pub(super) struct Requirement {
    /// The number of a field that it concerns.
    pub(super) field: u8,
    /// Whether it concerns only the single value of that field. A document then has at most one entry in `spans`.
    pub(super) is_of_one_value: bool,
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

impl Requirements {
    pub(super) fn of(filter: &Filter, fields: &[IndexedField]) -> Self {
        let mut found = Self { all: Vec::new(), are_complete: true };
        for condition in filter.conditions() {
            let requirements = match condition {
                Condition::Test(test) => of_test(test, fields),
                Condition::Any(alternatives) => of_alternatives(alternatives, fields).into_iter().collect(),
            };
            found.are_complete &= !requirements.is_empty();
            requirements.into_iter().for_each(|requirement| found.add(requirement));
        }
        found
    }

    /// Conditions on the single value of one field become one requirement, because each alone may select most of it.
    fn add(&mut self, new: Requirement) {
        match self.all.iter_mut().find(|known| known.field == new.field && known.is_of_one_value && new.is_of_one_value)
        {
            Some(known) => {
                known.spans = intersection(&known.spans, &new.spans);
                known.proofs = intersection(&known.proofs, &new.proofs);
            }
            None => self.all.push(new),
        }
    }
}

/// `None` unless the index narrows each alternative.
fn of_alternatives(alternatives: &[Filter], fields: &[IndexedField]) -> Option<Requirement> {
    let mut chosen = Vec::new();
    for alternative in alternatives {
        let Requirements { all, are_complete } = Requirements::of(alternative, fields);
        let is_proof = are_complete && all.len() == 1;
        let mut first = all.into_iter().next()?;
        first.proofs.retain(|_| is_proof);
        chosen.push(first);
    }
    let field = chosen.first()?.field;
    let is_of_one_value = chosen.iter().all(|it| it.is_of_one_value && it.field == field);
    let (spans, proofs): (Vec<_>, Vec<_>) = chosen.into_iter().map(|it| (it.spans, it.proofs)).unzip();
    Some(Requirement { field, is_of_one_value, spans: union(spans.concat()), proofs: union(proofs.concat()) })
}

fn of_test(Test { path, check, is_negated }: &Test, fields: &[IndexedField]) -> Vec<Requirement> {
    let Some((field, _)) = (0..=u8::MAX).zip(fields).find(|(_, field)| field.attribute.path() == Some(path)) else {
        return Vec::new();
    };
    let (spans, proofs) = match check {
        Check::Contains(values) if !is_negated => return values.iter().map(|it| of_element(field, it)).collect(),
        Check::Contains(_) | Check::LikeInAnyCase(_) => return Vec::new(),
        Check::OneOf(values) => {
            let span = |value: &Scalar<'_>| under(bytes_of(&[field], value));
            let proven = values.iter().filter(|value| is_whole(value) && **value != Scalar::Null);
            (union(values.iter().map(span)), union(proven.map(span)))
        }
        Check::Compare(bound, accepts) => of_comparison(field, bound, *accepts),
        Check::Like(parts) => {
            let start = Scalar::Text(parts.first().map_or("", String::as_str).into());
            let mut bytes = bytes_of(&[field], &start);
            // Without the byte that ends a string, these bytes begin every longer one.
            bytes.pop();
            let is_prefix = matches!(&parts[..], [_, rest] if rest.is_empty()) && is_whole(&start);
            (vec![under(bytes.clone())], is_prefix.then(|| under(bytes)).into_iter().collect())
        }
        Check::NullOrMissing => (vec![under(vec![field, NULL_OR_MISSING])], vec![under(vec![field, NULL_OR_MISSING])]),
        Check::Missing => (vec![under(vec![field, NULL_OR_MISSING])], Vec::new()),
    };
    let others = |spans: &[Span]| difference(&[single_values(field)], spans);
    let (spans, proofs) = if *is_negated { (others(&proofs), others(&spans)) } else { (spans, proofs) };
    vec![Requirement { field, is_of_one_value: true, spans, proofs }]
}

fn of_element(field: u8, value: &Scalar<'_>) -> Requirement {
    let span = under(bytes_of(&[field, ELEMENT], value));
    let proofs = is_whole(value).then(|| span.clone()).into_iter().collect();
    Requirement { field, is_of_one_value: false, spans: vec![span, under(vec![field, LONG_ARRAY])], proofs }
}

fn of_comparison(field: u8, bound: &Scalar<'_>, accepts: fn(Ordering) -> bool) -> (Vec<Span>, Vec<Span>) {
    let bytes = bytes_of(&[field], bound);
    let ((first, last), equal) = (under(bytes[..2].to_vec()), under(bytes));
    let beyond = if accepts(Ordering::Less) { (first, equal.0.clone()) } else { (equal.1.clone(), last) };
    let with = |has_equal: bool| union([beyond.clone()].into_iter().chain(has_equal.then(|| equal.clone())));
    // A shortened string can hide values on either side of the bound.
    (with(accepts(Ordering::Equal) || !is_whole(bound)), with(accepts(Ordering::Equal) && is_whole(bound)))
}

/// Whether no other string has the entry bytes of this value.
fn is_whole(value: &Scalar<'_>) -> bool {
    !matches!(value, Scalar::Text(text) if text.len() >= TEXT_BYTES_MAX)
}
