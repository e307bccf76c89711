//! Level 1: an event loop that runs engines, disks, network and clients on one virtual clock.
//!
//! | Modules | Job |
//! |---|---|
//! | `cluster`, `queue`, `backlogs`, `circuits` | the machines, the network and the pending events |
//! | `calm`, `timeline` | since when the cluster has been healthy, which decides the deadlines that apply |
//! | `clients`, `roaming`, `evictions`, `upgrades`, `retention`, `injection` | workloads, each with its state and its checks |
//! | `accuracy`, `comparisons`, `completeness`, `connectivity`, `detection`, `duplicates`, `health`, `pairs`, `propagation`, `routes`, `split`, `spread` | look at the engines, and tell a [checker] what they see |
//! | `disks`, `observe` | keep the facts and the observer up to date |
//! | this file, `inputs`, `outputs`, `events`, `faults`, `lifecycle` | `World`, which passes each event to the modules above |
//! | `settle`, `audit`, `versions`, `idle`, `unchanged`, `scale` | advance a world, and question it |
//!
//! A workload that asks an engine returns its process, and `World` then executes the engine's outputs.
//!
//! A run has four phases. It executes the scenario's operations and faults, waits until the cluster has *settled*,
//! *audits* every replica, and measures the idle traffic. If the scenario names a *core*, only those servers are healed
//! after the first phase, and only they must settle.

mod accuracy;
mod audit;
mod backlogs;
mod calm;
mod circuits;
mod clients;
mod cluster;
mod comparisons;
mod completeness;
mod connectivity;
mod detection;
mod disks;
mod duplicates;
mod events;
mod evictions;
mod faults;
mod health;
mod idle;
mod injection;
mod inputs;
mod lifecycle;
mod observe;
mod outputs;
mod pairs;
mod propagation;
mod queue;
mod retention;
mod roaming;
mod routes;
mod scale;
mod settle;
mod split;
mod spread;
mod timeline;
mod unchanged;
mod upgrades;
mod versions;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use knot_engine::documents::{AutomergeDocument, Document, ModelDocument};
use knot_engine::{Faults, Instant, PeerIdentity};

use self::accuracy::Accuracy;
use self::backlogs::Backlogs;
use self::circuits::Circuits;
use self::clients::Clients;
use self::cluster::Cluster;
use self::comparisons::Comparisons;
use self::connectivity::Connectivity;
use self::evictions::Evictions;
use self::pairs::Pairs;
use self::propagation::Propagation;
use self::queue::SimEvent;
use self::roaming::Roaming;
pub(crate) use self::scale::ManualWorld;
use self::settle::Answers;
use self::upgrades::Upgrades;
use crate::checker;
use crate::checker::clusters::Origins;
use crate::checker::complete::Absences;
use crate::checker::identity::Identity;
use crate::checker::push_acks::PendingPushes;
use crate::checker::{Facts, Invariant, Machines, Referee};
use crate::draw::Draw;
use crate::models::hostile::Hostile;
use crate::models::later::LaterRelease;
use crate::models::ledger::Outcome;
use crate::models::network::RETRANSMIT;
use crate::models::tap::Tap;
use crate::models::triggers::{Listening, Triggers};
use crate::models::workload::custom::Application;
use crate::observation::watch::Watch;
use crate::results::panics::Blame;
use crate::results::recording::Recording;
use crate::results::report::Report;
use crate::scenario::{DiskFaults, DocumentKind, Scenario, Tuning};

/// The largest cluster with pairwise checks, which are too expensive beyond it.
const SERVERS_MAX: usize = 64;
const CHECK_EVERY: Duration = Duration::from_secs(1);
const MEMBERSHIP_CHECK_EVERY: Duration = Duration::from_millis(250);
/// After this time with only probe traffic, periodic checks slow down by [`IDLE_SLOWDOWN`].
const IDLE_SINCE: Duration = Duration::from_secs(60);
const IDLE_SLOWDOWN: u32 = 8;

/// A stream whose data is delayed for longer counts as disturbed.
const STREAM_DELAY_MAX: Duration = RETRANSMIT.saturating_mul(8);

/// Runs a scenario, optionally with an application instead of the built-in workload.
pub(crate) fn play(
    scenario: Scenario,
    tuning: &Tuning,
    planted: Faults,
    watch: Watch,
    application: Option<Box<dyn Application>>,
) -> Report {
    let triggers = Triggers::new(&scenario, tuning);
    tuning.with_knobs(|| match scenario.document {
        DocumentKind::Model => World::<ModelDocument>::new(scenario, planted, watch, application).run(triggers),
        DocumentKind::Automerge => World::<AutomergeDocument>::new(scenario, planted, watch, application).run(triggers),
    })
}

/// One run: the cluster, its workloads and its checkers.
struct World<D: Document> {
    cluster: Cluster<D>,
    backlogs: Backlogs<D>,
    circuits: Circuits,
    disk_faults: DiskFaults,
    triggers: Triggers,
    /// The marks that were hit since the world last looked. They belong to the engine that it has called.
    marks: Rc<RefCell<Vec<&'static str>>>,
    /// The peer identity for each stream end that has not opened yet, by stream number and side.
    introductions: BTreeMap<(u64, usize), PeerIdentity>,
    /// Draws how long each background verification of changes takes, up to `verification_max_us`.
    verdicts: Draw,
    verification_max_us: u64,
    /// Draws how long a process survives a storage failure.
    exits: Draw,

    clients: Clients,
    roaming: Roaming,
    evictions: Evictions,
    upgrades: Upgrades,
    hostile: Hostile,
    later: LaterRelease,

    referee: Referee,
    checkers: Checkers,
    answers: Answers,
    /// The last event other than probe traffic.
    busy_at: Instant,
    /// Whether any write waits for replicas.
    waits_for_peers: bool,
    /// When the caller wants the run to stop early.
    until: Option<Instant>,
}

/// The checkers that have state, and belong to no workload.
#[derive(Debug, Default)]
struct Checkers {
    identity: Identity,
    origins: Origins,
    pushes: PendingPushes,
    pairs: Pairs,
    propagation: Propagation,
    connectivity: Connectivity,
    accuracy: Accuracy,
    comparisons: Comparisons,
    absences: Absences,
}

impl<D: Document> World<D> {
    fn new(scenario: Scenario, planted: Faults, watch: Watch, application: Option<Box<dyn Application>>) -> Self {
        let until = watch.until;
        let cluster = Cluster::<D>::new(scenario.expanded(), planted, watch);
        let mut facts = initial_facts(&cluster);
        facts.has_builtin_workload = application.is_none();

        let Cluster { scenario, nodes, .. } = &cluster;
        let mut verdicts = Draw::new(scenario.seed, "verdicts");
        let mut world = Self {
            backlogs: Backlogs::new(nodes.len()),
            circuits: Circuits::new(scenario.seed),
            disk_faults: DiskFaults::default(),
            triggers: Triggers::default(),
            marks: Rc::default(),
            introductions: BTreeMap::new(),
            verification_max_us: outputs::verification_max_us(&mut verdicts),
            verdicts,
            exits: Draw::new(scenario.seed, "exits"),
            clients: Clients::new(application),
            roaming: Roaming::new(scenario.seed),
            evictions: Evictions::default(),
            upgrades: Upgrades::default(),
            hostile: Hostile::new(scenario.seed, scenario.document, |bytes| D::header(bytes).ok()),
            later: LaterRelease::new(Draw::new(scenario.seed, "later version")),
            referee: Referee { facts, violations: Vec::new() },
            checkers: Checkers::default(),
            answers: Answers::default(),
            busy_at: Instant::ZERO,
            waits_for_peers: scenario.operations.iter().any(|operation| operation.replicas > 0),
            until,
            cluster,
        };
        world.schedule_scenario();
        world
    }

    /// Queues the scenario's starts, faults and operations, and the first periodic checks.
    fn schedule_scenario(&mut self) {
        let millis = |at_ms: u64| Instant::from_micros(at_ms.saturating_mul(1_000));
        for index in 0..self.cluster.nodes.len() {
            let at = millis(self.cluster.nodes[index].spec.start_at_ms);
            self.cluster.schedule(at, SimEvent::Start(index));
        }

        for index in 0..self.cluster.scenario.faults.len() {
            let fault = self.cluster.scenario.faults[index].clone();
            for begins_ms in fault.begins_at_ms() {
                self.cluster.schedule(millis(begins_ms), SimEvent::FaultBegins(index));
                if let Some(lasting_ms) = fault.for_ms {
                    self.cluster.schedule(millis(begins_ms.saturating_add(lasting_ms)), SimEvent::FaultEnds(index));
                }
            }
        }

        for index in 0..self.cluster.scenario.operations.len() {
            let at = Instant::from_micros(self.cluster.scenario.operations[index].at_us);
            self.cluster.schedule(at, SimEvent::Operation(index));
        }

        self.cluster.schedule(Instant::ZERO + CHECK_EVERY, SimEvent::PeriodicCheck);
        self.cluster.schedule(Instant::ZERO + MEMBERSHIP_CHECK_EVERY, SimEvent::MembershipCheck);
    }

    /// Runs until the first violation or the end of the final audit.
    fn run(mut self, triggers: Triggers) -> Report {
        self.triggers = triggers;
        let marks = Rc::clone(&self.marks);
        let _listening = Listening::begin(Box::new(move |mark| marks.borrow_mut().push(mark)));

        let quiet = self.cluster.scenario.quiet_at();
        self.run_until(quiet);
        if !self.cluster.scenario.core.is_empty() {
            self.heal_core();
        }
        if self.cluster.scenario.canary {
            self.referee.at(self.cluster.now).report(Invariant::Canary, 0, || "deliberate failure".to_owned());
        }

        let settled = settle::settle(&mut self);
        if let Some(took) = settled {
            let within_ms = self.cluster.scenario.promises.settled_within_ms;
            let cx = &mut self.referee.at(self.cluster.now);
            checker::promised::check_promised(cx, 0, within_ms, took, || "converged".to_owned());
            audit::audit(&mut self);
            idle::measure_idle(&mut self);
            routes::await_direct_routes(&mut self);
        }

        observe::observe_state(&mut self.cluster);
        self.report(settled)
    }

    fn report(mut self, settled: Option<Duration>) -> Report {
        for running in self.cluster.nodes.iter().filter_map(|node| node.running.as_ref()) {
            self.cluster.counts.add_drops(running.engine.stats());
        }

        let mut counts = self.cluster.counts;
        for write in self.referee.facts.ledger.writes() {
            match write.outcome {
                Outcome::Acknowledged { .. } => counts.acknowledged += 1,
                Outcome::Refused(_) => counts.refused += 1,
                Outcome::Pending | Outcome::Unknown => counts.unknown += 1,
            }
        }
        counts.events = self.cluster.trace.events();
        counts.datagrams = self.cluster.links.counts.datagrams;
        counts.datagrams_lost = self.cluster.links.counts.lost;
        counts.frames = self.cluster.links.counts.frames;
        counts.connects = self.cluster.links.counts.connects;
        counts.changes = self.referee.facts.tap.changes().count() as u64;

        let account = self.clients.accounting.account(&self.referee.facts, |_| true);
        Report {
            seed: self.cluster.scenario.seed,
            nodes: self.cluster.nodes.len(),
            account,
            violations: self.referee.violations,
            trace: blake3::Hash::from_bytes(self.cluster.trace.hash()).to_hex().to_string(),
            simulated_us: self.cluster.now.as_micros(),
            settled_us: settled.map(|time| u64::try_from(time.as_micros()).unwrap_or(u64::MAX)),
            counts,
            marks: Vec::new(),
            left_behind: None,
            recording: Recording::default(),
        }
    }

    fn is_over(&self) -> bool {
        !self.referee.violations.is_empty() || self.until.is_some_and(|until| self.cluster.now >= until)
    }

    /// Processes events before `end`, stopping at a violation.
    fn run_until(&mut self, end: Instant) {
        let end = self.until.map_or(end, |until| until.min(end));
        while !self.is_over()
            && let Some(event) = self.cluster.next_before(end)
        {
            self.dispatch(event);
        }
        if !self.is_over() {
            self.cluster.now = end;
        }
    }

    /// Handles an event, or defers it if its process is paused or busy.
    fn dispatch(&mut self, event: SimEvent<D>) {
        if let Some(node) = backlogs::node_of(&self.cluster, &event)
            && !self.backlogs.try_begin_event(&mut self.cluster, node)
        {
            self.backlogs.defer(&mut self.cluster, node, event);
            return;
        }
        self.handle(event);
    }

    fn handle(&mut self, event: SimEvent<D>) {
        let _blame = Blame::new(backlogs::node_of(&self.cluster, &event), self.cluster.now);
        // Checkers run the engine's code too.
        self.marks.borrow_mut().clear();
        if !event.is_routine() {
            self.busy_at = self.cluster.now;
        }

        match event {
            SimEvent::Network(delivery) => self.on_delivery(delivery),
            SimEvent::Circuit(process, session, event) => self.on_circuit_event(process, session, event),
            SimEvent::Wake(process, at) => self.on_wake(process, at),
            SimEvent::CommitDone(process) => self.on_commit_done(process),
            SimEvent::Load(process, load, query) => {
                if self.cluster.runs(process) {
                    let event = self.cluster.nodes[process.node].disk.load(load, &query);
                    self.on_storage(process, event);
                }
            }
            SimEvent::Verdict(process, verdict) => {
                self.cluster.trace.add(self.cluster.now, process.node, "verdict", &[]);
                self.call_engine(process, |engine, now| engine.handle_verdict(*verdict, now));
            }

            SimEvent::Operation(index) => {
                let asked = clients::on_operation(&mut self.cluster, &mut self.referee, index);
                self.drain_if_asked(asked);
            }
            SimEvent::ForgedRead(node, target) => {
                let asked = injection::on_forged_read(&mut self.cluster, &mut self.hostile, node, &target);
                self.drain_if_asked(asked);
            }
            SimEvent::Arrives(node, carried) => {
                let asked = roaming::on_arrival(&mut self.cluster, node, *carried);
                self.drain_if_asked(asked);
            }

            SimEvent::FaultBegins(index) if self.triggers.arm(index) => {}
            SimEvent::FaultBegins(index) => self.on_fault_begins(index),
            SimEvent::FaultEnds(index) if self.triggers.disarm(index) => {}
            SimEvent::FaultEnds(index) => self.on_fault_ends(index),
            SimEvent::Start(node) => self.start(node),
            SimEvent::Exit(process) => self.on_exit(process),
            SimEvent::Turn(node) => {
                if let Some(event) = self.backlogs.on_turn(&mut self.cluster, node) {
                    self.handle(event);
                }
            }

            SimEvent::Spread(change) => {
                spread::on_spread_due(&self.cluster, &mut self.referee.at(self.cluster.now), &change)
            }
            SimEvent::Overdue(change) => {
                let cx = &mut self.referee.at(self.cluster.now);
                spread::on_overdue(&mut self.cluster, cx, change);
            }
            SimEvent::PeriodicCheck => self.on_periodic_check(),
            SimEvent::MembershipCheck => self.on_membership_check(),
        }
    }

    fn on_membership_check(&mut self) {
        if self.cluster.has_other_faults() {
            self.cluster.timeline.on_other_fault(self.cluster.now);
        }
        let cx = &mut self.referee.at(self.cluster.now);
        self.checkers.propagation.check_propagation(&self.cluster, cx);
        completeness::check_all_clears(&self.cluster, cx, &self.checkers.absences);
        self.cluster
            .schedule(self.cluster.now + self.check_interval(MEMBERSHIP_CHECK_EVERY), SimEvent::MembershipCheck);
    }

    /// The interval of a periodic check, which grows while the cluster is idle.
    fn check_interval(&self, every: Duration) -> Duration {
        let is_idle = self.cluster.now.since(self.busy_at) >= IDLE_SINCE;
        if is_idle { every * IDLE_SLOWDOWN } else { every }
    }

    fn on_periodic_check(&mut self) {
        self.checkers.propagation.forget_complete();
        self.retry_readmissions();
        self.retry_releases();
        retention::record_late_join(&self.cluster, &mut self.referee);
        self.force_leave_absent();

        // The effects of a fault on streams, and those of an eviction, outlast the fault.
        if self.cluster.streams.are_disturbed(STREAM_DELAY_MAX, self.cluster.now)
            || self.evictions.is_readmitting(&self.cluster)
        {
            self.cluster.calm.interrupt(self.cluster.now);
        }

        let cx = &mut self.referee.at(self.cluster.now);
        health::check_engines(&self.cluster, cx);
        self.checkers.pairs.check_pairs(&self.cluster, cx, &self.hostile);
        self.checkers.connectivity.check_connectivity(&self.cluster, cx);
        duplicates::check_duplicates(&self.cluster, cx);

        self.cluster.schedule(self.cluster.now + self.check_interval(CHECK_EVERY), SimEvent::PeriodicCheck);
    }

    /// Deletes each lifted eviction that some server still holds.
    fn retry_readmissions(&mut self) {
        for id in self.evictions.readmissions() {
            let asked = self.evictions.retry_readmission(&mut self.cluster, &mut self.referee, id);
            self.drain_if_asked(asked);
        }
    }

    /// Asks the servers to release the changes that an earlier version quarantined.
    fn retry_releases(&mut self) {
        for (node, document) in self.upgrades.unreleased(&self.cluster) {
            let asked = upgrades::ask_release(&mut self.cluster, node, document);
            self.drain_if_asked(asked);
        }
    }

    /// Force-leaves the members that prevent trimming.
    fn force_leave_absent(&mut self) {
        for process in retention::force_leavers(&self.cluster, &self.referee.facts) {
            for id in retention::choose_absent(&mut self.cluster, &mut self.referee, process.node) {
                self.call_engine(process, |engine, now| _ = engine.force_leave(&id, true, now));
            }
        }
    }
}

/// The facts of a run before its first event.
fn initial_facts<D: Document>(cluster: &Cluster<D>) -> Facts {
    let Cluster { scenario, nodes, .. } = cluster;
    let machines = Machines::new(nodes.iter().map(|node| node.key.node_id()).collect());
    let tap = Tap::new(|bytes| D::header(bytes).ok(), nodes.len());
    let mut facts = Facts::new(scenario, tap, machines);
    facts.counters_add_up = scenario.document == DocumentKind::Automerge;
    facts.tap.trims = facts.trimmed.is_some();

    let targets: BTreeSet<_> = scenario.operations.iter().map(|operation| &operation.target).collect();
    for target in targets {
        facts.expect_document(D::genesis_hash(&target.id()));
    }
    facts
}
