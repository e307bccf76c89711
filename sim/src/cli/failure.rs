//! Reports a failed run: its page and the commands to replay and shrink it.

use std::borrow::Cow;
use std::path::{Path, PathBuf};

use knot_engine::Faults;

use super::CliError;
use super::arguments::Selection;
use super::output::write_file;
use crate::analysis::page::{Page, file_name};
use crate::analysis::plan::Plan;
use crate::results::recording::record;
use crate::results::report::Report;
use crate::scenario::Scenario;
use crate::search::level::Level;

/// Includes the level, because a seed differs between levels.
pub(super) fn page_path(picked: &Selection, folder: &Path) -> PathBuf {
    let level = match picked.level {
        Level::Engines => String::new(),
        Level::Servers | Level::Processes => format!(" level {}", picked.level.number()),
    };
    folder.join(file_name(&format!("{}{level}", picked.name)))
}

pub(super) fn write_page(picked: &Selection, report: &Report, folder: &Path) -> Result<PathBuf, CliError> {
    let path = page_path(picked, folder);
    draw(picked, &recorded(picked.level, &picked.scenario, picked.planted, report), None, &path)?;
    Ok(path)
}

/// Level 1 is replayed with a recorder; the other levels always record.
pub(super) fn recorded<'a>(level: Level, scenario: &Scenario, planted: Faults, report: &'a Report) -> Cow<'a, Report> {
    match level {
        Level::Engines => Cow::Owned(record(scenario.clone(), planted, None, None, false)),
        Level::Servers | Level::Processes => Cow::Borrowed(report),
    }
}

pub(super) fn draw(picked: &Selection, report: &Report, plan: Option<&Plan>, path: &Path) -> Result<(), CliError> {
    let (replay, shrink) = (picked.line("replay"), picked.line("shrink"));
    let page = Page {
        name: &picked.name,
        level: picked.level,
        scenario: &picked.scenario,
        planted: picked.planted,
        report,
        plan,
        replay: &replay,
        shrink: (!report.violations.is_empty()).then_some(&shrink),
    };
    write_file(path, &page.html())
}

pub(super) fn lines(picked: &Selection, report: &Report, page: Result<PathBuf, CliError>) -> String {
    let mut lines = vec![format!("{} FAILED", picked.name)];
    lines.extend(report.violations.iter().map(|violation| format!("  {violation}")));
    lines.push(hints(picked, report, page));
    lines.join("\n")
}

/// How to look into a failure.
pub(super) fn hints(picked: &Selection, report: &Report, page: Result<PathBuf, CliError>) -> String {
    let mut lines: Vec<String> = picked.servers().map(|servers| format!("  {servers}")).into_iter().collect();
    match page {
        Ok(path) => lines.push(format!("  page:   {}", path.display())),
        Err(error) => lines.push(format!("  page:   {error}")),
    }
    lines.extend(report.left_behind.iter().map(|folder| format!("  left:   {}", folder.display())));
    lines.push(format!("  replay: {}", picked.line("replay")));
    lines.push(format!("  shrink: {}", picked.line("shrink")));
    lines.join("\n")
}
