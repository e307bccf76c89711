//! The steps and constants that the black-box tests of one subject share across tiers.
//!
//! Each module has the name of its tests' file or folder. What suits any subject is in `tests/support`.

#![expect(missing_debug_implementations, reason = "nobody prints a fixture")]
#![expect(clippy::new_without_default, reason = "these constructors create folders")]

pub mod backup;
pub mod bulk;
pub mod client;
pub mod cluster;
pub mod disk;
pub mod expiry;
pub mod grants;
pub mod history;
pub mod in_process;
pub mod keys;
pub mod laptop;
pub mod leaves;
pub mod mangled;
pub mod members;
pub mod mirror;
pub mod netcheck;
pub mod operate;
pub mod provider;
pub mod queries;
pub mod readme;
pub mod render;
pub mod responses;
pub mod revert;
pub mod runtime;
pub mod schemas;
pub mod spaces;
pub mod starter;
pub mod tls;
pub mod upgrade;
pub mod users;
