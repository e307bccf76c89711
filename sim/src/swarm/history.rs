//! What clients and operators have seen of a run, and the faults that were injected. Nothing here comes from inside a
//! server.

pub(crate) mod logins;
pub(crate) mod marks;
pub(crate) mod secrets;
pub(crate) mod shelves;

use std::collections::{BTreeMap, BTreeSet};

use knot_engine::Instant;
use serde_json::Value;

use self::marks::Marks;
pub(crate) use self::secrets::Place;
use self::secrets::{RightsChange, Secret, Setting, Sighting};
use super::scenario::{self, Step, Verb};
use crate::blackbox::Loss;
use crate::scenario::Target;

#[derive(Debug, Default)]
pub(crate) struct History {
    /// In the order of sending.
    pub(crate) writes: Vec<Write>,
    pub(crate) reads: Vec<Read>,
    pub(crate) queries: Vec<Query>,
    /// In order for each collection.
    pub(crate) feeds: Vec<FeedSession>,
    pub(crate) windows: Vec<WindowSession>,
    pub(crate) stockings: Vec<shelves::Stocking>,
    pub(crate) logins: logins::Logins,
    pub(crate) views: Vec<View>,
    pub(crate) claims: Vec<Claim>,
    /// The steps `history`, with the number of trimmed changes.
    pub(crate) trimmed: Vec<(Step, Instant, u64)>,
    pub(crate) secrets: BTreeMap<u32, Secret>,
    pub(crate) sightings: Vec<Sighting>,
    /// In the order of sending.
    pub(crate) rights: Vec<RightsChange>,
    /// What the operator has done.
    pub(crate) operations: Vec<(Step, Instant)>,
    pub(crate) losses: Vec<Loss>,
    /// The verdict of each of a program's own workloads.
    pub(crate) own: Vec<(&'static str, Result<(), String>)>,
    /// `None` if the run ended early. An error names a machine that is not in sync, and why.
    pub(crate) end: Option<Result<End, (usize, String)>>,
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
    /// The marks that it deletes, removes or overwrites.
    pub(crate) seen: BTreeSet<u32>,
    /// For a `put`.
    pub(crate) body: Option<Value>,
    pub(crate) reply: Option<Reply>,
    /// If the reply counts other servers: what each of them showed right afterwards.
    pub(crate) witnesses: Vec<Look>,
}

#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) at: Instant,
    pub(crate) status: u16,
    pub(crate) created: bool,
    pub(crate) changed: bool,
    pub(crate) total: Option<u64>,
    pub(crate) held_by: usize,
    pub(crate) token: Option<String>,
    pub(crate) error: String,
}

#[derive(Debug)]
pub(crate) struct Read {
    pub(crate) id: usize,
    pub(crate) step: Step,
    /// As for [`Write::token_of`].
    pub(crate) token_of: Option<usize>,
    pub(crate) look: Look,
}

/// A GET of one document, and then the machine's unplaced or refused edits of it.
#[derive(Debug)]
pub(crate) struct Look {
    pub(crate) node: usize,
    pub(crate) is_on_leaf: bool,
    pub(crate) sent: Instant,
    pub(crate) answered: Instant,
    /// The error of a failed GET is its status and message.
    pub(crate) state: Result<State, String>,
    /// `None` if the machine did not answer.
    pub(crate) listed: Option<Vec<Listed>>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct State {
    /// 200, 404 or 410.
    pub(crate) status: u16,
    pub(crate) etag: String,
    pub(crate) value: Value,
    pub(crate) marks: Marks,
    /// Null if the read did not ask for them.
    pub(crate) conflicts: Value,
    pub(crate) in_conflicts: BTreeSet<u32>,
    pub(crate) expires_in_s: Option<u64>,
}

/// An unplaced edit of a server, or a refused change of a leaf.
#[derive(Debug)]
pub(crate) struct Listed {
    pub(crate) node: usize,
    /// As [`DocumentId`](knot_engine::documents::DocumentId) prints it.
    pub(crate) document: String,
    /// The server has yet to replay it.
    pub(crate) is_pending: bool,
    /// Null for a delete.
    pub(crate) value: Value,
}

/// A query for an element of a document's array, between two reads of that document.
#[derive(Debug)]
pub(crate) struct Query {
    pub(crate) step: Step,
    pub(crate) at: Instant,
    pub(crate) element: u64,
    pub(crate) etags: [String; 2],
    pub(crate) rows: Vec<Value>,
}

/// A machine has said that it and a peer held the same data at some time.
#[derive(Debug)]
pub(crate) struct Claim {
    pub(crate) step: Step,
    pub(crate) agreed: Instant,
    /// Of the step's document on the peer, afterwards.
    pub(crate) look: Look,
}

/// One connection to the feed. It resumes from the last id of the earlier sessions with its collection and view.
#[derive(Debug)]
pub(crate) struct FeedSession {
    pub(crate) collection: String,
    pub(crate) view: scenario::View,
    pub(crate) node: usize,
    pub(crate) at: Instant,
    pub(crate) events: Vec<FeedEvent>,
}

/// One connection to a feed of the first documents by their time of modification. Writes had paused before its end.
#[derive(Debug)]
pub(crate) struct WindowSession {
    pub(crate) step: Step,
    pub(crate) at: Instant,
    pub(crate) size: usize,
    pub(crate) is_descending: bool,
    /// Only documents that lack the first mark, or have the second.
    pub(crate) is_filtered: bool,
    pub(crate) events: Vec<FeedEvent>,
    /// The whole collection during that pause, in key order.
    pub(crate) rows: Value,
    /// Of the documents that have an array, as the machine has counted them then.
    pub(crate) count: u64,
}

#[derive(Debug)]
pub(crate) struct FeedEvent {
    pub(crate) name: String,
    pub(crate) id: Option<String>,
    pub(crate) data: Value,
}

/// One server's list of members.
#[derive(Debug)]
pub(crate) struct View {
    pub(crate) at: Instant,
    /// The names of the members that are alive or suspect.
    pub(crate) live: Vec<String>,
    pub(crate) failed: usize,
}

/// The state on which all machines agree after the faults.
#[derive(Debug)]
pub(crate) struct End {
    pub(crate) at: Instant,
    /// Without deleted and expired documents.
    pub(crate) documents: BTreeMap<Target, State>,
    pub(crate) listed: Vec<Listed>,
    /// The boards that a list with `conflicts=true` returns, with their conflicts. `None` if a release lacks that.
    pub(crate) conflicted: Option<BTreeMap<String, Value>>,
    /// The secrets of the notes that the cluster holds.
    pub(crate) notes: BTreeSet<u32>,
    /// Reads with the causal tokens of a sample of the writes.
    pub(crate) token_reads: Vec<(usize, Look)>,
}

impl History {
    pub(crate) fn settled(&self) -> Option<&End> {
        self.end.as_ref()?.as_ref().ok()
    }

    /// The attempts of each edit.
    pub(crate) fn edits(&self) -> BTreeMap<(Target, u32), Vec<&Write>> {
        let mut edits: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for write in &self.writes {
            edits.entry((write.step.target(), write.step.mark)).or_default().push(write);
        }
        edits
    }

    pub(crate) fn writes_to<'a>(&'a self, step: &'a Step) -> impl Iterator<Item = &'a Write> {
        self.writes.iter().filter(move |write| write.step.has_same_document(step))
    }

    /// Whether a write that may have been applied deletes, removes or overwrites the edit.
    pub(crate) fn is_deleted(&self, step: &Step) -> bool {
        self.writes_to(step).any(|write| !write.is_refused() && write.seen.contains(&step.mark))
    }

    /// Whether a fault has taken the write from its own machine.
    pub(crate) fn has_author_lost(&self, write: &Write) -> bool {
        let stored = write.reply.as_ref().map_or(write.sent, |reply| reply.at);
        self.losses.iter().any(|loss| loss.node == write.step.node && loss.since <= stored && write.sent <= loss.until)
    }

    /// Whether faults can have taken the write from its machine, from as many others as the reply counted, and from
    /// each server that has shown it.
    pub(crate) fn may_be_lost(&self, write: &Write) -> bool {
        let later = self.losses.iter().filter(|loss| loss.node != write.step.node && write.sent <= loss.until);
        let others: BTreeSet<usize> = later.map(|loss| loss.node).collect();
        let has_lost = |look: &Look| {
            self.losses.iter().any(|loss| loss.node == look.node && (loss.since..=loss.until).contains(&look.answered))
        };
        self.has_author_lost(write)
            && write.reply.as_ref().is_none_or(|reply| reply.held_by <= others.len())
            && self.showing(&write.step).filter(|look| !look.is_on_leaf).all(has_lost)
    }

    /// Whether the write's machine has lost a disk since, and with it an entry that may have listed the write.
    pub(crate) fn may_have_lost_list(&self, write: &Write) -> bool {
        self.losses.iter().any(|loss| loss.node == write.step.node && write.sent <= loss.until)
    }

    /// Whether an earlier attempt of the edit was sent, and this one may have changed something too.
    pub(crate) fn is_retry(&self, write: &Write) -> bool {
        write.acknowledged().is_none_or(|reply| reply.changed)
            && self.writes_to(&write.step).any(|first| first.step.mark == write.step.mark && first.id < write.id)
    }

    /// The reads that have shown an edit.
    pub(crate) fn showing<'a>(&'a self, step: &'a Step) -> impl Iterator<Item = &'a Look> {
        let reads = self.reads.iter().filter(move |read| read.step.has_same_document(step)).map(|read| &read.look);
        reads.filter(move |look| look.state.as_ref().is_ok_and(|state| state.shows(step.mark)))
    }

    /// Whether the operator has done this at or after that time.
    pub(crate) fn has_operation(&self, verbs: &[Verb], from: Instant) -> bool {
        self.operations.iter().any(|(step, at)| verbs.contains(&step.action) && from <= *at)
    }

    /// The latest setting of this kind that was sent for the user.
    pub(crate) fn last_setting(&self, user: usize, kind: &Setting) -> Option<&Setting> {
        let changes = self.rights.iter().rev().filter(|change| change.user == user);
        changes.map(|change| &change.setting).find(|setting| setting.is_same_kind(kind))
    }

    /// Whether a leaf of the user may have refused its own edits or removed documents, for lack of a right.
    pub(crate) fn has_restricted(&self, user: usize) -> bool {
        let restricts = |it: &Setting| matches!(it, Setting::Active(false) | Setting::Permissions { edits: false, .. });
        self.rights.iter().any(|change| change.user == user && restricts(&change.setting))
    }

    /// Whether the machine's disk was replaced or damaged in this interval.
    pub(crate) fn has_lost_disk(&self, node: usize, from: Instant, until: Instant) -> bool {
        self.losses.iter().any(|loss| loss.node == node && (from..=until).contains(&loss.until))
    }
}

impl Write {
    pub(crate) fn acknowledged(&self) -> Option<&Reply> {
        self.reply.as_ref().filter(|reply| (200..300).contains(&reply.status))
    }

    /// After any other failure, the write may have been applied.
    pub(crate) fn is_refused(&self) -> bool {
        self.reply.as_ref().is_some_and(|reply| matches!(reply.status, 400..500 | 507))
    }
}

impl State {
    pub(crate) const fn exists(&self) -> bool {
        self.status == 200
    }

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

impl Listed {
    pub(crate) fn has(&self, step: &Step) -> bool {
        let is_edit = if step.action == Verb::Delete {
            self.value.is_null()
        } else {
            marks::of(&self.value).contains_key(&step.mark)
        };
        is_edit && self.is_of(step)
    }

    pub(crate) fn is_of(&self, step: &Step) -> bool {
        self.document == step.target().id().to_string()
    }
}

impl End {
    pub(crate) fn shows(&self, step: &Step) -> bool {
        self.documents.get(&step.target()).is_some_and(|state| state.shows(step.mark))
    }

    pub(crate) fn lists_document(&self, step: &Step) -> bool {
        self.listed.iter().any(|entry| entry.is_of(step))
    }

    /// Whether the write's own machine lists its document.
    pub(crate) fn may_list(&self, write: &Write) -> bool {
        self.listed.iter().any(|entry| entry.node == write.step.node && entry.is_of(&write.step))
    }

    pub(crate) fn lists(&self, step: &Step) -> bool {
        self.listed.iter().any(|entry| entry.has(step))
    }
}
