//! The section `merges`: knot's engine beside the Automerge library and Loro.
//!
//! The package in `bench/merges` does the measuring, so that this one depends on none of the three.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::process::Command;

use crate::options::Options;
use crate::process::Process;
use crate::report::{Column, KNOT, Table, Unit};

/// The order of the rates in a line of that program's output.
const COLUMNS: [Column; 3] = [KNOT, Column::Automerge, Column::Loro];

pub(crate) async fn run(options: &Options) -> io::Result<Table> {
    let program = options.merges.as_ref().expect("the section `merges` is only accepted with its program");
    let mut table = None;
    for repetition in 1..=options.repetitions {
        eprintln!("... Merges: run {repetition}");
        let output = run_program(program, &options.dir).await?;

        let mut lines = output.lines();
        let rivals = lines.next().unwrap_or_default();
        let table = table.get_or_insert_with(|| Table::new(format!("Merges, beside {rivals}"), options.verbose));
        for line in lines {
            record(table, line).ok_or_else(|| io::Error::other(format!("{} printed `{line}`", program.display())))?;
        }
    }
    Ok(table.expect("there is at least one repetition"))
}

async fn run_program(program: &Path, dir: &Path) -> io::Result<String> {
    let folder = tempfile::Builder::new().prefix("knot-bench-").tempdir_in(dir)?;
    let output = folder.path().join("output");
    let mut process = Process::spawn(Command::new(program).stdout(File::create(&output)?), folder.path().join("log"))?;

    let status = process.wait().await?;
    if !status.success() {
        return Err(io::Error::other(format!("{} ended with {status}", program.display())));
    }
    fs::read_to_string(output)
}

/// Returns `None` if the line is malformed.
fn record(table: &mut Table, line: &str) -> Option<()> {
    let mut cells = line.split('\t');
    let name = format!("`{}`: edits", cells.next()?);
    for column in COLUMNS {
        table.record(column, &name, cells.next()?.parse().ok()?, Unit::PerSecond);
    }
    Some(())
}
