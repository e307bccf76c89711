//! Leaves: servers outside the cluster that hold one user's data.
//!
//! The leaf's [`Uplink`] makes all requests. The cluster server's [`Hub`] answers them and announces changes. The hub
//! stores no progress, so a leaf can continue with any server. See `docs/decisions/leaves.md`.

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
pub use self::status::{Login, LoginError, Problem, RefusedChange, RefusedEdit, Status, Warning};
pub use self::uplink::{Dial, Origin, Receipt, Uplink, check, hold};
#[doc(hidden)]
pub use self::uplink::{Sustained, sustain};
#[doc(hidden)]
pub use self::upstream::RefusedEdits;
pub use crate::wiring::attach;

/// The WebSocket route. The token travels in the first message.
pub const PATH: &str = "/api/leaves/stream";
