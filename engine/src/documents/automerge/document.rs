//! Offers the lower layers to the engine, as an open document that implements [`Document`].
//!
//! | Module | Job |
//! |---|---|
//! | this one | loads, reads and compacts a document, and applies the changes of peers |
//! | [`edits`] | makes a local change from a request or a plan, and applies it |
//! | [`key_records`] | records the idempotency key of a delete, or of an edit that changes nothing |
//! | [`file`](mod@file) | exports the document for the Automerge library |
//!
//! A document uses the same structures, whether it has ever had concurrent changes or not. An edit or a merge visits
//! only the values that it touches: `docs/decisions/one-form.md` explains how.

mod edits;
mod file;
mod key_records;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use knot_json::Flat;
use serde_json::Value;

use crate::documents::automerge::corrections;
use crate::documents::automerge::format::{Encoded, Receipt, chunk, genesis, requests};
use crate::documents::automerge::legacy::{self, LegacyValue};
use crate::documents::automerge::state::{
    Built, DocumentState, HeldChange, Origin, Source, StateImage, provenance, single, snapshot,
};
use crate::documents::automerge::write::{Drafted, Plan, cost};
use crate::documents::lineage::{OperationId, ReplayRecord};
use crate::documents::{
    Actor, Authored, ChangeHeader, Conflict, Correction, Cut, DeadlineEffect, Document, DocumentId, Edit, EditRefused,
    Editor, IdempotencyKey, Lifetime, Lineage, Malformed, NotApplied, Page, Quarantine, Signature, Trial, lifetime,
};
use crate::identity::ChangeHash;
use crate::time::Wall;

/// A JSON document whose changes are Automerge changes.
#[derive(Clone, Debug)]
pub struct AutomergeDocument {
    /// The changes, and the state that is built from them.
    pub(super) built: Built,
    /// What release 0.1.0 reads. It is present only while [its rules](legacy) apply.
    pub(super) legacy_value: Option<Box<LegacyValue>>,
    /// Whether the document has decoded its snapshot, and the image of that was not taken yet.
    has_new_image: bool,
}

impl Document for AutomergeDocument {
    const COMPACTS: bool = true;
    const TAKES_CREATIONS: bool = true;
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
            Some(_) => Some(StateImage::from_stored(image, origin(genesis, snapshot))?),
            None => None,
        };
        let changes = changes.map(|(chunk, hash)| {
            let header = chunk::reread_with(chunk, hash.unwrap_or_else(|| chunk::hash(chunk))).ok()?;
            Some(Authored { chunk: chunk.clone(), header })
        });

        let mut built = Built::from_changes(&Source::new(genesis, image), &changes.collect::<Option<Vec<_>>>()?)?;
        let (source, state) = built.parts();
        (!legacy::may_have_value(source, state)).then(|| Self::from_built(built))
    }

    fn take_image(&mut self, bytes_min: usize) -> Option<Bytes> {
        let image = self.built.source().image().filter(|image| image.bytes().len() >= bytes_min)?;
        std::mem::take(&mut self.has_new_image).then(|| image.bytes().clone())
    }

    fn apply_page(mut self, page: Page<'_>) -> Result<Self, NotApplied> {
        catch_unwind(AssertUnwindSafe(|| self.built.apply_page(page))).map_err(|_panic| NotApplied::Invalid)??;
        self.choose_rules();
        Ok(self)
    }

    fn is_checkpoint_due(&self, bytes_min: usize) -> bool {
        self.built.source().is_checkpoint_due(bytes_min)
    }

    fn checkpoint(&mut self, awaited: &BTreeSet<ChangeHash>) -> Result<Option<Bytes>, NotApplied> {
        let made = catch_unwind(AssertUnwindSafe(|| self.built.checkpoint(awaited)));
        let checkpoint = made.map_err(|_panic| NotApplied::Invalid)??;
        self.has_new_image &= checkpoint.is_none();
        Ok(checkpoint)
    }

    fn resume_checkpoint(
        id: &DocumentId,
        snapshot: Option<(&Cut, &Bytes)>,
        checkpoint: &Bytes,
        needed: &BTreeSet<ChangeHash>,
    ) -> Option<Self> {
        let genesis = genesis(id);
        let image = StateImage::from_stored(checkpoint, origin(genesis, snapshot))?;
        Built::from_checkpoint(Source::new(genesis, Some(image)), needed).map(Self::from_built)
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
        self.apply_request(by, edit, deleted)
    }

    fn edit_unapplied(&mut self, by: Signature<'_>, edit: &Edit, deleted: bool) -> Option<Authored> {
        self.encode_planned(by, edit, deleted)
    }

    fn plan(&mut self, by: Signature<'_>, edit: &Edit, deleted: bool) -> Option<Plan> {
        if *edit == Edit::Delete {
            return None;
        }
        Some(self.plan_for_any_author(by, edit, deleted))
    }

    fn is_slow(&mut self, edit: Option<&Edit>) -> bool {
        !matches!(edit, Some(Edit::Delete)) && cost::takes_long(&mut self.built, self.legacy_value.is_some(), edit)
    }

    fn has_applied(&self, edit: &Edit, editor: Option<&Editor>, key: IdempotencyKey) -> Result<bool, EditRefused> {
        let Some(state) = self.built.state_if_built() else { return Ok(false) };
        let receipt = Receipt::new(key, editor, edit);
        let is_unfinished = || *edit == Edit::Delete && self.lacks_delete(receipt);
        Ok(state.receipts.contains(&receipt)? && !is_unfinished())
    }

    fn editor(bytes: &Bytes) -> Option<Editor> {
        requests::editor(bytes)
    }

    fn lifetime(bytes: &Bytes) -> Option<Lifetime> {
        lifetime::split(chunk::message(bytes)?).0
    }

    fn deadline_effect(bytes: &Bytes) -> DeadlineEffect {
        chunk::message(bytes).map(lifetime::effect).unwrap_or_default()
    }

    fn correction(&mut self, may_correct: &dyn Fn(&Actor) -> bool) -> Option<Correction> {
        // A correction names array elements by their indexes in the view, which a legacy value does not share.
        if self.legacy_value.is_some() || self.built.is_unbuilt() {
            return None;
        }
        let (source, state) = self.built.parts();
        corrections::next(source, state, may_correct)
    }

    fn prepare_corrections(&mut self) {
        if self.legacy_value.is_some() || self.built.is_unbuilt() {
            return;
        }
        corrections::prepare(self.built.state());
    }

    fn value(&mut self) -> Value {
        match &self.legacy_value {
            Some(legacy_value) => Value::Object(legacy_value.value.clone()),
            None => self.built.state().shown().value(),
        }
    }

    fn value_at(&mut self, pointer: &str) -> Option<Value> {
        if self.legacy_value.is_some() {
            return self.value().pointer_mut(pointer).map(Value::take);
        }
        self.built.state().value_at(pointer)
    }

    fn json(&mut self, bytes_max: usize) -> Option<Vec<u8>> {
        if let Some(legacy_value) = &self.legacy_value {
            return serde_json::to_vec(&legacy_value.value).ok();
        }
        let state = self.built.state();
        let is_too_long = !state.is_contested() && state.size_max().json_bytes_min() > bytes_max;
        (!is_too_long).then(|| state.shown().json())
    }

    fn first_value(chunk: &[u8]) -> Option<Vec<u8>> {
        let mut json = Vec::new();
        single::write_first_json(&Encoded::read(chunk)?, &mut Flat::default(), &mut json)?;
        chunk::has_checksum(chunk, chunk::hash(chunk)).then_some(json)
    }

    fn is_ordinary(chunk: &[u8]) -> bool {
        single::is_ordinary(chunk)
    }

    fn conflicts(&mut self) -> Vec<Conflict> {
        match &self.legacy_value {
            Some(legacy_value) => legacy_value.conflicts.clone(),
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

    #[cfg(any(feature = "planted", feature = "self-checks"))]
    fn prune_eagerly(&mut self) {
        self.built.parts().0.prune_eagerly();
    }

    #[cfg(feature = "self-checks")]
    fn suspect_everything(&mut self) {
        self.built.state().may_drift_anywhere = true;
    }

    fn may_have_conflicts(&self) -> bool {
        self.legacy_value.is_some() || self.built.state_if_built().is_some_and(DocumentState::is_contested)
    }

    fn weight(&self) -> usize {
        let legacy_weight = if self.legacy_value.is_some() { self.built.source().weight() } else { 0 };
        self.built.weight() + legacy_weight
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

    /// Whether reads follow the rules of release 0.1.0. An ordinary edit must then precede a drafted change, to
    /// preserve the value.
    pub(crate) const fn has_legacy_value(&self) -> bool {
        self.legacy_value.is_some()
    }

    /// The change that lets release 0.1.0 read a replay. `None` if it needs none, or if that would take long. The next
    /// ordinary edit then does it.
    pub(crate) fn quick_plain_update(&mut self) -> Option<Plan> {
        if self.is_slow(Some(&Edit::empty())) {
            return None;
        }

        let state = self.built.state();
        let update = Drafted::plain_update(state, ReplayRecord::default());
        if update.is_empty() {
            state.forget_drift();
            return None;
        }
        Some(Plan::from_draft(update))
    }

    pub(super) const fn from_built(built: Built) -> Self {
        Self { built, legacy_value: None, has_new_image: false }
    }

    fn from_snapshot(genesis: ChangeHash, cut: &Cut, snapshot_bytes: &Bytes) -> Option<Self> {
        let state = catch_unwind(AssertUnwindSafe(|| snapshot::decode(genesis, cut, snapshot_bytes))).ok()??;
        let source =
            Source::new(genesis, Some(StateImage::new(&state, &[], origin(genesis, Some((cut, snapshot_bytes))))));
        Some(Self { has_new_image: true, ..Self::from_built(Built::with_state(source, state)) })
    }

    /// Decides which rules serve reads. Call it after applying the changes of others.
    fn choose_rules(&mut self) {
        let (source, state) = self.built.parts();
        self.legacy_value =
            catch_unwind(AssertUnwindSafe(|| legacy::value(source, state).map(Box::new))).unwrap_or_default();
    }

    /// Returns the compacted document and its snapshot, unless compaction would alter reads.
    fn compacted(&mut self, cut: &Cut) -> Option<(Self, Bytes)> {
        let (source, state) = self.built.parts();
        let (snapshot_bytes, later) = snapshot_at(source, state, cut)?;

        let mut document = Self::from_snapshot(source.genesis(), cut, &snapshot_bytes)?;
        document.apply(&later).ok()?;

        // The old changes may go only because the document has just been loaded without them, and reads the same.
        let reads_the_same =
            document.json(usize::MAX) == self.json(usize::MAX) && document.conflicts() == self.conflicts();
        reads_the_same.then_some((document, snapshot_bytes))
    }
}

fn origin(genesis: ChangeHash, snapshot: Option<(&Cut, &Bytes)>) -> Origin {
    Origin::new(genesis, snapshot.map(|(cut, bytes)| (cut, &bytes[..])))
}

/// Encodes the state at `cut`, and returns it with the changes after the cut.
fn snapshot_at(whole: &Source, whole_state: &DocumentState, cut: &Cut) -> Option<(Bytes, Vec<Bytes>)> {
    // The cut names the last change of each actor before it, so sequence numbers tell on which side a change lies.
    let mut last_seqs: BTreeMap<&[u8], u64> = BTreeMap::new();
    for kept in cut.kept() {
        let last_seq = last_seqs.entry(&kept.actor).or_default();
        *last_seq = kept.seq.max(*last_seq);
    }
    let is_before = |header: &ChangeHeader| last_seqs.get(&header.actor.0[..]).is_some_and(|seq| header.seq <= *seq);

    let later: Vec<&HeldChange> = whole.changes().iter().filter(|change| !is_before(&change.header)).collect();
    let is_later = |hash: &ChangeHash| later.iter().any(|change| change.header.hash == *hash);
    if legacy::forbids_cut(cut, &later) || whole_state.repeats.forbids_cut(is_later) {
        return None;
    }

    let (source, state) = whole.rebuilt(is_before).ok()?;
    let is_at_cut = state.history.heads().iter().collect::<BTreeSet<_>>() == cut.heads().collect();
    // A snapshot cannot hold a legacy value.
    if !is_at_cut || legacy::value(&source, &state).is_some() {
        return None;
    }

    let snapshot_bytes = snapshot::encode(state, &later)?;
    Some((snapshot_bytes, later.iter().map(|change| change.chunk.clone()).collect()))
}
