//! Cluster membership and failure detection.
//!
//! The protocol is SWIM (Das, Gupta, Motivala, 2002) with the Lifeguard extensions (Dadgar, Phillips, Currey, arXiv
//! 1707.00788):
//!
//! 1. Each interval, a node pings one member, usually in its own zone. On a timeout it asks other members to ping it.
//! 2. If these indirect probes fail too, the member becomes suspect. Each confirmation shortens the suspicion timeout.
//! 3. The suspect refutes by raising its incarnation. Otherwise it is declared failed.
//! 4. Updates spread by gossip, piggybacked on probes. Nodes whose view hashes keep differing sync their tables.
//!
//! A node that misses replies lowers its local health and probes more slowly, so it accuses fewer healthy members.
//!
//! Each member describes itself in a *member record*, a [`Record`]. Its version is the *incarnation*, a counter that
//! only that member raises, and then the boot id of its run. An update claims a status for one such version, and names
//! the accuser, if there is one. Messages travel as datagrams, or on a peer session, which public names call a stream.
//!
//! A member is *live* while it is alive or suspect. Some time after it has failed or left, it is *reaped*: dropped from
//! the table. A *restored* member is known only from this node's previous run.
//!
//! [`Membership`] does no I/O: messages, session events and timeouts go in, [`Action`]s come out.
//!
//! It routes between parts that own their state, listed here from the lowest. A part borrows lower parts for one call,
//! and reports upwards by its return value.
//!
//! | Part | Job | Borrows |
//! |---|---|---|
//! | `Core` | the member table, this node's record, timers, randomness and actions | |
//! | `Clock` | the wall clock, and the offsets of other members' clocks | `Core` |
//! | `gossip::Queue` | the updates that still have to spread | `Core` |
//! | `Mesh` | choosing the members to keep sessions with | `Core` |
//! | `Seeds` | dialing seeds | `Core`, `OpenSessions` |
//! | `Dialer` | dialing members, with backoff | `Core`, `Mesh` |
//! | `Prober` | step 1: direct and indirect probes | all of the above but `Seeds`, and `LocalHealth` |
//!
//! [`Membership`] itself decides each member's status. An update can raise a suspicion, and a suspicion installs an
//! update, so these steps are one part in three files:
//!
//! | File | Job |
//! |---|---|
//! | `machine/accuse` | steps 2 and 3: raising, confirming and expiring suspicions |
//! | `machine/updates` | steps 3 and 4: refutation, gossip and table sync |
//! | `machine/install` | applying a member's new state, and reaping |

mod action;
mod attempts;
mod clock;
mod config;
mod core;
mod departures;
mod dialer;
mod entry;
mod evidence;
mod gossip;
mod health;
mod machine;
mod me;
mod mesh;
mod message;
mod probe;
mod reaped;
mod records;
mod route;
mod seeds;
mod sessions;
mod suspicion;
mod table;
mod timers;

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use self::action::{Action, Closed, ForceLeaveError, TimerKind};
pub use self::clock::ClockOffset;
pub use self::config::Config;
pub use self::core::{ACTIONS_MAX, Stats};
pub use self::departures::{Departures, MISSING_MAX, Missing, VACATED_MAX};
pub use self::evidence::{Accusation, Evidence};
pub(crate) use self::machine::EndedRun;
pub use self::machine::Membership;
pub use self::message::{
    BUCKETS, DATAGRAM_BYTES_MAX, Message, SYNC_BYTES_MAX, SYNC_UPDATES_MAX, Standing, UPDATES_MAX, Update, Via,
};
pub use self::records::Records;
pub use self::route::Route;
pub use self::seeds::SEEDS_MAX;
pub(crate) use self::sessions::STRANGERS_MAX;
use crate::identity::{Address, Boot, Incarnation, NodeId};
use crate::time::Instant;

/// A node's self-description, spread by gossip.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Record {
    /// The node's identity, which survives restarts.
    pub node: NodeId,
    /// Identifies the run of the node that published this record.
    pub boot: Boot,
    /// Orders the records of one node. Only that node raises it.
    pub incarnation: Incarnation,
    /// The name that operators see. Duplicates are reported by [`Action::NameTaken`], not rejected.
    pub name: String,
    /// Selects the zone scope that the node replicates. Probes between zones may take longer before they time out.
    pub zone: String,
    /// Listen addresses, preferred first.
    pub addresses: Vec<Address>,
    /// Software version.
    pub version: String,
    /// URL of the HTTP API.
    pub url: String,
}

/// Maximum length of each string in a [`Record`].
pub const LABEL_BYTES_MAX: usize = 256;
/// Maximum number of addresses in a [`Record`].
pub const ADDRESSES_MAX: usize = 4;
/// Highest valid start count; leaves room for an increment.
pub const STARTS_MAX: u32 = u32::MAX - 1;
/// How far peers can raise a node's start count in one run, as needed after a restore from backup. Keeps false claims
/// from exhausting the counter.
pub const STARTS_SKIPPED_MAX: u32 = 1 << 16;
/// Table capacity. Further records are dropped and counted.
pub const MEMBERS_MAX: usize = 16_384;

/// A member's status. At equal incarnations the later variant wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Status {
    /// Not under suspicion.
    Alive,
    /// Missed direct and indirect probes, and may still refute.
    Suspect,
    /// Did not refute in time.
    Failed,
    /// Left gracefully or by force-leave.
    Left,
}

/// The local view of a member.
#[derive(Clone, Debug)]
pub struct Member {
    /// The member's latest known self-description.
    pub record: Arc<Record>,
    /// What this node believes. Other nodes may differ until gossip reaches them.
    pub status: Status,
    /// When `status` last changed.
    pub since: Instant,
    /// Last direct contact.
    pub last_seen: Option<Instant>,
    /// Smoothed round-trip time of probes.
    pub rtt: Option<Duration>,
    /// `None` until a probe reply has allowed a comparison of the wall clocks.
    pub clock: Option<ClockOffset>,
    /// Whether datagrams from its current run are arriving.
    pub datagrams: bool,
    /// See [`Member::is_expected`]. This has nothing to do with disks.
    pub durable: bool,
}

impl Member {
    /// Whether it is running or expected to return, and so must receive every change of its scopes before that change
    /// is trimmed. Only retirement or force-leave ends this.
    #[must_use]
    pub const fn is_expected(&self) -> bool {
        self.durable
    }
}
