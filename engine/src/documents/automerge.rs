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
//! | [`chunk`], [`rows`], [`op`], [`encode`] | validate, decode and encode changes |
//! | [`flat`], [`form`], [`image`] | read, edit and load a document that has one head, without building its trees |
//! | [`history`] | who has seen what, and the creations of the document |
//! | [`tree`], [`id_map`], [`state`] | hold and apply operations |
//! | [`read`], [`view`] | choose winners, unite equal writes, list conflicts |
//! | [`plan`], [`edit`], [`align`], [`whole_arrays`], [`retries`] | decide what a request means |
//! | [`repeats`] | finds what two attempts of one request have doubled or revived |
//! | [`revivals`] | finds a delete that only corrections or the records of replays have undone |
//! | [`write`](mod@write), [`written`], [`note`], [`identity`] | record that decision |
//! | [`source`], [`snapshot`] | replace old changes |
//! | [`provenance`] | tells a replay which writes made each value |
//! | [`legacy`] | the changes of earlier releases |
//!
//! The Automerge library decodes the changes for a full state. It panics on hostile input, so bytes reach it only
//! through [`chunk`]. Chunks are never compressed.
//!
//! # Forms
//!
//! A document builds only as much as it needs. Its creation leaves it *unbuilt*. While it has one head, it can use the
//! cheap *flat form*. A change that this form declines, such as a concurrent one, builds the *full state*, which stays
//! until it is *calm*. Most methods here therefore try the flat form first, and fall back on the full state.
//!
//! # Terms
//!
//! | Term | Meaning |
//! |---|---|
//! | chunk | an encoded change |
//! | note | the part of a change that says what its operations mean, such as a move |
//! | merged tree | all written values, as their notes mean them; reads use it |
//! | plain tree | the same operations without notes, as an earlier release reads them |
//! | full state | both trees with the causal history; a document needs it only to merge |
//! | view | the document as JSON, with the ids and conflicts of each value |
//! | source | the snapshot and changes from which the flat form or the full state is built |
//! | unbuilt | of a document: it has only its source, because nothing has needed a form yet |
//! | calm | of a full state: it has had one head for long enough to return to the flat form |
//! | joined | the reading of concurrent changes that all come from earlier releases, by the rules of those releases |
//! | style | one way to write an edit as operations; if they exceed a change, the next style is tried |
//! | seal, commit | to encode a local change; to seal it and apply it in memory |
//! | cut | the point in the history up to which a snapshot reaches |
//! | trial | applying untrusted changes, to find the invalid ones |
//! | plan | the operations of an edit, computed ahead on another thread |
//! | genesis | the implicit empty change from which all others descend |
//! | lineage | which writes made each value |
//! | receipt | the hashes of a request's idempotency key and edit |
//! | correction | a server's own change that removes what a retried request has written twice |

mod align;
mod chunk;
mod edit;
mod encode;
mod flat;
mod form;
mod history;
mod id_map;
mod identity;
mod image;
mod legacy;
mod note;
mod op;
mod plan;
mod provenance;
mod read;
mod repeats;
mod retries;
mod revivals;
mod rows;
mod snapshot;
mod source;
mod state;
mod tree;
mod view;
mod whole_arrays;
mod write;
mod written;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};

use blake3::hazmat::{ContextKey, HasherExt};
use bytes::Bytes;
use serde_json::Value;

use self::encode::{Envelope, Operations, SEQ, START_OP};
use self::form::Built;
use self::legacy::Joined;
use self::op::Op;
pub use self::plan::Plan;
use self::plan::Style;
use self::retries::Receipt;
use self::rows::Encoded;
use self::source::{Decoded, HeldChange, Source};
use self::state::{FullState, Invalid};
use self::view::Object;
use self::written::Written;
use super::{
    Actor, Authored, ChangeHeader, Conflict, Correction, Cut, DeadlineEffect, Document, DocumentId, Edit, EditRefused,
    Editor, IdempotencyKey, Lifetime, Lineage, Malformed, Quarantine, Signature, Trial, lifetime,
};
use crate::identity::ChangeHash;
use crate::time::Wall;

/// Marks an empty change as a delete.
const DELETE_MESSAGE: &str = "delete";

/// A JSON document whose changes are Automerge changes.
#[derive(Clone, Debug)]
pub struct AutomergeDocument {
    /// The changes, and the flat form or full state that is built from them.
    built: Built,
    /// The value and conflicts by the rules of an earlier release. Present only while those rules apply.
    joined: Option<Box<Joined>>,
}

/// What a trial decides about one change.
enum TrialOutcome {
    Accepted,
    Refused(ChangeHash, Quarantine),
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
        Self { built: Built::new(Source::new(genesis(id))), joined: None }
    }

    fn apply(&mut self, changes: &[Bytes]) -> Result<(), Quarantine> {
        if changes.is_empty() {
            return Ok(());
        }
        catch_unwind(AssertUnwindSafe(|| self.apply_trusted(changes))).map_err(|_panic| Quarantine::Panic)??;
        self.choose_rules_and_form();
        Ok(())
    }

    fn load_flat(
        id: &DocumentId,
        snapshot: Option<(&Cut, &Bytes)>,
        image: &[u8],
        changes: &mut dyn Iterator<Item = (&Bytes, Option<ChangeHash>)>,
    ) -> Option<Self> {
        let genesis = genesis(id);
        let source = snapshot
            .map_or(Source::new(genesis), |(cut, snapshot_bytes)| Source::from_snapshot(genesis, cut, snapshot_bytes));
        Built::flat_of(source, image, changes).map(|built| Self { built, joined: None })
    }

    fn take_image(&mut self, values_min: usize) -> Option<Bytes> {
        if self.joined.is_some() {
            return None;
        }
        self.built.take_image(values_min)
    }

    fn trial(mut self, candidates: &[Bytes]) -> Result<Trial<Self>, Quarantine> {
        let mut refused = Vec::new();
        let mut refused_hashes = BTreeSet::new();
        for candidate in candidates {
            let outcome = self.apply_untrusted(candidate, &refused_hashes)?;
            self.built.track_heads();
            let TrialOutcome::Refused(hash, why) = outcome else { continue };

            // The change may need the history that the snapshot replaces. The error makes the caller retry without it.
            if self.built.source().has_snapshot() {
                return Err(Quarantine::Apply);
            }
            if refused_hashes.insert(hash) {
                refused.push((hash, why));
            }
        }

        self.choose_rules_and_form();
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
        self.built.flatten_if_calm();
        if *edit == Edit::Delete {
            return None;
        }
        Some(self.plan_for_any_author(by, edit, deleted))
    }

    fn is_slow(&mut self, edit: Option<(&Edit, bool)>) -> bool {
        !matches!(edit, Some((Edit::Delete, _))) && self.takes_long(edit)
    }

    fn has_applied(&self, edit: &Edit, editor: Option<&Editor>, key: IdempotencyKey) -> Result<bool, EditRefused> {
        self.built.receipts().map_or(Ok(false), |receipts| receipts.contains(&Receipt::new(key, editor, edit)))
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
        if self.joined.is_some() {
            return None;
        }
        let (source, state) = self.built.state()?;

        if let Some(delete) = state.revivals.take_undone(&state.history)
            && let Some(repeated_delete) = revivals::repetition(&delete, source.changes(), may_correct)
        {
            return Some(repeated_delete);
        }
        next_surplus_removal(source, state, may_correct)
    }

    fn value(&mut self) -> Value {
        match (&self.joined, self.built.flat()) {
            (Some(joined), _) => Value::Object(joined.value.clone()),
            (None, Some(flat)) => flat.value(),
            (None, None) => Value::Object(self.view().value()),
        }
    }

    fn value_at(&mut self, pointer: &str) -> Option<Value> {
        match self.built.flat() {
            Some(flat) => flat.value_at(pointer),
            None => self.value().pointer_mut(pointer).map(Value::take),
        }
    }

    fn json(&mut self, bytes_max: usize) -> Option<Vec<u8>> {
        match self.built.flat() {
            Some(flat) => (flat.json_bytes_min() <= bytes_max).then(|| flat.json()),
            None => serde_json::to_vec(&self.value()).ok(),
        }
    }

    fn first_value(chunk: &[u8]) -> Option<Vec<u8>> {
        let json = Self::first_value_of_intact(chunk)?;
        chunk::has_checksum(chunk, chunk::hash(chunk)).then_some(json)
    }

    fn first_value_of_intact(chunk: &[u8]) -> Option<Vec<u8>> {
        flat::first_json(chunk)
    }

    fn is_ordinary(chunk: &[u8]) -> bool {
        flat::is_ordinary(chunk)
    }

    fn conflicts(&mut self) -> Vec<Conflict> {
        match (&self.joined, self.built.flat()) {
            (Some(joined), _) => joined.conflicts.clone(),
            (None, Some(_)) => Vec::new(),
            (None, None) => self.view().conflicts(),
        }
    }

    fn counters(&mut self) -> BTreeSet<String> {
        self.lineage().values.into_iter().filter(|(_, value)| value.is_counter).map(|(pointer, _)| pointer).collect()
    }

    fn lineage(&mut self) -> Lineage {
        let (_, state) = self.built.full();
        provenance::lineage(state)
    }

    fn replayed(&self) -> Vec<(Actor, u64)> {
        let replayed = self.built.replayed().into_iter().flatten();
        // `increments` is a sequence number: the last change that the actor's own server has replayed.
        replayed.map(|(author, replayed)| (Actor(author.to_vec().into()), replayed.increments)).collect()
    }

    fn watch_increments(&mut self) {
        let (_, state) = self.built.full();
        // While this list exists, the state adds each increment without an idempotency key to it.
        state.unkeyed = Some(Vec::new());
    }

    fn forbid_flat_form(&mut self) {
        self.built.forbid_flat();
    }

    fn is_flat(&mut self) -> bool {
        self.built.flat().is_some()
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
    fn from_snapshot(genesis: ChangeHash, cut: &Cut, snapshot_bytes: &Bytes) -> Option<Self> {
        let source = Source::from_snapshot(genesis, cut, snapshot_bytes);
        let state = catch_unwind(AssertUnwindSafe(|| source.build_state(|_| true))).ok()?.ok()?;
        Some(Self { built: Built::with_state(source, state), joined: None })
    }

    fn is_unwritten(&self) -> bool {
        self.built.source().changes().is_empty() && !self.built.source().has_snapshot()
    }

    /// Whether the edit is a first change that can be [encoded](encode) straight from its JSON, without any form.
    fn is_plain_creation(&self, by: Signature<'_>, edit: &Edit) -> bool {
        let has_note = by.key.is_some() || by.replays.is_some();
        self.is_unwritten() && !has_note && matches!(edit, Edit::Put(_) | Edit::MergePatch(_))
    }

    fn view(&mut self) -> Object {
        let (_, state) = self.built.full();
        read::document(state)
    }

    /// Decides which rules and which form serve reads. Call it after applying the changes of others.
    fn choose_rules_and_form(&mut self) {
        let Self { built, joined } = self;
        let join = || built.state().and_then(|(source, state)| legacy::joined(source, state)).map(Box::new);
        *joined = catch_unwind(AssertUnwindSafe(join)).unwrap_or_default();
        built.flatten_if_calm();
    }

    fn apply_trusted(&mut self, changes: &[Bytes]) -> Result<(), Quarantine> {
        for chunk in changes {
            if self.built.apply_flat(chunk, None) {
                continue;
            }

            let (source, state) = self.built.full();
            let change = Decoded::from_chunk(chunk).map_err(|_| Quarantine::Apply)?;
            if state.history.contains(&change.header.hash) {
                continue;
            }

            match source.apply(state, change) {
                Ok(()) => {}
                // An earlier release accepted some invalid operations, so a trusted change may have them. After a
                // snapshot, however, they may be valid ones that need the replaced history.
                Err(Invalid::Operations(_)) if !source.has_snapshot() => {}
                Err(Invalid::Operations(_) | Invalid::Header) => return Err(Quarantine::Apply),
            }
            self.built.track_heads();
        }
        Ok(())
    }

    /// Applies a change, or refuses it and leaves the value as it was. After an error, the document is unusable.
    fn apply_untrusted(&mut self, chunk: &Bytes, refused: &BTreeSet<ChangeHash>) -> Result<TrialOutcome, Quarantine> {
        // After a refusal, each change takes the longer path, which looks for refused dependencies.
        if refused.is_empty() && self.built.apply_flat(chunk, None) {
            return Ok(TrialOutcome::Accepted);
        }

        let change = match Decoded::from_chunk(chunk) {
            Ok(change) => change,
            Err(hash) => return Ok(TrialOutcome::Refused(hash.unwrap_or(ChangeHash([0; 32])), Quarantine::Apply)),
        };
        let hash = change.header.hash;
        let (source, state) = self.built.full();
        if state.history.contains(&hash) {
            return Ok(TrialOutcome::Accepted);
        }
        if change.header.deps.iter().any(|dep| refused.contains(dep)) {
            return Ok(TrialOutcome::Refused(hash, Quarantine::Ancestor));
        }

        let why = match catch_unwind(AssertUnwindSafe(|| source.apply(state, change))) {
            Ok(Ok(())) => return Ok(TrialOutcome::Accepted),
            Ok(Err(Invalid::Header)) => return Ok(TrialOutcome::Refused(hash, Quarantine::Apply)),
            Ok(Err(Invalid::Operations(_))) => {
                // The source has recorded the change in spite of the error.
                source.pop();
                Quarantine::Apply
            }
            Err(_panic) => Quarantine::Panic,
        };

        // The state holds a part of the change, so rebuild it from the accepted ones.
        *state =
            catch_unwind(AssertUnwindSafe(|| source.build_state(|_| true))).map_err(|_panic| Quarantine::Panic)??;
        Ok(TrialOutcome::Refused(hash, why))
    }

    /// Returns the compacted document and its snapshot, unless compaction would alter reads.
    fn compacted(&mut self, cut: &Cut) -> Option<(Self, Bytes)> {
        let source = self.built.source();
        let (snapshot_bytes, later) = snapshot_at(source, cut)?;

        let mut document = Self::from_snapshot(source.genesis(), cut, &snapshot_bytes)?;
        if !self.built.may_flatten() {
            document.built.forbid_flat();
        }
        document.built.flatten_if_calm();
        document.apply(&later).ok()?;

        // The old changes may go only because the document has just been loaded without them, and reads the same.
        let reads_the_same = document.value() == self.value() && document.conflicts() == self.conflicts();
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

    /// Commits a change without operations, if possible without building a form: a work queue deletes documents that it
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
        let request = self.request(by, edit, receipt.as_ref(), deleted, author);

        let mut style = self.planned(by).map_or(Style::Exact, |(style, _)| style);
        let authored = loop {
            let result = self
                .write(by, &request, style)
                .and_then(|written| self.commit_with_note(by, written, receipt, deleted));
            match (result, style.next()) {
                (Err(EditRefused::TooLarge), Some(next)) => style = next,
                (authored, _) => break authored?,
            }
        };

        // A planned edit must not block the engine's task, so it leaves flattening to the job of the next plan.
        if by.plan.is_none() {
            self.built.flatten_if_calm();
        }
        Ok(authored)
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

        // Repeating a mere renewal is harmless, and its key would stay in every snapshot.
        let receipt = if written.has_effect { receipt } else { None };
        let ops = written.with_note(recreates, receipt, by.replays);
        self.commit(by, &by.message().unwrap_or_default(), ops).map(Some)
    }

    /// Encodes the next local change, without applying it.
    fn seal(&mut self, by: Signature<'_>, message: &str, operations: &Operations) -> Result<Authored, EditRefused> {
        let history = self.built.history();
        let (seq, deps) = history.next(&op::author(&by.actor.0).ok_or(EditRefused::TooLarge)?);
        let start_op = u64::from(history.last_op()) + 1;
        Envelope { deps, actor: by.actor, seq, start_op, wall: by.wall, message }.seal(operations)
    }

    /// Encodes a local change and applies it. On error, the document is unchanged.
    fn commit(&mut self, by: Signature<'_>, message: &str, ops: Vec<Op>) -> Result<Authored, EditRefused> {
        let operations = Operations::from_ops(ops.iter(), op::author(&by.actor.0).as_slice());
        let Authored { chunk, header } = self.seal(by, message, &operations)?;

        if !self.built.apply_flat(&chunk, Some(&header)) {
            let (source, state) = self.built.full();
            let applied = source.apply(state, Decoded { chunk: chunk.clone(), header: header.clone(), ops });
            assert_eq!(applied, Ok(()), "a local change is valid");
        }
        self.joined = None;
        Ok(Authored { chunk, header })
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

    let snapshot_bytes = snapshot::encode(&state, &later)?;
    Some((snapshot_bytes, later.iter().map(|change| change.chunk.clone()).collect()))
}

/// Checks pairs of attempts until one has left surplus elements that this server may remove; see [`repeats`].
fn next_surplus_removal(
    source: &Source,
    state: &mut FullState,
    may_correct: &dyn Fn(&Actor) -> bool,
) -> Option<Correction> {
    while let Some(repeat) = state.repeats.pop_unchecked() {
        let mut attempts = source.changes().iter().filter(|change| repeat.has_attempt(&change.header));
        if let Some(attempt) = attempts.find(|change| may_correct(&change.header.actor))
            && let Some((edit, key)) = repeat.removal(state)
        {
            let editor = AutomergeDocument::editor(&attempt.chunk);
            return Some(Correction { edit, key: Some(key), editor, wall: attempt.header.wall });
        }
    }
    None
}

/// The hash of the empty first change. Its actor is a hash of the document id.
fn genesis(id: &DocumentId) -> ChangeHash {
    /// What BLAKE3 derives from the context "knot 2026 automerge genesis, layout 1".
    const LAYOUT: ContextKey = [
        0x60, 0xfa, 0x76, 0x7d, 0x96, 0x50, 0x96, 0xcd, 0x69, 0xd2, 0x6a, 0xb4, 0xba, 0xd5, 0x77, 0x76, 0xd6, 0xe2,
        0xeb, 0xed, 0x09, 0xe5, 0xa3, 0xdf, 0x26, 0xe0, 0x57, 0x19, 0x92, 0xd0, 0x1a, 0x8c,
    ];
    const ACTOR_LEN: u8 = 16;
    /// The number of dependencies, and the actor's length.
    const BEFORE_ACTOR: [u8; 2] = [0, ACTOR_LEN];
    /// Sequence number 1, first operation 1, time 0, and no message, other actors or columns.
    const AFTER_ACTOR: [u8; 6] = [1, 1, 0, 0, 0, 0];

    let mut hasher = blake3::Hasher::new_from_context_key(&LAYOUT);
    id.hash_into(&mut hasher);
    encode::short_hash([&BEFORE_ACTOR, &hasher.finalize().as_bytes()[..ACTOR_LEN.into()], &AFTER_ACTOR])
}
