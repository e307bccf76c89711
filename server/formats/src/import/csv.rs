//! Turns CSV rows into documents. The start of the input decides the separator and the header.
//!
//! The column types come from a survey of all rows if the input can be read twice, and otherwise from its start.

use std::collections::BTreeSet;
use std::mem;

use serde_json::{Map, Value};

use super::Options;
use super::column::{Column, Locale};
use super::input::{Input, Item, Problem, RECORD_BYTES_MAX, is_line_end, line_ends};
use super::keys::KEY_FIELDS;
use super::rows::{COLUMNS_MAX, Charset, Row, Rows};

const SAMPLE_BYTES: usize = 256 << 10;
const SAMPLE_ROWS: usize = 1_000;
const TITLE_ROWS_MAX: usize = 20;
const NAME_BYTES_MAX: usize = 1_024;
/// The last wins a tie.
const SEPARATORS: [u8; 4] = *b"|\t;,";
const TOTALS: [&str; 4] = ["total", "totals", "grand total", "sum"];

#[derive(Debug)]
pub(super) struct Csv {
    rows: Rows,
    columns: Vec<Column>,
    locale: Locale,
    /// Excludes unnamed columns at the end.
    cells_min: usize,
    key_column: Option<usize>,
    /// Excludes the header.
    sample_rows: usize,
    charset: Charset,
    /// Set if the latest row looks like totals.
    totals_line: Option<u64>,
    /// At most one per column, and three per file.
    warnings: Vec<String>,
}

impl Csv {
    /// Consumes the header once the sample has arrived. The header must have the key column, unless keys are generated.
    pub(super) fn detect(input: &mut Input, options: &Options) -> Result<Option<Self>, Problem> {
        let Some(start) = input.sample("sep=;\r\n".len() + SAMPLE_BYTES) else { return Ok(None) };
        if options.format.is_none() && start.contains(&0) {
            return Err(Problem::new("the input is binary", "convert it to JSON or CSV"));
        }
        let keys = options.key.as_deref().map_or(KEY_FIELDS.to_vec(), |key| vec![key]);
        let keys = if options.generate_keys { &[][..] } else { &keys[..] };
        let mut separators = SEPARATORS.to_vec();
        if let [b's', b'e', b'p', b'=', separator, b'\n' | b'\r', ..] = *start {
            separators = vec![separator];
            input.take("sep=;".len());
            input.take(if input.rest().starts_with(b"\r\n") { 2 } else { 1 });
        }
        let headers = separators.into_iter().filter_map(|separator| {
            let rows = sample(input, separator, TITLE_ROWS_MAX);
            find_header(&rows, keys).map(|index| (table_rank(&rows[index..]), separator, index))
        });
        let Some((_, separator, index)) = headers.max_by_key(|(rank, ..)| *rank) else {
            let found = String::from_utf8_lossy(input.first_line().unwrap_or_default());
            return Err(Problem::no_key(format!("the CSV header {found:?} has no column `{}`", keys.join("` or `"))));
        };
        let rows = sample(input, separator, SAMPLE_ROWS);
        if keys.is_empty() && options.format.is_none() {
            ensure_table(&rows[index..])?;
        }
        let (titles, header, body) = (&rows[..index], &rows[index], &rows[index + 1..]);
        let mut csv = Self {
            rows: Rows::new(separator),
            columns: Vec::new(),
            locale: Locale { separator, given: options.decimal, has_decimal_commas: false },
            cells_min: header.width(),
            key_column: key_column(header, keys),
            sample_rows: body.len(),
            charset: Charset::Ascii,
            totals_line: None,
            warnings: Vec::new(),
        };
        rows.iter().try_for_each(|row| csv.note_charset(row))?;
        input.take(titles.iter().map(|row| row.bytes).sum());
        if titles.iter().any(|row| row.filled_cells() > 0) {
            csv.warnings.push(format!("the header is in line {}: the lines above it are ignored", input.line()));
        }
        let names = names(header, &options.text).map_err(|problem| problem.at(input.line()))?;
        for (index, name) in names.into_iter().enumerate() {
            let is_text = csv.key_column == Some(index) || options.text.iter().any(|wanted| selects(wanted, &name));
            csv.columns.push(Column::new(name, is_text));
        }
        input.take(header.bytes);
        Ok(Some(csv))
    }

    /// Observes the rows of the sample without consuming them.
    pub(super) fn survey_start(&mut self, input: &Input) {
        let (mut line, mut text, mut rows) = (input.line(), input.rest(), Rows::new(self.locale.separator));
        for _ in 0..self.sample_rows {
            let Some(row) = rows.poll(text, true) else { break };
            self.observe(line, &row);
            line += line_ends(&text[..row.bytes], false);
            text = &text[row.bytes..];
        }
    }

    /// Consumes and observes the rows that have arrived.
    pub(super) fn survey(&mut self, input: &mut Input) -> Result<(), Problem> {
        while let Some((line, row)) = self.poll_row(input)? {
            self.observe(line, &row);
        }
        Ok(())
    }

    /// Takes the observations of a survey, unless the header has changed since.
    pub(super) fn adopt(&mut self, surveyed: Self) -> Result<(), Problem> {
        if !self.columns.iter().map(|column| &column.name).eq(surveyed.columns.iter().map(|column| &column.name)) {
            return Err(Problem::new("the file changed while it was read", "repeat the import"));
        }
        self.columns = surveyed.columns;
        Ok(())
    }

    /// Decides the column types from the observed rows.
    pub(super) fn settle(&mut self) -> Result<(), Problem> {
        self.locale.has_decimal_commas = self.columns.iter().any(Column::has_decimal_commas);
        for column in &mut self.columns {
            self.warnings.extend(column.settle(self.locale)?);
        }
        Ok(())
    }

    pub(super) fn poll(&mut self, input: &mut Input) -> Result<Option<Item>, Problem> {
        if let Some((line, row)) = self.poll_row(input)? {
            let names: usize = self.columns.iter().take(row.cells.len()).map(|column| column.name.len()).sum();
            return Ok(Some(Item { line, bytes: row.bytes + names, value: self.document(row, line) }));
        }
        if let Some(line) = self.totals_line.take_if(|_| input.has_ended()) {
            self.warnings.push(format!("line {line} looks like a totals row, but is read as a document"));
        }
        Ok(None)
    }

    pub(super) fn key_name(&self) -> Option<&str> {
        self.key_column.map(|index| self.columns[index].name.as_str())
    }

    pub(super) fn take_warnings(&mut self) -> Vec<String> {
        mem::take(&mut self.warnings)
    }

    /// Skips empty rows and repeated headers.
    fn poll_row(&mut self, input: &mut Input) -> Result<Option<(u64, Row)>, Problem> {
        loop {
            let (line, row) = (input.line(), self.rows.poll(input.rest(), input.has_ended()));
            if row.as_ref().map_or(input.rest().len(), |row| row.bytes) > RECORD_BYTES_MAX {
                return Err(Problem::too_long(RECORD_BYTES_MAX).at(line));
            }
            let Some(row) = row else { return Ok(None) };
            let spans_lines = input.take(row.bytes).trim_ascii_end().iter().any(is_line_end);
            self.note_charset(&row).map_err(|problem| problem.at(line))?;
            // An unclosed quote may have pulled the following rows into this one.
            if row.has_bad_quotes && spans_lines {
                return Err(bad_quotes().at(line));
            }
            if (row.filled_cells() > 0 || row.has_bad_quotes) && !self.repeats_header(&row) {
                return Ok(Some((line, row)));
            }
        }
    }

    /// A row that is not imported, such as one of units, says nothing about the types.
    fn observe(&mut self, line: u64, row: &Row) {
        if self.check(row).is_ok() && !self.repeats_header(row) {
            let cells = self.columns.iter_mut().zip(&row.cells).filter(|(_, cell)| !cell.is_empty());
            cells.for_each(|(column, cell)| column.observe(line, cell));
        }
    }

    /// As in concatenated files. A single column is too little evidence.
    fn repeats_header(&self, row: &Row) -> bool {
        let cells = row.cells.iter().map(|cell| cell.trim_start_matches('\u{feff}').trim());
        self.columns.len() > 1 && cells.eq(self.columns.iter().map(|column| column.name.as_str()))
    }

    fn note_charset(&mut self, row: &Row) -> Result<(), Problem> {
        let charset = self.charset.and(row.charset);
        if charset == Charset::Unknown {
            return Err(Problem::new(
                "the encoding is not UTF-8, UTF-16 or Windows-1252",
                "save the file as CSV UTF-8",
            ));
        }
        if mem::replace(&mut self.charset, charset) != charset && charset == Charset::Windows1252 {
            self.warnings.push("the input is not UTF-8 and is read as Windows-1252: check its accents".to_owned());
        }
        Ok(())
    }

    fn check(&self, row: &Row) -> Result<(), Problem> {
        if row.has_bad_quotes {
            return Err(bad_quotes());
        }
        let has_surplus = row.cells.iter().skip(self.columns.len()).any(|cell| !cell.is_empty());
        if has_surplus || !(self.cells_min..=COLUMNS_MAX).contains(&row.cells.len()) {
            let error = format!("the row has {} cells, but the header has {}", row.cells.len(), self.columns.len());
            return Err(Problem::new(error, "add missing separators, and quote cells that contain one"));
        }
        if let Some(index) = self.key_column.filter(|index| row.cells[*index].is_empty()) {
            let error = format!("the key column `{}` is empty", self.columns[index].name);
            return Err(Problem::new(error, "fill it in, or remove a row of units or totals"));
        }
        Ok(())
    }

    fn document(&mut self, row: Row, line: u64) -> Result<Value, Problem> {
        self.check(&row)?;
        self.totals_line = TOTALS.iter().any(|word| row.cells[0].eq_ignore_ascii_case(word)).then_some(line);
        let mut fields = Map::new();
        for (column, cell) in self.columns.iter_mut().zip(row.cells).filter(|(_, cell)| !cell.is_empty()) {
            fields.insert(column.name.clone(), column.read(line, cell, self.locale, &mut self.warnings)?);
        }
        Ok(Value::Object(fields))
    }
}

fn sample(input: &Input, separator: u8, rows_max: usize) -> Vec<Row> {
    let is_whole = input.has_ended() && input.rest().len() <= SAMPLE_BYTES;
    let (mut text, mut rows) = (input.rest().chunks(SAMPLE_BYTES).next().unwrap_or_default(), Rows::new(separator));
    let next = || rows.poll(text, is_whole).inspect(|row| text = &text[row.bytes..]);
    std::iter::from_fn(next).take(rows_max).collect()
}

/// Titles are narrower than the header. This also rules out a data row that contains `ID`.
fn find_header(rows: &[Row], keys: &[&str]) -> Option<usize> {
    if keys.is_empty() {
        let widest = rows.iter().map(Row::width).max()?;
        // A title is padded with empty cells, unlike the header of a single column.
        let is_header = |row: &Row| 2 * row.width() > widest || 2 * row.width() == widest && row.cells.len() < widest;
        return rows.iter().position(|row| is_header(row) || widest == 0);
    }
    let index = rows.iter().position(|row| key_column(row, keys).is_some())?;
    rows[..index].iter().all(|title| title.filled_cells() < rows[index].filled_cells()).then_some(index)
}

/// Ranks a separator by the rows that it yields, header first. Decimal commas also split rows, but not the header.
fn table_rank(rows: &[Row]) -> (bool, usize, usize) {
    let header = &rows[0];
    let regular_rows = rows.iter().filter(|row| (header.width()..=header.cells.len()).contains(&row.cells.len()));
    (header.filled_cells() > 1, regular_rows.count(), header.filled_cells())
}

/// Without a key column or a declared format, any text would pass as a table. `rows` begins with the header.
fn ensure_table(rows: &[Row]) -> Result<(), Problem> {
    let is_word = |c: char| c.is_alphanumeric() || " _-".contains(c);
    let is_name = |name: &String| name.starts_with(char::is_alphanumeric) && name.chars().all(is_word);
    let (has_columns, regular_rows, _) = table_rank(rows);
    let filled_rows = rows.iter().filter(|row| row.filled_cells() > 0).count();
    if 2 * regular_rows > filled_rows && (has_columns || rows[0].cells.first().is_some_and(is_name)) {
        return Ok(());
    }
    let hint = "convert it to JSON or CSV; if it is CSV, name the file *.csv (Content-Type: text/csv)";
    Err(Problem::new("the format of the input is not recognised", hint))
}

fn key_column(header: &Row, keys: &[&str]) -> Option<usize> {
    let names = || header.cells.iter().map(|name| name.trim());
    let in_any_case = |key: &str| names().position(|name| name.eq_ignore_ascii_case(key));
    keys.iter().find_map(|key| names().position(|name| name == *key).or_else(|| in_any_case(key)))
}

fn names(header: &Row, text: &[String]) -> Result<Vec<String>, Problem> {
    if header.has_bad_quotes {
        return Err(bad_quotes());
    }
    if header.cells.len() > COLUMNS_MAX || header.cells.iter().any(|name| name.len() > NAME_BYTES_MAX) {
        let error = format!("the header exceeds {COLUMNS_MAX} columns, or a name exceeds {NAME_BYTES_MAX} bytes");
        return Err(Problem::new(error, "shorten it"));
    }
    let name = |(index, cell): (usize, &String)| match cell.trim() {
        "" => format!("column_{}", index + 1),
        name => name.to_owned(),
    };
    let names: Vec<String> = header.cells.iter().enumerate().map(name).collect();
    let mut seen = BTreeSet::new();
    if let Some(name) = names.iter().find(|name| !seen.insert(*name)) {
        return Err(Problem::new(format!("two columns are named `{name}`"), "rename one"));
    }
    if let Some(wanted) = text.iter().find(|wanted| !names.iter().any(|name| selects(wanted, name))) {
        return Err(Problem::new(format!("there is no column `{wanted}`"), "correct --text (?text=)"));
    }
    Ok(names)
}

fn selects(wanted: &str, name: &str) -> bool {
    wanted == "*" || wanted.eq_ignore_ascii_case(name)
}

fn bad_quotes() -> Problem {
    Problem::new("a quote is not closed, or text follows it", "write a quote inside a quoted cell as \"\"")
}
