//! The event loop: engines, disks, network and clients on one virtual clock.

mod circuits;
mod connectivity;
mod detection;
mod duplicates;
mod evictions;
mod faults;
mod observe;
mod outputs;
mod pairs;
mod patches;
mod pauses;
mod propagation;
mod queue;
mod retention;
mod roaming;
mod routes;
mod scale;
mod settle;
mod spread;
mod unchanged;
mod upgrades;
mod versions;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use knot_engine::documents::{AutomergeDocument, Document, ModelDocument};
use knot_engine::membership::Records;
use knot_engine::{EditRequest, Engine, Faults, Instant, PeerIdentity, SessionEvent, Step, StorageEvent, Table};

use self::circuits::Circuits;
use self::evictions::Evictions;
use self::queue::{Queue, SimEvent};
pub(crate) use self::roaming::Carried;
use self::upgrades::Upgrades;
use crate::application::Application;
use crate::checker::{Checkers, Invariant, Trimmed, is_persist_full};
use crate::draw::Draw;
use crate::hostile::Hostile;
use crate::later::Later;
use crate::ledger::Outcome;
use crate::network::{Delivery, Links, Plan, Process, RETRANSMIT, Streams};
use crate::node::{Node, ReadFor};
use crate::recording::Recording;
use crate::report::{Counts, Report};
use crate::scenario::{Action, DiskFaults, DocumentKind, Operation, Scenario};
use crate::tap::Tap;
use crate::trace::Trace;
use crate::watch::{Observed, Watch};
use crate::{wire, workload};

/// Consecutive wakes at one instant before an engine counts as stuck.
const IDLE_WAKES_MAX: u32 = 1_000;
/// Pairwise checks are too expensive in larger clusters.
const SERVERS_MAX: usize = 64;
/// One client read in this many also fetches the history.
const READS_OF_HISTORY: u32 = 4;
const CHECK_EVERY: Duration = Duration::from_secs(1);
const MEMBERSHIP_CHECK_EVERY: Duration = Duration::from_millis(250);
/// After this time with only probe traffic, periodic checks slow down by [`IDLE_SLOWDOWN`].
const IDLE_SINCE: Duration = Duration::from_secs(60);
const IDLE_SLOWDOWN: u32 = 8;

/// Runs a scenario, optionally with an application instead of the built-in workload.
pub(crate) fn play(
    scenario: Scenario,
    planted: Faults,
    watch: Watch,
    application: Option<Box<dyn Application>>,
) -> Report {
    fn of<D: Document>(world: World<D>, application: Option<Box<dyn Application>>) -> Report {
        match application {
            Some(application) => world.with(application).run(),
            None => world.run(),
        }
    }
    match scenario.document {
        DocumentKind::Model => of(World::<ModelDocument>::new(scenario, planted, watch), application),
        DocumentKind::Automerge => of(World::<AutomergeDocument>::new(scenario, planted, watch), application),
    }
}

pub(crate) struct World<D: Document> {
    scenario: Scenario,
    planted: Faults,
    now: Instant,
    queue: Queue<D>,
    nodes: Vec<Node<D>>,
    /// Events waiting for a paused or busy process.
    backlogs: Vec<VecDeque<SimEvent<D>>>,
    disk_faults: DiskFaults,
    links: Links,
    streams: Streams,
    /// Peer identities for stream ends that have not opened yet.
    introductions: BTreeMap<(u64, usize), PeerIdentity>,
    spare_plan: Plan,
    verdicts: Draw,
    trial_max_us: u64,
    exits: Draw,
    travels: Draw,
    later: Later,
    hostile: Hostile,
    evictions: Evictions,
    circuits: Circuits,
    upgrades: Upgrades,
    pairs: pairs::Pairs,
    routes: routes::Routes,
    propagation: propagation::Propagation,
    checkers: Checkers,
    trace: Trace,
    counts: Counts,
    /// The last event other than probe traffic.
    busy_at: Instant,
    /// Active faults that may affect membership.
    disturbances: u32,
    /// When the last of them ended.
    calm_since: Instant,
    /// Since when each server has had too few streams or been disconnected.
    short_of_streams: BTreeMap<usize, Instant>,
    pauses: pauses::Pauses,
    application: Option<Box<dyn Application>>,
    /// Failure declarations about healthy servers.
    false_failures: u64,
    audit: settle::Audit,
    /// Whether any write waits for replicas.
    waits_for_peers: bool,
    until: Option<Instant>,
}

impl<D: Document> std::fmt::Debug for World<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("World").field("seed", &self.scenario.seed).field("now", &self.now).finish_non_exhaustive()
    }
}

impl<D: Document> World<D> {
    pub(crate) fn new(scenario: Scenario, planted: Faults, watch: Watch) -> Self {
        let scenario = scenario.expanded();
        let records = Records::shared();
        let nodes: Vec<Node<D>> =
            (0..scenario.nodes.len()).map(|index| Node::new(index, &scenario, &records)).collect();
        let targets: BTreeSet<_> = scenario.operations.iter().map(|operation| &operation.target).collect();
        let genesis = targets.iter().map(|target| D::genesis_hash(&target.id())).collect();
        let tap = Tap::new(|bytes| D::header(bytes).ok(), nodes.len());
        let node_ids = nodes.iter().map(|node| node.key.node_id()).collect();
        let zones = nodes.iter().map(|node| node.spec.zone.clone()).collect();
        let mut verdicts = Draw::new(scenario.seed, "verdicts");
        let mut world = Self {
            trial_max_us: outputs::trial_max_us(&mut verdicts),
            exits: Draw::new(scenario.seed, "exits"),
            travels: Draw::new(scenario.seed, "travels"),
            later: Later::new(Draw::new(scenario.seed, "later version")),
            evictions: Evictions::default(),
            circuits: Circuits::new(scenario.seed),
            upgrades: Upgrades::default(),
            hostile: Hostile::new(scenario.seed, scenario.document, |bytes| D::header(bytes).ok()),
            pairs: pairs::Pairs::default(),
            routes: routes::Routes::default(),
            propagation: propagation::Propagation::new(&scenario, nodes[0].membership()),
            planted,
            now: Instant::ZERO,
            queue: Queue::default(),
            links: Links::new(scenario.seed, &scenario.network, &scenario.nodes),
            streams: Streams::default(),
            introductions: BTreeMap::new(),
            spare_plan: Plan::new(),
            verdicts,
            checkers: Checkers::new(tap, genesis, node_ids, zones),
            waits_for_peers: scenario.operations.iter().any(|operation| operation.replicas > 0),
            until: watch.until,
            trace: Trace::new(watch),
            counts: Counts::default(),
            busy_at: Instant::ZERO,
            disturbances: 0,
            calm_since: Instant::ZERO,
            short_of_streams: BTreeMap::new(),
            pauses: pauses::Pauses::default(),
            application: None,
            false_failures: 0,
            audit: settle::Audit::default(),
            backlogs: nodes.iter().map(|_| VecDeque::new()).collect(),
            disk_faults: DiskFaults::default(),
            nodes,
            scenario,
        };
        world.checkers.ledger.loss_allowed = world.scenario.loss_allowed;
        world.checkers.promises = world.scenario.promises.clone();
        world.checkers.counters_add_up = world.scenario.document == DocumentKind::Automerge;
        world.checkers.trimmed = Trimmed::of(&world.scenario);
        world.checkers.tap.trims = world.checkers.trimmed.is_some();
        world.schedule_scenario();
        world
    }

    fn with(mut self, application: Box<dyn Application>) -> Self {
        self.application = Some(application);
        self.checkers.values_are_own = false;
        self
    }

    fn schedule_scenario(&mut self) {
        let millis = |at_ms: u64| Instant::from_micros(at_ms.saturating_mul(1_000));
        for index in 0..self.nodes.len() {
            let at = millis(self.nodes[index].spec.start_at_ms);
            self.insert(at, SimEvent::Start(index));
        }
        for index in 0..self.scenario.faults.len() {
            let fault = self.scenario.faults[index].clone();
            for begins_ms in fault.begins_at_ms() {
                self.insert(millis(begins_ms), SimEvent::FaultBegins(index));
                if let Some(lasting_ms) = fault.for_ms {
                    self.insert(millis(begins_ms.saturating_add(lasting_ms)), SimEvent::FaultEnds(index));
                }
            }
        }
        for index in 0..self.scenario.operations.len() {
            let at = Instant::from_micros(self.scenario.operations[index].at_us);
            self.insert(at, SimEvent::Operation(index));
        }
        self.insert(Instant::ZERO + CHECK_EVERY, SimEvent::PeriodicCheck);
        self.insert(Instant::ZERO + MEMBERSHIP_CHECK_EVERY, SimEvent::MembershipCheck);
    }

    /// Runs until the first violation or the end of the final audit.
    pub(crate) fn run(mut self) -> Report {
        let quiet = self.scenario.quiet_at();
        self.run_until(quiet);
        if !self.scenario.core.is_empty() {
            self.heal_core();
        }
        if self.scenario.canary {
            self.checkers.report(Invariant::Canary, self.now, 0, || "deliberate failure".to_owned());
        }
        let settled = self.settle();
        if let Some(took) = settled {
            let within_ms = self.scenario.promises.settled_within_ms;
            self.checkers.check_promised(0, within_ms, took, self.now, || "converged".to_owned());
            self.audit();
            self.idle();
            self.await_direct_routes();
        }
        self.observe_state();
        self.report(settled)
    }

    fn report(mut self, settled: Option<Duration>) -> Report {
        for running in self.nodes.iter().filter_map(|node| node.running.as_ref()) {
            self.counts.add_drops(running.engine.stats());
        }
        let mut counts = self.counts;
        for write in self.checkers.ledger.writes() {
            match write.outcome {
                Outcome::Acknowledged { .. } => counts.acknowledged += 1,
                Outcome::Refused(_) => counts.refused += 1,
                Outcome::Pending | Outcome::Unknown => counts.unknown += 1,
            }
        }
        counts.events = self.trace.events();
        counts.datagrams = self.links.counts.datagrams;
        counts.datagrams_lost = self.links.counts.lost;
        counts.frames = self.links.counts.frames;
        counts.connects = self.links.counts.connects;
        counts.changes = self.checkers.tap.changes().count() as u64;
        let account = self.checkers.account(|_| true);
        Report {
            seed: self.scenario.seed,
            nodes: self.nodes.len(),
            account,
            violations: self.checkers.violations,
            trace: blake3::Hash::from_bytes(self.trace.hash()).to_hex().to_string(),
            simulated_us: self.now.as_micros(),
            settled_us: settled.map(|time| u64::try_from(time.as_micros()).unwrap_or(u64::MAX)),
            counts,
            marks: Vec::new(),
            left_behind: None,
            recording: Recording::default(),
        }
    }

    fn is_over(&self) -> bool {
        !self.checkers.violations.is_empty() || self.until.is_some_and(|until| self.now >= until)
    }

    fn insert(&mut self, at: Instant, what: SimEvent<D>) {
        self.queue.insert(at.max(self.now), what);
    }

    /// Reuses the previous plan's allocation.
    fn plan(&mut self) -> Plan {
        std::mem::take(&mut self.spare_plan)
    }

    fn insert_plan(&mut self, mut plan: Plan) {
        for (at, delivery) in plan.drain(..) {
            self.insert(at, SimEvent::Network(delivery));
        }
        self.spare_plan = plan;
    }

    /// Processes events before `end`, stopping at a violation.
    fn run_until(&mut self, end: Instant) {
        let end = self.until.map_or(end, |until| until.min(end));
        while !self.is_over()
            && let Some((at, what)) = self.queue.pop_before(end)
        {
            self.now = at;
            self.dispatch(what);
        }
        if !self.is_over() {
            self.now = end;
        }
    }

    fn dispatch(&mut self, what: SimEvent<D>) {
        if let Some(node) = self.node_of(&what)
            && self.is_suspended(node)
        {
            self.defer(node, what);
            return;
        }
        self.perform_now(what);
    }

    fn perform_now(&mut self, what: SimEvent<D>) {
        if !what.is_routine() {
            self.busy_at = self.now;
        }
        match what {
            SimEvent::Network(delivery) => self.on_delivery(delivery),
            SimEvent::Circuit(process, session, event) => self.on_circuit_event(process, session, event),
            SimEvent::Wake(process, at) => self.on_wake(process, at),
            SimEvent::CommitDone(process) => self.on_commit_done(process),
            SimEvent::Load(process, load, query) => {
                if self.runs(process) {
                    let event = self.nodes[process.node].disk.load(load, &query);
                    self.on_storage(process, event);
                }
            }
            SimEvent::Verdict(process, verdict) => {
                self.trace.add(self.now, process.node, "verdict", &[]);
                self.call_engine(process, |engine, now| engine.handle_verdict(*verdict, now));
            }
            SimEvent::Operation(index) => self.on_operation(index),
            SimEvent::ForgedRead(node, target) => self.on_forged_read(node, &target),
            SimEvent::Arrives(node, carried) => self.on_arrival(node, *carried),
            SimEvent::FaultBegins(index) => self.on_fault_begins(index),
            SimEvent::FaultEnds(index) => self.on_fault_ends(index),
            SimEvent::Start(node) => self.start(node),
            SimEvent::Exit(process) => self.on_exit(process),
            SimEvent::Turn(node) => self.on_turn(node),
            SimEvent::Spread(change) => self.on_spread_due(&change),
            SimEvent::Overdue(change) => self.on_overdue(change),
            SimEvent::PeriodicCheck => self.on_periodic_check(),
            SimEvent::MembershipCheck => self.on_membership_check(),
        }
    }

    fn runs(&self, process: Process) -> bool {
        let running = self.nodes[process.node].running.as_ref();
        running.is_some_and(|running| running.start == process.start)
    }

    fn process_of(&self, node: usize) -> Option<Process> {
        let running = self.nodes[node].running.as_ref()?;
        let start = running.start;
        Some(Process { node, start })
    }

    /// Calls the engine, if the process still runs, and drains its outputs.
    fn call_engine(&mut self, process: Process, call: impl FnOnce(&mut Engine<D>, Instant)) {
        let local = self.nodes[process.node].clock.read(self.now);
        if let Some(running) = &mut self.nodes[process.node].running
            && running.start == process.start
        {
            call(&mut running.engine, local);
            self.drain(process);
        }
    }

    fn on_wake(&mut self, process: Process, at: Instant) {
        let now = self.now;
        let local = self.nodes[process.node].clock.read(now);
        let Some(running) = &mut self.nodes[process.node].running else {
            return;
        };
        if running.start != process.start || running.wake_at != Some(at) {
            return;
        }
        running.wake_at = None;
        let due = |engine: &Engine<D>| engine.poll_deadline().filter(|(at, _)| *at <= local);
        if due(&running.engine).is_some() {
            self.trace.add(now, process.node, "wake", &[]);
            running.engine.handle_timeout(local);
        }
        let still_due = due(&running.engine);
        running.idle_wakes = if still_due.is_some() { running.idle_wakes + 1 } else { 0 };
        if let Some((_, kind)) = still_due
            && running.idle_wakes > IDLE_WAKES_MAX
        {
            let stuck = || format!("timer {kind:?} never stops firing");
            self.checkers.report(Invariant::Progress, now, process.node, stuck);
            return;
        }
        self.drain(process);
    }

    /// Schedules the next timer unless an earlier wake is queued.
    fn schedule_wake(&mut self, process: Process) {
        let now = self.now;
        let node = &mut self.nodes[process.node];
        let Some(running) = &mut node.running else {
            return;
        };
        let Some((at, _)) = running.engine.poll_deadline() else {
            return;
        };
        let at = node.clock.shows_at(at).max(now);
        if running.wake_at.is_none_or(|earlier| at < earlier) {
            running.wake_at = Some(at);
            self.insert(at, SimEvent::Wake(process, at));
        }
    }

    fn on_commit_done(&mut self, process: Process) {
        if !self.runs(process) {
            return;
        }
        let node = process.node;
        let (commit, next) = self.nodes[node].disk.finish_commit();
        if commit.tail_written {
            let durable = self.nodes[node].disk.durable();
            self.checkers.on_tail_written(node, durable, self.now);
        }
        self.checkers.on_durable(node, &commit.durable, self.now);
        self.checkers.check_values::<D>(
            (node, self.nodes[node].disk.durable()),
            &commit.durable,
            &self.hostile,
            self.now,
        );
        self.checkers.tap.on_refused(node, &commit.refused);
        self.observe_durable(node, &commit.durable);
        if commit.durable.iter().flat_map(|batch| &batch.writes).any(|write| write.table == Table::Changes) {
            self.pairs.stores(node, self.now);
        }
        if self.crashes_at_storage(node) {
            return;
        }
        if let Some(wait) = next {
            self.insert(self.now + wait, SimEvent::CommitDone(process));
        }
        for event in commit.events {
            self.on_storage(process, event);
        }
    }

    fn on_storage(&mut self, process: Process, event: StorageEvent) {
        self.trace.add(self.now, process.node, storage_name(&event), &[]);
        self.trace.log(self.now, process.node, || match &event {
            StorageEvent::Loaded { load, entries, complete } => {
                format!("loaded {load:?}: {} entries, complete {complete}", entries.len())
            }
            StorageEvent::Persisted(_)
            | StorageEvent::Full(_)
            | StorageEvent::Failed(_)
            | StorageEvent::LoadFailed(_) => format!("disk: {event:?}"),
        });
        let is_full = match event {
            StorageEvent::Full(_) => Some(true),
            StorageEvent::Persisted(_) => Some(false),
            StorageEvent::Failed(_) | StorageEvent::Loaded { .. } | StorageEvent::LoadFailed(_) => None,
        };
        self.call_engine(process, |engine, now| engine.handle_storage(event, now));
        self.note_expired(process.node);
        if let Some(running) = &mut self.nodes[process.node].running
            && running.start == process.start
            && let Some(is_full) = is_full
        {
            running.tally.batches += u64::from(!is_full);
            self.checkers.check_disk(process.node, running.engine.is_disk_full(), is_full, self.now);
        }
    }

    fn on_operation(&mut self, index: usize) {
        let operation = self.scenario.operations[index].clone();
        let node = operation.node;
        let now = self.now;
        let local = self.nodes[node].clock.read(now);
        let Some(running) = &mut self.nodes[node].running else {
            return;
        };
        let process = Process { node, start: running.start };
        self.trace.observe(now, || Observed::Asked(operation.clone()));
        match workload::request(&operation) {
            None if operation.action.is_own() => {
                let read = running.engine.read(&operation.target.id(), false, local);
                running.expect(read, ReadFor::Application(index));
            }
            Some(request) => self.submit_edit(&operation, request),
            None if operation.action == Action::Patch => {
                let read = running.engine.read(&operation.target.id(), true, local);
                running.expect(read, ReadFor::Patch(index));
            }
            None => {
                let read = running.engine.read(&operation.target.id(), false, local);
                running.expect(read, ReadFor::Client(operation.target.clone(), now));
                if operation.id.is_multiple_of(READS_OF_HISTORY) {
                    let history = running.engine.history(&operation.target.id(), local);
                    running.expect(history, ReadFor::History(operation.target.clone(), now));
                }
            }
        }
        self.trace.add(now, node, "operation", &operation.id.to_le_bytes());
        self.trace.log(now, node, || {
            let target = operation.target.id();
            format!("asked w{}: {:?} {target}", operation.id, operation.action)
        });
        self.drain(process);
    }

    fn submit_edit(&mut self, operation: &Operation, request: EditRequest) {
        let clock = &mut self.nodes[operation.node].clock;
        let (local, wall) = (clock.read(self.now), clock.wall_of(operation.id));
        let Some(running) = &mut self.nodes[operation.node].running else { return };
        self.checkers.ledger.ask(operation, self.now);
        let crowded = is_persist_full(&running.engine.queues());
        let edit = running.ask(request, operation.id, wall, local);
        running.crowded.extend(crowded.then_some(edit));
    }

    fn on_delivery(&mut self, delivery: Delivery) {
        let now = self.now;
        let mut plan = self.plan();
        match delivery {
            Delivery::Datagram { to, bytes } => {
                if let Some(process) = self.process_of(to) {
                    self.trace.add(now, to, "datagram", &bytes);
                    self.call_engine(process, |engine, now| engine.handle_datagram(bytes, now));
                }
            }
            Delivery::Session { to, session, event } => self.on_session(to, session, event),
            Delivery::Connect(attempt) => {
                if let Some(acceptor) = Streams::on_connect(&mut self.links, &attempt, now, &mut plan) {
                    self.open_stream(attempt.from, attempt.session, acceptor, &mut plan);
                }
            }
            Delivery::Opened { stream, side } => {
                if let Some(peer) = self.introductions.remove(&(stream, side))
                    && let Some((process, session)) = self.streams.on_opened(stream, side)
                {
                    self.on_opening(process, session, peer.node());
                    self.on_session(process, session, SessionEvent::Opened(peer));
                }
            }
            Delivery::Arrive { stream, side, frame } => {
                let end = (stream, side);
                let arrived = self.streams.on_arrive(&mut self.links, end, frame, now, &mut plan);
                if let Some((process, session, frame)) = arrived {
                    self.trace.observe(now, || Observed::FrameArrives { end });
                    self.on_session(process, session, SessionEvent::Frame(frame));
                }
            }
            Delivery::Departed { stream, side, bytes } => {
                if let Some((process, session, queued)) = self.streams.on_departed(stream, side, bytes) {
                    self.on_session(process, session, SessionEvent::Writable { queued });
                }
            }
            Delivery::Break { stream, side, why } => {
                if let Some((process, session)) = self.streams.on_break(stream, side) {
                    self.trace.observe(now, || Observed::StreamEnds { end: (stream, side) });
                    self.on_session(process, session, SessionEvent::Closed(why));
                }
            }
            Delivery::Retry { stream, since } => {
                self.streams.on_retry(&mut self.links, (stream, since), now, &mut plan);
            }
            Delivery::GiveUp { stream, since } => {
                self.streams.on_give_up(stream, since, now, &mut plan);
            }
        }
        self.insert_plan(plan);
    }

    fn open_stream(&mut self, from: Process, session: knot_engine::SessionId, acceptor: Process, plan: &mut Plan) {
        let Some(opener) = &self.nodes[from.node].running else {
            return;
        };
        let opener_identity = opener.engine.identity();
        let Some(running) = &mut self.nodes[acceptor.node].running else {
            return;
        };
        let accepted = running.accept();
        let taker_identity = running.engine.identity();
        let number = self.streams.open(&mut self.links, (from, session), (acceptor, accepted), self.now, plan);
        self.introductions.insert((number, 0), taker_identity);
        self.introductions.insert((number, 1), opener_identity);
    }

    fn on_session(&mut self, to: Process, session: knot_engine::SessionId, event: SessionEvent) {
        if !self.runs(to) {
            return;
        }
        let (name, content): (&str, &[u8]) = match &event {
            SessionEvent::Opened(_) => ("opened", &[]),
            SessionEvent::Frame(frame) => ("frame", frame),
            SessionEvent::Writable { .. } => ("writable", &[]),
            SessionEvent::Closed(_) => ("closed", &[]),
            SessionEvent::Circuit(Step::Bytes(bytes)) => ("circuit bytes", bytes),
            SessionEvent::Circuit(_) => ("circuit", &[]),
        };
        self.trace.add(self.now, to.node, name, content);
        self.trace.log(self.now, to.node, || match &event {
            SessionEvent::Frame(frame) => format!("{session:?} {} of {} bytes", wire::frame(frame), frame.len()),
            SessionEvent::Opened(peer) => format!("{session:?} opened to {}", peer.node()),
            SessionEvent::Circuit(Step::Bytes(bytes)) => format!("{session:?} circuit takes {} bytes", bytes.len()),
            SessionEvent::Writable { .. } | SessionEvent::Closed(_) | SessionEvent::Circuit(_) => {
                format!("{session:?} {event:?}")
            }
        });
        // Count a window as progress: with small windows, its changes may already have arrived another way.
        if self.scenario.bounds.has_small_windows()
            && let SessionEvent::Frame(frame) = &event
            && wire::frame(frame) == wire::WINDOW
        {
            self.pairs.moves(to.node, self.now);
        }
        let opens = matches!(event, SessionEvent::Opened(_));
        self.pairs.opens(opens.then_some((to, session)));
        self.call_engine(to, |engine, now| engine.handle_session(session, event, now));
        self.pairs.opens(None);
    }

    fn on_membership_check(&mut self) {
        self.check_propagation();
        self.insert(self.now + self.unless_idle(MEMBERSHIP_CHECK_EVERY), SimEvent::MembershipCheck);
    }

    fn unless_idle(&self, every: Duration) -> Duration {
        let is_idle = self.now.since(self.busy_at) >= IDLE_SINCE;
        if is_idle { every * IDLE_SLOWDOWN } else { every }
    }

    fn on_periodic_check(&mut self) {
        self.propagation.forget_complete();
        self.retry_readmissions();
        self.retry_releases();
        self.note_late_join();
        self.force_leave_absent();
        // A fault's effect on streams outlasts the fault.
        if self.streams.are_disturbed(8 * RETRANSMIT, self.now) {
            self.calm_since = self.now;
        }
        for index in 0..self.nodes.len() {
            if let Some(running) = &self.nodes[index].running {
                let queues = running.engine.queues();
                self.checkers.check_queues(index, &queues, self.now);
                let all_honest = !self.scenario.nodes.iter().any(|node| node.hostile);
                self.checkers.check_honest(index, running.engine.stats(), all_honest, self.now);
                self.checkers.check_panics(index, running.engine.stats(), self.now);
                let has_denied = running.engine.me().record.incarnation.refutations > 0;
                self.checkers.check_counted(index, running.engine.stats(), running.tally, has_denied, self.now);
                if self.nodes.len() <= SERVERS_MAX {
                    let me = running.engine.me().record.node;
                    let others = running.engine.members().filter(|member| member.record.node != me);
                    let members = others.map(|member| (member.record.node, member.status));
                    self.checkers.check_told(index, &running.reported, members, self.now);
                }
            }
        }
        self.check_pairs();
        self.check_connectivity();
        self.check_duplicates();
        self.insert(self.now + self.unless_idle(CHECK_EVERY), SimEvent::PeriodicCheck);
    }
}

fn storage_name(event: &StorageEvent) -> &'static str {
    match event {
        StorageEvent::Persisted(_) => "persisted",
        StorageEvent::Full(_) => "full",
        StorageEvent::Failed(_) => "failed",
        StorageEvent::Loaded { .. } => "loaded",
        StorageEvent::LoadFailed(_) => "load failed",
    }
}
