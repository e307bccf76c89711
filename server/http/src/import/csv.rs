//! Turns CSV rows into documents. The start of the input decides the separator, the header and the column types.

use std::collections::BTreeSet;
use std::mem;

use serde_json::{Map, Value};

use super::column::{ColumnType, Decimal};
use super::input::{Input, Item, Problem, RECORD_BYTES_MAX};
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
    /// Excludes unnamed columns at the end.
    cells_min: usize,
    key_column: Option<usize>,
    charset: Charset,
    /// Set if the latest row looks like totals.
    totals_line: Option<u64>,
    /// At most one per column, and three per file.
    warnings: Vec<String>,
}

#[derive(Debug)]
struct Column {
    name: String,
    kind: ColumnType,
    has_warned: bool,
}

impl Csv {
    /// Consumes the header once the sample has arrived. The header must have one of `keys`, if there are any.
    pub(super) fn detect(
        input: &mut Input,
        keys: &[&str],
        text: &[String],
        decimal: Option<Decimal>,
    ) -> Result<Option<Self>, Problem> {
        if input.rest().len() <= SAMPLE_BYTES && !input.has_ended() {
            return Ok(None);
        }
        let mut separators = SEPARATORS.to_vec();
        if let [b's', b'e', b'p', b'=', separator, b'\n', ..] = *input.rest() {
            separators = vec![separator];
            input.take("sep=;\n".len());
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
        let (titles, header, body) = (&rows[..index], &rows[index], &rows[index + 1..]);
        let mut csv = Self {
            rows: Rows::new(separator),
            columns: Vec::new(),
            cells_min: header.width(),
            key_column: key_column(header, keys),
            charset: Charset::Ascii,
            totals_line: None,
            warnings: Vec::new(),
        };
        rows.iter().try_for_each(|row| csv.note_charset(row))?;
        input.take(titles.iter().map(|row| row.bytes).sum());
        if titles.iter().any(|row| row.filled_cells() > 0) {
            csv.warnings.push(format!("the header is in line {}: the lines above it are ignored", input.line()));
        }
        for (index, name) in names(header, text).map_err(|problem| problem.at(input.line()))?.into_iter().enumerate() {
            let is_text = csv.key_column == Some(index) || text.iter().any(|wanted| selects(wanted, &name));
            let cells = body.iter().filter_map(|row| row.cells.get(index)).filter(|cell| !cell.is_empty());
            let cells: Vec<&str> = cells.map(String::as_str).collect();
            let kind = if is_text { ColumnType::Text } else { ColumnType::infer(&name, &cells, separator, decimal)? };
            csv.columns.push(Column { name, kind, has_warned: false });
        }
        input.take(header.bytes);
        Ok(Some(csv))
    }

    pub(super) fn poll(&mut self, input: &mut Input) -> Result<Option<Item>, Problem> {
        loop {
            let (line, row) = (input.line(), self.rows.poll(input.rest(), input.has_ended()));
            if row.as_ref().map_or(input.rest().len(), |row| row.bytes) > RECORD_BYTES_MAX {
                return Err(Problem::too_long(RECORD_BYTES_MAX).at(line));
            }
            let Some(row) = row else { break };
            let spans_lines = input.take(row.bytes).trim_ascii_end().contains(&b'\n');
            self.note_charset(&row).map_err(|problem| problem.at(line))?;
            // An unclosed quote may have pulled the following rows into this one.
            if row.has_bad_quotes && spans_lines {
                return Err(bad_quotes().at(line));
            }
            if (row.filled_cells() > 0 || row.has_bad_quotes) && !self.repeats_header(&row) {
                let names: usize = self.columns.iter().take(row.cells.len()).map(|column| column.name.len()).sum();
                return Ok(Some(Item { line, bytes: row.bytes + names, value: self.document(row, line) }));
            }
        }
        if let Some(line) = self.totals_line.take_if(|_| input.has_ended()) {
            self.warnings.push(format!("line {line} looks like a totals row, but is read as a document"));
        }
        Ok(None)
    }

    pub(super) fn take_warnings(&mut self) -> Vec<String> {
        mem::take(&mut self.warnings)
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

    fn document(&mut self, row: Row, line: u64) -> Result<Value, Problem> {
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
        self.totals_line = TOTALS.iter().any(|word| row.cells[0].eq_ignore_ascii_case(word)).then_some(line);
        let mut fields = Map::new();
        for (column, cell) in self.columns.iter_mut().zip(row.cells).filter(|(_, cell)| !cell.is_empty()) {
            let Column { name, kind, has_warned } = column;
            kind.check(name, &cell)?;
            let value = kind.read(&cell);
            if value.is_none() && *kind != ColumnType::Text && !mem::replace(has_warned, true) {
                let expected = if *kind == ColumnType::Boolean { "true or false" } else { "a plain number" };
                self.warnings.push(format!(
                    "line {line}: `{cell:.40}` in column `{name}` is not {expected}, so such cells stay text; see --text and --decimal"
                ));
            }
            fields.insert(name.clone(), value.unwrap_or(Value::String(cell)));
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

fn key_column(header: &Row, keys: &[&str]) -> Option<usize> {
    keys.iter().find_map(|key| header.cells.iter().position(|name| name.trim().eq_ignore_ascii_case(key)))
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
