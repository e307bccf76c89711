//! An index of some fields of one collection, which tells the keys that may match a [`Filter`].
//!
//! The law: the candidates include every document whose last indexed value matches. They may include others, so the
//! caller reads each candidate and applies the filter. That lets the index shorten long strings and give up on long
//! arrays.
//!
//! An *entry* is the bytes of a value, followed by the document's key. The bytes sort like the values, and no value's
//! bytes are a prefix of another's. So a condition is a few [`Span`]s of entries.

mod ordered;

use std::collections::{BTreeSet, HashMap};
use std::ops::Bound;
use std::sync::Arc;

use serde_json::Value;

pub(crate) use self::ordered::Leading;
use super::filter::{Check, Filter};
use super::scalar::Scalar;
use super::syntax::{FieldPath, Scanner, SyntaxError};

/// Longer strings share the entry bytes of their beginning.
const TEXT_BYTES_MAX: usize = 128;
/// A longer array is a candidate for every `cs`.
const ELEMENTS_MAX: usize = 64;
/// Estimated bytes besides those of the entry or key itself.
const ENTRY_OVERHEAD: usize = 72;
const DOCUMENT_OVERHEAD: usize = 88;
const SHARDS: usize = 256;

/// The second byte of an entry, after the field's number. The tags of [`Scalar::write`] are lower.
const NULL_OR_MISSING: u8 = 8;
const ELEMENT: u8 = 9;
const LONG_ARRAY: u8 = 10;

/// A field that can be indexed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IndexedField {
    name: String,
    path: FieldPath,
}

#[derive(Debug)]
pub(crate) struct Index {
    fields: Vec<IndexedField>,
    entries: BTreeSet<Entry>,
    /// The entries of each document. Sharded, because a hash map that grows stops to move all that it holds.
    documents: Vec<HashMap<Box<str>, Box<[Entry]>>>,
    /// The documents whose values could not be read. They are always candidates.
    unknown: BTreeSet<Box<str>>,
    bytes: usize,
}

/// The keys that may match, and the field whose entries gave them.
#[derive(Debug)]
pub(crate) struct Candidates {
    pub(crate) field: String,
    pub(crate) keys: BTreeSet<String>,
}

type Entry = Arc<[u8]>;

/// The entries from the first bytes up to, and not including, the second.
type Span = (Vec<u8>, Vec<u8>);

/// Every match has an entry in one of these spans. They ascend, and do not overlap.
#[derive(Debug)]
struct Requirement {
    field: usize,
    is_of_elements: bool,
    spans: Vec<Span>,
}

impl IndexedField {
    pub fn parse(text: &str) -> Result<Self, SyntaxError> {
        let mut scanner = Scanner::new("indexes", text);
        let path = scanner.path(|_| false)?;
        scanner.end("give each field its own index")?;
        Ok(Self { name: text.to_owned(), path })
    }
}

impl Index {
    pub(crate) const PARTS: usize = SHARDS;

    /// There must be fewer than 256 fields.
    pub(crate) fn new(fields: Vec<IndexedField>) -> Self {
        let documents = vec![HashMap::new(); SHARDS];
        Self { fields, entries: BTreeSet::new(), documents, unknown: BTreeSet::new(), bytes: 0 }
    }

    pub(crate) fn fields(&self) -> &[IndexedField] {
        &self.fields
    }

    pub(crate) fn len(&self) -> usize {
        self.documents.iter().map(HashMap::len).sum::<usize>() + self.unknown.len()
    }

    /// An estimate of its memory.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether some condition of `filter` can use this index.
    pub(crate) fn serves(&self, filter: &Filter) -> bool {
        !self.requirements(filter).is_empty()
    }

    /// The keys of one of [`Index::PARTS`] parts.
    pub(crate) fn keys_of_part(&self, part: usize) -> impl Iterator<Item = &str> {
        let unknown = self.unknown.iter().filter(move |_| part == 0);
        self.documents[part].keys().chain(unknown).map(Box::as_ref)
    }

    pub(crate) fn set(&mut self, key: &str, value: &Value) {
        let mut entries = Vec::with_capacity(self.fields.len());
        for (number, field) in (0..=u8::MAX).zip(&self.fields) {
            let found = field.path.find(value);
            let entry = |bytes: Vec<u8>| Entry::from([&bytes, key.as_bytes()].concat());
            entries.push(entry(bytes_of(&[number], &found.map_or(Scalar::Null, Scalar::of))));
            match found.and_then(Value::as_array) {
                Some(elements) if elements.len() > ELEMENTS_MAX => entries.push(entry(vec![number, LONG_ARRAY])),
                Some(elements) => {
                    entries.extend(
                        elements.iter().map(|element| entry(bytes_of(&[number, ELEMENT], &Scalar::of(element)))),
                    );
                }
                None => {}
            }
        }
        entries.sort_unstable();
        entries.dedup();
        if self.documents[shard(key)].get(key).is_some_and(|known| **known == entries) {
            return;
        }
        self.remove(key);
        self.bytes += weight(key, &entries);
        self.entries.extend(entries.iter().cloned());
        self.documents[shard(key)].insert(key.into(), entries.into());
    }

    pub(crate) fn set_unknown(&mut self, key: &str) {
        self.remove(key);
        self.unknown.insert(key.into());
    }

    pub(crate) fn remove(&mut self, key: &str) {
        self.unknown.remove(key);
        let Some(entries) = self.documents[shard(key)].remove(key) else { return };
        self.bytes -= weight(key, &entries);
        entries.iter().for_each(|entry| _ = self.entries.remove(entry));
    }

    /// `None` if every condition that can use the index selects more than `entries_max` entries.
    pub(crate) fn candidates(
        &self,
        filter: &Filter,
        is_wanted: impl Fn(&str) -> bool,
        entries_max: usize,
    ) -> Option<Candidates> {
        let requirements = self.requirements(filter);
        // Advancing all in turn finds the most selective one at the cost of that one.
        let mut walks: Vec<_> = requirements.iter().map(|requirement| self.entries_of(requirement)).collect();
        let best = (0..=entries_max).find_map(|_| walks.iter_mut().position(|walk| walk.next().is_none()))?;
        let meets_all = |key: &&str| requirements.len() == 1 || self.meets(key, &requirements);
        let keys = self.entries_of(&requirements[best]).map(|entry| key_of(entry)).filter(|key| is_wanted(key));
        let unknown = self.unknown.iter().map(Box::as_ref).filter(|key| is_wanted(key));
        let keys = keys.filter(meets_all).chain(unknown).map(str::to_owned).collect();
        Some(Candidates { field: self.fields[requirements[best].field].name.clone(), keys })
    }

    fn meets(&self, key: &str, requirements: &[Requirement]) -> bool {
        let entries = || self.documents[shard(key)].get(key).into_iter().flatten();
        requirements.iter().all(|one| entries().any(|entry| one.contains(entry)))
    }

    fn entries_of<'a>(&'a self, requirement: &'a Requirement) -> impl Iterator<Item = &'a Entry> {
        let within = |(from, to): &'a Span| {
            self.entries.range::<[u8], _>((Bound::Included(&from[..]), Bound::Excluded(&to[..])))
        };
        requirement.spans.iter().flat_map(within)
    }

    /// Conditions on the single value of one field become one requirement, because each alone may select most of it.
    fn requirements(&self, filter: &Filter) -> Vec<Requirement> {
        let mut all: Vec<Requirement> = Vec::new();
        for (path, check) in filter.positive_checks() {
            let Some((number, _)) = (0..=u8::MAX).zip(&self.fields).find(|(_, field)| field.path == *path) else {
                continue;
            };
            let field = usize::from(number);
            if let Check::Contains(values) = check {
                let of_element =
                    |value| vec![under(bytes_of(&[number, ELEMENT], value)), under(vec![number, LONG_ARRAY])];
                all.extend(values.iter().map(|value| Requirement {
                    field,
                    is_of_elements: true,
                    spans: of_element(value),
                }));
                continue;
            }
            let spans = spans_of(number, check);
            match all.iter_mut().find(|known| known.field == field && !known.is_of_elements) {
                Some(known) => known.spans = intersection(&known.spans, &spans),
                None => all.push(Requirement { field, is_of_elements: false, spans }),
            }
        }
        all
    }
}

impl Requirement {
    fn contains(&self, entry: &[u8]) -> bool {
        let at = self.spans.partition_point(|(_, to)| to[..] <= *entry);
        self.spans.get(at).is_some_and(|(from, _)| from[..] <= *entry)
    }
}

/// The spans for a check of a field's single value.
fn spans_of(number: u8, check: &Check) -> Vec<Span> {
    match check {
        Check::OneOf(values) => {
            let spans: BTreeSet<Span> = values.iter().map(|value| under(bytes_of(&[number], value))).collect();
            spans.into_iter().collect()
        }
        Check::Compare(bound, accepts) => {
            // The bound itself is always included: a shortened string can hide values on either side.
            let (bytes, is_below) = (bytes_of(&[number], bound), accepts(std::cmp::Ordering::Less));
            let ((first, last), (from, to)) = (under(bytes[..2].to_vec()), under(bytes));
            vec![if is_below { (first, to) } else { (from, last) }]
        }
        Check::Like(parts) => {
            let mut bytes = bytes_of(&[number], &Scalar::Text(parts.first().map_or("", String::as_str).into()));
            // Without the byte that ends a string, these bytes begin every longer one.
            bytes.pop();
            vec![under(bytes)]
        }
        Check::NullOrMissing | Check::Missing => vec![under(vec![number, NULL_OR_MISSING])],
        Check::Contains(_) => vec![under(vec![number])],
    }
}

fn intersection(one: &[Span], other: &[Span]) -> Vec<Span> {
    let (mut shared, mut one, mut other) = (Vec::new(), one, other);
    while let ([(from, to), rest @ ..], [(other_from, other_to), other_rest @ ..]) = (one, other) {
        let (start, end) = (from.max(other_from), to.min(other_to));
        shared.extend((start < end).then(|| (start.clone(), end.clone())));
        if to < other_to { one = rest } else { other = other_rest }
    }
    shared
}

fn bytes_of(prefix: &[u8], value: &Scalar<'_>) -> Vec<u8> {
    let mut bytes = prefix.to_vec();
    if !value.write(TEXT_BYTES_MAX, &mut bytes) {
        bytes.push(NULL_OR_MISSING);
    }
    bytes
}

/// All entries that begin with `prefix`, which has a byte below 0xff.
fn under(prefix: Vec<u8>) -> Span {
    let mut end = prefix.clone();
    while end.pop_if(|last| *last == u8::MAX).is_some() {}
    end.last_mut().into_iter().for_each(|last| *last += 1);
    (prefix, end)
}

fn key_of(entry: &[u8]) -> &str {
    let value = if entry[1] == ELEMENT { &entry[2..] } else { &entry[1..] };
    std::str::from_utf8(&value[Scalar::written_length(value)..]).expect("an entry ends with a key")
}

fn shard(key: &str) -> usize {
    key.bytes().fold(0_usize, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into())) % SHARDS
}

fn weight(key: &str, entries: &[Entry]) -> usize {
    DOCUMENT_OVERHEAD + key.len() + entries.iter().map(|entry| ENTRY_OVERHEAD + entry.len()).sum::<usize>()
}
