//! Output formatting.
//!
//! [`print()`] and [`diagnose`] escape all that could mislead a reader, except line breaks and tabs. A user's text that
//! must stay within one line or cell therefore also needs [`printable()`].

use std::fmt::{Arguments, Display};
use std::io::{ErrorKind, IsTerminal, Write};

use comfy_table::{Cell, CellAlignment, ContentArrangement, Table, presets};
pub(super) use knot_netcheck::printable::printable;
use knot_netcheck::printable::printable_lines;
use serde_json::Value;

use super::error::CliError;

/// If the reader has gone, drops the line. The command then finishes its work, and its exit code tells the outcome.
pub(super) fn print(line: impl Display) -> Result<(), CliError> {
    ignore_unread(print_streamed(line))
}

/// Like [`print()`], for the content of a file. It adds no line break, and only a terminal gets escapes.
pub(super) fn print_exactly(text: &str) -> Result<(), CliError> {
    ignore_unread(print_bytes(text.as_bytes()))
}

fn ignore_unread(printed: Result<(), CliError>) -> Result<(), CliError> {
    match printed {
        Err(CliError::Unread) => Ok(()),
        printed => printed,
    }
}

/// For a command whose only work is its output. Fails with [`CliError::Unread`] if the reader has gone.
pub(super) fn print_streamed(line: impl Display) -> Result<(), CliError> {
    write_unescaped(printable_lines(&format!("{line}\n")).as_bytes())
}

/// Like [`print_streamed`], for any number of whole lines. A file or pipe gets the exact bytes.
pub(super) fn print_bytes(lines: &[u8]) -> Result<(), CliError> {
    if std::io::stdout().is_terminal() {
        return write_unescaped(printable_lines(&String::from_utf8_lossy(lines)).as_bytes());
    }
    write_unescaped(lines)
}

/// Does nothing unless the output is a terminal.
pub(super) fn clear_screen() -> Result<(), CliError> {
    if std::io::stdout().is_terminal() { write_unescaped(b"\x1b[H\x1b[2J") } else { Ok(()) }
}

fn write_unescaped(bytes: &[u8]) -> Result<(), CliError> {
    let mut out = std::io::stdout().lock();
    out.write_all(bytes).and_then(|()| out.flush()).map_err(|source| {
        let is_unread = source.kind() == ErrorKind::BrokenPipe;
        if is_unread { CliError::Unread } else { CliError::Io { what: "cannot write".to_owned(), source } }
    })
}

/// Writes to stderr. A failure has no place to be reported.
pub(super) fn diagnose(text: Arguments<'_>) {
    let _ = std::io::stderr().write_all(printable_lines(&text.to_string()).as_bytes());
}

/// Asks a question on the terminal. Without one, the answer is no.
pub(super) fn is_confirmed(question: &str) -> bool {
    if !std::io::stdin().is_terminal() {
        return false;
    }

    eprint!("{question} [y/N] ");
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).is_ok() && matches!(answer.trim().to_lowercase().as_str(), "y" | "yes")
}

pub(super) fn print_pretty(value: &Value) -> Result<(), CliError> {
    print(format_args!("{value:#}"))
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

pub(super) fn print_table(mut table: Table) -> Result<(), CliError> {
    table.discover_columns();
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    print(table.trim_fmt())
}

/// A cell that is aligned to the right.
pub(super) fn number(text: String) -> Cell {
    Cell::new(text).set_alignment(CellAlignment::Right)
}

/// Formats an optional field, or `-` if it is null.
pub(super) fn or_dash(text: Option<&str>) -> String {
    text.map_or_else(|| "-".to_owned(), printable)
}

/// A count with its noun, such as "1 document" or "2 documents". The noun must have a regular plural.
pub(super) fn counted(count: impl Display, noun: &str) -> String {
    let count = count.to_string();
    let ending = if count == "1" { "" } else { "s" };
    format!("{count} {noun}{ending}")
}

pub(super) fn yes_or_no(is_so: bool) -> &'static str {
    if is_so { "yes" } else { "no" }
}

pub(super) fn shortened(text: &str, characters: usize) -> String {
    match text.char_indices().nth(characters) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

/// The start of a hash or id.
pub(super) fn abbreviated(text: &str) -> String {
    shortened(&printable(text), 12)
}

/// Warns of likely mistakes in a query. The command judges it itself, so that this also works with a server of an
/// earlier release.
pub(super) fn warn_of_typos(conditions: &[String], order: Option<&str>) {
    for warning in knot_domain::documents::search::Outline::of(conditions, order).warnings {
        eprintln!("warning: {}", printable(&warning));
    }
}
