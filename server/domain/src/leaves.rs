//! Leaves: servers outside the cluster that hold one user's data.
//!
//! The leaf's [`Uplink`] makes all requests, to a cluster server that is its *origin*. That server's [`Hub`] answers
//! them and announces changes. The hub stores no progress, so a leaf can continue with any server. See
//! `docs/decisions/leaves.md`.
//!
//! | Modules | Job |
//! |---|---|
//! | `wire`, `link`, `catalog` | the messages, their framing, and the search for documents that differ |
//! | `hub`, `roster` | the cluster's end, and its replicated list of leaves |
//! | `uplink`, `dial` | the leaf's end, and its connection to the network |
//! | `selection`, `status` | the collections that a leaf holds, and what it reports to its user |
//! | `upstream`, `local` | what the leaf's writes and logins need of the uplink |
//!
//! # One late edit
//!
//! An offline leaf edits a document. The cluster does not wait for leaves, and trims the history on which that edit
//! depends. When the leaf connects again:
//!
//! 1. `uplink::documents` downloads the document before it uploads the leaf's changes. `hub::documents` answers with
//!    the base snapshot and the changes after it.
//! 2. The leaf's engine rebuilds the log on that base snapshot, and sets the late edit aside. A returning server does
//!    the same, as `engine/src/replication/recovery.rs` explains.
//! 3. Once the download of the document is complete, the uplink calls `Engine::place`, which starts the replay.
//! 4. The replay is a new unsent change. The uplink uploads it, and `hub::validation` checks it like any other.
//! 5. If the engine could not replay the edit, `uplink::session` moves it to the refused changes, in
//!    `uplink::store::refused`.

mod catalog;
mod dial;
mod hub;
#[doc(hidden)]
pub mod link;
pub(crate) mod local;
pub(crate) mod roster;
mod selection;
mod status;
mod uplink;
mod upstream;
#[doc(hidden)]
pub mod wire;

pub use self::dial::dial;
pub use self::hub::Hub;
pub(crate) use self::hub::{FeatureRecords, HubParts, record};
pub use self::roster::{LEAVES, Leaf, LeafSpace, Report};
pub use self::selection::{MIRRORED, Selection, SelectionError, ZONE};
pub use self::status::{Login, LoginError, Problem, Progress, RefusedChange, RefusedEdit, Status, Warning};
pub use self::uplink::{Dial, Origin, Receipt, Uplink, check, hold};
#[doc(hidden)]
pub use self::uplink::{Sustained, sustain};
#[doc(hidden)]
pub use self::upstream::RefusedEdits;
pub use crate::wiring::attach;

/// The WebSocket route. The token travels in the first message.
pub const PATH: &str = "/api/leaves/stream";
