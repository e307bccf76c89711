//! Lists the conflicts of a [view](super): the fields and elements where a rival differs from the shown value.
//!
//! The tree sets [`Flag::Contested`] on the containers around each concurrent write. The search opens only those.

use serde_json::{Map, Value};

use super::{Content, Element, ElementOrigin, Item, Object, Piece, Rival, ViewReader};
use crate::documents::automerge::read::groups::are_interchangeable;
use crate::documents::automerge::trees::{Flag, Serial, TreeRef};
use crate::documents::json::pointer_push;
use crate::documents::{Conflict, ConflictValue};

impl<'a> ViewReader<'a> {
    /// What a conflict would list for values that read as one: their JSON, and then the rivals inside them.
    pub(crate) fn as_conflict(self, group: &[Serial]) -> Vec<Value> {
        self.opened_rival(group).listed_values()
    }

    /// Like [`ViewReader::as_conflict`], for values that are being removed. The removal also decides each conflict
    /// inside them, in favour of the values for which `has_unseen_write` holds.
    pub(crate) fn as_conflict_of_removal(
        self,
        group: &[Serial],
        has_unseen_write: &mut dyn FnMut(Serial) -> bool,
    ) -> Vec<Value> {
        let mut rival = self.opened_rival(group);
        rival.item.drop_seen_sides(has_unseen_write);
        rival.listed_values()
    }

    fn opened_rival(self, group: &[Serial]) -> Rival<'a> {
        let mut rival = self.rival(group, self.tree().id(group[0]), None);
        rival.item.open_contested();
        rival
    }
}

impl Object<'_> {
    pub(crate) fn conflicts(&self) -> Vec<Conflict> {
        let mut object = self.clone();
        object.open_contested();

        let mut conflicts = Vec::new();
        object.visit(&mut Vec::new(), &mut |path, shown, rivals| {
            conflicts.extend(conflict(shown, rivals).map(|values| Conflict { pointer: pointer(path), values }));
        });
        conflicts
    }

    fn open_contested(&mut self) {
        let tree = self.reader.tree();
        if is_contested(tree, &self.maps) || !self.replaced_lives.is_empty() {
            self.open_where(|slots| may_conflict(tree, slots));
        }
        for field in self.open_fields.values_mut() {
            field.item.iter_mut().for_each(|item| item.open_contested());
            field.removed.iter_mut().for_each(|rival| rival.item.open_contested());
        }
    }

    fn visit<'p>(&'p self, path: &mut Vec<PathStep<'p>>, found: &mut RivalVisitor<'_>) {
        for (name, item) in self.open_items() {
            within(path, PathStep::Field(name), |path| item.visit(path, found));
        }
        for (name, field) in self.open_fields.iter().filter(|(_, field)| !field.removed.is_empty()) {
            within(path, PathStep::Field(name), |path| found(path, None, &field.removed));
        }
    }
}

impl Item<'_> {
    /// Whether this field or element has a conflict of its own.
    pub(crate) fn has_own_conflict(&self) -> bool {
        let mut rivals = self.rivals.clone();
        rivals.iter_mut().for_each(|rival| rival.item.open_contested());
        !rivals.is_empty() && conflict(Some(self), &rivals).is_some()
    }

    /// Whether it has a conflict at any level.
    pub(crate) fn has_conflicts(&self) -> bool {
        let mut item = self.clone();
        item.open_contested();
        item.has_open_conflicts()
    }

    /// Like [`Item::has_conflicts`], for an item whose contested values are open already.
    fn has_open_conflicts(&self) -> bool {
        let mut found = false;
        self.visit(&mut Vec::new(), &mut |_, shown, rivals| found |= conflict(shown, rivals).is_some());
        found
    }

    /// Opens each value that may have a conflict, at any level and in its rivals too.
    fn open_contested(&mut self) {
        self.rivals.iter_mut().for_each(|rival| rival.item.open_contested());
        let tree = self.reader.tree();
        if is_contested(tree, &self.stored) {
            self.open();
        }

        if let Content::Object(object) = &mut self.content {
            object.open_contested();
        } else if let Content::Array(array) = &mut self.content {
            array.open_where(|slots| may_conflict(tree, slots));
            array.open_items_mut().for_each(Self::open_contested);
            array.removed.iter_mut().for_each(|rival| rival.item.open_contested());
        }
    }

    /// Keeps only the sides with an unseen write in each open conflict. Without any, the shown value stays.
    fn drop_seen_sides(&mut self, has_unseen_write: &mut dyn FnMut(Serial) -> bool) {
        let mut rivals = std::mem::take(&mut self.rivals);
        rivals.retain(|rival| rival.item.stored.iter().any(|value| has_unseen_write(*value)));
        if !rivals.is_empty() && !self.stored.iter().any(|value| has_unseen_write(*value)) {
            *self = rivals.remove(0).item;
            for rival in rivals.iter_mut().filter(|rival| rival.removed_by.is_none()) {
                rival.was_equal = rival.item.as_stored().reads_like(&self.as_stored());
            }
        }
        rivals.iter_mut().for_each(|rival| rival.item.drop_seen_sides(has_unseen_write));
        self.rivals = rivals;

        // The absence of a removed field or element is a side too, and holds no write.
        if let Content::Object(object) = &mut self.content {
            for field in object.open_fields.values_mut() {
                field.removed.retain(|rival| rival.item.stored.iter().any(|value| has_unseen_write(*value)));
                if !field.removed.is_empty() {
                    let first = field.removed.remove(0).item;
                    field.item = Some(Box::new(Self { rivals: std::mem::take(&mut field.removed), ..first }));
                }
                field.item.iter_mut().for_each(|item| item.drop_seen_sides(has_unseen_write));
            }
        } else if let Content::Array(array) = &mut self.content {
            for Rival { item, .. } in std::mem::take(&mut array.removed) {
                if item.stored.iter().any(|value| has_unseen_write(*value)) {
                    array.push(Piece::Open(Box::new(Element { item, origin: ElementOrigin::Added })));
                }
            }
            array.open_items_mut().for_each(|item| item.drop_seen_sides(has_unseen_write));
        }
    }

    /// Calls `found` for this value and each open one within it, if it has rivals. `path` leads to this value.
    fn visit<'p>(&'p self, path: &mut Vec<PathStep<'p>>, found: &mut RivalVisitor<'_>) {
        if !self.rivals.is_empty() {
            found(path, Some(self), &self.rivals);
        }

        if let Content::Object(object) = &self.content {
            object.visit(path, found);
        } else if let Content::Array(array) = &self.content {
            for (index, element) in array.open_elements() {
                within(path, PathStep::Index(index), |path| element.item.visit(path, found));
            }
            // Each removed element is a conflict of its own.
            for rival in &array.removed {
                within(path, PathStep::End, |path| found(path, None, std::slice::from_ref(rival)));
            }
        }
    }
}

impl Rival<'_> {
    fn listed_values(&self) -> Vec<Value> {
        let mut listed = Vec::new();
        list_rival(self, &[], &mut listed);
        listed.into_iter().map(|side| side.value).collect()
    }

    /// Whether it holds a write that was unknown to every author who overwrote it or its containers. Writes of earlier
    /// releases do not count. Inside another rival, only such a rival is listed.
    fn is_current(&self) -> bool {
        let Item { reader, stored, .. } = &self.item;
        let counts_legacy = false;
        let uncovered =
            |value| reader.tree().uncovered_at(value, counts_legacy, &|id| reader.is_seen_by_recreation(id));
        stored.is_empty() || stored.iter().any(|value| uncovered(*value).is_some())
    }
}

/// Whether concurrent writes meet somewhere inside these united containers.
fn is_contested(tree: TreeRef<'_>, containers: &[Serial]) -> bool {
    containers.len() > 1 || containers.iter().any(|container| tree.has(*container, Flag::Contested))
}

/// Whether the field or element with these slots may have a conflict at any level.
fn may_conflict(tree: TreeRef<'_>, slots: &[Serial]) -> bool {
    slots.iter().any(|slot| tree.has(*slot, Flag::HoldsStranded))
        || !are_interchangeable(tree, &tree.live_descending(slots))
}

/// Receives each field or element with rivals: its path, the value that it shows, and the rivals.
type RivalVisitor<'f> = dyn FnMut(&[PathStep<'_>], Option<&Item<'_>>, &[Rival<'_>]) + 'f;

#[derive(Clone, Copy)]
enum PathStep<'a> {
    Field(&'a str),
    Index(usize),
    /// Stands for a removed element, which has no index. A pointer spells it `-`.
    End,
}

/// Runs `visit` with `step` appended to `path`.
fn within<'a>(path: &mut Vec<PathStep<'a>>, step: PathStep<'a>, visit: impl FnOnce(&mut Vec<PathStep<'a>>)) {
    path.push(step);
    visit(path);
    path.pop();
}

fn pointer(path: &[PathStep<'_>]) -> String {
    let mut pointer = String::new();
    for step in path {
        match step {
            PathStep::Field(key) => pointer_push(&mut pointer, key),
            PathStep::Index(index) => pointer_push(&mut pointer, &index.to_string()),
            PathStep::End => pointer_push(&mut pointer, "-"),
        }
    }
    pointer
}

/// The values of a conflict, the shown one first, unless they are all equal. If the field or element was removed,
/// the first is null, in the name of the remover.
fn conflict(shown: Option<&Item<'_>>, rivals: &[Rival<'_>]) -> Option<Vec<ConflictValue>> {
    let (value, by) = match shown {
        Some(item) => (item.value(), item.id()),
        None => (Value::Null, rivals.iter().filter_map(|rival| rival.removed_by).max()),
    };
    let mut values = vec![ConflictValue { value, node: by.unwrap_or_default().node() }];
    for rival in rivals {
        list_rival(rival, &[], &mut values);
    }

    let has_difference = values.iter().zip(values.iter().skip(1)).any(|(one, next)| one.value != next.value);
    has_difference.then_some(values)
}

/// Lists a rival. Conflicts inside it have no pointer of their own, so their rivals follow, each inside the objects and
/// arrays that lead to it.
///
/// For example, if the rival is `{"a": 1, "b": 5}` and 2 has lost at its `a`, then `{"a": 2}` follows it.
fn list_rival(rival: &Rival<'_>, path: &[PathStep<'_>], values: &mut Vec<ConflictValue>) {
    let value = path.iter().rev().fold(rival.item.value(), |inner, step| match step {
        PathStep::Field(key) => Value::Object(Map::from_iter([((*key).to_owned(), inner)])),
        PathStep::Index(_) | PathStep::End => Value::Array(vec![inner]),
    });
    values.push(ConflictValue { value, node: rival.written_by.node() });

    rival.item.visit(&mut path.to_vec(), &mut |path, _, rivals| {
        for inner in rivals {
            // A rival that equals its winner shows nothing new, unless it has conflicts of its own.
            if inner.is_current() && (!inner.was_equal || inner.item.has_open_conflicts()) {
                list_rival(inner, path, values);
            }
        }
    });
}
