//! What clients and operators have seen of a run, and the faults that were injected. Level 2 adds what machines have
//! written to their disks, and the containers that they have started.
//!
//! The clients fill the [`History`], and the checkers read it. A *mark* is the number of an edit, which the edit leaves
//! in its document, and an *attempt* is one request for that edit. An edit is *listed* if a server reports it as
//! unplaced, or a leaf as refused. A *loss* is an interval whose writes a machine may have lost with its disk.
//!
//! Each workload has its own documents: *boards* get concurrent edits of an array and a title; *notes* hold secrets
//! that rights protect; *shelves* have a schema and a quota.

pub(crate) mod access;
pub(crate) mod administration;
pub(crate) mod credentials;
pub(crate) mod keys;
pub(crate) mod large;
pub(crate) mod leaf_logins;
pub(crate) mod logins;
pub(crate) mod marks;
pub(crate) mod members;
pub(crate) mod operations;
pub(crate) mod prices;
pub(crate) mod revocations;
pub(crate) mod secrets;
pub(crate) mod shelves;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeBounds;
use std::time::Duration;

use knot_engine::Instant;
use serde_json::Value;

use self::marks::Marks;
pub(crate) use self::secrets::Location;
use self::secrets::{RightsChange, Secret, Setting, Sighting};
use super::scenario::{Step, Swarm, Verb, View};
use crate::harness::{Archive, Fenced, Findings, Loss, is_refusal};
use crate::scenario::{Fault, Target};

/// A write that takes this long has waited for its leaf's server.
const SLOW_WRITE: Duration = Duration::from_millis(250);

/// Everything that the clients have recorded in one run.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// The faults as they have happened, if the level can delay them until a mark.
    pub(crate) faults: Option<Vec<Fault>>,
    /// The attempts of all edits, in the order of sending.
    pub(crate) writes: Vec<Write>,
    pub(crate) reads: Vec<Read>,
    pub(crate) queries: Vec<Query>,
    /// The connections to the feed. Those of one collection and view are in time order.
    pub(crate) feeds: Vec<FeedSession>,
    pub(crate) windows: Vec<WindowSession>,
    pub(crate) shelf_writes: Vec<shelves::ShelfWrite>,
    pub(crate) final_shelves: Option<shelves::Shelves>,
    pub(crate) price_imports: Vec<prices::PriceImport>,
    pub(crate) logins: logins::Logins,
    /// In the order of their ends.
    pub(crate) leaf_logins: Vec<leaf_logins::LeafLogin>,
    pub(crate) revocations: revocations::Revocations,
    pub(crate) access: access::Access,
    pub(crate) credentials: credentials::Credentials,
    pub(crate) rotation: keys::Rotation,
    pub(crate) views: Vec<MemberView>,
    /// In time order. Only level 2 reads the logs.
    pub(crate) member_changes: Vec<members::MemberChange>,
    pub(crate) claims: Vec<SyncClaim>,
    pub(crate) completeness: Vec<CompletenessAnswer>,
    /// The polls of the final audit in which a machine was not in sync.
    pub(crate) lags: Vec<Lag>,
    pub(crate) trimmed: Vec<TrimCount>,
    /// The secrets, by number.
    pub(crate) secrets: BTreeMap<u32, Secret>,
    pub(crate) sightings: Vec<Sighting>,
    /// The changes of rights, in the order of sending.
    pub(crate) rights: Vec<RightsChange>,
    pub(crate) operator_actions: Vec<OperatorAction>,
    pub(crate) administration: administration::Administration,
    pub(crate) operations: operations::Operations,
    /// The intervals in which a server refused writes because it had met a copy of itself.
    pub(crate) fenced: Vec<Fenced>,
    /// How often the harness has force-left a member that held trimming back.
    pub(crate) force_leaves: u64,
    /// All changes that servers have committed, if a run at level 2 trims.
    pub(crate) archive: Option<Archive>,
    pub(crate) losses: Vec<Loss>,
    pub(crate) own: Vec<WorkloadResult>,
    pub(crate) applications: Vec<Application>,
    /// The result of the final audit. It is `None` if the run ended early, or its scenario is plain.
    pub(crate) end: Option<Result<FinalState, NotInSync>>,
}

/// One attempt of an edit.
#[derive(Debug)]
pub(crate) struct Write {
    /// The request's index in the scenario.
    pub(crate) id: usize,
    pub(crate) step: Step,
    pub(crate) sent: Instant,
    /// If the request had a causal token: the index of the write that returned it.
    pub(crate) token_of: Option<usize>,
    /// The marks that the client has read and that this write deletes, removes or overwrites.
    pub(crate) seen: BTreeSet<u32>,
    /// The whole document that a `put` sends. Other actions have none.
    pub(crate) body: Option<Value>,
    /// The reply is `None` if no whole response has arrived.
    pub(crate) reply: Option<Reply>,
    /// If the reply counts other servers: what each of them showed right afterwards.
    pub(crate) witnesses: Vec<Lookup>,
}

/// The response to a write.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) at: Instant,
    pub(crate) status: u16,
    pub(crate) created: bool,
    pub(crate) changed: bool,
    /// The value of the counter after an increment.
    pub(crate) total: Option<u64>,
    /// The number of other servers that have confirmed the write.
    pub(crate) held_by: usize,
    /// The causal token.
    pub(crate) token: Option<String>,
    pub(crate) error: String,
}

/// A step `read` with its result.
#[derive(Debug)]
pub(crate) struct Read {
    /// The request's index in the scenario.
    pub(crate) id: usize,
    pub(crate) step: Step,
    /// If the request had a causal token: the index of the write that returned it.
    pub(crate) token_of: Option<usize>,
    /// The same for a second token, from another server.
    pub(crate) other_token_of: Option<usize>,
    pub(crate) lookup: Lookup,
    /// A leaf has answered 404, has then reported no problem, and has answered 404 again.
    pub(crate) is_denied_twice: bool,
}

/// A GET of one document, and then the machine's unplaced or refused edits of it.
#[derive(Clone, Debug)]
pub(crate) struct Lookup {
    pub(crate) node: usize,
    pub(crate) is_on_leaf: bool,
    pub(crate) sent: Instant,
    pub(crate) answered: Instant,
    /// The error of a failed GET is its status and message.
    pub(crate) state: Result<DocumentState, String>,
    /// `None` if the machine did not answer.
    pub(crate) listed: Option<Vec<ListedEdit>>,
}

/// A document as one GET has returned it.
#[derive(Clone, Debug, Default)]
pub(crate) struct DocumentState {
    /// The status is 200, 404 for an unknown document, or 410 for a deleted one.
    pub(crate) status: u16,
    pub(crate) etag: String,
    pub(crate) value: Value,
    pub(crate) marks: Marks,
    /// Null if the read did not ask for them.
    pub(crate) conflicts: Value,
    /// The marks that the values of the conflicts show.
    pub(crate) in_conflicts: BTreeSet<u32>,
    pub(crate) expires_in_s: Option<u64>,
}

/// An unplaced edit of a server, or a refused change of a leaf.
#[derive(Clone, Debug)]
pub(crate) struct ListedEdit {
    pub(crate) node: usize,
    /// The document's name, as [`DocumentId`](knot_engine::documents::DocumentId) prints it.
    pub(crate) document: String,
    pub(crate) number: u64,
    /// The server has yet to replay it.
    pub(crate) is_pending: bool,
    /// It holds a version of the whole document, which replaces the current one when it is applied.
    pub(crate) is_whole: bool,
    /// It adds the losers of conflicts to a leaf's entry of a whole document.
    pub(crate) has_only_losers: bool,
    /// The value that the entry shows, or null for a delete.
    pub(crate) value: Value,
}

/// The operator has applied a listed edit.
#[derive(Debug)]
pub(crate) struct Application {
    pub(crate) entry: ListedEdit,
    pub(crate) before: DocumentState,
    /// A client has set [`marks::LATER`] there since the listing.
    pub(crate) has_later_write: bool,
    /// The document and its listed edits on the same machine, a moment later.
    pub(crate) after: Lookup,
}

/// A query for an element of a document's array, between two reads of that document.
#[derive(Debug)]
pub(crate) struct Query {
    pub(crate) step: Step,
    pub(crate) at: Instant,
    pub(crate) element: u64,
    pub(crate) etag_before: String,
    pub(crate) etag_after: String,
    pub(crate) rows: Vec<Value>,
}

/// A machine has said that it and a peer held the same data at some time.
#[derive(Debug)]
pub(crate) struct SyncClaim {
    pub(crate) step: Step,
    pub(crate) agreed: Instant,
    /// One of the two machines.
    pub(crate) author: usize,
    /// What the other one has shown of the step's document afterwards.
    pub(crate) lookup: Lookup,
}

/// A server has said whether it holds all that its cluster has written to the scope of the step's document.
#[derive(Debug)]
pub(crate) struct CompletenessAnswer {
    pub(crate) step: Step,
    /// When the client asked.
    pub(crate) at: Instant,
    /// The answer is that of a list, and not of the status.
    pub(crate) is_list: bool,
    pub(crate) is_complete: bool,
    /// The server has said that it is ready, after it had shown a user of the setup.
    pub(crate) is_ready_with_data: bool,
    /// If it is complete or ready with data: what the server has shown of that document afterwards.
    pub(crate) lookup: Option<Lookup>,
}

/// A poll of the final audit that has found a machine out of sync. Consecutive ones show how long settling took.
#[derive(Debug)]
pub(crate) struct Lag {
    /// Counts the audit's polls from 1.
    pub(crate) poll: usize,
    pub(crate) at: Instant,
    pub(crate) node: usize,
    pub(crate) why: String,
}

/// The result of a step `history`.
#[derive(Debug)]
pub(crate) struct TrimCount {
    pub(crate) step: Step,
    pub(crate) at: Instant,
    /// The number of the document's changes that the server has trimmed.
    pub(crate) changes: u64,
}

/// A step that the operator has carried out.
#[derive(Debug)]
pub(crate) struct OperatorAction {
    pub(crate) step: Step,
    /// When the operator began.
    pub(crate) at: Instant,
}

/// What `run` or `check` of a program's own workload has returned.
#[derive(Debug)]
pub(crate) struct WorkloadResult {
    pub(crate) name: &'static str,
    pub(crate) result: Result<(), String>,
}

/// Why a machine is not in sync after the faults.
#[derive(Debug)]
pub(crate) struct NotInSync {
    pub(crate) node: usize,
    pub(crate) why: String,
}

/// One connection to the feed. It resumes from the last id of the earlier sessions with its collection and view.
#[derive(Debug)]
pub(crate) struct FeedSession {
    pub(crate) collection: String,
    pub(crate) view: View,
    pub(crate) node: usize,
    pub(crate) at: Instant,
    pub(crate) ended: Instant,
    pub(crate) events: Vec<FeedEvent>,
}

/// One connection to a feed of the first documents by their time of modification. Writes had paused before its end.
#[derive(Debug)]
pub(crate) struct WindowSession {
    pub(crate) step: Step,
    pub(crate) at: Instant,
    pub(crate) ended: Instant,
    pub(crate) size: usize,
    pub(crate) is_descending: bool,
    /// The reader has asked only for the documents that lack mark 1 or have mark 2.
    pub(crate) is_filtered: bool,
    pub(crate) events: Vec<FeedEvent>,
    /// Some of the events arrived after the list had been requested.
    pub(crate) has_later_events: bool,
    /// When the reader stopped, the machine had yet to replay an edit in the collection.
    pub(crate) awaits_replay: bool,
    /// The whole collection during that pause, in key order.
    pub(crate) rows: Value,
    /// The number of documents with an array, as the machine has counted them during that pause.
    pub(crate) count: u64,
}

/// One server-sent event.
#[derive(Debug)]
pub(crate) struct FeedEvent {
    pub(crate) name: String,
    pub(crate) id: Option<String>,
    pub(crate) data: Value,
}

/// One server's list of members.
#[derive(Debug)]
pub(crate) struct MemberView {
    pub(crate) at: Instant,
    /// The names of the members that are alive or suspect.
    pub(crate) live: Vec<String>,
    pub(crate) failed: usize,
}

/// The state on which all machines agree after the faults.
#[derive(Debug)]
pub(crate) struct FinalState {
    pub(crate) at: Instant,
    /// The documents that are neither deleted nor expired.
    pub(crate) documents: BTreeMap<Target, DocumentState>,
    pub(crate) listed: Vec<ListedEdit>,
    /// The boards that a list with `conflicts=true` returns, with their conflicts. `None` if a release lacks that.
    pub(crate) conflicted: Option<BTreeMap<String, Value>>,
    /// The secrets of the notes that the cluster holds.
    pub(crate) notes: BTreeSet<u32>,
    /// Reads with the causal tokens of a sample of the writes. Each has the index of its write.
    pub(crate) token_reads: Vec<(usize, Lookup)>,
}

impl History {
    /// Copies what the level and the monitors have recorded so far, except for the archive.
    pub(crate) fn copy_findings(&mut self, findings: &Findings) {
        self.losses = findings.losses().to_vec();
        self.fenced.clone_from(&findings.fenced);
        self.force_leaves = findings.force_leaves;
        self.administration.starts.clone_from(&findings.starts);
    }

    /// The final state, if the machines have come into sync.
    pub(crate) fn settled(&self) -> Option<&FinalState> {
        self.end.as_ref()?.as_ref().ok()
    }

    /// The attempts of each edit, by document and mark.
    pub(crate) fn edits(&self) -> BTreeMap<(Target, u32), Vec<&Write>> {
        let mut edits: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for write in &self.writes {
            edits.entry((write.step.target(), write.step.mark)).or_default().push(write);
        }
        edits
    }

    /// All writes to the step's document.
    pub(crate) fn writes_to<'a>(&'a self, step: &'a Step) -> impl Iterator<Item = &'a Write> {
        self.writes.iter().filter(move |write| write.step.has_same_document(step))
    }

    /// The first request with the step's edit, and its retries.
    pub(crate) fn attempts_of<'a>(&'a self, step: &'a Step) -> impl Iterator<Item = &'a Write> {
        self.writes_to(step).filter(move |write| write.step.mark == step.mark)
    }

    /// Whether a write that may have been applied deletes, removes or overwrites the edit.
    pub(crate) fn is_deleted(&self, step: &Step) -> bool {
        self.writes_to(step).any(|write| !write.is_refused() && write.seen.contains(&step.mark))
    }

    /// The losses that can include the step's document.
    pub(crate) fn losses_of(&self, step: &Step) -> impl Iterator<Item = &Loss> {
        let target = step.target();
        self.losses.iter().filter(move |loss| loss.concerns(&target))
    }

    /// Whether a fault has taken the write from its own machine.
    pub(crate) fn has_author_lost(&self, write: &Write) -> bool {
        let stored = write.reply.as_ref().map_or(write.sent, |reply| reply.at);
        self.losses_of(&write.step).any(|loss| loss.overlaps(write.step.node, write.sent, stored))
    }

    /// Whether faults can have taken the write from its machine, from as many others as the reply counted, and from
    /// each server that has shown it.
    pub(crate) fn may_be_lost(&self, write: &Write) -> bool {
        // A server that leaves hands its writes over first.
        let leaves = self.operator_actions.iter().filter(|action| action.step.action == Verb::Leave);
        if !self.has_author_lost(write) || leaves.count() == self.losses.len() {
            return false;
        }

        // If more servers have confirmed the write than have lost a disk, one of them still holds it.
        let later_losses =
            self.losses_of(&write.step).filter(|loss| loss.node != write.step.node && write.sent <= loss.until);
        let other_machines: BTreeSet<usize> = later_losses.map(|loss| loss.node).collect();
        if write.reply.as_ref().is_some_and(|reply| reply.held_by > other_machines.len()) {
            return false;
        }

        let mut on_servers = self.showing(&write.step).filter(|lookup| !lookup.is_on_leaf);
        on_servers.all(|lookup| self.losses_of(&write.step).any(|loss| loss.covers(lookup.node, lookup.answered)))
    }

    /// Whether the write's machine has lost a disk since, and with it an entry that may have listed the write.
    pub(crate) fn may_have_lost_list(&self, write: &Write) -> bool {
        self.losses_of(&write.step).any(|loss| loss.node == write.step.node && write.sent <= loss.until)
    }

    /// Whether an earlier attempt of the edit was sent, and this one may have changed something too.
    pub(crate) fn is_retry(&self, write: &Write) -> bool {
        write.acknowledged().is_none_or(|reply| reply.changed)
            && self.attempts_of(&write.step).any(|first| first.id < write.id)
    }

    /// The reads that have shown an edit.
    pub(crate) fn showing<'a>(&'a self, step: &'a Step) -> impl Iterator<Item = &'a Lookup> {
        let reads = self.reads.iter().filter(move |read| read.step.has_same_document(step)).map(|read| &read.lookup);
        reads.filter(move |lookup| lookup.shows(step.mark))
    }

    /// Whether the operator has restored the whole cluster from a backup at or after `from`.
    pub(crate) fn has_restored_cluster_since(&self, from: Instant) -> bool {
        self.operator_actions
            .iter()
            .any(|operation| operation.step.action == Verb::RestoreCluster && from <= operation.at)
    }

    /// What one server has logged about another, in time order.
    pub(crate) fn views_of(
        &self,
        observer: usize,
        member: usize,
    ) -> impl DoubleEndedIterator<Item = &members::MemberChange> {
        self.member_changes.iter().filter(move |change| change.observer == observer && change.member == member)
    }

    /// The latest setting of this kind that was sent for the user.
    pub(crate) fn last_setting(&self, user: usize, kind: &Setting) -> Option<&Setting> {
        let changes = self.rights.iter().rev().filter(|change| change.user == user);
        changes.map(|change| &change.setting).find(|setting| setting.is_same_kind(kind))
    }

    /// Whether a leaf of the user may have refused its own edits or removed documents by `until`, for lack of a right.
    pub(crate) fn has_restricted(&self, user: usize, until: Instant) -> bool {
        self.has_restricted_between(user, Instant::ZERO, until)
    }

    /// Whether a leaf of the user may have lost the right to read by `until`.
    pub(crate) fn has_hidden_documents(&self, user: usize, until: Instant) -> bool {
        self.may_lack_right(user, Instant::ZERO, until, Setting::forbids_reads)
    }

    /// Like [`History::has_restricted`], but without the rights that all servers had returned by `from`.
    pub(crate) fn has_restricted_between(&self, user: usize, from: Instant, until: Instant) -> bool {
        self.may_lack_right(user, from, until, Setting::forbids_edits)
    }

    /// Whether a leaf's token can expire, or a setting that `forbids` accepts can be in force within the interval.
    fn may_lack_right(&self, user: usize, from: Instant, until: Instant, forbids: fn(&Setting) -> bool) -> bool {
        if self.credentials.leaf_tokens.iter().any(|token| token.user == user) {
            return true;
        }

        let changes = || self.rights.iter().filter(|change| change.user == user && change.sent <= until);
        let is_over = |restriction: &RightsChange| {
            let mut later = changes().filter(|change| restriction.ended.is_some_and(|ended| ended <= change.sent));
            later.any(|change| {
                change.setting.is_same_kind(&restriction.setting) && change.known.is_some_and(|at| at < from)
            })
        };
        changes().any(|change| forbids(&change.setting) && !is_over(change))
    }

    /// Whether a request can have waited while the user's leaf emptied itself. It then creates its document anew, with
    /// only its own edit.
    pub(crate) fn is_created_while_emptying(&self, leaf: usize, user: usize, target: &Target) -> bool {
        let mut writes = self.writes.iter().filter(|write| write.step.node == leaf && write.step.target() == *target);
        writes.any(|write| {
            let Some(reply) = &write.reply else { return false };
            let has_waited = write.sent + SLOW_WRITE <= reply.at;
            reply.created && has_waited && self.has_hidden_documents(user, reply.at)
        })
    }

    /// Whether a fault has replaced or damaged the machine's copy of the step's document in this interval.
    pub(crate) fn has_lost_document(&self, step: &Step, node: usize, period: impl RangeBounds<Instant>) -> bool {
        self.losses_of(step).any(|loss| loss.node == node && period.contains(&loss.until))
    }

    /// Whether the machine's disk was replaced or damaged in this interval.
    pub(crate) fn has_lost_disk(&self, node: usize, from: Instant, until: Instant) -> bool {
        self.losses.iter().any(|loss| loss.node == node && (from..=until).contains(&loss.until))
    }

    /// Whether the user is deactivated in the end, or has lost the tokens of its leaves.
    pub(crate) fn is_locked_out(&self, user: usize) -> bool {
        let is_last = |setting: Setting| self.last_setting(user, &setting) == Some(&setting);
        is_last(Setting::Active(false)) || is_last(Setting::LeafTokens(false))
    }

    /// Whether the machine is a leaf whose user can have been locked out before it has used a new token. Only the token
    /// that its data came with signs a leaf out, so it then stays offline with its documents and its unsent edits.
    pub(crate) fn may_stay_offline(&self, swarm: &Swarm, node: usize) -> bool {
        let mut steps = self.operator_actions.iter().map(|action| &action.step);
        let has_new_token =
            steps.any(|step| step.node == node && matches!(step.action, Verb::Reconnect | Verb::Deselect));
        has_new_token && swarm.owner(node).is_some_and(|user| self.is_locked_out(user))
    }

    /// Whether the machine's disk was replaced or damaged at or after `from`.
    pub(crate) fn has_lost_disk_since(&self, node: usize, from: Instant) -> bool {
        self.losses.iter().any(|loss| loss.node == node && from <= loss.until)
    }
}

impl Write {
    /// A blind write without a causal token, which has no reply yet.
    pub(crate) const fn new(id: usize, step: Step, sent: Instant) -> Self {
        Self { id, step, sent, token_of: None, seen: BTreeSet::new(), body: None, reply: None, witnesses: Vec::new() }
    }

    /// The reply, if it reports success.
    pub(crate) fn acknowledged(&self) -> Option<&Reply> {
        self.reply.as_ref().filter(|reply| (200..300).contains(&reply.status))
    }

    /// Whether the reply guarantees that nothing was written. After any other failure, the write may have been applied.
    pub(crate) fn is_refused(&self) -> bool {
        self.reply.as_ref().is_some_and(|reply| is_refusal(reply.status))
    }

    /// Whether the reply has reported a change, and has arrived before `time`.
    pub(crate) fn has_changed_before(&self, time: Instant) -> bool {
        self.acknowledged().is_some_and(|reply| reply.changed && reply.at < time)
    }

    /// Whether the write has created its document, or has an unknown result.
    pub(crate) fn may_have_created(&self) -> bool {
        match self.acknowledged() {
            Some(reply) => reply.created,
            None => !self.is_refused(),
        }
    }

    /// A `put` sends the whole document, and so can write the marks of other edits again.
    pub(crate) fn puts_mark(&self, mark: u32) -> bool {
        self.body.as_ref().is_some_and(|body| marks::in_document(body).contains_key(&mark))
    }
}

impl CompletenessAnswer {
    /// Names the answer in the log and in a violation.
    pub(crate) fn name(&self) -> String {
        format!("the {} of {}", if self.is_list { "list" } else { "status" }, self.step.target().scope())
    }
}

impl Lookup {
    /// Whether the GET has succeeded and shows the mark.
    pub(crate) fn shows(&self, mark: u32) -> bool {
        self.state.as_ref().is_ok_and(|state| state.shows(mark))
    }

    /// Whether the machine has listed the step's edit, as pending or for good.
    pub(crate) fn lists(&self, step: &Step) -> bool {
        self.listed.iter().flatten().any(|entry| entry.has(step))
    }
}

impl DocumentState {
    pub(crate) const fn exists(&self) -> bool {
        self.status == 200
    }

    /// Whether the value or one of its conflicts has the mark.
    pub(crate) fn shows(&self, mark: u32) -> bool {
        self.marks.contains_key(&mark) || self.in_conflicts.contains(&mark)
    }

    pub(crate) fn has_conflicts(&self) -> bool {
        self.conflicts.as_array().is_some_and(|conflicts| !conflicts.is_empty())
    }

    pub(crate) fn all_marks(&self) -> BTreeSet<u32> {
        self.marks.keys().chain(&self.in_conflicts).copied().collect()
    }
}

impl ListedEdit {
    /// Whether the entry holds the step's edit.
    pub(crate) fn has(&self, step: &Step) -> bool {
        let is_edit = if step.action == Verb::Delete {
            self.value.is_null()
        } else {
            marks::in_document(&self.value).contains_key(&step.mark)
        };
        is_edit && self.has_same_document(step)
    }

    pub(crate) fn has_same_document(&self, step: &Step) -> bool {
        self.document == step.target().id().to_string()
    }
}

impl FinalState {
    /// Whether the step's document exists and has the step's mark.
    pub(crate) fn shows(&self, step: &Step) -> bool {
        self.documents.get(&step.target()).is_some_and(|state| state.shows(step.mark))
    }

    /// Whether any machine lists an edit of the step's document.
    pub(crate) fn lists_document(&self, step: &Step) -> bool {
        self.listed.iter().any(|entry| entry.has_same_document(step))
    }

    /// Whether the write's own machine lists its document.
    pub(crate) fn may_list(&self, write: &Write) -> bool {
        self.listed.iter().any(|entry| entry.node == write.step.node && entry.has_same_document(&write.step))
    }

    /// Whether any machine lists the step's edit.
    pub(crate) fn lists(&self, step: &Step) -> bool {
        self.listed.iter().any(|entry| entry.has(step))
    }
}
