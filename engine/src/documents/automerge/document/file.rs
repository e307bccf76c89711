//! Writes a document as a file that the Automerge library opens with the same value.
//!
//! A file is a series of encoded changes. The stored ones do not suffice, for two reasons. They descend from the
//! genesis, which no server stores. And the library ignores notes: it reads the plain tree, which drifts after some
//! merges. If it has, the file ends with a [`ClosingChange`] that makes up for that.
//!
//! ```text
//!                             .-- A moves x to the end --.
//!   genesis -- create [x, y]                              closing change: replace the copy of x with x'
//!                             '-- B edits x into x' -----'
//! ```
//!
//! The closing change exists only in the file, so it needs no note and has no limit on its size. A file without history
//! is just the closing change of an empty document.
//!
//! The [writer](crate::documents::automerge::write) of ordinary edits cannot do this job. It serves release 0.1.0,
//! which unites concurrent objects, whereas the library shows only one of them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde_json::Value;

use super::AutomergeDocument;
use crate::documents::automerge::format::{
    Author, Digest, Envelope, Id, Literal, Op, OpAction, OpKey, Operations, SEQ, START_OP, Target, genesis,
    genesis_actor,
};
use crate::documents::automerge::read::Shown;
use crate::documents::automerge::state::{Built, Source};
use crate::documents::automerge::trees::{Serial, TreeRef, narrow};
use crate::documents::subsequence::{Pair, common_subsequence};
use crate::documents::{Actor, Authored, DocumentId, json};
use crate::identity::ChangeHash;
use crate::time::Wall;

/// The message of the closing change.
const MESSAGE: &str = "knot export";

impl AutomergeDocument {
    /// A file with these changes, which must be a whole history in causal order.
    ///
    /// Returns `None` if any operation is invalid, because the library may read that in another way, or abort.
    #[doc(hidden)]
    #[must_use]
    pub fn file_with_history(id: &DocumentId, changes: &[Authored]) -> Option<Vec<u8>> {
        let mut document = Self::from_built(Built::from_changes(&Source::new(genesis(id), None), changes)?);
        document.choose_rules();
        let state = document.built.state_if_built()?;

        let mut closing = ClosingChange::new(state.history.heads().to_vec(), state.history.last_op());
        closing.update_map(state.trees.plain(), Serial::ROOT, &document.wanted());

        let mut file = genesis_chunk(id);
        for change in changes {
            file.extend_from_slice(&change.chunk);
        }
        if !closing.ops.is_empty() {
            file.extend(closing.encode());
        }
        Some(file)
    }

    /// A file with one change. It reveals nothing but the value, and which numbers are counters.
    #[doc(hidden)]
    pub fn file_without_history(&mut self) -> Vec<u8> {
        self.built.state();
        let mut closing = ClosingChange::new(Vec::new(), 0);
        closing.fill(Id::ROOT, &self.wanted());
        closing.encode()
    }

    fn wanted(&self) -> WantedValue<'_> {
        match &self.legacy_value {
            Some(legacy_value) => WantedValue::from_fields(&legacy_value.value),
            None => WantedValue::from_shown(&self.built.state_if_built().expect("the caller has built it").shown()),
        }
    }
}

/// A value as the file must show it. Unlike JSON, it tells counters from other numbers.
struct WantedValue<'a> {
    literal: Literal<'a>,
    /// The fields in the order of their names, or the elements with empty names.
    children: Vec<(&'a str, Self)>,
}

impl<'a> WantedValue<'a> {
    fn from_shown(shown: &Shown<'a>) -> Self {
        let mut literal = shown.literal();
        // Only a hostile author writes such a number, and reads show it as null.
        if matches!(literal, Literal::Float(number) if !number.is_finite()) {
            literal = Literal::Null;
        }

        let mut children = Vec::new();
        if literal.is_container() {
            children.extend(shown.children().map(|(name, child)| (name, Self::from_shown(&child))));
        }
        Self { literal, children }
    }

    fn from_fields(fields: &'a serde_json::Map<String, Value>) -> Self {
        let children = json::sorted(fields).map(|(name, field)| (name, Self::from_json(field))).collect();
        Self { literal: Literal::Map, children }
    }

    fn from_json(value: &'a Value) -> Self {
        if let Value::Object(fields) = value {
            return Self::from_fields(fields);
        }
        let children = value.as_array().into_iter().flatten().map(|element| ("", Self::from_json(element))).collect();
        Self { literal: Literal::from_json(value), children }
    }

    fn shape(&self) -> Digest {
        shape(self.literal, self.children.iter().map(|(name, child)| (*name, child.shape())))
    }
}

/// The operations that make the library read the wanted value, while they are collected.
struct ClosingChange {
    deps: Vec<ChangeHash>,
    /// The id of the first operation. Its author is a placeholder, which the encoded operations do not contain.
    first: Id,
    ops: Vec<Op>,
}

impl ClosingChange {
    fn new(mut deps: Vec<ChangeHash>, last_op: u32) -> Self {
        deps.sort_unstable();
        // No change can have an author that derives from the hashes of all heads.
        let author = derive_author(&deps.iter().flat_map(|dep| dep.0).collect::<Vec<_>>());
        Self { deps, first: Id { counter: last_op + 1, author }, ops: Vec::new() }
    }

    fn update_map(&mut self, plain: TreeRef<'_>, map: Serial, wanted: &WantedValue<'_>) {
        let mut slots: BTreeMap<&str, Serial> = plain.live_slots(map).map(|slot| (plain.name(slot), slot)).collect();
        for (name, field) in &wanted.children {
            match slots.remove(name) {
                Some(slot) => self.update_slot(plain, slot, field),
                None => {
                    self.write(Target::field(plain.id(map), &(*name).into()), field, Vec::new());
                }
            }
        }

        for slot in slots.into_values() {
            self.delete(plain, slot);
        }
    }

    /// Keeps as many equal elements as possible, and inserts and deletes the others.
    fn update_list(&mut self, plain: TreeRef<'_>, list: Serial, wanted: &WantedValue<'_>) {
        let slots: Vec<Serial> = plain.live_slots(list).collect();
        let mut pairs = equal_elements(plain, &slots, wanted).into_iter().peekable();
        let mut surplus: BTreeSet<Serial> = slots.iter().copied().collect();

        // A new element has the greatest id, so the library puts it directly after the previous one.
        let mut previous = None;
        for (index, (_, element)) in wanted.children.iter().enumerate() {
            if let Some((old_index, _)) = pairs.next_if(|(_, new_index)| *new_index == index) {
                surplus.remove(&slots[old_index]);
                previous = Some(plain.id(slots[old_index]));
            } else {
                let target = Target { container: plain.id(list), key: OpKey::After(previous) };
                previous = Some(self.write(target, element, Vec::new()));
            }
        }

        for slot in slots.into_iter().filter(|slot| surplus.contains(slot)) {
            self.delete(plain, slot);
        }
    }

    /// Keeps the library's winner if it can, so that the library still shows a conflict there.
    fn update_slot(&mut self, plain: TreeRef<'_>, slot: Serial, wanted: &WantedValue<'_>) {
        let winner = winner(plain, slot);
        match (plain.literal(winner), wanted.literal) {
            (Literal::Map, Literal::Map) => self.update_map(plain, winner, wanted),
            (Literal::List, Literal::List) => self.update_list(plain, winner, wanted),
            _ if plain_shape(plain, slot) == wanted.shape() => {}
            _ => {
                self.write(plain.target(winner), wanted, live_ids(plain, slot));
            }
        }
    }

    fn delete(&mut self, plain: TreeRef<'_>, slot: Serial) {
        self.push(plain.target(winner(plain, slot)), OpAction::Delete, live_ids(plain, slot));
    }

    /// Writes a new value with its contents, and returns its id.
    fn write(&mut self, target: Target, wanted: &WantedValue<'_>, preds: Vec<Id>) -> Id {
        let id = self.push(target, OpAction::Set(wanted.literal.atom()), preds);
        self.fill(id, wanted);
        id
    }

    fn fill(&mut self, container: Id, wanted: &WantedValue<'_>) {
        let mut previous = None;
        for (name, child) in &wanted.children {
            let key =
                if wanted.literal == Literal::List { OpKey::After(previous) } else { OpKey::Field((*name).into()) };
            previous = Some(self.write(Target { container, key }, child, Vec::new()));
        }
    }

    fn push(&mut self, target: Target, action: OpAction, preds: Vec<Id>) -> Id {
        let id = self.first.plus(narrow(self.ops.len())).expect("counters stay far below 2^32");
        self.ops.push(Op { id, target, action, preds });
        id
    }

    /// The actor is a hash of the rest of the change. The library refuses to merge two files in which one actor and
    /// sequence number name different changes.
    fn encode(self) -> Vec<u8> {
        let operations = Operations::from_ops(self.ops.iter(), &[self.first.author]);
        let encode_by = |author: Author| {
            let envelope = Envelope {
                deps: self.deps.clone(),
                actor: &Actor(Bytes::copy_from_slice(&author)),
                seq: SEQ,
                start_op: self.first.counter.into(),
                wall: Wall(0),
                message: MESSAGE,
            };
            envelope.encode(&operations)
        };

        let (_, draft_hash) = encode_by(self.first.author);
        let (chunk, _) = encode_by(derive_author(&draft_hash.0));
        chunk
    }
}

fn genesis_chunk(id: &DocumentId) -> Vec<u8> {
    let actor = Actor(Bytes::copy_from_slice(&genesis_actor(id)));
    let envelope =
        Envelope { deps: Vec::new(), actor: &actor, seq: SEQ, start_op: START_OP, wall: Wall(0), message: "" };
    let (chunk, hash) = envelope.encode(&Operations::default());
    assert_eq!(hash, genesis(id), "the stored changes descend from this one");
    chunk
}

fn derive_author(material: &[u8]) -> Author {
    *blake3::derive_key("knot 2027 automerge file, actor", material).first_chunk().expect("a hash is longer")
}

/// Pairs the indexes of live positions with those of equal wanted elements. Both ascend.
fn equal_elements(plain: TreeRef<'_>, slots: &[Serial], wanted: &WantedValue<'_>) -> Vec<Pair> {
    let mut numbers = BTreeMap::new();
    let mut number = |shape: Digest| {
        let next = numbers.len();
        *numbers.entry(shape).or_insert(next)
    };

    let old: Vec<usize> = slots.iter().map(|slot| number(plain_shape(plain, *slot))).collect();
    let new: Vec<usize> = wanted.children.iter().map(|(_, element)| number(element.shape())).collect();
    common_subsequence(&old, &new)
}

/// The value that the library shows in a live slot.
fn winner(plain: TreeRef<'_>, slot: Serial) -> Serial {
    plain.live_descending(&[slot])[0]
}

fn live_ids(plain: TreeRef<'_>, slot: Serial) -> Vec<Id> {
    plain.live_values(slot).map(|value| plain.id(value)).collect()
}

/// A hash of the JSON that the library reads in a live slot.
fn plain_shape(plain: TreeRef<'_>, slot: Serial) -> Digest {
    let value = winner(plain, slot);
    let literal = plain.total(value).map_or_else(|| plain.literal(value), Literal::Integer);
    if !literal.is_container() {
        return Digest::scalar_shape(literal);
    }
    shape(literal, plain.live_slots(value).map(|slot| (plain.name(slot), plain_shape(plain, slot))))
}

fn shape<'a>(literal: Literal<'_>, children: impl Iterator<Item = (&'a str, Digest)>) -> Digest {
    if literal == Literal::Map {
        Digest::map_shape(children)
    } else if literal == Literal::List {
        Digest::list_shape(children.map(|(_, shape)| shape))
    } else {
        Digest::scalar_shape(literal)
    }
}
