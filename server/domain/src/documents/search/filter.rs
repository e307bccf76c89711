//! The parameter `where`: `FIELD.OPERATOR.VALUE`, with an optional `not` before the operator.

use std::cmp::Ordering;
use std::mem;

use serde_json::Value;

use super::scalar::Scalar;
use super::syntax::{FieldPath, Scanner, SyntaxError};
use crate::nearest::nearest;

/// Bounds the work for one document.
const CONDITIONS_MAX: usize = 16;
pub(super) const OPERATORS: [&str; 10] = ["eq", "neq", "lt", "lte", "gt", "gte", "in", "like", "cs", "is"];
const FORM: &str = "write FIELD.OPERATOR.VALUE, with eq, neq, lt, lte, gt, gte, in, like, cs or is";

/// Conditions that must all hold.
#[derive(Clone, Debug)]
pub(crate) struct Filter(Vec<Condition>);

#[derive(Clone, Debug)]
struct Condition {
    path: FieldPath,
    check: Check,
    is_negated: bool,
}

/// Lists of values are sorted, and have no duplicates.
#[derive(Clone, Debug)]
pub(super) enum Check {
    OneOf(Vec<Scalar<'static>>),
    Compare(Scalar<'static>, fn(Ordering) -> bool),
    /// The texts between the wildcards.
    Like(Vec<String>),
    Contains(Vec<Scalar<'static>>),
    NullOrMissing,
    Missing,
}

impl Filter {
    /// `None` without conditions.
    pub(crate) fn parse(conditions: &[String]) -> Result<Option<Self>, SyntaxError> {
        if let Some(excess) = conditions.get(CONDITIONS_MAX) {
            let problem = format!("a query has at most {CONDITIONS_MAX} conditions, but another begins");
            return Err(Scanner::new("where", excess).error(problem, "use `in` to test for several values"));
        }
        let conditions: Vec<Condition> =
            conditions.iter().map(|text| Condition::parse(text)).collect::<Result<_, _>>()?;
        Ok((!conditions.is_empty()).then_some(Self(conditions)))
    }

    /// The conditions without `not`.
    pub(super) fn positive_checks(&self) -> impl Iterator<Item = (&FieldPath, &Check)> {
        self.0.iter().filter(|condition| !condition.is_negated).map(|condition| (&condition.path, &condition.check))
    }

    pub(crate) fn matches(&self, document: &Value) -> bool {
        self.0.iter().all(|condition| condition.check.holds(condition.path.find(document)) != condition.is_negated)
    }
}

impl Condition {
    fn parse(text: &str) -> Result<Self, SyntaxError> {
        if let Some(error) = misspelled_operator(text) {
            return Err(error);
        }
        let mut scanner = Scanner::new("where", text);
        let path = scanner.path(is_keyword)?;
        let mut is_negated = scanner.take_word("not");
        let Some(operator) = OPERATORS.into_iter().find(|operator| scanner.take_word(operator)) else {
            scanner.take('.');
            return Err(scanner.error("expected an operator", FORM));
        };
        if !scanner.take('.') {
            return Err(scanner.error("expected a dot and a value", FORM));
        }
        is_negated ^= operator == "neq";
        let check = Check::parse(operator, &mut scanner)?;
        scanner.end("give each condition its own `where`")?;
        Ok(Self { path, check, is_negated })
    }
}

impl Check {
    fn parse(operator: &str, scanner: &mut Scanner<'_>) -> Result<Self, SyntaxError> {
        let mut compare = |accepts: fn(Ordering) -> bool| {
            if scanner.rest() == "null" {
                return Err(scanner.error("null has no order", "write `is.null` or `not.is.null`"));
            }
            Ok(Self::Compare(scanner.literal(&[])?, accepts))
        };
        Ok(match operator {
            "lt" => compare(Ordering::is_lt)?,
            "lte" => compare(Ordering::is_le)?,
            "gt" => compare(Ordering::is_gt)?,
            "gte" => compare(Ordering::is_ge)?,
            "in" => match list(scanner)? {
                Some(values) => Self::OneOf(values),
                None => return Err(scanner.error("expected a list", "write `in.(a,b)`")),
            },
            "cs" => Self::Contains(list(scanner)?.map_or_else(|| scanner.literal(&[]).map(|one| vec![one]), Ok)?),
            "like" => Self::Like(pattern(scanner)?),
            "is" => {
                let check = match scanner.rest() {
                    "null" => Self::NullOrMissing,
                    "missing" => Self::Missing,
                    word @ ("true" | "false") => Self::OneOf(vec![Scalar::Bool(word == "true")]),
                    _ => {
                        return Err(scanner.error("expected null, missing, true or false", "use `eq` for other values"));
                    }
                };
                scanner.offset += scanner.rest().len();
                check
            }
            _ => Self::OneOf(vec![scanner.literal(&[])?]),
        })
    }

    fn holds(&self, field: Option<&Value>) -> bool {
        match (self, field) {
            (Self::Missing | Self::NullOrMissing, None) | (Self::NullOrMissing, Some(Value::Null)) => true,
            (Self::OneOf(values), Some(field)) => position(values, field).is_some(),
            (Self::Compare(bound, accepts), Some(field)) => {
                let field = Scalar::of(field);
                field.has_type_of(bound) && accepts(field.cmp(bound))
            }
            (Self::Like(parts), Some(Value::String(text))) => is_like(text, parts),
            (Self::Contains(values), Some(Value::Array(elements))) => {
                let mut found: Vec<usize> = elements.iter().filter_map(|element| position(values, element)).collect();
                found.sort_unstable();
                found.dedup();
                found.len() == values.len()
            }
            _ => false,
        }
    }
}

fn is_keyword(word: &str) -> bool {
    word == "not" || OPERATORS.contains(&word)
}

/// Without a known operator, the whole condition would read as a path, and the error would point at its end.
fn misspelled_operator(text: &str) -> Option<SyntaxError> {
    let mut scanner = Scanner::new("where", text);
    let words = text.match_indices('.').map(|(at, _)| (at + 1, text[at + 1..].split('.').next().unwrap_or_default()));
    if words.clone().any(|(_, word)| is_keyword(word)) {
        return None;
    }
    let is_near = |(_, word): &(usize, &str)| nearest(word, OPERATORS).is_some();
    let (offset, word) = words.clone().find(is_near).or_else(|| words.clone().nth_back(1))?;
    scanner.offset = offset;
    Some(scanner.error(format!("`{word}` is not an operator"), FORM))
}

/// `None` if no bracket is next.
fn list(scanner: &mut Scanner<'_>) -> Result<Option<Vec<Scalar<'static>>>, SyntaxError> {
    let Some((_, close)) = [('(', ')'), ('{', '}'), ('[', ']')].into_iter().find(|(open, _)| scanner.take(*open))
    else {
        return Ok(None);
    };
    let mut values = Vec::new();
    while !scanner.take(close) {
        if !values.is_empty() && !scanner.take(',') {
            let hint = "close the list, and put values with commas or brackets in double quotes";
            return Err(scanner.error(format!("expected `,` or `{close}`"), hint));
        }
        while scanner.take(' ') {}
        values.push(scanner.literal(&[',', close])?);
        while scanner.take(' ') {}
    }
    values.sort_unstable();
    values.dedup();
    Ok(Some(values))
}

fn pattern(scanner: &mut Scanner<'_>) -> Result<Vec<String>, SyntaxError> {
    let text = if scanner.rest().starts_with('"') {
        scanner.quoted()?
    } else if scanner.rest().is_empty() {
        return Err(scanner.error("a pattern is missing", "write `like.*text*` to find text anywhere in a string"));
    } else {
        let text = scanner.rest();
        scanner.offset += text.len();
        text.to_owned()
    };
    let (mut parts, mut part, mut characters) = (Vec::new(), String::new(), text.chars().peekable());
    while let Some(character) = characters.next() {
        match character {
            '*' => parts.push(mem::take(&mut part)),
            '\\' => part.push(characters.next_if(|next| ['*', '\\'].contains(next)).unwrap_or('\\')),
            _ => part.push(character),
        }
    }
    parts.push(part);
    Ok(parts)
}

fn position(values: &[Scalar<'static>], field: &Value) -> Option<usize> {
    let field = Scalar::of(field);
    values.binary_search_by(|value| value.cmp(&field)).ok()
}

/// The earliest match of a part leaves the most room for the others, so nothing is searched twice.
fn is_like(text: &str, parts: &[String]) -> bool {
    let [first, middle @ .., last] = parts else { return parts.iter().all(|whole| whole == text) };
    let between = text.strip_prefix(first.as_str()).and_then(|rest| rest.strip_suffix(last.as_str()));
    let after = |rest, part: &String| str::split_once(rest, part.as_str()).map(|(_, after)| after);
    between.and_then(|between| middle.iter().try_fold(between, after)).is_some()
}
