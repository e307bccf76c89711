//! One total order over JSON values, which conditions and sorting share.

use std::borrow::Cow;
use std::mem::discriminant;

use serde_json::{Number, Value};

// The tags with which `Scalar::write` begins a value.
const BOOL: u8 = 1;
const NUMBER: u8 = 2;
const TEXT: u8 = 3;
const NESTED: u8 = 4;

/// A value as far as comparisons see it. The variants are in ascending order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scalar<'a> {
    Bool(bool),
    /// The nearest double, as bits that sort like it, and what an integer has beyond that. So `1` equals `1.0`, and
    /// integers above 2^53 stay distinct.
    Number(u64, i16),
    Text(Cow<'a, str>),
    /// An array or an object.
    Nested,
    Null,
}

impl<'a> Scalar<'a> {
    pub(super) fn from_json(value: &'a Value) -> Self {
        match value {
            Value::Null => Self::Null,
            Value::Bool(yes) => Self::Bool(*yes),
            Value::Number(number) => Self::number(number),
            Value::String(text) => Self::Text(text.into()),
            Value::Array(_) | Value::Object(_) => Self::Nested,
        }
    }

    pub(super) fn number(number: &Number) -> Self {
        const SIGN: u64 = 1 << 63;
        // Adding zero turns -0.0 into 0.0.
        let nearest = number.as_f64().unwrap_or_default() + 0.0;
        #[expect(clippy::cast_possible_truncation, reason = "the double is a rounded integer of 64 bits")]
        let rest = number.as_i128().map_or(0, |exact| (exact - nearest as i128) as i16);

        // Setting the sign bit puts positive numbers last, and inverting the negative ones reverses their order.
        let bits = nearest.to_bits();
        Self::Number(if bits & SIGN == 0 { bits | SIGN } else { !bits }, rest)
    }

    /// Appends bytes that sort like the value, and that are no prefix of another value's. The first is a tag
    /// from 1 to 4. A string is cut after `text_bytes_max`. For null it appends nothing and returns false.
    pub(super) fn write(&self, text_bytes_max: usize, bytes: &mut Vec<u8>) -> bool {
        match self {
            Self::Null => return false,
            Self::Bool(yes) => bytes.extend([BOOL, (*yes).into()]),
            Self::Number(nearest, rest) => {
                bytes.push(NUMBER);
                bytes.extend(nearest.to_be_bytes());
                bytes.extend((rest ^ i16::MIN).to_be_bytes());
            }
            Self::Text(text) => {
                bytes.push(TEXT);
                // UTF-8 has no byte 0xff, so this frees 0 to end the string.
                bytes.extend(text.bytes().take(text_bytes_max).map(|byte| byte + 1));
                bytes.push(0);
            }
            Self::Nested => bytes.push(NESTED),
        }
        true
    }

    /// The length of the value that [`Scalar::write`] has put at the start of `bytes`. Any other tag stands alone.
    pub(super) fn written_length(bytes: &[u8]) -> usize {
        match bytes.first() {
            Some(&BOOL) => 2,
            Some(&NUMBER) => 1 + size_of::<u64>() + size_of::<i16>(),
            Some(&TEXT) => bytes.iter().take_while(|byte| **byte != 0).count() + 1,
            Some(_) | None => 1,
        }
    }

    /// The string for which [`Scalar::write`] has written exactly these bytes.
    pub(super) fn written_text(bytes: &[u8]) -> Option<String> {
        let [TEXT, text @ .., 0] = bytes else { return None };
        String::from_utf8(text.iter().map(|byte| byte.wrapping_sub(1)).collect()).ok()
    }

    pub(super) fn has_type_of(&self, other: &Self) -> bool {
        discriminant(self) == discriminant(other)
    }
}
