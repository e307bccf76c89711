//! Templates, and the development containers ("spaces") that are created from them.
//!
//! This crate knows no users and holds no replica. `knot-domain` checks permissions, stores the records and runs the
//! reconciliation loop. A space passes through the modules in this order:
//!
//! | Step | Module |
//! |---|---|
//! | A template describes a container, and is checked. | [`templates`], [`zones`] |
//! | A user asks for a space to run. | [`record`], [`index`] |
//! | A server is chosen. | [`placement`] |
//! | That server compares the records with its containers, and plans its steps. | [`agent`] |
//! | It resolves the template's variables. | [`spec`], [`server_variables`] |
//! | It calls Docker, Podman or Nomad. | [`containers`], [`runtime`], `nomad` |
//! | Users read its log, run commands and copy files. | [`inside`] |
//! | It publishes the ports and the last failure. | [`notes`] |
//! | It stops the space when the template's limits are reached. | [`auto_stop`] |

#![deny(missing_docs)]

pub mod agent;
pub mod auto_stop;
#[doc(hidden)]
pub mod choices;
pub mod containers;
pub mod index;
pub mod inside;
#[doc(hidden)]
pub mod nomad;
pub mod notes;
pub mod placement;
pub mod record;
pub mod runtime;
pub mod server_variables;
pub mod spec;
pub mod templates;
#[doc(hidden)]
pub mod time_zone;

// Released paths. Code in this crate imports them from `knot_records`.
pub use knot_records::{nearest, records, zones};
