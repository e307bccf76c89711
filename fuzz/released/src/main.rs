//! Runs the same random histories on today's documents and on those of a release. README.md says what must be equal.
//!
//! A seed gives a [`history`]. A [`cluster`] runs it on three replicas, each of which is a [`pair`]: one document of the
//! [`released`] engine and one of the [`current`] engine. The first difference within a pair ends up in the [`report`].

mod changes;
mod cluster;
mod counts;
mod current;
mod difference;
mod forge;
mod history;
mod note;
mod pair;
mod random;
mod released;
mod report;
mod request;

use std::ops::Range;
use std::process::ExitCode;

use crate::counts::Counts;
use crate::history::History;
use crate::report::Report;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let Some(seeds) = parse_seeds() else {
        eprintln!("usage: knot-fuzz-released SEED | FIRST..END");
        return ExitCode::from(2);
    };
    difference::record_panics();

    let mut counts = Counts::default();
    let mut report = Report::default();
    for seed in seeds.clone() {
        let history = History::from_seed(seed);
        if let Err(failure) = cluster::run(&history, &mut counts) {
            report.add(history, failure);
        }
    }
    report.shrink();
    print!("{report}{counts}");

    // A single seed reruns a failure, and cannot reach everything.
    if seeds.count() > 1 && !counts.unreached().is_empty() {
        eprintln!("these counts must not be zero: {}", counts.unreached().join(", "));
        return ExitCode::FAILURE;
    }
    if report.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn parse_seeds() -> Option<Range<u64>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [text] = &arguments[..] else { return None };
    let seeds = if let Some((first, end)) = text.split_once("..") {
        first.parse().ok()?..end.parse().ok()?
    } else {
        let seed: u64 = text.parse().ok()?;
        seed..seed.checked_add(1)?
    };
    (!seeds.is_empty()).then_some(seeds)
}
