//! Spaces: development containers created from templates.
//!
//! Any server may write the desired state ([`record`]) and assign a server ([`placement`]). The assigned server
//! reconciles ([`agent`]), drives its [`runtime`] and reports back. There is no automatic failover, so a partition
//! never starts a space twice.
//!
//! [`knot_spaces`] holds the records, the decisions and the runtime. [`Spaces`] checks permissions, writes the records
//! and runs the reconciliation loop.
//!
//! The operations stay in this crate, because the released type `Refusal` contains the errors of templates and of
//! placement, and `Spaces` is built from `Accounts`.

mod access;
mod admin_tokens;
mod condition;
mod host;
mod index;
pub mod inside;
pub(crate) mod kinds;
mod leaf_report;
mod limits;
mod local;
mod operations;
mod port_choices;
mod servers;
mod service;
mod status;
mod store;
mod view;
#[doc(hidden)]
pub mod web_ports;

use std::sync::Arc;

#[doc(hidden)]
pub use knot_records::audience::Audience;
pub use knot_spaces::auto_stop::StopCause;
pub use knot_spaces::containers::{Containers, Doing, Hosting};
pub use knot_spaces::index::{Facts, Known, SERVERS, SPACE_STUBS, Stub};
pub use knot_spaces::notes::Failure;
pub use knot_spaces::placement::Unplaceable;
pub use knot_spaces::record::{NAME_BYTES_MAX, SPACE_STATES, SPACES, Shown};
pub use knot_spaces::server_variables::{ServerVariables, base_image_registry, wildcard_domain};
pub use knot_spaces::{agent, placement, record, runtime, spec};
#[doc(hidden)]
pub use knot_spaces::{nomad, time_zone};

pub use self::condition::{AutoStop, Condition, OpenPort};
pub use self::host::{Sockets, Source};
pub use self::index::space_index;
pub(crate) use self::leaf_report::report_spaces;
pub use self::limits::SPACES_MAX;
pub use self::operations::{NewSpace, SpaceChange, Start};
#[doc(hidden)]
pub use self::port_choices::PortChoice;
pub use self::servers::{Place, Servers};
pub use self::service::Spaces;
pub use self::view::{Away, View, Views};
use crate::accounts::authentication::sessions::Sessions;
use crate::accounts::store::IndexedStore;
use crate::audit::AuditLog;
use crate::clock::Clock;
use crate::coordinator::offer::Offers;
use crate::defects::Defects;

/// The lower parts that [`Spaces`] uses.
pub(crate) struct SpacesParts {
    pub(crate) store: Arc<IndexedStore>,
    pub(crate) clock: Arc<Clock>,
    pub(crate) audit: AuditLog,
    pub(crate) offers: Arc<Offers>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) defects: Defects,
}
