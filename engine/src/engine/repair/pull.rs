//! The requesting side of repair: compare sums, descend, fetch. Each side pulls independently.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use crate::config::{PULL_MAX, PULL_STALLED, PULL_TIMEOUT};
use crate::documents::{DocumentId, Scope};
use crate::identity::{NodeId, SessionId};
use crate::replication::{Report, Ticket};
use crate::sometimes;
use crate::time::Instant;
use crate::wire::{Differences, DocumentHeads, PREFIX_BYTES_MAX, heads_bytes};

/// Requests for changes in flight. Each brings up to a window.
const FETCHES_MAX: usize = 3;
/// Comparisons are small, so many go out at once: at least this many, and more while they fit [`COMPARING_BYTES_MAX`].
const COMPARISONS_MIN: usize = 3;
const COMPARING_BYTES_MAX: usize = 1 << 20;
/// A request with its 256 sums. At this size, all children of a range are compared in one round trip.
const COMPARISON_BYTES_MIN: usize = 4 << 10;
/// Bytes of ids and heads per request.
const DOCUMENTS_BYTES: usize = 32 << 10;
/// The next pull rediscovers dropped tasks.
const TASKS_MAX: usize = 65_536;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Task {
    /// Compare the sums below a prefix.
    Compare(Vec<u8>),
    /// Fetch everything below a prefix.
    Range { prefix: Vec<u8>, after: Option<Bytes> },
    /// Fetch documents, listed with the peer's heads.
    Documents { documents: Vec<DocumentHeads>, after: Option<Bytes> },
}

impl Task {
    pub(super) fn documents(documents: Vec<DocumentHeads>) -> Self {
        Self::Documents { documents, after: None }
    }
}

/// A pull that must fetch all of the peer's data.
#[derive(Debug)]
pub(in crate::engine) struct FullSync {
    /// The peer's report when the repair began.
    pub(in crate::engine) report: Report,
    /// `syncs_wanted` at that time.
    pub(in crate::engine) wanted: u64,
}

/// One repair of one scope from one peer.
#[derive(Debug)]
pub(super) struct Pull {
    pub(super) peer: NodeId,
    pub(super) session: SessionId,
    pub(super) scope: Scope,
    /// Comparisons and fetches each have their own limit in flight, so they queue apart.
    comparisons: VecDeque<Task>,
    fetches: VecDeque<Task>,
    /// The largest answer below the root. Keys are hashes, so it predicts the others.
    answer_bytes: Option<usize>,
    asked: BTreeMap<u32, Task>,
    /// Windows awaiting storage, with their continuations.
    persisting: BTreeMap<Ticket, Option<Task>>,
    pub(super) deadline: Instant,
    pub(super) has_fetched: bool,
    pub(super) compares: bool,
    pub(super) full_sync: Option<FullSync>,
    /// The number of the expiry check that this pull belongs to.
    pub(super) check: Option<u64>,
    /// False once a task was dropped or a change was not stored.
    pub(super) is_complete: bool,
    /// Hard deadline, regardless of progress.
    ends: Instant,
}

impl Pull {
    pub(super) fn new(peer: NodeId, session: SessionId, scope: Scope, first: Task, now: Instant) -> Self {
        let mut pull = Self {
            peer,
            session,
            scope,
            compares: matches!(first, Task::Compare(_)),
            comparisons: VecDeque::new(),
            fetches: VecDeque::new(),
            answer_bytes: None,
            asked: BTreeMap::new(),
            persisting: BTreeMap::new(),
            deadline: now + PULL_TIMEOUT,
            ends: now + PULL_MAX,
            has_fetched: false,
            full_sync: None,
            check: None,
            is_complete: true,
        };
        pull.add(first);
        pull
    }

    pub(super) fn is_done(&self) -> bool {
        self.comparisons.is_empty() && self.fetches.is_empty() && self.asked.is_empty() && self.persisting.is_empty()
    }

    pub(super) fn is_comparing(&self) -> bool {
        let compares = |task: &Task| matches!(task, Task::Compare(_) | Task::Range { .. });
        self.comparisons.iter().chain(&self.fetches).any(compares) || self.asked.values().any(compares)
    }

    /// Whether other pulls should stop waiting for this one. A half-dead stream looks open.
    pub(super) fn is_stalled(&self, now: Instant) -> bool {
        self.ends <= now || self.deadline <= now + (PULL_TIMEOUT - PULL_STALLED)
    }

    pub(super) fn next(&mut self) -> Option<Task> {
        let comparing = self.asked.values().filter(|task| matches!(task, Task::Compare(_))).count();
        let fitting = self.answer_bytes.map_or(0, |bytes| COMPARING_BYTES_MAX / bytes.max(COMPARISON_BYTES_MIN));
        if comparing < fitting.max(COMPARISONS_MIN) && !self.comparisons.is_empty() {
            return self.comparisons.pop_front();
        }
        let fetching = self.asked.len() - comparing + self.persisting.len();
        self.fetches.pop_front_if(|_| fetching < FETCHES_MAX)
    }

    pub(super) fn sent(&mut self, request: u32, task: Task) {
        self.asked.insert(request, task);
    }

    pub(super) fn awaits(&self, request: u32) -> bool {
        self.asked.contains_key(&request)
    }

    pub(super) fn covers(&self, document: &DocumentId) -> bool {
        let names = |task: &Task| match task {
            Task::Documents { documents, .. } => documents.iter().any(|(id, _)| id == document),
            Task::Compare(_) | Task::Range { .. } => false,
        };
        self.fetches.iter().any(names) || self.asked.values().any(names)
    }

    pub(super) fn long_transfers(&self) -> impl Iterator<Item = &DocumentId> {
        let tasks = self.asked.values().chain(self.persisting.values().flatten()).chain(self.fetches.front());
        let documents = tasks.flat_map(|task| match task {
            Task::Documents { documents, after: Some(_) } => documents.as_slice(),
            Task::Documents { after: None, .. } | Task::Compare(_) | Task::Range { .. } => &[],
        });
        documents.map(|(id, _)| id)
    }

    fn add(&mut self, task: Task) {
        let queue = if matches!(task, Task::Compare(_)) { &mut self.comparisons } else { &mut self.fetches };
        if queue.len() < TASKS_MAX {
            queue.push_back(task);
        } else {
            self.is_complete = false;
        }
    }

    pub(super) fn differences(
        &mut self,
        request: u32,
        differences: Differences,
        missing: Vec<DocumentHeads>,
        now: Instant,
    ) {
        let Some(Task::Compare(prefix)) = self.asked.remove(&request) else { return };
        self.deadline = now + PULL_TIMEOUT;
        if !prefix.is_empty() {
            self.answer_bytes = self.answer_bytes.max(Some(differences.documents.iter().map(heads_bytes).sum()));
        }
        let child = |byte: u8| [&prefix[..], &[byte]].concat();
        if prefix.len() + 1 >= PREFIX_BYTES_MAX {
            return;
        }
        // The peer may list a child twice.
        for byte in differences.whole.into_iter().collect::<BTreeSet<u8>>() {
            self.add(Task::Range { prefix: child(byte), after: None });
        }
        for byte in differences.deeper.into_iter().collect::<BTreeSet<u8>>() {
            self.add(Task::Compare(child(byte)));
        }
        self.add_documents(missing);
    }

    /// Filling up the last request saves a round trip for each range or push that lacks a few documents.
    pub(super) fn add_documents(&mut self, missing: Vec<DocumentHeads>) {
        let size = |documents: &[DocumentHeads]| documents.iter().map(heads_bytes).sum::<usize>();
        let has_room = |task: &mut Task| matches!(task, Task::Documents { documents, after: None } if size(documents) < DOCUMENTS_BYTES);
        let mut documents = match self.fetches.pop_back_if(has_room) {
            Some(Task::Documents { documents, .. }) => documents,
            Some(Task::Compare(_) | Task::Range { .. }) | None => Vec::new(),
        };
        let mut bytes = size(&documents);
        for document in missing {
            bytes += heads_bytes(&document);
            documents.push(document);
            if bytes >= DOCUMENTS_BYTES {
                bytes = 0;
                self.add(Task::documents(std::mem::take(&mut documents)));
            }
        }
        if !documents.is_empty() {
            self.add(Task::documents(documents));
        }
    }

    pub(super) fn window(&mut self, request: u32, ticket: Ticket, next: Option<Bytes>, now: Instant) {
        let Some(task) = self.asked.remove(&request) else { return };
        self.deadline = now + PULL_TIMEOUT;
        let then = match (task, next) {
            (_, None) | (Task::Compare(_), Some(_)) => None,
            (Task::Range { prefix, .. }, Some(after)) => Some(Task::Range { prefix, after: Some(after) }),
            (Task::Documents { documents, .. }, Some(after)) => Some(Task::Documents { documents, after: Some(after) }),
        };
        self.persisting.insert(ticket, then);
    }

    /// Returns whether `ticket` belongs to this pull.
    pub(super) fn delivered(&mut self, ticket: Ticket, complete: bool, now: Instant) -> bool {
        let Some(then) = self.persisting.remove(&ticket) else { return false };
        self.is_complete &= complete;
        self.deadline = now + PULL_TIMEOUT;
        match then {
            // A range continues past rejected changes; a document request would only repeat them.
            Some(task @ Task::Range { .. }) => {
                sometimes!("range past a refusal", !complete);
                self.fetches.push_front(task);
            }
            Some(task) if complete => {
                sometimes!("next window asked for");
                self.fetches.push_front(task);
            }
            Some(_) | None => {}
        }
        true
    }
}
