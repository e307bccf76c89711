//! Fields, conditions and sort orders, written in the syntax of `docs/develop/queries.md`.
//!
//! Every name and every string is quoted as JSON. So no text can change the meaning of a query, wherever it comes from.

use std::fmt;
use std::ops::Not;

use serde_json::Value;

/// A place in a document.
///
/// Values keep their type: `Field::new("zip").eq(6000)` finds the number, and `.eq("6000")` the string. A server refuses
/// a condition whose value is an array or an object.
#[derive(Clone, Debug)]
pub struct Field(String);

/// A test of one field or a group of tests, for [`Query::matching`](crate::Query::matching).
///
/// `!condition` selects exactly the other documents, including those without the field. Its text is a value for the
/// parameter `where`.
#[derive(Clone, Debug)]
#[must_use]
pub struct Condition {
    /// The field to test. A group has none.
    field: Option<Field>,
    is_negated: bool,
    /// The operator with its operand.
    test: String,
}

/// One field of an order, for [`Find::order_by`](crate::Find::order_by).
#[derive(Clone, Debug)]
#[must_use]
pub struct Sort {
    field: Field,
    direction: &'static str,
    nulls: &'static str,
}

impl Field {
    /// Dots lead into objects, and numbers into arrays: `address.city`, `tags.0`.
    #[must_use]
    pub fn new(path: &str) -> Self {
        Self::from_names(path.split('.'))
    }

    /// Takes the names of a path one by one, so that they can contain dots.
    #[must_use]
    pub fn from_names(names: impl IntoIterator<Item: AsRef<str>>) -> Self {
        let quoted: Vec<String> = names.into_iter().map(|name| Value::from(name.as_ref()).to_string()).collect();
        Self(quoted.join("."))
    }

    /// The document's key. Only an order can use it.
    #[must_use]
    pub fn key() -> Self {
        Self("key()".to_owned())
    }

    /// The time of the document's latest change. Only an order can use it.
    #[must_use]
    pub fn modified() -> Self {
        Self("modified()".to_owned())
    }

    /// The field has this type and value.
    pub fn eq(self, value: impl Into<Value>) -> Condition {
        self.test("eq", value.into())
    }

    /// The field is anything else, or is missing.
    pub fn neq(self, value: impl Into<Value>) -> Condition {
        self.test("neq", value.into())
    }

    /// The field has the type of `value`, and is less.
    pub fn lt(self, value: impl Into<Value>) -> Condition {
        self.test("lt", value.into())
    }

    /// The field has the type of `value`, and is less or equal.
    pub fn lte(self, value: impl Into<Value>) -> Condition {
        self.test("lte", value.into())
    }

    /// The field has the type of `value`, and is greater.
    pub fn gt(self, value: impl Into<Value>) -> Condition {
        self.test("gt", value.into())
    }

    /// The field has the type of `value`, and is greater or equal.
    pub fn gte(self, value: impl Into<Value>) -> Condition {
        self.test("gte", value.into())
    }

    /// The field equals one of `values`. Without values, no document matches.
    pub fn one_of(self, values: impl IntoIterator<Item: Into<Value>>) -> Condition {
        self.test("in", Value::from_iter(values))
    }

    /// The field is an array that contains all of `values`.
    pub fn contains_all(self, values: impl IntoIterator<Item: Into<Value>>) -> Condition {
        self.test("cs", Value::from_iter(values))
    }

    /// The field is a string that fits `pattern`, in which `*` stands for any text and `\` escapes a star or a
    /// backslash. For text from a user, call [`starts_with`](Self::starts_with) or [`contains_text`](Self::contains_text).
    pub fn like(self, pattern: &str) -> Condition {
        self.test("like", Value::from(pattern))
    }

    /// The field is a string that begins with `text`. A star in it is no wildcard.
    pub fn starts_with(self, text: &str) -> Condition {
        self.like(&format!("{}*", escape_wildcards(text)))
    }

    /// The field is a string that contains `text`. A star in it is no wildcard.
    pub fn contains_text(self, text: &str) -> Condition {
        self.like(&format!("*{}*", escape_wildcards(text)))
    }

    /// Like [`like`](Self::like), but case does not matter. Servers of release 51b150e7 and earlier refuse it.
    pub fn ilike(self, pattern: &str) -> Condition {
        self.test("ilike", Value::from(pattern))
    }

    /// Like [`contains_text`](Self::contains_text), but case does not matter.
    pub fn contains_text_in_any_case(self, text: &str) -> Condition {
        self.ilike(&format!("*{}*", escape_wildcards(text)))
    }

    /// The field is null or missing.
    pub fn null_or_missing(self) -> Condition {
        self.test("is", "null")
    }

    /// The document does not have the field.
    pub fn missing(self) -> Condition {
        self.test("is", "missing")
    }

    /// Sorts by this field, least first. Documents without it come last.
    pub fn ascending(self) -> Sort {
        Sort { field: self, direction: "asc", nulls: "" }
    }

    /// Sorts by this field, greatest first. Documents without it come first.
    pub fn descending(self) -> Sort {
        Sort { field: self, direction: "desc", nulls: "" }
    }

    fn test(self, operator: &'static str, operand: impl fmt::Display) -> Condition {
        Condition { field: Some(self), is_negated: false, test: format!("{operator}.{operand}") }
    }
}

impl Condition {
    /// At least one of `conditions` holds. Servers of release 51b150e7 and earlier refuse a group.
    pub fn any(conditions: impl IntoIterator<Item = Self>) -> Self {
        Self::group("or", conditions)
    }

    /// All of `conditions` hold. It is needed only inside [`any`](Self::any), or to negate them together.
    pub fn all(conditions: impl IntoIterator<Item = Self>) -> Self {
        Self::group("and", conditions)
    }

    fn group(operator: &str, conditions: impl IntoIterator<Item = Self>) -> Self {
        let texts: Vec<String> = conditions.into_iter().map(|condition| condition.to_string()).collect();
        Self { field: None, is_negated: false, test: format!("{operator}({})", texts.join(",")) }
    }
}

impl Sort {
    /// Documents whose field is null or missing come first.
    pub fn nulls_first(self) -> Self {
        Self { nulls: ".nullsfirst", ..self }
    }

    /// Documents whose field is null or missing come last.
    pub fn nulls_last(self) -> Self {
        Self { nulls: ".nullslast", ..self }
    }
}

impl Not for Condition {
    type Output = Self;

    fn not(self) -> Self {
        Self { is_negated: !self.is_negated, ..self }
    }
}

impl fmt::Display for Field {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(field) = &self.field {
            write!(f, "{field}.")?;
        }
        let not = if self.is_negated { "not." } else { "" };
        write!(f, "{not}{}", self.test)
    }
}

impl fmt::Display for Sort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}{}", self.field, self.direction, self.nulls)
    }
}

fn escape_wildcards(text: &str) -> String {
    text.replace('\\', r"\\").replace('*', r"\*")
}
