//! Output formatting.

use std::fmt::Display;
use std::io::Write;
use std::path::Path;

use comfy_table::{Cell, CellAlignment, ContentArrangement, Table, presets};

use super::arguments::Selection;
use super::{CliError, STDOUT, account};
use crate::observation::watch::Sink;
use crate::results::report::Report;
use crate::scenario::Scenario;

/// Ignores a closed pipe, so that the exit code still reports the result.
pub(super) fn print(line: impl Display) -> Result<(), CliError> {
    match print_to_reader(line) {
        Err(error) if error.is_unread() => Ok(()),
        printed => printed,
    }
}

/// Fails on a closed pipe, to stop long commands early.
pub(super) fn print_to_reader(line: impl Display) -> Result<(), CliError> {
    let mut out = std::io::stdout().lock();
    let written = writeln!(out, "{line}").and_then(|()| out.flush());
    written.map_err(|source| CliError::Write { what: STDOUT.to_owned(), source })
}

pub(super) fn print_scenario(picked: &Selection, scenario: &Scenario) -> Result<(), CliError> {
    print(picked.to_toml(scenario)?.trim_end())
}

pub(super) fn print_json(value: &impl serde::Serialize) -> Result<(), CliError> {
    print(serde_json::to_string_pretty(value)?)
}

/// Logs to stdout. The run continues if the pipe closes.
pub(super) fn printing_log() -> Sink {
    let mut out = std::io::BufWriter::new(std::io::stdout());
    let mut is_read = true;
    Box::new(move |line| is_read = is_read && writeln!(out, "{line}").is_ok())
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

pub(super) fn text_of(mut table: Table) -> String {
    table.discover_columns();
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.trim_fmt()
}

pub(super) fn number(text: impl Display) -> Cell {
    Cell::new(text).set_alignment(CellAlignment::Right)
}

/// Also creates parent folders.
pub(super) fn write_file(path: &Path, content: &str) -> Result<(), CliError> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    let made = folder.map_or(Ok(()), std::fs::create_dir_all);
    let written = made.and_then(|()| std::fs::write(path, content));
    written.map_err(|source| CliError::Write { what: path.display().to_string(), source })
}

/// Omits write statistics if the run was `stopped` early.
pub(super) fn print_report(picked: &Selection, report: &Report, stopped: bool) -> Result<(), CliError> {
    let verdict = match (report.violations.is_empty(), stopped) {
        (true, false) => "ok",
        (true, true) => "no violation yet",
        (false, _) => "FAILED",
    };
    let name = &picked.name;
    let trace = if report.trace.is_empty() { String::new() } else { format!(", trace {}", report.trace) };
    let mut lines = vec![format!("{name}: {verdict}, {} servers{trace}", report.nodes)];
    lines.extend(report.violations.iter().map(|violation| format!("  {violation}")));
    lines.extend(picked.servers().filter(|_| !report.violations.is_empty()).map(|servers| format!("  {servers}")));
    let counts = &report.counts;
    let counts: Vec<String> = [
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
    ]
    .into_iter()
    .filter(|(count, _)| *count > 0)
    .map(|(count, what)| format!("{count} {what}"))
    .collect();
    lines.extend((!counts.is_empty()).then(|| format!("  {}", counts.join(", "))));
    if !stopped && !picked.is_swarm() {
        lines.extend(account::lines(&report.account, 8).into_iter().map(|line| format!("  {line}")));
    }
    let left = report.left_behind.iter().map(|folder| format!("  server data and logs are in {}", folder.display()));
    lines.extend(left);
    print(lines.join("\n"))
}
