//! One total order over JSON values, which conditions and sorting share.

use std::borrow::Cow;
use std::mem::discriminant;

use serde_json::{Number, Value};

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
    pub(super) fn of(value: &'a Value) -> Self {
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
        let bits = nearest.to_bits();
        Self::Number(if bits & SIGN == 0 { bits | SIGN } else { !bits }, rest)
    }

    pub(super) fn has_type_of(&self, other: &Self) -> bool {
        discriminant(self) == discriminant(other)
    }
}
