//! The state behind bounded history, and its records in [`Table::Meta`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::actors::{ActorRange, OwnActors, PurgedActors};
use super::batch::Completion;
use super::damage::Damage;
use super::expiry::{Marks, Sweep};
use super::leaf::Unsent;
use super::records::{Corrupt, DocKey, SNAPSHOTS, decode, encode, scope_tag};
use super::replay::Holds;
use super::replica::{Author, Replica};
use super::rounds::{Report, Rounds};
use super::timeline::Timeline;
use super::unplaced::Entry;
use crate::documents::{Document, DocumentId, Scope};
use crate::identity::NodeId;
use crate::retention::{HistoryStatus, Notice, Retention};
use crate::storage::{Table, Write};
use crate::time::Instant;

const HISTORY: &[u8] = b"history";
/// The greatest removed sequence number. Exists after the first trim or purge.
pub(super) const TRIMMED: &[u8] = b"trimmed";
/// Exists until the first sync is complete.
pub(super) const NEWCOMER: &[u8] = b"newcomer";
/// Exists while the first sync fetches what a peer holds.
const FETCHING: &[u8] = b"fetching";
pub(super) const PURGED: &[u8] = b"purged/";
pub(super) const MARKS: &[u8] = b"marks/";
pub(super) const UNPLACED: &[u8] = b"unplaced/";
pub(super) const DAMAGED: &[u8] = b"damaged/";
pub(super) const UNSENT: &[u8] = b"unsent/";
const NOTICES_MAX: usize = 1_024;

/// Why a node has not synced yet. Stored: only append variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Newcomer {
    New,
    /// It was restored from a backup to join a running cluster.
    Replacement,
}

#[derive(Debug)]
pub(crate) struct ScopeState {
    pub(crate) rounds: Rounds,
    pub(crate) purged: PurgedActors,
    pub(super) actors: OwnActors,
    /// Peers whose purged actors this node may lack. Their new documents may reuse the names of purged documents.
    pub(crate) uncompared: BTreeSet<NodeId>,
    /// Rises when unplaced edits or damage need a full sync.
    pub(crate) syncs_wanted: u64,
    pub(crate) syncs_done: u64,
    pub(super) sweep: Sweep,
}

#[derive(Debug, Default)]
pub(super) struct Retained {
    /// None keeps everything and runs no rounds.
    pub(super) retention: Option<Retention>,
    newcomer: Option<Newcomer>,
    is_fetching: bool,
    pub(super) timeline: Timeline,
    pub(super) scopes: BTreeMap<Scope, ScopeState>,
    /// Only documents long enough to trim.
    pub(super) marks: BTreeMap<DocKey, Marks>,
    /// The index position up to which `marks` is complete.
    pub(super) marked: u64,
    pub(super) is_marking: bool,
    pub(super) unplaced: BTreeMap<u64, Entry>,
    pub(super) holds: Holds,
    pub(super) unsent: BTreeMap<DocumentId, Unsent>,
    pub(super) damaged: BTreeMap<DocKey, Damage>,
    /// The last number of an entry in `unplaced` or `damaged`.
    pub(super) entries: u64,
    /// Documents purged by peers, awaiting a local check.
    pub(super) announced: VecDeque<DocKey>,
    /// Stored as [`TRIMMED`].
    pub(super) removed: Option<u64>,
    is_removed_unsaved: bool,
    pub(super) status: HistoryStatus,
    notices: VecDeque<Notice>,
}

#[derive(Debug, Default)]
pub(crate) struct StoredRetained {
    retained: Retained,
    rounds: BTreeMap<Scope, Rounds>,
    purged: BTreeMap<Scope, PurgedActors>,
}

impl StoredRetained {
    /// Ignores unrelated keys.
    pub(super) fn push(&mut self, key: &[u8], value: &[u8]) -> Result<(), Corrupt> {
        let (retained, table) = (&mut self.retained, Table::Meta);
        let document = |prefix: &[u8]| key.strip_prefix(prefix).and_then(DocKey::from_slice);
        if key == HISTORY {
            (retained.timeline, self.rounds, retained.entries) = decode(table, value)?;
        } else if key == NEWCOMER {
            retained.newcomer = Some(decode(table, value)?);
        } else if key == FETCHING {
            retained.is_fetching = decode(table, value)?;
        } else if key == TRIMMED {
            retained.removed = Some(decode(table, value)?);
        } else if key.starts_with(PURGED) {
            let (scope, range): (Scope, ActorRange) = decode(table, value)?;
            self.purged.entry(scope).or_default().insert(range);
        } else if key.starts_with(UNSENT) {
            let (document, unsent) = decode(table, value)?;
            retained.unsent.insert(document, unsent);
        } else if key.starts_with(UNPLACED) {
            let entry = Entry::read(value)?;
            retained.unplaced.insert(entry.number, entry);
        } else if let Some(document) = document(MARKS) {
            retained.marks.insert(document, decode(table, value)?);
        } else if let Some(document) = document(DAMAGED) {
            retained.damaged.insert(document, decode(table, value)?);
        }
        Ok(())
    }

    pub(super) fn open(mut self, author: &Author) -> Retained {
        let mut retained = self.retained;
        let numbers = retained.damaged.values().map(|damage| damage.number).chain(retained.unplaced.keys().copied());
        let last_entry = numbers.max();
        retained.entries = retained.entries.max(last_entry.unwrap_or(0));
        for scope in [Scope::Global, Scope::Zone(author.zone.as_str().into())] {
            let mut purged = self.purged.remove(&scope).unwrap_or_default();
            purged.take_unsaved();
            let state = ScopeState {
                rounds: self.rounds.remove(&scope).unwrap_or_default(),
                purged,
                actors: OwnActors::new(author.node, &author.boot, &scope),
                uncompared: BTreeSet::new(),
                syncs_wanted: last_entry.is_some().into(),
                syncs_done: 0,
                sweep: Sweep::default(),
            };
            retained.scopes.insert(scope, state);
        }
        retained
    }
}

impl Retained {
    pub(super) fn notify(&mut self, notice: Notice) {
        if self.notices.len() >= NOTICES_MAX {
            self.notices.pop_front();
        }
        self.notices.push_back(notice);
    }

    /// `sequence` is the removed document's, or zero for a trim.
    pub(super) fn note_removal(&mut self, sequence: u64) {
        self.removed = self.removed.max(Some(sequence));
        self.is_removed_unsaved = true;
    }

    pub(super) fn want_sync(&mut self, scope: &Scope) {
        if let Some(state) = self.scopes.get_mut(scope) {
            state.syncs_wanted += 1;
        }
    }
}

impl<D: Document> Replica<D> {
    pub(crate) fn retain(&mut self, retention: Retention, now: Instant) {
        self.retained.retention = Some(retention);
        self.retained.timeline.tick(self.index.sequence(), now);
    }

    /// Whether this node, or a peer that it has synced with, has completed a stability round.
    pub(crate) fn is_established(&self) -> bool {
        self.scope_state(&Scope::Global).is_some_and(|state| state.rounds.has_begun())
    }

    pub(crate) const fn newcomer(&self) -> Option<Newcomer> {
        self.retained.newcomer
    }

    /// Returns whether the first sync is still to come.
    pub(crate) fn begin_first_sync(&mut self, knows_members: bool) -> bool {
        if self.retained.newcomer.is_none() && !knows_members && !self.is_established() {
            self.retained.newcomer = Some(Newcomer::New);
            self.batches.write(meta_write(NEWCOMER, &[], self.retained.newcomer.as_ref()));
        }
        self.retained.newcomer.is_some()
    }

    pub(crate) const fn is_fetching(&self) -> bool {
        self.retained.is_fetching
    }

    pub(crate) fn set_fetching(&mut self, is_fetching: bool) {
        self.retained.is_fetching = is_fetching;
        if !self.failed {
            self.batches.write(meta_write(FETCHING, &[], is_fetching.then_some(&true)));
        }
    }

    pub(crate) fn end_first_sync(&mut self) {
        self.retained.newcomer = None;
        if !self.failed {
            self.batches.write(meta_removal(NEWCOMER, &[]));
        }
    }

    pub(crate) fn scope_state(&self, scope: &Scope) -> Option<&ScopeState> {
        self.retained.scopes.get(scope)
    }

    pub(crate) fn scope_state_mut(&mut self, scope: &Scope) -> Option<&mut ScopeState> {
        self.retained.scopes.get_mut(scope)
    }

    pub(crate) fn pop_notice(&mut self) -> Option<Notice> {
        self.retained.notices.pop_front()
    }

    pub(crate) fn set_members(&mut self, scope: &Scope, members: BTreeSet<NodeId>) {
        let Some(state) = self.retained.scopes.get_mut(scope) else { return };
        // A retired member may keep running and purge documents. New actors mark later edits as unseen by it.
        self.generation += u32::from(state.rounds.set_members(members, self.sequence));
    }

    pub(crate) fn collect(&mut self, scope: &Scope, report: &Report, now: Instant) {
        if let Some(state) = self.retained.scopes.get_mut(scope) {
            state.rounds.collect(report, self.author.node, self.retained.timeline.clock_ms(now));
        }
    }

    pub(crate) fn advance_rounds(&mut self, is_joining: bool, now: Instant) {
        let position = self.index.sequence();
        self.retained.timeline.tick(position, now);
        self.retained.is_marking = D::COMPACTS && self.retained.marked < position;
        let clock_ms = self.retained.timeline.clock_ms(now);
        let scopes: Vec<Scope> = self.retained.scopes.keys().cloned().collect();
        for scope in scopes {
            let is_settled = !is_joining && !self.is_healing();
            let Some(state) = self.retained.scopes.get_mut(&scope) else { continue };
            if is_settled && state.rounds.advance(position, clock_ms, self.faults) {
                self.plan_sweep(&scope);
            }
        }
        self.save_history(now);
    }

    pub(crate) fn save_history(&mut self, now: Instant) {
        if self.failed || self.retained.retention.is_none() {
            return;
        }
        let Retained { timeline, scopes, entries, .. } = &mut self.retained;
        timeline.tick(self.index.sequence(), now);
        let rounds: BTreeMap<&Scope, &Rounds> = scopes.iter().map(|(scope, state)| (scope, &state.rounds)).collect();
        self.batches.write(meta_write(HISTORY, &[], Some(&(timeline, rounds, entries))));
    }

    /// Purged actors must be durable no later than the removal of their documents.
    pub(super) fn save_purged(&mut self) {
        if std::mem::take(&mut self.retained.is_removed_unsaved) {
            self.batches.write(meta_write(TRIMMED, &[], self.retained.removed.as_ref()));
        }
        for (scope, state) in &mut self.retained.scopes {
            let unsaved = state.purged.take_unsaved();
            if unsaved.is_empty() {
                continue;
            }
            // Not keyed with the cluster's secret, which changes when an empty node joins.
            let prefix = [PURGED, &scope_tag(&[0; 32], scope)].concat();
            for (first, last) in &unsaved {
                let range = last.map(|last| (scope, (first, last)));
                self.batches.write(meta_write(&prefix, &first.to_be_bytes(), range.as_ref()));
            }
            let firsts = unsaved.into_iter().map(|(first, _)| first).collect();
            self.batches.then(Completion::Purged { scope: scope.clone(), firsts });
        }
    }

    /// Restores a damaged record from memory.
    pub(super) fn rewrite_meta(&mut self, key: &[u8], now: Instant) {
        let retained = &mut self.retained;
        let document = |prefix: &[u8]| key.strip_prefix(prefix).and_then(DocKey::from_slice);
        if key == HISTORY {
            self.save_history(now);
        } else if key == NEWCOMER {
            self.batches.write(meta_write(key, &[], retained.newcomer.as_ref()));
        } else if key == FETCHING {
            self.set_fetching(self.retained.is_fetching);
        } else if key == TRIMMED {
            self.batches.write(meta_write(key, &[], retained.removed.as_ref()));
        } else if let Some(first) = key.strip_prefix(PURGED).and_then(<[u8]>::last_chunk) {
            retained.scopes.values_mut().for_each(|state| state.purged.save_again([u128::from_be_bytes(*first)]));
            self.save_purged();
        } else if let Some(number) = key.strip_prefix(UNPLACED).and_then(<[u8]>::last_chunk) {
            let number = u64::from_be_bytes(*number);
            self.batches.write(Entry::write(number, retained.unplaced.get(&number)));
        } else if let Some(document) = document(MARKS) {
            self.batches.write(meta_write(key, &[], retained.marks.get(&document)));
        } else if let Some(document) = document(DAMAGED) {
            self.batches.write(meta_write(key, &[], retained.damaged.get(&document)));
        } else if let Some(id) = document(UNSENT).and_then(|document| self.index.id(&document)) {
            self.batches.write(meta_write(key, &[], retained.unsent.get_key_value(&id).as_ref()));
        } else if key.starts_with(SNAPSHOTS[0]) {
            self.batches.write(meta_removal(key, &[]));
        }
    }

    /// The running time of all runs together.
    pub(crate) fn uptime(&self, now: Instant) -> Duration {
        Duration::from_millis(self.retained.timeline.clock_ms(now))
    }

    pub(crate) fn history_status(&self, now: Instant) -> HistoryStatus {
        let Retained { retention, timeline, scopes, unplaced, damaged, status, .. } = &self.retained;
        let mut status = HistoryStatus { unplaced: unplaced.len(), damaged: damaged.len(), ..status.clone() };
        let Some(retention) = retention else { return status };
        for ScopeState { rounds, .. } in scopes.values() {
            let waited = Duration::from_millis(timeline.clock_ms(now).saturating_sub(rounds.entered_ms()));
            // Members enter a round up to one interval apart.
            let overdue = waited.saturating_sub(retention.round() * 2);
            if !overdue.is_zero() && rounds.awaited().next().is_some() {
                status.held_back = status.held_back.max(overdue);
                status.held_back_by.extend(rounds.awaited());
            }
        }
        status.held_back_by.sort_unstable();
        status.held_back_by.dedup();
        status
    }
}

pub(super) fn meta_write<T: Serialize>(prefix: &[u8], name: &[u8], record: Option<&T>) -> Write {
    Write { table: Table::Meta, key: [prefix, name].concat().into(), value: record.map(encode) }
}

pub(super) fn meta_removal(prefix: &[u8], name: &[u8]) -> Write {
    meta_write::<()>(prefix, name, None)
}
