//! Merges the same histories with knot's engine, the Automerge library and Loro.
//!
//! The first line of the output names the rivals. Each further line has the name of a history and the edits a second of
//! knot, Automerge and Loro, separated by tabs. `knot-bench` repeats the run, and turns the lines into a table.
//!
//! Arguments select the histories whose names have all these parts, as in `knot-bench-merges 10kB twins`.
//! `docs/reference/benchmarks.md` explains the method.

mod history;
mod replica;

use std::error::Error;

use self::history::History;
use self::replica::{Automerge, Knot, Loro};

/// The server's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

fn main() -> Result<()> {
    let mut histories = History::all();
    for wanted in std::env::args().skip(1) {
        histories.retain(|history| history.to_string().split('/').any(|part| part == wanted));
    }
    if histories.is_empty() {
        return Err("the arguments match no history".into());
    }

    println!("Automerge 0.12.0 and Loro 1.17.1");
    for history in histories {
        let knot = history.measure::<Knot>().map_err(|error| format!("knot: {history}: {error}"))?;
        let automerge = history.measure::<Automerge>().map_err(|error| format!("Automerge: {history}: {error}"))?;
        let loro = history.measure::<Loro>().map_err(|error| format!("Loro: {history}: {error}"))?;
        println!("{history}\t{knot:.1}\t{automerge:.1}\t{loro:.1}");
    }
    Ok(())
}
