//! Finds out why two servers cannot connect, and what to change.
//!
//! 1. A [`Prober`] talks to a [`Responder`] over a [`Network`] and records an [`Observation`].
//! 2. [`diagnose`], a pure function, turns the observations of a [`Pair`] into a verdict and its findings.
//!    A finding names one cause only with proof. Otherwise it lists the faults that fit, likeliest first.
//! 3. A [`Report`] groups the causes of many pairs.

#![deny(missing_docs)]

mod candidates;
mod cause;
mod certificate;
mod clues;
mod diagnosis;
#[doc(hidden)]
pub mod dial;
#[doc(hidden)]
pub mod dns;
mod identity;
mod inspect;
mod neighbours;
mod network;
mod observation;
mod os;
mod pair;
#[doc(hidden)]
pub mod printable;
mod probe;
mod progress;
#[doc(hidden)]
pub mod proxy;
mod proxy_header;
mod report;
mod responder;
pub mod standalone;
mod target;
mod trust;
mod websocket;
mod wire;

/// What only knot's own crates need.
#[doc(hidden)]
pub mod internal {
    pub use crate::candidates::{Candidate, with_first_candidate};
    pub use crate::clues::{Background, Context, Probed, Surroundings};
    pub use crate::diagnosis::diagnose_in;
    pub use crate::neighbours::NeighbourWatch;
    pub use crate::network::ConnectFailure;
    pub use crate::probe::SUSTAINED_BYTES;
    pub use crate::proxy_header::is_proxy_header;
    pub use crate::report::{DetailedReport, PeerRoute, peer_routes};
}

pub use futures_util::future::BoxFuture;

pub use self::cause::{Cause, Finding};
pub use self::certificate::Certificate;
pub use self::diagnosis::{Diagnosis, Path, Verdict, diagnose};
pub use self::identity::{Identity, Resources, Usage};
pub use self::network::{Datagrams, Network, OsNetwork, Pipe, Segments};
pub use self::observation::{
    Attempt, ConnectError, Cut, Greeting, Observation, Route, Transfer, Udp, WebFailure, Welcome,
};
pub use self::pair::{Limits, Pair, Party};
pub use self::probe::{HOLD_MAX, PROBE_TIMEOUT, Prober};
#[doc(hidden)]
pub use self::progress::with_progress;
pub use self::report::{Problem, Report};
pub use self::responder::{Responder, Service};
pub use self::target::{CLUSTER_PORT, Target, TargetError, Web};
#[doc(hidden)]
pub use self::trust::system_authorities;
pub use self::wire::{Channel, DATAGRAM_BYTES_MAX, Key, MARK, REQUEST_BYTES_MAX};
