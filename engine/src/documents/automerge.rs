//! JSON documents whose changes are Automerge changes, and which merge by the laws in `docs/merging.md`.
//!
//! The rule is: decide when writing, record the decision in the change, and never guess when reading.
//!
//! ```text
//!   request --edit--> view --write--> operations + note --state--> merged tree --read--> view --> JSON, conflicts
//!                      ^                                     |          |
//!                      '------------------read---------------|----------'
//!                                                            '-----> plain tree, as Automerge would read it
//! ```
//!
//! | Module | Job |
//! |---|---|
//! | [`chunk`], [`op`], [`encode`] | validate, decode and encode changes |
//! | [`first`] | reads a first change without building a state |
//! | [`history`] | who has seen what, and the creations of the document |
//! | [`tree`], [`id_map`], [`state`] | hold and apply operations |
//! | [`read`], [`view`] | choose winners, unite equal writes, list conflicts |
//! | [`edit`], [`align`], [`retries`] | decide what a request means |
//! | [`repeats`] | finds what two attempts of one request have doubled or revived |
//! | [`revivals`] | finds a delete that only corrections or the records of replays have undone |
//! | [`write`](mod@write), [`note`], [`identity`] | record that decision |
//! | [`source`], [`snapshot`] | replace old changes |
//! | [`provenance`] | tells a replay which writes made each value |
//! | [`legacy`] | the changes of earlier releases |
//!
//! The Automerge library encodes and decodes the changes. It panics on hostile input, so bytes reach it only through
//! [`chunk`]. Chunks are never compressed.

mod align;
mod chunk;
mod edit;
mod encode;
mod first;
mod history;
mod id_map;
mod identity;
mod legacy;
mod note;
mod op;
mod provenance;
mod read;
mod repeats;
mod retries;
mod revivals;
mod snapshot;
mod source;
mod state;
mod tree;
mod view;
mod write;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::panic::{AssertUnwindSafe, catch_unwind};

use automerge::ActorId;
use blake3::hazmat::{ContextKey, HasherExt};
use bytes::Bytes;
use serde_json::{Map, Value};

use self::edit::Editing;
use self::first::Creation;
use self::legacy::Joined;
use self::op::{Envelope, Id, Op};
use self::retries::Receipt;
use self::source::{Applied, Decoded, Source};
use self::state::{Invalid, State};
use self::view::Object;
use super::gate::OPERATION_COUNTER_MAX;
use super::{
    Actor, Authored, CHANGE_DEPS_MAX, CHANGE_OPS_MAX, ChangeHeader, Conflict, Correction, Cut, DOCUMENT_BYTES_MAX,
    DeadlineEffect, Document, DocumentId, Edit, EditRefused, Editor, IdempotencyKey, Lifetime, Lineage, Malformed,
    Quarantine, Signature, Trial, json, lifetime,
};
use crate::faults::planted;
use crate::identity::ChangeHash;
use crate::time::Wall;

/// Marks an empty change as a delete.
const DELETE_MESSAGE: &str = "delete";
/// The smallest allocations of a state's maps.
const WEIGHT_OPEN: usize = 9_000;

/// A JSON document whose changes are Automerge changes.
///
/// Its state is built on first use, because many documents are written only once.
#[derive(Clone, Debug)]
pub struct AutomergeDocument {
    /// While `state` is `None`, it holds at most a creation and its delete.
    source: Source,
    state: Option<Box<State>>,
    /// Present while reads follow the rules of an earlier release.
    joined: Option<Box<Joined>>,
}

impl Document for AutomergeDocument {
    const COMPACTS: bool = true;

    fn genesis_hash(id: &DocumentId) -> ChangeHash {
        genesis(id)
    }

    fn header(bytes: &Bytes) -> Result<ChangeHeader, Malformed> {
        match Creation::decode(bytes) {
            Some(_) => chunk::reread(bytes),
            None => chunk::parse(bytes).map(|(_, header)| header),
        }
    }

    fn reread(bytes: &Bytes) -> Result<ChangeHeader, Malformed> {
        chunk::reread(bytes)
    }

    fn new(id: &DocumentId) -> Self {
        Self { source: Source::new(genesis(id)), state: None, joined: None }
    }

    fn apply(&mut self, changes: &[Bytes]) -> Result<(), Quarantine> {
        if changes.is_empty() {
            return Ok(());
        }
        catch_unwind(AssertUnwindSafe(|| self.apply_trusted(changes))).map_err(|_panic| Quarantine::Panic)??;
        self.rejoin();
        Ok(())
    }

    fn trial(mut self, candidates: &[Bytes]) -> Result<Trial<Self>, Quarantine> {
        let mut refused = Vec::new();
        let mut hashes = BTreeSet::new();
        for candidate in candidates {
            if let Some((hash, why)) = self.try_out(candidate, &hashes)? {
                // The failure may be due to the history that the snapshot replaces.
                if self.source.has_snapshot() {
                    return Err(Quarantine::Apply);
                }
                refused.extend(hashes.insert(hash).then_some((hash, why)));
            }
        }
        self.rejoin();
        Ok(Trial { document: self, refused })
    }

    fn edit(&mut self, actor: &Actor, edit: &Edit, deleted: bool, wall: Wall) -> Result<Option<Authored>, EditRefused> {
        self.edit_by(actor, edit, deleted, wall, None).map(|mut authored| authored.pop())
    }

    fn edit_by(
        &mut self,
        actor: &Actor,
        edit: &Edit,
        deleted: bool,
        wall: Wall,
        editor: Option<&Editor>,
    ) -> Result<Vec<Authored>, EditRefused> {
        self.edit_signed(Signature { editor, ..Signature::new(actor, wall) }, edit, deleted)
    }

    fn edit_signed(&mut self, by: Signature<'_>, edit: &Edit, deleted: bool) -> Result<Vec<Authored>, EditRefused> {
        let is_unwritten = self.source.changes().is_empty() && !self.source.has_snapshot();
        let created = match edit {
            Edit::Delete if deleted => return Ok(Vec::new()),
            Edit::Delete => return self.delete(by),
            _ if !is_unwritten || by.key.is_some() || by.replays.is_some() => None,
            Edit::Put(value) => Some(self.create(by, value, deleted)),
            Edit::MergePatch(patch) => Some(self.create(by, &json::merge_patch(Map::new().into(), patch)?, deleted)),
            Edit::JsonPatch(_) | Edit::Increment { .. } => None,
        };
        let authored = created.unwrap_or_else(|| self.change(by, edit, deleted))?;
        Ok(authored.into_iter().collect())
    }

    fn has_applied(&self, edit: &Edit, editor: Option<&Editor>, key: IdempotencyKey) -> Result<bool, EditRefused> {
        self.state.as_ref().map_or(Ok(false), |state| state.receipts.contains(&Receipt::new(key, editor, edit)))
    }

    fn editor(bytes: &Bytes) -> Option<Editor> {
        Editor::of_message(lifetime::split(chunk::message(bytes)?).1)
    }

    fn lifetime(bytes: &Bytes) -> Option<Lifetime> {
        lifetime::split(chunk::message(bytes)?).0
    }

    fn deadline_effect(bytes: &Bytes) -> DeadlineEffect {
        chunk::message(bytes).map(lifetime::effect).unwrap_or_default()
    }

    fn correction(&mut self, may_correct: &dyn Fn(&Actor) -> bool) -> Option<Correction> {
        // The indexes in the view are not those that the rules of an earlier release show.
        let state = self.state.as_mut().filter(|_| self.joined.is_none())?;
        let delete = state.revivals.take_undone(&state.history);
        if let Some(again) = delete.and_then(|delete| revivals::repetition(&delete, self.source.changes(), may_correct))
        {
            return Some(again);
        }
        while let Some(repeat) = state.repeats.pop_unchecked() {
            let is_attempt = |Applied { header, .. }: &&Applied| {
                repeat.stamps().any(|stamp| header.seq == stamp.progress.seq && header.actor.0[..] == stamp.author)
            };
            let mut attempts = self.source.changes().iter().filter(is_attempt);
            if let Some(attempt) = attempts.find(|change| may_correct(&change.header.actor))
                && let Some((edit, key)) = repeat.removal(state)
            {
                let (editor, wall) = (Self::editor(&attempt.chunk), attempt.header.wall);
                return Some(Correction { edit, key: Some(key), editor, wall });
            }
        }
        None
    }

    fn value(&mut self) -> Value {
        Value::Object(match &self.joined {
            Some(joined) => joined.value.clone(),
            None => self.view().value(),
        })
    }

    fn first_value(chunk: &[u8]) -> Option<Vec<u8>> {
        let creation = Creation::decode(chunk)?;
        chunk::has_checksum(chunk, chunk::hash(chunk)).then(|| creation.json())
    }

    fn conflicts(&mut self) -> Vec<Conflict> {
        match &self.joined {
            Some(joined) => joined.conflicts.clone(),
            None => self.view().conflicts(),
        }
    }

    fn counters(&mut self) -> BTreeSet<String> {
        self.lineage().values.into_iter().filter(|(_, value)| value.is_counter).map(|(pointer, _)| pointer).collect()
    }

    fn lineage(&mut self) -> Lineage {
        provenance::lineage(self.open().1)
    }

    fn replayed(&self) -> Vec<(Actor, u64)> {
        let replayed = self.state.iter().flat_map(|state| &state.replayed);
        replayed.map(|(author, replayed)| (Actor(author.to_vec().into()), replayed.increments)).collect()
    }

    fn watch_increments(&mut self) {
        self.open().1.unkeyed = Some(Vec::new());
    }

    fn weight(&self) -> usize {
        // Texts are stored again in the state, and in the joined value.
        let copies = 1 + usize::from(self.state.is_some()) + usize::from(self.joined.is_some());
        copies * self.source.weight() + self.state.as_ref().map_or(0, |state| WEIGHT_OPEN + state.weight())
    }

    fn compact(&mut self, cut: &Cut) -> Option<Bytes> {
        let (document, kept) = catch_unwind(AssertUnwindSafe(|| self.compacted(cut))).ok()??;
        *self = document;
        Some(kept)
    }

    fn resume(id: &DocumentId, cut: &Cut, kept: &Bytes) -> Option<Self> {
        Self::after(genesis(id), cut, kept)
    }

    fn is_complete_snapshot(kept: &Bytes) -> bool {
        snapshot::has_notes(kept)
    }
}

impl AutomergeDocument {
    fn after(genesis: ChangeHash, cut: &Cut, kept: &Bytes) -> Option<Self> {
        let source = Source::after(genesis, cut, kept);
        let state = catch_unwind(AssertUnwindSafe(|| source.replay(|_| true))).ok()?.ok()?;
        Some(Self { source, state: Some(Box::new(state)), joined: None })
    }

    fn open(&mut self) -> (&mut Source, &mut State) {
        let Self { source, state, .. } = self;
        let state = state.get_or_insert_with(|| {
            let state;
            (*source, state) = source.rebuilt(|_| true).expect("the changes were encoded locally");
            Box::new(state)
        });
        (source, state)
    }

    fn view(&mut self) -> Object {
        read::document(self.open().1)
    }

    fn rejoin(&mut self) {
        let Self { source, state, joined } = self;
        let join = || legacy::joined(source, state.as_deref()?).map(Box::new);
        *joined = catch_unwind(AssertUnwindSafe(join)).unwrap_or_default();
    }

    fn apply_trusted(&mut self, changes: &[Bytes]) -> Result<(), Quarantine> {
        let (source, state) = self.open();
        for chunk in changes {
            let change = Decoded::of(chunk).map_err(|_| Quarantine::Apply)?;
            if state.knows(&change.header.hash) {
                continue;
            }
            match source.apply(state, change) {
                Ok(()) => {}
                // An earlier release accepted some useless operations. After a snapshot, the cause may be the snapshot.
                Err(Invalid::Operations(_)) if !source.has_snapshot() => {}
                Err(Invalid::Operations(_) | Invalid::Header) => return Err(Quarantine::Apply),
            }
        }
        Ok(())
    }

    /// Applies an untrusted change, or returns why not.
    fn try_out(
        &mut self,
        chunk: &Bytes,
        refused: &BTreeSet<ChangeHash>,
    ) -> Result<Option<(ChangeHash, Quarantine)>, Quarantine> {
        let change = match Decoded::of(chunk) {
            Ok(change) => change,
            Err(hash) => return Ok(Some((hash.unwrap_or(ChangeHash([0; 32])), Quarantine::Apply))),
        };
        let (hash, (source, state)) = (change.header.hash, self.open());
        if state.knows(&hash) {
            return Ok(None);
        }
        if change.header.deps.iter().any(|dep| refused.contains(dep)) {
            return Ok(Some((hash, Quarantine::Ancestor)));
        }
        let why = match catch_unwind(AssertUnwindSafe(|| source.apply(state, change))) {
            Ok(Ok(())) => return Ok(None),
            Ok(Err(Invalid::Header)) => return Ok(Some((hash, Quarantine::Apply))),
            Ok(Err(Invalid::Operations(_))) => {
                source.pop();
                Quarantine::Apply
            }
            Err(_panic) => Quarantine::Panic,
        };
        *state = catch_unwind(AssertUnwindSafe(|| source.replay(|_| true))).map_err(|_panic| Quarantine::Panic)??;
        Ok(Some((hash, why)))
    }

    /// Returns the compacted document and its snapshot, unless compaction would alter reads.
    fn compacted(&mut self, cut: &Cut) -> Option<(Self, Bytes)> {
        let mut sequences: BTreeMap<&[u8], u64> = BTreeMap::new();
        for kept in cut.kept() {
            sequences.entry(&kept.actor).and_modify(|seq| *seq = kept.seq.max(*seq)).or_insert(kept.seq);
        }
        let is_before =
            |header: &ChangeHeader| sequences.get(&header.actor.0[..]).is_some_and(|seq| header.seq <= *seq);
        let later: Vec<&Applied> = self.source.changes().iter().filter(|change| !is_before(&change.header)).collect();
        (!legacy::forbids_cut(cut, &later)).then_some(())?;
        let (source, state) = self.source.rebuilt(is_before).ok()?;
        let is_at_cut = state.history.heads().iter().collect::<BTreeSet<_>>() == cut.heads().collect();
        (is_at_cut && legacy::joined(&source, &state).is_none()).then_some(())?;
        let kept = snapshot::encode(&state, &later)?;
        let mut document = Self::after(self.source.genesis(), cut, &kept)?;
        document.apply(&later.iter().map(|change| change.chunk.clone()).collect::<Vec<_>>()).ok()?;
        (document.value() == self.value() && document.conflicts() == self.conflicts()).then_some((document, kept))
    }

    fn create(&mut self, by: Signature<'_>, value: &Value, deleted: bool) -> Result<Option<Authored>, EditRefused> {
        let fields = json::fields(value, by.faults.nodes_max())?;
        if fields.is_empty() && !deleted {
            return Ok(None);
        }
        let authored =
            encode::creation(self.source.genesis(), by.actor, fields, by.wall, &by.message().unwrap_or_default())?;
        self.state = None;
        self.source.push_unapplied(authored.chunk.clone(), authored.header.clone());
        Ok(Some(authored))
    }

    /// A delete cannot name its editor, or say that it is an expiry, so an empty change precedes it.
    fn delete(&mut self, by: Signature<'_>) -> Result<Vec<Authored>, EditRefused> {
        let signature = by.editor.and_then(|editor| {
            lifetime::message(editor.is_expiry().then_some(Lifetime::ENDED), by.keeps_deadline, Some(editor))
        });
        let messages = signature.into_iter().chain([DELETE_MESSAGE.to_owned()]);
        let mut authored = Vec::new();
        for message in messages {
            // A work queue deletes documents that it has only created, and never reads them.
            let own =
                self.source.changes().last().filter(|last| self.state.is_none() && last.header.actor == *by.actor);
            authored.push(match own {
                Some(last) => {
                    let empty = encode::empty(&last.header, by.wall, &message);
                    self.source.push_unapplied(empty.chunk.clone(), empty.header.clone());
                    empty
                }
                None => self.commit(by, Some(message), Vec::new())?,
            });
        }
        Ok(authored)
    }

    fn change(&mut self, by: Signature<'_>, edit: &Edit, deleted: bool) -> Result<Option<Authored>, EditRefused> {
        let receipt = by.key.map(|key| Receipt::new(key, by.editor, edit));
        let is_due = deleted || by.replays.is_some();
        let (mut root, mut editing) = (if deleted { Object::default() } else { self.view() }, Editing::default());
        if let Some(joined) = self.joined.as_ref().filter(|_| !deleted) {
            editing.adopt(&mut root, &joined.value, &joined.conflicts);
        }
        // A merge can pass a limit. Such a document may still change, as long as it does not grow.
        let nodes_max = by.faults.nodes_max().max(root.nodes());
        planted!(by.faults, MergedFrozen, let nodes_max = by.faults.nodes_max());
        editing.apply(&mut root, edit, receipt.as_ref(), nodes_max)?;
        if !editing.is_changed && !is_due && !by.renews {
            return Ok(None);
        }
        let bytes = root.bytes();
        if bytes > DOCUMENT_BYTES_MAX && (deleted || bytes > self.view().bytes()) {
            return Err(EditRefused::DocumentTooLarge);
        }
        let author = op::author(&by.actor.0).ok_or(EditRefused::TooLarge)?;
        let first = Id { counter: self.open().1.history.last_op() + 1, author };
        let mut attempt = |updates_plain: bool| {
            let written = write::document(self.open().1, &root, &editing.overwritten, first, updates_plain);
            let has_effect = editing.is_changed && written.has_effect || is_due;
            if !has_effect && !by.renews {
                return Ok(None);
            }
            // Repeating a mere renewal is harmless, and its key would stay in every snapshot.
            let receipt = receipt.filter(|_| has_effect);
            let ops = written.with_note(first, deleted, receipt, by.replays);
            self.commit(by, by.message(), ops).map(Some)
        };
        attempt(true).or_else(|_too_large| attempt(false))
    }

    /// Encodes a local change and applies it. On error, the document is unchanged.
    fn commit(&mut self, by: Signature<'_>, message: Option<String>, ops: Vec<Op>) -> Result<Authored, EditRefused> {
        let (source, state) = self.open();
        let (seq, deps) = state.history.next(&op::author(&by.actor.0).ok_or(EditRefused::TooLarge)?);
        let start_op = NonZeroU64::MIN.saturating_add(state.history.last_op().into());
        let count = ops.len() as u64;
        if count > CHANGE_OPS_MAX || deps.len() > CHANGE_DEPS_MAX || start_op.get() + count > OPERATION_COUNTER_MAX {
            return Err(EditRefused::TooLarge);
        }
        let deps = deps.into_iter().map(|dep| automerge::ChangeHash(dep.0)).collect();
        let actor = ActorId::from(&by.actor.0[..]);
        let change = Envelope { actor, seq, start_op, deps, time: by.wall.0, message }.seal(&ops);
        let chunk = Bytes::copy_from_slice(change.raw_bytes());
        let header = chunk::own_header(&chunk, ChangeHash(change.hash().0)).map_err(|_| EditRefused::TooLarge)?;
        let applied = source.apply(state, Decoded { chunk: chunk.clone(), header: header.clone(), ops });
        assert_eq!(applied, Ok(()), "a local change is valid");
        self.joined = None;
        Ok(Authored { chunk, header })
    }
}

/// The hash of the empty first change. Its actor is a hash of the document id.
fn genesis(id: &DocumentId) -> ChangeHash {
    /// What BLAKE3 derives from the context "knot 2026 automerge genesis, layout 1".
    const LAYOUT: ContextKey = [
        0x60, 0xfa, 0x76, 0x7d, 0x96, 0x50, 0x96, 0xcd, 0x69, 0xd2, 0x6a, 0xb4, 0xba, 0xd5, 0x77, 0x76, 0xd6, 0xe2,
        0xeb, 0xed, 0x09, 0xe5, 0xa3, 0xdf, 0x26, 0xe0, 0x57, 0x19, 0x92, 0xd0, 0x1a, 0x8c,
    ];
    const ACTOR_LEN: u8 = 16;
    let mut hasher = blake3::Hasher::new_from_context_key(&LAYOUT);
    id.hash_into(&mut hasher);
    let (deps, seq, start_op, time, message, other_actors, columns) = (0, 1, 1, 0, 0, 0, 0);
    let (before, after) = ([deps, ACTOR_LEN], [seq, start_op, time, message, other_actors, columns]);
    encode::short_hash([&before, &hasher.finalize().as_bytes()[..ACTOR_LEN.into()], &after])
}
