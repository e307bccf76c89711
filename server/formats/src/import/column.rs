//! Decides one type for each CSV column, so that postcode 75001 stays text beside 01234.
//!
//! Each cell has a [`Shape`], and the set of shapes decides the type. A cell alone often cannot: `1,250` is 1250 beside
//! `7.5`, 1.25 beside `7,5`, and unknown beside `7`.

mod evidence;
mod shape;

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

use self::evidence::{Evidence, Objection};
use self::shape::{Shape, normalize_loose, parse_boolean, parse_number};
use super::input::Problem;

/// The decimal separator in CSV.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Decimal {
    /// As in `1.5`.
    Point,
    /// As in `1,5`.
    Comma,
}

/// What the options and the other columns tell about numbers.
#[derive(Clone, Copy, Debug)]
pub(super) struct Locale {
    /// The byte between two cells.
    pub(super) separator: u8,
    /// The decimal separator that the user has named.
    pub(super) given: Option<Decimal>,
    /// Some column of the file has cells such as `7,5`, and no text.
    pub(super) has_decimal_commas: bool,
}

/// One column. It first observes cells, then decides its type, and then reads cells as values of that type.
#[derive(Clone, Debug)]
pub(super) struct Column {
    pub(super) name: String,
    /// The first cell of each shape.
    shapes: BTreeMap<Shape, Example>,
    cells: u64,
    text_cells: u64,
    kind: ColumnType,
    /// The column holds the key, or `--text` names it.
    is_always_text: bool,
    has_warned: bool,
}

/// A cell to quote in a message.
#[derive(Clone, Debug)]
struct Example {
    line: u64,
    cell: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ColumnType {
    Text,
    Boolean,
    Number(Decimal),
}

impl Column {
    pub(super) fn new(name: String, is_always_text: bool) -> Self {
        let shapes = BTreeMap::new();
        Self { name, shapes, cells: 0, text_cells: 0, kind: ColumnType::Text, is_always_text, has_warned: false }
    }

    /// Notes a cell that is not empty. Call it before [`Column::decide_type`].
    pub(super) fn observe(&mut self, line: u64, cell: &str) {
        if self.is_always_text {
            return;
        }

        let shape = Shape::from_cell(cell);
        self.cells += 1;
        self.text_cells += u64::from(shape == Shape::Text);
        self.shapes.entry(shape).or_insert_with(|| Example { line, cell: format!("{cell:.40}") });
    }

    pub(super) fn has_decimal_commas(&self) -> bool {
        self.shapes.contains_key(&Shape::Fraction(Decimal::Comma)) && self.text_cells == 0
    }

    /// Decides the type. Returns a warning if the column stays text although the user may expect otherwise.
    pub(super) fn decide_type(&mut self, locale: Locale) -> Result<Option<String>, Problem> {
        if self.shapes.is_empty() {
            return Ok(None);
        }

        let evidence = Evidence { observed: &self.shapes, added: None, locale };
        let (shape, remedy) = match evidence.decide() {
            Ok(kind) => {
                self.kind = kind;
                return Ok(None);
            }
            Err(Objection::Identifier) => return Ok(None),
            // At least half of the cells are text, so a column of text is no surprise.
            Err(Objection::Mixed(_)) if 2 * self.text_cells >= self.cells => return Ok(None),
            Err(Objection::Mixed(shape)) => (
                shape,
                "does not have the type of the other cells, so the column stays text; correct or empty such cells, or confirm with --text",
            ),
            Err(Objection::MaybeText(shape)) => (
                shape,
                "may not be a number, so the column stays text; pass --decimal for numbers, or confirm with --text",
            ),
            Err(Objection::UnsupportedNotation(shape)) => (
                shape,
                "is not a plain number that a document can hold, so the column stays text; save it without its format, or confirm with --text",
            ),
            Err(Objection::Ambiguous(shape)) => {
                let Example { line, cell } = &self.shapes[&shape];
                return Err(ambiguous(&self.name, cell).at(*line));
            }
        };
        let Example { line, cell } = &self.shapes[&shape];
        Ok(Some(format!("line {line}: `{cell}` in column `{}` {remedy}", self.name)))
    }

    /// Converts a cell. A cell of a shape that was not observed stays text, unless that shape fits the others.
    pub(super) fn read(
        &mut self,
        line: u64,
        cell: String,
        locale: Locale,
        warnings: &mut Vec<String>,
    ) -> Result<Value, Problem> {
        if self.kind == ColumnType::Text {
            return Ok(Value::String(cell));
        }

        let shape = Shape::from_cell(&cell);
        if !self.shapes.contains_key(&shape) && !self.admit_shape(shape, line, &cell, locale)? {
            if !self.has_warned {
                self.has_warned = true;
                warnings.push(format!(
                    "line {line}: `{cell:.40}` in column `{}` does not have the type of the earlier cells, so such cells stay text; to keep the whole column as text, repeat the import with --text",
                    self.name
                ));
            }
            return Ok(Value::String(cell));
        }

        let value = if let ColumnType::Number(decimal) = self.kind {
            parse_number(normalize_loose(&cell).as_ref().unwrap_or(&cell), decimal)
        } else {
            parse_boolean(&cell)
        };
        Ok(value.unwrap_or(Value::String(cell)))
    }

    /// Decides the type again, with the new shape of `cell`. Returns whether the column now includes that shape.
    fn admit_shape(&mut self, shape: Shape, line: u64, cell: &str, locale: Locale) -> Result<bool, Problem> {
        let evidence = Evidence { observed: &self.shapes, added: Some(shape), locale };
        let kind = match evidence.decide() {
            Ok(kind) => kind,
            Err(Objection::Ambiguous(_)) => return Err(ambiguous(&self.name, cell)),
            Err(_) => return Ok(false),
        };

        // With another decimal separator, an earlier cell such as `1.250` would have had another value.
        if kind != self.kind && self.shapes.contains_key(&Shape::Either(Decimal::Point)) {
            return Ok(false);
        }

        self.kind = kind;
        self.shapes.insert(shape, Example { line, cell: cell.to_owned() });
        Ok(true)
    }
}

fn ambiguous(name: &str, cell: &str) -> Problem {
    let error = format!("`{cell}` in column `{name}` may have a decimal or a thousands separator, or be no number");
    Problem::new(error, "pass --decimal point or --decimal comma (?decimal=), or name the column in --text (?text=)")
}
