//! Black-box tests of `knot` that need only the toolchain. They share one binary, so that waiting tests overlap.
//!
//! `gate` and `full` hold the other two tiers, and `steps` what several tiers share.

#![expect(clippy::unwrap_used, reason = "tests panic on failure")]

mod accounts;
mod arrays;
mod backup;
mod bulk;
mod causal;
mod circuits;
mod cli;
mod client;
mod cluster;
mod collection_page;
mod conflicts;
mod demo;
mod disk;
mod drafts;
mod evict;
mod expiry;
mod feed;
mod fixtures;
mod grants;
mod history;
mod hostile;
mod http;
mod input;
mod keys;
mod laptop;
mod leaves;
mod mangled;
mod members;
mod mirror;
mod netcheck;
mod openapi;
mod operate;
mod origins;
mod pages;
mod queries;
mod readme;
mod recording;
mod reference;
mod render;
mod responses;
mod retries;
mod revert;
mod runtime;
mod schemas;
mod spaces;
mod start;
mod starter;
mod supervision;
mod terminal;
mod tidy;
mod tls;
mod upgrade;
mod users;
mod values;
mod version;
mod virtual_clock;
mod wss;
