//! The task that owns the engine: feeds it inputs and performs its outputs.
//!
//! The driver makes no protocol decisions and never blocks. Other tasks and threads do the I/O and report through
//! bounded channels.
//!
//! A *stream* is the connection under a peer session. A *load* is a read from storage for the engine. A *job* is a
//! computation that the engine hands to a worker, and its result is a *verdict*. The code also calls a job a
//! verification, after the engine's `Output::Verify`.
//!
//! [`Driver`] routes between the engine and these parts. Each part owns its state, and borrows the engine for a call.
//!
//! | Module | Part | Owns |
//! |---|---|---|
//! | `streams` | [`PeerStreams`] | the open streams |
//! | `opening` | [`StreamOpener`] | what a new session needs, and the pipes of circuits |
//! | `edits` | [`PendingEdits`] | the edits that await their outcome |
//! | `pacing` | [`Pacing`] | the pushes that are delayed during a burst |
//! | `committer` | [`Committer`] | the queue of batches |
//! | `environment` | [`Workers`] | whatever runs commits, loads and jobs |
//! | `observers` | [`Observers`] | discovery, stall detection, network checks and spare descriptors |
//! | `persistent` | [`PersistentState`] | the stored digests of answered handshakes, against replay attacks |
//! | `damage` | [`DamageWatch`] | the flag that makes the next start search for incomplete documents |
//! | `leaving` | [`Leaving`] | the progress of a graceful stop or a retirement |
//! | `upkeep` | [`Upkeep`] | the schedule of periodic tasks |
//!
//! The [`Environment`] supplies the workers and the observers at startup.
//!
//! The module `edits` passes each edit of a client to `Engine::edit_with`, and answers once the engine reports the
//! outcome. `engine/src/engine.rs` follows the edit from there.
//!
//! The driver itself keeps the reads that await a reply. Bulk edits, which a caller submits in groups with
//! `Handle::edit_group`, wait in a separate queue. The driver serves all other requests between two groups. The
//! driver's threads belong to the `supervisor`, and a panic in any of them stops the node.
//!
//! A large frame, such as a window of a long repair, also gets a turn to itself, and the outcomes of commits overtake
//! it. So the disk writes one window and the peer reads another while the engine checks a third.

mod acceptor;
mod answered;
mod circuit;
mod committer;
mod cuts;
mod damage;
mod edits;
mod environment;
mod half_open;
mod input;
mod leaving;
mod loader;
mod log;
mod observers;
mod opening;
mod pacing;
mod persistent;
mod pulse;
mod rate_limited;
mod reserve;
mod resolver;
mod seeds;
mod simulated;
mod stalls;
mod stream;
mod streams;
mod supervisor;
mod threads;
mod upkeep;

use std::collections::HashMap;
use std::num::NonZeroU64;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use knot_engine::documents::AutomergeDocument;
use knot_engine::knob;
use knot_engine::membership::Closed;
use knot_engine::seal::{KeyId, KeyRing};
use knot_engine::session::{self, Role};
use knot_engine::{
    Address, BatchId, ClusterId, DocumentView, EngineOutput, Event, HistoryEntry, Instant, LoadId, MemberChange,
    NodeId, Output, PeerIdentity, ReadError, ReadId, ReviewError, Reviewed, Seed, SessionEvent, SessionId, Step,
    StorageEvent, VersionView, Write,
};
use tokio::sync::{broadcast, mpsc, oneshot, watch};

use self::committer::{Batch, Committer};
use self::damage::DamageWatch;
use self::edits::PendingEdits;
pub(crate) use self::environment::{Environment, RealMachine};
use self::environment::{FrameTap, Startup, Workers};
use self::input::Input;
use self::leaving::Leaving;
use self::loader::LoadQuery;
use self::observers::Observers;
use self::opening::StreamOpener;
use self::pacing::Pacing;
use self::persistent::PersistentState;
use self::rate_limited::{Cause, RateLimited};
use self::resolver::Resolver;
use self::stream::{StreamError, StreamHandle};
use self::streams::PeerStreams;
pub(crate) use self::supervisor::Supervisor;
use self::upkeep::Upkeep;
use crate::handle::{Command, DriverQueues, EditGroup, ServerEngine, SingleEdit, ValuePublisher, WallClock};
use crate::links::{Links, Pipe};
use crate::marks::sometimes;
use crate::net::{BoxedDatagrams, BoxedListener, BoxedNetwork, Datagrams, Listener};
use crate::netcheck::{Call, Checker, Netcheck};
use crate::storage::Storage;
use crate::transitions::Transitions;
use crate::tunnels::TunnelRouter;
use crate::websocket::{Arrival, Dialer};

const INPUTS_MAX: usize = 8_192;
/// The datagrams that may wait for the driver. Further ones are dropped.
const DATAGRAMS_MAX: usize = 4_096;
/// Inputs handled before outputs are polled, so that they share a write batch and a push.
const INPUTS_AT_ONCE: usize = 256;
/// A frame of this size can hold a hundred changes, which take the engine milliseconds.
const BULK_FRAME_BYTES: usize = 32 << 10;
const DATAGRAM_BYTES_MAX: usize = 1_500;

/// Why the driver stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// Graceful shutdown on request.
    Asked,
    /// It retired from the cluster.
    Retired,
    /// Storage failed; a restart recovers.
    StorageFailed,
}

/// What the node gives its driver: the network, the storage, and the state that it shares with the handle.
pub(crate) struct Resources {
    pub(crate) network: BoxedNetwork,
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) wall: WallClock,
    pub(crate) seed: Seed,
    pub(crate) peers: Vec<Address>,
    /// `None` without a cluster.
    pub(crate) session: Option<SessionConfig>,
    pub(crate) dialer: Dialer,
    /// The open streams and the connection problems, as the API shows them.
    pub(crate) links: Links,
    /// The recent status changes of members.
    pub(crate) transitions: Transitions,
    pub(crate) supervisor: Supervisor,
    pub(crate) netcheck: Netcheck,
    pub(crate) tunnels: TunnelRouter,
    /// Lets the handle read stored values without the engine.
    pub(crate) values: ValuePublisher,
}

/// The settings of all sessions with peers.
#[derive(Clone, Debug)]
pub(crate) struct SessionConfig {
    pub(crate) keys: watch::Sender<KeyRing>,
    pub(crate) cluster: String,
    pub(crate) node_key: knot_engine::NodeKey,
    pub(crate) compression: bool,
    /// Queue size at which the engine pauses sending to a peer.
    pub(crate) peer_queue_bytes: usize,
}

/// The callers that wait for a `T`, by the engine's id of their request.
type PendingReplies<Id, T> = HashMap<Id, oneshot::Sender<T>>;

pub(crate) struct Driver {
    engine: ServerEngine,
    resources: Resources,
    /// The moment that the engine knows as [`Instant::ZERO`].
    time_zero: tokio::time::Instant,
    /// Tasks and threads get a clone of it. What they send arrives in `input_receiver`.
    input_sender: mpsc::Sender<Input>,
    input_receiver: mpsc::Receiver<Input>,
    /// A large frame that waits for the end of this turn. Later inputs stay in their queue until then.
    bulk_frame: Option<Input>,
    commit_outcomes: mpsc::Receiver<StorageEvent>,
    commands: mpsc::Receiver<Command>,
    queues: DriverQueues,
    feed: broadcast::Sender<knot_engine::Summary>,
    committer: Committer,
    workers: Box<dyn Workers>,
    observers: Observers,
    /// The driver shows each frame that it sends to this observer. Only the simulator sets it.
    tap: Option<Box<dyn FrameTap>>,
    resolver: Resolver<BoxedNetwork>,
    datagrams: Option<Arc<BoxedDatagrams>>,
    /// The received datagrams. `None` without cluster sockets.
    received_datagrams: Option<mpsc::Receiver<Bytes>>,
    streams: PeerStreams,
    /// `None` without a cluster.
    opener: Option<StreamOpener>,
    edits: PendingEdits,
    reads: PendingReplies<ReadId, Result<DocumentView, ReadError>>,
    histories: PendingReplies<ReadId, Result<Vec<HistoryEntry>, ReadError>>,
    versions: PendingReplies<ReadId, Result<VersionView, ReadError>>,
    reviews: PendingReplies<ReadId, Result<Vec<Reviewed>, ReviewError>>,
    /// The callers of `Handle::transfer` that wait to hear whether it is durable.
    transfers: PendingReplies<u64, bool>,
    log: RateLimited,
    pacing: Pacing,
    persistent: PersistentState,
    damage: DamageWatch,
    upkeep: Upkeep,
    stop: Option<Stop>,
    leaving: Leaving,
    are_handles_dropped: bool,
}

impl Driver {
    pub(crate) fn new(
        mut engine: ServerEngine,
        resources: Resources,
        environment: &dyn Environment,
        time_zero: tokio::time::Instant,
        commands: mpsc::Receiver<Command>,
        queues: DriverQueues,
        feed: broadcast::Sender<knot_engine::Summary>,
    ) -> std::io::Result<Self> {
        engine.load_in_groups();
        let (inputs, input_receiver) = mpsc::channel(INPUTS_MAX);
        let persistent = PersistentState::restore(&*resources.storage);
        let startup = Startup { engine: &engine, resources: &resources, inputs: &inputs };
        let (outcomes, commit_outcomes) = mpsc::channel(INPUTS_MAX);
        let (committer, commits) = Committer::new(resources.storage.clone(), outcomes, environment.defect());

        Ok(Self {
            committer,
            workers: environment.start_workers(commits, &startup)?,
            observers: environment.start_observers(&startup),
            tap: environment.frame_tap(),
            resolver: Resolver::new(resources.network.clone(), inputs.clone()),
            streams: PeerStreams::new(resources.links.clone()),
            opener: StreamOpener::new(&startup, persistent.answered.clone()),
            persistent,
            damage: DamageWatch::new(resources.storage.clone()),
            engine,
            resources,
            time_zero,
            input_sender: inputs,
            input_receiver,
            bulk_frame: None,
            commit_outcomes,
            commands,
            queues,
            feed,
            datagrams: None,
            received_datagrams: None,
            edits: PendingEdits::default(),
            reads: HashMap::new(),
            histories: HashMap::new(),
            versions: HashMap::new(),
            reviews: HashMap::new(),
            transfers: HashMap::new(),
            log: RateLimited::default(),
            pacing: Pacing::default(),
            upkeep: Upkeep::new(),
            stop: None,
            leaving: Leaving::default(),
            are_handles_dropped: false,
        })
    }

    pub(crate) fn become_leaf(&mut self) {
        self.engine.become_leaf(None);
    }

    pub(crate) fn cap_catch_up(&mut self, bytes_per_second: Option<NonZeroU64>) {
        let now = self.now();
        self.engine.cap_catch_up(bytes_per_second, now);
    }

    pub(crate) fn abandon_zone(&mut self, zone: &str) {
        let now = self.now();
        self.engine.abandon_zone(zone, now);
    }

    /// Starts receiving on the cluster sockets and on WebSockets from the API.
    pub(crate) fn listen(
        &mut self,
        sockets: Option<(BoxedDatagrams, BoxedListener)>,
        arrivals: mpsc::Receiver<Arrival>,
        tasks: &mut tokio::task::JoinSet<()>,
    ) {
        let Some(acceptor) = self.opener.as_ref().map(|opener| opener.acceptor(&self.observers)) else { return };

        if let Some((datagrams, listener)) = sockets {
            let datagrams = Arc::new(datagrams);
            let bound = listener.local_addr().ok();
            self.resolver.bound_to(bound);
            self.observers.seeds.own_addresses.bound = bound;
            if let (Some(checker), Some(bound)) = (&self.observers.checker, bound) {
                checker.local.network.share(datagrams.clone(), bound);
            }

            let (sender, received_datagrams) = mpsc::channel(DATAGRAMS_MAX);
            self.received_datagrams = Some(received_datagrams);
            self.datagrams = Some(datagrams.clone());
            tasks.spawn(receive_datagrams(datagrams, sender, self.observers.checker.clone()));
            tasks.spawn(acceptor.clone().listen(listener));
        }

        tasks.spawn(acceptor.take_arrivals(arrivals));
    }

    /// Runs the node until it stops. Each turn performs the engine's outputs, waits for one input, and then takes the
    /// inputs that have queued up meanwhile.
    pub(crate) async fn run(mut self, mut shutdown: watch::Receiver<bool>) -> Stop {
        // One timer for all turns. Registering a timer takes the runtime's lock, and can wake another thread.
        let mut timer = pin!(tokio::time::sleep_until(self.time_zero));

        let stop = loop {
            self.engine.set_wall((self.resources.wall)(), self.now());
            self.perform();
            if let Some(stop) = self.stop {
                break stop;
            }

            let wake = self.next_wake();
            if let Some(at) = wake
                && at != timer.deadline()
            {
                timer.as_mut().reset(at);
            }

            let mut group = None;
            let mut expects_edits = false;
            // Biased for determinism. No branch starves, since each turn also drains the later ones.
            tokio::select! {
                biased;
                _ = shutdown.wait_for(|stop| *stop), if !self.leaving.has_begun() => self.leave(false),
                () = &mut timer, if wake.is_some() => self.on_timeout(),
                Some(outcome) = self.commit_outcomes.recv() => self.on_storage(outcome),
                Some(input) = self.input_receiver.recv() => self.on_queued_input(input),
                command = self.commands.recv(), if !self.are_handles_dropped => match command {
                    Some(command) => self.on_command(command),
                    None => {
                        // A closed channel is always ready, so stop polling it.
                        self.are_handles_dropped = true;
                        self.leave(false);
                    }
                },
                Some(edit) = self.queues.edits.recv() => {
                    self.on_single_edit(edit);
                    expects_edits = self.edits.is_concurrent();
                }
                Some(bytes) = next_datagram(&mut self.received_datagrams) => self.on_datagram(bytes),
                Some(first) = self.queues.groups.recv() => group = Some(first),
            }

            let group = group.or_else(|| self.queues.groups.try_recv().ok());
            if expects_edits || group.is_some() || self.bulk_frame.is_some() {
                // The runtime runs a woken task next. Without this, each edit would get a turn and a batch to itself.
                tokio::task::yield_now().await;
            }
            self.take_inputs();
            if let Some(frame) = self.bulk_frame.take() {
                self.begin_bulk_work();
                self.on_input(frame);
            }
            if let Some(group) = group {
                self.on_bulk_group(group);
            }
        };

        self.persist_handshakes();
        sometimes!("driver stopped");
        self.damage.end_salvage(&self.committer);

        let Self { committer, workers, input_receiver, commit_outcomes, .. } = self;
        // Unblocks the workers that wait for channel capacity.
        drop(input_receiver);
        drop(commit_outcomes);
        drop(committer);
        workers.finish().await;
        stop
    }

    /// The earliest deadline of the engine and the driver's parts.
    fn next_wake(&self) -> Option<tokio::time::Instant> {
        let deadlines = [
            self.engine.poll_deadline().map(|(at, _)| at),
            self.leaving.poll_timeout(),
            self.pacing.poll_timeout(),
            self.observers.poll_timeout(),
        ];
        let earliest = deadlines.into_iter().flatten().min()?;
        Some(self.time_zero + Duration::from_micros(earliest.as_micros()))
    }

    fn now(&self) -> Instant {
        let micros = self.time_zero.elapsed().as_micros();
        Instant::from_micros(u64::try_from(micros).unwrap_or(u64::MAX))
    }

    fn on_timeout(&mut self) {
        let now = self.now();
        self.engine.handle_timeout(now);
        self.stop = self.leaving.handle_timeout(&mut self.engine, &self.resources, now).or(self.stop);
        if self.persistent.is_due(now) {
            self.persist_handshakes();
        }
        self.observers.handle_timeout(&mut self.engine, &mut self.streams, &mut self.resolver, now);

        if self.upkeep.every_second.take_due(now) {
            self.streams.share_answered(&self.persistent.answered, &mut self.engine, now);
            self.streams.keep_tunnels(&mut self.engine, now);
            self.check_storage(now);
        }
        if self.upkeep.every_ten_seconds.take_due(now) {
            self.observers.reserve.refill();
            self.upkeep.warn_of_shared_addresses(&self.engine, now);
        }
    }

    fn check_storage(&mut self, now: Instant) {
        self.engine.scrub(now);
        self.report_damage(now);
        self.engine.set_short_of_space(self.resources.storage.is_short_of_space());

        // An idle server has no commit that would report it.
        if self.resources.storage.has_failed() {
            self.stop = Some(Stop::StorageFailed);
        }
    }

    /// Handles what waits in each queue, within [`INPUTS_AT_ONCE`].
    fn take_inputs(&mut self) {
        self.take(|driver| driver.commit_outcomes.try_recv().ok(), Self::on_storage);
        self.take(Self::next_input, Self::on_queued_input);
        self.take(|driver| driver.commands.try_recv().ok(), Self::on_command);
        self.take(|driver| driver.queues.edits.try_recv().ok(), Self::on_single_edit);
        self.take(|driver| driver.received_datagrams.as_mut()?.try_recv().ok(), Self::on_datagram);
    }

    fn take<T>(&mut self, next: impl Fn(&mut Self) -> Option<T>, handle: impl Fn(&mut Self, T)) {
        for _ in 1..knob!("inputs_at_once", INPUTS_AT_ONCE) {
            let Some(input) = next(self) else { break };
            handle(self, input);
        }
    }

    fn next_input(&mut self) -> Option<Input> {
        // The frames of a session must stay in order.
        if self.bulk_frame.is_some() { None } else { self.input_receiver.try_recv().ok() }
    }

    fn on_queued_input(&mut self, input: Input) {
        if matches!(&input, Input::Session(_, SessionEvent::Frame(frame), _) if frame.len() >= knob!("bulk_frame_bytes", BULK_FRAME_BYTES))
        {
            sometimes!("bulk frame deferred");
            self.bulk_frame = Some(input);
        } else {
            self.on_input(input);
        }
    }

    fn on_datagram(&mut self, bytes: Bytes) {
        let now = self.now();
        self.engine.handle_datagram(bytes, now);
    }

    fn on_input(&mut self, input: Input) {
        let now = self.now();
        match input {
            // The permit counts the frame against its stream's limit on unhandled bytes, until this arm ends.
            Input::Session(session, event, _permit) => self.on_session_event(session, event, now),
            Input::Partial(session) => {
                self.observers.stalls.handle_partial_frame(session, &self.streams);
                self.engine.handle_partial_frame(session, now);
            }
            Input::Circuit(session, step) => {
                if let (Step::End, Some(opener)) = (&step, &mut self.opener) {
                    opener.close_circuit(session);
                }
                self.engine.handle_session(session, SessionEvent::Circuit(step), now);
            }
            Input::Tunnel(session, offer) => {
                if let Some(peer) = self.streams.peer(session) {
                    self.resources.tunnels.handle_offer(offer, peer, session, &self.engine, &self.resources.links);
                }
            }
            Input::Accepted(handle, session) => self.streams.add(session, handle),
            Input::Agreed(session, key) => self.on_key_agreed(session, key),
            Input::Ended(session, peer, role, error) => self.on_stream_ended(session, &peer, role, &error, now),

            Input::Storage(event) => self.on_storage(event),
            Input::Verdict(verdict) => self.engine.handle_verdict(*verdict, now),

            Input::Check(call) => self.on_netcheck_call(call, now),
            Input::Resolved(address, found) => self.resolver.resolved(&address, found),
            Input::Seeds(peer, seeds) => self.observers.seeds.handle_resolved(&peer, seeds, &mut self.engine, now),
            Input::LookedUp(mismatch) => self.observers.seeds.handle_looked_up(mismatch, &self.engine, now),
        }
    }

    fn on_session_event(&mut self, session: SessionId, event: SessionEvent, now: Instant) {
        // An event can still be queued when its stream is closed.
        if self.streams.get(session).is_none() {
            return;
        }
        if let SessionEvent::Frame(frame) = &event
            && self.handle_own_frame(session, frame, now)
        {
            return;
        }

        let has_opened = matches!(event, SessionEvent::Opened(_));
        sometimes!("stream opened", has_opened);
        self.observe_session_event(session, &event, now);
        self.engine.handle_session(session, event, now);
        if has_opened {
            self.observers.stalls.offer_detour(session, &mut self.engine, &mut self.streams, now);
        }
    }

    /// Handles a frame of one of the driver's own protocols. Returns false if the frame is for the engine.
    fn handle_own_frame(&mut self, session: SessionId, frame: &Bytes, now: Instant) -> bool {
        self.persistent.answered.handle_frame(frame)
            || self.observers.handle_frame(session, frame, &mut self.engine, &mut self.streams, now)
    }

    fn on_storage(&mut self, event: StorageEvent) {
        let now = self.now();
        if matches!(event, StorageEvent::Full(_)) {
            // The engine's list of damaged documents may not be stored.
            self.damage.keep_salvage_flag();
        }

        self.report_damage(now);
        self.engine.set_short_of_space(self.resources.storage.is_short_of_space());
        self.engine.handle_storage(event, now);
    }

    /// Records what the observers need to know of an event.
    fn observe_session_event(&mut self, session: SessionId, event: &SessionEvent, now: Instant) {
        let Some(stream) = self.streams.get_mut(session) else { return };
        if let SessionEvent::Frame(frame) = event {
            stream.received_bytes += frame.len() as u64;
        } else if let SessionEvent::Opened(peer) = event {
            stream.peer = Some(peer.node());
            stream.opened = Some((peer.boot, now));
            let address = stream.address.as_str().into();
            self.observers.seeds.handle_answered(address, peer.node(), &self.engine);
        }
    }

    fn on_netcheck_call(&mut self, call: Call, now: Instant) {
        match call {
            Call::View(sender) => {
                let problems = self.resources.links.problems((self.resources.wall)());
                let _ = sender.send(self.observers.view(&self.engine, &problems, now));
            }
            Call::SendFrame(peer, frame) => {
                if let Some(session) = self.engine.stream_to(peer) {
                    self.send_frame(session, frame);
                }
            }
        }
    }

    /// Handles the end of a stream's task. `peer` is the remote address.
    fn on_stream_ended(&mut self, session: SessionId, peer: &str, role: Role, error: &StreamError, now: Instant) {
        let stream = self.streams.remove(session);
        if let Some(stream) = &stream {
            self.observe_end(session, stream, error, now);
            if error.closed() == Closed::Refused {
                self.resources.links.handle_refusal(&stream.address);
            }
        }

        let dialed = stream.as_ref().map(|stream| Address::from(stream.address.as_str()));
        if let Some(address) = dialed
            && self.observers.seeds.is_harmless(&address, error, &self.engine)
        {
            self.observers.seeds.handle_unanswered(address);
        } else {
            self.report_end(stream, peer, role, error);
        }

        sometimes!("stream ended");
        self.engine.handle_session(session, SessionEvent::Closed(error.closed()), now);
    }

    /// Tells the observers that an authenticated stream has ended. That is a *cut* if it was the peer's active stream,
    /// and this server did not close it.
    fn observe_end(&mut self, session: SessionId, stream: &StreamHandle, error: &StreamError, now: Instant) {
        let Some(peer) = stream.peer else { return };
        self.observers.stalls.handle_stream_end(session, peer, error, &self.engine, now);

        let is_cut = !matches!(error, StreamError::Local) && self.engine.stream_to(peer) == Some(session);
        if is_cut && let Some((boot, since)) = stream.opened {
            self.observers.cuts.handle_end(peer, boot, now.since(since), now);
        }
    }

    /// Logs the end of a stream, and lists a failed handshake as a problem if an operator must act.
    fn report_end(&mut self, stream: Option<StreamHandle>, peer: &str, role: Role, error: &StreamError) {
        // The relay reports why a circuit ended. Log only session errors.
        let is_circuit = stream.as_ref().is_some_and(|stream| matches!(stream.pipe, Pipe::Circuit { .. }));
        if !is_circuit || matches!(error, StreamError::Session(_)) {
            let host = stream.as_ref().map_or(peer, |stream| &stream.address);
            self.log.stream_ended(peer, host, role, error);
        }

        let Some(stream) = stream else { return };
        let has_failed_handshake = stream.key.is_none();
        if has_failed_handshake && !is_circuit && error.needs_operator(role) {
            self.resources.links.report(&stream.address, error.to_string(), (self.resources.wall)());
        }
    }

    fn on_command(&mut self, command: Command) {
        let now = self.now();
        self.queues.count_request();

        match command {
            Command::Edit(request, answer) => {
                self.edits.handle_command(request, None, answer, &mut self.engine, (self.resources.wall)(), now);
                self.pacing.handle_edit(now);
            }
            Command::EditBy(editor, request, answer) => {
                let wall = (self.resources.wall)();
                self.edits.handle_command(request, Some(editor), answer, &mut self.engine, wall, now);
                self.pacing.handle_edit(now);
            }

            Command::Read(document, options, answer) => {
                let id = self.engine.read_with(&document, options, now);
                self.reads.insert(id, answer);
            }
            Command::History(document, changes, answer) => {
                let id = self.engine.history_part(&document, changes, now);
                self.histories.insert(id, answer);
            }
            Command::Version(document, heads, answer) => {
                let id = self.engine.version(&document, heads, now);
                self.versions.insert(id, answer);
            }
            Command::Review(document, review, answer) => {
                let id = self.engine.review(&document, review, now);
                self.reviews.insert(id, answer);
            }

            Command::Look(look) => look(&mut self.engine, now),
            Command::Transfer(document, transfer, answer) => {
                self.transfers.insert(self.engine.transfer(document, transfer, now), answer);
            }
            Command::Storage(job) => {
                let storage = self.resources.storage.clone();
                self.workers.run_storage_job(Box::new(move || job(&*storage)));
            }
            Command::SetKeys(keys) => self.set_keys(keys),
            Command::Leave(retire) => self.leave(retire),
        }
    }

    fn on_single_edit(&mut self, edit: SingleEdit) {
        let now = self.now();
        self.queues.count_request();
        self.edits.handle_single(edit, &mut self.engine, (self.resources.wall)(), now);
        self.pacing.handle_edit(now);
    }

    /// Bulk work takes milliseconds, so the outputs of this turn's other requests go ahead of it.
    fn begin_bulk_work(&mut self) {
        self.perform();
        // tokio reserves the task that was woken last for this thread. A new task takes that place, so that another
        // thread can send the response or parse the next group meanwhile.
        tokio::spawn(async {});
    }

    fn on_bulk_group(&mut self, group: EditGroup) {
        self.begin_bulk_work();

        let now = self.now();
        self.queues.count_request();
        for _ in 0..group.edits.len() {
            self.pacing.handle_edit(now);
        }
        sometimes!("edits grouped");
        self.edits.handle_group(group, &mut self.engine, (self.resources.wall)(), now);
    }

    /// Performs everything that the engine has queued.
    fn perform(&mut self) {
        self.resources.values.publish(&mut self.engine);
        if self.pacing.poll_timeout().is_some_and(|due| due <= self.now()) {
            self.send_held();
        }

        while let Some(output) = self.engine.poll() {
            match output {
                EngineOutput::Perform(output) => self.on_output(output),
                EngineOutput::TransferEnded { transfer, is_durable, .. } => {
                    reply(self.transfers.remove(&transfer), is_durable)
                }
                EngineOutput::LoadDocuments { load, query, .. } => self.load(load, LoadQuery::Documents(query)),
                EngineOutput::Notice(notice) => self.log.notice(&notice),
                EngineOutput::Unanswered(address) => self.resolver.try_another(&address),
                _ => {}
            }
        }

        if let Some(opener) = &self.opener {
            opener.set_identity(self.engine.identity());
        }
    }

    fn on_output(&mut self, output: Output<AutomergeDocument>) {
        match output {
            Output::SendDatagram { to, bytes } => self.send_datagram(&to, &bytes),
            Output::OpenSession { session, address } => {
                let now = self.now();
                if let Some(opener) = &mut self.opener {
                    self.streams.add(session, opener.open(session, address, &self.observers, &self.engine, now));
                }
            }
            Output::OpenCircuit { session, carrier, opens } => {
                if let Some(opener) = &mut self.opener {
                    self.streams.add(session, opener.open_circuit(session, carrier, opens, &self.engine));
                }
            }
            Output::Circuit { session, step } => {
                if let Some(opener) = &mut self.opener {
                    opener.feed_circuit(session, step);
                }
            }

            Output::SendFrame { session, frame } => self.send_paced(session, frame),
            Output::CloseSession { session, why } => {
                tracing::debug!(session = session.0, why, "closing a stream");
                self.send_held();
                if let Some(stream) = self.streams.remove(session) {
                    stream.finish();
                }
            }

            Output::Persist { batch, epoch, writes, .. } => self.persist(batch, epoch, writes),
            Output::Load { load, query } => self.load(load, LoadQuery::Range(query)),
            Output::Verify(job) => self.verify(job),
            Output::Event(event) => self.on_event(event),
        }
    }

    fn persist(&mut self, batch: BatchId, epoch: u32, mut writes: Vec<Write>) {
        writes.extend(self.persistent.take_writes());
        if !self.committer.commit(Batch { id: Some(batch), epoch, writes }) {
            let now = self.now();
            self.engine.handle_storage(StorageEvent::Failed(batch), now);
        }
    }

    fn send_datagram(&mut self, to: &Address, bytes: &[u8]) {
        let Some(datagrams) = self.datagrams.clone() else { return };
        if let Some(to) = self.resolver.datagram_address(to) {
            datagrams.send(bytes, to);
        }
    }

    /// Sends a frame, unless [`Pacing`] holds it back.
    fn send_paced(&mut self, session: SessionId, frame: Bytes) {
        let now = self.now();
        if self.pacing.hold(session, &frame, now) {
            sometimes!("push held");
            return;
        }

        // The held frames go first, to keep each session's order.
        self.send_held();
        self.send_frame(session, frame);
        if let Some(tap) = &self.tap {
            tap.handle_sent(session, &mut self.streams, &mut self.engine, now);
        }
    }

    fn send_held(&mut self) {
        for (session, frame) in self.pacing.take_held() {
            self.send_frame(session, frame);
        }
    }

    fn send_frame(&mut self, session: SessionId, frame: Bytes) {
        let now = self.now();
        self.streams.send(session, frame, &mut self.engine, now);
    }

    fn load(&mut self, load: LoadId, query: LoadQuery) {
        if let Some(event) = self.workers.load(load, query) {
            self.on_input(Input::Storage(event));
        }
    }

    fn verify(&self, job: knot_engine::Job<AutomergeDocument>) {
        let inputs = self.input_sender.clone();
        self.workers.verify(Box::pin(async move {
            let _ = inputs.send(Input::Verdict(Box::new(job.run()))).await;
        }));
    }

    /// Writes the answered handshakes without waiting for a batch of the engine.
    fn persist_handshakes(&mut self) {
        let writes = self.persistent.take_writes();
        if !writes.is_empty() {
            // When the queue is full, the next change writes them.
            self.committer.commit_own(writes);
        }
    }

    fn report_damage(&mut self, now: Instant) {
        if self.damage.report(&mut self.engine, &self.committer, now) {
            self.stop = Some(Stop::StorageFailed);
        }
    }

    /// Begins a graceful stop. With `retire`, the cluster also stops expecting this server.
    fn leave(&mut self, retire: bool) {
        let now = self.now();
        sometimes!("shutdown begun");
        self.leaving.begin(retire, &mut self.engine, &self.resources, now);
    }

    fn set_keys(&mut self, keys: KeyRing) {
        sometimes!("keys replaced");
        self.streams.close_outdated(&keys);
        self.engine.set_keys(keys.clone());
        if let Some(session) = &self.resources.session {
            session.keys.send_replace(keys);
        }
    }

    /// Records which cluster key a handshake has used, or closes the stream if that key was removed meanwhile.
    fn on_key_agreed(&mut self, session: SessionId, key: KeyId) {
        let is_key_current =
            self.resources.session.as_ref().is_some_and(|config| config.keys.borrow().by_id(key).is_some());
        if !is_key_current {
            self.streams.remove(session);
        } else if let Some(stream) = self.streams.get_mut(session) {
            stream.key = Some(key);
            self.resources.links.set_key(session, key);
            self.resources.links.resolve(&stream.address, (self.resources.wall)());
        }
    }

    /// Reports a server that has the cluster key, but the data of another cluster.
    fn on_foreign_cluster(&mut self, node: NodeId, theirs: ClusterId, ours: ClusterId) {
        if let Some(address) = self.streams.address_of(node) {
            let error = format!(
                "server {node} has the cluster key, but its data is another cluster's; correct `peers` or the cluster name, or to move one server to the other cluster, back it up and then empty its data_dir"
            );
            self.resources.links.report(address, error, (self.resources.wall)());
        }
        self.log.report(Cause::OtherData, &node.to_string(), |suppressed| {
            tracing::warn!(%node, %theirs, %ours, suppressed, "a server holds the key but its data is another cluster's; to let it join, back it up and then empty its data_dir");
        });
    }

    fn on_member_changed(&mut self, change: MemberChange) {
        let from = change.from.map(|status| format!("{status:?}").to_lowercase());
        let to = format!("{:?}", change.to).to_lowercase();
        let name = change.name.clone();
        let zone = change.zone.clone();
        let node = change.node;

        let name_of = |node| self.engine.member(&node).map(|member| member.record.name.clone());
        let why = self.resources.transitions.record(change, (self.resources.wall)(), name_of);
        tracing::info!(name, zone, %node, from, to, why, "member");
    }

    fn on_refused_as_evicted(&mut self, by: NodeId, dialed: Option<Address>) {
        let advertised = self.engine.member(&by).and_then(|member| member.record.addresses.first().cloned());
        let address = dialed.or(advertised).map_or_else(|| by.to_string(), |address| address.to_string());

        let error =
            "it refuses this server, which was evicted from the cluster; `knot cluster readmit` there undoes that";
        self.resources.links.report(&address, error.to_owned(), (self.resources.wall)());
        self.log.report(Cause::EvictedHere, &address, |suppressed| tracing::error!(%by, suppressed, "{error}"));
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Edited(id, answer) => {
                let now = self.now();
                sometimes!("edit answered");
                self.edits.handle_outcome(id, answer, &mut self.engine, now);
                if self.edits.is_empty() {
                    self.pacing.handle_idle(now);
                }
            }
            Event::Read(id, answer) => reply(self.reads.remove(&id), answer),
            Event::History(id, answer) => reply(self.histories.remove(&id), answer),
            Event::Version(id, answer) => reply(self.versions.remove(&id), answer),
            Event::Reviewed(id, answer) => reply(self.reviews.remove(&id), answer),

            Event::Changed(summary) => {
                if self.engine.has_expired(&summary) {
                    self.queues.handle_expiry(&summary);
                }
                self.queues.handle_update(&summary);
                sometimes!("update published");
                let _ = self.feed.send(summary);
            }

            Event::Member(change) => self.on_member_changed(change),
            Event::AddressMoved { node, addresses } => {
                tracing::info!(%node, addresses = comma_separated(&addresses), "member moved")
            }
            Event::NameTaken { name, addresses } => {
                let addresses = comma_separated(&addresses);
                tracing::warn!(name, addresses, "several servers have one name; give each its own `name` in [server]");
            }

            Event::Quarantined { document, change, why } => {
                self.log.report(Cause::Quarantine, "", |suppressed| {
                    tracing::warn!(%document, %change, %why, suppressed, "a change is in quarantine: it is stored but not applied");
                });
            }
            Event::ForeignCluster { node, theirs, ours } => self.on_foreign_cluster(node, theirs, ours),
            Event::Evicted { by: None } => tracing::error!(
                "this server was evicted from the cluster and its writes are not replicated; run `knot cluster readmit` on another server to rejoin and replicate them"
            ),
            Event::Evicted { by: Some((by, address)) } => self.on_refused_as_evicted(by, address),
            Event::EvictedCame { node } => self.log.report(Cause::EvictedThere, &node.to_string(), |suppressed| {
                tracing::warn!(%node, suppressed, "refused a server that was evicted; stop it, or readmit it with `knot cluster readmit`");
            }),
            Event::Adopted(cluster) => tracing::info!(%cluster, "took over the cluster's identity"),
            Event::Fenced => {
                tracing::error!(
                    "another live server runs on a copy of this data: this server now rejects writes; remove node.key from one of the copies"
                );
            }

            Event::LeaveDone => self.stop = self.leaving.finish(&self.resources).or(self.stop),
            Event::RepairStarted { peer, scope } => tracing::debug!(%peer, %scope, "repair"),
            Event::StorageFailed => self.stop = Some(Stop::StorageFailed),
        }
    }
}

impl SessionConfig {
    fn for_handshake(self, identity: PeerIdentity) -> session::Config {
        let Self { keys, cluster, node_key, compression, peer_queue_bytes: _ } = self;
        session::Config { keys: keys.borrow().clone(), cluster, identity, node_key, compression }
    }
}

fn reply<T>(sender: Option<oneshot::Sender<T>>, answer: T) {
    if let Some(sender) = sender {
        let _ = sender.send(answer);
    }
}

fn comma_separated(addresses: &[Address]) -> String {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// The next received datagram. Without cluster sockets, it never completes.
async fn next_datagram(received_datagrams: &mut Option<mpsc::Receiver<Bytes>>) -> Option<Bytes> {
    match received_datagrams {
        Some(received_datagrams) => received_datagrams.recv().await,
        None => std::future::pending().await,
    }
}

/// Reads the UDP socket until the driver has stopped. The probes of network checks bypass the driver.
async fn receive_datagrams<T: Datagrams>(
    datagrams: Arc<T>,
    sender: mpsc::Sender<Bytes>,
    checker: Option<Arc<Checker>>,
) {
    let mut buffer = [0; DATAGRAM_BYTES_MAX];
    loop {
        match datagrams.receive(&mut buffer).await {
            Ok((len, from)) => {
                let bytes = Bytes::copy_from_slice(buffer.get(..len).unwrap_or_default());
                let is_probe = checker.as_ref().is_some_and(|checker| checker.handle_datagram(&bytes, from));
                if !is_probe && let Err(mpsc::error::TrySendError::Closed(_)) = sender.try_send(bytes) {
                    return;
                }
            }
            // ICMP error for an earlier datagram.
            Err(_) => tokio::task::yield_now().await,
        }
    }
}
