//! Turns CSV rows into documents. The start of the input decides the separator and the header.
//!
//! The column types come from a *survey*, a first pass over all rows, if the input can be read twice, and otherwise
//! from its start.
//!
//! The caller takes a `Csv` through these steps:
//!
//! 1. `detect` finds and consumes the header.
//! 2. The columns observe cells. Either `adopt` takes over what another `Csv` has seen in its `survey`, or
//!    `survey_start` looks ahead at the first rows.
//! 3. `decide_types` fixes the type of each column.
//! 4. `poll` returns one document for each row.

mod header;

use std::mem;

use serde_json::{Map, Value};

use self::header::{column_names, ensure_table, key_column, selects};
use super::Options;
use super::column::{Column, Locale};
use super::input::{Input, Problem, RECORD_BYTES_MAX, RawRecord, is_line_end, line_ends};
use super::keys::KEY_FIELDS;
use super::rows::{COLUMNS_MAX, Charset, Row, Rows};

/// The *sample* is the start of the input, up to this many bytes and [`SAMPLE_ROWS`] rows.
const SAMPLE_BYTES: usize = 256 << 10;
const SAMPLE_ROWS: usize = 1_000;
/// A row whose first cell is one of these words looks like totals.
const TOTALS: [&str; 4] = ["total", "totals", "grand total", "sum"];

/// Reads the rows that follow the header.
#[derive(Debug)]
pub(super) struct Csv {
    rows: Rows,
    columns: Vec<Column>,
    locale: Locale,
    /// The fewest cells that a row must have. It may leave out unnamed columns at the end.
    cells_min: usize,
    key_column: Option<usize>,
    /// The number of rows in the sample after the header.
    sample_rows: usize,
    charset: Charset,
    /// The line of the latest row, if that row looks like totals.
    totals_line: Option<u64>,
    /// There is at most one warning for each column, and three for the file.
    warnings: Vec<String>,
}

impl Csv {
    /// Consumes the header once the sample has arrived. The header must have the key column, unless keys are generated.
    pub(super) fn detect(input: &mut Input, options: &Options) -> Result<Option<Self>, Problem> {
        let Some(start) = input.sample("sep=;\r\n".len() + SAMPLE_BYTES) else { return Ok(None) };
        if options.format.is_none() && start.contains(&0) {
            return Err(Problem::new("the input is binary", "convert it to JSON or CSV"));
        }

        let keys = key_names(options);
        let header::Location { separator, row: index } = header::locate(input, &keys)?;
        let rows = sample(input, separator, SAMPLE_ROWS);
        if keys.is_empty() && options.format.is_none() {
            ensure_table(&rows[index..])?;
        }

        let header = &rows[index];
        let mut csv = Self {
            rows: Rows::new(separator),
            columns: Vec::new(),
            locale: Locale { separator, given: options.decimal, has_decimal_commas: false },
            cells_min: header.width(),
            key_column: key_column(header, &keys),
            sample_rows: rows.len() - index - 1,
            charset: Charset::Ascii,
            totals_line: None,
            warnings: Vec::new(),
        };
        for row in &rows {
            csv.track_charset(row)?;
        }

        csv.skip_titles(input, &rows[..index]);
        csv.add_columns(header, options).map_err(|problem| problem.at(input.line()))?;
        input.take(header.bytes);
        Ok(Some(csv))
    }

    /// Observes the rows of the sample without consuming them.
    pub(super) fn survey_start(&mut self, input: &Input) {
        let mut line = input.line();
        let mut text = input.rest();
        let mut rows = Rows::new(self.locale.separator);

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
        if !self.names().eq(surveyed.names()) {
            return Err(Problem::new("the file changed while it was read", "repeat the import"));
        }
        self.columns = surveyed.columns;
        Ok(())
    }

    /// Decides the column types from the observed rows.
    pub(super) fn decide_types(&mut self) -> Result<(), Problem> {
        self.locale.has_decimal_commas = self.columns.iter().any(Column::has_decimal_commas);
        for column in &mut self.columns {
            self.warnings.extend(column.decide_type(self.locale)?);
        }
        Ok(())
    }

    /// Returns the next row as a record, or `None` if no complete row has arrived.
    pub(super) fn poll(&mut self, input: &mut Input) -> Result<Option<RawRecord>, Problem> {
        if let Some((line, row)) = self.poll_row(input)? {
            // Each document repeats the names of its columns, so they count towards its size.
            let name_bytes: usize = self.names().take(row.cells.len()).map(str::len).sum();
            return Ok(Some(RawRecord { line, bytes: row.bytes + name_bytes, value: self.document(row, line) }));
        }

        if input.has_ended()
            && let Some(line) = self.totals_line.take()
        {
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

    fn names(&self) -> impl Iterator<Item = &str> {
        self.columns.iter().map(|column| column.name.as_str())
    }

    /// Consumes the rows above the header, with a warning unless they are empty.
    fn skip_titles(&mut self, input: &mut Input, titles: &[Row]) {
        input.take(titles.iter().map(|row| row.bytes).sum());
        if titles.iter().any(|row| row.filled_cells() > 0) {
            self.warnings.push(format!("the header is in line {}: the lines above it are ignored", input.line()));
        }
    }

    fn add_columns(&mut self, header: &Row, options: &Options) -> Result<(), Problem> {
        for (index, name) in column_names(header, &options.text)?.into_iter().enumerate() {
            let is_text = self.key_column == Some(index) || options.text.iter().any(|wanted| selects(wanted, &name));
            self.columns.push(Column::new(name, is_text));
        }
        Ok(())
    }

    /// Returns the next row with its line. Skips empty rows and repeated headers.
    fn poll_row(&mut self, input: &mut Input) -> Result<Option<(u64, Row)>, Problem> {
        loop {
            let line = input.line();
            let row = self.rows.poll(input.rest(), input.has_ended());
            let bytes_so_far = row.as_ref().map_or(input.rest().len(), |row| row.bytes);
            if bytes_so_far > RECORD_BYTES_MAX {
                return Err(Problem::too_long(RECORD_BYTES_MAX).at(line));
            }
            let Some(row) = row else { return Ok(None) };

            let spans_lines = input.take(row.bytes).trim_ascii_end().iter().any(is_line_end);
            self.track_charset(&row).map_err(|problem| problem.at(line))?;
            // An unclosed quote may have pulled the following rows into this one.
            if row.has_bad_quotes && spans_lines {
                return Err(bad_quotes().at(line));
            }

            let is_empty = row.filled_cells() == 0 && !row.has_bad_quotes;
            if !is_empty && !self.repeats_header(&row) {
                return Ok(Some((line, row)));
            }
        }
    }

    /// Shows the cells of `row` to their columns.
    fn observe(&mut self, line: u64, row: &Row) {
        // A row that is not imported, such as one of units, says nothing about the types.
        if self.check(row).is_err() || self.repeats_header(row) {
            return;
        }

        for (column, cell) in self.columns.iter_mut().zip(&row.cells) {
            if !cell.is_empty() {
                column.observe(line, cell);
            }
        }
    }

    /// Whether `row` equals the header, as in concatenated files. A single column is too little evidence.
    fn repeats_header(&self, row: &Row) -> bool {
        let cells = row.cells.iter().map(|cell| cell.trim_start_matches('\u{feff}').trim());
        self.columns.len() > 1 && cells.eq(self.names())
    }

    /// Fails unless `row` and all earlier rows have the same known encoding.
    fn track_charset(&mut self, row: &Row) -> Result<(), Problem> {
        let charset = self.charset.combine(row.charset);
        if charset == Charset::Unknown {
            return Err(Problem::new(
                "the encoding is not UTF-8, UTF-16 or Windows-1252",
                "save the file as CSV UTF-8",
            ));
        }

        if charset == Charset::Windows1252 && self.charset != Charset::Windows1252 {
            self.warnings.push("the input is not UTF-8 and is read as Windows-1252: check its accents".to_owned());
        }
        self.charset = charset;
        Ok(())
    }

    /// Checks that `row` can become a document.
    fn check(&self, row: &Row) -> Result<(), Problem> {
        if row.has_bad_quotes {
            return Err(bad_quotes());
        }

        let has_surplus = row.cells.iter().skip(self.columns.len()).any(|cell| !cell.is_empty());
        if has_surplus || !(self.cells_min..=COLUMNS_MAX).contains(&row.cells.len()) {
            let error = format!("the row has {} cells, but the header has {}", row.cells.len(), self.columns.len());
            return Err(Problem::new(error, "add missing separators, and quote cells that contain one"));
        }

        if let Some(index) = self.key_column
            && row.cells[index].is_empty()
        {
            let error = format!("the key column `{}` is empty", self.columns[index].name);
            return Err(Problem::new(error, "fill it in, or remove a row of units or totals"));
        }
        Ok(())
    }

    /// Converts `row` into an object. An empty cell gives no field.
    fn document(&mut self, row: Row, line: u64) -> Result<Value, Problem> {
        self.check(&row)?;
        let is_totals = TOTALS.iter().any(|word| row.cells[0].eq_ignore_ascii_case(word));
        self.totals_line = if is_totals { Some(line) } else { None };

        let mut fields = Map::new();
        for (column, cell) in self.columns.iter_mut().zip(row.cells).filter(|(_, cell)| !cell.is_empty()) {
            fields.insert(column.name.clone(), column.read(line, cell, self.locale, &mut self.warnings)?);
        }
        Ok(Value::Object(fields))
    }
}

/// The names that the key column may have, best first. There are none if keys are generated.
fn key_names(options: &Options) -> Vec<&str> {
    if options.generate_keys {
        return Vec::new();
    }
    match &options.key {
        Some(key) => vec![key.as_str()],
        None => KEY_FIELDS.to_vec(),
    }
}

/// Parses up to `rows_max` complete rows of the sample, without consuming them.
fn sample(input: &Input, separator: u8, rows_max: usize) -> Vec<Row> {
    let is_whole = input.has_ended() && input.rest().len() <= SAMPLE_BYTES;
    let mut text = input.peek(SAMPLE_BYTES).unwrap_or_default();
    let mut reader = Rows::new(separator);

    let mut rows = Vec::new();
    while rows.len() < rows_max
        && let Some(row) = reader.poll(text, is_whole)
    {
        text = &text[row.bytes..];
        rows.push(row);
    }
    rows
}

fn bad_quotes() -> Problem {
    Problem::new("a quote is not closed, or text follows it", "write a quote inside a quoted cell as \"\"")
}
