//! The invariants and their checkers, one file each.
//!
//! A checker is a function, or a type that owns its state. It reads the facts of the run from its context, and reports
//! violations there.
//!
//! Some checkers enforce performance budgets: traffic (`amplification`, `idle`, `needless_repair`), latency (`spread`,
//! `propagation`, `connected`, `refutation`, `fenced`, `allowance`) and memory (`queues`).
//!
//! Throughout this module, `node` is a server's index in the scenario and `id` is the id of a write. A *target* is the
//! document of an operation. The *ledger* lists the clients' writes, and the *tap* lists the changes on each disk.

#![cfg_attr(
    not(any(feature = "l2", feature = "l3")),
    expect(dead_code, reason = "some checks concern only whole servers")
)]

pub(crate) mod account;
pub(crate) mod acknowledged;
pub(crate) mod allowance;
pub(crate) mod amplification;
mod awaited;
pub(crate) mod causal;
pub(crate) mod clocks;
pub(crate) mod clusters;
pub(crate) mod complete;
pub(crate) mod connected;
pub(crate) mod connectivity;
pub(crate) mod content;
pub(crate) mod convergence;
pub(crate) mod counters;
pub(crate) mod deleted;
pub(crate) mod durability;
pub(crate) mod edited;
pub(crate) mod entitlement;
pub(crate) mod eviction;
mod facts;
pub(crate) mod feed;
pub(crate) mod fenced;
pub(crate) mod forged;
pub(crate) mod histories;
pub(crate) mod honest;
pub(crate) mod identity;
pub(crate) mod idle;
mod invariant;
pub(crate) mod lasting;
pub(crate) mod laws;
mod machines;
pub(crate) mod membership;
pub(crate) mod needless_repair;
pub(crate) mod phantom;
pub(crate) mod promised;
pub(crate) mod propagation;
pub(crate) mod push_acks;
pub(crate) mod queues;
pub(crate) mod reads;
mod referee;
pub(crate) mod refutation;
pub(crate) mod replay;
mod retention;
pub(crate) mod saved_members;
pub(crate) mod spread;
pub(crate) mod trimmed;
pub(crate) mod values;
pub(crate) mod views;

pub use self::account::Account;
pub use self::amplification::{ENVELOPE_BYTES_MAX, MEETING_BYTES_MAX};
pub use self::connected::RECONNECT_WITHIN;
pub use self::convergence::settle_bound;
pub(crate) use self::facts::{ChangeLinks, Facts, etag_of};
pub use self::fenced::FENCED_WITHIN;
pub use self::idle::{
    IDLE_AFTER, IDLE_DATAGRAM_BYTES_MAX, IDLE_DATAGRAM_BYTES_MIN, IDLE_FOR, IDLE_FRAME_BYTES_MAX, KNOCKS_BYTES_MAX,
};
pub use self::invariant::{Invariant, Violation};
pub(crate) use self::machines::Machines;
pub use self::membership::{ACCURACY_GRACE, PAUSE_ENVELOPE};
pub(crate) use self::referee::{Context, Referee};
pub use crate::scenario::envelope::LOSS_ENVELOPE;
