//! Reports a failed run: its page and the commands to replay and shrink it.

use std::borrow::Cow;
use std::path::{Path, PathBuf};

use super::CliError;
use super::output::write_file;
use super::selection::Selection;
use crate::analysis::page::{Page, file_name};
use crate::analysis::plan::Plan;
use crate::observation::watch::Watch;
use crate::results::report::Report;
use crate::search::level::Level;

/// The path of a run's page. It includes the level, because a seed stands for another run at each level.
pub(super) fn page_path(selection: &Selection, folder: &Path) -> PathBuf {
    let level = match selection.level() {
        Level::Engines => String::new(),
        Level::Servers | Level::Processes => format!(" level {}", selection.level().number()),
    };
    folder.join(file_name(&format!("{}{level}", selection.name)))
}

/// Writes the page of a failed run into `folder`, and returns its path.
pub(super) fn write_page(selection: &Selection, report: &Report, folder: &Path) -> Result<PathBuf, CliError> {
    let path = page_path(selection, folder);
    let report = recorded(selection, report);
    render_page(selection, &report, None, &path)?;
    Ok(path)
}

/// Returns the report with a recording. Level 1 is replayed with a recorder; the other levels always record.
pub(super) fn recorded<'a>(selection: &Selection, report: &'a Report) -> Cow<'a, Report> {
    match selection.level() {
        Level::Engines => Cow::Owned(selection.record(Watch::default())),
        Level::Servers | Level::Processes => Cow::Borrowed(report),
    }
}

/// Writes the page of a report that already has its recording.
pub(super) fn render_page(
    selection: &Selection,
    report: &Report,
    plan: Option<&Plan>,
    path: &Path,
) -> Result<(), CliError> {
    let replay = selection.command_line("replay");
    let shrink = selection.command_line("shrink");
    let page = Page {
        name: &selection.name,
        level: selection.level(),
        scenario: selection.input.scenario(),
        planted: selection.planted,
        report,
        plan,
        replay: &replay,
        shrink: (!report.violations.is_empty()).then_some(&shrink),
    };
    write_file(path, &page.html_with_input(&selection.input))
}

/// The text that reports a failure: its violations, followed by the [`hints`].
pub(super) fn lines(selection: &Selection, report: &Report, page: Result<PathBuf, CliError>) -> String {
    let mut lines = vec![format!("{} FAILED", selection.name)];
    lines.extend(report.violations.iter().map(|violation| format!("  {violation}")));
    lines.push(hints(selection, report, page));
    lines.join("\n")
}

/// How to look into a failure.
pub(super) fn hints(selection: &Selection, report: &Report, page: Result<PathBuf, CliError>) -> String {
    let mut lines = Vec::new();
    if let Some(legend) = selection.server_legend() {
        lines.push(format!("  {legend}"));
    }
    match page {
        Ok(path) => lines.push(format!("  page:   {}", path.display())),
        Err(error) => lines.push(format!("  page:   {error}")),
    }
    if let Some(folder) = &report.left_behind {
        lines.push(format!("  left:   {}", folder.display()));
    }

    lines.push(format!("  replay: {}", selection.command_line("replay")));
    lines.push(format!("  shrink: {}", selection.command_line("shrink")));
    lines.join("\n")
}
