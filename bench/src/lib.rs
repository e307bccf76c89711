//! Starts knot, etcd and Redis side by side on loopback, gives all the same work, and prints Markdown tables.
//!
//! `docs/reference/benchmarks.md` explains the method and the rows. The sections are `writes`, `updates` and `large`.
//! They drive a `cluster` of each `system`, and check every response: a wrong result fails the run.
//!
//! All clients share one thread, because they compete with the servers for the processors. Servers and folders are
//! removed when their owners are dropped, so an error, a panic and a signal all clean up in the same way.
//!
//! The benchmarks of the server also use the [`http`] client and [`allocated_bytes`].

mod cluster;
mod disk;
mod documents;
mod etcd;
mod grpc;
pub mod http;
mod knot;
mod large;
mod load;
mod options;
mod ports;
mod process;
mod proxy;
mod redis;
mod report;
mod scan;
mod system;
mod updates;
mod visible;
mod writes;

use std::io::{self, Write as _};

use knot_measure::millis;

pub use self::disk::allocated_bytes;
use self::options::Section;
pub use self::options::{Options, USAGE};

/// Runs the chosen sections, and prints their tables.
pub async fn run(options: &Options) -> io::Result<()> {
    let mut versions = options.programs.iter().map(system::Program::version).collect::<io::Result<Vec<_>>>()?;
    versions.dedup();
    writeln!(
        io::stdout(),
        "{}, on {} cores. An fsync takes {:.2} ms, and each load runs for {} s. A ratio above 1 favours knot.",
        versions.join(", "),
        std::thread::available_parallelism()?,
        millis(disk::fsync_time(&options.dir)?),
        options.time.as_secs_f64(),
    )?;

    for section in &options.sections {
        let table = match section {
            Section::Writes => writes::run(options, &writes::NEAR).await?,
            Section::Zones => writes::run(options, &writes::ZONES).await?,
            Section::Updates => updates::run(options).await?,
            Section::Large => large::run(options).await?,
        };
        write!(io::stdout(), "\n{table}")?;
    }
    Ok(())
}
