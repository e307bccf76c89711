//! Decides one type for each CSV column, so that postcode 75001 stays text beside 01234.
//!
//! Each cell has a [`Shape`], and the set of shapes decides the type. A cell alone often cannot: `1,250` is 1250 beside
//! `7.5`, 1.25 beside `7,5`, and unknown beside `7`.

use std::collections::BTreeMap;
use std::mem;
use std::net::Ipv4Addr;

use serde::Deserialize;
use serde_json::Value;

use super::input::Problem;
use crate::json;

const NUMBER_BYTES_MAX: usize = 64;
/// Doubles below this are exact integers.
const EXACT_MAX: f64 = 9e15;
const EXACT_DIGITS: usize = 15;
const PHONE_DIGITS_MIN: usize = 7;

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
    pub(super) separator: u8,
    pub(super) given: Option<Decimal>,
    pub(super) has_decimal_commas: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Column {
    pub(super) name: String,
    /// The line and the start of the first cell of each shape.
    shapes: BTreeMap<Shape, (u64, String)>,
    cells: u64,
    text_cells: u64,
    kind: Kind,
    /// Set for the key and by `--text`.
    is_always_text: bool,
    has_warned: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Text,
    Boolean,
    Number(Decimal),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Shape {
    Text,
    /// Digits that a number would not preserve: `01234`, `+4930`, `1234e56`.
    Code,
    Boolean,
    /// The same number with either separator: `12`.
    Plain,
    /// Shows its decimal separator: `12.25`, `1.234,5`.
    Fraction(Decimal),
    /// `1.9`. Beside a padded cell, it suggests versions: programs write prices with a fixed number of digits.
    Short,
    /// `1.10`.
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

/// Why a column has no type other than text. Holds the shape to blame.
#[derive(Clone, Copy, Debug)]
enum Objection {
    /// The cell is plainly no number, so the user needs no warning.
    Identifier,
    Mixed(Shape),
    /// `--decimal` would give numbers.
    Doubtful(Shape),
    /// Probably numbers, but a guess could be wrong by a factor of 1,000.
    Ambiguous(Shape),
    Unread(Shape),
}

impl Column {
    pub(super) fn new(name: String, is_always_text: bool) -> Self {
        let shapes = BTreeMap::new();
        Self { name, shapes, cells: 0, text_cells: 0, kind: Kind::Text, is_always_text, has_warned: false }
    }

    /// Takes a cell that is not empty, before [`Column::settle`].
    pub(super) fn observe(&mut self, line: u64, cell: &str) {
        if !self.is_always_text {
            let shape = Shape::of(cell);
            self.cells += 1;
            self.text_cells += u64::from(shape == Shape::Text);
            self.shapes.entry(shape).or_insert_with(|| (line, format!("{cell:.40}")));
        }
    }

    pub(super) fn has_decimal_commas(&self) -> bool {
        self.shapes.contains_key(&Shape::Fraction(Decimal::Comma)) && self.text_cells == 0
    }

    /// Decides the type. Returns a warning if the column stays text although the user may expect otherwise.
    pub(super) fn settle(&mut self, locale: Locale) -> Result<Option<String>, Problem> {
        if self.shapes.is_empty() {
            return Ok(None);
        }
        let (shape, remedy) = match decide(|shape| self.shapes.contains_key(&shape), locale) {
            Ok(kind) => {
                self.kind = kind;
                return Ok(None);
            }
            Err(Objection::Identifier) => return Ok(None),
            Err(Objection::Mixed(_)) if 2 * self.text_cells >= self.cells => return Ok(None),
            Err(Objection::Mixed(shape)) => (
                shape,
                "does not have the type of the other cells, so the column stays text; correct or empty such cells, or confirm with --text",
            ),
            Err(Objection::Doubtful(shape)) => (
                shape,
                "may not be a number, so the column stays text; pass --decimal for numbers, or confirm with --text",
            ),
            Err(Objection::Unread(shape)) => (
                shape,
                "is not a plain number that a document can hold, so the column stays text; save it without its format, or confirm with --text",
            ),
            Err(Objection::Ambiguous(shape)) => {
                let (line, cell) = &self.shapes[&shape];
                return Err(ambiguous(&self.name, cell).at(*line));
            }
        };
        let (line, cell) = &self.shapes[&shape];
        Ok(Some(format!("line {line}: `{cell}` in column `{}` {remedy}", self.name)))
    }

    /// A cell that was not observed becomes a number only if it would not have changed the type.
    pub(super) fn read(
        &mut self,
        line: u64,
        cell: String,
        locale: Locale,
        warnings: &mut Vec<String>,
    ) -> Result<Value, Problem> {
        if self.kind == Kind::Text {
            return Ok(Value::String(cell));
        }
        let shape = Shape::of(&cell);
        if !self.shapes.contains_key(&shape) {
            let has_guessed = self.shapes.contains_key(&Shape::Either(Decimal::Point));
            match (self.kind, decide(|other| other == shape || self.shapes.contains_key(&other), locale)) {
                (_, Err(Objection::Ambiguous(_))) => return Err(ambiguous(&self.name, &cell)),
                (before, Ok(kind)) if kind == before || !has_guessed => {
                    self.kind = kind;
                    self.shapes.insert(shape, (line, cell.clone()));
                }
                _ => {
                    if !mem::replace(&mut self.has_warned, true) {
                        warnings.push(format!(
                            "line {line}: `{cell:.40}` in column `{}` does not have the type of the earlier cells, so such cells stay text; to keep the whole column as text, repeat the import with --text",
                            self.name
                        ));
                    }
                    return Ok(Value::String(cell));
                }
            }
        }
        let value = if let Kind::Number(decimal) = self.kind {
            number(tightened(&cell).as_ref().unwrap_or(&cell), decimal)
        } else {
            boolean(&cell)
        };
        Ok(value.unwrap_or(Value::String(cell)))
    }
}

impl Shape {
    fn of(cell: &str) -> Self {
        // Spares the most common cells two parses.
        if cell.len() <= EXACT_DIGITS && is_digits(cell) && !cell.starts_with('0') {
            return Self::Plain;
        }
        match tightened(cell).map(|tight| [Decimal::Point, Decimal::Comma].map(|it| number(&tight, it).and(Some(it)))) {
            None | Some([None, None]) => {}
            Some([point, comma]) => return Self::Loose(point.xor(comma)),
        }
        if is_code(cell) {
            return Self::Code;
        }
        let with = |decimal, mark| if cell.contains(mark) { Self::Fraction(decimal) } else { Self::Grouped(decimal) };
        match (number(cell, Decimal::Point), number(cell, Decimal::Comma)) {
            (None, None) if boolean(cell).is_some() => Self::Boolean,
            (None, None) if is_decorated(cell) => Self::Decorated,
            (None, None) => Self::Text,
            (Some(point), Some(comma)) if point == comma => Self::Plain,
            (Some(_), Some(_)) => Self::Either(if cell.contains(',') { Decimal::Comma } else { Decimal::Point }),
            (None, Some(_)) if cell.parse::<Ipv4Addr>().is_ok() => Self::Address,
            (None, Some(_)) => with(Decimal::Comma, ','),
            (Some(_), None) => match cell.split_once('.').filter(|(whole, _)| is_digits(whole)) {
                Some((_, fraction)) if fraction.len() == 1 => Self::Short,
                Some((_, fraction)) if fraction.len() == 2 && fraction.ends_with('0') => Self::Padded,
                _ => with(Decimal::Point, '.'),
            },
        }
    }
}

fn decide(has: impl Fn(Shape) -> bool, locale: Locale) -> Result<Kind, Objection> {
    use Decimal::{Comma, Point};
    const POINTS: [Shape; 3] = [Shape::Fraction(Point), Shape::Short, Shape::Padded];
    const UNDECIDED: [Shape; 5] =
        [Shape::Plain, Shape::Grouped(Point), Shape::Grouped(Comma), Shape::Either(Point), Shape::Either(Comma)];
    const LOOSE: [Shape; 3] = [Shape::Loose(Some(Point)), Shape::Loose(Some(Comma)), Shape::Loose(None)];
    let find = |shapes: &[Shape]| shapes.iter().copied().find(|shape| has(*shape));
    let refuse = |shapes: &[Shape], objection: fn(Shape) -> Objection| find(shapes).map(objection).map_or(Ok(()), Err);
    let (shows_point, shows_comma) = (find(&POINTS).is_some(), has(Shape::Fraction(Comma)));
    let is_loose = find(&LOOSE).is_some();
    refuse(
        &[Shape::Code],
        if shows_point || shows_comma || is_loose { Objection::Mixed } else { |_| Objection::Identifier },
    )?;
    if !shows_comma {
        refuse(&[Shape::Address], |_| Objection::Identifier)?;
    }
    refuse(&[Shape::Text], Objection::Mixed)?;
    refuse(&[Shape::Decorated], Objection::Unread)?;
    // Without a fraction beside it, `+49` may be a dialling code, whatever the separator of other columns is.
    if !shows_point && !shows_comma && find(&LOOSE[..2]).is_none() {
        refuse(&LOOSE[2..], Objection::Unread)?;
    }
    match locale.given {
        None => refuse(&LOOSE, Objection::Doubtful)?,
        Some(given) => refuse(&[Shape::Loose(Some(if given == Point { Comma } else { Point }))], Objection::Mixed)?,
    }
    if !shows_point && !shows_comma && !is_loose && find(&UNDECIDED).is_none() {
        return Ok(Kind::Boolean);
    }
    refuse(&[Shape::Boolean], Objection::Mixed)?;
    let decimal = match locale.given {
        Some(decimal) => decimal,
        None if has(Shape::Short) && has(Shape::Padded) => return Err(Objection::Doubtful(Shape::Padded)),
        None if shows_point => Point,
        // Where commas separate cells, `"22,80"` is as likely a list.
        None if shows_comma && locale.separator == b',' => return Err(Objection::Doubtful(Shape::Fraction(Comma))),
        None if shows_comma => Comma,
        None => {
            refuse(&[Shape::Grouped(Point), Shape::Grouped(Comma)], Objection::Doubtful)?;
            refuse(&[Shape::Either(Comma)], Objection::Ambiguous)?;
            // Spreadsheets separate with semicolons where the decimal separator is a comma.
            if locale.separator == b';' || locale.has_decimal_commas {
                refuse(&[Shape::Either(Point)], Objection::Ambiguous)?;
            }
            Point
        }
    };
    match decimal {
        Point => refuse(&[Shape::Fraction(Comma), Shape::Grouped(Comma)], Objection::Mixed)?,
        Comma => refuse(&POINTS, Objection::Mixed).and(refuse(&[Shape::Grouped(Point)], Objection::Mixed))?,
    }
    Ok(Kind::Number(decimal))
}

fn ambiguous(name: &str, cell: &str) -> Problem {
    let error = format!("`{cell}` in column `{name}` may have a decimal or a thousands separator, or be no number");
    Problem::new(error, "pass --decimal point or --decimal comma (?decimal=), or name the column in --text (?text=)")
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

fn is_code(cell: &str) -> bool {
    match cell.split_once(['e', 'E']) {
        // Programs write `1e-05` or `1.2E+01`. `1234e56` is a commit, and `12E-3` a part number.
        Some((head, tail)) => {
            is_digits(head)
                && (is_digits(tail) || head.len() > 1 && tail.strip_prefix(['+', '-']).is_some_and(is_digits))
        }
        None => cell.strip_prefix(['+', '0']).is_some_and(is_digits),
    }
}

/// Writes a loose number as JSON would: without `+`, and with a digit before the separator.
fn tightened(cell: &str) -> Option<String> {
    let digits = cell.strip_prefix(['+', '-']).unwrap_or(cell);
    if digits.starts_with(['.', ',']) {
        return Some([if cell.starts_with('-') { "-0" } else { "0" }, digits].concat());
    }
    let is_phone = is_digits(digits) && digits.len() >= PHONE_DIGITS_MIN;
    let has_digit = digits.starts_with(|first: char| first.is_ascii_digit());
    (cell.starts_with('+') && has_digit && !is_phone).then(|| digits.to_owned())
}

fn is_decorated(cell: &str) -> bool {
    let bare = cell.trim_matches(|mark| "%$€£¥₹()+- \u{A0}".contains(mark));
    if !bare.starts_with(|first: char| first.is_ascii_digit()) {
        return false;
    }
    let is_grouped = || {
        let grouped = bare.replace(['\'', '’', ' '], "\u{A0}");
        [Decimal::Point, Decimal::Comma].iter().any(|it| number(&grouped, *it).is_some())
    };
    bare.parse::<f64>().is_ok() || has_indian_groups(bare) || (bare.chars().count() <= NUMBER_BYTES_MAX && is_grouped())
}

/// As in `12,34,567.50`.
fn has_indian_groups(cell: &str) -> bool {
    let (whole, fraction) = cell.split_once('.').unwrap_or((cell, "0"));
    let Some((pairs, last)) = whole.rsplit_once(',') else { return false };
    let is_pair = |(at, group): (usize, &str)| is_digits(group) && (group.len() == 2 || at == 0 && group.len() == 1);
    is_digits(fraction) && is_digits(last) && last.len() == 3 && pairs.split(',').enumerate().all(is_pair)
}

fn boolean(cell: &str) -> Option<Value> {
    [true, false]
        .into_iter()
        .find(|value| cell.eq_ignore_ascii_case(if *value { "true" } else { "false" }))
        .map(Value::Bool)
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
