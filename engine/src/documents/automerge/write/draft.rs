//! Collects writes to the merged tree as the operations and the note of one change.
//!
//! A client's edit starts from a view. A replay, or the correction of one, cannot: it also sets a field without
//! overwriting the value that is there, and writes into values that have lost. So it names its targets in the merged
//! tree directly.
//!
//! If the plain tree has the same target, the operation goes there. Otherwise it goes into the scratch field, and a
//! role in the note gives its meaning. The ordinary writer then brings the plain tree [up to
//! date](Drafted::plain_update), once for many such changes.
//!
//! A drafted change has seen every change that its server holds, so none of those can strand its writes. To leave the
//! conflict that a merge would have had, it writes a value with the role `Loses`. Such a value never shows, and is only
//! a rival.

use std::collections::BTreeSet;
use std::ops::Range;

use serde_json::Value;

use super::writer;
use super::written::{ANY_AUTHOR, Written};
use crate::documents::automerge::format::{
    Atom, Author, CORRECTION, Digest, Id, Literal, Op, OpAction, OpKey, OpRole, Receipt, Target, links,
};
use crate::documents::automerge::state::DocumentState;
use crate::documents::automerge::trees::{Serial, Serials, narrow};
use crate::documents::lineage::{DERIVED_KEY, KeyHash, ReplayRecord};

/// A change under construction. A `Serial` names a value of its `state`.
pub(crate) struct Draft<'a> {
    state: &'a DocumentState,
    drafted: Drafted,
    overwritten: BTreeSet<Serial>,
    /// The plain values that an operation has replaced.
    replaced: BTreeSet<Serial>,
    /// The operations in the scratch field, which have no position in the plain tree.
    in_scratch: BTreeSet<Id>,
}

/// The operations of a change, before its author is chosen.
#[derive(Clone, Debug)]
pub(crate) struct Drafted {
    written: Written,
    life: Option<NewLife>,
    has_insertions: bool,
    /// The late change to [link](links) to.
    original: Option<(Author, u64)>,
    /// The counters of the moves that only correct the place of an element.
    corrected_moves: Option<Range<u32>>,
    receipt: Option<Receipt>,
    record: ReplayRecord,
}

/// Where the replay of a creation puts its fields.
#[derive(Clone, Copy, Debug)]
enum NewLife {
    First,
    Recreated,
    /// It unites with a concurrent creation, which has this top-level map.
    Joined(Id),
}

impl<'a> Draft<'a> {
    pub(crate) fn new(state: &'a DocumentState) -> Self {
        Self {
            state,
            drafted: Drafted::new(Written::new(first_id(state))),
            overwritten: BTreeSet::new(),
            replaced: BTreeSet::new(),
            in_scratch: BTreeSet::new(),
        }
    }

    /// Call before writing into the value's field or element.
    pub(crate) fn overwrite(&mut self, value: Serial) {
        self.overwritten.insert(value);
    }

    pub(crate) fn finish(mut self) -> Drafted {
        let plain = self.state.trees.plain();
        for value in self.overwritten.clone() {
            for host in self.take_replaced(&self.target_of(value)) {
                self.drafted.written.push(plain.target(host), OpAction::Delete, vec![plain.id(host)]);
            }
        }

        let overwritten = self.overwritten.iter().map(|value| plain.id(*value)).collect();
        Drafted { written: self.drafted.written.finish(overwritten), ..self.drafted }
    }

    pub(crate) fn overwrites(&self, value: Serial) -> bool {
        self.overwritten.contains(&value)
    }

    /// Makes the change create the document again.
    pub(crate) fn begin_life(&mut self) {
        self.drafted.life = Some(if self.state.roots.lives.is_empty() { NewLife::First } else { NewLife::Recreated });
    }

    /// Makes the change a creation that unites with the existing document.
    pub(crate) fn join_life(&mut self) {
        self.drafted.life = self.state.roots.lives.last().map(|life| NewLife::Joined(life.root));
    }

    pub(crate) fn put(&mut self, target: Target, atom: Atom) -> Id {
        if !self.is_in_plain(&target) {
            return self.push_scratch(atom, OpRole::Put(target));
        }

        let id = self.drafted.written.next();
        let preds = self.take_replaced(&target);
        self.drafted.written.push(target, OpAction::Set(atom), self.state.trees.pool.ids(&preds));
        id
    }

    /// Writes a value that never shows, and is only a rival.
    pub(crate) fn put_rival(&mut self, target: Target, atom: Atom) -> Id {
        let id = self.push_scratch(atom, OpRole::Put(target));
        self.drafted.written.role(id, OpRole::Loses);
        id
    }

    /// Like [`Draft::put_rival`], with all contents.
    pub(crate) fn put_rival_value(&mut self, target: Target, value: &Value) -> Id {
        let id = self.put_rival(target, Literal::from_json(value).atom());
        self.drafted.written.fill(id, value);
        id
    }

    /// Writes values that read as one again as a rival, so that they remain a conflict after this change has removed
    /// them. `has_unseen_write` tells whether a value inside them is or holds a write that the removal has not seen.
    pub(crate) fn keep_as_rival(&mut self, group: &[Serial], has_unseen_write: &mut dyn FnMut(Serial) -> bool) {
        let Some(first) = group.first() else { return };
        for value in self.state.view_reader().as_conflict_of_removal(group, has_unseen_write) {
            self.put_rival_value(self.target_of(*first), &value);
        }
    }

    pub(crate) fn identify(&mut self, insertion: Id, identity: Digest) {
        self.drafted.has_insertions = true;
        self.drafted.written.role(insertion, OpRole::Identity(identity));
    }

    /// Gives an insertion the identity that a PUT derives from its left neighbour, which takes no bytes.
    pub(crate) fn identify_by_neighbour(&mut self, insertion: Id) {
        self.drafted.written.role(insertion, OpRole::Follows(0));
    }

    /// Returns the id of the new position, which replaces the element's `markers`.
    pub(crate) fn move_element(&mut self, insertions: &[Serial], markers: &[Serial], to: Target) -> Id {
        let [insertions, supersedes] = [insertions, markers].map(|serials| self.state.trees.pool.ids(serials));
        let id = self.push_scratch(Atom::Null, OpRole::Copy(Vec::new()));
        self.drafted.written.role(id, OpRole::Move { insertions, supersedes, to });
        id
    }

    /// Like [`Draft::move_element`], for a move that no client has meant. Such moves must follow each other.
    pub(crate) fn correct_place(&mut self, insertions: &[Serial], markers: &[Serial], to: Target) {
        let counter = self.move_element(insertions, markers, to).counter;
        self.drafted.corrected_moves.get_or_insert(counter..counter).end = counter + 1;
    }

    pub(crate) fn increment(&mut self, counter: Serial, by: i64) {
        let plain = self.state.trees.plain();
        let copies = &self.state.trees.copies;
        let role = OpRole::Increment { counter: plain.id(counter), by };
        let host =
            self.hosts(&self.target_of(counter)).into_iter().find(|host| copies.origins(host).contains(&counter));
        let Some((host, total)) = host.and_then(|host| Some((host, plain.total(host)?))) else {
            self.push_scratch(Atom::Null, role);
            return;
        };

        // Automerge adds only to a counter, so a plain integer becomes one.
        let written = &mut self.drafted.written;
        let id = written.next();
        if plain.is_counter(host) {
            written.push(plain.target(host), OpAction::Increment(by), vec![plain.id(host)]);
        } else {
            written.push(
                plain.target(host),
                OpAction::Set(Atom::Counter(total.wrapping_add(by))),
                vec![plain.id(host)],
            );
            written.role(id, OpRole::Copy(plain.pool.ids(copies.origins(&host))));
        }
        written.role(id, role);
    }

    fn push_scratch(&mut self, atom: Atom, role: OpRole) -> Id {
        let id = self.drafted.written.next();
        self.drafted.written.push_scratch(OpAction::Set(atom));
        self.drafted.written.role(id, role);
        self.in_scratch.insert(id);
        id
    }

    /// The field or element of a merged value, as an operation names it.
    fn target_of(&self, value: Serial) -> Target {
        let merged = self.state.trees.merged();
        let target = merged.target(value);
        if merged.is_value(merged.container(value)) { target } else { Target { container: Id::ROOT, ..target } }
    }

    /// The plain values at a target that stand for overwritten ones. Each is returned once.
    fn take_replaced(&mut self, target: &Target) -> Serials {
        let mut hosts = self.hosts(target);
        let copies = &self.state.trees.copies;
        hosts.retain(|host| self.overwritten.contains(&copies.origin(*host)) && self.replaced.insert(*host));
        hosts
    }

    /// The live plain values at a target.
    fn hosts(&self, target: &Target) -> Serials {
        let plain = self.state.trees.plain();
        let slot = self.plain_container(target.container).and_then(|container| match &target.key {
            OpKey::Field(name) => plain.field(container, name),
            OpKey::Element(position) => self.plain_position(target.container, *position),
            OpKey::After(_) => None,
        });
        plain.live_descending(slot.as_slice())
    }

    fn is_in_plain(&self, target: &Target) -> bool {
        let has_position = match target.key {
            OpKey::Element(id) | OpKey::After(Some(id)) if id.author == ANY_AUTHOR => !self.in_scratch.contains(&id),
            OpKey::Element(id) | OpKey::After(Some(id)) => self.plain_position(target.container, id).is_some(),
            OpKey::Field(_) | OpKey::After(None) => true,
        };
        has_position && (target.container.author == ANY_AUTHOR || self.plain_container(target.container).is_some())
    }

    /// A container of the plain tree, unless it is removed there. A snapshot may then have dropped it.
    fn plain_container(&self, id: Id) -> Option<Serial> {
        if id == Id::ROOT {
            return Some(Serial::ROOT);
        }
        let plain = self.state.trees.plain();
        plain.find(id).filter(|found| plain.ancestors(*found).chain([*found]).all(|value| plain.is_live(value)))
    }

    fn plain_position(&self, list: Id, id: Id) -> Option<Serial> {
        let plain = self.state.trees.plain();
        let position = plain.position_of(plain.pool.serial(id)?)?;
        (plain.id(plain.container(position)) == list && plain.has_live_value(position)).then_some(position)
    }
}

impl Drafted {
    fn new(written: Written) -> Self {
        Self {
            written,
            life: None,
            has_insertions: false,
            original: None,
            corrected_moves: None,
            receipt: None,
            record: ReplayRecord::default(),
        }
    }

    /// Marks a change that holds no write of a client, and so must not undo a concurrent delete.
    pub(crate) fn into_correction(mut self) -> Self {
        self.record.keys.push((KeyHash::default(), CORRECTION));
        self
    }

    /// The operations by this author, followed by those that carry the note.
    pub(crate) fn ops(&self, author: Author) -> Vec<Op> {
        let written = self.written.by(author);
        let note = written.next();
        let count = narrow(written.len());
        let root = self.life.map(|life| match life {
            NewLife::First => Id { counter: 0, author },
            NewLife::Recreated => note,
            NewLife::Joined(root) => root,
        });

        let mut record = self.record.clone();
        if let Some(name) = self.original {
            // The range includes the note, so that it is never empty.
            let operations = links::keys(name, Id { counter: note.counter - count, author }, count + 1);
            let life = root.into_iter().flat_map(|root| links::keys(name, root, 1));
            record.keys.extend(operations.chain(life).map(|key| (key, DERIVED_KEY)));
        }
        if let Some(Range { start, end }) = self.corrected_moves {
            let keys = links::keys(links::CORRECTED_MOVES, Id { counter: start, author }, end - start);
            record.keys.extend(keys.map(|key| (key, DERIVED_KEY)));
        }

        let recreates = matches!(self.life, Some(NewLife::First | NewLife::Recreated));
        written.with_note(recreates, self.receipt, Some(&record))
    }

    /// The change that makes the plain tree read like the merged one.
    pub(crate) fn plain_update(state: &DocumentState, record: ReplayRecord) -> Self {
        let updates_plain = true;
        let written = writer::document(state, state.view(), &[], first_id(state), updates_plain);
        Self { record, ..Self::new(written) }.into_correction()
    }

    /// A silent change that only stores a receipt.
    pub(crate) fn key_record(state: &DocumentState, receipt: Receipt) -> Self {
        Self { receipt: Some(receipt), ..Self::new(Written::new(first_id(state))) }
    }

    /// A silent change that only [carries](Drafted::carry) a text.
    pub(crate) fn carrier(state: &DocumentState, text: &str) -> Self {
        let mut carrier = Self::new(Written::new(first_id(state)));
        carrier.carry(text);
        carrier.into_correction()
    }

    pub(crate) const fn set_receipt(&mut self, receipt: Receipt) {
        self.receipt = Some(receipt);
    }

    /// What the note will record of the late changes that this one replays.
    pub(crate) const fn replay_record_mut(&mut self) -> &mut ReplayRecord {
        &mut self.record
    }

    /// [Links](links) the operations to the late change with this actor and sequence number.
    pub(crate) const fn link_to(&mut self, original: (Author, u64)) {
        self.original = Some(original);
    }

    /// Stores a text in the change, where neither tree shows it.
    pub(crate) fn carry(&mut self, text: &str) {
        let carrier = self.written.next();
        self.written.push_scratch(OpAction::Set(Atom::Text(text.into())));
        self.written.role(carrier, OpRole::Copy(Vec::new()));
    }

    /// Whether it inserts an element with a stated identity.
    pub(crate) const fn has_insertions(&self) -> bool {
        self.has_insertions
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.written.len() == 0
    }

    /// Only for a planted bug.
    pub(crate) fn forget_receipt(&mut self) {
        if self.receipt.take().is_none() {
            self.record.keys.remove(0);
        }
    }

    /// Only for a planted bug.
    pub(crate) fn forget_replay_record(&mut self) {
        self.receipt = None;
        self.record = ReplayRecord::default();
    }
}

const fn first_id(state: &DocumentState) -> Id {
    Id { counter: state.history.last_op() + 1, author: ANY_AUTHOR }
}
