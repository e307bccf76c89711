//! JSON values as JSON Schema sees them: `1` and `1.0` are the same integer.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt::Write as _;

use serde_json::{Number, Value};

const EXCERPT_CHARS_MAX: usize = 120;
/// What a canonical text costs in *steps*, the unit of a check's budget.
const STEPS_PER_VALUE: usize = 2;
const BYTES_PER_STEP: usize = 64;

pub(crate) fn has_type(value: &Value, name: &str) -> bool {
    match value {
        Value::Null => name == "null",
        Value::Bool(_) => name == "boolean",
        Value::Number(number) => name == "number" || name == "integer" && float(number).fract() == 0.0,
        Value::String(_) => name == "string",
        Value::Array(_) => name == "array",
        Value::Object(_) => name == "object",
    }
}

/// A value in the form in which `enum`, `const` and `uniqueItems` compare it.
pub(crate) struct Canonical {
    /// Two values have the same text exactly if they are equal.
    pub(crate) text: String,
    /// What it has cost to write the text.
    pub(crate) steps: usize,
}

pub(crate) fn canonical(value: &Value) -> Canonical {
    let mut text = String::new();
    let values = write_canonical(value, &mut text);
    Canonical { steps: STEPS_PER_VALUE * values + text.len() / BYTES_PER_STEP, text }
}

/// Compares two numbers. Integers compare exactly, even beyond the precision of a double.
pub(crate) fn compare(one: &Number, other: &Number) -> Ordering {
    match (integer(one), integer(other)) {
        (Some(one), Some(other)) => one.cmp(&other),
        _ => float(one).total_cmp(&float(other)),
    }
}

/// Divides the decimal forms, so that 19.99 is a multiple of 0.01. `unit` is positive.
pub(crate) fn is_multiple(number: &Number, unit: &Number) -> bool {
    let number = Decimal::new(number);
    let unit = Decimal::new(unit);
    if number.digits == 0 {
        return true;
    }

    // The number's last digit is not zero. No multiple of the unit has such a digit below the unit's last one.
    let shift = number.exponent - unit.exponent;
    if shift < 0 {
        return false;
    }

    // This computes the remainder of `digits * 10^shift`. The unit has fewer than 64 factors that a power of ten can
    // cancel, so a greater shift does not change whether it is zero.
    let mut remainder = number.digits % unit.digits;
    for _ in 0..shift.min(64) {
        remainder = remainder * 10 % unit.digits;
    }
    remainder == 0
}

/// The number as an integer, if it has no fraction and fits.
#[expect(clippy::cast_possible_truncation, reason = "the float is whole and in range")]
pub(crate) fn integer(number: &Number) -> Option<i128> {
    if let Some(whole) = number.as_i128() {
        return Some(whole);
    }

    let double = float(number);
    if double.fract() == 0.0 && double.abs() < 1e38 { Some(double as i128) } else { None }
}

/// A name as a token of a JSON Pointer.
pub(crate) fn escape(name: &str) -> String {
    name.replace('~', "~0").replace('/', "~1")
}

/// Shortens `text` for a message.
pub(crate) fn excerpt(text: &str) -> String {
    match text.char_indices().nth(EXCERPT_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

fn float(number: &Number) -> f64 {
    number.as_f64().unwrap_or_default()
}

/// A number without its sign, as `digits * 10^exponent`. Unless the number is zero, `digits` does not end in a zero.
struct Decimal {
    digits: u128,
    exponent: i32,
}

impl Decimal {
    fn new(number: &Number) -> Self {
        let scientific = match number.as_i128() {
            Some(whole) => format!("{whole:e}"),
            None => format!("{:e}", float(number)),
        };
        let (mantissa, exponent) = scientific.split_once('e').expect("the format has an exponent");

        // `1.999e1` becomes 1999 and -2: each digit after the first lowers the exponent.
        let mut exponent = exponent.parse::<i32>().expect("the exponent is an integer") + 1;
        let mut digits = 0;
        for digit in mantissa.chars().filter_map(|letter| letter.to_digit(10)) {
            digits = digits * 10 + u128::from(digit);
            exponent -= 1;
        }
        Self { digits, exponent }
    }
}

/// Appends the canonical text of `value`, and returns the number of values in it.
///
/// Strings, arrays and objects begin with their length, so nothing needs an escape. Writing to memory cannot fail.
fn write_canonical(value: &Value, text: &mut String) -> usize {
    let mut values = 1;
    match value {
        Value::Number(number) if let Some(whole) = integer(number) => _ = write!(text, "{whole},"),
        Value::Null | Value::Bool(_) | Value::Number(_) => _ = write!(text, "{value},"),
        Value::String(string) => _ = write!(text, "{}:{string}", string.len()),
        Value::Array(elements) => {
            _ = write!(text, "{}[", elements.len());
            for element in elements {
                values += write_canonical(element, text);
            }
        }
        Value::Object(fields) => {
            _ = write!(text, "{}{{", fields.len());
            for (name, field) in BTreeMap::from_iter(fields) {
                _ = write!(text, "{}:{name}", name.len());
                values += write_canonical(field, text);
            }
        }
    }
    values
}
