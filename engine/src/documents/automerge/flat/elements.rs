//! [Aligns](align) a list of the flat form with a new array: decides which old element each new one is.
//!
//! Two elements are the same if they are equal, or have the same unique *identifier*, such as an `id` field. This
//! module pairs such elements at both ends without building their JSON, and passes only the rest to [`align`]. If `[a,
//! b, c, d]` becomes `[a, x, d]`, the rest is `[b, c]` and `[x]`.

use std::cell::LazyCell;
use std::collections::BTreeSet;

use serde_json::{Number, Value};

use super::read::{Equality, Subtree};
use crate::documents::automerge::align::{self, ElementSource};
use crate::documents::automerge::rows::Literal;
use crate::documents::json::{self, IDENTIFYING_FIELDS, element_identifier};

/// An element's identifying field and its value. Two are equal if their JSON texts are.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Identifier<'a>(IdentifyingValue<'a>, &'static str);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum IdentifyingValue<'a> {
    Integer(i128),
    FloatBits(u64),
    Text(&'a str),
}

/// Finds where each new element comes from, like [`align::sources`].
///
/// | Result | Meaning |
/// |---|---|
/// | `None` | a new element exceeds a limit, so the flat form declines the edit |
/// | `Some(None)` | the arrays are equal |
/// | `Some(Some(sources))` | one source for each new element, with `true` if it is known to be unchanged |
pub(super) fn sources(list: Subtree<'_>, new: &[Value]) -> Option<Option<Vec<(ElementSource, bool)>>> {
    // Elements are paired by their JSON text. Arrays that differ only as `0.0` does from `-0.0` still count as equal.
    let equal_prefix_len = list.children().zip(new).take_while(|(old, new)| old.equals(new, Equality::Text)).count();
    let rest = || list.children().zip(new).skip(equal_prefix_len);
    if list.len() == new.len() && rest().all(|(old, new)| old.equals(new, Equality::Value)) {
        return Some(None);
    }

    // An identifier that either array repeats identifies nothing.
    let repeated = LazyCell::new(|| {
        let old = repeats(list.children().filter_map(Identifier::of_stored));
        &old | &repeats(new.iter().filter_map(Identifier::of))
    });
    let is_unique = |value: &Value| Identifier::of(value).is_some_and(|identifier| !repeated.contains(&identifier));
    let stays_if_same = |(from, to): (usize, usize)| {
        let old = list.element(from)?;
        let new = new.get(to)?;
        let is_equal = old.equals(new, Equality::Text);
        let is_same = is_equal || (Identifier::of_stored(old) == Identifier::of(new) && is_unique(new));
        is_same.then_some((ElementSource::Stays(from), is_equal))
    };

    // Pair the common start, and then the common end.
    let mut sources: Vec<(ElementSource, bool)> = Vec::with_capacity(new.len());
    sources.extend((0..equal_prefix_len).map(|at| (ElementSource::Stays(at), true)));
    sources.extend((equal_prefix_len..).map(|at| (at, at)).map_while(stays_if_same));
    let prefix_len = sources.len();
    let reversed_suffix: Vec<_> =
        (prefix_len..list.len()).rev().zip((prefix_len..new.len()).rev()).map_while(stays_if_same).collect();

    // Align what lies between them.
    let old_middle = prefix_len..list.len() - reversed_suffix.len();
    let new_middle = &new[prefix_len..new.len() - reversed_suffix.len()];
    if old_middle.is_empty() || new_middle.is_empty() {
        sources.extend(new_middle.iter().map(|_| (ElementSource::New, false)));
    } else {
        // The alignment writes the values as text, so their depth must be bounded.
        if new_middle.iter().any(|value| json::check_part(value, 0).is_err()) {
            return None;
        }
        let old_middle: Vec<Value> = old_middle.filter_map(|at| list.element(at)).map(Subtree::value).collect();
        let aligned = align::sources_in_part(&old_middle, new_middle, is_unique);
        sources.extend(aligned.into_iter().map(|source| (source.after(prefix_len), false)));
    }
    sources.extend(reversed_suffix.into_iter().rev());
    Some(Some(sources))
}

/// The identifiers that occur more than once.
fn repeats<'a>(identifiers: impl Iterator<Item = Identifier<'a>>) -> BTreeSet<Identifier<'a>> {
    let mut sorted: Vec<Identifier<'a>> = identifiers.collect();
    sorted.sort_unstable();
    sorted.chunk_by(PartialEq::eq).filter(|equal| equal.len() > 1).map(|equal| equal[0]).collect()
}

impl<'a> Identifier<'a> {
    fn of(element: &'a Value) -> Option<Self> {
        let (field, value) = element_identifier(element)?;
        let text = value.as_str().map(IdentifyingValue::Text);
        Some(Self(text.or_else(|| IdentifyingValue::of(value.as_number()?))?, field))
    }

    fn of_stored(element: Subtree<'a>) -> Option<Self> {
        IDENTIFYING_FIELDS.into_iter().find_map(|field| {
            let literal = element.field(field)?.literal();
            let text = if let Literal::Text(text) = literal { Some(IdentifyingValue::Text(text)) } else { None };
            Some(Self(text.or_else(|| IdentifyingValue::of(&literal.number()?))?, field))
        })
    }
}

impl IdentifyingValue<'_> {
    fn of(number: &Number) -> Option<Self> {
        number.as_i128().map(Self::Integer).or_else(|| number.as_f64().map(|float| Self::FloatBits(float.to_bits())))
    }
}
