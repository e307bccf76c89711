//! Records a run for its page.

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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    UnderWay,
    Arrived(Instant),
    Lost,
    Blocked,
    ReceiverDown(Instant),
    StreamEnded(Instant),
}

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
pub(crate) struct Life {
    pub(crate) starts: Instant,
    pub(crate) ends: Option<(Instant, End)>,
}

#[derive(Clone, Debug)]
pub(crate) struct Asked {
    pub(crate) at: Instant,
    pub(crate) operation: Operation,
    pub(crate) answer: Option<(Instant, Answer)>,
}

/// One occurrence of a fault.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Disturbed {
    pub(crate) fault: usize,
    pub(crate) begins: Instant,
    pub(crate) ends: Option<Instant>,
}

/// The events of a run.
#[derive(Clone, Default)]
pub struct Recording {
    pub(crate) messages: Messages,
    pub(crate) lives: BTreeMap<usize, Vec<Life>>,
    pub(crate) pauses: BTreeMap<usize, Vec<(Instant, Option<Instant>)>>,
    pub(crate) faults: Vec<Disturbed>,
    pub(crate) operations: Vec<Asked>,
    /// Application commands by operation id.
    pub(crate) commands: BTreeMap<u32, String>,
    /// By server and scope.
    pub(crate) scopes: BTreeMap<(usize, Scope), Vec<(Instant, ScopeStatus)>>,
    pub(crate) beliefs: Vec<(Instant, usize, usize, Status)>,
    pub(crate) repairs: Vec<(Instant, usize, Scope)>,
    pub(crate) spread: Spread,
    pub(crate) state: Vec<NodeState>,
    pub(crate) lines: VecDeque<String>,
    last: Instant,
    asked: BTreeMap<u32, usize>,
    /// Frames in flight, by stream and end.
    under_way: BTreeMap<(u64, usize), VecDeque<usize>>,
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
            Observed::Starts { node } => self.lives.entry(node).or_default().push(Life { starts: now, ends: None }),
            Observed::Ends { node, how } => self.on_end(now, node, how),
            Observed::Pauses { node, on } => self.on_pause(now, node, on),
            Observed::FaultBegins(fault) => self.faults.push(Disturbed { fault, begins: now, ends: None }),
            Observed::FaultEnds(fault) => {
                let open = self.faults.iter_mut().find(|open| open.fault == fault && open.ends.is_none());
                if let Some(open) = open {
                    open.ends = Some(now);
                }
            }
            Observed::Asked(operation) => {
                self.asked.insert(operation.id, self.operations.len());
                self.operations.push(Asked { at: now, operation, answer: None });
            }
            Observed::Answered { write, answer } => {
                let asked = self.asked.get(&write).and_then(|at| self.operations.get_mut(*at));
                if let Some(asked) = asked {
                    asked.answer = Some((now, answer));
                }
            }
            Observed::Datagram { from, to, bytes, arrives, blocked } => {
                let fate = if blocked { Fate::Blocked } else { Fate::Lost };
                let (kind, bytes) = (Kind::of_datagram(&bytes), bytes.len());
                self.send(Message { sent: now, from, to, kind, bytes, fate }, &arrives);
            }
            Observed::Frame { end, from, to, bytes } => {
                let (kind, bytes) = (Kind::of_frame(&bytes), bytes.len());
                self.send_on(end, Message { sent: now, from, to, kind, bytes, fate: Fate::UnderWay });
            }
            Observed::FrameArrives { end } => {
                let first = self.under_way.get_mut(&end).and_then(VecDeque::pop_front);
                if let Some(message) = first.and_then(|at| self.messages.get_mut(at)) {
                    message.fate = Fate::Arrived(now);
                }
            }
            Observed::StreamEnds { end } => self.on_stream_end(now, end),
            Observed::Member { observer, subject, status } => self.beliefs.push((now, observer, subject, status)),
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
    pub(crate) fn break_off(&mut self) -> Instant {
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

    pub(crate) fn send_on(&mut self, end: (u64, usize), message: Message) {
        let number = self.messages.push(message);
        self.under_way.entry(end).or_default().push_back(number);
    }

    pub(crate) fn add_line(&mut self, line: &str) {
        if self.lines.len() == LINES_MAX {
            self.lines.pop_front();
        }
        self.lines.push_back(line.to_owned());
    }

    fn on_end(&mut self, now: Instant, node: usize, how: End) {
        if let Some(life) = self.lives.get_mut(&node).and_then(|lives| lives.last_mut()) {
            life.ends = Some((now, how));
        }
        let messages = &self.messages;
        let is_theirs = |end: &&(u64, usize)| {
            let first = self.under_way.get(*end).and_then(VecDeque::front).and_then(|at| messages.get(*at));
            first.is_some_and(|message| message.to == node)
        };
        let ends: Vec<(u64, usize)> = self.under_way.keys().filter(is_theirs).copied().collect();
        for end in ends {
            self.give_up(now, end);
            self.under_way.remove(&end);
        }
    }

    /// Marks frames in both directions as lost. Outgoing frames may still arrive.
    fn on_stream_end(&mut self, now: Instant, (stream, side): (u64, usize)) {
        self.give_up(now, (stream, side));
        self.under_way.remove(&(stream, side));
        self.give_up(now, (stream, 1 - side));
    }

    fn give_up(&mut self, now: Instant, end: (u64, usize)) {
        for at in self.under_way.get(&end).into_iter().flatten() {
            if let Some(message) = self.messages.get_mut(*at)
                && message.fate == Fate::UnderWay
            {
                message.fate = Fate::StreamEnded(now);
            }
        }
    }

    fn on_pause(&mut self, now: Instant, node: usize, on: bool) {
        let pauses = self.pauses.entry(node).or_default();
        let is_open = pauses.last().is_some_and(|(_, ends)| ends.is_none());
        match (on, is_open) {
            (true, false) => pauses.push((now, None)),
            (false, true) => {
                if let Some((_, ends)) = pauses.last_mut() {
                    *ends = Some(now);
                }
            }
            (true, true) | (false, false) => {}
        }
    }

    fn on_scope(&mut self, now: Instant, node: usize, status: ScopeStatus) {
        let since = self.lives.get(&node).and_then(|lives| lives.last()).map(|life| life.starts);
        let roots = self.scopes.entry((node, status.scope.clone())).or_default();
        if roots.last().is_none_or(|(at, known)| *known != status || Some(*at) < since) {
            roots.push((now, status));
        }
    }

    fn finish(&mut self, now: Instant, state: Vec<NodeState>) {
        self.state = state;
        let lives = &self.lives;
        for message in self.messages.iter_mut() {
            if let Fate::Arrived(at) = message.fate {
                message.fate = match at {
                    at if at > now => Fate::UnderWay,
                    at if !runs(lives, message.to, at) => Fate::ReceiverDown(at),
                    at => Fate::Arrived(at),
                };
            }
        }
    }
}

fn runs(lives: &BTreeMap<usize, Vec<Life>>, node: usize, at: Instant) -> bool {
    let lives = lives.get(&node).map(Vec::as_slice).unwrap_or_default();
    let life = lives.partition_point(|life| life.starts <= at).checked_sub(1).and_then(|last| lives.get(last));
    life.is_some_and(|life| life.ends.is_none_or(|(ends, _)| at <= ends))
}
