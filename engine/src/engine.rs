//! The engine's core loop: `handle_*` in, `poll` out.
//!
//! The engine does no I/O. The program that does it, the driver, calls a `handle_*` method or makes a request, drains
//! [`Engine::poll`], and sleeps until [`Engine::poll_deadline`]. Bad input from a peer results in a metric, a closed
//! session or an event, never an error.
//!
//! Each call passes its input to one part of the engine, and ends in `settle`. That routes the events which the parts
//! have queued for each other, until none is left. `docs/contribute/terms.md` lists the words that the parts share.
//!
//! # Parts
//!
//! This file has only that loop. Each module below owns its state, and adds its own methods to [`Engine`]. The two
//! largest parts are outside this folder: the [replica](crate::replication) holds the documents, and
//! [`membership`](crate::membership) detects failed members.
//!
//! Two names recur in the replica. Its `retention` and `recovery` work on this node's documents, whereas the modules of
//! those names here talk to peers and to the driver. [`crate::retention`] has only their public types.
//!
//! | Topic | Module | Job |
//! |---|---|---|
//! | this node | [`builder`], [`lifecycle`] | start it, join a cluster and leave it |
//! | | [`identity`], [`status`] | tell its ids and keys, and its metrics and queues |
//! | | [`timeouts`] | says when and why the engine wants to be woken |
//! | its documents | [`requests`] | takes the edits and reads of clients |
//! | | [`recovery`] | shows an operator the unplaced edits, damage and quarantined changes |
//! | | [`leaves`] | exchanges changes with replicas outside the cluster |
//! | other members | [`members`] | lists, retires and evicts them |
//! | | [`releases`] | knows what earlier releases can do, and speaks to them |
//! | reaching them | [`datagrams`], [`sessions`] | keep the traffic by UDP, and one encrypted connection for each peer |
//! | | [`circuits`] | carries a session through a third server |
//! | moving changes | [`push`] | sends new changes at once, and counts acknowledgements |
//! | | [`broadcast`] | forwards pushes along a tree, into other zones and beyond 32 servers |
//! | | [`repair`] | compares digests, and fetches what the pushes have missed |
//! | dropping data | [`retention`] | tells peers what this node holds, so that all can drop old history |
//! | | [`expiry`] | deletes documents whose time to live has ended |
//! | what is missing | [`counting`] | counts the writes of all members, and those that this node holds |
//! | | [`completeness`] | tells whether this node holds all that its cluster has written |
//! | between the parts | [`routing`], [`context`](mod@context) | pass events on, and lend a part what it needs to handle one |
//!
//! # One PATCH
//!
//! 1. The driver calls [`Engine::edit_with`], in [`requests`], which passes the edit to the replica. The
//!    [replica's docs](crate::replication#one-patch) follow it until it is a change in a batch of writes.
//! 2. [`Engine::poll`] returns that batch as [`Output::Persist`]. Before that, it may ask the driver to load the
//!    document, with [`Output::Load`], and to run a job that applies its changes, with [`Output::Verify`].
//! 3. The driver syncs the batch to disk, and calls [`Engine::handle_storage`]. The replica now shows the change, and
//!    [`routing`] passes it to [`push`].
//! 4. [`push`] sends the change to the peers, and answers the client with [`Event::Edited`]. If the client has asked
//!    for replicas, the answer waits until enough peers have acknowledged.
//! 5. On a peer, the frame arrives in [`Engine::handle_session`], and [`routing`] passes it to that peer's replica.
//! 6. If the frame is lost, the two nodes' digests differ, and [`repair`] fetches the change.
//!
//! A [read](crate::replication#one-read) also enters through [`requests`], unless the driver has found the value on
//! disk.
//!
//! # One late edit
//!
//! A retired member can return with a change that depends on history which the cluster has dropped. The replica refuses
//! that change, and `retention::diverged` tells its sender. The sender fetches the present document with [`repair`],
//! and *replays* the edit: it writes a new change with the same effect. The docs of `replication/recovery.rs` follow
//! each step, also for a leaf.

mod broadcast;
mod builder;
mod circuits;
mod completeness;
mod context;
mod counting;
mod datagrams;
mod expiry;
#[cfg(test)]
mod fixture;
mod identity;
mod leaves;
mod lifecycle;
mod members;
mod push;
mod recovery;
mod releases;
mod repair;
mod requests;
mod retention;
mod routing;
mod sessions;
mod status;
mod timeouts;

pub use self::builder::EngineBuilder;
pub use self::completeness::{Completeness, MissingWrites};
pub use self::members::eviction::{EVICTED, eviction_of};
pub use self::timeouts::{TimeoutReason, TimerKind};

use std::collections::VecDeque;

use bytes::Bytes;

use self::broadcast::BroadcastTree;
use self::circuits::Circuits;
use self::completeness::joining::Joining;
use self::completeness::returning::Returning;
use self::context::{IdCounters, context};
use self::counting::Counting;
use self::expiry::Expirer;
use self::identity::LocalNode;
use self::leaves::LeafState;
use self::lifecycle::Lifecycle;
use self::members::absences::Absences;
use self::members::saves::MemberSaves;
use self::push::Push;
use self::recovery::ScrubTimer;
use self::releases::ClusterAbilities;
use self::repair::Repair;
use self::retention::Retainer;
use self::sessions::Sessions;
use crate::api::{EngineOutput, Event, LoadId, Output, SessionEvent, StorageEvent};
use crate::config::{Config, FULL_BACKOFF};
use crate::documents::Document;
use crate::drain;
use crate::faults::{Faults, planted};
use crate::identity::SessionId;
use crate::membership::Membership;
use crate::replication::{Flush, Outgoing, Replica, Verdict};
use crate::retention::Notice;
use crate::seal::Datagrams;
use crate::stats::Stats;
use crate::storage::{DocumentsQuery, Table};
use crate::time::Instant;
use crate::wire::Frame;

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
    // This node.
    config: Config,
    faults: Faults,
    local: LocalNode,
    lifecycle: Lifecycle,

    // Its documents.
    replica: Replica<D>,
    scrub_timer: ScrubTimer,
    leaf: LeafState,

    // The other members.
    membership: Membership,
    member_saves: MemberSaves,
    /// `None` unless the operator has set a time after which an absent member is retired.
    absences: Option<Absences>,
    abilities: ClusterAbilities,

    // The ways to reach them.
    datagrams: Datagrams,
    sessions: Sessions,
    circuits: Circuits,

    // The protocols that move changes, and those that drop them.
    push: Push,
    broadcast_tree: BroadcastTree,
    repair: Repair,
    retainer: Retainer,
    expirer: Expirer,

    // Whether this node holds all that the cluster has written.
    counting: Counting,
    joining: Joining,
    returning: Returning,

    // What all parts write to.
    ids: IdCounters,
    outputs: VecDeque<Output<D>>,
    /// The loads that [`Output`] has no variant for.
    document_loads: VecDeque<(LoadId, DocumentsQuery)>,
    stats: Stats,
}

impl<D: Document> Engine<D> {
    /// Takes a datagram from the network. The engine counts and drops an invalid one.
    #[inline(never)]
    pub fn handle_datagram(&mut self, bytes: Bytes, now: Instant) {
        if !self.lifecycle.has_started() {
            return;
        }

        self.on_datagram(&bytes, now);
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
                self.member_saves.handle_refused_batch(now);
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

    /// Tells that the driver answers [`EngineOutput::LoadDocuments`]. A new peer can then fetch a scope in the order in
    /// which it was written.
    #[doc(hidden)]
    pub const fn load_in_groups(&mut self) {
        self.replica.load_in_groups();
    }

    /// Restores a corrupt record from memory or from peers.
    #[inline(never)]
    pub fn handle_damage(&mut self, table: Table, key: &[u8], now: Instant) {
        if table == Table::Meta {
            self.member_saves.handle_damage(now);
            self.run_counting(counting::InEvent::Unsaved, now);
        }
        self.run_retention(retention::InEvent::RefreshMembers, now);
        self.replica.on_damage(table, key, now, &mut self.stats);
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
        if self.lifecycle.has_started() {
            self.run_timers(now);
        }
        self.settle(now);
    }

    /// Takes the next thing that the engine has for its driver. After every call into the engine, repeat it until it
    /// returns `None`.
    #[inline(never)]
    pub fn poll(&mut self) -> Option<EngineOutput<D>> {
        if let Some(output) = self.poll_output() {
            return Some(EngineOutput::Perform(output));
        }
        if let Some((load, query)) = self.document_loads.pop_front() {
            return Some(EngineOutput::LoadDocuments { load, query });
        }
        if let Some((transfer, is_durable)) = self.poll_transfer() {
            return Some(EngineOutput::TransferEnded { transfer, is_durable });
        }
        if let Some(notice) = self.poll_notice() {
            return Some(EngineOutput::Notice(notice));
        }
        self.poll_unanswered().map(EngineOutput::Unanswered)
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
        let rewrite_tail = self.lifecycle.take_rewrite_tail();
        Some(Output::Persist { batch, epoch, rewrite_tail, writes })
    }

    /// The part of [`Engine::poll`] that returns messages for operators.
    pub fn poll_notice(&mut self) -> Option<Notice> {
        self.replica.poll_notice()
    }

    /// When to call [`Engine::handle_timeout`], and why.
    #[must_use]
    #[inline(never)]
    pub fn poll_deadline(&self) -> Option<(Instant, TimeoutReason)> {
        if !self.lifecycle.has_started() {
            return None;
        }

        let absences = if self.lifecycle.has_left() { None } else { self.absences.as_ref() };
        let deadlines = [
            self.membership.poll_timeout().map(|(at, kind)| (at, TimeoutReason::Membership(kind))),
            self.repair.poll_timeout(),
            self.retainer.poll_timeout().map(|at| (at, TimeoutReason::Retention)),
            self.counting.poll_timeout().map(|at| (at, TimeoutReason::Counting)),
            self.scrub_timer.poll_timeout().map(|at| (at, TimeoutReason::Retention)),
            self.expirer.poll_timeout().map(|at| (at, TimeoutReason::Expiry)),
            absences.map(|absences| (absences.poll_timeout(), TimeoutReason::Absences)),
            self.replica.poll_wait_timeout().map(|at| (at, TimeoutReason::ReplayHold)),
            self.push.poll_timeout().map(|at| (at, TimeoutReason::Replicas)),
            self.member_saves.poll_timeout().map(|at| (at, TimeoutReason::SaveMembers)),
            self.sessions.poll_timeout().map(|at| (at, TimeoutReason::IdleSessions)),
            self.broadcast_tree.poll_timeout().map(|at| (at, TimeoutReason::Broadcast)),
            self.circuits.poll_timeout().map(|at| (at, TimeoutReason::CircuitRequest)),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Ends each call into the engine: routes what the call has caused, and lets the protocols react to the new state.
    fn settle(&mut self, now: Instant) {
        self.route_until_idle(now);

        self.retainer.settle(&mut context!(self), now);
        if self.lifecycle.has_started() {
            self.counting.settle(&mut context!(self), &self.repair, now);
            self.route_counting_events(now);
            self.expirer.settle(&mut context!(self), now);
            self.joining.settle(&mut context!(self), &self.repair, &self.counting, now);
            self.returning.settle(&context!(self), &self.repair, &self.counting, now);
        }

        self.copy_membership_stats();
        if self.lifecycle.has_started() {
            self.member_saves.schedule(&mut self.membership, self.faults, now);
        }
    }

    /// Routes the events of the replica and of membership until both are idle. The replica's go first.
    fn route_until_idle(&mut self, now: Instant) {
        loop {
            if let Some(outgoing) = self.replica.poll_outgoing() {
                match outgoing {
                    Outgoing::Effect(effect) => self.on_effect(effect, now),
                    Outgoing::Job(job) => self.outputs.push_back(Output::Verify(job)),
                }
            } else if self.lifecycle.has_started()
                && let Some(action) = self.membership.poll_action()
            {
                self.on_action(action, now);
            } else if let Some(ended) = self.membership.poll_ended_run() {
                self.run_counting(counting::InEvent::RunEnded(&ended), now);
            } else {
                break;
            }
        }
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
        self.member_saves.handle_timeout(&mut self.replica, &self.membership, &self.local.record, now);
        self.scrub_if_due(now);
    }

    fn send(&mut self, session: SessionId, frame: &Frame) {
        context!(self).send(session, frame);
    }

    fn emit(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }
}
