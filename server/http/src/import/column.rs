//! Infers one type for each CSV column, so that postcode 75001 stays text beside 01234.

use serde::Deserialize;
use serde_json::Value;

use super::input::Problem;
use crate::json;

const NUMBER_BYTES_MAX: usize = 64;
/// Doubles below this are exact integers.
const EXACT_MAX: f64 = 9e15;

/// The decimal separator in CSV.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Decimal {
    Point,
    Comma,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ColumnType {
    Text,
    Boolean,
    Number(Decimal),
    /// Numbers whose sample did not show the decimal separator. Holds the cell separator.
    UndecidedNumber(u8),
}

impl ColumnType {
    /// The type of most `cells`, which are not empty.
    pub(super) fn infer(name: &str, cells: &[&str], separator: u8, given: Option<Decimal>) -> Result<Self, Problem> {
        if cells.iter().any(|cell| is_code(cell)) {
            return Ok(Self::Text);
        }
        let count = |kind: Self| cells.iter().filter(|cell| kind.read(cell).is_some()).count();
        let (point, comma) = (Self::Number(Decimal::Point), Self::Number(Decimal::Comma));
        let number = match given {
            Some(decimal) => Self::Number(decimal),
            None if separator != b',' && count(comma) > count(point) => comma,
            None => point,
        };
        let kind = [number, Self::Boolean].into_iter().find(|kind| 2 * count(*kind) > cells.len());
        if kind == Some(point) && given.is_none() && count(comma) == count(point) {
            let cell = cells.iter().find(|cell| is_ambiguous(cell, separator));
            return cell.map_or(Ok(Self::UndecidedNumber(separator)), |cell| Err(ambiguous(name, cell)));
        }
        Ok(kind.unwrap_or(Self::Text))
    }

    /// Rejects a cell after the sample that could be either of two numbers.
    pub(super) fn check(self, name: &str, cell: &str) -> Result<(), Problem> {
        let Self::UndecidedNumber(separator) = self else { return Ok(()) };
        let is_number = |decimal| number(cell, decimal).is_some();
        let has_two_readings = cell.contains(['.', ',']) && is_number(Decimal::Point) && is_number(Decimal::Comma);
        if has_two_readings && is_ambiguous(cell, separator) {
            return Err(ambiguous(name, cell));
        }
        Ok(())
    }

    /// `None` keeps the text.
    pub(super) fn read(self, cell: &str) -> Option<Value> {
        match self {
            Self::Text => None,
            Self::Boolean => cell.to_ascii_lowercase().parse().ok().map(Value::Bool),
            Self::Number(_) | Self::UndecidedNumber(_) if is_code(cell) => None,
            Self::Number(decimal) => number(cell, decimal),
            Self::UndecidedNumber(_) => number(cell, Decimal::Point),
        }
    }
}

fn ambiguous(name: &str, cell: &str) -> Problem {
    let error = format!("`{cell}` in column `{name}` may have a decimal or a thousands separator");
    Problem::new(error, "pass --decimal point or --decimal comma (?decimal=)")
}

/// Digits that a number would not preserve.
fn is_code(cell: &str) -> bool {
    let digits = cell.strip_prefix('+').unwrap_or(cell);
    let is_digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    // Spreadsheets write an exponent with its sign, so `12E3` is a part number.
    let has_letter = cell.split_once('E').is_some_and(|(head, tail)| is_digits(head) && is_digits(tail));
    has_letter && number(cell, Decimal::Point).is_some() || is_digits(digits) && number(cell, Decimal::Point).is_none()
}

/// Spreadsheets separate with semicolons where the decimal separator is a comma.
fn is_ambiguous(cell: &str, separator: u8) -> bool {
    (separator == b';' || separator != b',' && cell.contains(','))
        && number(cell, Decimal::Point) != number(cell, Decimal::Comma)
}

fn number(cell: &str, decimal: Decimal) -> Option<Value> {
    let (sign, digits) = cell.strip_prefix(['-', '\u{2212}']).map_or(("", cell), |digits| ("-", digits));
    if cell.len() > NUMBER_BYTES_MAX || !digits.starts_with(|first: char| first.is_ascii_digit()) {
        return None;
    }
    let (point, thousands) = if decimal == Decimal::Point { ('.', ',') } else { (',', '.') };
    let (whole, fraction) = digits.split_once(point).map_or((digits, None), |(whole, rest)| (whole, Some(rest)));
    let groups: Vec<&str> = whole.split([thousands, '\u{A0}', '\u{202F}']).collect();
    let is_group = |group: &&str| group.len() == 3 && group.bytes().all(|byte| byte.is_ascii_digit());
    if groups.len() > 1 && (groups[0].len() > 3 || !groups[1..].iter().all(is_group)) {
        return None;
    }
    let text = [sign, &groups.concat(), fraction.map_or("", |_| "."), fraction.unwrap_or_default()].concat();
    let value = json::parse(&text).ok()?;
    // Spreadsheets write 12 as 12.0 or 1.2E+01.
    let integer = value.as_f64().filter(|float| value.is_f64() && float.fract() == 0.0 && float.abs() < EXACT_MAX);
    Some(integer.and_then(|float| float.to_string().parse::<i64>().ok()).map_or(value, Value::from))
}
