//! Feeds timers, disks and the network into the engines.
//!
//! Each input is added to the *trace*, the hash by which runs are compared. Commits also go to the *tap*, the checkers'
//! record of each disk. A *wake* is the scheduled event for an engine's next timer.

use knot_engine::documents::Document;
use knot_engine::knobs;
use knot_engine::{Engine, Instant, SessionEvent, SessionId, Step, StorageEvent, Table};

use super::queue::SimEvent;
use super::{World, observe, retention};
use crate::checker;
use crate::checker::Invariant;
use crate::models::disk::Commit;
use crate::models::network::{Delivery, Plan, Process, Streams};
use crate::models::wire;
use crate::observation::watch::Observed;
use crate::results::panics::Blame;

/// Consecutive wakes at one instant before an engine counts as stuck.
const IDLE_WAKES_MAX: u32 = 1_000;

impl<D: Document> World<D> {
    /// Passes on an event of a relayed stream, unless it needs a session that has closed meanwhile.
    pub(super) fn on_circuit_event(&mut self, process: Process, session: SessionId, event: SessionEvent) {
        let needs_open_session =
            matches!(event, SessionEvent::Opened(_) | SessionEvent::Frame(_) | SessionEvent::Writable { .. });
        if !needs_open_session || self.circuits.has(process, session) {
            self.on_session(process, session, event);
        }
    }

    /// Calls the engine, if the process still runs, and drains its outputs.
    pub(super) fn call_engine(&mut self, process: Process, call: impl FnOnce(&mut Engine<D>, Instant)) {
        let _blame = Blame::new(Some(process.node), self.cluster.now);
        let local = self.cluster.nodes[process.node].clock.read(self.cluster.now);
        if let Some(running) = &mut self.cluster.nodes[process.node].running
            && running.start == process.start
        {
            call(&mut running.engine, local);
            self.drain(process);
        }
    }

    /// Fires an engine's timers. `at` identifies the wake, which an earlier one may have superseded.
    pub(super) fn on_wake(&mut self, process: Process, at: Instant) {
        let now = self.cluster.now;
        let local = self.cluster.nodes[process.node].clock.read(now);
        let Some(running) = &mut self.cluster.nodes[process.node].running else {
            return;
        };
        if running.start != process.start || running.wake_at != Some(at) {
            return;
        }
        running.wake_at = None;

        let due = |engine: &Engine<D>| engine.poll_deadline().filter(|(at, _)| *at <= local);
        if due(&running.engine).is_some() {
            self.cluster.trace.add(now, process.node, "wake", &[]);
            running.engine.handle_timeout(local);
        }

        let still_due = due(&running.engine);
        running.idle_wakes = if still_due.is_some() { running.idle_wakes + 1 } else { 0 };
        if let Some((_, kind)) = still_due
            && running.idle_wakes > IDLE_WAKES_MAX
        {
            let cx = &mut self.referee.at(now);
            cx.report(Invariant::Progress, process.node, || format!("timer {kind:?} never stops firing"));
            return;
        }
        self.drain(process);
    }

    /// Completes a disk's commit, and tells the engine the result of each batch.
    pub(super) fn on_commit_done(&mut self, process: Process) {
        if !self.cluster.runs(process) {
            return;
        }
        let (commit, next) = self.cluster.nodes[process.node].disk.finish_commit();
        self.record_commit(process.node, &commit);

        // A crash here leaves data durable that the engine has not acknowledged.
        if self.crashes_at_storage(process.node) {
            return;
        }

        if let Some(wait) = next {
            self.cluster.schedule(self.cluster.now + wait, SimEvent::CommitDone(process));
        }
        for event in commit.events {
            self.on_storage(process, event);
        }
    }

    /// Tells the tap, the checkers and the observer what a commit has stored.
    fn record_commit(&mut self, node: usize, commit: &Commit) {
        let now = self.cluster.now;
        let image = self.cluster.nodes[node].disk.durable();
        if commit.tail_written {
            let held = self.referee.facts.tap.on_tail_written(node, image);
            self.clients.accounting.hold(&mut self.referee.at(now), node, &held);
        }

        let held = self.referee.facts.tap.on_durable(node, &commit.durable);
        let cx = &mut self.referee.at(now);
        self.clients.accounting.hold(cx, node, &held);
        checker::values::check_values::<D>(cx, node, image, &commit.durable, &self.hostile);
        self.referee.facts.tap.on_refused(node, &commit.refused);

        observe::observe_durable(&mut self.cluster, &mut self.referee, node, &commit.durable);
        if commit.durable.iter().flat_map(|batch| &batch.writes).any(|write| write.table == Table::Changes) {
            self.checkers.pairs.on_stored(node, now);
        }
    }

    /// Passes a disk's answer to the engine, and checks that it knows whether the disk is full.
    pub(super) fn on_storage(&mut self, process: Process, event: StorageEvent) {
        self.cluster.trace.add(self.cluster.now, process.node, storage_name(&event), &[]);
        self.cluster.trace.log(self.cluster.now, process.node, || match &event {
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
        retention::record_expired(&mut self.cluster, &mut self.referee, process.node);

        if let Some(running) = &mut self.cluster.nodes[process.node].running
            && running.start == process.start
            && let Some(is_full) = is_full
        {
            if !is_full {
                running.tally.batches += 1;
            }
            let cx = &mut self.referee.at(self.cluster.now);
            checker::counters::check_disk(cx, process.node, running.engine.is_disk_full(), is_full);
        }
    }

    /// Advances the network by one event, and tells the engine that it concerns.
    pub(super) fn on_delivery(&mut self, delivery: Delivery) {
        let now = self.cluster.now;
        let mut plan = self.cluster.plan();
        match delivery {
            Delivery::Datagram { to, bytes } => {
                if let Some(process) = self.cluster.process_of(to) {
                    self.cluster.trace.add(now, to, "datagram", &bytes);
                    self.call_engine(process, |engine, now| engine.handle_datagram(bytes, now));
                }
            }

            Delivery::Session { to, session, event } => self.on_session(to, session, event),
            Delivery::Connect(attempt) => {
                if let Some(acceptor) = Streams::on_connect(&mut self.cluster.links, &attempt, now, &mut plan) {
                    self.open_stream(attempt.from, attempt.session, acceptor, &mut plan);
                }
            }
            Delivery::Opened { stream, side } => {
                if let Some(peer) = self.introductions.remove(&(stream, side))
                    && let Some((process, session)) = self.cluster.streams.on_opened(stream, side)
                {
                    self.checkers.pairs.on_opening(&self.cluster, &self.referee.facts, process, session, peer.node());
                    self.on_session(process, session, SessionEvent::Opened(peer));
                }
            }

            Delivery::Arrive { stream, side, frame } => {
                let end = (stream, side);
                let arrived = self.cluster.streams.on_arrive(&mut self.cluster.links, end, frame, now, &mut plan);
                if let Some((process, session, frame)) = arrived {
                    self.cluster.trace.observe(now, || Observed::FrameArrives { end });
                    self.on_session(process, session, SessionEvent::Frame(frame));
                }
            }
            Delivery::Departed { stream, side, bytes } => {
                if let Some((process, session, queued)) = self.cluster.streams.on_departed(stream, side, bytes) {
                    self.on_session(process, session, SessionEvent::Writable { queued });
                }
            }

            Delivery::Break { stream, side, why } => {
                if let Some((process, session)) = self.cluster.streams.on_break(stream, side) {
                    self.cluster.trace.observe(now, || Observed::StreamEnds { end: (stream, side) });
                    self.on_session(process, session, SessionEvent::Closed(why));
                }
            }
            Delivery::Retry { stream, since } => {
                self.cluster.streams.on_retry(&mut self.cluster.links, (stream, since), now, &mut plan);
            }
            Delivery::GiveUp { stream, since } => {
                self.cluster.streams.on_give_up(stream, since, now, &mut plan);
            }
        }
        self.cluster.schedule_plan(plan);
    }

    /// Opens a stream without a handshake: each end is told its peer's identity when it opens.
    fn open_stream(&mut self, from: Process, session: SessionId, acceptor: Process, plan: &mut Plan) {
        let Some(opener) = &self.cluster.nodes[from.node].running else {
            return;
        };
        let opener_identity = opener.engine.identity();
        let Some(running) = &mut self.cluster.nodes[acceptor.node].running else {
            return;
        };
        let accepted = running.accept();
        let acceptor_identity = running.engine.identity();

        let number = self.cluster.streams.open(
            &mut self.cluster.links,
            (from, session),
            (acceptor, accepted),
            self.cluster.now,
            plan,
        );
        self.introductions.insert((number, 0), acceptor_identity);
        self.introductions.insert((number, 1), opener_identity);
    }

    /// Whether the frame is a page of a repair, and the scenario has made such pages small. A repair then needs so many
    /// round trips that it may store nothing for long, so each page counts as progress.
    fn is_small_step_of_repair(&self, frame: &[u8]) -> bool {
        match wire::frame(frame) {
            wire::WINDOW => self.cluster.scenario.bounds.has_small_windows(),
            wire::HINT => knobs::get("hint_updates", u32::MAX) < u32::MAX,
            _ => false,
        }
    }

    fn on_session(&mut self, to: Process, session: SessionId, event: SessionEvent) {
        if !self.cluster.runs(to) {
            return;
        }
        self.trace_session_event(to, session, &event);

        if let SessionEvent::Frame(frame) = &event
            && self.is_small_step_of_repair(frame)
        {
            self.checkers.pairs.on_progress(to.node, self.cluster.now);
        }

        // The checker needs to know if the engine closes this stream in response to its opening.
        let opening = if matches!(event, SessionEvent::Opened(_)) { Some((to, session)) } else { None };
        self.checkers.pairs.set_opening(opening);
        self.call_engine(to, |engine, now| engine.handle_session(session, event, now));
        self.checkers.pairs.set_opening(None);
    }

    fn trace_session_event(&mut self, to: Process, session: SessionId, event: &SessionEvent) {
        let (name, content): (&str, &[u8]) = match event {
            SessionEvent::Opened(_) => ("opened", &[]),
            SessionEvent::Frame(frame) => ("frame", frame),
            SessionEvent::Writable { .. } => ("writable", &[]),
            SessionEvent::Closed(_) => ("closed", &[]),
            SessionEvent::Circuit(Step::Bytes(bytes)) => ("circuit bytes", bytes),
            SessionEvent::Circuit(_) => ("circuit", &[]),
        };
        self.cluster.trace.add(self.cluster.now, to.node, name, content);

        self.cluster.trace.log(self.cluster.now, to.node, || match event {
            SessionEvent::Frame(frame) => format!("{session:?} {} of {} bytes", wire::frame(frame), frame.len()),
            SessionEvent::Opened(peer) => format!("{session:?} opened to {}", peer.node()),
            SessionEvent::Circuit(Step::Bytes(bytes)) => format!("{session:?} circuit takes {} bytes", bytes.len()),
            SessionEvent::Writable { .. } | SessionEvent::Closed(_) | SessionEvent::Circuit(_) => {
                format!("{session:?} {event:?}")
            }
        });
    }
}

/// The name of a storage event in the trace.
fn storage_name(event: &StorageEvent) -> &'static str {
    match event {
        StorageEvent::Persisted(_) => "persisted",
        StorageEvent::Full(_) => "full",
        StorageEvent::Failed(_) => "failed",
        StorageEvent::Loaded { .. } => "loaded",
        StorageEvent::LoadFailed(_) => "load failed",
    }
}
