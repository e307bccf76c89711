//! Finds the separator and the header of a CSV file, and names its columns.
//!
//! A spreadsheet may have *titles*: rows above the header that are no part of the table.

use std::collections::BTreeSet;

use super::{bad_quotes, sample};
use crate::import::input::{Input, Problem};
use crate::import::rows::{COLUMNS_MAX, Row};

const TITLE_ROWS_MAX: usize = 20;
const NAME_BYTES_MAX: usize = 1_024;
/// The separators to try. Of two that rank the same, the later one wins.
const SEPARATORS: [u8; 4] = *b"|\t;,";

/// Where the header is.
pub(super) struct Location {
    pub(super) separator: u8,
    /// The header's index among the rows, which is also the number of titles.
    pub(super) row: usize,
}

/// How well a separator divides the input into a table. Greater is better, and earlier fields weigh more.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TableRank {
    /// The separator splits the header. Decimal commas also split rows, but not the header.
    has_columns: bool,
    /// The number of rows that are as wide as the header, including the header itself.
    regular_rows: usize,
    named_columns: usize,
}

impl TableRank {
    /// Ranks `rows`, which begin with the header.
    fn new(rows: &[Row]) -> Self {
        let header = &rows[0];
        let regular_widths = header.width()..=header.cells.len();
        Self {
            has_columns: header.filled_cells() > 1,
            regular_rows: rows.iter().filter(|row| regular_widths.contains(&row.cells.len())).count(),
            named_columns: header.filled_cells(),
        }
    }
}

/// Finds the header with the separator that ranks best. Unless `keys` is empty, the header must have one of them.
pub(super) fn locate(input: &mut Input, keys: &[&str]) -> Result<Location, Problem> {
    let separators = match take_declared_separator(input) {
        Some(separator) => vec![separator],
        None => SEPARATORS.to_vec(),
    };

    let candidates = separators.into_iter().filter_map(|separator| {
        let rows = sample(input, separator, TITLE_ROWS_MAX);
        let row = if keys.is_empty() { find_by_width(&rows) } else { find_by_key(&rows, keys) }?;
        Some((TableRank::new(&rows[row..]), Location { separator, row }))
    });

    let Some((_, best)) = candidates.max_by_key(|(rank, _)| *rank) else {
        let found = String::from_utf8_lossy(input.first_line().unwrap_or_default());
        return Err(Problem::no_key(format!("the CSV header {found:?} has no column `{}`", keys.join("` or `"))));
    };
    Ok(best)
}

/// Fails unless `rows`, which begin with the header, look like a table. Without a key column or a declared format,
/// any text would otherwise pass as one.
pub(super) fn ensure_table(rows: &[Row]) -> Result<(), Problem> {
    let rank = TableRank::new(rows);
    let filled_rows = rows.iter().filter(|row| row.filled_cells() > 0).count();
    let is_mostly_regular = 2 * rank.regular_rows > filled_rows;
    let has_header = rank.has_columns || rows[0].cells.first().is_some_and(|cell| looks_like_name(cell));
    if is_mostly_regular && has_header {
        return Ok(());
    }

    let hint = "convert it to JSON or CSV; if it is CSV, name the file *.csv (Content-Type: text/csv)";
    Err(Problem::new("the format of the input is not recognised", hint))
}

/// The index of the column with the first of `keys` that the header has. The exact letter case is preferred.
pub(super) fn key_column(header: &Row, keys: &[&str]) -> Option<usize> {
    keys.iter().find_map(|key| {
        let exact = header.cells.iter().position(|name| name.trim() == *key);
        exact.or_else(|| header.cells.iter().position(|name| name.trim().eq_ignore_ascii_case(key)))
    })
}

/// The names of the columns. They must be distinct, and each item of `text` (the option `--text`) must select one.
pub(super) fn column_names(header: &Row, text: &[String]) -> Result<Vec<String>, Problem> {
    if header.has_bad_quotes {
        return Err(bad_quotes());
    }
    if header.cells.len() > COLUMNS_MAX || header.cells.iter().any(|name| name.len() > NAME_BYTES_MAX) {
        let error = format!("the header exceeds {COLUMNS_MAX} columns, or a name exceeds {NAME_BYTES_MAX} bytes");
        return Err(Problem::new(error, "shorten it"));
    }

    let names: Vec<String> = header.cells.iter().enumerate().map(|(index, cell)| column_name(index, cell)).collect();
    let mut seen = BTreeSet::new();
    if let Some(name) = names.iter().find(|name| !seen.insert(*name)) {
        return Err(Problem::new(format!("two columns are named `{name}`"), "rename one"));
    }

    if let Some(wanted) = text.iter().find(|wanted| !names.iter().any(|name| selects(wanted, name))) {
        return Err(Problem::new(format!("there is no column `{wanted}`"), "correct --text (?text=)"));
    }
    Ok(names)
}

/// Whether `wanted`, an item of `--text`, selects the column `name`.
pub(super) fn selects(wanted: &str, name: &str) -> bool {
    wanted == "*" || wanted.eq_ignore_ascii_case(name)
}

/// Consumes a first line such as `sep=;`, and returns the separator that it names.
fn take_declared_separator(input: &mut Input) -> Option<u8> {
    let [b's', b'e', b'p', b'=', separator, b'\n' | b'\r', ..] = *input.rest() else {
        return None;
    };

    input.take("sep=;".len());
    let line_end_bytes = if input.rest().starts_with(b"\r\n") { 2 } else { 1 };
    input.take(line_end_bytes);
    Some(separator)
}

/// Finds the first row that has a key column.
fn find_by_key(rows: &[Row], keys: &[&str]) -> Option<usize> {
    let index = rows.iter().position(|row| key_column(row, keys).is_some())?;

    // Titles are narrower than the header. This rules out a data row that contains `ID`.
    let follows_only_titles = rows[..index].iter().all(|title| title.filled_cells() < rows[index].filled_cells());
    if follows_only_titles { Some(index) } else { None }
}

/// Finds the first row that is too wide for a title.
fn find_by_width(rows: &[Row]) -> Option<usize> {
    let widest = rows.iter().map(Row::width).max()?;
    if widest == 0 {
        return Some(0);
    }

    rows.iter().position(|row| {
        // A title is padded with empty cells, unlike the header of a single column.
        let is_padded = row.cells.len() >= widest;
        2 * row.width() > widest || (2 * row.width() == widest && !is_padded)
    })
}

fn looks_like_name(cell: &str) -> bool {
    cell.starts_with(char::is_alphanumeric) && cell.chars().all(|c| c.is_alphanumeric() || " _-".contains(c))
}

fn column_name(index: usize, cell: &str) -> String {
    match cell.trim() {
        "" => format!("column_{}", index + 1),
        name => name.to_owned(),
    }
}
