//! Edits that build on trimmed or purged history.
//!
//! The node keeps the values before and after the edits. After a full sync it runs a three-way merge, and the author
//! writes the result as a new change. Unmerged fields stay listed until an operator dismisses them.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::batch::Completion;
use super::open::{Content, Waiter};
use super::records::DocKey;
use super::replica::Replica;
use super::retained::{UNPLACED, meta_write};
use crate::documents::{Document, DocumentId, Edit, Scope, pointer_push};
use crate::faults::planted;
use crate::retention::{Notice, Unplaced, UnplacedReason};
use crate::stats::Stats;
use crate::time::{Instant, Wall};

/// Syncs to wait for the author before reporting its edits.
const CHECKS: u8 = 4;

/// Values are JSON text.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Edits {
    /// None if the edits deleted the document.
    value: Option<String>,
    /// None if the node cannot tell which of its changes the cluster has seen.
    before: Option<String>,
    authors: Authors,
    /// The actor that recreated the document during a purge.
    pub(super) recreated_by: Option<u128>,
    /// If one of these actors is purged, the edits belong to an earlier document of the same name.
    pub(super) actors: Vec<u128>,
    modified: Wall,
}

/// Only an author repeats edits. Stored: only append variants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Authors {
    #[default]
    Peers,
    Mixed,
    ThisNode,
}

impl Edits {
    pub(super) fn new(value: Option<Value>, modified: Wall) -> Self {
        let value = value.map(|value| value.to_string());
        Self { value, before: None, authors: Authors::Peers, recreated_by: None, actors: Vec::new(), modified }
    }

    pub(super) fn set_before(&mut self, before: Value, authors: Authors) {
        (self.before, self.authors) = (Some(before.to_string()), authors);
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(super) number: u64,
    document: DocumentId,
    edits: Edits,
    checks_left: u8,
    reason: UnplacedReason,
    fields: Vec<String>,
    /// A newer state awaits storage.
    #[serde(skip)]
    is_outdated: bool,
}

impl<D: Document> Replica<D> {
    pub(super) fn add_unplaced(&mut self, document: DocumentId, edits: Edits) {
        planted!(self.faults, UnplacedDropped, return);
        self.retained.entries += 1;
        let (number, reason, fields) = (self.retained.entries, UnplacedReason::Pending, Vec::new());
        let entry = Entry { number, document, edits, checks_left: CHECKS, reason, fields, is_outdated: false };
        self.save_unplaced(number, Some(entry));
    }

    /// Takes effect once durable.
    pub(super) fn save_unplaced(&mut self, number: u64, entry: Option<Entry>) {
        if let Some(known) = self.retained.unplaced.get_mut(&number) {
            known.is_outdated = true;
        }
        self.batches.write(meta_write(UNPLACED, &number.to_be_bytes(), entry.as_ref()));
        self.batches.then(Completion::Unplaced { number, entry: entry.map(Box::new) });
    }

    pub(super) fn on_unplaced_saved(&mut self, number: u64, entry: Option<Entry>) {
        self.retained.unplaced.remove(&number);
        let Some(entry) = entry else { return };
        if entry.reason == UnplacedReason::Pending {
            self.retained.want_sync(entry.document.scope());
        } else {
            self.retained.notify(Notice::Unplaced { number, document: entry.document.clone() });
        }
        self.retained.unplaced.insert(number, entry);
    }

    pub(super) fn retry_unplaced(&mut self, number: u64) {
        let Some(entry) = self.retained.unplaced.get_mut(&number) else { return };
        entry.is_outdated = false;
        let scope = entry.document.scope().clone();
        self.retained.want_sync(&scope);
    }

    /// Runs after a full sync.
    pub(crate) fn place_pending(&mut self, scope: &Scope, now: Instant, stats: &mut Stats) {
        if !self.leaf.is_leaf {
            self.place_where(scope, |id| id.scope() == scope, now, stats);
        }
    }

    pub(crate) fn place_where(
        &mut self,
        scope: &Scope,
        is_current: impl Fn(&DocumentId) -> bool,
        now: Instant,
        stats: &mut Stats,
    ) {
        let is_due = |entry: &&Entry| entry.reason == UnplacedReason::Pending && is_current(&entry.document);
        let due = self.retained.unplaced.values().filter(is_due).map(|entry| (entry.number, entry.document.clone()));
        let due: Vec<_> = due.collect();
        let room = (self.limits.waiters / 2).saturating_sub(self.waiting);
        if due.len() > room {
            self.retained.want_sync(scope);
        }
        for (number, document) in due.into_iter().take(room) {
            let key = self.index.key(&document);
            self.open.touch(key, &document).waiters.push_back(Waiter::Place(number));
            self.waiting += 1;
            self.advance(key, now, stats);
        }
    }

    pub(super) fn place(&mut self, key: DocKey, number: u64, stats: &mut Stats) {
        let is_due = |entry: &&Entry| !entry.is_outdated && entry.reason == UnplacedReason::Pending;
        let Some(mut entry) = self.retained.unplaced.get(&number).filter(is_due).cloned() else { return };
        let scope = entry.document.scope().clone();
        let (Some(open), Some(state)) = (self.open.get_mut(&key), self.retained.scopes.get(&scope)) else { return };
        let Content::Ready(document) = &mut open.content else { return };
        let exists = open.record.as_ref().is_some_and(|record| !record.deleted);
        let read = || (exists.then(|| document.value()), document.counters());
        let Ok((present, counters)) = catch_unwind(AssertUnwindSafe(read)) else { return };
        let edits = &entry.edits;
        let mut actors = edits.actors.iter().chain(&edits.recreated_by);
        let is_author = edits.authors != Authors::Peers;
        let repeats = is_author && !actors.any(|actor| state.purged.covers((*actor, *actor)));
        let may_create = edits.recreated_by.is_some() && open.record.is_none();
        let Plan { steps, mut conflicts, changed, .. } = plan(edits, present, counters, may_create);
        if !steps.is_empty() {
            let mut write =
                |edit| self.make_edit(key, &entry.document, edit, (edits.modified, None, None), stats).is_ok();
            if repeats && steps.iter().all(&mut write) {
                self.retained.notify(Notice::Repeated { document: entry.document.clone() });
                // Keeps a restored backup from recreating the document again.
                if let Some(actor) = edits.recreated_by {
                    self.purge_actors(&scope, vec![actor], None);
                }
            } else {
                conflicts.extend(changed);
            }
        }
        if conflicts.is_empty() {
            self.save_unplaced(number, None);
            return;
        }
        entry.checks_left = if is_author { 0 } else { entry.checks_left.saturating_sub(1) };
        if entry.checks_left == 0 {
            entry.reason = if exists { UnplacedReason::Conflict } else { UnplacedReason::Deleted };
            entry.fields = conflicts.into_iter().filter(|pointer| !pointer.is_empty()).collect();
            entry.edits.before = None;
        }
        self.save_unplaced(number, Some(entry));
    }

    pub(crate) fn unplaced(&self, after: u64, limit: usize) -> Vec<Unplaced> {
        let entries = self.retained.unplaced.range((Bound::Excluded(after), Bound::Unbounded));
        let shown = |(number, entry): (&u64, &Entry)| Unplaced {
            number: *number,
            document: entry.document.clone(),
            reason: entry.reason,
            value: parsed(entry.edits.value.as_ref()),
            fields: entry.fields.clone(),
            modified: entry.edits.modified,
        };
        entries.take(limit).map(shown).collect()
    }
}

/// Fields are JSON pointers; the empty pointer is the whole document.
#[derive(Debug, Default)]
struct Plan {
    steps: Vec<Edit>,
    /// The counters of the present document.
    counters: BTreeSet<String>,
    authors: Authors,
    changed: Vec<String>,
    conflicts: Vec<String>,
}

fn plan(edits: &Edits, present: Option<Value>, counters: BTreeSet<String>, may_create: bool) -> Plan {
    let whole = || vec![String::new()];
    let replace = |edit: Edit| Plan { steps: vec![edit], changed: whole(), ..Plan::default() };
    match (parsed(edits.before.as_ref()), parsed(edits.value.as_ref()), present) {
        (Some(Value::Object(before)), Some(Value::Object(ours)), Some(Value::Object(mut theirs))) => {
            let mut plan = Plan { counters, authors: edits.authors, ..Plan::default() };
            plan.merge("", [&before, &ours], &mut theirs);
            if plan.changed.len() > plan.steps.len() {
                plan.steps.insert(0, Edit::Put(Value::Object(theirs)));
            }
            plan
        }
        (_, ours, theirs) if ours == theirs => Plan::default(),
        (before, None, theirs) if before == theirs => replace(Edit::Delete),
        (_, Some(ours), None) if may_create => replace(Edit::Put(ours)),
        _ => Plan { conflicts: whole(), ..Plan::default() },
    }
}

impl Plan {
    /// Three-way merge into `theirs`. Arrays are atomic.
    fn merge(&mut self, at: &str, [before, ours]: [&Map<String, Value>; 2], theirs: &mut Map<String, Value>) {
        let (empty, is_author) = (Map::new(), self.authors != Authors::Peers);
        for field in before.keys().chain(ours.keys()).collect::<BTreeSet<_>>() {
            let mut pointer = at.to_owned();
            pointer_push(&mut pointer, field);
            match (before.get(field), ours.get(field), theirs.get_mut(field)) {
                (before, ours, _) if before == ours => {}
                (before, Some(Value::Object(ours)), Some(Value::Object(theirs))) => {
                    self.merge(&pointer, [before.and_then(Value::as_object).unwrap_or(&empty), ours], theirs);
                }
                (before, ours, present) if before == present.as_deref() => {
                    let by = || ours?.as_i64()?.checked_sub(before?.as_i64()?);
                    match (by().filter(|_| self.counters.contains(&pointer)), ours) {
                        // Every author would add the whole difference.
                        (Some(_), _) if self.authors == Authors::Mixed => {
                            self.conflicts.push(pointer);
                            continue;
                        }
                        // Writing the total would turn the counter into a plain number.
                        (Some(by), _) => self.steps.push(Edit::Increment { pointer: pointer.clone(), by }),
                        (None, Some(value)) => drop(theirs.insert(field.clone(), value.clone())),
                        (None, None) => drop(theirs.remove(field)),
                    }
                    self.changed.push(pointer);
                }
                // Equal integers may be the results of different increments.
                (_, ours, present) if ours == present.as_deref() && !(is_author && ours.is_some_and(Value::is_i64)) => {
                }
                _ => self.conflicts.push(pointer),
            }
        }
    }
}

fn parsed(json: Option<&String>) -> Option<Value> {
    serde_json::from_str(json?).ok()
}
