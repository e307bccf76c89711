//! Deduplicates identical concurrent edits on read.
//!
//! If two servers insert the same element, Automerge keeps both. Here, equal concurrent operations form a class,
//! represented by its lowest id. Reads use a temporary document with references rewritten; stored changes are
//! untouched.
//!
//! The operations of a class are duplicates, which this module calls copies. An `index` selects a change of the
//! [`Region`], and a `number` an operation of a change.
//!
//! This must stay exactly what [release 0.1.0](super) did, or stored documents would change their values.
//!
//! For example, A and B each append `"x"` to `[]`, and Automerge reads `["x", "x"]`. Then [`merge()`]:
//!
//! 1. orders the changes after their common ancestors, and finds both insertions in one class;
//! 2. applies those changes to those ancestors again without the insertion with the higher id, which gives `["x"]`;
//! 3. carries concurrent writes from the old place of each moved element to its new place.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use automerge::legacy::{ElementId, Key, ObjectId, Op, OpId, OpType};
use automerge::{ActorId, Automerge, Change, ChangeHash, ExpandedChange, ScalarValue};
use serde_json::{Map, Value};

use super::moved::{self, Move, MoveSearch, id_of};
use super::read;
use crate::documents::Conflict;

/// What release 0.1.0 reads after concurrent legacy changes.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct LegacyValue {
    pub(crate) value: Map<String, Value>,
    pub(crate) conflicts: Vec<Conflict>,
}

/// `doc` holds the changes up to `base` and the divergent ones. `originals` maps the hashes of the divergent changes to
/// those that all servers know. Returns `None` if there is nothing to deduplicate or carry.
pub(super) fn merge(
    doc: &Automerge,
    base: &[ChangeHash],
    originals: &BTreeMap<ChangeHash, [u8; 32]>,
) -> Option<LegacyValue> {
    let region = Region::new(doc, base, originals)?;
    let mut copies = CopyClasses::default();
    let mut finder = MoveSearch::new(doc);
    let mut moves = Vec::new();
    for (index, change) in region.changes.iter().enumerate() {
        let moved = finder.find_in(index, change, |other| region.has_seen(index, other));
        copies.add(index, change, &moved, &region);
        moves.extend(moved);
    }
    let has_copies = copies.classes.iter().any(|class| class.len() > 1);
    if !has_copies && moves.is_empty() {
        return None;
    }

    let mut merged = if has_copies {
        let mut merged = doc.fork_at(base).ok()?;
        let sequences = merged.get_changes_meta(&[]).into_iter().map(|change| (change.actor.into_owned(), change.seq));
        let sequences = sequences.collect();
        merged.apply_changes(copies.rewritten(&region, base, sequences)).ok()?;
        merged
    } else {
        doc.clone()
    };
    let carried = moved::carry(&mut merged, &moves, &finder.common(base, &moves), |id| copies.representative(id));
    if !has_copies && carried.is_none() {
        return None;
    }

    let value = read::document(&merged).ok()?;
    let mut conflicts = read::Conflicts::find(&merged);
    conflicts.extend(carried.unwrap_or_default());
    Some(LegacyValue { value, conflicts })
}

/// The changes after a common base, in a canonical causal order.
struct Region {
    changes: Vec<ExpandedChange>,
    /// Each change's ancestor bitset, including itself.
    seen: Vec<Vec<u64>>,
}

impl Region {
    fn new(doc: &Automerge, base: &[ChangeHash], originals: &BTreeMap<ChangeHash, [u8; 32]>) -> Option<Self> {
        let changes = doc.get_changes(base);
        let ordered = Self::canonical_order(&changes, originals)?;
        Some(Self {
            seen: Self::ancestor_bitsets(&ordered),
            changes: ordered.into_iter().map(Change::decode).collect(),
        })
    }

    /// Sorts changes in the same way on every server: by first counter, then depth, then original hash.
    fn canonical_order<'a>(
        changes: &'a [Change],
        originals: &BTreeMap<ChangeHash, [u8; 32]>,
    ) -> Option<Vec<&'a Change>> {
        let mut depths: BTreeMap<ChangeHash, usize> = BTreeMap::new();
        let mut keyed = Vec::with_capacity(changes.len());
        for change in changes {
            // Empty changes use no counter, so depth breaks ties.
            let depth = change.deps().iter().filter_map(|dep| depths.get(dep)).max().map_or(0, |depth| depth + 1);
            depths.insert(change.hash(), depth);
            let order = (change.start_op(), depth, originals.get(&change.hash())?);
            keyed.push((order, change));
        }

        keyed.sort_unstable_by_key(|(order, _)| *order);
        Some(keyed.into_iter().map(|(_, change)| change).collect())
    }

    fn ancestor_bitsets(changes: &[&Change]) -> Vec<Vec<u64>> {
        let indexes: BTreeMap<ChangeHash, usize> =
            changes.iter().enumerate().map(|(index, change)| (change.hash(), index)).collect();

        let mut seen: Vec<Vec<u64>> = Vec::with_capacity(changes.len());
        for (index, change) in changes.iter().enumerate() {
            let mut bits = vec![0_u64; index / 64 + 1];
            bits[index / 64] = 1 << (index % 64);
            for inherited in change.deps().iter().filter_map(|dep| seen.get(*indexes.get(dep)?)) {
                for (word, inherited_word) in bits.iter_mut().zip(inherited) {
                    *word |= inherited_word;
                }
            }
            seen.push(bits);
        }
        seen
    }

    fn has_seen(&self, change: usize, other: usize) -> bool {
        self.seen.get(change).and_then(|bits| bits.get(other / 64)).is_some_and(|bits| bits >> (other % 64) & 1 == 1)
    }
}

/// Names an operation so that copies have one name: by its class, or by its id if it has none.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum OpName {
    Class(usize),
    Base(OpId),
}

/// Where in its container an operation writes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum WritePlace {
    Field(String),
    /// `None` is the list head.
    Element(Option<OpName>),
    /// Any destination of this moved element.
    Moved(OpName),
}

/// The equality key of an operation.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct WriteKey {
    container: Option<OpName>,
    location: WritePlace,
    inserts: bool,
    /// Recursive hash of the value.
    content: [u8; 32],
    replaced: Vec<OpName>,
}

/// One operation of a class, with the index of its change.
#[derive(Clone, Debug)]
struct CopiedOp {
    id: OpId,
    change: usize,
}

/// Classes of equal operations.
#[derive(Debug, Default)]
struct CopyClasses {
    classes: Vec<Vec<CopiedOp>>,
    class_of: BTreeMap<OpId, usize>,
    /// The classes of each write. It has several if it was repeated by a change that had seen it.
    writes: BTreeMap<WriteKey, Vec<usize>>,
    /// Child classes of each container class.
    children: BTreeMap<usize, Vec<usize>>,
}

impl CopyClasses {
    /// Classifies a change's writes. Concurrent moves of one element are equal even if their destinations differ.
    fn add(&mut self, index: usize, change: &ExpandedChange, moved: &[Move], region: &Region) {
        let contents = ChangeContents::new(change);
        let moved_from: BTreeMap<&OpId, &OpId> = moved.iter().map(|moved| (&moved.to, &moved.from)).collect();

        for (number, op) in change.operations.iter().enumerate() {
            let id = id_of(change, number);
            if self.class_of.contains_key(&id) || matches!(op.action, OpType::Delete | OpType::Increment(_)) {
                continue;
            }
            let copy = CopiedOp { id, change: index };

            // The contents of a new container join a class only together with that container.
            let content =
                if contents.is_in_new_container(op) { None } else { contents.hashes.get(number).copied().flatten() };
            let Some(content) = content else {
                self.new_class(copy, op);
                continue;
            };

            let write = self.write_key(op, content);
            let moved = moved_from
                .get(&copy.id)
                .map(|from| WriteKey { location: WritePlace::Moved(self.name(from)), ..write.clone() });
            let class = self
                .concurrent_class(&write, index, region)
                .or_else(|| self.concurrent_class(moved.as_ref()?, index, region));
            match class {
                Some(class) => self.join_class(class, index, change, number, &contents),
                None => {
                    let class = self.new_class(copy, op);
                    for write in moved.into_iter().chain([write]) {
                        self.writes.entry(write).or_default().push(class);
                    }
                }
            }
        }
    }

    /// The first class of equal writes of which the change at `index` has seen none.
    fn concurrent_class(&self, write: &WriteKey, index: usize, region: &Region) -> Option<usize> {
        let mut classes = self.writes.get(write)?.iter().copied();
        classes.find(|class| !self.classes[*class].iter().any(|copy| region.has_seen(index, copy.change)))
    }

    fn new_class(&mut self, copy: CopiedOp, op: &Op) -> usize {
        let class = self.classes.len();
        if let ObjectId::Id(container) = &op.obj
            && let Some(container) = self.class_of.get(container)
        {
            self.children.entry(*container).or_default().push(class);
        }

        self.class_of.insert(copy.id.clone(), class);
        self.classes.push(vec![copy]);
        class
    }

    /// Adds an operation to a class, and its children to the child classes.
    fn join_class(
        &mut self,
        class: usize,
        index: usize,
        change: &ExpandedChange,
        number: usize,
        contents: &ChangeContents,
    ) {
        let mut joins = vec![(class, number)];
        while let Some((class, number)) = joins.pop() {
            let id = id_of(change, number);
            self.class_of.insert(id.clone(), class);
            if let Some(copies) = self.classes.get_mut(class) {
                copies.push(CopiedOp { id, change: index });
            }

            let classes = self.children.get(&class).map(Vec::as_slice).unwrap_or_default();
            let numbers = contents.children.get(&number).map(Vec::as_slice).unwrap_or_default();
            joins.extend(classes.iter().copied().zip(numbers.iter().copied()));
        }
    }

    fn write_key(&self, op: &Op, content: [u8; 32]) -> WriteKey {
        let location = match &op.key {
            Key::Map(key) => WritePlace::Field(key.to_string()),
            Key::Seq(ElementId::Head) => WritePlace::Element(None),
            Key::Seq(ElementId::Id(id)) => WritePlace::Element(Some(self.name(id))),
        };
        let container = match &op.obj {
            ObjectId::Root => None,
            ObjectId::Id(id) => Some(self.name(id)),
        };

        let mut replaced: Vec<OpName> = op.pred.iter().map(|id| self.name(id)).collect();
        replaced.sort_unstable();
        replaced.dedup();
        WriteKey { container, location, inserts: op.insert, content, replaced }
    }

    fn name(&self, id: &OpId) -> OpName {
        self.class_of.get(id).map_or_else(|| OpName::Base(id.clone()), |class| OpName::Class(*class))
    }

    /// The lowest id in the class, which precedes all references to it.
    fn representative(&self, id: &OpId) -> OpId {
        let copies = self.class_of.get(id).and_then(|class| self.classes.get(*class));
        copies.and_then(|copies| copies.iter().map(|copy| &copy.id).min()).unwrap_or(id).clone()
    }

    /// The region's changes with only one operation of each class. The ids within a change must be consecutive, so each
    /// dropped operation splits its change.
    fn rewritten(&self, region: &Region, base: &[ChangeHash], sequences: BTreeMap<ActorId, u64>) -> Vec<Change> {
        let mut removed = BTreeMap::new();
        let mut parts: Vec<Part> = Vec::new();
        for (index, change) in region.changes.iter().enumerate() {
            let duplicates = DeletedDuplicates::new(self, region, index, change, &mut removed);
            let mut continues_part = false;
            for (number, op) in change.operations.iter().enumerate() {
                let id = id_of(change, number);
                let op = if self.representative(&id) == id { self.renamed(op, &duplicates) } else { None };
                let Some(op) = op else {
                    continues_part = false;
                    continue;
                };

                if continues_part && let Some(part) = parts.last_mut() {
                    part.operations.push(op);
                } else {
                    parts.push(Part { first: id, time: change.time, operations: vec![op] });
                }
                continues_part = true;
            }
        }

        parts.sort_unstable_by(|a, b| a.first.cmp(&b.first));
        chained(parts, base.to_vec(), sequences)
    }

    /// Redirects references to representatives. Drops deletes that only remove duplicates.
    fn renamed(&self, op: &Op, duplicates: &DeletedDuplicates) -> Option<Op> {
        let is_delete = matches!(op.action, OpType::Delete);
        let replaced = op.pred.iter().filter(|id| !is_delete || !duplicates.ids.contains(id));
        let mut replaced: Vec<OpId> = replaced.map(|id| self.representative(id)).collect();
        if is_delete && replaced.is_empty() {
            return None;
        }
        replaced.sort_unstable();
        replaced.dedup();

        Some(Op {
            action: op.action.clone(),
            obj: match &op.obj {
                ObjectId::Root => ObjectId::Root,
                ObjectId::Id(id) => ObjectId::Id(self.representative(id)),
            },
            key: match &op.key {
                Key::Seq(ElementId::Id(id)) => Key::Seq(ElementId::Id(self.representative(id))),
                Key::Seq(ElementId::Head) | Key::Map(_) => op.key.clone(),
            },
            pred: replaced.into(),
            insert: op.insert,
        })
    }
}

/// The copies that a change has deleted while it kept another of their class. Such a delete must not reach the
/// representative, which stands for the kept copy too.
struct DeletedDuplicates {
    ids: BTreeSet<OpId>,
}

impl DeletedDuplicates {
    /// `removed` maps each copy to the changes that deleted it.
    fn new(
        copies: &CopyClasses,
        region: &Region,
        index: usize,
        change: &ExpandedChange,
        removed: &mut BTreeMap<OpId, Vec<usize>>,
    ) -> Self {
        let deletes = change.operations.iter().filter(|op| matches!(op.action, OpType::Delete));
        let deleted: Vec<&OpId> = deletes.flat_map(|op| op.pred.iter()).collect();
        for id in &deleted {
            removed.entry((*id).clone()).or_default().push(index);
        }

        let is_removed = |copy: &CopiedOp| {
            let by = removed.get(&copy.id).map(Vec::as_slice).unwrap_or_default();
            by.iter().any(|by| region.has_seen(index, *by))
        };
        let mut ids = BTreeSet::new();
        for id in deleted {
            let Some(class) = copies.class_of.get(id) else { continue };
            let mut known = copies.classes[*class].iter().filter(|copy| region.has_seen(index, copy.change));
            if known.any(|copy| !is_removed(copy)) {
                ids.insert(id.clone());
            }
        }
        Self { ids }
    }
}

/// What the operations of one change write, by their number.
struct ChangeContents {
    /// Recursive value hashes; `None` is never deduplicated.
    hashes: Vec<Option<[u8; 32]>>,
    /// Child operations of each new object.
    children: BTreeMap<usize, Vec<usize>>,
    first: OpId,
}

impl ChangeContents {
    fn new(change: &ExpandedChange) -> Self {
        let first = id_of(change, 0);
        let mut contents = Self { hashes: vec![None; change.operations.len()], children: BTreeMap::new(), first };
        for (number, op) in change.operations.iter().enumerate() {
            if let ObjectId::Id(container) = &op.obj
                && let Some(container) = contents.number(container)
            {
                contents.children.entry(container).or_default().push(number);
            }
        }

        for (number, op) in change.operations.iter().enumerate().rev() {
            let hash = contents.hash(change, number, op);
            contents.hashes[number] = hash;
        }
        contents
    }

    /// The number of an operation, if it belongs to this change.
    fn number(&self, id: &OpId) -> Option<usize> {
        let number = usize::try_from(id.0.checked_sub(self.first.0)?).ok()?;
        (id.1 == self.first.1 && number < self.hashes.len()).then_some(number)
    }

    /// Whether the same change created the operation's container.
    fn is_in_new_container(&self, op: &Op) -> bool {
        matches!(&op.obj, ObjectId::Id(container) if self.number(container).is_some())
    }

    fn hash(&self, change: &ExpandedChange, number: usize, op: &Op) -> Option<[u8; 32]> {
        let mut hasher = blake3::Hasher::new();
        match &op.action {
            // Concurrent counters have separate sums.
            OpType::Put(ScalarValue::Counter(_)) => return None,
            OpType::Put(value) => hasher.update(format!("{value:?}").as_bytes()),
            OpType::Make(kind) => hasher.update(format!("{kind:?}").as_bytes()),
            OpType::Delete | OpType::Increment(_) | OpType::MarkBegin(_) | OpType::MarkEnd(_) => return None,
        };

        for child in self.children.get(&number).into_iter().flatten() {
            // Children come later, so they are already hashed.
            hasher.update(&self.hashes.get(*child).copied().flatten()?);
            if let Some(Key::Map(key)) = change.operations.get(*child).map(|op| &op.key) {
                hasher.update(&(key.len() as u64).to_le_bytes()).update(key.as_bytes());
            }
        }
        Some(*hasher.finalize().as_bytes())
    }
}

/// Consecutive operations of one author.
struct Part {
    first: OpId,
    time: i64,
    operations: Vec<Op>,
}

/// Builds a chain of changes on `deps`. `sequences` holds each author's last sequence number.
fn chained(parts: Vec<Part>, mut deps: Vec<ChangeHash>, mut sequences: BTreeMap<ActorId, u64>) -> Vec<Change> {
    let mut changes = Vec::new();
    for Part { first: OpId(counter, actor_id), time, operations } in parts {
        let seq = sequences.entry(actor_id.clone()).or_default();
        *seq += 1;
        let Some(start_op) = NonZeroU64::new(counter) else { continue };

        let change = Change::from(ExpandedChange {
            operations,
            actor_id,
            hash: None,
            seq: *seq,
            start_op,
            time,
            message: None,
            deps: std::mem::take(&mut deps),
            extra_bytes: Vec::new(),
            author: None,
        });
        deps.push(change.hash());
        changes.push(change);
    }
    changes
}
