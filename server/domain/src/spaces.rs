//! Spaces: development containers created from templates.
//!
//! Any server may write the desired state ([`record`]) and assign a server ([`placement`]). The assigned server
//! reconciles ([`agent`]), drives its [`runtime`] and reports back. There is no automatic failover, so a partition
//! never starts a space twice.
//!
//! [`knot_spaces`] holds the records, the decisions and the runtime. [`Spaces`] checks permissions, writes the records
//! and runs the reconciliation loop.

mod condition;
mod host;
pub mod inside;
pub(crate) mod kinds;
mod limits;
mod operations;
mod servers;
mod service;
mod view;

pub use knot_spaces::auto_stop::StopCause;
pub use knot_spaces::containers::{Containers, Doing, Hosting};
pub use knot_spaces::index::{Facts, Known, SERVERS, SPACE_STUBS, Stub};
pub use knot_spaces::notes::Failure;
pub use knot_spaces::placement::Unplaceable;
pub use knot_spaces::record::{NAME_BYTES_MAX, SPACE_STATES, SPACES, Shown};
pub use knot_spaces::server_variables::{ServerVariables, base_image_registry, wildcard_domain};
pub use knot_spaces::{agent, placement, record, runtime, spec};

pub use self::condition::{AutoStop, Condition, OpenPort};
pub use self::host::{Sockets, Source};
pub use self::limits::SPACES_MAX;
pub use self::operations::{NewSpace, SpaceChange, Start};
pub use self::servers::{Place, Servers};
pub use self::service::Spaces;
pub(crate) use self::service::SpacesParts;
pub use self::view::{Away, View, Views};
