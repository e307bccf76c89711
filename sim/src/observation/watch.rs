//! Hooks for logs, recordings and measurements. They never affect the run.

mod kind;

use std::cell::RefCell;
use std::fmt;
use std::rc::Rc;

use bytes::Bytes;
use knot_engine::documents::Scope;
use knot_engine::membership::Status;
use knot_engine::{Instant, ScopeStatus};

pub use self::kind::{DATAGRAM_OVERHEAD_BYTES, Kind};
use crate::models::ledger::Outcome;
use crate::observation::state::NodeState;
use crate::scenario::Operation;

/// Receives log lines.
pub type Sink = Box<dyn FnMut(&str)>;

/// How to follow a run. The default observes nothing and runs to the end.
#[derive(Default)]
pub struct Watch {
    /// Receives a line for each notable event.
    pub log: Option<Sink>,
    /// Also logs every hashed event.
    pub every_event: bool,
    /// Receives typed events.
    pub observer: Option<Box<dyn Observer>>,
    /// Stops the run at this time.
    pub until: Option<Instant>,
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").field("until", &self.until).finish_non_exhaustive()
    }
}

/// Receives a run's events in order.
pub trait Observer {
    /// Called once for each event, with the virtual time.
    fn observe(&mut self, now: Instant, what: Observed);
}

/// Lets the caller keep a handle to the observer.
impl<T: Observer> Observer for Rc<RefCell<T>> {
    fn observe(&mut self, now: Instant, what: Observed) {
        self.borrow_mut().observe(now, what);
    }
}

/// An event. Servers and faults are scenario indices; writes are operation ids.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Observed {
    /// A server's process starts.
    Starts {
        /// The server that starts.
        node: usize,
    },
    /// A server's process ends.
    Ends {
        /// The server that ends.
        node: usize,
        /// Whether it could say goodbye, and whether unsynced data survives.
        how: End,
    },
    /// A process is paused or resumed.
    Pauses {
        /// The index of the server.
        node: usize,
        /// True for the pause, false for the resumption.
        on: bool,
    },
    /// An occurrence of this fault begins.
    FaultBegins(usize),
    /// An occurrence of this fault ends.
    FaultEnds(usize),
    /// A client's operation reaches its server.
    Asked(Operation),
    /// A write is answered, or its server has died.
    Answered {
        /// The operation's id.
        write: u32,
        /// What the client learns.
        answer: Answer,
    },
    /// A write is durable on a server.
    Holds {
        /// The index of the server that stored the write.
        node: usize,
        /// The operation's id.
        write: u32,
    },
    /// A datagram is sent.
    Datagram {
        /// The sender.
        from: usize,
        /// The addressee.
        to: usize,
        /// The whole datagram, with its header and tag.
        bytes: Bytes,
        /// The arrival of each copy; empty if lost.
        arrives: Vec<Instant>,
        /// Whether a partition blocks this link.
        blocked: bool,
    },
    /// A frame is sent.
    Frame {
        /// The stream and its receiving side.
        end: (u64, usize),
        /// The sender.
        from: usize,
        /// The receiver.
        to: usize,
        /// The frame as it is put on the stream.
        bytes: Bytes,
    },
    /// The oldest frame in flight to `end` arrives.
    FrameArrives {
        /// The stream and its receiving side.
        end: (u64, usize),
    },
    /// Frames in flight to `end` are lost.
    StreamEnds {
        /// The stream and its receiving side.
        end: (u64, usize),
    },
    /// A member's status changes in one view.
    Member {
        /// The index of the observing server.
        observer: usize,
        /// The member that it judges.
        subject: usize,
        /// The new status.
        status: Status,
    },
    /// Sent at startup and on every change.
    Scopes {
        /// The server that holds the scopes.
        node: usize,
        /// Their counts and roots.
        scopes: Vec<ScopeStatus>,
    },
    /// A server starts a repair.
    Repairs {
        /// The server that fetches.
        node: usize,
        /// The scope that differs.
        scope: Scope,
    },
    /// The final state.
    State(Vec<NodeState>),
}

/// How a process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// After a graceful leave.
    Clean,
    /// Killed, or stopped by a storage failure; the host stays up.
    Killed,
    /// The machine lost power.
    Power,
}

/// The outcome of a write, as its client sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The server reported success.
    Acknowledged {
        /// False for a no-op.
        changed: bool,
    },
    /// The server refused the write, for this reason.
    Refused(String),
    /// The server crashed or its storage failed.
    Unknown,
}

impl From<&Outcome> for Answer {
    fn from(outcome: &Outcome) -> Self {
        match outcome {
            Outcome::Acknowledged { changed, .. } => Self::Acknowledged { changed: *changed },
            Outcome::Refused(why) => Self::Refused(why.clone()),
            Outcome::Unknown | Outcome::Pending => Self::Unknown,
        }
    }
}
