//! Computes a document's [`Lineage`]: which operations have written each value. A replay of late edits uses it to tell
//! a value that was left alone from one that was overwritten.
//!
//! It walks the *view*, which is the document as JSON with the ids of each value. A *rival* is a value that has lost a
//! conflict. A *life* is one creation of the document, and a *receipt* is a remembered idempotency key.
//!
//! Each value gets a *fingerprint*, which is equal only for values that the same writes have made. If a client changes
//! `/a/b` and changes it back, the JSON is as before, but `/a/b`, `/a` and the document have new fingerprints.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::op::Id;
use super::pool::Serial;
use super::read;
use super::retries::Increment;
use super::rows::Literal;
use super::state::DocumentState;
use super::tree::TreeRef;
use super::view::{Content, Item, Rival, ViewReader};
use crate::documents::lineage::{Fingerprint, Incremented, Lineage, OperationId, Provenance};
use crate::documents::pointer_push;

/// Walks the values of the document, and adds what it remembers of requests and replays.
pub(super) fn lineage(state: &DocumentState) -> Lineage {
    let tree = state.trees.merged();
    let mut walk = LineageWalk::new(tree);
    walk.visit(ViewReader::new(state).new_item(Content::Object(Box::new(state.view()))), Recorded::AllValues);

    // A replay also needs the fields that each request has written, even if they were overwritten since. The view lacks
    // those, so a second walk reads the tree of all writes. `Document::watch_increments` sets `unkeyed` for it.
    let is_watched_by_replay = state.unkeyed.is_some();
    let mut writes = Vec::new();
    if is_watched_by_replay {
        for root in state.roots.lives.iter().filter_map(|life| tree.pool.serial(life.root)) {
            collect_writes(tree, root, &"".into(), &mut writes);
        }
    }

    Lineage {
        creations: state.roots.shown.iter().rev().map(|root| operation_id(&tree.id(*root))).collect(),
        values: walk.values,
        losers: walk.losers,
        merged: state.history.last_changes().collect(),
        replayed: state.replayed.clone(),
        keys: state.receipts.keys().collect(),
        undone: state.repeats.undone(tree).collect(),
        written: state.repeats.by_request(writes),
        increments: state.receipts.increments().map(|(key, increment)| (key, incremented(increment))).collect(),
        unkeyed: state.unkeyed.iter().flatten().copied().map(incremented).collect(),
    }
}

/// Adds each operation that has written or removed a value inside `container`, with the pointer of its field. All that
/// is inside an array has the array's pointer.
fn collect_writes(tree: TreeRef<'_>, container: Serial, pointer: &Arc<str>, writes: &mut Vec<(Id, Arc<str>)>) {
    for slot in tree.slots(container) {
        let mut field_pointer = pointer.to_string();
        pointer_push(&mut field_pointer, tree.name(slot));
        let field_pointer: Arc<str> = field_pointer.into();

        let mut inside_arrays = Vec::new();
        for value in tree.values(slot) {
            record_write(tree, value, &field_pointer, writes);
            if tree.literal(value) == Literal::Map {
                collect_writes(tree, value, &field_pointer, writes);
            } else {
                inside_arrays.extend(tree.children(value));
            }
        }

        while let Some(value) = inside_arrays.pop() {
            record_write(tree, value, &field_pointer, writes);
            inside_arrays.extend(tree.children(value));
        }
    }
}

/// Adds the operation that has written `value`, and those that have overwritten it.
fn record_write(tree: TreeRef<'_>, value: Serial, pointer: &Arc<str>, writes: &mut Vec<(Id, Arc<str>)>) {
    writes.extend(tree.removers(value).chain([tree.id(value)]).map(|id| (id, Arc::clone(pointer))));
}

/// Which of the visited values get an entry in [`Lineage::values`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum Recorded {
    AllValues,
    /// This applies inside arrays and rivals.
    OnlyCounters,
}

/// A walk over a view that collects [`Lineage::values`] and [`Lineage::losers`].
struct LineageWalk<'a> {
    tree: TreeRef<'a>,
    /// The JSON pointer of the value that the walk is visiting.
    pointer: String,
    values: BTreeMap<String, Provenance>,
    losers: Vec<(String, Fingerprint)>,
}

impl<'a> LineageWalk<'a> {
    const fn new(tree: TreeRef<'a>) -> Self {
        Self { tree, pointer: String::new(), values: BTreeMap::new(), losers: Vec::new() }
    }

    /// Visits a value and its contents. Its fingerprint hashes the ids of its writes and the fingerprints inside it.
    fn visit(&mut self, mut item: Item<'_>, recorded: Recorded) -> Fingerprint {
        let mut bytes = Vec::new();
        // Concurrent writes can read as one value, so it may have several ids.
        let ids = self.tree.pool.ids(&item.stored);
        for id in &ids {
            bytes.extend(id.counter.to_le_bytes().into_iter().chain(id.author));
        }

        self.record_losers(None, std::mem::take(&mut item.rivals));
        if let Content::Object(object) = item.open() {
            object.open_where(|_| true);
            for (name, field) in &mut object.open_fields {
                bytes.extend(field.item.take().into_iter().flat_map(|item| self.visit_child(name, *item, recorded)));
            }
            for (name, field) in std::mem::take(&mut object.open_fields) {
                self.record_losers(Some(&name), field.removed);
            }
        } else if let Content::Array(array) = item.open() {
            for (index, piece) in array.take_elements().into_iter().enumerate() {
                bytes.extend(self.visit_child(&index.to_string(), array.opened(piece).item, Recorded::OnlyCounters));
            }
            self.record_losers(None, std::mem::take(&mut array.removed));
        } else if let Literal::Counter(total) = item.literal() {
            // An increment leaves a counter's ids as they are, so hash its total too.
            bytes.extend(total.to_le_bytes());
        }
        let fingerprint = blake3::hash(&bytes).as_bytes().first_chunk().copied().unwrap_or_default();

        let is_counter = matches!(item.literal(), Literal::Counter(_));
        if is_counter || recorded == Recorded::AllValues {
            let created_by = ids.iter().map(operation_id).collect();
            let start = item.stored.iter().find_map(|value| read::start(self.tree, *value));
            self.values.insert(self.pointer.clone(), Provenance { created_by, fingerprint, is_counter, start });
        }
        fingerprint
    }

    /// Records the values that have lost a conflict here. Losers inside a rival get the rival's pointer.
    ///
    /// The walk does not visit a removed field, so its object reports that field's rivals under `removed_field`.
    fn record_losers(&mut self, removed_field: Option<&str>, rivals: Vec<Rival<'_>>) {
        for rival in rivals {
            let mut pointer = self.pointer.clone();
            if let Some(field) = removed_field {
                pointer_push(&mut pointer, field);
            }

            let mut inside = Self::new(self.tree);
            let fingerprint = inside.visit(rival.item, Recorded::OnlyCounters);
            for (_, loser) in inside.losers {
                self.losers.push((pointer.clone(), loser));
            }

            // A rival that reads like the winner has lost nothing.
            if !rival.was_equal {
                self.losers.push((pointer, fingerprint));
            }
        }
    }

    /// Visits the field or element `token` of the current value.
    fn visit_child(&mut self, token: &str, item: Item<'_>, recorded: Recorded) -> Fingerprint {
        let parent_len = self.pointer.len();
        pointer_push(&mut self.pointer, token);
        let fingerprint = self.visit(item, recorded);
        self.pointer.truncate(parent_len);
        fingerprint
    }
}

const fn incremented(Increment { id, counter, by }: Increment) -> Incremented {
    Incremented { operation: operation_id(&id), counter: operation_id(&counter), by }
}

const fn operation_id(id: &Id) -> OperationId {
    OperationId { actor: id.author, counter: id.counter }
}
