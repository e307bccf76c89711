//! Records a run for its page.
//!
//! A [`Recording`] observes a run, and pairs up the events that belong together: a message with its arrival, an
//! operation with its answer, and the start of a process, pause or fault with its end. A stream's *end* is its number
//! and a side, 0 or 1.

mod messages;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use knot_engine::documents::Scope;
use knot_engine::membership::Status;
use knot_engine::{Instant, ScopeStatus};

use self::messages::Messages;
use crate::observation::spread::Spread;
use crate::observation::state::NodeState;
use crate::observation::watch::{Answer, End, Kind, Observed, Observer};
use crate::scenario::Operation;
pub use crate::search::recorder::record;

/// Only the last log lines are kept.
const LINES_MAX: usize = 400;

/// What became of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    /// It is still in flight.
    InFlight,
    Arrived(Instant),
    Lost,
    /// A partition dropped it.
    Blocked,
    /// It arrived while the server had no process.
    ReceiverDown(Instant),
    /// Its stream closed before it arrived.
    StreamEnded(Instant),
}

/// A datagram or a frame.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Message {
    pub(crate) sent: Instant,
    pub(crate) from: usize,
    pub(crate) to: usize,
    pub(crate) kind: Kind,
    pub(crate) bytes: usize,
    pub(crate) fate: Fate,
}

/// One run of a server's process.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProcessSpan {
    pub(crate) starts: Instant,
    pub(crate) ends: Option<(Instant, End)>,
}

/// A client's operation that reached its server.
#[derive(Clone, Debug)]
pub(crate) struct Asked {
    pub(crate) at: Instant,
    pub(crate) operation: Operation,
    pub(crate) answer: Option<(Instant, Answer)>,
}

/// One occurrence of a fault.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FaultSpan {
    pub(crate) fault: usize,
    pub(crate) begins: Instant,
    pub(crate) ends: Option<Instant>,
}

/// The events of a run.
#[derive(Clone, Default)]
pub struct Recording {
    pub(crate) messages: Messages,
    /// The processes of each server, oldest first.
    pub(crate) lives: BTreeMap<usize, Vec<ProcessSpan>>,
    /// The start and end of each pause, by server.
    pub(crate) pauses: BTreeMap<usize, Vec<(Instant, Option<Instant>)>>,
    pub(crate) faults: Vec<FaultSpan>,
    pub(crate) operations: Vec<Asked>,
    /// Application commands by operation id.
    pub(crate) commands: BTreeMap<u32, String>,
    /// The id of the operation that the first violation is about.
    pub(crate) suspect: Option<u32>,
    /// Each change of a scope's status, by server and scope.
    pub(crate) scopes: BTreeMap<(usize, Scope), Vec<(Instant, ScopeStatus)>>,
    /// Each change in a membership view: time, observer, subject and new status.
    pub(crate) member_changes: Vec<(Instant, usize, usize, Status)>,
    /// Each start of a repair: time, server and scope.
    pub(crate) repairs: Vec<(Instant, usize, Scope)>,
    pub(crate) spread: Spread,
    pub(crate) state: Vec<NodeState>,
    pub(crate) lines: VecDeque<String>,
    /// The time of the latest event.
    last: Instant,
    /// Positions in `operations`, by operation id.
    asked: BTreeMap<u32, usize>,
    /// The numbers of the frames in flight, by receiving end.
    in_flight: BTreeMap<(u64, usize), VecDeque<usize>>,
}

impl fmt::Debug for Recording {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Recording").field("messages", &self.messages.sent()).finish_non_exhaustive()
    }
}

impl Observer for Recording {
    fn observe(&mut self, now: Instant, what: Observed) {
        self.last = now;
        self.spread.observe(now, &what);

        match what {
            Observed::Starts { node } => {
                self.lives.entry(node).or_default().push(ProcessSpan { starts: now, ends: None })
            }
            Observed::Ends { node, how } => self.on_end(now, node, how),
            Observed::Pauses { node, on } => self.on_pause(now, node, on),
            Observed::FaultBegins(fault) => self.faults.push(FaultSpan { fault, begins: now, ends: None }),
            Observed::FaultEnds(fault) => self.on_fault_end(now, fault),

            Observed::Asked(operation) => {
                self.asked.insert(operation.id, self.operations.len());
                self.operations.push(Asked { at: now, operation, answer: None });
            }
            Observed::Answered { write, answer } => self.on_answer(now, write, answer),

            Observed::Datagram { from, to, bytes, arrives, blocked } => {
                // This fate applies only if no copy arrives.
                let fate = if blocked { Fate::Blocked } else { Fate::Lost };
                let kind = Kind::of_datagram(&bytes);
                self.send(Message { sent: now, from, to, kind, bytes: bytes.len(), fate }, &arrives);
            }
            Observed::Frame { end, from, to, bytes } => {
                let kind = Kind::of_frame(&bytes);
                self.send_on(end, Message { sent: now, from, to, kind, bytes: bytes.len(), fate: Fate::InFlight });
            }
            Observed::FrameArrives { end } => self.on_frame_arrival(now, end),
            Observed::StreamEnds { end } => self.on_stream_end(now, end),

            Observed::Member { observer, subject, status } => {
                self.member_changes.push((now, observer, subject, status))
            }
            Observed::Scopes { node, scopes } => {
                for scope in scopes {
                    self.on_scope(now, node, scope);
                }
            }
            Observed::Repairs { node, scope } => self.repairs.push((now, node, scope)),
            Observed::State(state) => self.finish(now, state),
            Observed::Holds { .. } => {}
        }
    }
}

impl Recording {
    /// Ends a run that has panicked. Returns the time of its last event.
    pub(crate) fn abort(&mut self) -> Instant {
        self.finish(self.last, Vec::new());
        self.last
    }

    /// The final state of each server.
    #[must_use]
    pub fn state(&self) -> &[NodeState] {
        &self.state
    }

    /// Records one message per arrival, or the message itself if it was lost.
    pub(crate) fn send(&mut self, message: Message, arrives: &[Instant]) {
        if arrives.is_empty() {
            self.messages.push(message);
        }
        for at in arrives {
            self.messages.push(Message { fate: Fate::Arrived(*at), ..message });
        }
    }

    /// Records a frame that is in flight to `end`.
    pub(crate) fn send_on(&mut self, end: (u64, usize), message: Message) {
        let number = self.messages.push(message);
        self.in_flight.entry(end).or_default().push_back(number);
    }

    pub(crate) fn add_line(&mut self, line: &str) {
        if self.lines.len() == LINES_MAX {
            self.lines.pop_front();
        }
        self.lines.push_back(line.to_owned());
    }

    fn on_fault_end(&mut self, now: Instant, fault: usize) {
        let active = self.faults.iter_mut().find(|span| span.fault == fault && span.ends.is_none());
        if let Some(active) = active {
            active.ends = Some(now);
        }
    }

    fn on_answer(&mut self, now: Instant, write: u32, answer: Answer) {
        let asked = self.asked.get(&write).and_then(|at| self.operations.get_mut(*at));
        if let Some(asked) = asked {
            asked.answer = Some((now, answer));
        }
    }

    fn on_frame_arrival(&mut self, now: Instant, end: (u64, usize)) {
        let oldest = self.in_flight.get_mut(&end).and_then(VecDeque::pop_front);
        if let Some(message) = oldest.and_then(|number| self.messages.get_mut(number)) {
            message.fate = Fate::Arrived(now);
        }
    }

    /// Records the end of a process, and the loss of the frames in flight to it.
    fn on_end(&mut self, now: Instant, node: usize, how: End) {
        if let Some(life) = self.lives.get_mut(&node).and_then(|lives| lives.last_mut()) {
            life.ends = Some((now, how));
        }

        let ends: Vec<_> = self.in_flight.keys().copied().filter(|end| self.receiver_at(*end) == Some(node)).collect();
        for end in ends {
            self.lose_frames_to(now, end);
            self.in_flight.remove(&end);
        }
    }

    /// The server at a stream's end, as the oldest frame in flight names it.
    fn receiver_at(&self, end: (u64, usize)) -> Option<usize> {
        let oldest = *self.in_flight.get(&end)?.front()?;
        Some(self.messages.get(oldest)?.to)
    }

    /// Marks frames in both directions as lost. Outgoing frames may still arrive.
    fn on_stream_end(&mut self, now: Instant, (stream, side): (u64, usize)) {
        self.lose_frames_to(now, (stream, side));
        self.in_flight.remove(&(stream, side));
        self.lose_frames_to(now, (stream, 1 - side));
    }

    /// Marks the frames in flight to `end` as lost with their stream.
    fn lose_frames_to(&mut self, now: Instant, end: (u64, usize)) {
        for at in self.in_flight.get(&end).into_iter().flatten() {
            if let Some(message) = self.messages.get_mut(*at)
                && message.fate == Fate::InFlight
            {
                message.fate = Fate::StreamEnded(now);
            }
        }
    }

    fn on_pause(&mut self, now: Instant, node: usize, on: bool) {
        let pauses = self.pauses.entry(node).or_default();
        let is_paused = pauses.last().is_some_and(|(_, ends)| ends.is_none());
        if on == is_paused {
            return;
        }

        if on {
            pauses.push((now, None));
        } else if let Some((_, ends)) = pauses.last_mut() {
            *ends = Some(now);
        }
    }

    /// Records a scope's status if it has changed, or is the first since a restart.
    fn on_scope(&mut self, now: Instant, node: usize, status: ScopeStatus) {
        let started_at = self.lives.get(&node).and_then(|lives| lives.last()).map(|life| life.starts);
        let roots = self.scopes.entry((node, status.scope.clone())).or_default();
        if roots.last().is_none_or(|(at, known)| *known != status || Some(*at) < started_at) {
            roots.push((now, status));
        }
    }

    /// Ends the recording. A datagram's arrival is predicted when it is sent, so this corrects those that never
    /// happened.
    fn finish(&mut self, now: Instant, state: Vec<NodeState>) {
        self.state = state;
        for message in self.messages.iter_mut() {
            let Fate::Arrived(at) = message.fate else { continue };
            if at > now {
                message.fate = Fate::InFlight;
            } else if !was_running(&self.lives, message.to, at) {
                message.fate = Fate::ReceiverDown(at);
            }
        }
    }
}

/// Whether a server had a process at a given time.
fn was_running(lives: &BTreeMap<usize, Vec<ProcessSpan>>, node: usize, at: Instant) -> bool {
    let Some(lives) = lives.get(&node) else { return false };
    let started = lives.partition_point(|life| life.starts <= at);
    let Some(latest) = lives[..started].last() else { return false };
    latest.ends.is_none_or(|(ends, _)| at <= ends)
}
