//! Deduplicates identical concurrent edits on read.
//!
//! If two servers insert the same element, Automerge keeps both. Here, equal concurrent operations form a class,
//! represented by its lowest id. Reads use a temporary document with references rewritten; stored changes are
//! untouched.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use automerge::legacy::{ElementId, Key, ObjectId, Op, OpId, OpType};
use automerge::{ActorId, Automerge, Change, ChangeHash, ExpandedChange, ScalarValue};

use super::moved::{self, Move, Moves};
use super::{Joined, read};

/// `doc` holds the changes up to `base` and the divergent ones. `originals` maps the hashes of the divergent changes to
/// those that all servers know. Returns `None` if there is nothing to deduplicate or carry.
pub(super) fn join(doc: &Automerge, base: &[ChangeHash], originals: &BTreeMap<ChangeHash, [u8; 32]>) -> Option<Joined> {
    let region = Region::of(doc, base, originals)?;
    let mut copies = Copies::default();
    let mut finder = Moves::new(doc);
    let mut moves = Vec::new();
    for (index, change) in region.changes.iter().enumerate() {
        let moved = finder.of(index, change, |other| region.has_seen(index, other));
        copies.add(index, change, &moved, &region);
        moves.extend(moved);
    }
    let has_copies = copies.classes.iter().any(|class| class.len() > 1);
    if !has_copies && moves.is_empty() {
        return None;
    }
    let mut joined = if has_copies {
        let mut joined = doc.fork_at(base).ok()?;
        let sequences = joined.get_changes_meta(&[]).into_iter().map(|change| (change.actor.into_owned(), change.seq));
        let sequences = sequences.collect();
        joined.apply_changes(copies.rewritten(&region, base, sequences)).ok()?;
        joined
    } else {
        doc.clone()
    };
    let carried = moved::carry(&mut joined, &moves, &finder.common(base, &moves), |id| copies.representative(id));
    if !has_copies && carried.is_none() {
        return None;
    }
    let value = read::document(&joined).ok()?;
    let mut conflicts = read::Conflicts::of(&joined);
    conflicts.extend(carried.unwrap_or_default());
    Some(Joined { value, conflicts })
}

/// The changes after a common base, in a canonical causal order.
struct Region {
    changes: Vec<ExpandedChange>,
    /// Each change's ancestor bitset, including itself.
    seen: Vec<Vec<u64>>,
}

impl Region {
    fn of(doc: &Automerge, base: &[ChangeHash], originals: &BTreeMap<ChangeHash, [u8; 32]>) -> Option<Self> {
        let changes = doc.get_changes(base);
        // Empty changes use no counter, so depth breaks ties.
        let mut levels: BTreeMap<ChangeHash, usize> = BTreeMap::new();
        for change in &changes {
            let level = change.deps().iter().filter_map(|dep| levels.get(dep)).max().map_or(0, |level| level + 1);
            levels.insert(change.hash(), level);
        }
        let mut changes: Vec<_> = changes
            .iter()
            .map(|change| {
                Some(((change.start_op(), levels.get(&change.hash()), originals.get(&change.hash())?), change))
            })
            .collect::<Option<_>>()?;
        changes.sort_unstable_by_key(|(order, _)| *order);
        let places: BTreeMap<ChangeHash, usize> =
            changes.iter().enumerate().map(|(index, (_, change))| (change.hash(), index)).collect();
        let mut seen: Vec<Vec<u64>> = Vec::with_capacity(changes.len());
        for (index, (_, change)) in changes.iter().enumerate() {
            let mut bits = vec![0_u64; index / 64 + 1];
            for dep in change.deps().iter().filter_map(|dep| seen.get(*places.get(dep)?)) {
                bits.iter_mut().zip(dep).for_each(|(bits, dep)| *bits |= dep);
            }
            if let Some(last) = bits.last_mut() {
                *last |= 1 << (index % 64);
            }
            seen.push(bits);
        }
        Some(Self { changes: changes.into_iter().map(|(_, change)| change.decode()).collect(), seen })
    }

    fn has_seen(&self, change: usize, other: usize) -> bool {
        self.seen.get(change).and_then(|bits| bits.get(other / 64)).is_some_and(|bits| bits >> (other % 64) & 1 == 1)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Name {
    Class(usize),
    Base(OpId),
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Place {
    Field(String),
    /// `None` is the list head.
    Element(Option<Name>),
    /// Any destination of this moved element.
    Moved(Name),
}

/// The equality key of an operation.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Write {
    container: Option<Name>,
    place: Place,
    inserts: bool,
    /// Recursive hash of the value.
    content: [u8; 32],
    replaced: Vec<Name>,
}

#[derive(Clone, Debug)]
struct Copy {
    id: OpId,
    change: usize,
}

/// Classes of equal operations.
#[derive(Debug, Default)]
struct Copies {
    classes: Vec<Vec<Copy>>,
    class_of: BTreeMap<OpId, usize>,
    writes: BTreeMap<Write, Vec<usize>>,
    /// Child classes of each container class.
    within: BTreeMap<usize, Vec<usize>>,
}

impl Copies {
    /// Classifies a change's writes. Concurrent moves of one element are equal even if their destinations differ.
    fn add(&mut self, index: usize, change: &ExpandedChange, moved: &[Move], region: &Region) {
        let contents = Contents::of(change);
        let from: BTreeMap<&OpId, &OpId> = moved.iter().map(|moved| (&moved.to, &moved.from)).collect();
        for (number, op) in change.operations.iter().enumerate() {
            let id = id_of(change, number);
            if self.class_of.contains_key(&id) || matches!(op.action, OpType::Delete | OpType::Increment(_)) {
                continue;
            }
            let copy = Copy { id, change: index };
            let content = contents.hashes.get(number).copied().flatten().filter(|_| !contents.is_within(op));
            let Some(content) = content else {
                self.new_class(copy, op);
                continue;
            };
            let write = self.write(op, content);
            let moved = from.get(&copy.id).map(|from| Write { place: Place::Moved(self.name(from)), ..write.clone() });
            let is_free = |class: &&usize| {
                let copies = self.classes.get(**class).map(Vec::as_slice).unwrap_or_default();
                !copies.iter().any(|copy| region.has_seen(index, copy.change))
            };
            let find = |write: &Write| self.writes.get(write).and_then(|classes| classes.iter().find(is_free)).copied();
            match find(&write).or_else(|| moved.as_ref().and_then(find)) {
                Some(class) => self.join(class, index, change, number, &contents),
                None => {
                    let class = self.new_class(copy, op);
                    for write in moved.into_iter().chain([write]) {
                        self.writes.entry(write).or_default().push(class);
                    }
                }
            }
        }
    }

    fn new_class(&mut self, copy: Copy, op: &Op) -> usize {
        let class = self.classes.len();
        if let ObjectId::Id(container) = &op.obj
            && let Some(container) = self.class_of.get(container)
        {
            self.within.entry(*container).or_default().push(class);
        }
        self.class_of.insert(copy.id.clone(), class);
        self.classes.push(vec![copy]);
        class
    }

    /// Adds an operation to a class, and its children to the child classes.
    fn join(&mut self, class: usize, index: usize, change: &ExpandedChange, number: usize, contents: &Contents) {
        let mut joins = vec![(class, number)];
        while let Some((class, number)) = joins.pop() {
            let id = id_of(change, number);
            self.class_of.insert(id.clone(), class);
            if let Some(copies) = self.classes.get_mut(class) {
                copies.push(Copy { id, change: index });
            }
            let classes = self.within.get(&class).map(Vec::as_slice).unwrap_or_default();
            let numbers = contents.within.get(&number).map(Vec::as_slice).unwrap_or_default();
            joins.extend(classes.iter().copied().zip(numbers.iter().copied()));
        }
    }

    fn write(&self, op: &Op, content: [u8; 32]) -> Write {
        let place = match &op.key {
            Key::Map(key) => Place::Field(key.to_string()),
            Key::Seq(ElementId::Head) => Place::Element(None),
            Key::Seq(ElementId::Id(id)) => Place::Element(Some(self.name(id))),
        };
        let container = match &op.obj {
            ObjectId::Root => None,
            ObjectId::Id(id) => Some(self.name(id)),
        };
        let mut replaced: Vec<Name> = op.pred.iter().map(|id| self.name(id)).collect();
        replaced.sort_unstable();
        replaced.dedup();
        Write { container, place, inserts: op.insert, content, replaced }
    }

    fn name(&self, id: &OpId) -> Name {
        self.class_of.get(id).map_or_else(|| Name::Base(id.clone()), |class| Name::Class(*class))
    }

    /// The lowest id in the class, which precedes all references to it.
    fn representative(&self, id: &OpId) -> OpId {
        let copies = self.class_of.get(id).and_then(|class| self.classes.get(*class));
        copies.and_then(|copies| copies.iter().map(|copy| &copy.id).min()).unwrap_or(id).clone()
    }

    fn rewritten(&self, region: &Region, base: &[ChangeHash], sequences: BTreeMap<ActorId, u64>) -> Vec<Change> {
        let mut removed = BTreeMap::new();
        let mut parts: Vec<Part> = Vec::new();
        for (index, change) in region.changes.iter().enumerate() {
            let removes = Removal::of(self, region, index, change, &mut removed);
            let mut follows = false;
            for (number, op) in change.operations.iter().enumerate() {
                let id = id_of(change, number);
                let op = if self.representative(&id) == id { self.renamed(op, &removes) } else { None };
                if op.is_some() && !follows {
                    parts.push((id, change.time, Vec::new()));
                }
                follows = op.is_some();
                if let Some((_, _, ops)) = parts.last_mut() {
                    ops.extend(op);
                }
            }
        }
        parts.sort_unstable_by(|(a, ..), (b, ..)| a.cmp(b));
        chained(parts, base.to_vec(), sequences)
    }

    /// Redirects references to representatives. Drops deletes that only remove duplicates.
    fn renamed(&self, op: &Op, removes: &Removal) -> Option<Op> {
        let is_delete = matches!(op.action, OpType::Delete);
        let replaced = op.pred.iter().filter(|id| !is_delete || !removes.only_copies.contains(id));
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

/// Duplicates that a change deleted while keeping another copy.
struct Removal {
    only_copies: BTreeSet<OpId>,
}

impl Removal {
    /// `removed` maps each copy to the changes that deleted it.
    fn of(
        copies: &Copies,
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
        let is_removed = |copy: &Copy| {
            let by = removed.get(&copy.id).map(Vec::as_slice).unwrap_or_default();
            by.iter().any(|by| region.has_seen(index, *by))
        };
        let stays = |id: &&&OpId| {
            let class = copies.class_of.get(**id).and_then(|class| copies.classes.get(*class));
            let mut known = class.into_iter().flatten().filter(|copy| region.has_seen(index, copy.change));
            known.any(|copy| !is_removed(copy))
        };
        Self { only_copies: deleted.iter().filter(stays).map(|id| (*id).clone()).collect() }
    }
}

struct Contents {
    /// Recursive value hashes; `None` is never deduplicated.
    hashes: Vec<Option<[u8; 32]>>,
    /// Child operations of each new object.
    within: BTreeMap<usize, Vec<usize>>,
    first: OpId,
}

impl Contents {
    fn of(change: &ExpandedChange) -> Self {
        let first = id_of(change, 0);
        let mut contents = Self { hashes: vec![None; change.operations.len()], within: BTreeMap::new(), first };
        for (number, op) in change.operations.iter().enumerate() {
            if let ObjectId::Id(container) = &op.obj
                && let Some(container) = contents.number(container)
            {
                contents.within.entry(container).or_default().push(number);
            }
        }
        for (number, op) in change.operations.iter().enumerate().rev() {
            let hash = contents.hash(change, number, op);
            if let Some(place) = contents.hashes.get_mut(number) {
                *place = hash;
            }
        }
        contents
    }

    fn number(&self, id: &OpId) -> Option<usize> {
        let number = usize::try_from(id.0.checked_sub(self.first.0)?).ok()?;
        (id.1 == self.first.1 && number < self.hashes.len()).then_some(number)
    }

    /// Whether the same change created the operation's container.
    fn is_within(&self, op: &Op) -> bool {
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
        for within in self.within.get(&number).into_iter().flatten() {
            // Children come later, so they are already hashed.
            hasher.update(&self.hashes.get(*within).copied().flatten()?);
            if let Some(Key::Map(key)) = change.operations.get(*within).map(|op| &op.key) {
                hasher.update(&(key.len() as u64).to_le_bytes()).update(key.as_bytes());
            }
        }
        Some(*hasher.finalize().as_bytes())
    }
}

pub(super) fn id_of(change: &ExpandedChange, number: usize) -> OpId {
    OpId(change.start_op.get() + number as u64, change.actor_id.clone())
}

/// First id, time and consecutive operations of one author.
type Part = (OpId, i64, Vec<Op>);

/// Builds a chain of changes on `deps`. `sequences` holds each author's last sequence number.
fn chained(parts: Vec<Part>, mut deps: Vec<ChangeHash>, mut sequences: BTreeMap<ActorId, u64>) -> Vec<Change> {
    let changes = parts.into_iter().filter_map(|(first, time, operations)| {
        let seq = sequences.entry(first.1.clone()).or_default();
        *seq += 1;
        let change = Change::from(ExpandedChange {
            operations,
            actor_id: first.1,
            hash: None,
            seq: *seq,
            start_op: NonZeroU64::new(first.0)?,
            time,
            message: None,
            deps: std::mem::take(&mut deps),
            extra_bytes: Vec::new(),
            author: None,
        });
        deps.push(change.hash());
        Some(change)
    });
    changes.collect()
}
