//! The engine's interface to its driver.
//!
//! A driver calls the `handle_*` methods, drains [`Engine::poll`], then sleeps until [`Engine::poll_deadline`].
//! Bad input from a peer results in a counter, a closed session or an event, never an error.
//!
//! The engine routes events between membership, the replica and these protocols. Each protocol owns its state, and its
//! module doc explains the algorithm.
//!
//! | Module | Job |
//! |---|---|
//! | `push` | sends new changes and counts acknowledgements |
//! | `broadcast` | forwards pushes along a tree, into other zones and beyond 32 servers |
//! | `repair` | compares digests and fetches missing changes |
//! | `circuits` | carries a session through another server |
//! | `retention` | finds the history that can be dropped, beyond 32 servers along a tree |
//! | `witnesses` | tells which peers can confirm a document after lost commits |
//! | `expiry` | deletes documents whose time to live has ended |
//! | `joining` | keeps a server that has not met its peers from acting as the cluster |
//! | `returning` | tells whether a restarted server has caught up |
//! | `counting` | counts the writes of all members, and those that this server holds |
//! | `completeness` | sums these three up: whether this server holds all that its cluster has written |
//! | `handover` | finds a peer that stays and holds the data of a retiring server |
//! | `releases` | knows what earlier releases can do, and speaks to them |
//! | `absences` | retires members that have been down for a set time |
//!
//! An engine goes through these stages:
//!
//! 1. It raises its stored count of starts, and sends nothing until that is durable.
//! 2. [`Engine::join`] finds the cluster. A new node then fetches its peers' data, which is its *first sync*.
//! 3. Before it retires, [`Engine::begin_handover`] looks for a peer that stays and holds its data.
//! 4. After [`Engine::leave`], it refuses edits.
//!
//! Most calls end in `settle`, which routes the events that the call has caused until no part has any left. The *scrub*
//! is the background comparison of documents with their logs. *Departures* record the members that are gone.

mod absences;
mod broadcast;
mod builder;
mod causal;
mod circuits;
mod completeness;
mod context;
mod counting;
mod eviction;
mod expiry;
#[cfg(test)]
mod fixture;
mod handover;
mod joining;
mod leaves;
mod push;
mod releases;
mod repair;
mod retention;
mod returning;
mod routing;
mod sessions;
mod timeouts;
mod values;
mod views;
mod witnesses;
mod zone_traffic;

pub use self::builder::EngineBuilder;
pub use self::completeness::{Completeness, MissingWrites};
pub use self::eviction::{EVICTED, eviction_of};
pub use self::timeouts::{TimeoutReason, TimerKind};

use std::collections::VecDeque;
use std::num::NonZeroU64;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::api::{
    EditId, EditOptions, EditRequest, EngineOutput, Event, Output, ReadId, ReadOptions, Review, SessionEvent,
    StorageEvent, ValueForm,
};
use crate::config::{Config, FULL_BACKOFF, MEMBERS_SAVE};
use crate::documents::{Document, DocumentId, Edit, Scope, Ttl};
use crate::drain;
use crate::faults::{Faults, planted};
use crate::identity::{Address, Boot, ChangeHash, ClusterId, Incarnation, NodeId, SessionId};
use crate::membership::{ForceLeaveError, Membership, Record, STARTS_MAX};
use crate::random::{Random, Seed};
use crate::replication::{Flush, LocalAuthor, NodeRecord, QueuedEdit, Recovered, Replica, Verdict};
use crate::retention::{Notice, Retention};
use crate::seal::{DatagramDrop, Datagrams, KeyRing};
use crate::sometimes;
use crate::stats::Stats;
use crate::storage::Table;
use crate::time::{Instant, Wall, take_due};
use crate::transfer::BasedEdit;
use crate::wire::Frame;

use self::absences::Absences;
use self::broadcast::BroadcastTree;
use self::circuits::Circuits;
use self::context::{IdCounters, context};
use self::counting::Counting;
use self::expiry::Expirer;
use self::joining::Joining;
use self::push::Push;
use self::releases::ClusterAbilities;
use self::repair::Repair;
use self::retention::Retainer;
use self::returning::Returning;
use self::sessions::Sessions;
use self::zone_traffic::ZoneTraffic;

/// The time between two steps of the scrub, which paces its own work.
const SCRUB_INTERVAL: Duration = Duration::from_secs(1);

/// One node. It does no I/O: a driver performs each [`Output`], and reports the result with a `handle_*` method.
///
/// This driver has no peers, and only pretends to store. `examples/two_nodes.rs` adds a network and a disk.
///
/// ```
/// use knot_engine::documents::{AutomergeDocument, DocumentId, Edit, Scope};
/// use knot_engine::{
///     Config, EditOptions, EditRequest, Engine, EngineOutput, Event, Instant, NodeKey, Output, Recovered,
///     StorageEvent, Wall,
/// };
///
/// // A real node draws its key and its seed at random.
/// let config = Config::new("one", NodeKey::from_bytes([1; 32]), "one:3100".into(), None);
/// let now = Instant::ZERO;
/// let mut engine = Engine::<AutomergeDocument>::builder(config, Recovered::default(), [7; 32]).build(now);
///
/// let id = DocumentId::new(Scope::Global, "notes", "first")?;
/// let request = EditRequest::new(id.clone(), Edit::Put(serde_json::json!({"city": "Perth"})));
/// engine.edit_with(request, EditOptions::default(), Wall(0), now);
/// // Nobody sees the document before it is durable.
/// assert_eq!(engine.summary(&id), None);
///
/// let mut answer = None;
/// while let Some(output) = engine.poll() {
///     let EngineOutput::Perform(output) = output else { continue };
///     match output {
///         // A real driver syncs the batch's writes to disk first.
///         Output::Persist { batch, .. } => engine.handle_storage(StorageEvent::Persisted(batch), now),
///         Output::Event(Event::Edited(_, edited)) => answer = Some(edited?),
///         _ => {}
///     }
/// }
/// assert!(answer.is_some_and(|edited| edited.created) && engine.summary(&id).is_some());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Engine<D> {
    config: Config,
    faults: Faults,
    node: NodeId,
    /// The random id of this run.
    boot: Boot,
    /// The scopes that this node replicates: the global one, then that of its zone.
    scopes: [Scope; 2],
    /// The cluster's identity and this node's start count, which survive a restart.
    record: NodeRecord,
    /// Whether the new start count, which numbers the runs of this node, is durable. Until then the node sends nothing.
    started: bool,
    /// Whether the next batch is the first after a crash. See [`Output::Persist`].
    rewrite_tail: bool,
    /// The seeds to join through once the node has started.
    seeds: Vec<Address>,
    membership: Membership,
    datagrams: Datagrams,
    replica: Replica<D>,
    sessions: Sessions,
    /// The traffic of the sessions that have ended.
    zone_traffic: ZoneTraffic,
    repair: Repair,
    retainer: Retainer,
    counting: Counting,
    abilities: ClusterAbilities,
    expirer: Expirer,
    joining: Joining,
    returning: Returning,
    absences: Option<Absences>,
    push: Push,
    broadcast_tree: BroadcastTree,
    circuits: Circuits,
    ids: IdCounters,
    /// The deliveries of changes between a leaf and its server.
    transfers: leaves::Transfers,
    /// On a leaf: until when it is complete without further news from its server.
    leaf_complete_until: Option<Instant>,
    outputs: VecDeque<Output<D>>,
    /// When to write the member table to storage.
    save_members_at: Option<Instant>,
    /// When to look for idle sessions.
    idle_check_at: Option<Instant>,
    /// When to take the next step of the scrub. `None` if that is left to the driver.
    scrub_at: Option<Instant>,
    /// Whether to save `record` with the next member table.
    is_record_unsaved: bool,
    /// Whether the node has left the cluster or is fenced.
    left: bool,
    /// The number of the last [`EditId`] or [`ReadId`].
    last_request: u64,
    stats: Stats,
}

impl<D: Document> Engine<D> {
    /// Starts a node from its stored state. It sends and acknowledges nothing until its new start count is durable.
    ///
    /// Prefer [`Engine::builder`]. This constructor leaves [`Engine::retain`], [`Engine::expire_documents`] and
    /// [`Engine::scrub`] to the driver, and a member that omits the first blocks trimming in its whole cluster.
    #[must_use]
    #[inline(never)]
    pub fn new(config: Config, mut recovered: Recovered, seed: Seed, faults: Faults, now: Instant) -> Self {
        let mut random = Random::new(&seed, "boot");
        let boot = Boot(random.bytes16());
        let node = config.node_key.node_id();

        sometimes!("start after a crash", recovered.unclean);
        let is_salvaged = recovered.rows.is_some();
        let has_lost_members = is_salvaged && recovered.members.is_none();
        let members = recovered.members.take().unwrap_or_default();
        sometimes!("start with members", !members.is_empty());

        // A higher start count makes this run's member record outrank those of all earlier runs.
        let mut record = recovered.node.take().unwrap_or_else(|| first_record(&config));
        let starts = record.starts.saturating_add(1);
        planted!(faults, IncarnationNotRaised, let starts = record.starts.max(1));
        record.starts = starts.min(STARTS_MAX);

        let me = Record {
            node,
            boot,
            incarnation: Incarnation { starts: record.starts, refutations: 0 },
            name: config.name.clone(),
            zone: config.zone.clone(),
            addresses: config.addresses.clone(),
            version: config.version.clone(),
            url: config.url.clone(),
        };
        let mut membership =
            Membership::new(config.membership.clone(), me, Random::new(&seed, "membership"), faults, now);
        membership.restore(members, now);
        if let Some(departures) = recovered.departures.take() {
            membership.recall_departures(departures);
        }

        let counting = Counting::new(&membership, &config.membership, std::mem::take(&mut recovered.counts), now);

        let author = LocalAuthor::new(node, boot, config.zone.clone());
        let rewrite_tail = recovered.unclean;
        planted!(faults, DirtyTailTrusted, let rewrite_tail = false);
        let mut replica = Replica::new(author, record.secret, recovered, config.limits.clone(), faults);
        replica.save_node(&record);

        let mut engine = Self {
            datagrams: Datagrams::new(config.cluster_keys.clone(), node, boot),
            node,
            boot,
            scopes: [Scope::Global, Scope::Zone(config.zone.as_str().into())],
            record,
            started: false,
            rewrite_tail,
            seeds: Vec::new(),
            membership,
            replica,
            sessions: Sessions::default(),
            zone_traffic: ZoneTraffic::default(),
            repair: Repair::new(node, Random::new(&seed, "repairs")),
            retainer: Retainer::default(),
            counting,
            abilities: ClusterAbilities::default(),
            expirer: Expirer::default(),
            joining: Joining::new(has_lost_members),
            returning: Returning::new(now),
            absences: None,
            push: Push::new(faults),
            broadcast_tree: BroadcastTree::default(),
            circuits: Circuits::new(boot),
            ids: IdCounters::default(),
            transfers: leaves::Transfers::default(),
            leaf_complete_until: None,
            outputs: VecDeque::new(),
            save_members_at: None,
            idle_check_at: None,
            scrub_at: None,
            is_record_unsaved: false,
            left: false,
            last_request: 0,
            stats: Stats::default(),
            faults,
            config,
        };
        planted!(faults, SpeaksEarly, engine.started = true);

        engine.load_evictions(now);
        // A node without peers lacks nothing, even before its start count is durable.
        engine.returning.settle(&context!(engine), &engine.repair, &engine.counting, now);
        engine
    }

    /// Reports the wall clock, which serves to display clock skew and to [expire](Engine::expire_documents) documents
    /// after downtime. Call it periodically and after a jump.
    #[inline(never)]
    pub fn set_wall(&mut self, wall: Wall, now: Instant) {
        self.membership.set_wall(wall, now);
    }

    /// Takes a datagram from the network. The engine counts and drops an invalid one.
    #[inline(never)]
    pub fn handle_datagram(&mut self, bytes: Bytes, now: Instant) {
        if !self.started {
            return;
        }

        let membership = &self.membership;
        let boot_of = |node: NodeId| membership.admitted(&node).map(|record| record.boot);
        match self.datagrams.open(&bytes, boot_of) {
            Ok((from, body)) => self.on_packet(from, &body, now),
            Err(drop) => {
                sometimes!("datagram of another boot", drop == DatagramDrop::Forged);
                sometimes!("datagram repeated", drop == DatagramDrop::Replayed);
                sometimes!("datagram of a stranger", drop == DatagramDrop::UnknownSender);
                self.stats.dropped(drop_reason(drop));
            }
        }
        self.settle(now);
    }

    /// Takes the driver's report on a session. The driver gives odd ids to the sessions that it accepts.
    #[inline(never)]
    pub fn handle_session(&mut self, session: SessionId, event: SessionEvent, now: Instant) {
        match event {
            SessionEvent::Opened(identity) => self.on_opened(session, identity, now),
            SessionEvent::Frame(bytes) => self.on_frame(session, &bytes, now),
            SessionEvent::Writable { queued } => self.sessions.drained(session, queued),
            SessionEvent::Closed(why) => self.on_closed(session, why, now),
            SessionEvent::Circuit(step) => self.run_circuits(circuits::InEvent::Local { session, step }, now),
        }
        self.settle(now);
    }

    /// Reports that bytes arrive on a session without completing a frame. Call it a few times a second while that lasts,
    /// or a repair over a slow link counts as stalled.
    #[inline(never)]
    pub fn handle_partial_frame(&mut self, session: SessionId, now: Instant) {
        self.run_repair(repair::InEvent::Arriving(session), now);
    }

    /// Completes a storage request.
    #[inline(never)]
    pub fn handle_storage(&mut self, event: StorageEvent, now: Instant) {
        match event {
            StorageEvent::Persisted(batch) => self.replica.handle_persisted(batch, now, &mut self.stats),
            StorageEvent::Full(batch) => {
                self.replica.handle_refused(batch, now + FULL_BACKOFF, now, &mut self.stats);
                // The batch may have contained the member table, or the table of runs.
                self.save_members_at.get_or_insert(now + MEMBERS_SAVE);
                self.run_counting(counting::InEvent::Unsaved, now);
            }
            StorageEvent::Failed(batch) => {
                planted!(self.faults, FailureIgnored, return self.handle_storage(StorageEvent::Persisted(batch), now));
                self.replica.handle_storage_failed();
            }
            StorageEvent::Loaded { load, entries, complete } => {
                self.replica.handle_loaded(load, entries, complete, now, &mut self.stats);
            }
            StorageEvent::LoadFailed(load) => self.replica.handle_load_failed(load, now, &mut self.stats),
        }
        self.settle(now);
    }

    /// Takes the result of an [`Output::Verify`] job.
    #[inline(never)]
    pub fn handle_verdict(&mut self, verdict: Verdict<D>, now: Instant) {
        self.replica.handle_verdict(verdict, now, &mut self.stats);
        self.settle(now);
    }

    /// Does the work that is due at `now`. Calling it early is harmless.
    #[inline(never)]
    pub fn handle_timeout(&mut self, now: Instant) {
        if self.started {
            self.run_timers(now);
        }
        self.settle(now);
    }

    /// Lets each part do the work that is due.
    fn run_timers(&mut self, now: Instant) {
        if self.membership.poll_timeout().is_some_and(|(at, _)| at <= now) {
            self.membership.handle_timeout(now);
        }
        self.run_repair(repair::InEvent::Timeout, now);
        self.run_counting(counting::InEvent::Timeout, now);

        // These parts drop history, documents and members, so they must know whether the node has met its cluster.
        let is_joining = self.is_joining();
        planted!(self.faults, JoinerTrims, let is_joining = false);
        self.run_retention(retention::InEvent::Timeout { is_joining }, now);
        let has_caught_up = self.has_met_cluster(now);
        self.run_expiry(expiry::InEvent::Timeout { has_caught_up }, now);
        self.retire_absent_members(is_joining, now);

        // Release the requests that have waited long enough for the replay of a late edit.
        self.replica.end_replay_waits(now, &mut self.stats);
        self.close_idle_sessions(now);
        self.run_broadcast(broadcast::InEvent::Timeout, now);
        self.run_circuits(circuits::InEvent::Timeout, now);
        self.run_push(push::InEvent::Timeout, now);
        self.save_members_if_due(now);

        if take_due(&mut self.scrub_at, now) && !self.left {
            self.scrub_at = Some(now + SCRUB_INTERVAL);
            self.replica.scrub(now, &mut self.stats);
        }
    }

    fn retire_absent_members(&mut self, is_joining: bool, now: Instant) {
        if self.left {
            return;
        }
        let Some(absences) = &mut self.absences else { return };

        let overdue = absences.handle_timeout(&context!(self), is_joining, now);
        for node in overdue {
            if !self.may_lack_last_writes(&node, now) && self.zone_at_stake(&node).is_none() {
                // It fails only for a member that is no longer down.
                let _ = self.force_leave(&node, false, now);
            }
        }
    }

    fn save_members_if_due(&mut self, now: Instant) {
        if !take_due(&mut self.save_members_at, now) {
            return;
        }

        if std::mem::take(&mut self.is_record_unsaved) {
            self.replica.save_node(&self.record);
        }
        self.replica.save_members(&self.membership.persistent(), self.membership.departures());
    }

    /// When to call [`Engine::handle_timeout`], and why.
    #[must_use]
    #[inline(never)]
    pub fn poll_deadline(&self) -> Option<(Instant, TimeoutReason)> {
        if !self.started {
            return None;
        }

        let absences = if self.left { None } else { self.absences.as_ref() };
        let deadlines = [
            self.membership.poll_timeout().map(|(at, kind)| (at, TimeoutReason::Membership(kind))),
            self.repair.poll_timeout(),
            self.retainer.poll_timeout().map(|at| (at, TimeoutReason::Retention)),
            self.counting.poll_timeout().map(|at| (at, TimeoutReason::Counting)),
            self.scrub_at.map(|at| (at, TimeoutReason::Retention)),
            self.expirer.poll_timeout().map(|at| (at, TimeoutReason::Expiry)),
            absences.map(|absences| (absences.poll_timeout(), TimeoutReason::Absences)),
            self.replica.poll_wait_timeout().map(|at| (at, TimeoutReason::ReplayHold)),
            self.push.poll_timeout().map(|at| (at, TimeoutReason::Replicas)),
            self.save_members_at.map(|at| (at, TimeoutReason::SaveMembers)),
            self.idle_check_at.map(|at| (at, TimeoutReason::IdleSessions)),
            self.broadcast_tree.poll_timeout().map(|at| (at, TimeoutReason::Broadcast)),
            self.circuits.poll_timeout().map(|at| (at, TimeoutReason::CircuitRequest)),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Joins through `seeds`, and retries them whenever the node is isolated. See also [`Engine::is_joining`].
    #[inline(never)]
    pub fn join(&mut self, seeds: Vec<Address>, now: Instant) {
        self.joining.set_seeds(&seeds);
        if self.started {
            self.membership.join(seeds, now);
        } else {
            self.seeds = seeds;
        }
        self.settle(now);
    }

    /// For simulators: adds live members without the join protocol.
    #[doc(hidden)]
    #[inline(never)]
    pub fn introduce(&mut self, records: &[Arc<Record>], now: Instant) {
        self.membership.introduce(records, now);
        self.settle(now);
    }

    /// For simulators: compacts documents at `changes` in-memory changes, keeping `kept`.
    #[doc(hidden)]
    pub fn compact_after(&mut self, changes: usize, kept: usize) {
        self.replica.compact_after(changes, kept);
    }

    /// Asks the peers whether they stay while this node retires. From now on, [`Engine::is_held_elsewhere`] counts only
    /// peers that have confirmed. Another call repeats the question to the remaining peers.
    ///
    /// Call it about every 100 ms. After a pause in this node's writes, a call also asks the peers to fetch its data.
    #[inline(never)]
    pub fn begin_handover(&mut self, now: Instant) {
        self.run_retention(retention::InEvent::BeginHandover, now);
        self.settle(now);
    }

    /// Lets the last server of a zone retire although the zone has documents. It lasts until
    /// [`Engine::cancel_handover`].
    #[inline(never)]
    pub fn give_up_zone(&mut self, gives_up: bool, now: Instant) {
        self.run_retention(retention::InEvent::GiveUpZone(gives_up), now);
    }

    /// This node stays after all, so retiring peers may rely on it again.
    #[inline(never)]
    pub fn cancel_handover(&mut self, now: Instant) {
        self.run_retention(retention::InEvent::CancelHandover, now);
    }

    /// Leaves the cluster; [`Event::LeaveDone`] follows. With `retire`, the cluster no longer expects this node to
    /// return.
    #[inline(never)]
    pub fn leave(&mut self, retire: bool, now: Instant) {
        self.left = true;
        self.replica.close();
        self.run_push(push::InEvent::Leave, now);

        if self.started {
            if self.save_members_at.take().is_some() || self.membership.take_dirty() {
                self.replica.save_members(&self.membership.persistent(), self.membership.departures());
            }
            self.replica.save_history(now);
            self.membership.leave(retire, now);
        } else {
            self.emit(Event::LeaveDone);
        }
        self.settle(now);
    }

    /// Removes a member from the cluster and the expected members.
    ///
    /// # Errors
    /// If it is unknown, is this node, or is alive and `force` is false.
    #[inline(never)]
    pub fn force_leave(&mut self, who: &NodeId, force: bool, now: Instant) -> Result<(), ForceLeaveError> {
        let result = match self.membership.force_leave(who, force, now) {
            Err(ForceLeaveError::Unknown) => self.membership.retire_unlisted(who, now),
            result => result,
        };
        self.settle(now);

        // Store the removal at once, so that a restart does not bring the member back.
        if result.is_ok() && self.save_members_at.is_some() {
            self.save_members_at = Some(now);
        }
        result
    }

    /// Writes a document. Answered by [`Event::Edited`]. `wall` only labels the change.
    #[inline(never)]
    pub fn edit_with(&mut self, request: EditRequest, options: EditOptions, wall: Wall, now: Instant) -> EditId {
        let id = EditId(self.next_request());
        assert!(!Expirer::owns(id), "the ids of clients and of expiry never meet");
        self.stats.edits += 1;

        // Deadlines use the wall clock only if most members agree with it. Checking that visits every member, so an edit
        // that cannot involve a deadline skips it.
        let may_expire = match options.ttl {
            Ttl::For(_) | Ttl::IfNew(_) => true,
            Ttl::Keep => self.replica.expiring() > 0,
            Ttl::Never | Ttl::Forever => false,
        };
        let agreed_wall = if may_expire { self.membership.agreed_wall(now) } else { None };

        let keeps_deadline = matches!(options.ttl, Ttl::Keep | Ttl::IfNew(_)) && !matches!(request.edit, Edit::Delete);
        if keeps_deadline || options.key.is_some() {
            // Not every release reads a change which says that it keeps the deadline, as the record of a key does too.
            self.abilities.handle_edit(&mut context!(self), now);
        }

        let edit = QueuedEdit { id, request: Arc::new(request), options, wall, clock: agreed_wall };
        if keeps_deadline && self.replica.is_overdue(&edit.request.document, now) {
            // The edit would inherit a deadline that has passed. Expiry may hold it back to delete the document first.
            self.run_expiry(expiry::InEvent::OverdueEdit(Box::new(edit)), now);
        } else {
            self.replica.edit(edit, now, &mut self.stats);
        }
        self.settle(now);
        id
    }

    /// Prepares an edit for [`StoredDocument::rebase`](crate::transfer::StoredDocument::rebase).
    #[doc(hidden)]
    pub fn based_edit(&mut self, document: &DocumentId, edit: Edit, options: &EditOptions) -> BasedEdit {
        let number = self.next_request();
        self.replica.based_edit(document, edit, options, number)
    }

    /// The counter's value right after an increment with [`EditOptions::reports_total`]. Call it once for each of them,
    /// when the edit is answered.
    #[doc(hidden)]
    pub fn take_total(&mut self, edit: EditId) -> Option<i64> {
        self.replica.take_total(edit)
    }

    /// Whether a delete is an expiry. The summary must be current, or come from a recent [`Event::Changed`].
    #[must_use]
    pub fn has_expired(&self, summary: &crate::Summary) -> bool {
        self.replica.has_expired(summary)
    }

    /// Names the collections that leaves sync. Their documents keep the whole retention even if they have a deadline.
    /// A pattern is a name, or a prefix followed by `*`.
    #[doc(hidden)]
    pub fn keep_history_of(&mut self, patterns: std::collections::BTreeSet<String>) {
        self.replica.keep_history_of(patterns);
    }

    /// Reads a document's durable state, and its `conflicts` if asked. Answered by [`Event::Read`].
    pub fn read(&mut self, document: &DocumentId, conflicts: bool, now: Instant) -> ReadId {
        self.read_with(document, ReadOptions { value: ValueForm::Tree, conflicts }, now)
    }

    /// Like [`Engine::read`], but `options` choose the form of the value.
    #[doc(hidden)]
    #[inline(never)]
    pub fn read_with(&mut self, document: &DocumentId, options: ReadOptions, now: Instant) -> ReadId {
        let id = ReadId(self.next_request());
        self.stats.reads += 1;
        self.replica.read(id, document, options, now, &mut self.stats);
        self.settle(now);
        id
    }

    /// Lists a document's changes. Answered by [`Event::History`].
    pub fn history(&mut self, document: &DocumentId, now: Instant) -> ReadId {
        self.history_part(document, 0..u32::MAX, now)
    }

    /// Like [`Engine::history`]. Changes are numbered from 0 in local arrival order.
    #[inline(never)]
    pub fn history_part(&mut self, document: &DocumentId, changes: Range<u32>, now: Instant) -> ReadId {
        let id = ReadId(self.next_request());
        self.stats.reads += 1;
        self.replica.history(id, document, changes);
        self.settle(now);
        id
    }

    /// The document's latest changes, including quarantined ones. `None` for an unknown document.
    #[must_use]
    pub fn heads(&self, document: &DocumentId) -> Option<&[ChangeHash]> {
        let index = self.replica.index();
        index.heads(&index.key(document))
    }

    /// Whether the document is stored, but not served because it is damaged or doubtful.
    #[doc(hidden)]
    #[must_use]
    pub fn is_damaged(&self, document: &DocumentId) -> bool {
        self.heads(document).is_some() && self.summary(document).is_none()
    }

    /// Whether the request would overwrite a document that has lost changes for good.
    #[doc(hidden)]
    #[must_use]
    pub fn replaces_loss(&self, request: &EditRequest) -> bool {
        self.replica.replaces_loss(&self.replica.index().key(&request.document), &request.edit, &request.precondition)
    }

    /// Reads a document as of `heads`. Answered by [`Event::Version`].
    #[inline(never)]
    pub fn version(&mut self, document: &DocumentId, heads: Vec<ChangeHash>, now: Instant) -> ReadId {
        let id = ReadId(self.next_request());
        self.stats.reads += 1;
        self.replica.version(id, document, heads);
        self.settle(now);
        id
    }

    /// Releases or drops quarantined changes. Answered by [`Event::Reviewed`] once the result is durable.
    #[inline(never)]
    pub fn review(&mut self, document: &DocumentId, review: Review, now: Instant) -> ReadId {
        let id = ReadId(self.next_request());
        self.replica.review(id, document, review, now, &mut self.stats);
        self.settle(now);
        id
    }

    /// Enables trimming, purging and healing, as [`Engine::builder`] does. After [`Engine::new`], call it once, first.
    /// A member that omits it blocks trimming everywhere.
    #[inline(never)]
    pub fn retain(&mut self, retention: Retention, now: Instant) {
        self.run_expiry(expiry::InEvent::TrustClocks(retention.expire_by_clock), now);
        self.absences = retention.retire_after.map(|retire_after| Absences::new(retire_after, now));
        self.run_retention(retention::InEvent::Enable(retention), now);
        self.run_counting(counting::InEvent::Enable, now);
        self.begin_first_sync_if_needed(now);
    }

    /// Begins the first sync of a node that is new or has lost its member table, or resumes that of an earlier run.
    fn begin_first_sync_if_needed(&mut self, now: Instant) {
        let knows_members = !self.is_last_member();
        let has_lost_members = self.joining.suspect_loss(knows_members, &self.replica);
        let is_new = !knows_members && !self.replica.is_established();

        let is_sync_pending = self.replica.begin_first_sync(has_lost_members || is_new);
        if is_sync_pending {
            self.joining.begin_first_sync(self.replica.is_fetching(), now);
        }
    }

    /// Caps what repairs fetch from other zones, in bytes a second before compression. Pushes and membership are not
    /// capped, and neither is what other nodes fetch from this one.
    #[inline(never)]
    pub fn cap_catch_up(&mut self, bytes_per_second: Option<NonZeroU64>, now: Instant) {
        self.run_repair(repair::InEvent::Cap(bytes_per_second), now);
    }

    /// Asks the connected peers for their roots. Their answers show in [`Engine::confirmed_with`].
    #[doc(hidden)]
    #[inline(never)]
    pub fn confirm_roots(&mut self, now: Instant) {
        self.run_repair(repair::InEvent::Confirm, now);
        // An earlier release cannot be asked, but the answer to a ping has its roots.
        for (peer, _) in self.sessions.peers().filter(|(_, session)| !self.sessions.abilities(*session).takes_hints) {
            self.membership.ping_if_silent(peer, now);
        }
        self.settle(now);
    }

    /// Lets this node delete the documents whose [`Ttl`] has ended. The deletes show as [`Event::Changed`]. A leaf
    /// deletes nothing.
    ///
    /// [`Engine::builder`] does this. Otherwise call it once, after [`Engine::retain`], which starts the clock that
    /// deadlines go by.
    #[inline(never)]
    pub fn expire_documents(&mut self, now: Instant) {
        self.abilities.refresh(&mut context!(self), now);
        self.run_expiry(expiry::InEvent::Enable, now);
    }

    /// Removes an entry of [`Engine::unplaced`] or [`Engine::damaged`]; false if there is none. A damaged document then reads
    /// as its last intact version.
    #[inline(never)]
    pub fn dismiss(&mut self, number: u64, now: Instant) -> bool {
        let is_found = self.replica.dismiss(number, now, &mut self.stats);
        self.settle(now);
        is_found
    }

    /// While only the store's reserve is left, the engine refuses all edits and changes that are not deletes.
    #[doc(hidden)]
    pub const fn set_short_of_space(&mut self, is_short: bool) {
        self.replica.set_short_of_space(is_short);
    }

    /// Restores a corrupt record from memory or from peers.
    #[inline(never)]
    pub fn handle_damage(&mut self, table: Table, key: &[u8], now: Instant) {
        if table == Table::Meta {
            // The node record and the member table are whole in memory, so writing them again restores them.
            self.is_record_unsaved = true;
            self.save_members_at = Some(now);
            self.run_counting(counting::InEvent::Unsaved, now);
        }
        self.run_retention(retention::InEvent::RefreshMembers, now);
        self.replica.on_damage(table, key, now, &mut self.stats);
        self.settle(now);
    }

    /// Takes the next step of comparing documents with their logs, and heals those that differ.
    ///
    /// An engine from [`Engine::builder`] does this by itself. Otherwise call it about once a second; it paces itself.
    #[inline(never)]
    pub fn scrub(&mut self, now: Instant) {
        self.replica.scrub(now, &mut self.stats);
        self.settle(now);
    }

    /// Takes the next thing that the engine has for its driver. After every call into the engine, repeat it until it
    /// returns `None`.
    #[inline(never)]
    pub fn poll(&mut self) -> Option<EngineOutput<D>> {
        if let Some(output) = self.poll_output() {
            return Some(EngineOutput::Perform(output));
        }
        if let Some((transfer, is_durable)) = self.poll_transfer() {
            return Some(EngineOutput::TransferEnded { transfer, is_durable });
        }
        if let Some(notice) = self.poll_notice() {
            return Some(EngineOutput::Notice(notice));
        }
        self.poll_unanswered().map(EngineOutput::Unanswered)
    }

    /// The part of [`Engine::poll`] that returns messages for operators.
    pub fn poll_notice(&mut self) -> Option<Notice> {
        self.replica.poll_notice()
    }

    /// The part of [`Engine::poll`] that returns I/O requests and events.
    #[inline(never)]
    pub fn poll_output(&mut self) -> Option<Output<D>> {
        if let Some(output) = drain::next(&mut self.outputs) {
            return Some(output);
        }

        self.retainer.send_announcements(&mut context!(self));
        if let Some(output) = drain::next(&mut self.outputs) {
            return Some(output);
        }

        // Flushing last gathers all writes into one batch.
        let Flush { batch, epoch, writes } = self.replica.flush()?;
        planted!(self.faults, EpochKept, let epoch = 0);
        let rewrite_tail = std::mem::take(&mut self.rewrite_tail);
        Some(Output::Persist { batch, epoch, rewrite_tail, writes })
    }

    /// Encrypts `body` and sends it to a member as a datagram. It is public so that simulators can imitate a newer
    /// version.
    #[doc(hidden)]
    pub fn send_sealed(&mut self, to: NodeId, body: &[u8]) {
        let own_addresses = &self.config.addresses;
        let has_only_urls = !own_addresses.is_empty() && !own_addresses.iter().any(Address::takes_datagrams);
        if has_only_urls {
            return;
        }

        let Some(record) = self.membership.admitted(&to) else { return };
        let turn = self.membership.datagram_turn(&to);
        let Some(address) = datagram_address(record, turn).cloned() else { return };
        let boot = record.boot;

        match self.datagrams.seal(to, boot, body) {
            Some(bytes) => {
                self.stats.sent("datagram", bytes.len());
                self.outputs.push_back(Output::SendDatagram { to: address, bytes });
            }
            None => self.stats.dropped("datagram not sealed"),
        }
    }

    /// The part of [`Engine::poll`] that returns an address where a live member ignores datagrams. The driver should
    /// switch to its next resolved IP.
    pub fn poll_unanswered(&mut self) -> Option<Address> {
        while let Some(node) = self.membership.poll_unanswered() {
            let Some(record) = self.membership.record(&node) else { continue };

            // A *turn* selects one of the member's addresses. Membership is already at the next turn, so go back
            // by one. It counts turns in one byte, which wraps.
            let failed_turn = self.membership.datagram_turn(&node).checked_sub(1).unwrap_or(usize::from(u8::MAX));
            if let Some(address) = datagram_address(record, failed_turn) {
                return Some(address.clone());
            }
        }
        None
    }

    fn send(&mut self, session: SessionId, frame: &Frame) {
        context!(self).send(session, frame);
    }

    /// Replaces the cluster keys. The driver must close sessions that use a removed key.
    pub fn set_keys(&mut self, keys: KeyRing) {
        self.datagrams.set_keys(keys.clone());
        self.config.cluster_keys = Some(keys);
    }

    fn next_request(&mut self) -> u64 {
        self.last_request += 1;
        self.last_request
    }

    fn emit(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }
}

/// The node record of a first start. Servers with the same key and cluster name derive the same identity.
fn first_record(config: &Config) -> NodeRecord {
    let (cluster, secret) = match config.cluster_keys.as_ref().map(KeyRing::first) {
        Some(key) => (key.cluster_id(&config.cluster_name), key.replication_secret(&config.cluster_name)),
        None => {
            let secret = blake3::derive_key("knot 2026 cluster without a key", config.cluster_name.as_bytes());
            let [id @ .., _, _, _, _, _, _, _, _, _, _, _, _, _, _, _, _] = *blake3::hash(&secret).as_bytes();
            (ClusterId(id), secret)
        }
    };
    NodeRecord { cluster, secret, starts: 0 }
}

/// Rotates through a member's datagram addresses.
fn datagram_address(record: &Record, turn: usize) -> Option<&Address> {
    let mut usable = record.addresses.iter().filter(|address| address.takes_datagrams());
    let position = turn.checked_rem(usable.clone().count())?;
    usable.nth(position)
}

fn drop_reason(drop: DatagramDrop) -> &'static str {
    match drop {
        DatagramDrop::TooShort => "datagram too short",
        DatagramDrop::TooLong => "datagram too long",
        DatagramDrop::Version => "datagram of another version",
        DatagramDrop::UnknownKey => "datagram under another cluster key",
        DatagramDrop::UnknownSender => "datagram from an unknown sender",
        DatagramDrop::Forged => "datagram does not verify",
        DatagramDrop::Replayed => "datagram seen before",
        DatagramDrop::Crowded => "datagram from one peer too many",
    }
}
