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
//! client's next edit, `b`, builds on `a` and not on `x`. So the replay of `a` [carries](carried) the encoded `a`, and
//! every server that holds the replay can rebuild the branch.
//!
//! The actor of a branch change derives from its request. Two attempts of one request thus replay the same change, and
//! a [correction](crate::documents::automerge::corrections) makes them count once.

mod carried;
mod summary;

use std::collections::BTreeSet;

use serde_json::Value;

pub(crate) use self::carried::join as carried_change;
pub(crate) use self::summary::ChangeSummary;
use super::counterparts::{Counterparts, SeenAttempts, Traces};
use super::fate::{self, Fate};
use super::naming;
use super::old_log::{LateChange, OldLog};
use super::permit::Permit;
use super::retried_puts::RetriedPuts;
use super::translation::Translation;
use super::unseen_duplicates::KnownDuplicates;
use crate::documents::automerge::document::AutomergeDocument;
use crate::documents::automerge::format::{Id, Receipt, author, delete_after, links};
use crate::documents::automerge::state::DocumentState;
use crate::documents::automerge::write::{Drafted, Plan, Style};
use crate::documents::{
    Actor, Authored, DOCUMENT_BYTES_MAX, Document, Edit, EditRefused, Editor, IdempotencyKey, JSON_NODES_MAX, Signature,
};
use crate::faults::Faults;
use crate::identity::ChangeHash;
use crate::knob;
use crate::time::Wall;

/// A client's version holds about this many bytes of encoded changes, or more if the document is larger.
const HELD_BYTES_MAX: usize = 1 << 20;
/// A smaller branch change is taken to fit into its replay, without encoding that as a test.
const SMALL_CHANGE_BYTES: usize = 4 << 10;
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
    log: OldLog,
    seen_attempts: SeenAttempts,
    duplicates: KnownDuplicates,
    /// The log has a write that would beat the client's delete in a merge.
    has_unseen_writes: bool,
}

impl KeyedEdit<'_> {
    /// The head of the client's version after this edit, if one of these changes has carried it out.
    pub(crate) fn head_among(&self, changes: &[&ChangeSummary]) -> Option<ChangeHash> {
        let receipt = self.receipt();
        let mut attempts = changes.iter().filter(|change| change.request == Some(receipt));
        if *self.edit == Edit::Delete {
            return attempts.find_map(|attempt| delete_after(&attempt.header, changes.iter().map(|it| &it.header)));
        }

        let attempt = attempts.next()?;
        Some(attempt.carries.unwrap_or(attempt.header.hash))
    }

    fn receipt(&self) -> Receipt {
        Receipt::new(self.key, self.editor, self.edit)
    }
}

impl ClientVersion {
    /// The version at which the client's branch forks off.
    pub(crate) fn new(mut document: AutomergeDocument) -> Self {
        Self {
            log: OldLog::from_state(document.built.state().clone()),
            document,
            seen_attempts: SeenAttempts::default(),
            duplicates: KnownDuplicates::default(),
            has_unseen_writes: false,
        }
    }

    /// Adds the next of the client's earlier branch changes. Returns `None` if it is invalid.
    pub(crate) fn with_branch_change(mut self, Authored { chunk, header }: &Authored) -> Option<Self> {
        self.forget_history()?;
        let trial = self.document.trial(std::slice::from_ref(chunk)).ok().filter(|trial| trial.refused.is_empty())?;
        let is_late = true;
        self.log.push(chunk, header, is_late)?;
        Some(Self { document: trial.document, ..self })
    }

    /// Drops the encoded changes and the overwritten values, if they have grown. The client's next change can name only
    /// what its version still has. After `None`, the version is unusable.
    pub(crate) fn forget_history(&mut self) -> Option<()> {
        let is_due = self.document.is_checkpoint_due(knob!("branch_held_bytes", HELD_BYTES_MAX));
        if is_due && self.document.checkpoint(&BTreeSet::new()).ok()?.is_some() {
            let repeated = self.log.state().repeated().clone();
            self.log.prune(0, &repeated)?;
        }
        Some(())
    }

    pub(crate) fn exists(&mut self) -> bool {
        self.document.exists()
    }

    /// Takes note of changes in the log that the version lacks.
    pub(crate) fn handle_unseen(&mut self, unseen: &[&ChangeSummary]) {
        for ChangeSummary { header, is_silent, based_request, .. } in unseen {
            // The version may have the same request from another change.
            if based_request.is_some_and(|request| self.has_request(&request))
                && let (Some(author), Ok(counter), Ok(ops)) =
                    (author(&header.actor.0), header.start_op.try_into(), header.ops.try_into())
            {
                self.seen_attempts.insert(Id { counter, author }, ops);
            } else if !is_silent {
                self.has_unseen_writes = true;
            }
        }
    }

    /// Whether one of the `unseen` changes carries out a request that the version or another of them has too, and so
    /// may have duplicated an element. The replays of a branch do not count, since their elements unite.
    pub(crate) fn may_lack_duplicates(&self, unseen: &[&ChangeSummary]) -> bool {
        let unbased = unseen.iter().filter(|change| change.based_request.is_none());
        let mut requests = unbased.filter_map(|change| change.request);
        let mut earlier = BTreeSet::new();
        requests.any(|request| self.has_request(&request) || !earlier.insert(request.hashes()))
    }

    /// Takes the [duplicates](super::unseen_duplicates) from a document that was built from before this version. The
    /// present document does not suffice, because its snapshot may replace both attempts.
    pub(crate) fn add_duplicates_of(&mut self, merged: &mut AutomergeDocument) {
        self.duplicates.add_those_of(merged.built.state());
    }

    /// Whether the log has no write that would beat the client's delete in a merge.
    pub(crate) const fn has_seen_all_writes(&self) -> bool {
        !self.has_unseen_writes
    }

    /// Makes the client's edit, which is no delete. Returns `None` if it has no effect.
    pub(crate) fn into_branch(self, request: KeyedEdit<'_>) -> Result<Option<Branch>, EditRefused> {
        let Self { mut document, mut log, seen_attempts, duplicates, .. } = self;
        let receipt = request.receipt();
        let Some(last) = write_branch_change(&mut document, request.edit, receipt)? else { return Ok(None) };

        let previous = (!log.changes().is_empty()).then(|| log.state().clone());
        let is_late = true;
        log.push(&last.chunk, &last.header, is_late).expect("the change has just been applied");
        log.index_changes();
        Ok(Some(Branch { document, log, last, receipt, previous, seen_attempts, duplicates }))
    }

    fn has_request(&self, request: &Receipt) -> bool {
        self.log.state().receipts.attempts_of(request) > 0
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

    /// Estimates its memory in bytes: the document, and two more copies of its state.
    pub(crate) fn weight(&self) -> usize {
        self.document.weight() + 2 * self.log.state().weight()
    }

    /// The version for the client's next edit. That must be no delete, which depends on all unseen writes.
    pub(crate) fn into_version(self) -> ClientVersion {
        let Self { document, log, seen_attempts, duplicates, .. } = self;
        ClientVersion { document, log, seen_attempts, duplicates, has_unseen_writes: true }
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
        naming::name_branch_change(&mut drafted, change);
        let plan = self.carrying_last(drafted, document).with_key(self.receipt.key());
        Ok(DraftedReplay { plan, is_stranded: !as_rivals.is_empty() })
    }

    /// Makes a replay [carry](carried) its branch change, or else leaves that to the changes after it.
    fn carrying_last(&self, mut replay: Drafted, document: &mut AutomergeDocument) -> Plan {
        let (text, parts) = carried::texts_of_parts(&self.last);
        if parts.len() == 1 {
            let mut whole = replay.clone();
            whole.carry(&carried::whole_text(&self.last));
            if self.last.chunk.len() <= SMALL_CHANGE_BYTES || document.has_room_for(&whole) {
                return Plan::from_draft(whole);
            }
        }

        replay.carry(&text);
        Plan::from_draft(replay).with_carried_parts(parts)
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

/// Applies an edit to a client's version, in the first style that fits into a change.
fn write_branch_change(
    version: &mut AutomergeDocument,
    edit: &Edit,
    receipt: Receipt,
) -> Result<Option<Authored>, EditRefused> {
    // Every server must make the same change, so it has no time, and ignores what this state has tried before.
    let (author, _) = links::branch_name(receipt);
    let actor = Actor(author.to_vec().into());
    let by = Signature::new(&actor, Wall(0));
    version.built.state().edits_without_plain = 0;

    // Release 0.1.0 reads no branch, so it needs no copies for the plain tree. A creation has none anyway. But without
    // copies, each value needs a role in the note, so a large edit may fit only in the styles of an ordinary one.
    let is_deleted = !version.exists();
    let styles: &[Style] =
        if is_deleted { &[Style::Exact] } else { &[Style::MergedOnly, Style::Exact, Style::WholeArrays] };
    let mut results = styles.iter().map(|style| version.apply_to_branch(by, edit, receipt, is_deleted, *style));
    results.find(|result| !matches!(result, Err(EditRefused::TooLarge))).unwrap_or(Err(EditRefused::TooLarge))
}
