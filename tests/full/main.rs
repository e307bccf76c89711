//! Black-box tests with searches, large sizes, long waits or a release before the latest.
//!
//! `.ci/run full slow` runs them.

#![expect(clippy::unwrap_used, reason = "tests panic on failure")]

mod accounts;
mod bulk;
mod client;
mod cluster;
mod disk;
mod feed;
mod grants;
mod history;
mod keys;
mod leaves;
mod mangled;
mod members;
mod netcheck;
mod operate;
mod queries;
mod render;
mod revert;
mod schemas;
mod starter;
mod tls;
mod upgrade;
mod users;
