//! The knot server: engine driver, storage, HTTP API and command line.

#![deny(missing_docs)]

mod backups;
pub mod cli;
mod compat;
pub mod config;
pub mod genkey;
pub mod logging;
mod origin_check;
pub mod run;
mod shell;
pub mod simulated;
pub mod start;
mod wiring;

pub use knot_domain::{accounts, leaves, records, spaces, templates, zones};
pub use knot_http::{api, build, metrics, serve};
pub use knot_node::{Stop, handle, links, net, storage, tls, transitions, websocket};

#[expect(deprecated, reason = "keeps a released name at its path")]
pub use self::compat::run;
pub use self::run::{Platform, Reload, Reloaded, RunError, Running, run_server};
