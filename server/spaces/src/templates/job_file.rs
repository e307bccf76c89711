//! A template whose job is a Nomad job file, in HCL or JSON.
//!
//! Only Nomad parses HCL, but values must still be [filled in after parsing](super::variables). So each reference
//! becomes a placeholder, Nomad parses that text, and the values replace the placeholders in the resulting strings.
//! A number stands in the text itself, so `memory = ${{ .custom.memory }}` works.
//!
//! A user's number could thus reach a *guarded setting*: a network that may belong to other users, or the registry of
//! an image. HCL can carry it there through variables and functions, which the text does not show. So if the parsed
//! job has a guarded setting, Nomad also parses a *control text*, with fixed numbers in place of the user's. Both jobs
//! must have the same guarded settings. For a user's 512:
//!
//! | The file | The job | The control | Result |
//! |---|---|---|---|
//! | `network_mode = "host"`, `memory = local.n` | `host` | `host` | allowed |
//! | `image = "r.example/php:${local.n}"` | `r.example` | `r.example` | allowed |
//! | `network_mode = local.n` | `512` | `1` | refused |

use std::fmt;

use serde_json::{Map, Value};

use super::job::{COMPLAINTS_MAX, Mode, read_nomad_volumes};
use super::record::{Complaint, Template};
use super::user_values::{Placed, Position, Rejection, is_chosen_by_user, is_one_name};
use super::variables::{self, Facts, Known};
use super::volumes::Declaration;

const PLACEHOLDER: &str = "KNOTxVALUEx";
const PLACEHOLDER_END: char = 'x';
const RESOLVED_BYTES_MAX: usize = 1 << 20;
/// Below these keys of a job, a value affects only the inside of the container.
const FREE_KEYS: [&str; 5] = ["Env", "Meta", "args", "command", "entrypoint"];
const NETWORK_KEY: &str = "network_mode";
const IMAGE_KEY: &str = "image";

/// The text with placeholders, and the name and value of each.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct JobFile {
    text: String,
    /// Equal to `text` if that holds no number of a user.
    control_text: String,
    values: Vec<(String, String)>,
    volumes: Vec<Declaration>,
}

/// Checks the references. Nomad checks the rest at each start.
pub(super) fn check(template: &Template, known: &Known) -> Vec<Complaint> {
    let mut complaints = read_nomad_volumes(&template.volumes, &Mode::Check(known)).err().unwrap_or_default();
    if template.job.trim().is_empty() {
        complaints.push(Complaint::of("job", "is missing", "write a Nomad job file"));
    }

    let mut offset = 0;
    for line in template.job.split_inclusive('\n') {
        let diagnostics =
            variables::check(line, &(offset..offset), known, COMPLAINTS_MAX.saturating_sub(complaints.len()));
        complaints
            .extend(diagnostics.into_iter().map(|diagnostic| Complaint::in_text("job", &template.job, diagnostic)));
        offset += line.len();
    }
    complaints
}

impl JobFile {
    /// Replaces the references in the template's job with placeholders.
    pub(crate) fn new(template: &Template, facts: &Facts) -> Result<Self, Vec<Complaint>> {
        let volumes = read_nomad_volumes(&template.volumes, &Mode::Resolve(facts))?;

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
                user_numbers.push(offset..offset + value.len());
            }
            value
        });
        let text =
            text.map_err(|diagnostic| vec![Complaint { line: None, ..Complaint::in_text("job", "", diagnostic) }])?;

        // Going backwards keeps the earlier offsets valid.
        let mut control_text = text.clone();
        for span in user_numbers.into_iter().rev() {
            let other_number = if text[span.clone()].parse::<u64>() == Ok(1) { "2" } else { "1" };
            control_text.replace_range(span, other_number);
        }
        Ok(Self { text, control_text, values, volumes })
    }

    /// The volumes that the template declares beside the file.
    pub(crate) fn volumes(&self) -> &[Declaration] {
        &self.volumes
    }

    /// What Nomad parses.
    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    /// The control text, if the filled `job` has to pass [`JobFile::check_against_control`].
    pub(crate) fn control_text(&self, job: &Value) -> Option<&str> {
        if self.control_text == self.text || guarded_settings(job, "").is_empty() {
            return None;
        }
        Some(&self.control_text)
    }

    /// Fails if a user's number has changed a guarded setting of the filled `job`.
    pub(crate) fn check_against_control(&self, job: &Value, parsed_control: Value) -> Result<(), String> {
        let control = self.fill(parsed_control, "")?;
        if guarded_settings(job, "") == guarded_settings(&control, "") {
            return Ok(());
        }
        Err("a user's number would select its network or its image's registry: name those in the template".to_owned())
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
        let mut user_values = Vec::new();
        for piece in pieces {
            let (number, after) = piece.split_once(PLACEHOLDER_END).unwrap_or_default();
            let found = number.parse().ok().and_then(|number: usize| self.values.get(number));
            let (name, value) = found.ok_or("a function of HCL has changed a `${{ }}` reference")?;
            if is_chosen_by_user(name) {
                user_values.push((name, filled.len()..filled.len() + value.len()));
            }
            filled.extend([value, after]);
        }

        // What a value selects also depends on the values that follow it.
        for (name, span) in user_values {
            let placed =
                Placed { before: &filled[..span.start], value: &filled[span.clone()], after: &filled[span.end..] };
            check_value(key, placed)
                .map_err(|Rejection { why, hint }| format!("the value of .{name} {why}: {hint}"))?;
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

/// The guarded settings in a part of a job, which stands below `key`.
fn guarded_settings(part: &Value, key: &str) -> Vec<String> {
    if FREE_KEYS.contains(&key) {
        return Vec::new();
    }

    match part {
        Value::Object(fields) => fields.iter().flat_map(|(name, value)| guarded_settings(value, name)).collect(),
        Value::Array(items) => items.iter().flat_map(|item| guarded_settings(item, key)).collect(),
        Value::String(text) => guarded_setting(key, text).into_iter().collect(),
        Value::Number(number) => guarded_setting(key, &number.to_string()).into_iter().collect(),
        Value::Null | Value::Bool(_) => Vec::new(),
    }
}

/// The part of `value` that only the template's author may choose, if there is one.
fn guarded_setting(key: &str, value: &str) -> Option<String> {
    match key {
        NETWORK_KEY if Position::Network.check(Placed { before: "", value, after: "" }).is_err() => {
            Some(value.to_owned())
        }
        IMAGE_KEY => value.split_once('/').map(|(registry, _)| registry.to_owned()),
        _ => None,
    }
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

    match key {
        NETWORK_KEY => Position::Network.check(placed),
        IMAGE_KEY => Position::PrivateImage.check(placed),
        _ => Ok(()),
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
        let job = file.fill(parse(file.text()), "")?;
        if let Some(text) = file.control_text(&job) {
            file.check_against_control(&job, parse(text))?;
        }
        Ok(job)
    }

    /// Parses JSON with one variable, as a stand-in for HCL: `5; {"a": local.n}` gives `{"a": 5}`.
    fn parse(text: &str) -> Value {
        let (variable, job) = text.split_once(';').unwrap_or(("", text));
        serde_json::from_str(&job.replace("local.n", variable)).unwrap()
    }

    #[test]
    fn a_number_selects_no_network_or_registry_through_a_variable() {
        for (job, is_allowed) in [
            (r#"X; {"network_mode": local.n}"#, false),
            (r#"X; {"Tasks": [{"Config": {"network_mode": "alocal.n"}}]}"#, false),
            (r#"X; {"image": "r.example:local.n/php"}"#, false),
            (r#"X; {"image": "r.example:5000/php:local.n"}"#, true),
            (r#"X; {"network_mode": "team-local.n"}"#, true),
            (r#"X; {"network_mode": "host", "CPU": local.n, "Env": {"image": "local.n/a"}}"#, true),
        ] {
            for number in ["1", "2", "5000"] {
                assert_eq!(filled(job, number).is_ok(), is_allowed, "{job} with {number}");
            }
        }
    }

    #[test]
    fn a_value_stays_one_value() {
        let hostile = "\", \"privileged\": \"KNOTxVALUEx0x\n";
        assert_eq!(filled(r#"{"Env": {"A": "X"}}"#, hostile).unwrap(), json!({"Env": {"A": hostile}}));
        assert_eq!(filled(r#"{"MemoryMB": X}"#, "512").unwrap(), json!({"MemoryMB": 512}));
        assert_eq!(filled(r#"{"volumes": ["/a/X:/X"]}"#, "b").unwrap(), json!({"volumes": ["/a/b:/b"]}));
        assert_eq!(filled(r#"{"image": "php:X.X", "CPU": X}"#, "8").unwrap(), json!({"image": "php:8.8", "CPU": 8}));
        for (job, value) in [
            (r#"{"Env": {"A": "X"}}"#, "${meta.secret}"),
            (r#"{"volumes": ["/a/X:/b"]}"#, ""),
            (r#"{"EmbeddedTmpl": "{{ key \"a/X\" }}"}"#, "b\" | print \"c"),
            (r#"{"network_mode": "X"}"#, "host"),
            (r#"{"network_mode": "X"}"#, "12"),
            (r#"{"image": "r.example:X/php"}"#, "5000"),
            (r#"{"image": "X${{ .server.zone }}/php"}"#, "other.example"),
        ] {
            assert!(filled(job, value).is_err(), "{job}");
        }
    }
}
