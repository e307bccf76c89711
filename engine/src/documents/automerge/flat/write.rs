//! Turns a [draft](super::draft) into the operations that the [full writer](crate::documents::automerge::write) gives.
//!
//! That writer walks the document in key order and list order, and deletes the removed values of each container last.
//!
//! A *draft* lists the fields and elements that an edit touches. A full state has two trees: the *merged* tree holds
//! what the authors meant, and the *plain* tree what Automerge, and so an earlier release, reads. A *target* is the
//! container and key that an operation writes to. Targets and ids come in pairs, `[plain, merged]`. An operation names
//! the plain one. If the merged one differs, the change's note records it as the operation's *role*.
//!
//! An element's *identity* is a hash by which equal concurrent insertions become one element.
//!
//! A function returns `None` if the draft does not fit the stored value, or if a counter would overflow.

use std::borrow::Cow;
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::draft::{Draft, Piece};
use super::read::Subtree;
use super::slots::{SCALAR_BYTES, Size, SlotIndex};
use crate::documents::automerge::identity::Digest;
use crate::documents::automerge::note::OpRole;
use crate::documents::automerge::op::{Atom, Id, OpAction, OpKey, Target};
use crate::documents::automerge::rows::Literal;
use crate::documents::automerge::view::Item;
use crate::documents::automerge::written::Written;

/// Returns the operations, and the size that the document will have. `first` is the id of the first operation.
/// `recreates` says that the edit brings back a deleted document.
pub(super) fn document(root: Subtree<'_>, draft: &Draft<'_>, first: Id, recreates: bool) -> Option<(Written, Size)> {
    let mut writer = FlatWriter { written: Written::new(first), overwritten: BTreeSet::new(), size: root.slots.size() };
    writer.write_draft(root, draft)?;
    let FlatWriter { mut written, overwritten, size } = writer;
    let has_operations = written.next() != first;
    written.has_effect = recreates || has_operations;

    // A recreation starts a new top-level map in the merged tree, so it overwrites old values only in the plain tree.
    let overwritten = if recreates { BTreeSet::new() } else { overwritten };
    Some((written.finish(overwritten), size))
}

struct FlatWriter {
    /// The operations so far, with their note.
    written: Written,
    /// The values of the merged tree that those operations overwrite.
    overwritten: BTreeSet<Id>,
    /// The size of the document after them.
    size: Size,
}

/// The element that a new one follows.
#[derive(Clone, Copy)]
enum Neighbour {
    /// An element that the list already has, or `None` at its start.
    Stored(Option<SlotIndex>),
    /// An element that this change inserts, with its operation and its identity.
    Inserted(Id, Digest),
}

impl FlatWriter {
    /// Writes what the draft does to an existing field or element.
    fn write_draft(&mut self, stored: Subtree<'_>, draft: &Draft<'_>) -> Option<()> {
        match draft {
            Draft::Kept => {}
            Draft::Removed => {
                let [target, _] = stored.targets();
                let predecessor = self.overwrite(stored);
                self.written.push(target, OpAction::Delete, vec![predecessor]);
            }
            Draft::Written(value) => {
                let predecessor = self.overwrite(stored);
                self.write_value(stored.targets(), vec![predecessor], value);
            }
            Draft::Counter(total) => {
                let predecessor = self.overwrite(stored);
                self.set(stored.targets(), vec![predecessor], Atom::Counter(*total));
            }
            Draft::Incremented(by) => self.increment(stored, *by)?,
            Draft::Object(fields) => self.write_object(stored, fields)?,
            Draft::Array(pieces) => self.write_array(stored, pieces)?,
        }
        Some(())
    }

    fn write_object(&mut self, map: Subtree<'_>, fields: &BTreeMap<Cow<'_, str>, Draft<'_>>) -> Option<()> {
        let (removed, others): (Vec<_>, Vec<_>) = fields.iter().partition(|(_, draft)| matches!(draft, Draft::Removed));
        for (key, draft) in others.into_iter().chain(removed) {
            match (map.field(key), draft) {
                (Some(stored), draft) => self.write_draft(stored, draft)?,
                (None, Draft::Written(value)) => self.write_value(map.field_targets(key), Vec::new(), value),
                (None, Draft::Counter(total)) => self.set(map.field_targets(key), Vec::new(), Atom::Counter(*total)),
                (None, _) => return None,
            }
        }
        Some(())
    }

    fn write_array(&mut self, list: Subtree<'_>, pieces: &[Piece<'_>]) -> Option<()> {
        let removed_index =
            |piece: &Piece<'_>| if let Piece::Stored(at, Draft::Removed) = piece { Some(*at) } else { None };
        let removed: Vec<Subtree<'_>> =
            pieces.iter().filter_map(removed_index).filter_map(|at| list.element(at)).collect();

        // Elements with one identity read as one, so a new element must avoid those of the elements that stay.
        let identities = LazyCell::new(|| {
            let freed: BTreeSet<Digest> = removed.iter().map(|element| list.slots.identity(element.index)).collect();
            (list.slots.identities(list.index), freed)
        });
        let mut reserved = BTreeSet::new();

        let mut neighbour = Neighbour::Stored(None);
        for piece in pieces {
            neighbour = match piece {
                Piece::Stored(_, Draft::Removed) => continue,
                Piece::Kept(run) if run.is_empty() => continue,
                Piece::Kept(run) => Neighbour::Stored(Some(list.element(run.end - 1)?.index)),
                Piece::Stored(at, draft) => {
                    let element = list.element(*at)?;
                    self.write_draft(element, draft)?;
                    Neighbour::Stored(Some(element.index))
                }
                Piece::Inserted(value, origin) => {
                    let id = self.written.next();
                    let (targets, neighbour_identity) = neighbour.in_list(list);
                    self.write_value(targets, Vec::new(), value);

                    // Unless the origin settles the identity, `identify` derives candidates from the neighbour and the
                    // value's hash, its shape, until `reserve` accepts one.
                    let reserve = |identity: Digest| {
                        let (existing, freed) = &*identities;
                        let is_free = !existing.contains(&identity) || freed.contains(&identity);
                        is_free && reserved.insert(identity)
                    };
                    let shape = || Item::new(value).shape();
                    Neighbour::Inserted(id, self.written.identify(id, origin, neighbour_identity, shape, reserve))
                }
            };
        }

        removed.into_iter().try_for_each(|element| self.write_draft(element, &Draft::Removed))
    }

    fn increment(&mut self, stored: Subtree<'_>, by: i64) -> Option<()> {
        let id = self.written.next();
        let [target, _] = stored.targets();
        let id_pair = stored.slots.id_pair(stored.index);
        let [plain, counter] = [id_pair.plain, id_pair.merged].map(|serial| stored.slots.ids().id(serial));

        // Automerge cannot add to an integer, so the plain tree gets a counter with the total instead. The roles
        // say that this counter only stands for the merged number, and that the operation adds to that number.
        if let Literal::Integer(from) = stored.literal() {
            self.written.push(target, OpAction::Set(Atom::Counter(from.checked_add(by)?)), vec![plain]);
            self.written.role(id, OpRole::Copy(vec![counter]));
            self.written.role(id, OpRole::Increment { counter, by });
        } else {
            self.written.push(target, OpAction::Increment(by), vec![plain]);
            if plain != counter {
                self.written.role(id, OpRole::Increment { counter, by });
            }
        }
        Some(())
    }

    /// Records that a value is overwritten, and returns its id in the plain tree.
    fn overwrite(&mut self, stored: Subtree<'_>) -> Id {
        let Subtree { slots, index } = stored;
        let id_pair = slots.id_pair(index);
        let Size { nodes, bytes } = slots.size_of(index);

        self.size = Size { nodes: self.size.nodes - nodes, bytes: self.size.bytes - bytes };
        self.overwritten.insert(slots.ids().id(id_pair.merged));
        slots.ids().id(id_pair.plain)
    }

    /// Writes a value and its contents, depth first.
    fn write_value(&mut self, targets: [Target; 2], predecessors: Vec<Id>, value: &Value) {
        let container = self.written.next();
        self.set(targets, predecessors, Atom::from_json(value));

        let fields = value.as_object().into_iter().flatten().collect::<BTreeMap<_, _>>();
        for (key, field) in fields {
            let target = Target { container, key: OpKey::Field(key.as_str().into()) };
            self.write_value([target.clone(), target], Vec::new(), field);
        }

        let mut previous = None;
        for element in value.as_array().into_iter().flatten() {
            let target = Target { container, key: OpKey::After(previous) };
            previous = Some(self.written.next());
            self.write_value([target.clone(), target], Vec::new(), element);
        }
    }

    /// Writes one scalar, or an empty map or list.
    fn set(&mut self, [plain, merged]: [Target; 2], predecessors: Vec<Id>, atom: Atom) {
        let key_bytes = if let OpKey::Field(key) = &plain.key { key.len() } else { 0 };
        let scalar_bytes = if atom.is_container() { 0 } else { SCALAR_BYTES };
        let value_bytes = if let Atom::Text(text) = &atom { text.len() } else { scalar_bytes };
        self.size = Size { nodes: self.size.nodes + 1, bytes: self.size.bytes + key_bytes + value_bytes };

        if plain != merged {
            self.written.role(self.written.next(), OpRole::Put(merged));
        }
        self.written.push(plain, OpAction::Set(atom), predecessors);
    }
}

impl Neighbour {
    /// The targets of the new element, and the identity of this one.
    fn in_list(self, list: Subtree<'_>) -> ([Target; 2], Digest) {
        match self {
            Self::Stored(after) => {
                (list.insertion_targets(after), after.map(|after| list.slots.identity(after)).unwrap_or_default())
            }
            Self::Inserted(id, identity) => {
                (list.insertion_targets(None).map(|at| Target { key: OpKey::After(Some(id)), ..at }), identity)
            }
        }
    }
}
