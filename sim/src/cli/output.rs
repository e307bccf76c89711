//! Output formatting.

use std::fmt::Display;
use std::io::Write;
use std::path::Path;

use comfy_table::{Cell, CellAlignment, ContentArrangement, Table, presets};

use super::selection::Selection;
use super::{CliError, STDOUT, account};
use crate::observation::watch::Sink;
use crate::results::report::{Counts, Report};

/// Prints a line. It ignores a closed pipe, so that the exit code still reports the result.
pub(super) fn print(line: impl Display) -> Result<(), CliError> {
    match print_or_fail(line) {
        Err(error) if error.is_stdout_closed() => Ok(()),
        printed => printed,
    }
}

/// Prints a line. It fails on a closed pipe, to stop long commands early.
pub(super) fn print_or_fail(line: impl Display) -> Result<(), CliError> {
    let mut out = std::io::stdout().lock();
    let written = writeln!(out, "{line}").and_then(|()| out.flush());
    written.map_err(|source| CliError::Write { what: STDOUT.to_owned(), source })
}

pub(super) fn print_json(value: &impl serde::Serialize) -> Result<(), CliError> {
    print(serde_json::to_string_pretty(value)?)
}

/// Logs to stdout. The run continues if the pipe closes.
pub(super) fn printing_log() -> Sink {
    let mut out = std::io::BufWriter::new(std::io::stdout());
    let mut is_open = true;
    Box::new(move |line| {
        if is_open {
            is_open = writeln!(out, "{line}").is_ok();
        }
    })
}

/// A borderless table that never wraps.
pub(super) fn table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    if !header.is_empty() {
        table.set_header(header);
    }
    table
}

/// Renders a table with two spaces between its columns.
pub(super) fn render_table(mut table: Table) -> String {
    table.discover_columns();
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.trim_fmt()
}

/// A cell that is aligned to the right.
pub(super) fn number(text: impl Display) -> Cell {
    Cell::new(text).set_alignment(CellAlignment::Right)
}

/// Writes a file, and creates its parent folders if they are missing.
pub(super) fn write_file(path: &Path, content: &str) -> Result<(), CliError> {
    let write_error = |source: std::io::Error| CliError::Write { what: path.display().to_string(), source };
    if let Some(folder) = path.parent()
        && !folder.as_os_str().is_empty()
    {
        std::fs::create_dir_all(folder).map_err(write_error)?;
    }
    std::fs::write(path, content).map_err(write_error)
}

/// Prints the result of one run. It omits the write statistics if the run was `stopped` early.
pub(super) fn print_report(selection: &Selection, report: &Report, stopped: bool) -> Result<(), CliError> {
    let verdict = match (report.violations.is_empty(), stopped) {
        (true, false) => "ok",
        (true, true) => "no violation yet",
        (false, _) => "FAILED",
    };
    let name = &selection.name;
    let trace = if report.trace.is_empty() { String::new() } else { format!(", trace {}", report.trace) };
    let mut lines = vec![format!("{name}: {verdict}, {} servers{trace}", report.nodes)];

    lines.extend(report.violations.iter().map(|violation| format!("  {violation}")));
    if !report.violations.is_empty()
        && let Some(legend) = selection.server_legend()
    {
        lines.push(format!("  {legend}"));
    }

    let counts = nonzero_counts(&report.counts);
    if !counts.is_empty() {
        lines.push(format!("  {}", counts.join(", ")));
    }
    if !stopped && !selection.input.is_swarm() {
        lines.extend(account::lines(&report.account, 8).into_iter().map(|line| format!("  {line}")));
    }
    if let Some(folder) = &report.left_behind {
        lines.push(format!("  server data and logs are in {}", folder.display()));
    }
    print(lines.join("\n"))
}

/// Describes each count that is not zero, such as "3 crashes".
fn nonzero_counts(counts: &Counts) -> Vec<String> {
    let named = [
        (counts.events, "events"),
        (counts.datagrams, "datagrams"),
        (counts.frames, "frames"),
        (counts.changes, "changes"),
        (counts.acknowledged, "edits acknowledged"),
        (counts.refused, "refused"),
        (counts.unknown, "unknown"),
        (counts.faults, "faults"),
        (counts.crashes, "crashes"),
        (counts.repairs, "repairs"),
    ];
    named.into_iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!("{count} {what}")).collect()
}
