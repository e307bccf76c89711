//! Black-box tests of `knot` that need only the toolchain. They share one binary, so that waiting tests overlap.
//!
//! `gate` and `full` hold the other two tiers, and `steps` what several tiers share.

#![expect(clippy::unwrap_used, reason = "tests panic on failure")]

mod accounts;
mod cli;
mod cluster;
mod documents;
mod leaves;
mod releases;
mod repository;
mod spaces;
mod storage;
mod virtual_clock;
mod web;
