//! What a valid query names, and which of its parts look mistyped.
//!
//! Documents have no fixed fields, so `order=due.DESC` is valid: it sorts by the field `DESC` of the object `due`. Such
//! a query keeps its meaning, and gets a warning. A word in quotes never gets one.

use serde_json::Value;

use super::filter::{Filter, OPERATORS, TESTS_MAX};
use super::order::SortOrder;
use super::syntax::{FieldPath, Role, Scanner, is_condition};

const WARNINGS_MAX: usize = 4;
const DIRECTIONS: [&str; 7] = ["asc", "desc", "ascending", "descending", "reverse", "nullsfirst", "nullslast"];
/// Usual names of fields that differ from a direction by one letter.
const NEAR_WORDS: [&str; 9] = ["abc", "acc", "arc", "ask", "asn", "descr", "desk", "dest", "disc"];

#[derive(Debug, Default)]
pub struct Outline {
    /// Each says how a word was read, what was probably meant, and how to quote it.
    pub warnings: Vec<String>,
    paths: Vec<FieldPath>,
}

impl Outline {
    /// Outlines the values of `where` and `order`. It skips those that are invalid.
    #[must_use]
    pub fn of(conditions: &[String], order: Option<&str>) -> Self {
        let mut outline = Self::default();
        if let Some(mut scanner) = order.map(|text| Scanner::new("order", text))
            && SortOrder::scan(&mut scanner).is_ok()
        {
            outline.add("order", scanner, advice_in_order);
        }

        let mut room = TESTS_MAX;
        for mut scanner in conditions.iter().map(|text| Scanner::new("where", text)) {
            if Filter::scan(&mut scanner, &mut room).is_ok() {
                outline.add("where", scanner, advice_in_condition);
            }
        }

        outline.warnings.truncate(WARNINGS_MAX);
        outline
    }

    /// The names that lead to each field of the order, and then of the conditions.
    pub fn fields(&self) -> impl Iterator<Item = &[String]> {
        self.paths.iter().map(|path| &path.0[..])
    }

    /// Takes the fields that `scanner` has read, and warns of each unquoted word for which there is `advice`.
    fn add(&mut self, parameter: &str, scanner: Scanner<'_>, advice: fn(Role, &str) -> Option<&'static str>) {
        self.paths.extend(scanner.paths);
        for (role, word) in scanner.bare {
            let Some(advice) = advice(role, &word.to_lowercase()).or_else(|| advice_in_any_path(role, word)) else {
                continue;
            };
            let reading = if matches!(role, Role::Text | Role::Pattern) { "plain text" } else { "the name of a field" };
            let quoted = Value::from(word).to_string();
            self.warnings.push(format!(
                "`{word:.60}` in `{parameter}` is read as {reading}: {advice}; if you mean it so, quote it as {quoted:.70}"
            ));
        }
    }
}

fn advice_in_any_path(role: Role, word: &str) -> Option<&'static str> {
    match role {
        Role::FirstName if ["value", "$"].contains(&word) => Some("a path begins inside the document"),
        Role::OnlyName if word.starts_with('/') => Some("a path has dots between its names"),
        Role::OnlyName | Role::FirstName | Role::LaterName if word.starts_with(['\'', '`', '“', '‘']) => {
            Some("only straight double quotes enclose a name")
        }
        Role::OnlyName | Role::FirstName | Role::LaterName | Role::Text | Role::Pattern => None,
    }
}

fn advice_in_order(role: Role, word: &str) -> Option<&'static str> {
    match (role, word) {
        (Role::OnlyName, "key") => Some("to sort by the document's key, write key()"),
        (Role::OnlyName, "modified") => Some("to sort by the latest change, write modified()"),
        _ if looks_like_direction(role, word) => {
            Some("a direction follows its field as .asc or .desc, and then .nullsfirst or .nullslast, in lower case")
        }
        _ => None,
    }
}

/// Whether the name of a field is probably a mistyped direction, as in `due.dsc`, `+due` or `due:desc`.
fn looks_like_direction(role: Role, word: &str) -> bool {
    let is_near = !NEAR_WORDS.contains(&word) && DIRECTIONS.iter().any(|known| strsim::osa_distance(known, word) <= 1);
    let has_direction = word.split([':', ';', '|', '+']).any(|part| part == "-1" || DIRECTIONS.contains(&part));
    (role == Role::LaterName && is_near) || word.starts_with('+') || has_direction
}

fn advice_in_condition(role: Role, word: &str) -> Option<&'static str> {
    let is_loose_number = word.contains(['.', '+']) && word.parse::<f64>().is_ok();
    match (role, word) {
        (Role::FirstName | Role::LaterName, "not") => Some("to negate, write FIELD.not.OPERATOR.VALUE"),
        (Role::FirstName, "or" | "and") => Some("a group is written or(..) or and(..)"),
        (Role::OnlyName, "key") => Some("to select by the document's key, use the parameters `key` and `prefix`"),
        (Role::OnlyName, "modified") => Some("a condition cannot test the time of the latest change"),
        (Role::LaterName, _) if OPERATORS.contains(&word) => Some("a condition has one operator, in lower case"),
        (Role::Text, _) if contains_operator(word) => Some("a condition has one operator, and `not` stands before it"),
        (Role::Text, "true" | "false" | "null" | "undefined") => Some("the other types are true, false and null"),
        (Role::Text, _) if is_loose_number => Some("a number is written as in JSON, such as 0.5"),
        (Role::Text, _) if word.starts_with('*') || word.ends_with('*') => Some("only like and ilike have wildcards"),
        (Role::Text | Role::Pattern, _) if word.starts_with(['\'', '“', '‘']) => {
            Some("only straight double quotes enclose a string")
        }
        (Role::Text | Role::Pattern, _) if joins_conditions(word) => {
            Some("give each condition its own `where`, or group them in or(..)")
        }
        (Role::Pattern, _) if word.contains('%') && !word.contains('*') => Some("the wildcard is *"),
        _ => None,
    }
}

/// Whether a value seems to have a second operator, as in `a.gt.1.lt.3`.
fn contains_operator(value: &str) -> bool {
    value.rsplit('.').skip(1).any(|part| part == "not" || OPERATORS.contains(&part)) && !value.contains(' ')
}

/// Whether a value seems to continue with another condition, as in `a.eq.1 and b.eq.2`.
fn joins_conditions(value: &str) -> bool {
    [" and ", " or ", "&", ";", "|", ","].into_iter().any(|mark| value.split(mark).skip(1).any(is_condition))
}
