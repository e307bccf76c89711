//! What knot's benchmarks, tests and simulator share: percentiles, the format of numbers, the counters of a process,
//! and the size of a search.
//!
//! This crate is internal, and any release can change it. It has no dependencies, so every benchmark can use it.

#![deny(missing_docs)]

mod figures;
mod sample;
mod usage;

pub use self::figures::{median, millis, number, percentile};
pub use self::sample::sampled;
pub use self::usage::Counters;

/// Whether `cargo bench` has started this program. `cargo test --all-targets` also starts benchmarks, which then exit.
pub fn is_cargo_bench() -> bool {
    has_flag("--bench")
}

/// Whether the command line has this argument.
pub fn has_flag(flag: &str) -> bool {
    std::env::args().any(|argument| argument == flag)
}

/// Drops a result, and keeps the compiler from removing the work that produced it.
pub fn keep<T>(result: T) {
    drop(std::hint::black_box(result));
}
