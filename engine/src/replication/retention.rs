//! Decides which history may be dropped, and drops it. `docs/decisions/bounded-history.md` works through an example.
//!
//! 1. [`rounds`] find the index position up to which every member holds this node's changes.
//! 2. The [`timeline`] finds the position that is older than the retention.
//! 3. After each round, the [`sweep`] looks for documents behind both positions, and queues a task for each.
//! 4. [`trim`] replaces a document's old changes with a base snapshot. [`purge`] removes a tombstone, and records its
//!    [`actors`].
//!
//! The rounds do not wait for retired members or leaves. Their late edits are left to [`recovery`](super::recovery).
//!
//! When this node collects a peer's report, it holds the data of the members that the report names. It remembers them
//! in `sources`: if one of them later loses commits, this node can be its witness.
//!
//! Ages are measured in *uptime*, the running time of all of this node's runs.
//!
//! This part also tracks the full syncs that recovery needs before it replays late edits, or ends the healing of a
//! damaged document:
//!
//! 1. `want_sync` gives the request the next number.
//! 2. The engine reads that number with `sync_wanted`, and syncs with its peers.
//! 3. The engine passes the number to `on_synced`. A request made meanwhile has a greater one, and needs another sync.

pub(crate) mod actors;
pub(crate) mod first_sync;
pub(crate) mod purge;
pub(crate) mod rounds;
mod sweep;
mod timeline;
pub(crate) mod trim;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeBounds;
use std::time::Duration;

use self::actors::{OwnActors, PurgedActors};
use self::first_sync::FirstSync;
use self::rounds::{Report, Rounds};
use self::sweep::{PastLengths, Sweep};
use self::timeline::Timeline;
use self::trim::Trim;
use super::open::Documents;
use super::open::rewrite::Clearance;
use super::store::meta::{HISTORY, JUMPED, PAST_LENGTHS, PURGED, SOURCES, document_in, meta_removal, meta_write};
use super::store::outbox::ActorRange;
use super::store::records::{Corrupt, DocKey, decode};
use super::store::{LocalAuthor, Store};
use crate::documents::{Document, Scope};
use crate::identity::NodeId;
use crate::marks::upkeep;
use crate::retention::{HistoryStatus, Retention, TrimFailure};
use crate::storage::Table;
use crate::time::Instant;

/// A retired server can return, so it stays a source until there are this many more sources than members.
const RETIRED_SOURCES_MAX: usize = 256;
/// The longest round while documents are being renewed. A renewal is a change, and must be trimmed soon.
const RENEWING_ROUND: Duration = Duration::from_secs(10);
/// Rounds stay short this long after a renewal.
const RENEWING_FOR: Duration = Duration::from_secs(300);
/// An uptime that no run reaches.
const NOT_IN_THIS_RUN: u64 = u64::MAX;

/// The state of the retention part.
#[derive(Debug)]
pub(crate) struct Retained<D> {
    pub(crate) first_sync: FirstSync,
    /// Without a retention, the node keeps everything and runs no rounds.
    retention: Option<Retention>,
    timeline: Timeline,
    scopes: BTreeMap<Scope, ScopeState>,
    /// The past lengths of the documents that are long enough to trim.
    lengths: BTreeMap<DocKey, PastLengths>,
    /// The index position up to which `lengths` is complete.
    sampled: u64,
    /// Whether the sweep must bring `lengths` up to the index.
    is_sampling: bool,
    /// The running trim. One document is trimmed at a time.
    trim: Option<Trim<D>>,
    /// The keys of failed trims since the start. Each is also in `lengths`.
    failed_trims: BTreeMap<DocKey, TrimFailure>,
    /// Documents purged by peers, awaiting a local check.
    announced: VecDeque<DocKey>,
    /// The last number of an entry for late edits or damage. It is stored with the rounds.
    last_problem_number: u64,
    /// When a document that expires was last written again.
    renewed_at: Option<Instant>,
    /// Collection patterns that keep the full retention, even for documents with a TTL.
    kept_whole: BTreeSet<String>,
    /// Deadlines stored before this uptime ignore the wall clock, and go by uptime alone. `None` if no clock has ever
    /// jumped. A jump sets it to [`NOT_IN_THIS_RUN`], and the next start lowers it to the uptime of that start.
    clock_trusted_from_ms: Option<u64>,
    trimmed_changes: u64,
    purged_documents: u64,
}

/// What retention knows about one scope that this node replicates.
#[derive(Debug)]
pub(crate) struct ScopeState {
    rounds: Rounds,
    purged: PurgedActors,
    /// Numbers the actors of this node's edits consecutively, so that a few ranges describe the purged ones.
    actors: OwnActors,
    /// Peers with a pending comparison of purged actors. Until it ends, their creations may reuse a purged name.
    uncompared: BTreeSet<NodeId>,
    /// The number of the latest request for a full sync, which replays and healing need. Zero before the first.
    last_sync_request: u64,
    synced: Synced,
    /// The sources of all completed fetches. This node can confirm doubtful documents only for these servers.
    sources: BTreeSet<NodeId>,
    sweep: Sweep,
}

/// A completed full sync with all connected peers.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Synced {
    /// The number of the last request that it satisfies: what [`ScopeState::sync_wanted`] returned when it began.
    pub(crate) wanted: u64,
    /// One of the peers was a witness. Only a witness can confirm this node's doubtful documents.
    pub(crate) has_witness: bool,
}

/// The rows of this part, as read at a start.
#[derive(Debug, Default)]
pub(crate) struct StoredRetained {
    first_sync: FirstSync,
    timeline: Timeline,
    rounds: BTreeMap<Scope, Rounds>,
    sources: BTreeMap<Scope, BTreeSet<NodeId>>,
    purged: BTreeMap<Scope, PurgedActors>,
    lengths: BTreeMap<DocKey, PastLengths>,
    last_problem_number: u64,
    clock_trusted_from_ms: Option<u64>,
}

impl StoredRetained {
    /// Reads a row of [`Table::Meta`], if it belongs to this part.
    pub(crate) fn recover(&mut self, key: &[u8], value: &[u8]) -> Result<(), Corrupt> {
        if key == HISTORY {
            (self.timeline, self.rounds, self.last_problem_number) = decode(Table::Meta, value)?;
        } else if key == SOURCES {
            self.sources = decode(Table::Meta, value)?;
        } else if key == JUMPED {
            self.clock_trusted_from_ms = Some(decode(Table::Meta, value)?);
        } else if key.starts_with(PURGED) {
            let (scope, range): (Scope, ActorRange) = decode(Table::Meta, value)?;
            self.purged.entry(scope).or_default().insert(range);
        } else if let Some(document) = document_in(key, PAST_LENGTHS) {
            self.lengths.insert(document, decode(Table::Meta, value)?);
        }
        self.first_sync.recover(key, value)
    }

    /// The last index position that an earlier run has recorded.
    pub(crate) fn position(&self) -> u64 {
        self.timeline.position()
    }

    /// Starts the part.
    ///
    /// `last_problem_number` is the greatest number among the stored entries for late edits and damage.
    pub(crate) fn open<D>(mut self, store: &mut Store, last_problem_number: Option<u64>) -> Retained<D> {
        // A crash loses the uptime since the last save. The latest stored deadline may prove a later one.
        self.timeline.has_reached(store.index().deadlines().last_start_ms());
        if let Some(clock_trusted_from_ms) = &mut self.clock_trusted_from_ms {
            // The deadlines that this run stores may trust the clock again.
            let run_start_ms = self.timeline.clock_ms(Instant::ZERO).saturating_add(1);
            *clock_trusted_from_ms = run_start_ms.min(*clock_trusted_from_ms);
            store.trust_clock_from(*clock_trusted_from_ms);
        }

        let mut scopes = BTreeMap::new();
        for scope in store.author().scopes() {
            let mut state = self.take_scope(store.author(), &scope);
            // Stored entries for late edits and damage wait for a full sync.
            if last_problem_number.is_some() {
                state.last_sync_request = 1;
            }
            scopes.insert(scope, state);
        }

        Retained {
            scopes,
            first_sync: self.first_sync,
            retention: None,
            timeline: self.timeline,
            lengths: self.lengths,
            sampled: 0,
            is_sampling: false,
            trim: None,
            failed_trims: BTreeMap::new(),
            announced: VecDeque::new(),
            last_problem_number: self.last_problem_number.max(last_problem_number.unwrap_or(0)),
            renewed_at: None,
            kept_whole: BTreeSet::new(),
            clock_trusted_from_ms: self.clock_trusted_from_ms,
            trimmed_changes: 0,
            purged_documents: 0,
        }
    }

    fn take_scope(&mut self, author: &LocalAuthor, scope: &Scope) -> ScopeState {
        let mut purged = self.purged.remove(scope).unwrap_or_default();
        // These ranges come from storage, so they need no write.
        purged.take_unsaved();

        let rounds = self.rounds.remove(scope).unwrap_or_default();
        let sources = match self.sources.remove(scope) {
            Some(sources) => sources,
            // Earlier releases store no sources. A completed round has fetched from every member.
            None if rounds.has_begun() => rounds.members().clone(),
            None => BTreeSet::new(),
        };

        ScopeState {
            rounds,
            purged,
            actors: OwnActors::new(author.node(), author.boot(), scope),
            uncompared: BTreeSet::new(),
            last_sync_request: 0,
            synced: Synced::default(),
            sources,
            sweep: Sweep::default(),
        }
    }
}

impl ScopeState {
    pub(crate) const fn rounds(&self) -> &Rounds {
        &self.rounds
    }

    pub(crate) const fn purged(&self) -> &PurgedActors {
        &self.purged
    }

    /// Whether this node may lack actors that the peer has purged.
    pub(crate) fn is_comparing(&self, peer: NodeId) -> bool {
        self.uncompared.contains(&peer)
    }

    /// The number of the full sync that the replica waits for.
    pub(crate) fn sync_wanted(&self) -> Option<u64> {
        (self.synced.wanted < self.last_sync_request).then_some(self.last_sync_request)
    }

    pub(crate) const fn sources(&self) -> &BTreeSet<NodeId> {
        &self.sources
    }

    pub(crate) const fn has_witness(&self) -> bool {
        self.synced.has_witness
    }
}

impl<D: Document> Retained<D> {
    pub(crate) fn enable(&mut self, store: &Store, retention: Retention, now: Instant) {
        self.retention = Some(retention);
        self.timeline.tick(store.index().sequence(), now);
    }

    /// The time between two rounds. `None` without a retention.
    pub(crate) fn round(&self, now: Instant) -> Option<Duration> {
        let round = self.retention.as_ref()?.round();
        let is_renewing = self.renewed_at.is_some_and(|at| now.since(at) < RENEWING_FOR);
        Some(if is_renewing { round.min(RENEWING_ROUND) } else { round })
    }

    /// Stops trusting the wall clock for all deadlines that this run or an earlier one has stored.
    pub(crate) fn on_clock_jumped(&mut self, store: &mut Store, now: Instant) {
        if self.clock_trusted_from_ms != Some(NOT_IN_THIS_RUN) {
            self.clock_trusted_from_ms = Some(NOT_IN_THIS_RUN);
            store.trust_clock_from(NOT_IN_THIS_RUN);
            self.save_history(store, now);
        }
    }

    pub(crate) const fn on_renewed(&mut self, now: Instant) {
        self.renewed_at = Some(now);
    }

    pub(crate) const fn is_enabled(&self) -> bool {
        self.retention.is_some()
    }

    /// `None` unless this node replicates the scope.
    pub(crate) fn scope(&self, scope: &Scope) -> Option<&ScopeState> {
        self.scopes.get(scope)
    }

    /// Whether this node, or a peer that it has synced with, has completed a stability round.
    pub(crate) fn is_established(&self) -> bool {
        self.scope(&Scope::Global).is_some_and(|state| state.rounds.has_begun())
    }

    pub(crate) fn set_members(&mut self, store: &mut Store, scope: &Scope, members: BTreeSet<NodeId>) {
        let Some(state) = self.scopes.get_mut(scope) else { return };
        let has_retired_member = state.rounds.set_members(members, store.sequence());
        let unheard = state.rounds.take_retired_unheard();
        self.purge_new_numbers(store, scope, unheard.into_iter().map(actors::doubt_of));
        if has_retired_member {
            upkeep!("member retired");
            // A retired member may keep running and purge documents. That purges the actors which it has seen, so later
            // edits use new ones.
            store.renew_actors();
        }
    }

    /// Collects a peer's report. This node must hold everything that the peer held when it sent that report.
    pub(crate) fn collect(&mut self, store: &mut Store, scope: &Scope, from: NodeId, report: &Report, now: Instant) {
        let Some(ScopeState { rounds, sources, .. }) = self.scopes.get_mut(scope) else { return };
        let has_fetched_from_more_members =
            rounds.collect(from, report, store.author().node(), self.timeline.clock_ms(now));
        if !has_fetched_from_more_members || rounds.fetched().all(|node| sources.contains(&node)) {
            return;
        }

        if sources.len() >= rounds.members().len() + RETIRED_SOURCES_MAX {
            sources.retain(|node| rounds.members().contains(node));
        }
        sources.append(&mut rounds.fetched().collect());
        self.save_sources(store);
    }

    fn save_sources(&self, store: &mut Store) {
        let sources: BTreeMap<_, _> = self.scopes.iter().map(|(scope, state)| (scope, &state.sources)).collect();
        if !store.is_failed() {
            store.write(meta_write(SOURCES, &[], Some(&sources)));
        }
    }

    /// Once all members of a scope have reported, enters its next round and plans the sweep. Unless `has_all_data`,
    /// this node may lack data, so it stays in its round.
    pub(crate) fn advance_rounds(&mut self, store: &mut Store, has_all_data: bool, now: Instant) {
        let position = store.index().sequence();
        self.timeline.tick(position, now);
        self.is_sampling = D::COMPACTS && self.sampled < position;

        if has_all_data {
            let clock_ms = self.timeline.clock_ms(now);
            let scopes: Vec<Scope> = self.scopes.keys().cloned().collect();
            for scope in scopes {
                if let Some(state) = self.scopes.get_mut(&scope)
                    && state.rounds.advance(position, clock_ms, store.faults())
                {
                    upkeep!("round entered");
                    self.plan_sweep(store, &scope);
                }
            }
        }
        self.save_history(store, now);
    }

    /// Stores the timeline, the rounds and the sources.
    pub(crate) fn save_history(&mut self, store: &mut Store, now: Instant) {
        if store.is_failed() || self.retention.is_none() {
            return;
        }
        self.timeline.tick(store.index().sequence(), now);
        let rounds: BTreeMap<_, _> = self.scopes.iter().map(|(scope, state)| (scope, &state.rounds)).collect();
        store.write(meta_write(HISTORY, &[], Some(&(&self.timeline, rounds, self.last_problem_number))));
        if let Some(clock_trusted_from_ms) = &self.clock_trusted_from_ms {
            store.write(meta_write(JUMPED, &[], Some(clock_trusted_from_ms)));
        }
        self.save_sources(store);
    }

    /// Restores a damaged row from memory. Ignores unrelated keys.
    pub(crate) fn rewrite(&mut self, store: &mut Store, key: &[u8], now: Instant) {
        if [HISTORY, JUMPED, SOURCES].contains(&key) {
            self.save_history(store, now);
        } else if let Some(first_actor) = key.strip_prefix(PURGED).and_then(<[u8]>::last_chunk) {
            // The row holds a range of purged actors, and its key ends with the first of them.
            for state in self.scopes.values_mut() {
                state.purged.save_again([u128::from_be_bytes(*first_actor)]);
            }
            self.save_purged(store);
        } else if let Some(document) = document_in(key, PAST_LENGTHS) {
            store.write(meta_write(key, &[], self.lengths.get(&document)));
        }
        self.first_sync.rewrite(store, key);
    }

    /// Removes a document's changes, and all that is derived from them. The caller must then stage or remove the
    /// record.
    pub(crate) fn clear(&mut self, store: &mut Store, open: &mut Documents<D>, key: DocKey, clearance: Clearance) {
        open.clear(store, key, clearance);

        // If a full disk has refused an earlier attempt, only the disk still has the lengths. After a restart, they
        // would make the changes of a later log look old.
        self.lengths.remove(&key);
        store.write(meta_removal(PAST_LENGTHS, &key.0));

        self.trim.take_if(|trim| trim.key == key);
        self.failed_trims.remove(&key);
    }

    /// The first document in the range that is long enough to trim.
    pub(crate) fn first_long_in(&self, keys: impl RangeBounds<DocKey>) -> Option<DocKey> {
        self.lengths.range(keys).next().map(|(key, _)| *key)
    }

    /// The number for a new entry for late edits or damage.
    pub(crate) fn next_entry_number(&mut self) -> u64 {
        self.last_problem_number += 1;
        self.last_problem_number
    }

    /// Asks for a full sync that begins after this call.
    pub(crate) fn want_sync(&mut self, scope: &Scope) {
        if let Some(state) = self.scopes.get_mut(scope) {
            state.last_sync_request += 1;
        }
    }

    pub(crate) fn want_all_syncs(&mut self) {
        for state in self.scopes.values_mut() {
            state.last_sync_request += 1;
        }
    }

    pub(crate) fn on_synced(&mut self, scope: &Scope, synced: Synced) {
        if let Some(state) = self.scopes.get_mut(scope) {
            state.synced = synced;
        }
    }

    /// Forgets the collected reports, because this node may no longer hold their data, and asks for full syncs.
    pub(crate) fn on_data_lost(&mut self) {
        for state in self.scopes.values_mut() {
            state.rounds.forget_collected();
        }
        self.want_all_syncs();
    }

    /// The running time of all runs together.
    pub(crate) fn uptime(&self, now: Instant) -> Duration {
        Duration::from_millis(self.uptime_ms(now))
    }

    pub(crate) fn uptime_ms(&self, now: Instant) -> u64 {
        self.timeline.clock_ms(now)
    }

    /// The figures of this part. The recovery part adds its own.
    pub(crate) fn status(&self, store: &Store, now: Instant) -> HistoryStatus {
        let Self { trimmed_changes, purged_documents, .. } = *self;
        let trim_failures = self.trim_failures(store);
        let failed_trims = trim_failures.keys().cloned().collect();
        let mut status = HistoryStatus {
            trimmed_changes,
            purged_documents,
            failed_trims,
            trim_failures,
            ..HistoryStatus::default()
        };
        let Some(retention) = &self.retention else { return status };

        for ScopeState { rounds, .. } in self.scopes.values() {
            let waited = Duration::from_millis(self.timeline.clock_ms(now).saturating_sub(rounds.entered_ms()));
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
