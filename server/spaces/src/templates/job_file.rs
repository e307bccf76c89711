//! A template whose job is a Nomad job file, in HCL or JSON.
//!
//! Only Nomad parses HCL, but values must still be [filled in after parsing](super::variables). So each reference
//! becomes a placeholder, Nomad parses that text, and the values replace the placeholders in the resulting strings.
//! A number stands in the text itself, so `memory = ${{ .custom.memory }}` works.

use std::fmt;

use serde_json::{Map, Value};

use super::job::{COMPLAINTS_MAX, Mode, check_volumes};
use super::record::{Complaint, Template};
use super::user_values::{Placed, Position, Rejection, is_chosen_by_user, is_one_name};
use super::variables::{self, Facts, Known};

const PLACEHOLDER: &str = "KNOTxVALUEx";
const PLACEHOLDER_END: char = 'x';
const RESOLVED_BYTES_MAX: usize = 1 << 20;
/// Below these keys of a job, a value affects only the inside of the container.
const FREE_KEYS: [&str; 5] = ["Env", "Meta", "args", "command", "entrypoint"];
/// Below these keys, even a number can select what the author has not meant: a network's id, or a registry's port.
const SELECTING_KEYS: [(&str, Position); 2] = [("network_mode", Position::Network), ("image", Position::PrivateImage)];

/// The text with placeholders, and the name and value of each.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct JobFile {
    text: String,
    values: Vec<(String, String)>,
}

/// Checks the references. Nomad checks the rest at each start.
pub(super) fn check(template: &Template, known: &Known) -> Vec<Complaint> {
    let mut complaints = check_volumes(&template.volumes, &Mode::Check(known));
    if template.job.trim().is_empty() {
        complaints.push(Complaint::of("job", "is missing", "write a Nomad job file"));
    }

    let mut offset = 0;
    for line in template.job.split_inclusive('\n') {
        let faults = variables::check(line, &(offset..offset), known, COMPLAINTS_MAX.saturating_sub(complaints.len()));
        complaints.extend(faults.into_iter().map(|fault| Complaint::in_text("job", &template.job, fault)));
        offset += line.len();
    }
    complaints
}

impl JobFile {
    /// Replaces the references in the template's job with placeholders.
    pub(crate) fn new(template: &Template, facts: &Facts) -> Result<Self, Vec<Complaint>> {
        let complaints = check_volumes(&template.volumes, &Mode::Resolve(facts));
        if !complaints.is_empty() {
            return Err(complaints);
        }

        let mut values = Vec::new();
        let mut placeholder_for = |name: &str, value: String| {
            values.push((name.to_owned(), value));
            format!("{PLACEHOLDER}{}{PLACEHOLDER_END}", values.len() - 1)
        };

        let mut user_numbers = Vec::new();
        let text = variables::substitute(&template.job, &(0..0), facts, RESOLVED_BYTES_MAX, |name, value, offset| {
            if !may_precede_parsing(name, &value) {
                return placeholder_for(name, value);
            }
            if is_chosen_by_user(name) {
                user_numbers.push((name, offset..offset + value.len()));
            }
            value
        });
        let mut text = text.map_err(|fault| vec![Complaint { line: None, ..Complaint::in_text("job", "", fault) }])?;

        // Only the values of placeholders are checked. Going backwards keeps the earlier offsets valid.
        for (name, span) in user_numbers.into_iter().rev() {
            if is_below_selecting_key(&text[..span.start]) {
                let placeholder = placeholder_for(name, text[span.clone()].to_owned());
                text.replace_range(span, &placeholder);
            }
        }
        Ok(Self { text, values })
    }

    /// What Nomad parses.
    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    /// Replaces the placeholders in the parsed job. `key` is that of `parsed`, or a free key above it.
    pub(crate) fn fill(&self, parsed: Value, key: &str) -> Result<Value, String> {
        match parsed {
            Value::String(text) => self.fill_text(&text, key).map(Value::String),
            Value::Array(items) => items.into_iter().map(|item| self.fill(item, key)).collect(),
            Value::Object(fields) => {
                let mut filled = Map::new();
                for (name, value) in fields {
                    let key = if FREE_KEYS.contains(&key) { key } else { &name };
                    filled.insert(self.fill_text(&name, "")?, self.fill(value, key)?);
                }
                Ok(Value::Object(filled))
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => Ok(parsed),
        }
    }

    fn fill_text(&self, text: &str, key: &str) -> Result<String, String> {
        let mut pieces = text.split(PLACEHOLDER);
        let mut filled = pieces.next().unwrap_or_default().to_owned();
        for piece in pieces {
            let (number, after) = piece.split_once(PLACEHOLDER_END).unwrap_or_default();
            let found = number.parse().ok().and_then(|number: usize| self.values.get(number));
            let (name, value) = found.ok_or("a function of HCL has changed a `${{ }}` reference")?;
            if is_chosen_by_user(name) {
                let checked = check_value(key, Placed { before: &filled, value, after });
                checked.map_err(|Rejection { why, hint }| format!("the value of .{name} {why}: {hint}"))?;
            }
            filled.extend([value, after]);
        }

        let has_changed_case = text.replace(PLACEHOLDER, "").to_lowercase().contains(&PLACEHOLDER.to_lowercase());
        if has_changed_case {
            return Err("a function of HCL has changed a `${{ }}` reference: use toUpper or toLower".to_owned());
        }
        Ok(filled)
    }
}

/// Whether a value may stand in the text that Nomad parses: a user's number, or a single word that no user has chosen.
/// Neither has a character that could add structure.
fn may_precede_parsing(name: &str, value: &str) -> bool {
    if is_chosen_by_user(name) { value.parse::<u64>().is_ok() } else { variables::is_word(value) }
}

/// Whether `before` ends in the value of one of the [`SELECTING_KEYS`], with or without quotes.
///
/// This reads only the text, so it does not follow a value through a variable or a function of HCL.
fn is_below_selecting_key(before: &str) -> bool {
    let before_quote = before.rsplit_once('"').map_or("", |(start, _)| start);
    let keys = [assigned_key(before), assigned_key(before_quote)];
    SELECTING_KEYS.iter().any(|(key, _)| keys.contains(&Some(*key)))
}

/// The key, if `text` ends with `key =` or `"key":`.
fn assigned_key(text: &str) -> Option<&str> {
    let up_to_key = text.trim_end().strip_suffix(['=', ':'])?.trim_end().trim_end_matches('"');
    up_to_key.rsplit(|char: char| !char.is_alphanumeric() && char != '_').next()
}

/// Checks a user's value that stands below `key` in the job.
fn check_value(key: &str, placed: Placed<'_>) -> Result<(), Rejection> {
    // Nomad expands `${..}` and `{{..}}` when it starts a task, and those can read its secrets.
    if placed.value.contains(['{', '}']) {
        return Err(Rejection { why: "contains a brace, which Nomad would expand", hint: "remove it" });
    }
    if FREE_KEYS.contains(&key) {
        return Ok(());
    }

    let is_plain = |char: char| char.is_alphanumeric() || "._-@+~".contains(char);
    if !is_one_name(placed.value) || !placed.value.chars().all(is_plain) {
        return Err(Rejection {
            why: "must be one name in this part of a Nomad job",
            hint: "use letters, digits, '.', '_', '-' and '@'",
        });
    }

    match SELECTING_KEYS.iter().find(|(selecting, _)| *selecting == key) {
        Some((_, position)) => position.check(placed),
        None => Ok(()),
    }
}

impl fmt::Debug for JobFile {
    /// Omits the contents, which include the values of protected variables.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JobFile")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn filled(job: &str, value: &str) -> Result<Value, String> {
        let template = Template { job: job.replace('X', "${{ .custom.x }}"), ..Template::default() };
        let facts = Facts { custom: [("x".to_owned(), value.to_owned())].into(), ..Facts::default() };
        let file = JobFile::new(&template, &facts).unwrap();
        file.fill(serde_json::from_str(file.text()).unwrap(), "")
    }

    #[test]
    fn a_value_stays_one_value() {
        let hostile = "\", \"privileged\": \"KNOTxVALUEx0x\n";
        assert_eq!(filled(r#"{"Env": {"A": "X"}}"#, hostile).unwrap(), json!({"Env": {"A": hostile}}));
        assert_eq!(filled(r#"{"MemoryMB": X}"#, "512").unwrap(), json!({"MemoryMB": 512}));
        assert_eq!(filled(r#"{"volumes": ["/a/X:/X"]}"#, "b").unwrap(), json!({"volumes": ["/a/b:/b"]}));
        assert_eq!(filled(r#"{"image": "php:X.X", "CPU": X}"#, "8").unwrap(), json!({"image": "php:8.8", "CPU": 8}));
        assert!(is_below_selecting_key("config {\n  network_mode = \"a"));
        for (job, value) in [
            (r#"{"Env": {"A": "X"}}"#, "${meta.secret}"),
            (r#"{"volumes": ["/a/X:/b"]}"#, ""),
            (r#"{"EmbeddedTmpl": "{{ key \"a/X\" }}"}"#, "b\" | print \"c"),
            (r#"{"network_mode": "X"}"#, "host"),
            (r#"{"network_mode": "X"}"#, "12"),
            (r#"{"image": "r.example:X/php"}"#, "5000"),
        ] {
            assert!(filled(job, value).is_err(), "{job}");
        }
    }
}
