//! The parameter `where`: `FIELD.OPERATOR.VALUE`, with an optional `not` before the operator, or a group of such
//! conditions in `or(..)` or `and(..)`.

use std::cmp::Ordering;
use std::mem;

use knot_records::nearest::nearest;
use serde_json::Value;

use super::scalar::Scalar;
use super::syntax::{FieldPath, Role, Scanner, SyntaxError};

/// These bound the work for one document. A test is a condition that is no group.
const CONDITIONS_MAX: usize = 16;
pub(super) const TESTS_MAX: usize = 64;
const GROUP_DEPTH_MAX: usize = 4;
pub(super) const OPERATORS: [&str; 11] = ["eq", "neq", "lt", "lte", "gt", "gte", "in", "like", "cs", "is", "ilike"];
/// Earlier releases read `ilike` as the name of a field. A condition that they accept keeps its meaning.
pub(super) const RESERVED_OPERATORS: &[&str] = OPERATORS.split_at(10).0;
const FORM: &str = "write FIELD.OPERATOR.VALUE, with eq, neq, lt, lte, gt, gte, in, like, ilike, cs or is";
/// What ends a value without quotes in a group.
const GROUP_ENDS: [char; 2] = [',', ')'];

/// Conditions that must all hold.
#[derive(Clone, Debug)]
pub(crate) struct Filter(Vec<Condition>);

/// A condition in normal form: the parser moves each negation down to the tests, and flattens `and(..)` into a
/// [`Filter`].
#[derive(Clone, Debug)]
pub(super) enum Condition {
    Test(Test),
    /// At least one of these alternatives must hold.
    Any(Vec<Filter>),
}

/// A condition on one field.
#[derive(Clone, Debug)]
pub(super) struct Test {
    pub(super) path: FieldPath,
    pub(super) check: Check,
    pub(super) is_negated: bool,
}

/// An operator with its operand. Lists of values are sorted, and have no duplicates.
#[derive(Clone, Debug)]
pub(super) enum Check {
    OneOf(Vec<Scalar<'static>>),
    /// A bound, and a function that tells which orderings of the field against the bound pass.
    Compare(Scalar<'static>, fn(Ordering) -> bool),
    /// The texts between the wildcards.
    Like(Vec<String>),
    /// The texts between the wildcards, [without case](without_case).
    LikeInAnyCase(Vec<String>),
    Contains(Vec<Scalar<'static>>),
    NullOrMissing,
    Missing,
}

impl Filter {
    /// Parses the values of `where`. Returns `None` if there are none.
    pub(crate) fn parse(texts: &[String]) -> Result<Option<Self>, SyntaxError> {
        if let Some(excess) = texts.get(CONDITIONS_MAX) {
            let problem = format!("a query has at most {CONDITIONS_MAX} conditions, but another begins");
            return Err(Scanner::new("where", excess).error(problem, "use `in` to test for several values"));
        }

        let mut all = Vec::new();
        let mut tests_left = TESTS_MAX;
        for text in texts {
            all.extend(Self::scan(&mut Scanner::new("where", text), &mut tests_left)?.0);
        }
        Ok((!texts.is_empty()).then_some(Self(all)))
    }

    /// Reads one `where`. `tests_left` holds the tests that the query may still have.
    pub(super) fn scan(scanner: &mut Scanner<'_>, tests_left: &mut usize) -> Result<Self, SyntaxError> {
        let filter = Parser { scanner, tests_left }.condition(0, false)?;
        scanner.end("give each condition its own `where`")?;
        Ok(filter)
    }

    pub(super) fn conditions(&self) -> &[Condition] {
        &self.0
    }

    pub(crate) fn matches(&self, document: &Value) -> bool {
        self.0.iter().all(|condition| match condition {
            Condition::Test(Test { path, check, is_negated }) => check.holds(path.find(document)) != *is_negated,
            Condition::Any(alternatives) => alternatives.iter().any(|one| one.matches(document)),
        })
    }
}

/// One way to open a group of conditions.
struct GroupOpening {
    text: &'static str,
    is_or: bool,
    has_not: bool,
}

const GROUP_OPENINGS: [GroupOpening; 4] = [
    GroupOpening { text: "or(", is_or: true, has_not: false },
    GroupOpening { text: "and(", is_or: false, has_not: false },
    GroupOpening { text: "not.or(", is_or: true, has_not: true },
    GroupOpening { text: "not.and(", is_or: false, has_not: true },
];

/// A recursive descent parser of one `where`.
struct Parser<'a, 'text> {
    scanner: &'a mut Scanner<'text>,
    /// The tests that the query may still have.
    tests_left: &'a mut usize,
}

impl Parser<'_, '_> {
    /// Reads a group or a test.
    ///
    /// `depth` counts the groups around the condition. `is_negated` says that an odd number of them has a `not`.
    fn condition(&mut self, depth: usize, is_negated: bool) -> Result<Filter, SyntaxError> {
        let rest = self.scanner.rest();
        if let Some(opening) = GROUP_OPENINGS.iter().find(|opening| rest.starts_with(opening.text)) {
            return self.group(opening, depth, is_negated);
        }

        let mut test = self.test(depth)?;
        test.is_negated ^= is_negated;
        Ok(Filter(vec![Condition::Test(test)]))
    }

    /// Reads a group whose `opening` is next.
    fn group(&mut self, opening: &GroupOpening, depth: usize, is_negated: bool) -> Result<Filter, SyntaxError> {
        if depth == GROUP_DEPTH_MAX {
            let problem = format!("groups nest at most {GROUP_DEPTH_MAX} deep, but another begins");
            return Err(self.scanner.error(problem, "a group can have any number of conditions"));
        }
        self.scanner.offset += opening.text.len();
        let is_negated = is_negated != opening.has_not;

        let mut parts = Vec::new();
        while !self.scanner.take(')') {
            if !parts.is_empty() && !self.scanner.take(',') {
                let hint = "close the group, and put values with commas or brackets in double quotes";
                return Err(self.scanner.error("expected `,` or `)`", hint));
            }
            self.scanner.skip_spaces();
            parts.push(self.condition(depth + 1, is_negated)?);
            self.scanner.skip_spaces();
        }

        // By De Morgan's laws, a negation turns one kind of group into the other.
        let is_any = opening.is_or != is_negated;
        if is_any {
            Ok(Filter(vec![Condition::Any(parts)]))
        } else {
            Ok(Filter(parts.into_iter().flat_map(|part| part.0).collect()))
        }
    }

    fn test(&mut self, depth: usize) -> Result<Test, SyntaxError> {
        let Self { scanner, tests_left } = self;
        if **tests_left == 0 {
            let problem = format!("a query has at most {TESTS_MAX} conditions in all its groups, but another begins");
            return Err(scanner.error(problem, "use `in` to test for several values"));
        }
        **tests_left -= 1;

        if depth > 0 && scanner.rest().starts_with("not.") {
            return Err(scanner.error("`not` precedes a field", "write FIELD.not.OPERATOR.VALUE, or quote the name"));
        }
        if depth > 0 {
            return Test::parse(scanner, &OPERATORS, &GROUP_ENDS);
        }

        // Try the operators of earlier releases first, so that a condition which they accept keeps its meaning.
        let text = scanner.rest();
        if let Ok(test) = Test::parse(scanner, RESERVED_OPERATORS, &[]) {
            return Ok(test);
        }

        scanner.restart();
        if let Some(error) = misspelled_operator(text) {
            return Err(error);
        }
        Test::parse(scanner, &OPERATORS, &[])
    }
}

impl Test {
    /// Reads a test with one of `operators`. A value without quotes ends before one of `ends`.
    fn parse(scanner: &mut Scanner<'_>, operators: &[&'static str], ends: &[char]) -> Result<Self, SyntaxError> {
        let path = scanner.path(|word| word == "not" || operators.contains(&word))?;
        let is_negated = scanner.take_word("not");
        let Some(operator) = operators.iter().copied().find(|operator| scanner.take_word(operator)) else {
            scanner.take('.');
            return Err(scanner.error("expected an operator", FORM));
        };
        if !scanner.take('.') {
            return Err(scanner.error("expected a dot and a value", FORM));
        }

        let check = Check::parse(operator, scanner, ends)?;
        Ok(Self { path, check, is_negated: is_negated != (operator == "neq") })
    }
}

impl Check {
    /// Reads the operand of `operator`.
    fn parse(operator: &str, scanner: &mut Scanner<'_>, ends: &[char]) -> Result<Self, SyntaxError> {
        Ok(match operator {
            "lt" => Self::parse_bound(scanner, ends, Ordering::is_lt)?,
            "lte" => Self::parse_bound(scanner, ends, Ordering::is_le)?,
            "gt" => Self::parse_bound(scanner, ends, Ordering::is_gt)?,
            "gte" => Self::parse_bound(scanner, ends, Ordering::is_ge)?,
            "in" => match list(scanner)? {
                Some(values) => Self::OneOf(values),
                None => return Err(scanner.error("expected a list", "write `in.(a,b)`")),
            },
            "cs" => match list(scanner)? {
                Some(values) => Self::Contains(values),
                None => Self::Contains(vec![scanner.literal(ends)?]),
            },
            "like" => Self::Like(pattern(scanner, ends)?),
            "ilike" => Self::LikeInAnyCase(pattern(scanner, ends)?.iter().map(|part| without_case(part)).collect()),
            "is" => Self::parse_is(scanner, ends)?,
            // This is `eq`, or `neq`, which the caller negates.
            _ => Self::OneOf(vec![scanner.literal(ends)?]),
        })
    }

    fn parse_bound(
        scanner: &mut Scanner<'_>,
        ends: &[char],
        accepts: fn(Ordering) -> bool,
    ) -> Result<Self, SyntaxError> {
        if scanner.token(ends) == "null" {
            return Err(scanner.error("null has no order", "write `is.null` or `not.is.null`"));
        }
        Ok(Self::Compare(scanner.literal(ends)?, accepts))
    }

    fn parse_is(scanner: &mut Scanner<'_>, ends: &[char]) -> Result<Self, SyntaxError> {
        let word = scanner.token(ends);
        let check = match word {
            "null" => Self::NullOrMissing,
            "missing" => Self::Missing,
            "true" | "false" => Self::OneOf(vec![Scalar::Bool(word == "true")]),
            _ => return Err(scanner.error("expected null, missing, true or false", "use `eq` for other values")),
        };
        scanner.offset += word.len();
        Ok(check)
    }

    /// Whether a field passes the check. `None` stands for a missing field.
    fn holds(&self, field: Option<&Value>) -> bool {
        match (self, field) {
            (Self::Missing | Self::NullOrMissing, None) | (Self::NullOrMissing, Some(Value::Null)) => true,
            (Self::OneOf(values), Some(field)) => position(values, field).is_some(),
            (Self::Compare(bound, accepts), Some(field)) => {
                let field = Scalar::from_json(field);
                field.has_type_of(bound) && accepts(field.cmp(bound))
            }
            (Self::Like(parts), Some(Value::String(text))) => is_like(text, parts),
            (Self::LikeInAnyCase(parts), Some(Value::String(text))) => is_like(&without_case(text), parts),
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

/// If the condition has no operator, an error that points at the word which was probably meant as one.
///
/// Without a known operator, the whole condition would read as a path, and the error would point at its end.
fn misspelled_operator(text: &str) -> Option<SyntaxError> {
    let mut scanner = Scanner::new("where", text);
    // Each word that follows a dot, with its offset.
    let words = text.match_indices('.').map(|(at, _)| (at + 1, text[at + 1..].split('.').next().unwrap_or_default()));
    if words.clone().any(|(_, word)| word == "not" || OPERATORS.contains(&word)) {
        return None;
    }

    // Blame a word that resembles an operator, or else the word before the value.
    let is_near = |(_, word): &(usize, &str)| nearest(word, OPERATORS).is_some();
    let (offset, word) = words.clone().find(is_near).or_else(|| words.clone().nth_back(1))?;
    scanner.offset = offset;
    Some(scanner.error(format!("`{word}` is not an operator"), FORM))
}

/// Reads a list of values in any kind of brackets. Returns `None` if no bracket is next.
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
        scanner.skip_spaces();
        values.push(scanner.literal(&[',', close])?);
        scanner.skip_spaces();
    }

    values.sort_unstable();
    values.dedup();
    Ok(Some(values))
}

/// Reads the pattern of `like` or `ilike`. Returns the texts between its wildcards.
fn pattern(scanner: &mut Scanner<'_>, ends: &[char]) -> Result<Vec<String>, SyntaxError> {
    let text = match scanner.token(ends) {
        text if text.starts_with('"') => scanner.quoted()?,
        "" => {
            return Err(scanner.error("a pattern is missing", "write `like.*text*` to find text anywhere in a string"));
        }
        text => {
            scanner.bare.push((Role::Pattern, text));
            scanner.offset += text.len();
            text.to_owned()
        }
    };
    Ok(split_at_wildcards(&text))
}

/// Splits a pattern at each `*`. A backslash escapes `*` and itself, and is plain text before any other character.
fn split_at_wildcards(pattern: &str) -> Vec<String> {
    let mut parts = Vec::new();
    let mut part = String::new();
    let mut characters = pattern.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            '*' => parts.push(mem::take(&mut part)),
            '\\' => part.push(characters.next_if(|next| ['*', '\\'].contains(next)).unwrap_or('\\')),
            _ => part.push(character),
        }
    }
    parts.push(part);
    parts
}

/// Finds the field's value in a sorted list.
fn position(values: &[Scalar<'static>], field: &Value) -> Option<usize> {
    let field = Scalar::from_json(field);
    values.binary_search_by(|value| value.cmp(&field)).ok()
}

/// Folds the case of a text, by converting it to lower and then to upper case.
///
/// Lower case alone would tell `ς` from `σ` and `ß` from `SS`, and upper case alone `ẞ` from both.
fn without_case(text: &str) -> String {
    if text.is_ascii() {
        return text.to_ascii_uppercase();
    }
    // Turkish tells `ı` from `i`, and the upper case of both is `I`.
    let upper = |lower: char| lower.to_uppercase().map(move |upper| if lower == 'ı' { lower } else { upper });
    text.chars().flat_map(char::to_lowercase).flat_map(upper).collect()
}

/// Whether `text` consists of the `parts` in order, with anything between them.
fn is_like(text: &str, parts: &[String]) -> bool {
    let [first, middle @ .., last] = parts else { return parts.iter().all(|whole| whole == text) };
    let Some(rest) = text.strip_prefix(first.as_str()) else { return false };
    let Some(mut rest) = rest.strip_suffix(last.as_str()) else { return false };

    // The earliest match of a part leaves the most room for the others, so nothing is searched twice.
    for part in middle {
        let Some((_, after)) = rest.split_once(part.as_str()) else { return false };
        rest = after;
    }
    true
}
