//! Tells what one CSV cell looks like, and reads it as a number or a boolean.

use std::net::Ipv4Addr;

use serde_json::Value;

use super::Decimal::{self, Comma, Point};
use crate::json;

const NUMBER_BYTES_MAX: usize = 64;
/// Doubles below this are exact integers.
const EXACT_MAX: f64 = 9e15;
const EXACT_DIGITS: usize = 15;
const PHONE_DIGITS_MIN: usize = 7;

/// What a cell could be, judged without the other cells. "Separator" means the decimal separator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Shape {
    Text,
    /// Digits that a number would not preserve: `01234`, `+4930`, `1234e56`.
    Code,
    Boolean,
    /// The same number with either separator: `12`.
    Plain,
    /// Shows its decimal separator: `12.25`, `1.234,5`.
    Fraction(Decimal),
    /// One decimal: `1.9`. Beside a padded cell, it suggests versions, because programs write prices with a fixed
    /// number of digits.
    Short,
    /// Two decimals, of which the last is zero: `1.10`.
    Padded,
    /// A number only with thousands separators, and as likely a list or a version: `80,443,993`.
    Grouped(Decimal),
    /// An IPv4 address that looks grouped: `192.168.178.101`.
    Address,
    /// Two different numbers: `1,250`. Holds the separator that it contains.
    Either(Decimal),
    /// A number to some programs, and perhaps a calibre or a dialling code: `.73`, `+1.5`, `+49`. Holds the only
    /// separator with which it is a number.
    Loose(Option<Decimal>),
    /// A number in a notation that the import does not read: `12%`, `$5`, `(3.50)`, `1'250`, `1,23,456`. Also one that
    /// is too large for a document.
    Decorated,
}

impl Shape {
    pub(super) fn from_cell(cell: &str) -> Self {
        // This spares the most common cells two parses.
        if cell.len() <= EXACT_DIGITS && is_digits(cell) && !cell.starts_with('0') {
            return Self::Plain;
        }
        if let Some(loose) = Self::from_loose_number(cell) {
            return loose;
        }
        if is_code(cell) {
            return Self::Code;
        }

        match (parse_number(cell, Point), parse_number(cell, Comma)) {
            (None, None) if parse_boolean(cell).is_some() => Self::Boolean,
            (None, None) if is_decorated(cell) => Self::Decorated,
            (None, None) => Self::Text,
            (Some(point), Some(comma)) if point == comma => Self::Plain,
            (Some(_), Some(_)) => Self::Either(if cell.contains(',') { Comma } else { Point }),
            (None, Some(_)) if cell.parse::<Ipv4Addr>().is_ok() => Self::Address,
            (None, Some(_)) if cell.contains(',') => Self::Fraction(Comma),
            (None, Some(_)) => Self::Grouped(Comma),
            (Some(_), None) => Self::from_point_number(cell),
        }
    }

    fn from_loose_number(cell: &str) -> Option<Self> {
        let normalized = normalize_loose(cell)?;
        match (parse_number(&normalized, Point), parse_number(&normalized, Comma)) {
            (None, None) => None,
            (Some(_), None) => Some(Self::Loose(Some(Point))),
            (None, Some(_)) => Some(Self::Loose(Some(Comma))),
            (Some(_), Some(_)) => Some(Self::Loose(None)),
        }
    }

    /// The shape of a cell that is a number only if the decimal separator is a point.
    fn from_point_number(cell: &str) -> Self {
        let Some((whole, fraction)) = cell.split_once('.') else {
            return Self::Grouped(Point);
        };
        match fraction.as_bytes() {
            [_] if is_digits(whole) => Self::Short,
            [_, b'0'] if is_digits(whole) => Self::Padded,
            _ => Self::Fraction(Point),
        }
    }
}

pub(super) fn parse_boolean(cell: &str) -> Option<Value> {
    if cell.eq_ignore_ascii_case("true") {
        Some(Value::Bool(true))
    } else if cell.eq_ignore_ascii_case("false") {
        Some(Value::Bool(false))
    } else {
        None
    }
}

/// Reads a number with this decimal separator. The other separator, or a no-break space, may group its thousands.
pub(super) fn parse_number(cell: &str, decimal: Decimal) -> Option<Value> {
    let (sign, digits) = match cell.strip_prefix(['-', '\u{2212}']) {
        Some(digits) => ("-", digits),
        None => ("", cell),
    };
    if cell.len() > NUMBER_BYTES_MAX || !starts_with_digit(digits) {
        return None;
    }

    let (decimal_mark, thousands_mark) = match decimal {
        Point => ('.', ','),
        Comma => (',', '.'),
    };
    let json_text = match digits.split_once(decimal_mark) {
        Some((whole, fraction)) => [sign, ungroup(whole, thousands_mark)?.as_str(), ".", fraction].concat(),
        None => [sign, ungroup(digits, thousands_mark)?.as_str()].concat(),
    };
    json::parse(&json_text).ok().map(prefer_integer)
}

/// Writes a loose number as JSON would: without `+`, and with a digit before the separator. Returns `None` for a cell
/// that needs neither.
pub(super) fn normalize_loose(cell: &str) -> Option<String> {
    let digits = cell.strip_prefix(['+', '-']).unwrap_or(cell);
    if digits.starts_with(['.', ',']) {
        let zero = if cell.starts_with('-') { "-0" } else { "0" };
        return Some([zero, digits].concat());
    }

    let is_phone = is_digits(digits) && digits.len() >= PHONE_DIGITS_MIN;
    if cell.starts_with('+') && starts_with_digit(digits) && !is_phone { Some(digits.to_owned()) } else { None }
}

/// Removes the thousands separators. Returns `None` if they do not divide `whole` into groups of three digits.
fn ungroup(whole: &str, thousands_mark: char) -> Option<String> {
    let groups: Vec<&str> = whole.split([thousands_mark, '\u{A0}', '\u{202F}']).collect();
    let (first, others) = groups.split_first()?;
    let is_in_threes = first.len() <= 3 && others.iter().all(|group| group.len() == 3 && is_digits(group));
    if others.is_empty() || is_in_threes { Some(groups.concat()) } else { None }
}

/// Turns a double without a fraction into an integer, because spreadsheets write 12 as `12.0` or `1.2E+01`.
fn prefer_integer(value: Value) -> Value {
    if value.is_f64()
        && let Some(float) = value.as_f64()
        && float.fract() == 0.0
        && float.abs() < EXACT_MAX
        && let Ok(integer) = float.to_string().parse::<i64>()
    {
        return Value::from(integer);
    }
    value
}

/// Whether the cell is a [`Shape::Code`].
fn is_code(cell: &str) -> bool {
    let Some((mantissa, exponent)) = cell.split_once(['e', 'E']) else {
        return cell.strip_prefix(['+', '0']).is_some_and(is_digits);
    };

    // Programs write `1e-05` or `1.2E+01`. `1234e56` is a commit, and `12E-3` a part number.
    let is_like_commit = is_digits(exponent);
    let is_like_part_number = mantissa.len() > 1 && exponent.strip_prefix(['+', '-']).is_some_and(is_digits);
    is_digits(mantissa) && (is_like_commit || is_like_part_number)
}

/// Whether the cell is a [`Shape::Decorated`].
fn is_decorated(cell: &str) -> bool {
    let bare = cell.trim_matches(|mark| "%$€£¥₹()+- \u{A0}".contains(mark));
    if !starts_with_digit(bare) {
        return false;
    }
    if bare.parse::<f64>().is_ok() || has_indian_groups(bare) {
        return true;
    }
    if bare.chars().count() > NUMBER_BYTES_MAX {
        return false;
    }

    // Apostrophes or spaces may group the thousands.
    let grouped = bare.replace(['\'', '’', ' '], "\u{A0}");
    parse_number(&grouped, Point).is_some() || parse_number(&grouped, Comma).is_some()
}

/// Whether the digits before the last three are grouped in pairs, as in `12,34,567.50`.
fn has_indian_groups(cell: &str) -> bool {
    let (whole, fraction) = cell.split_once('.').unwrap_or((cell, "0"));
    let Some((pairs, last)) = whole.rsplit_once(',') else { return false };
    if !is_digits(fraction) || !is_digits(last) || last.len() != 3 {
        return false;
    }

    let mut groups = pairs.split(',');
    let first = groups.next().unwrap_or_default();
    is_digits(first) && first.len() <= 2 && groups.all(|group| is_digits(group) && group.len() == 2)
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

fn starts_with_digit(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_digit())
}
