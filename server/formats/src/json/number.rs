//! Checks whether a double represents a JSON number without loss.
//!
//! A number is *lossless* if its nearest double can print as the same digits. `0.1` is, and so is
//! `0.10000000000000001`, which is that double with 17 digits. `0.10000000000000000001` is not.

use serde_json::Number;

/// A double preserves every decimal with up to this many significant digits.
const DIGITS_ALWAYS_KEPT: usize = 15;
/// Longest exact decimal expansion of a double.
const DIGITS_MAX: usize = 767;
/// [`DIGITS_ALWAYS_KEPT`] holds for decimal exponents below this magnitude.
const EXPONENT_SAFE: u64 = 290;

/// Iterates over the literals that `serde_json` parses as doubles.
#[derive(Debug)]
pub(super) struct Floats<'a> {
    text: &'a str,
    /// The offset at which the search continues. It is never inside a string.
    at: usize,
}

impl<'a> Floats<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        Self { text, at: 0 }
    }
}

impl<'a> Iterator for Floats<'a> {
    type Item = &'a str;

    fn next(&mut self) -> Option<&'a str> {
        let bytes = self.text.as_bytes();
        while let Some(byte) = bytes.get(self.at) {
            match byte {
                b'"' => self.at = after_string(bytes, self.at + 1),
                b'-' | b'0'..=b'9' => {
                    let number = literal_at(self.text, self.at);
                    self.at += number.len();
                    if is_float(number) {
                        return Some(number);
                    }
                }
                _ => self.at += 1,
            }
        }
        None
    }
}

/// The number literal that begins at the offset `at`.
pub(super) fn literal_at(text: &str, at: usize) -> &str {
    let rest = text.get(at..).unwrap_or_default();
    let end = rest.find(|c: char| !matches!(c, '0'..='9' | '-' | '+' | '.' | 'e' | 'E'));
    rest.split_at(end.unwrap_or(rest.len())).0
}

/// The offset after the closing quote of the string whose content begins at `at`.
fn after_string(bytes: &[u8], mut at: usize) -> usize {
    loop {
        let rest = bytes.get(at..).unwrap_or_default();
        match rest.iter().position(|byte| matches!(byte, b'"' | b'\\')) {
            Some(found) if rest.get(found) == Some(&b'"') => return at + found + 1,
            Some(found) => at += found + 2,
            None => return bytes.len(),
        }
    }
}

fn is_float(number: &str) -> bool {
    number == "-0" || (number.parse::<u64>().is_err() && number.parse::<i64>().is_err())
}

/// Whether the nearest double, `value`, round-trips to `written`.
///
/// Decimals may have excess digits, as from C's `%.17g`. Integers may not, because they are presumed exact.
pub(super) fn is_lossless(written: &str, value: f64) -> bool {
    let number = Decimal::new(written);
    let length = number.whole.len() + number.fraction.len();
    if length == 0 || (length <= DIGITS_ALWAYS_KEPT && number.exponent.unsigned_abs() < EXPONENT_SAFE) {
        return true;
    }

    // `serde_json` finds the shortest form several times faster than `format!`.
    if Number::from_f64(value).is_some_and(|shortest| number.equals(&shortest.to_string())) {
        return true;
    }

    let is_integer = !written.contains(['.', 'e', 'E']);
    if is_integer || length > DIGITS_MAX {
        return false;
    }

    let rounded = format!("{value:.*e}", length - 1);
    number.equals(&rounded) || number.is_tie_of(&format!("{value:.DIGITS_MAX$e}"))
}

/// A number without its sign: its significant digits, and the decimal exponent of the first of them.
///
/// `0.0250` has the digits `25` and the exponent -2. `1200` has the digits `12` and the exponent 3.
#[derive(Debug)]
struct Decimal<'a> {
    whole: &'a str,
    fraction: &'a str,
    exponent: i64,
}

impl<'a> Decimal<'a> {
    fn new(written: &'a str) -> Self {
        let written = written.strip_prefix('-').unwrap_or(written);
        let (mantissa, exponent) = written.split_once(['e', 'E']).unwrap_or((written, "0"));
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));

        let fraction = fraction.trim_end_matches('0');
        let whole = whole.trim_start_matches('0');
        let significant = if whole.is_empty() { fraction.trim_start_matches('0') } else { fraction };

        // The size of the body bounds both counts, so neither overflows.
        let whole_digits = i64::try_from(whole.len()).unwrap_or(i64::MAX);
        let leading_zeros = i64::try_from(fraction.len() - significant.len()).unwrap_or(i64::MAX);
        let exponent = exponent.parse().unwrap_or(i64::MAX).saturating_add(whole_digits - leading_zeros - 1);

        let whole = if fraction.is_empty() { whole.trim_end_matches('0') } else { whole };
        Self { whole, fraction: significant, exponent }
    }

    fn equals(&self, written: &str) -> bool {
        let other = Decimal::new(written);
        self.exponent == other.exponent && self.digits().eq(other.digits())
    }

    /// Whether `exact` lies halfway between two decimals of this length. Programs differ in which of them they print.
    fn is_tie_of(&self, exact: &str) -> bool {
        let exact = Decimal::new(exact);
        if self.exponent != exact.exponent {
            return false;
        }
        let exact_digits: Vec<u8> = exact.digits().collect();
        let Some(rounded_down) = exact_digits.strip_suffix(b"5") else {
            return false;
        };

        let mut own: Vec<u8> = self.digits().collect();
        if own == rounded_down {
            return true;
        }

        // This number may have been rounded up. Undoing that needs no borrow, because its last digit is never 0.
        if let Some(last) = own.last_mut() {
            *last -= 1;
        }
        own == rounded_down
    }

    fn digits(&self) -> impl Iterator<Item = u8> {
        self.whole.bytes().chain(self.fraction.bytes())
    }
}
