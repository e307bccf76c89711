//! An index of some fields of one collection, which tells the keys that may match a [`Filter`].
//!
//! The law: the candidates include every document whose last indexed value matches. They may include others, so the
//! caller reads each candidate and applies the filter. That lets the index shorten long strings and give up on long
//! arrays.
//!
//! An *entry* is the bytes of a value, followed by the document's key. The bytes sort like the values, and no value's
//! bytes are a prefix of another's. So a condition is a few [`Span`]s of entries.
//!
//! Most entries also prove that their document matches. A [count](Index::count) then reads only the other candidates.

mod ordered;
mod requirement;
mod spans;

use std::collections::{BTreeSet, HashMap, btree_set};
use std::ops::Bound;
use std::sync::Arc;

use serde_json::Value;

pub(crate) use self::ordered::Leading;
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
const SHARDS: usize = 256;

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
    pub(crate) doubtful: Candidates,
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
    pub(crate) const PARTS: usize = SHARDS;

    /// There must be fewer than 255 fields.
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
        !Requirements::of(filter, &self.fields).all.is_empty()
    }

    /// The keys of one of [`Index::PARTS`] parts.
    pub(crate) fn keys_of_part(&self, part: usize) -> impl Iterator<Item = &str> {
        let unknown = self.unknown.iter().filter(move |_| part == 0);
        self.documents[part].keys().chain(unknown).map(Box::as_ref)
    }

    pub(crate) fn set(&mut self, document: Subject<'_>) {
        let (key, mut entries) = (document.key, Vec::with_capacity(self.fields.len()));
        for (number, field) in (0..=u8::MAX).zip(&self.fields) {
            let found = field.attribute.path().and_then(|path| path.find(document.value));
            let entry = |bytes: Vec<u8>| Entry::from([&bytes, key.as_bytes()].concat());
            entries.push(entry(bytes_of(&[number], &field.attribute.of(document))));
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
    pub(crate) fn candidates(&self, filter: &Filter, readable: &KeySet, entries_max: usize) -> Option<Candidates> {
        let requirements = Requirements::of(filter, &self.fields).all;
        let best = self.most_selective(&requirements, entries_max)?;
        let meets_all = |key: &&str| requirements.len() == 1 || self.meets(key, &requirements, |it| &it.spans);
        let keys = self.entries_of(&best.spans).map(|entry| key_of(entry)).filter(|key| readable.contains(key));
        let keys = keys.filter(meets_all).map(str::to_owned).chain(self.unknown_among(readable)).collect();
        Some(Candidates { field: self.name_of(best), keys })
    }

    /// `None` unless the index stands for all conditions, and leaves at most `doubtful_max` documents in doubt.
    pub(crate) fn count(&self, filter: &Filter, readable: &KeySet, doubtful_max: usize) -> Option<Counted> {
        let Requirements { all, are_complete: true } = Requirements::of(filter, &self.fields) else { return None };
        let best = if let [only] = &all[..] { only } else { self.most_selective(&all, usize::MAX)? };
        let (mut proven, mut open) = (0, best.spans.clone());
        if all.len() == 1 && best.is_of_one_value && readable.is_all() {
            // This reads no entry.
            (proven, open) = (self.entries_of(&best.proofs).count(), difference(&best.spans, &best.proofs));
        }
        let (mut keys, mut seen): (BTreeSet<String>, _) = (self.unknown_among(readable).collect(), BTreeSet::new());
        for key in self.entries_of(&open).map(|entry| key_of(entry)).filter(|key| readable.contains(key)) {
            if !best.is_of_one_value && !seen.insert(key) {
                continue;
            }
            if self.meets(key, &all, |it| &it.proofs) {
                proven += 1;
            } else if self.meets(key, &all, |it| &it.spans) {
                (keys.len() < doubtful_max).then(|| keys.insert(key.to_owned()))?;
            }
        }
        Some(Counted { proven, doubtful: Candidates { field: self.name_of(best), keys } })
    }

    /// Advancing all in turn finds the most selective one at the cost of that one.
    fn most_selective<'a>(&self, requirements: &'a [Requirement], entries_max: usize) -> Option<&'a Requirement> {
        let mut walks: Vec<_> = requirements.iter().map(|requirement| self.entries_of(&requirement.spans)).collect();
        requirements.first()?;
        requirements.get((0..=entries_max).find_map(|_| walks.iter_mut().position(|walk| walk.next().is_none()))?)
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

/// Each document has exactly one entry in this span.
fn single_values(number: u8) -> Span {
    (vec![number], vec![number, ELEMENT])
}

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
    key.bytes().fold(0_usize, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into())) % SHARDS
}

fn weight(key: &str, entries: &[Entry]) -> usize {
    DOCUMENT_OVERHEAD + key.len() + entries.iter().map(|entry| ENTRY_OVERHEAD + entry.len()).sum::<usize>()
}
