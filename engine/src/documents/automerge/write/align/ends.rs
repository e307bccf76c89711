//! Pairs the elements that are the same at both ends of two arrays, without building their JSON.
//!
//! Only the rest needs an [alignment](super). If `[a, b, c, d]` becomes `[a, x, d]`, the rest is `[b, c]` and `[x]`.
//! Two elements are the same if they are equal, or have the same unique identifier, such as an `id` field.

use std::cell::LazyCell;
use std::collections::BTreeSet;

use serde_json::{Number, Value};

use super::{ElementSource, sources_in_part};
use crate::documents::EditRefused;
use crate::documents::automerge::format::Literal;
use crate::documents::automerge::read::{Array, Equality, Peek};
use crate::documents::json::{self, IDENTIFYING_FIELDS};

/// An element's identifying field and its value. Two are equal if their JSON texts are.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Identifier<'a>(IdentifyingValue<'a>, &'static str);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum IdentifyingValue<'a> {
    Integer(i128),
    FloatBits(u64),
    Text(&'a str),
}

/// One source for each new element, or `None` if the arrays are equal. Old elements that are no source are removed.
pub(crate) fn sources(old: &Array<'_>, new: &[Value]) -> Result<Option<Vec<ElementSource>>, EditRefused> {
    // Elements are paired by their JSON text. Arrays that differ only as `0.0` does from `-0.0` still count as equal.
    let mut pairs = old.peeks().zip(new).peekable();
    let equal_prefix_len = std::iter::from_fn(|| pairs.next_if(|(old, new)| old.equals(new, Equality::Text))).count();
    if old.len() == new.len() && pairs.all(|(old, new)| old.equals(new, Equality::Value)) {
        return Ok(None);
    }
    let old: Vec<Peek<'_>> = old.peeks().collect();

    // An identifier that either array repeats identifies nothing.
    let repeated = LazyCell::new(|| {
        let in_old = repeats(old.iter().filter_map(Identifier::from_old));
        &in_old | &repeats(new.iter().filter_map(Identifier::from_new))
    });
    let is_unique =
        |value: &Value| Identifier::from_new(value).is_some_and(|identifier| !repeated.contains(&identifier));
    let stays_if_same = |(from, to): (usize, usize)| {
        let old = old.get(from)?;
        let new = new.get(to)?;
        if old.equals(new, Equality::Text) {
            return Some(ElementSource::Unchanged(from));
        }
        (Identifier::from_old(old) == Identifier::from_new(new) && is_unique(new)).then_some(ElementSource::Stays(from))
    };

    // Pair the common start, and then the common end.
    let mut sources = Vec::with_capacity(new.len());
    sources.extend((0..equal_prefix_len).map(ElementSource::Unchanged));
    sources.extend((equal_prefix_len..).map(|at| (at, at)).map_while(stays_if_same));
    let prefix_len = sources.len();
    let reversed_suffix: Vec<_> =
        (prefix_len..old.len()).rev().zip((prefix_len..new.len()).rev()).map_while(stays_if_same).collect();

    // Align what lies between them.
    let old_middle = &old[prefix_len..old.len() - reversed_suffix.len()];
    let new_middle = &new[prefix_len..new.len() - reversed_suffix.len()];
    if old_middle.is_empty() || new_middle.is_empty() {
        sources.extend(new_middle.iter().map(|_| ElementSource::New));
    } else {
        // The alignment writes the values as text, so their depth must be bounded.
        new_middle.iter().try_for_each(|value| json::check_part(value, 0))?;
        let old_middle: Vec<Value> = old_middle.iter().map(Peek::value).collect();
        let aligned = sources_in_part(&old_middle, new_middle, is_unique);
        sources.extend(aligned.into_iter().map(|source| source.after(prefix_len)));
    }
    sources.extend(reversed_suffix.into_iter().rev());
    Ok(Some(sources))
}

/// The identifiers that occur more than once.
fn repeats<'a>(identifiers: impl Iterator<Item = Identifier<'a>>) -> BTreeSet<Identifier<'a>> {
    let mut sorted: Vec<Identifier<'a>> = identifiers.collect();
    sorted.sort_unstable();
    sorted.chunk_by(PartialEq::eq).filter(|equal| equal.len() > 1).map(|equal| equal[0]).collect()
}

impl<'a> Identifier<'a> {
    fn from_old(element: &'a Peek<'_>) -> Option<Self> {
        Self::from_fields(|name| element.field(name))
    }

    fn from_new(element: &'a Value) -> Option<Self> {
        Self::from_fields(|name| element.get(name).map(Literal::from_json))
    }

    fn from_fields(field: impl Fn(&str) -> Option<Literal<'a>>) -> Option<Self> {
        IDENTIFYING_FIELDS.into_iter().find_map(|name| {
            let literal = field(name)?;
            let text = if let Literal::Text(text) = literal { Some(IdentifyingValue::Text(text)) } else { None };
            Some(Self(text.or_else(|| IdentifyingValue::from_number(&literal.number()?))?, name))
        })
    }
}

impl IdentifyingValue<'_> {
    fn from_number(number: &Number) -> Option<Self> {
        number.as_i128().map(Self::Integer).or_else(|| number.as_f64().map(|float| Self::FloatBits(float.to_bits())))
    }
}
