//! Starts knot, etcd and Redis side by side on loopback, gives all the same work, and prints Markdown tables.
//!
//! `docs/reference/benchmarks.md` explains the method and the rows. The sections `writes`, `updates`, `contended`,
//! `large` and `imports` drive a `cluster` of each `system`, and check every response: a wrong result fails the run.
//! The section `merges` compares libraries. `page` writes the tables and their `chart` into the documentation.
//!
//! All clients share one thread, because they compete with the servers for the processors. Servers and folders are
//! removed when their owners are dropped, so an error, a panic and a signal all clean up in the same way.
//!
//! The benchmarks of the server also use the [`http`] client and [`allocated_bytes`].

mod chart;
mod cluster;
mod contended;
mod disk;
mod documents;
mod etcd;
mod grpc;
pub mod http;
mod imports;
mod input;
mod knot;
mod large;
mod load;
mod merges;
mod options;
mod page;
mod ports;
mod process;
mod proxy;
mod redis;
mod report;
mod scan;
mod setup;
mod system;
mod updates;
mod visible;
mod writes;

use std::io::{self, Write as _};

pub use self::disk::allocated_bytes;
use self::options::Section;
pub use self::options::{Options, USAGE};

/// Runs the chosen sections, and prints their tables.
pub async fn run(options: &Options) -> io::Result<()> {
    if let Some(path) = &options.page {
        page::check(path)?;
    }
    let setup = setup::describe(options)?;
    writeln!(io::stdout(), "{setup}")?;

    let mut tables = Vec::new();
    for section in &options.sections {
        let table = match section {
            Section::Writes => writes::run(options, &writes::NEAR).await?,
            Section::Zones => writes::run(options, &writes::ZONES).await?,
            Section::Updates => updates::run(options).await?,
            Section::Contended => contended::run(options).await?,
            Section::Large => large::run(options).await?,
            Section::Imports => imports::run(options).await?,
            Section::Merges => merges::run(options).await?,
        };
        write!(io::stdout(), "\n{table}")?;
        tables.push(table);
    }

    if let Some(path) = &options.page {
        page::write(path, &setup, &tables)?;
    }
    Ok(())
}
