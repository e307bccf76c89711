//! Template import and export as TOML or YAML.
//!
//! Parsing and the schema yield `Diagnostic`s at bytes of the file, and the later checks yield `Complaint`s about
//! fields. Both become `Mistake`s, which point into the file.

use std::borrow::Cow;
use std::ops::Range;

use knot_records::nearest::nearest;
use knot_records::records;
use knot_records::zones::ZONES_MAX;
use serde::Serialize;
use serde::ser::{SerializeMap, Serializer};
use serde_json::{Value, json};

use super::check::check_content;
use super::definition::{Definition, NOMAD, SWITCHES};
use super::record::{
    Complaint, DESCRIPTION_BYTES_MAX, JOB_BYTES_MAX, LIST_MAX, NAME_BYTES_MAX, Platform, Template, URL_BYTES_MAX,
    unix_lines,
};
use super::schema::{Key, Kind, Reader, any};
use super::tree::{self, Diagnostic, Node};
use super::warnings::omitted_switches;
use crate::auto_stop::minute_of_day;

/// The schema, in export order.
pub(super) const KEYS: [Key; 29] = [
    Key { name: "name", kind: Kind::Text(NAME_BYTES_MAX, name) },
    Key { name: "description", kind: Kind::Text(DESCRIPTION_BYTES_MAX, any) },
    Key { name: "platform", kind: Kind::Text(NAME_BYTES_MAX, platform) },
    Key { name: "icon_url", kind: Kind::Text(URL_BYTES_MAX, any) },
    Key { name: "active", kind: Kind::Flag },
    Key { name: "compute_units", kind: Kind::Count(u32::MAX) },
    Key { name: "storage_units", kind: Kind::Count(u32::MAX) },
    Key { name: "groups", kind: Kind::Texts(LIST_MAX, NAME_BYTES_MAX, any) },
    Key { name: "zones", kind: Kind::Texts(ZONES_MAX, ZONE_ENTRY_BYTES_MAX, any) },
    Key { name: "max_uptime", kind: Kind::Count(u32::MAX) },
    Key { name: "max_uptime_unit", kind: Kind::Text(NAME_BYTES_MAX, |text| one_of("unit", text, &UNITS)) },
    Key { name: "idle_timeout", kind: Kind::Count(u32::MAX) },
    Key { name: "idle_timeout_unit", kind: Kind::Text(NAME_BYTES_MAX, |text| one_of("unit", text, &UNITS)) },
    Key { name: "schedule_enabled", kind: Kind::Flag },
    Key { name: "auto_start", kind: Kind::Flag },
    Key { name: "disable_user_activity", kind: Kind::Flag },
    Key { name: "health_check_type", kind: Kind::Text(NAME_BYTES_MAX, |text| one_of("check", text, &CHECKS)) },
    Key { name: "health_check_config", kind: Kind::Text(DESCRIPTION_BYTES_MAX, any) },
    Key { name: "health_check_skip_ssl_verify", kind: Kind::Flag },
    Key { name: "health_check_timeout", kind: Kind::Count(u32::MAX) },
    Key { name: "health_check_interval", kind: Kind::Count(u32::MAX) },
    Key { name: "health_check_max_failures", kind: Kind::Count(u32::MAX) },
    Key { name: "health_check_auto_restart", kind: Kind::Flag },
    Key { name: "job", kind: Kind::Text(JOB_BYTES_MAX, any) },
    Key { name: "volumes", kind: Kind::Text(JOB_BYTES_MAX, any) },
    Key { name: "features", kind: Kind::Table(&FEATURES) },
    Key { name: "custom_fields", kind: Kind::Tables(LIST_MAX, &CUSTOM_FIELD) },
    Key { name: "ports", kind: Kind::Tables(LIST_MAX, &PORT) },
    Key { name: "schedule", kind: Kind::Tables(7, &DAY) },
];
const FEATURES: [Key; 7] = [
    Key { name: "with_terminal", kind: Kind::Flag },
    Key { name: "with_vscode_tunnel", kind: Kind::Flag },
    Key { name: "with_code_server", kind: Kind::Flag },
    Key { name: "with_ssh", kind: Kind::Flag },
    Key { name: "with_run_command", kind: Kind::Flag },
    Key { name: "with_own_ports", kind: Kind::Flag },
    Key { name: "allow_node_migration", kind: Kind::Flag },
];
const CUSTOM_FIELD: [Key; 2] = [
    Key { name: "name", kind: Kind::Text(NAME_BYTES_MAX, name) },
    Key { name: "description", kind: Kind::Text(DESCRIPTION_BYTES_MAX, any) },
];
const PORT: [Key; 3] = [
    Key { name: "name", kind: Kind::Text(NAME_BYTES_MAX, any) },
    Key { name: "port", kind: Kind::Count(65_535) },
    Key { name: "protocol", kind: Kind::Text(NAME_BYTES_MAX, |text| one_of("protocol", text, &PROTOCOLS)) },
];
const DAY: [Key; 3] = [
    Key { name: "enabled", kind: Kind::Flag },
    Key { name: "from", kind: Kind::Text(NAME_BYTES_MAX, time) },
    Key { name: "to", kind: Kind::Text(NAME_BYTES_MAX, time) },
];
const UNITS: [&str; 4] = ["disabled", "minute", "hour", "day"];
const CHECKS: [&str; 6] = ["none", "agent", "tcp", "http", "program", "custom"];
const PROTOCOLS: [&str; 3] = ["http", "https", "tcp"];
/// Generous, so that invalid zones get the more specific error.
const ZONE_ENTRY_BYTES_MAX: usize = 256;

/// The syntax of a template file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FileFormat {
    /// As [`to_toml`] writes it.
    Toml,
    /// As [`to_yaml`] writes it.
    Yaml,
}

/// A syntax error or an invalid value in a [`TemplateFile`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Mistake {
    /// The offending bytes of [`TemplateFile::text`].
    pub span: Range<usize>,
    /// What is wrong. It begins with the field, if there is one.
    pub message: String,
    /// How to correct it.
    pub hint: Option<String>,
}

/// The text of an exported or handwritten template.
#[derive(Clone, Debug)]
pub struct TemplateFile<'a>(Cow<'a, str>);

impl<'a> TemplateFile<'a> {
    /// Accepts a byte order mark and any line endings.
    #[must_use]
    pub fn new(text: &'a str) -> Self {
        // TOML rejects a lone `\r`, and multi-line strings would keep it.
        Self(unix_lines(text.strip_prefix('\u{feff}').unwrap_or(text)))
    }

    /// The text without a byte order mark, and with Unix line endings.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.0
    }

    /// Parses the template and leaves its id empty. `variables` lists the defined template variables; `None` accepts
    /// any.
    pub fn parse(&self, format: FileFormat, variables: Option<&[String]>) -> Result<Template, Vec<Mistake>> {
        self.fields(format, variables).map(|fields| records::read(&fields))
    }

    /// As [`TemplateFile::parse`], with all keys. Also returns the warnings that only the file can give.
    #[doc(hidden)]
    pub fn definition(&self, format: FileFormat) -> Result<(Definition, Vec<Complaint>), Vec<Mistake>> {
        self.fields(format, None).map(|fields| (Definition::from_fields(&fields), omitted_switches(&fields)))
    }

    /// Parses and validates the file, and returns its fields as a template's document has them.
    fn fields(&self, format: FileFormat, variables: Option<&[String]>) -> Result<Value, Vec<Mistake>> {
        let root = match format {
            FileFormat::Toml => tree::toml(self.text()),
            FileFormat::Yaml => tree::yaml(self.text()),
        };
        let root = root.map_err(|diagnostic| vec![mistake(diagnostic)])?;

        let mut reader = Reader { is_handwritten: true, ..Reader::default() };
        let mut fields = reader.table(&root, &KEYS, "");
        if !reader.diagnostics.is_empty() {
            return Err(reader.diagnostics.into_iter().map(mistake).collect());
        }

        // Only files group the features in a table.
        if let Some(Value::Object(features)) = fields.remove("features") {
            fields.extend(features);
        }
        let fields = Value::Object(fields);

        let complaints = check_content(&records::read(&fields), variables);
        if complaints.is_empty() {
            return Ok(fields);
        }
        Err(complaints.into_iter().map(|complaint| locate(&root, self.text(), complaint)).collect())
    }
}

fn mistake(diagnostic: Diagnostic) -> Mistake {
    let message = if diagnostic.path.is_empty() {
        diagnostic.message
    } else {
        format!("{}: {}", diagnostic.path, diagnostic.message)
    };
    Mistake { span: diagnostic.span, message, hint: diagnostic.hint }
}

/// Finds the place of a complaint in the file: its line of a multi-line string, or else its field.
fn locate(root: &Node, text: &str, complaint: Complaint) -> Mistake {
    let mut span = tree::find(root, &complaint.field).unwrap_or(0..0);
    if let (Some(line), Some(value)) = (complaint.line, tree::value(root, &complaint.field)) {
        span = line_of(text, value, line).unwrap_or(span);
    }

    let message = match complaint.path.as_str() {
        "" => format!("{}: {}", complaint.field, complaint.message),
        path => format!("{}, {path}: {}", complaint.field, complaint.message),
    };
    Mistake { span, message, hint: complaint.hint }
}

/// Maps a line of a multi-line string to its span in the file.
fn line_of(text: &str, value: &Node, line: usize) -> Option<Range<usize>> {
    let tree::Value::Scalar { text: inner, .. } = &value.value else { return None };
    let wanted = inner.lines().nth(line - 1)?.trim();

    // The string may start on the delimiter's line or the next, so two lines of the file are candidates.
    let mut offset = text[..value.span.start].rfind('\n').map_or(0, |newline| newline + 1);
    let lines = text[offset..].split_inclusive('\n');
    for (number, found) in (1..=line + 1).zip(lines) {
        if number >= line && found.trim() == wanted {
            let indent = found.len() - found.trim_start().len();
            return Some(offset + indent..offset + found.trim_end().len());
        }
        offset += found.len();
    }
    None
}

/// Exports a template in the form that [`TemplateFile::parse`] reads, without its id and most defaults.
#[must_use]
pub fn to_toml(template: &Template) -> String {
    export(exported_fields(template), FileFormat::Toml)
}

/// Like [`to_toml`], in YAML.
#[must_use]
pub fn to_yaml(template: &Template) -> String {
    export(exported_fields(template), FileFormat::Yaml)
}

impl Definition {
    /// Like [`to_toml`], with all keys.
    #[must_use]
    pub fn export(&self, format: FileFormat) -> String {
        export(exported_fields(self), format)
    }
}

fn export(fields: Vec<(&'static str, Value)>, format: FileFormat) -> String {
    if format == FileFormat::Toml {
        return toml::to_string_pretty(&InOrder(fields)).expect("texts, numbers, flags and lists of tables are TOML");
    }
    let mut text = String::new();
    for (name, value) in fields {
        write_yaml(&mut text, name, &value, 0);
    }
    text
}

/// The exported fields, without defaults.
pub(super) fn exported_fields<T: Serialize + Default>(template: &T) -> Vec<(&'static str, Value)> {
    let fields = json!(template);
    let defaults = json!(T::default());

    let mut exported = select_fields(&KEYS, &fields, &defaults);
    let features = select_fields(&FEATURES, &fields, &defaults);
    if !features.is_empty() {
        exported.push(("features", features.into_iter().collect()));
    }
    exported
}

/// The values of those `keys` that differ from their defaults, or that every export has.
fn select_fields(keys: &[Key], fields: &Value, defaults: &Value) -> Vec<(&'static str, Value)> {
    const ALWAYS: [&str; 3] = ["name", "platform", "active"];

    let mut selected = Vec::new();
    for key in keys {
        let Some(value) = fields.get(key.name) else { continue };
        // Upstream reads a missing switch as off.
        let is_switched_on = SWITCHES.contains(&key.name) && *value == true;
        if ALWAYS.contains(&key.name) || is_switched_on || defaults.get(key.name) != Some(value) {
            selected.push((key.name, value.clone()));
        }
    }
    selected
}

/// Serializes as a map that keeps the order of its fields.
struct InOrder(Vec<(&'static str, Value)>);

impl Serialize for InOrder {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.0.len()))?;
        for (name, value) in &self.0 {
            map.serialize_entry(name, value)?;
        }
        map.end()
    }
}

/// Appends `name: value`, indented by `depth` levels.
fn write_yaml(text: &mut String, name: &str, value: &Value, depth: usize) {
    let indent = "  ".repeat(depth);
    text.push_str(&format!("{indent}{name}:"));

    match value {
        Value::Object(fields) => {
            text.push('\n');
            for (name, value) in fields {
                write_yaml(text, name, value, depth + 1);
            }
        }
        Value::Array(items) if items.is_empty() => text.push_str(" []\n"),
        Value::Array(items) => {
            text.push('\n');
            for item in items {
                write_yaml_item(text, item, depth + 1);
            }
        }
        Value::String(content) if is_block(content) => write_yaml_block(text, content, &indent),
        // JSON scalars are valid YAML.
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => text.push_str(&format!(" {value}\n")),
    }
}

/// Appends one entry of a list, with its dash indented by `depth` levels.
fn write_yaml_item(text: &mut String, item: &Value, depth: usize) {
    let indent = "  ".repeat(depth);
    let Value::Object(fields) = item else {
        text.push_str(&format!("{indent}- {item}\n"));
        return;
    };

    let mut table = String::new();
    for (name, value) in fields {
        write_yaml(&mut table, name, value, depth + 1);
    }
    // The first field shares the line of the dash.
    text.push_str(&format!("{indent}- {}", table.trim_start()));
}

/// Appends a block scalar after a key that has this `indent`.
fn write_yaml_block(text: &mut String, content: &str, indent: &str) {
    // The indentation is explicit, because the first line may start with spaces.
    let chomping = if content.ends_with('\n') { "" } else { "-" };
    text.push_str(&format!(" |2{chomping}\n"));

    for line in content.lines() {
        if !line.is_empty() {
            text.push_str(&format!("{indent}  {line}"));
        }
        text.push('\n');
    }
}

/// Whether a YAML block scalar preserves the text.
fn is_block(content: &str) -> bool {
    content.trim_end_matches('\n').contains('\n')
        && !content.ends_with("\n\n")
        && content.lines().all(|line| !line.ends_with(' '))
        && content
            .chars()
            .all(|c| c == '\n' || c == '\t' || (!c.is_control() && !"\u{2028}\u{2029}\u{feff}".contains(c)))
}

/// An empty name is reported by [`check_content`].
fn name(text: &str) -> Result<(), String> {
    if text.is_empty() || knot_engine::documents::is_label(text, NAME_BYTES_MAX) {
        Ok(())
    } else {
        Err(format!("is not a valid name: use 1 to {NAME_BYTES_MAX} letters, digits, '.', '_' and '-'"))
    }
}

fn platform(text: &str) -> Result<(), String> {
    let names = [&Platform::NAMES.map(|(name, _)| name)[..], &[NOMAD]].concat();
    if names.contains(&text) {
        return Ok(());
    }

    match nearest(text, names.iter().copied()) {
        Some(near) => Err(format!("is not a valid platform: did you mean {near}?")),
        None => Err(format!("is not a supported platform: write one of {}", names.join(", "))),
    }
}

fn one_of(what: &str, text: &str, words: &[&str]) -> Result<(), String> {
    if words.contains(&text) {
        Ok(())
    } else {
        Err(format!("is not a valid {what}: write one of {}", words.join(", ")))
    }
}

fn time(text: &str) -> Result<(), String> {
    if text.is_empty() || minute_of_day(text).is_some() {
        Ok(())
    } else {
        Err("is not a valid time: write it as `9:00am` or `5:30pm`".to_owned())
    }
}

#[cfg(test)]
mod tests;
