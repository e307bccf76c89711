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
//! | [`chunk`], [`rows`], [`steps`], [`op`], [`encode`] | validate, decode and encode changes |
//! | [`built`], [`source`], [`single`] | hold the changes, and judge new ones |
//! | [`state`], [`history`] | apply a change: who has seen what, and the creations of the document |
//! | [`trees`], [`tree`], [`pool`] | hold and apply its operations |
//! | [`read`], [`view`] | choose winners, unite equal writes, list conflicts |
//! | [`plan`], [`edit`], [`align`], [`whole_arrays`], [`retries`] | decide what a request means |
//! | [`repeats`] | finds what two attempts of one request have doubled or revived |
//! | [`key_records`] | records the key of a delete, or of an edit without effect |
//! | [`revivals`] | finds a delete that only corrections or the records of replays have undone |
//! | [`write`](mod@write), [`written`], [`note`], [`identity`] | record that decision |
//! | [`snapshot`], [`image`] | replace old changes |
//! | [`links`] | records which new operations stand for a late change |
//! | [`replay`], [`doubles`] | write late changes again, and correct what two such replays leave |
//! | [`provenance`] | says where the document and its values come from |
//! | [`file`](mod@file) | exports the document for the Automerge library |
//! | [`legacy`] | the changes of earlier releases |
//!
//! A document has one form, whether it was ever merged or not. Each step visits only what the request or the change
//! touches: `docs/decisions/one-form.md` explains how.
//!
//! The Automerge library decodes only changes in an unusual layout. It panics on hostile input, so bytes reach it only
//! through [`chunk`]. Chunks are never compressed.
//!
//! # Terms
//!
//! | Term | Meaning |
//! |---|---|
//! | chunk | an encoded change |
//! | note | the part of a change that says what its operations mean, such as a move |
//! | merged tree | all written values, as their notes mean them; reads use it |
//! | plain tree | the same operations without notes, as an earlier release reads them |
//! | state | both trees with the causal history |
//! | view | the parts of the document that a request has opened, with the ids and conflicts of each value |
//! | source | the snapshot and changes from which the state is built |
//! | unbuilt | of a document: it has only its source, because nothing has needed the state yet |
//! | joined | the reading of concurrent changes that all come from earlier releases, by the rules of those releases |
//! | style | one way to write an edit as operations; if they exceed a change, the next style is tried |
//! | seal, commit | to encode a local change; to seal it and apply it in memory |
//! | cut | the point in the history up to which a snapshot reaches |
//! | trial | applying untrusted changes, to find the invalid ones |
//! | plan | the operations of an edit, computed ahead on another thread |
//! | genesis | the implicit empty change from which all others descend |
//! | lineage | the creations, merged changes and replays of a document |
//! | receipt | the hashes of a request's idempotency key and edit |
//! | correction | a server's own change that removes what a retried request has written twice |

mod align;
mod built;
mod chunk;
mod doubles;
mod edit;
mod encode;
mod file;
mod history;
mod identity;
mod image;
mod key_records;
mod legacy;
mod links;
mod note;
mod op;
mod plan;
mod pool;
mod provenance;
mod read;
mod repeats;
pub(crate) mod replay;
mod retries;
mod revivals;
mod rows;
mod single;
mod snapshot;
mod source;
mod state;
mod steps;
mod tree;
mod trees;
mod view;
mod whole_arrays;
mod write;
mod written;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};

use blake3::hazmat::{ContextKey, HasherExt};
use bytes::Bytes;
use serde_json::Value;

use self::built::Built;
use self::encode::{Envelope, Operations, SEQ, START_OP};
use self::image::StateImage;
use self::legacy::Joined;
use self::op::Op;
pub use self::plan::Plan;
use self::plan::Style;
use self::retries::Receipt;
use self::rows::Encoded;
use self::source::{HeldChange, Source};
use self::state::DocumentState;
use self::written::Written;
use super::lineage::{OperationId, ReplayRecord};
use super::{
    Actor, Authored, ChangeHeader, Conflict, Correction, Cut, DeadlineEffect, Document, DocumentId, Edit, EditRefused,
    Editor, IdempotencyKey, Lifetime, Lineage, Malformed, Quarantine, Signature, Trial, lifetime,
};
use crate::identity::ChangeHash;
use crate::time::Wall;

/// The operations of a [key record](key_records), which are only those of its note.
pub(crate) const KEY_RECORD_OPS: u64 = note::OPS as u64;
/// Marks an empty change as a delete.
const DELETE_MESSAGE: &str = "delete";
const GENESIS_ACTOR_BYTES: u8 = 16;

/// A JSON document whose changes are Automerge changes.
#[derive(Clone, Debug)]
pub struct AutomergeDocument {
    /// The changes, and the state that is built from them.
    built: Built,
    /// The value and conflicts by the rules of an earlier release. Present only while those rules apply.
    joined: Option<Box<Joined>>,
    /// Whether the document has decoded its snapshot, and the image of that was not taken yet.
    has_new_image: bool,
}

impl Document for AutomergeDocument {
    const COMPACTS: bool = true;
    const QUICK_BYTES_MAX: usize = 4 << 10;

    fn genesis_hash(id: &DocumentId) -> ChangeHash {
        genesis(id)
    }

    fn header(bytes: &Bytes) -> Result<ChangeHeader, Malformed> {
        // Automerge is known to decode a canonical change, so only other changes need its slower parser.
        if Encoded::read(bytes).is_some_and(|encoded| encoded.is_canonical()) {
            chunk::header(bytes)
        } else {
            chunk::parse(bytes).map(|(_, header)| header)
        }
    }

    fn reread(bytes: &Bytes) -> Result<ChangeHeader, Malformed> {
        chunk::reread(bytes)
    }

    fn new(id: &DocumentId) -> Self {
        Self::from_built(Built::new(genesis(id)))
    }

    fn apply(&mut self, changes: &[Bytes]) -> Result<(), Quarantine> {
        if changes.is_empty() {
            return Ok(());
        }
        catch_unwind(AssertUnwindSafe(|| self.built.apply_trusted(changes))).map_err(|_panic| Quarantine::Panic)??;
        self.choose_rules();
        Ok(())
    }

    fn load_quickly(
        id: &DocumentId,
        snapshot: Option<(&Cut, &Bytes)>,
        image: &Bytes,
        changes: &mut dyn Iterator<Item = (&Bytes, Option<ChangeHash>)>,
    ) -> Option<Self> {
        let genesis = genesis(id);
        let image = match snapshot {
            Some((cut, snapshot_bytes)) => Some(StateImage::from_stored(image, genesis, cut, snapshot_bytes)?),
            None => None,
        };
        let changes = changes.map(|(chunk, hash)| {
            let header = chunk::reread_with(chunk, hash.unwrap_or_else(|| chunk::hash(chunk))).ok()?;
            Some(Authored { chunk: chunk.clone(), header })
        });

        let mut built = Built::from_changes(&Source::new(genesis, image), changes.collect::<Option<_>>()?)?;
        let (source, state) = built.parts();
        (!legacy::may_join(source, state)).then(|| Self::from_built(built))
    }

    fn take_image(&mut self, bytes_min: usize) -> Option<Bytes> {
        let image = self.built.source().image().filter(|image| image.bytes().len() >= bytes_min)?;
        std::mem::take(&mut self.has_new_image).then(|| image.bytes().clone())
    }

    fn trial_quickly(&mut self, candidates: &[Bytes]) -> Result<bool, Quarantine> {
        let is_applied = self.built.trial_quickly(candidates)?;
        if is_applied {
            self.choose_rules();
        }
        Ok(is_applied)
    }

    fn trial(mut self, candidates: &[Bytes]) -> Result<Trial<Self>, Quarantine> {
        let refused = self.built.trial(candidates)?;
        self.choose_rules();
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
        if let Some(drafted) = by.plan.and_then(Plan::as_draft) {
            let ops = drafted.ops(op::author(&by.actor.0).ok_or(EditRefused::TooLarge)?);
            return self.commit(by, &by.message().unwrap_or_default(), ops).map(|authored| vec![authored]);
        }

        let authored = match edit {
            Edit::Delete if deleted => None,
            Edit::Delete => return self.delete(by),
            _ if self.is_plain_creation(by, edit) => self.create(by, edit, deleted)?,
            Edit::Put(_) | Edit::MergePatch(_) | Edit::JsonPatch(_) | Edit::Increment { .. } => {
                self.commit_edit(by, edit, deleted)?
            }
        };
        Ok(authored.into_iter().collect())
    }

    fn edit_unapplied(&mut self, by: Signature<'_>, edit: &Edit, deleted: bool) -> Option<Authored> {
        self.seal_planned(by, edit, deleted)
    }

    fn plan(&mut self, by: Signature<'_>, edit: &Edit, deleted: bool) -> Option<Plan> {
        if *edit == Edit::Delete {
            return None;
        }
        Some(self.plan_for_any_author(by, edit, deleted))
    }

    fn is_slow(&mut self, edit: Option<&Edit>) -> bool {
        !matches!(edit, Some(Edit::Delete)) && self.takes_long(edit)
    }

    fn has_applied(&self, edit: &Edit, editor: Option<&Editor>, key: IdempotencyKey) -> Result<bool, EditRefused> {
        let Some(state) = self.built.state_if_built() else { return Ok(false) };
        let receipt = Receipt::new(key, editor, edit);
        let is_unfinished = || *edit == Edit::Delete && key_records::lacks_delete(self.built.source(), receipt);
        Ok(state.receipts.contains(&receipt)? && !is_unfinished())
    }

    fn editor(bytes: &Bytes) -> Option<Editor> {
        let (_lifetime, rest) = lifetime::split(chunk::message(bytes)?);
        Editor::from_message(rest)
    }

    fn lifetime(bytes: &Bytes) -> Option<Lifetime> {
        lifetime::split(chunk::message(bytes)?).0
    }

    fn deadline_effect(bytes: &Bytes) -> DeadlineEffect {
        chunk::message(bytes).map(lifetime::effect).unwrap_or_default()
    }

    fn correction(&mut self, may_correct: &dyn Fn(&Actor) -> bool) -> Option<Correction> {
        // A correction names array elements by their indexes in the view, which a joined value does not share.
        if self.joined.is_some() || self.built.is_unbuilt() {
            return None;
        }
        let (source, state) = self.built.parts();

        if let Some(delete) = state.revivals.take_undone(&state.history, &state.doubles)
            && let Some(repeated_delete) = revivals::repetition(&delete, source.changes(), may_correct)
        {
            return Some(repeated_delete);
        }
        stale_doubles_removal(state, may_correct).or_else(|| next_surplus_removal(source, state, may_correct))
    }

    fn prepare_corrections(&mut self) {
        if self.joined.is_some() || self.built.is_unbuilt() {
            return;
        }

        // The pairs of a deleted document wait, because a concurrent edit may yet revive its elements.
        let state = self.built.state();
        if state.repeats.has_unchecked() && state.history.head_stamps().iter().any(|head| !head.is_delete) {
            // After a panic, all pairs are still queued.
            let _ = catch_unwind(AssertUnwindSafe(|| repeats::rule_out_harmless(state)));
        }
    }

    fn value(&mut self) -> Value {
        match &self.joined {
            Some(joined) => Value::Object(joined.value.clone()),
            None => self.built.state().shown().value(),
        }
    }

    fn value_at(&mut self, pointer: &str) -> Option<Value> {
        if self.joined.is_some() {
            return self.value().pointer_mut(pointer).map(Value::take);
        }
        self.built.state().value_at(pointer)
    }

    fn json(&mut self, bytes_max: usize) -> Option<Vec<u8>> {
        if let Some(joined) = &self.joined {
            return serde_json::to_vec(&joined.value).ok();
        }
        let state = self.built.state();
        let is_too_long = !state.is_contested() && state.size_max().json_bytes_min() > bytes_max;
        (!is_too_long).then(|| state.shown().json())
    }

    fn first_value(chunk: &[u8]) -> Option<Vec<u8>> {
        let json = Self::first_value_of_intact(chunk)?;
        chunk::has_checksum(chunk, chunk::hash(chunk)).then_some(json)
    }

    fn first_value_of_intact(chunk: &[u8]) -> Option<Vec<u8>> {
        single::first_json(chunk)
    }

    fn is_ordinary(chunk: &[u8]) -> bool {
        single::is_ordinary(chunk)
    }

    fn conflicts(&mut self) -> Vec<Conflict> {
        match &self.joined {
            Some(joined) => joined.conflicts.clone(),
            None if self.built.is_unbuilt() => Vec::new(),
            None => self.built.state().view().conflicts(),
        }
    }

    fn counters(&mut self) -> BTreeSet<String> {
        let mut counters = BTreeSet::new();
        provenance::find_counters(&self.built.state().shown(), &mut String::new(), &mut counters);
        counters
    }

    fn lineage(&mut self) -> Lineage {
        provenance::lineage(self.built.state())
    }

    fn replayed(&self) -> Vec<(Actor, u64)> {
        let replayed = self.built.state_if_built().into_iter().flat_map(|state| &state.replayed);
        // `increments` is a sequence number: the last change that is replayed in full.
        replayed.map(|(author, replayed)| (Actor(author.to_vec().into()), replayed.increments)).collect()
    }

    fn as_automerge(&mut self) -> Option<&mut Self> {
        Some(self)
    }

    #[cfg(feature = "self-checks")]
    fn stop_pruning(&mut self) {
        self.built.stop_pruning();
    }

    #[cfg(feature = "planted")]
    fn prune_eagerly(&mut self) {
        self.built.parts().0.prune_eagerly();
    }

    #[cfg(feature = "self-checks")]
    fn suspect_everything(&mut self) {
        self.built.state().may_drift_anywhere = true;
    }

    fn may_have_conflicts(&self) -> bool {
        self.joined.is_some() || self.built.state_if_built().is_some_and(DocumentState::is_contested)
    }

    fn weight(&self) -> usize {
        let joined_weight = if self.joined.is_some() { self.built.source().weight() } else { 0 };
        self.built.weight() + joined_weight
    }

    fn compact(&mut self, cut: &Cut) -> Option<Bytes> {
        let (document, snapshot_bytes) = catch_unwind(AssertUnwindSafe(|| self.compacted(cut))).ok()??;
        *self = document;
        Some(snapshot_bytes)
    }

    fn resume(id: &DocumentId, cut: &Cut, snapshot_bytes: &Bytes) -> Option<Self> {
        Self::from_snapshot(genesis(id), cut, snapshot_bytes)
    }

    fn is_complete_snapshot(snapshot_bytes: &Bytes) -> bool {
        snapshot::has_notes(snapshot_bytes)
    }
}

impl AutomergeDocument {
    /// The operations that have written the live values of a field outside arrays.
    pub(crate) fn writers(&mut self, pointer: &str) -> Vec<OperationId> {
        provenance::writers(self.built.state(), pointer)
    }

    /// Whether the document was created, and is not deleted.
    pub(crate) fn exists(&mut self) -> bool {
        self.built.state().exists()
    }

    /// Whether reads follow the rules of an earlier release. An ordinary edit must then precede a drafted change, to
    /// preserve the value.
    pub(crate) const fn is_joined(&self) -> bool {
        self.joined.is_some()
    }

    /// The change that lets release 0.1.0 read a replay. `None` if it needs none, or if that would take long. The next
    /// ordinary edit then does it.
    pub(crate) fn quick_plain_update(&mut self) -> Option<Plan> {
        if self.takes_long(Some(&Edit::empty())) {
            return None;
        }

        let state = self.built.state();
        let update = replay::Drafted::plain_update(state, ReplayRecord::default());
        if update.is_empty() {
            state.forget_drift();
            return None;
        }
        Some(Plan::from_draft(update))
    }

    const fn from_built(built: Built) -> Self {
        Self { built, joined: None, has_new_image: false }
    }

    fn from_snapshot(genesis: ChangeHash, cut: &Cut, snapshot_bytes: &Bytes) -> Option<Self> {
        let state = catch_unwind(AssertUnwindSafe(|| snapshot::decode(genesis, cut, snapshot_bytes))).ok()??;
        let source = Source::new(genesis, Some(StateImage::new(&state, genesis, cut, snapshot_bytes)));
        Some(Self { has_new_image: true, ..Self::from_built(Built::with_state(source, state)) })
    }

    fn is_unwritten(&self) -> bool {
        self.built.source().changes().is_empty() && !self.built.source().has_snapshot()
    }

    /// Whether the edit is a first change that can be [encoded](encode) straight from its JSON, without a state.
    fn is_plain_creation(&self, by: Signature<'_>, edit: &Edit) -> bool {
        let has_note = by.key.is_some() || by.replays.is_some();
        self.is_unwritten() && !has_note && matches!(edit, Edit::Put(_) | Edit::MergePatch(_))
    }

    /// Decides which rules serve reads. Call it after applying the changes of others.
    fn choose_rules(&mut self) {
        let (source, state) = self.built.parts();
        self.joined =
            catch_unwind(AssertUnwindSafe(|| legacy::joined(source, state).map(Box::new))).unwrap_or_default();
    }

    /// Returns the compacted document and its snapshot, unless compaction would alter reads.
    fn compacted(&mut self, cut: &Cut) -> Option<(Self, Bytes)> {
        let source = self.built.source();
        let (snapshot_bytes, later) = snapshot_at(source, cut)?;

        let mut document = Self::from_snapshot(source.genesis(), cut, &snapshot_bytes)?;
        document.apply(&later).ok()?;

        // The old changes may go only because the document has just been loaded without them, and reads the same.
        let reads_the_same =
            document.json(usize::MAX) == self.json(usize::MAX) && document.conflicts() == self.conflicts();
        reads_the_same.then_some((document, snapshot_bytes))
    }

    /// Encodes the first change straight from its JSON, and leaves the document unbuilt.
    fn create(&mut self, by: Signature<'_>, edit: &Edit, deleted: bool) -> Result<Option<Authored>, EditRefused> {
        let creation = plan::creation(by, edit)?;
        if creation.is_empty() && !deleted {
            return Ok(None);
        }

        let message = by.message().unwrap_or_default();
        let deps = vec![self.built.source().genesis()];
        let envelope =
            Envelope { deps, actor: by.actor, seq: SEQ, start_op: START_OP, wall: by.wall, message: &message };
        let authored = envelope.seal(&creation)?;
        self.built.push_unbuilt(authored.clone());
        Ok(Some(authored))
    }

    /// A delete cannot name its editor, or say that it is an expiry, so an empty change precedes it.
    fn delete(&mut self, by: Signature<'_>) -> Result<Vec<Authored>, EditRefused> {
        if by.horizon.is_some_and(|horizon| !horizon.covers(&self.lineage().horizon)) {
            return Err(EditRefused::EditedSince);
        }

        let mut authored = Vec::new();
        if let Some(editor) = by.editor {
            let ended = editor.is_expiry().then_some(Lifetime::ENDED);
            if let Some(message) = lifetime::message(ended, by.keeps_deadline, Some(editor)) {
                authored.push(self.commit_empty(by, &message)?);
            }
        }

        authored.push(self.commit_empty(by, DELETE_MESSAGE)?);
        Ok(authored)
    }

    /// Commits a change without operations, if possible without a state: a work queue deletes documents that it
    /// has only created, and never reads them.
    fn commit_empty(&mut self, by: Signature<'_>, message: &str) -> Result<Authored, EditRefused> {
        let last = match self.built.source().changes().last() {
            Some(last) if self.built.is_unbuilt() && last.header.actor == *by.actor => &last.header,
            Some(_) | None => return self.commit(by, message, Vec::new()),
        };

        let envelope = Envelope {
            deps: vec![last.hash],
            actor: by.actor,
            seq: last.seq + 1,
            start_op: last.start_op + last.ops,
            wall: by.wall,
            message,
        };
        let authored = envelope.seal(&Operations::default())?;
        self.built.push_unbuilt(authored.clone());
        Ok(authored)
    }

    /// Writes and commits an edit, in the first [`Style`] that fits into a change.
    fn commit_edit(&mut self, by: Signature<'_>, edit: &Edit, deleted: bool) -> Result<Option<Authored>, EditRefused> {
        let receipt = by.key.map(|key| Receipt::new(key, by.editor, edit));
        let author = op::author(&by.actor.0).ok_or(EditRefused::TooLarge)?;
        let request = self.request(edit, receipt.as_ref(), deleted, author);

        let mut style = self.planned(by).map_or(Style::Exact, |(style, _)| style);
        loop {
            let result = self
                .write(by, &request, style)
                .and_then(|written| self.commit_with_note(by, written, receipt, deleted));
            match (result, style.next()) {
                (Err(EditRefused::TooLarge), Some(next)) => style = next,
                (authored, _) => return authored,
            }
        }
    }

    /// Attaches the note and commits the change, unless it has no effect. On error, the document is unchanged.
    fn commit_with_note(
        &mut self,
        by: Signature<'_>,
        written: Written,
        receipt: Option<Receipt>,
        recreates: bool,
    ) -> Result<Option<Authored>, EditRefused> {
        if !written.has_effect && !by.renews {
            return Ok(None);
        }

        let ops = written.with_note(recreates, receipt, by.replays);
        self.commit(by, &by.message().unwrap_or_default(), ops).map(Some)
    }

    /// Encodes the next local change, without applying it.
    fn seal(&mut self, by: Signature<'_>, message: &str, operations: &Operations) -> Result<Authored, EditRefused> {
        let history = &self.built.state().history;
        let (seq, deps) = history.next(&op::author(&by.actor.0).ok_or(EditRefused::TooLarge)?);
        let start_op = u64::from(history.last_op()) + 1;
        Envelope { deps, actor: by.actor, seq, start_op, wall: by.wall, message }.seal(operations)
    }

    /// Encodes a local change and applies it. On error, the document is unchanged.
    fn commit(&mut self, by: Signature<'_>, message: &str, ops: Vec<Op>) -> Result<Authored, EditRefused> {
        let operations = Operations::from_ops(ops.iter(), op::author(&by.actor.0).as_slice());
        let authored = self.seal(by, message, &operations)?;
        self.built.apply_local(authored.clone());
        self.joined = None;
        Ok(authored)
    }
}

/// Encodes the state at `cut`, and returns it with the changes after the cut.
fn snapshot_at(whole: &Source, cut: &Cut) -> Option<(Bytes, Vec<Bytes>)> {
    // The cut names the last change of each actor before it, so sequence numbers tell on which side a change lies.
    let mut last_seqs: BTreeMap<&[u8], u64> = BTreeMap::new();
    for kept in cut.kept() {
        let last_seq = last_seqs.entry(&kept.actor).or_default();
        *last_seq = kept.seq.max(*last_seq);
    }
    let is_before = |header: &ChangeHeader| last_seqs.get(&header.actor.0[..]).is_some_and(|seq| header.seq <= *seq);

    let later: Vec<&HeldChange> = whole.changes().iter().filter(|change| !is_before(&change.header)).collect();
    if legacy::forbids_cut(cut, &later) {
        return None;
    }

    let (source, state) = whole.rebuilt(is_before).ok()?;
    let is_at_cut = state.history.heads().iter().collect::<BTreeSet<_>>() == cut.heads().collect();
    // A snapshot cannot hold a joined value.
    if !is_at_cut || legacy::joined(&source, &state).is_some() {
        return None;
    }

    let snapshot_bytes = snapshot::encode(state, &later)?;
    Some((snapshot_bytes, later.iter().map(|change| change.chunk.clone()).collect()))
}

/// Removes what only a second replay of a late change keeps alive; see [`doubles`].
fn stale_doubles_removal(state: &mut DocumentState, may_correct: &dyn Fn(&Actor) -> bool) -> Option<Correction> {
    let drafted = doubles::take_correction(state, |value| may_correct(&Actor(value.author.to_vec().into())))?;
    let plan = Some(Plan::from_draft(drafted));
    Some(Correction { edit: Edit::empty(), plan, key: None, editor: None, wall: Wall::default() })
}

/// Checks pairs of attempts until one has left surplus elements that this server may remove; see [`repeats`].
fn next_surplus_removal(
    source: &Source,
    state: &mut DocumentState,
    may_correct: &dyn Fn(&Actor) -> bool,
) -> Option<Correction> {
    while let Some(repeat) = state.repeats.pop_unchecked() {
        let mut attempts = source.changes().iter().filter(|change| repeat.has_attempt(&change.header));
        if let Some(attempt) = attempts.find(|change| may_correct(&change.header.actor))
            && let Some((edit, key)) = repeat.removal(state)
        {
            let editor = AutomergeDocument::editor(&attempt.chunk);
            return Some(Correction { edit, plan: None, key: Some(key), editor, wall: attempt.header.wall });
        }
    }
    None
}

/// The hash of the empty first change. Its actor is a hash of the document id.
fn genesis(id: &DocumentId) -> ChangeHash {
    /// The number of dependencies, and the actor's length.
    const BEFORE_ACTOR: [u8; 2] = [0, GENESIS_ACTOR_BYTES];
    /// Sequence number 1, first operation 1, time 0, and no message, other actors or columns.
    const AFTER_ACTOR: [u8; 6] = [1, 1, 0, 0, 0, 0];

    encode::short_hash([&BEFORE_ACTOR, &genesis_actor(id), &AFTER_ACTOR])
}

fn genesis_actor(id: &DocumentId) -> [u8; GENESIS_ACTOR_BYTES as usize] {
    /// What BLAKE3 derives from the context "knot 2026 automerge genesis, layout 1".
    const LAYOUT: ContextKey = [
        0x60, 0xfa, 0x76, 0x7d, 0x96, 0x50, 0x96, 0xcd, 0x69, 0xd2, 0x6a, 0xb4, 0xba, 0xd5, 0x77, 0x76, 0xd6, 0xe2,
        0xeb, 0xed, 0x09, 0xe5, 0xa3, 0xdf, 0x26, 0xe0, 0x57, 0x19, 0x92, 0xd0, 0x1a, 0x8c,
    ];

    let mut hasher = blake3::Hasher::new_from_context_key(&LAYOUT);
    id.hash_into(&mut hasher);
    *hasher.finalize().as_bytes().first_chunk().expect("a hash is longer")
}
