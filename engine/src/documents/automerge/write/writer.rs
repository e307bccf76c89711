//! Turns an edited view into operations and their note.
//!
//! The writer walks the view beside the plain tree, and makes the plain tree read as the view. Usually the two differ
//! only by the edit, and each operation means what it says. After a move, or a merge that Automerge would read
//! differently, the writer also deletes and copies plain values. The note marks those operations as copies. The writer
//! visits only the values that the edit has opened, and those where such a [`drift`] is possible.
//!
//! A *host* is a plain value that already shows an item of the view, which is a field or element. That item then needs
//! no copy. For example, an edit moves `a` to the end of `[a, b]`. The plain `b` stays as a host. The writer inserts a
//! second `a` after it, with the roles `Move` and `Copy`, and deletes the first plain `a`.
//!
//! If the copies do not fit into one change, the writer leaves the plain tree alone and puts the edit's values into the
//! scratch field. That is the style `MergedOnly` of `write::request`.
//!
//! That affects only the readers of the plain tree. A server of release 0.1.0 stores and forwards the change, but reads
//! the value from before it, until a later change has room for the copies. Every later release reads the edit at once.

mod array;
mod drift;

use std::collections::{BTreeMap, BTreeSet};

use self::drift::Drift;
use super::written::Written;
use crate::documents::automerge::format::{Atom, Id, Literal, OpAction, OpRole, Target};
use crate::documents::automerge::read::{Content, Item, Object};
use crate::documents::automerge::state::DocumentState;
use crate::documents::automerge::trees::{Copies, Serial, Serials, TreeRef};

/// Writes the operations, from the id `first` on. Without `updates_plain`, all values go into the scratch field.
pub(crate) fn document(
    state: &DocumentState,
    mut root: Object<'_>,
    overwritten: &[Serial],
    first: Id,
    updates_plain: bool,
) -> Written {
    let trees = &state.trees;
    let merged = trees.merged();

    // A patch can edit inside a value that it later removes. A conflict must show that value without half of the edit.
    let all: BTreeSet<Serial> = overwritten.iter().copied().collect();
    let is_outermost = |value: &&Serial| !merged.ancestors(**value).any(|outer| all.contains(&outer));
    let overwritten = all.iter().filter(is_outermost).map(|value| merged.id(*value)).collect();

    let mut writer = ViewWriter {
        merged,
        plain: trees.plain(),
        copies: &trees.copies,
        drift: Drift::new(trees),
        written: Written::new(first),
        overwritten,
    };
    let hosts = match updates_plain {
        false => Hosts::Scratch,
        true if state.roots.lives.is_empty() => Hosts::New(Id::ROOT),
        true => Hosts::Stored(Serials::from([Serial::ROOT])),
    };
    let is_recreation = root.maps.is_empty();
    let is_suspect = (is_recreation || state.may_drift_anywhere) && writer.may_differ(&root.maps, &hosts);
    writer.write_object(&mut root, Id::ROOT, &hosts, is_suspect);
    writer.written.finish(writer.overwritten)
}

struct ViewWriter<'a> {
    merged: TreeRef<'a>,
    plain: TreeRef<'a>,
    copies: &'a Copies,
    drift: Drift<'a>,
    written: Written,
    /// The merged values that the change overwrites.
    overwritten: BTreeSet<Id>,
}

/// A field or element in both trees.
struct Destination {
    merged: Target,
    /// `None` for the scratch field.
    plain: Option<Target>,
    /// The live plain values, the winner first.
    plain_values: Serials,
    /// Whether the trees may differ anywhere inside it.
    is_suspect: bool,
}

/// The plain values that show an item.
enum Hosts {
    /// None do, and new values go into the scratch field.
    Scratch,
    /// An operation of this change does. If that is a container, it is still empty.
    New(Id),
    /// The winner is first. Only maps can be several.
    Stored(Serials),
}

impl Destination {
    /// A field or element that the plain tree does not have yet.
    fn new(merged: Target, plain: Option<Target>) -> Self {
        Self { merged, plain, plain_values: Serials::new(), is_suspect: false }
    }
}

impl Hosts {
    /// The host that takes new values.
    fn winner(&self, plain: TreeRef<'_>) -> Option<Id> {
        if let Self::New(id) = self { Some(*id) } else { self.stored().first().map(|host| plain.id(*host)) }
    }

    fn stored(&self) -> &[Serial] {
        if let Self::Stored(hosts) = self { hosts } else { &[] }
    }
}

impl ViewWriter<'_> {
    /// `map` is the object's id in the merged tree.
    fn write_object(&mut self, object: &mut Object<'_>, map: Id, hosts: &Hosts, is_suspect: bool) {
        match hosts {
            Hosts::Scratch => {}
            Hosts::New(_) => object.open_where(|_| true),
            Hosts::Stored(hosts) => self.drift.open_fields(object, hosts, is_suspect),
        }

        let host = hosts.winner(self.plain);
        let mut removed = Vec::new();
        for (name, field) in std::mem::take(&mut object.open_fields) {
            let plain_slots = self.plain.fields(hosts.stored(), &name);
            let plain_values = self.plain.live_descending(&plain_slots);
            let Some(item) = field.item else {
                removed.push(plain_values);
                continue;
            };

            let is_touched = || self.drift.is_touched(&self.merged.fields(&object.maps, &name), &plain_slots);
            let is_suspect = !item.stored.is_empty() && (is_suspect || is_touched());
            let plain = host.map(|host| Target::field(host, &name));
            self.write_item(*item, &Destination { merged: Target::field(map, &name), plain, plain_values, is_suspect });
        }

        for values in removed {
            self.delete(&values);
        }
    }

    /// Writes what either tree lacks of an item, and then of its contents.
    fn write_item(&mut self, item: Item<'_>, destination: &Destination) {
        let Some(stored) = item.id() else { return self.write_new_item(item, destination) };
        self.overwrite_outdated_rivals(&item);
        let values = self.surviving_values(&item);

        // Make the plain tree show the item: with the values that it has, or else with a copy.
        let id = self.written.next();
        let hosts = match (&destination.plain, self.reusable_hosts(&item, &values, &destination.plain_values)) {
            (None, _) => Hosts::Scratch,
            (Some(_), Some((hosts, surplus))) => {
                if let Content::Incremented { by, .. } = item.content {
                    self.written.push(
                        self.plain.target(hosts[0]),
                        OpAction::Increment(by),
                        vec![self.plain.id(hosts[0])],
                    );
                }
                self.delete(&surplus);
                Hosts::Stored(hosts)
            }
            (Some(plain), None) => {
                self.put(Some(plain), item.literal().atom(), &destination.plain_values);
                self.written.role(id, OpRole::Copy(self.merged.pool.ids(&values)));
                Hosts::New(id)
            }
        };

        // An increment needs a role, unless its operation adds directly to the merged counter.
        if let Content::Incremented { by, .. } = item.content {
            self.written.has_effect = true;
            if destination.plain.is_none() {
                self.put_placeholder();
            }
            if hosts.winner(self.plain) != Some(stored) {
                self.written.role(id, OpRole::Increment { counter: stored, by });
            }
        }

        let is_suspect = destination.is_suspect && self.may_differ(&item.stored, &hosts);
        self.write_contents(item, stored, &hosts, is_suspect);
    }

    /// False if one quick pass shows that the trees have the same values in a container.
    fn may_differ(&self, containers: &[Serial], hosts: &Hosts) -> bool {
        let ([container], [host]) = (containers, hosts.stored()) else { return true };
        !self.drift.have_same_contents(*container, *host)
    }

    /// Overwrites the containers that read like the winner until this edit. They would otherwise become conflicts.
    fn overwrite_outdated_rivals(&mut self, item: &Item<'_>) {
        for rival in &item.rivals {
            let was_equal_container =
                rival.was_equal && rival.removed_by.is_none() && rival.item.literal().is_container();
            if was_equal_container && !rival.item.has_conflicts() && !item.equals(&rival.item.value()) {
                self.overwritten.extend(self.merged.pool.ids(&rival.item.stored));
            }
        }
    }

    /// The merged values of the item, and then those of its rivals that are neither removed nor overwritten.
    fn surviving_values(&self, item: &Item<'_>) -> Serials {
        let rivals = item.rivals.iter().filter(|rival| rival.removed_by.is_none()).flat_map(|rival| &rival.item.stored);
        let rivals = rivals.filter(|value| !self.overwritten.contains(&self.merged.id(**value)));
        item.stored.iter().chain(rivals).copied().collect()
    }

    /// Writes a value that the merged tree does not have yet.
    fn write_new_item(&mut self, mut item: Item<'_>, destination: &Destination) {
        self.written.has_effect = true;
        let id = self.written.next();
        let atom = if let Content::Incremented { from, .. } = item.content {
            Atom::Integer(from)
        } else {
            item.literal().atom()
        };
        self.put(destination.plain.as_ref(), atom, &destination.plain_values);
        if destination.plain.as_ref() != Some(&destination.merged) {
            self.written.role(id, OpRole::Put(destination.merged.clone()));
        }

        // The client has read this number under the merge rules of release 0.1.0, so the merged tree lacked it. The
        // operation above has stored it. A second one increments it there, and sets the total in the plain tree.
        if let Content::Incremented { by, .. } = item.content {
            let copy = self.written.next();
            let target = destination.plain.clone().map(|target| target.written_by(id));
            match target {
                Some(target) => self.written.push(target, OpAction::Set(item.literal().atom()), vec![id]),
                None => self.put_placeholder(),
            }
            self.written.role(copy, OpRole::Copy(vec![id]));
            self.written.role(copy, OpRole::Increment { counter: id, by });
        }
        let rivals = std::mem::take(&mut item.rivals);
        self.write_contents(item, id, &Hosts::New(id), false);

        // Only a conflict that release 0.1.0 found gives a new value rivals.
        for rival in rivals {
            let beside = Destination::new(destination.merged.clone().written_by(id), None);
            let id = self.written.next();
            self.write_new_item(rival.item, &beside);
            self.written.role(id, OpRole::Loses);
        }
    }

    /// `container` is the item's id in the merged tree.
    fn write_contents(&mut self, mut item: Item<'_>, container: Id, hosts: &Hosts, is_suspect: bool) {
        if let Content::New(value) = &item.content {
            return self.written.fill(container, value);
        }
        match item.open() {
            Content::Object(object) => self.write_object(object, container, hosts, is_suspect),
            Content::Array(array) => array::write(self, array, container, hosts, is_suspect),
            Content::Stored | Content::New(_) | Content::NewCounter(_) | Content::Incremented { .. } => {}
        }
    }

    /// Decides whether the plain tree can keep `plain_values`, the live values of the item's field or element.
    /// `merged_values` belong to the item and its live rivals.
    ///
    /// Returns the hosts, and the plain values to delete. Returns `None` if the item needs a new copy, for one of two
    /// reasons:
    ///
    /// - The plain winner does not read as the item.
    /// - No remaining plain value stands for one of `merged_values`, so release 0.1.0 could not overwrite it.
    fn reusable_hosts(
        &self,
        item: &Item<'_>,
        merged_values: &[Serial],
        plain_values: &[Serial],
    ) -> Option<(Serials, Serials)> {
        let Self { plain, copies, .. } = *self;
        let winner = *plain_values.first()?;
        let reads_alike = match (&item.content, item.literal()) {
            (Content::Incremented { from, .. }, _) => plain.is_counter(winner) && plain.total(winner) == Some(*from),
            (_, Literal::Integer(total) | Literal::Counter(total)) => plain.total(winner) == Some(total),
            (_, literal) => !literal.is_container() || plain.literal(winner) == literal,
        };
        if !reads_alike || !item.stored.contains(&copies.origin(winner)) {
            return None;
        }

        let mut hosts = Serials::new();
        let mut surplus = Serials::new();
        let mut represented = Serials::new();
        for value in plain_values {
            let origin = copies.origin(*value);
            let shows_item = item.stored.contains(&origin);

            // Release 0.1.0 unites all concurrent maps, so a map must be a host or be deleted. Any other rival stays
            // only if it shows a rival.
            let unites = plain.literal(winner) == Literal::Map && plain.literal(*value) == Literal::Map;
            if *value == winner || unites && shows_item {
                hosts.push(*value);
            } else if unites || shows_item || !merged_values.contains(&origin) {
                surplus.push(*value);
                continue;
            }
            represented.extend(copies.origins(value));
        }

        merged_values.iter().all(|value| represented.contains(value)).then_some((hosts, surplus))
    }

    /// Sets a plain value and overwrites `plain_values`, which may lie in several united maps.
    fn put(&mut self, target: Option<&Target>, atom: Atom, plain_values: &[Serial]) {
        let Some(target) = target else { return self.written.push_scratch(OpAction::Set(atom)) };
        let is_there = |value: &Serial| self.plain.id(self.plain.container(*value)) == target.container;
        let (preds, elsewhere): (Serials, Serials) = plain_values.iter().copied().partition(is_there);
        self.written.push(target.clone(), OpAction::Set(atom), self.plain.pool.ids(&preds));
        self.delete(&elsewhere);
    }

    /// Adds an operation to the scratch field that exists only to carry a role.
    fn put_placeholder(&mut self) {
        self.put(None, Atom::Null, &[]);
    }

    /// The plain values belong to one element, or to one field of united maps.
    fn delete(&mut self, values: &[Serial]) {
        let mut by_container: BTreeMap<Id, Serials> = BTreeMap::new();
        for value in values {
            by_container.entry(self.plain.id(self.plain.container(*value))).or_default().push(*value);
        }
        for preds in by_container.into_values() {
            self.written.push(self.plain.target(preds[0]), OpAction::Delete, self.plain.pool.ids(&preds));
        }
    }
}
