//! Writes an edit of an earlier version, as the replay of a change that its client could have made.
//!
//! A client that has edited version V holds, in effect, a *branch* of the history. The server builds V, makes the
//! client's change on it, and replays that branch change on the present document:
//!
//! ```text
//! the log:     V --- x --- replay of a --- y --- replay of b
//!               \
//! the branch:    a --- b
//! ```
//!
//! A branch change never enters the log, because stability rounds rely on members not building on old versions. But the
//! client's next edit, `b`, builds on `a` and not on `x`. So the replay of `a` carries the encoded `a` in a string, and
//! every server that holds the replay can rebuild the branch.
//!
//! The actor of a branch change derives from its request. Two attempts of one request thus replay the same change, and
//! a [correction](crate::documents::automerge::corrections) makes them count once.

use std::collections::BTreeSet;

use bytes::Bytes;
use data_encoding::BASE64_NOPAD;
use serde_json::Value;

use super::counterparts::{Counterparts, SeenAttempts, Traces};
use super::fate::{self, Fate};
use super::naming;
use super::old_log::{LateChange, OldLog};
use super::permit::Permit;
use super::retried_puts::RetriedPuts;
use super::translation::Translation;
use super::unseen_duplicates::KnownDuplicates;
use crate::documents::automerge::document::AutomergeDocument;
pub(crate) use crate::documents::automerge::format::requests::is_silent;
use crate::documents::automerge::format::{Encoded, Receipt, branch_request, delete_after, direct_request, links};
use crate::documents::automerge::state::DocumentState;
use crate::documents::automerge::trees::{Datum, Pool, StepAction, TreeSteps};
use crate::documents::automerge::write::{Plan, Style};
use crate::documents::{
    Actor, Authored, CHANGE_OPS_MAX, ChangeHeader, DOCUMENT_BYTES_MAX, Document, Edit, EditRefused, Editor,
    IdempotencyKey, JSON_NODES_MAX, Signature,
};
use crate::faults::Faults;
use crate::identity::ChangeHash;
use crate::time::Wall;

/// Starts the text of a carried change.
const CARRIED_PREFIX: &str = "kb1";
/// A merge may pass the limits of an edit, up to the size of two full documents. The values of conflicts count too.
const MERGED_NODES_MAX: usize = 2 * JSON_NODES_MAX;
const MERGED_BYTES_MAX: usize = 2 * DOCUMENT_BYTES_MAX;

/// The changes that a client has made since its base. The document still lacks the replay of the last one.
#[derive(Debug)]
#[doc(hidden)]
pub struct Branch {
    /// The client's version, with the last change.
    document: AutomergeDocument,
    log: OldLog,
    last: Authored,
    receipt: Receipt,
    /// The branch before its last change, unless that is its only one.
    previous: Option<DocumentState>,
    seen_attempts: SeenAttempts,
    duplicates: KnownDuplicates,
    /// The changes that the client's first version lacks, until an edit needs the duplicates among them.
    unsearched: Vec<Bytes>,
}

/// The replay of a branch's last change.
pub(crate) struct DraftedReplay {
    pub(crate) plan: Plan,
    /// The change has written into a removed value, which reads then list as a conflict.
    pub(crate) is_stranded: bool,
}

/// An edit with all that identifies its request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyedEdit<'a> {
    pub(crate) edit: &'a Edit,
    pub(crate) editor: Option<&'a Editor>,
    pub(crate) key: IdempotencyKey,
}

/// The version that a client has edited.
pub(crate) struct ClientVersion {
    /// It includes the earlier changes of the client's branch.
    document: AutomergeDocument,
    /// The changes of the log that it lacks. After [`Branch::into_version`], only those that have arrived since.
    unseen: Vec<Bytes>,
    /// What the previous edit of the branch has computed, if that was kept.
    log: Option<OldLog>,
    seen_attempts: SeenAttempts,
    duplicates: KnownDuplicates,
    /// The changes that the client's first version lacks, until an edit needs the duplicates among them.
    unsearched: Vec<Bytes>,
}

impl KeyedEdit<'_> {
    /// The head of the client's version after this edit, if one of these changes has carried it out.
    pub(crate) fn head_among(&self, changes: &[Authored]) -> Option<ChangeHash> {
        let receipt = self.receipt();
        let mut attempts = changes.iter().filter(|change| direct_request(&change.chunk) == Some(receipt));
        if *self.edit == Edit::Delete {
            return attempts.find_map(|attempt| delete_after(&attempt.header, changes.iter().map(|it| &it.header)));
        }

        let attempt = attempts.next()?;
        Some(carried_change(&attempt.chunk).map_or(attempt.header.hash, |carried| carried.header.hash))
    }

    fn receipt(&self) -> Receipt {
        Receipt::new(self.key, self.editor, self.edit)
    }
}

impl ClientVersion {
    pub(crate) fn new(document: AutomergeDocument, unseen: Vec<Bytes>) -> Self {
        let seen_attempts = SeenAttempts::default();
        let unsearched = unseen.clone();
        Self { document, unseen, log: None, seen_attempts, duplicates: KnownDuplicates::default(), unsearched }
    }

    pub(crate) fn exists(&mut self) -> bool {
        self.document.exists()
    }

    /// Whether the log has no write that would beat the client's delete in a merge.
    pub(crate) fn has_seen_all_writes(&mut self) -> bool {
        let state = self.document.built.state();
        self.unseen.iter().all(|chunk| is_silent(chunk) || is_seen_attempt(state, chunk))
    }

    /// Makes the client's edit, which is no delete. Returns `None` if it has no effect.
    pub(crate) fn into_branch(mut self, request: KeyedEdit<'_>) -> Result<Option<Branch>, EditRefused> {
        let is_of_branch = |header: &ChangeHeader| links::is_branch_actor(&header.actor.0);
        let (source, state) = self.document.built.parts();
        let previous = source.changes().last().is_some_and(|last| is_of_branch(&last.header)).then(|| state.clone());
        let is_deleted = !state.exists();

        for chunk in self.unseen.iter().filter(|chunk| is_seen_attempt(state, chunk)) {
            let change = Encoded::read(chunk).expect("its note was read");
            self.seen_attempts.insert(change.first, change.len());
        }

        // Every server must make the same change, so it has no time.
        let receipt = request.receipt();
        let (author, _) = links::branch_name(receipt);
        let actor = Actor(author.to_vec().into());
        let by = Signature::new(&actor, Wall(0));

        // Release 0.1.0 reads no branch, so it needs no copies for the plain tree. A creation has none anyway.
        let style = if is_deleted { Style::Exact } else { Style::MergedOnly };
        let Some(last) = self.document.apply_to_branch(by, request.edit, receipt, is_deleted, style)? else {
            return Ok(None);
        };

        let Self { mut document, log, seen_attempts, mut duplicates, mut unsearched, .. } = self;
        let log = match log {
            Some(log) => log.with_last_changes_of(&document, 1),
            None => OldLog::new(&document, &is_of_branch),
        };
        let log = log.expect("the changes have just been applied");

        if log.changes().last().is_some_and(|change| !change.removed_elements(log.tree()).is_empty()) {
            duplicates.search_log(&mut document, &std::mem::take(&mut unsearched));
        }
        Ok(Some(Branch { document, log, last, receipt, previous, seen_attempts, duplicates, unsearched }))
    }
}

impl Branch {
    /// The only head of the client's version.
    pub(crate) const fn head(&self) -> ChangeHash {
        self.last.header.hash
    }

    /// The number of its changes.
    pub(crate) fn len(&self) -> usize {
        self.log.changes().len()
    }

    /// Estimates its memory in bytes: the document, two more copies of its state, and the unsearched changes.
    pub(crate) fn weight(&self) -> usize {
        self.document.weight() + 2 * self.log.state().weight() + self.unsearched.iter().map(Bytes::len).sum::<usize>()
    }

    /// The version for the client's next edit, which must be no delete. The log has gained the `newer` changes.
    pub(crate) fn into_version(self, newer: Vec<Bytes>) -> ClientVersion {
        let Self { document, log, seen_attempts, duplicates, unsearched, .. } = self;
        ClientVersion { document, unseen: newer, log: Some(log), seen_attempts, duplicates, unsearched }
    }

    /// Whether the last change creates the document.
    pub(crate) fn creates(&self) -> bool {
        self.log.changes().last().is_some_and(|last| last.created.is_some())
    }

    /// The operations that replay the last change. They must be the document's next change.
    pub(crate) fn plan(&self, document: &mut AutomergeDocument) -> Result<Plan, EditRefused> {
        self.draft(document).map(|replay| replay.plan)
    }

    /// The value of the client's version, with the last change.
    pub(crate) fn value(&self) -> Value {
        self.log.state().shown().value()
    }

    /// Like [`Branch::plan`], but also tells whether the edit will show.
    pub(crate) fn draft(&self, document: &mut AutomergeDocument) -> Result<DraftedReplay, EditRefused> {
        let present = &*document.built.state();
        let (change, earlier) = self.log.changes().split_last().expect("a branch has a change");
        if !change.added.is_empty() {
            self.check_size(present, change.added.len())?;
        }

        let mut traces = Traces::with_seen_attempts(self.seen_attempts.clone());
        for replayed in earlier {
            traces.follow_links(replayed, present);
        }

        let permit = Permit {
            own: BTreeSet::from([change.actor()]),
            purged: BTreeSet::new(),
            writes_for_others: false,
            counts_for_others: false,
            may_revive: true,
            yields: false,
            faults: Faults::NONE,
        };
        let counterparts = Counterparts::new(&self.log, present, &mut traces);
        let is_in_scope = true;
        if fate::decide(change, &counterparts, &permit, is_in_scope) != Fate::Due {
            return Err(EditRefused::BaseReplaced);
        }

        let retried_puts = RetriedPuts::default();
        let mut translation = Translation::new(change, counterparts, &permit, &retried_puts);
        translation.remove_duplicates(&self.duplicates_in(present, change));
        let (mut drafted, as_rivals) = translation.with_previous(self.previous.as_ref()).run();
        naming::carry_original(
            &mut drafted,
            change,
            &format!("{CARRIED_PREFIX}{}", BASE64_NOPAD.encode(&self.last.chunk)),
        );
        Ok(DraftedReplay {
            plan: Plan::from_draft(drafted).with_key(self.receipt.key()),
            is_stranded: !as_rivals.is_empty(),
        })
    }

    /// The duplicates that matter to `change`. A second attempt may have arrived since the log was read.
    fn duplicates_in(&self, present: &DocumentState, change: &LateChange) -> KnownDuplicates {
        if change.removed_elements(self.log.tree()).is_empty() {
            return KnownDuplicates::default();
        }

        let mut duplicates = self.duplicates.clone();
        duplicates.add_those_of(present);
        duplicates
    }

    /// The edit was checked only against the client's version, which stays small however many clients add to it.
    fn check_size(&self, present: &DocumentState, added_nodes: usize) -> Result<(), EditRefused> {
        let size = present.size_max();
        if size.nodes + added_nodes > MERGED_NODES_MAX {
            return Err(EditRefused::TooManyNodes);
        }
        if size.bytes + self.last.chunk.len() > MERGED_BYTES_MAX {
            return Err(EditRefused::DocumentTooLarge);
        }
        Ok(())
    }
}

/// The branch change that a change of the log carries. A leaf can forge one, so it needs a trial.
pub(crate) fn carried_change(chunk: &[u8]) -> Option<Authored> {
    branch_request(chunk)?;

    let mut pool = Pool::default();
    let mut change = TreeSteps::decode(chunk, &mut pool).ok()?;
    change.take_note(&mut pool).ok()?;
    let [.., carrier, _clears_scratch_field] = change.steps[..] else { return None };
    let StepAction::Set(Datum::Text(text)) = carrier.action else { return None };

    let encoded = pool.text(text).strip_prefix(CARRIED_PREFIX)?;
    let chunk = Bytes::from(BASE64_NOPAD.decode(encoded.as_bytes()).ok()?);
    let header = AutomergeDocument::header(&chunk).ok()?;
    let is_plausible = header.ops <= CHANGE_OPS_MAX && links::is_branch_actor(&header.actor.0);
    is_plausible.then_some(Authored { chunk, header })
}

/// Whether a change carries out a request that the client's version has from another change.
fn is_seen_attempt(version: &DocumentState, chunk: &[u8]) -> bool {
    branch_request(chunk).is_some_and(|request| version.receipts.attempts_of(&request) > 0)
}
