//! An index of some fields of one collection, which tells the keys that may match a [`Filter`].
//!
//! The law: the candidates include every document whose last indexed value matches. They may include others, so the
//! caller reads each candidate and applies the filter. That lets the index shorten long strings and give up on long
//! arrays.
//!
//! An *entry* is the bytes of a value, followed by the document's key. The bytes sort like the values, and no value's
//! bytes are a prefix of another's. So a condition is a few [`Span`]s of entries.
//!
//! Each document has one entry for each field, its *single value*. An array has further entries for `cs`:
//!
//! ```text
//! single value     field number | value, or NULL_OR_MISSING           | key
//! array element    field number | ELEMENT | value, or NULL_OR_MISSING | key
//! long array       field number | LONG_ARRAY                          | key
//! ```
//!
//! Most entries also prove that their document matches. A [count](Index::count) then reads only the other candidates.
//!
//! A [`Requirement`] is a condition in this form: every match has an entry in its `spans`, and an entry in its `proofs`
//! proves a match. `cs` is the operator that tests whether an array contains values.

mod ordered;
mod requirement;
mod spans;

use std::collections::{BTreeSet, HashMap, btree_set};
use std::ops::Bound;
use std::sync::Arc;

use serde_json::Value;

pub(crate) use self::ordered::{Leading, LeadingQuery};
use self::requirement::{Requirement, Requirements};
use self::spans::{Span, contains, difference};
use super::attribute::{Attribute, Subject};
use super::filter::Filter;
use super::scalar::Scalar;
use super::syntax::{Scanner, SyntaxError};
use crate::accounts::KeySet;

/// Longer strings share the entry bytes of their beginning.
const TEXT_BYTES_MAX: usize = 128;
/// A longer array is a candidate for every `cs`.
const ELEMENTS_MAX: usize = 64;
/// Estimated bytes besides those of the entry or key itself.
const ENTRY_OVERHEAD: usize = 72;
const DOCUMENT_OVERHEAD: usize = 88;

/// The second byte of an entry, after the field's number. The tags of [`Scalar::write`] are lower.
const NULL_OR_MISSING: u8 = 8;
const ELEMENT: u8 = 9;
const LONG_ARRAY: u8 = 10;

/// A field that can be indexed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IndexedField {
    name: String,
    attribute: Attribute,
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

/// The documents that are proven to match, and the other candidates.
#[derive(Debug)]
pub(crate) struct Counted {
    pub(crate) proven: usize,
    pub(crate) unproven: Candidates,
}

type Entry = Arc<[u8]>;

impl IndexedField {
    pub fn parse(text: &str) -> Result<Self, SyntaxError> {
        let mut scanner = Scanner::new("indexes", text);
        let attribute = Attribute::parse(&mut scanner, |_| false)?;
        if attribute == Attribute::Key {
            scanner.offset = 0;
            return Err(scanner.error("the key needs no index", "remove it from the list"));
        }
        scanner.end("give each field its own index")?;
        Ok(Self { name: text.to_owned(), attribute })
    }
}

impl Index {
    pub(crate) const SHARDS: usize = 256;

    /// There must be fewer than 255 fields.
    pub(crate) fn new(fields: Vec<IndexedField>) -> Self {
        assert!(fields.len() < usize::from(u8::MAX), "the number of a field is one byte below 0xff");
        let documents = vec![HashMap::new(); Self::SHARDS];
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
        !Requirements::new(filter, &self.fields).all.is_empty()
    }

    /// The keys of one of [`Index::SHARDS`] shards. The first shard includes the documents with unknown values.
    pub(crate) fn keys_of_shard(&self, shard: usize) -> impl Iterator<Item = &str> {
        let unknown = if shard == 0 { self.unknown.iter() } else { btree_set::Iter::default() };
        self.documents[shard].keys().chain(unknown).map(Box::as_ref)
    }

    /// Replaces the document's entries with those of its current value.
    pub(crate) fn set(&mut self, document: Subject<'_>) {
        let key = document.key;
        let entries = self.entries_for(document);
        if self.documents[shard(key)].get(key).is_some_and(|known| **known == entries) {
            return;
        }

        self.remove(key);
        self.bytes += weight(key, &entries);
        self.entries.extend(entries.iter().cloned());
        self.documents[shard(key)].insert(key.into(), entries.into());
    }

    /// Makes a document whose value cannot be read a candidate for every query.
    pub(crate) fn set_unknown(&mut self, key: &str) {
        self.remove(key);
        self.unknown.insert(key.into());
    }

    pub(crate) fn remove(&mut self, key: &str) {
        self.unknown.remove(key);
        let Some(entries) = self.documents[shard(key)].remove(key) else { return };
        self.bytes -= weight(key, &entries);
        for entry in &entries {
            self.entries.remove(entry);
        }
    }

    /// The readable keys that may match the filter.
    ///
    /// `None` if every condition that can use the index selects more than `entries_max` entries.
    pub(crate) fn candidates(&self, filter: &Filter, readable: &KeySet, entries_max: usize) -> Option<Candidates> {
        let requirements = Requirements::new(filter, &self.fields).all;
        let best = self.most_selective(&requirements, entries_max)?;

        let meets_all = |key: &&str| requirements.len() == 1 || self.may_match(key, &requirements);
        let keys = self.entries_of(&best.spans).map(|entry| key_of(entry)).filter(|key| readable.contains(key));
        let keys = keys.filter(meets_all).map(str::to_owned).chain(self.unknown_among(readable)).collect();
        Some(Candidates { field: self.name_of(best), keys })
    }

    /// Counts the readable documents whose entries prove that they match, and collects the other candidates.
    ///
    /// `None` unless the index stands for all conditions, and leaves at most `unproven_max` candidates unproven.
    pub(crate) fn count(&self, filter: &Filter, readable: &KeySet, unproven_max: usize) -> Option<Counted> {
        let Requirements { all, are_complete: true } = Requirements::new(filter, &self.fields) else { return None };
        let best = if let [only] = &all[..] { only } else { self.most_selective(&all, usize::MAX)? };

        // If each entry of the proofs is another readable match, they can be counted without reading them.
        let mut proven = 0;
        let mut open = best.spans.clone();
        if all.len() == 1 && best.is_single_valued && readable.is_all() {
            proven = self.entries_of(&best.proofs).count();
            open = difference(&best.spans, &best.proofs);
        }

        let mut unproven: BTreeSet<String> = self.unknown_among(readable).collect();
        let mut seen = BTreeSet::new();
        for key in self.entries_of(&open).map(|entry| key_of(entry)).filter(|key| readable.contains(key)) {
            // A document with several entries in the spans counts once.
            if !best.is_single_valued && !seen.insert(key) {
                continue;
            }
            if self.is_proven_match(key, &all) {
                proven += 1;
            } else if self.may_match(key, &all) {
                if unproven.len() >= unproven_max {
                    return None;
                }
                unproven.insert(key.to_owned());
            }
        }
        Some(Counted { proven, unproven: Candidates { field: self.name_of(best), keys: unproven } })
    }

    /// The entries that a document should have, sorted and without duplicates.
    fn entries_for(&self, document: Subject<'_>) -> Vec<Entry> {
        let entry = |bytes: Vec<u8>| Entry::from([&bytes, document.key.as_bytes()].concat());
        let mut entries = Vec::with_capacity(self.fields.len());
        for (number, field) in (0..=u8::MAX).zip(&self.fields) {
            entries.push(entry(bytes_of(&[number], &field.attribute.value_in(document))));

            let value = field.attribute.path().and_then(|path| path.find(document.value));
            let Some(Value::Array(elements)) = value else { continue };
            if elements.len() > ELEMENTS_MAX {
                entries.push(entry(vec![number, LONG_ARRAY]));
            } else {
                let values = elements.iter().map(Scalar::from_json);
                entries.extend(values.map(|value| entry(bytes_of(&[number, ELEMENT], &value))));
            }
        }

        entries.sort_unstable();
        entries.dedup();
        entries
    }

    /// The requirement with the fewest entries, if it has at most `entries_max`.
    fn most_selective<'a>(&self, requirements: &'a [Requirement], entries_max: usize) -> Option<&'a Requirement> {
        if requirements.is_empty() {
            return None;
        }

        // The walks advance in turn, so none goes further than the shortest.
        let mut walks: Vec<_> = requirements.iter().map(|requirement| self.entries_of(&requirement.spans)).collect();
        for _ in 0..=entries_max {
            for (requirement, walk) in requirements.iter().zip(&mut walks) {
                if walk.next().is_none() {
                    return Some(requirement);
                }
            }
        }
        None
    }

    fn may_match(&self, key: &str, requirements: &[Requirement]) -> bool {
        self.meets(key, requirements, |requirement| &requirement.spans)
    }

    fn is_proven_match(&self, key: &str, requirements: &[Requirement]) -> bool {
        self.meets(key, requirements, |requirement| &requirement.proofs)
    }

    /// Whether the document has an entry in the chosen `spans` of each requirement.
    fn meets(&self, key: &str, requirements: &[Requirement], spans: fn(&Requirement) -> &Vec<Span>) -> bool {
        let entries = self.documents[shard(key)].get(key).map_or(&[][..], |entries| entries);
        requirements.iter().all(|one| entries.iter().any(|entry| contains(spans(one), entry)))
    }

    fn entries_of<'a>(&'a self, spans: &'a [Span]) -> impl Iterator<Item = &'a Entry> {
        spans.iter().flat_map(|(from, to)| self.between(from, to))
    }

    fn between(&self, from: &[u8], to: &[u8]) -> btree_set::Range<'_, Entry> {
        self.entries.range::<[u8], _>((Bound::Included(from), Bound::Excluded(to)))
    }

    fn unknown_among(&self, readable: &KeySet) -> impl Iterator<Item = String> {
        self.unknown.iter().filter(|key| readable.contains(key)).map(|key| key.to_string())
    }

    fn name_of(&self, requirement: &Requirement) -> String {
        self.fields[usize::from(requirement.field)].name.clone()
    }
}

/// The span of a field's single values. Each document has exactly one entry in it.
fn single_values(number: u8) -> Span {
    (vec![number], vec![number, ELEMENT])
}

/// The beginning of an entry: `prefix`, and then the value.
fn bytes_of(prefix: &[u8], value: &Scalar<'_>) -> Vec<u8> {
    let mut bytes = prefix.to_vec();
    if !value.write(TEXT_BYTES_MAX, &mut bytes) {
        bytes.push(NULL_OR_MISSING);
    }
    bytes
}

fn key_of(entry: &[u8]) -> &str {
    let value = if entry[1] == ELEMENT { &entry[2..] } else { &entry[1..] };
    std::str::from_utf8(&value[Scalar::written_length(value)..]).expect("an entry ends with a key")
}

fn shard(key: &str) -> usize {
    key.bytes().fold(0_usize, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into())) % Index::SHARDS
}

/// The estimated memory of one document in the index, in bytes.
fn weight(key: &str, entries: &[Entry]) -> usize {
    DOCUMENT_OVERHEAD + key.len() + entries.iter().map(|entry| ENTRY_OVERHEAD + entry.len()).sum::<usize>()
}
