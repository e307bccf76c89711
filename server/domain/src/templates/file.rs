//! Template import and export as TOML or YAML.

use std::fmt;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::ser::{SerializeMap, Serializer};
use serde_json::{Map, Value, json};

use super::check::content;
use super::record::{
    Complaint, DESCRIPTION_BYTES_MAX, JOB_BYTES_MAX, LIST_MAX, NAME_BYTES_MAX, Platform, Template, URL_BYTES_MAX,
    unix_lines,
};
use super::schema::{Key, Kind, Reader, any};
use super::tree::{self, Fault, Node};
use crate::excerpt::Excerpt;
use crate::nearest::nearest;
use crate::records;
use crate::zones::ZONES_MAX;

/// [`read_file`] refuses a longer text.
pub const FILE_BYTES_MAX: u64 = 1 << 20;
const EXCERPTS_MAX: usize = 16;

/// The schema, in export order.
pub(super) const KEYS: [Key; 27] = [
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
const FEATURES: [Key; 6] = [
    Key { name: "with_terminal", kind: Kind::Flag },
    Key { name: "with_vscode_tunnel", kind: Kind::Flag },
    Key { name: "with_code_server", kind: Kind::Flag },
    Key { name: "with_ssh", kind: Kind::Flag },
    Key { name: "with_run_command", kind: Kind::Flag },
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

/// Why a template file was refused.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FileError {
    /// The file's extension names neither TOML nor YAML.
    #[error("{} has an unsupported extension: use .toml, .yaml or .yml", .0.display())]
    NoFormat(PathBuf),
    /// The file exceeds [`FILE_BYTES_MAX`].
    #[error("{} is larger than {FILE_BYTES_MAX} bytes: a template holds one job, not what is inside its image", .0.display())]
    TooLarge(PathBuf),
    /// The file has syntax errors or invalid values.
    #[error("{0}")]
    Wrong(Mistakes),
}

/// Errors with source excerpts.
#[derive(Debug)]
pub struct Mistakes {
    excerpts: Vec<Excerpt>,
    more: usize,
}

impl fmt::Display for Mistakes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, excerpt) in self.excerpts.iter().enumerate() {
            if at > 0 {
                f.write_str("\n\n")?;
            }
            write!(f, "{excerpt}")?;
        }
        if self.more > 0 {
            write!(f, "\n\nand {} more", self.more)?;
        }
        Ok(())
    }
}

/// Parses a template and leaves its id empty. The extension selects the format. `variables` lists the defined template
/// variables; `None` accepts any.
pub fn read_file(path: &Path, text: &str, variables: Option<&[String]>) -> Result<Template, FileError> {
    if u64::try_from(text.len()).is_ok_and(|bytes| bytes > FILE_BYTES_MAX) {
        return Err(FileError::TooLarge(path.to_owned()));
    }
    // TOML rejects a lone `\r`, and multi-line strings would keep it.
    let text = &*unix_lines(text.strip_prefix('\u{feff}').unwrap_or(text));
    let extension = path.extension().and_then(|extension| extension.to_str()).unwrap_or_default();
    let root = match extension.to_ascii_lowercase().as_str() {
        "toml" => tree::toml(text),
        "yaml" | "yml" => tree::yaml(text),
        _ => return Err(FileError::NoFormat(path.to_owned())),
    };
    let root = root.map_err(|fault| wrong(path, text, vec![fault]))?;
    let mut reader = Reader { is_typed: true, ..Reader::default() };
    let mut fields = reader.table(&root, &KEYS, "");
    if !reader.faults.is_empty() {
        return Err(wrong(path, text, reader.faults));
    }
    if let Some(Value::Object(features)) = fields.remove("features") {
        fields.extend(features);
    }
    let template: Template = records::read(&Value::Object(fields));
    let complaints = content(&template, variables);
    if complaints.is_empty() {
        return Ok(template);
    }
    Err(wrong(path, text, complaints.into_iter().map(|complaint| in_file(&root, text, complaint)).collect()))
}

fn in_file(root: &Node, text: &str, complaint: Complaint) -> Fault {
    let mut span = tree::find(root, &complaint.field).unwrap_or(0..0);
    if let (Some(line), Some(value)) = (complaint.line, tree::value(root, &complaint.field)) {
        span = line_of(text, value, line).unwrap_or(span);
    }
    let message = match complaint.path.as_str() {
        "" => format!("{}: {}", complaint.field, complaint.message),
        path => format!("{}, {path}: {}", complaint.field, complaint.message),
    };
    Fault { span, path: String::new(), message, hint: complaint.hint }
}

/// Maps a line of a multi-line string to its span in the file.
fn line_of(text: &str, value: &Node, line: usize) -> Option<std::ops::Range<usize>> {
    let tree::Value::Scalar { text: inner, .. } = &value.value else { return None };
    let wanted = inner.lines().nth(line - 1)?.trim();
    // The string may start on the delimiter's line or the next.
    let start = text[..value.span.start].rfind('\n').map_or(0, |at| at + 1);
    let lines = text[start..].split_inclusive('\n').scan(start, |at, line| {
        *at += line.len();
        Some((*at - line.len(), line))
    });
    let mut candidates = lines.skip(line - 1).take(2).filter(|(_, found)| found.trim() == wanted);
    let (at, found) = candidates.next()?;
    let indent = found.len() - found.trim_start().len();
    Some(at + indent..at + found.trim_end().len())
}

fn wrong(path: &Path, text: &str, faults: Vec<Fault>) -> FileError {
    let more = faults.len().saturating_sub(EXCERPTS_MAX);
    let excerpt = |fault: Fault| {
        let message = if fault.path.is_empty() { fault.message } else { format!("{}: {}", fault.path, fault.message) };
        Excerpt::new(path, text, fault.span, message, fault.hint)
    };
    FileError::Wrong(Mistakes { excerpts: faults.into_iter().take(EXCERPTS_MAX).map(excerpt).collect(), more })
}

/// Exports a template in the form that [`read_file`] reads, without its id and most defaults.
#[must_use]
pub fn to_toml(template: &Template) -> String {
    toml::to_string_pretty(&InOrder(portable(template))).expect("texts, numbers, flags and lists of tables are TOML")
}

/// Like [`to_toml`], in YAML.
#[must_use]
pub fn to_yaml(template: &Template) -> String {
    let mut text = String::new();
    for (name, value) in portable(template) {
        write_yaml(&mut text, name, &value, 0);
    }
    text
}

/// The exported fields, without defaults.
pub(super) fn portable(template: &Template) -> Vec<(&'static str, Value)> {
    let fields = serde_json::to_value(template).expect("a template is JSON");
    let defaults = json!(Template::default());
    let always = ["name", "platform", "active"];
    let is_exported = |name: &&str| always.contains(name) || fields.get(*name) != defaults.get(*name);
    let features: Map<String, Value> = FEATURES
        .iter()
        .map(|key| key.name)
        .filter(is_exported)
        .filter_map(|name| Some((name.to_owned(), fields.get(name)?.clone())))
        .collect();
    KEYS.iter()
        .map(|key| key.name)
        .filter(is_exported)
        .filter_map(|name| Some((name, fields.get(name)?.clone())))
        .chain((!features.is_empty()).then_some(("features", Value::Object(features))))
        .collect()
}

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
                let Value::Object(fields) = item else {
                    text.push_str(&format!("{indent}  - {item}\n"));
                    continue;
                };
                let mut first = String::new();
                for (name, value) in fields {
                    write_yaml(&mut first, name, value, depth + 2);
                }
                text.push_str(&format!("{indent}  - {}", first.trim_start()));
            }
        }
        Value::String(content) if is_block(content) => {
            // Explicit indentation, because the first line may start with spaces.
            let end = if content.ends_with('\n') { "" } else { "-" };
            text.push_str(&format!(" |2{end}\n"));
            for line in content.lines() {
                let line = if line.is_empty() { "\n".to_owned() } else { format!("{indent}  {line}\n") };
                text.push_str(&line);
            }
        }
        // JSON scalars are valid YAML.
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => text.push_str(&format!(" {value}\n")),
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

/// An empty name is reported by [`content`].
fn name(text: &str) -> Result<(), String> {
    if text.is_empty() || knot_engine::documents::is_label(text, NAME_BYTES_MAX) {
        Ok(())
    } else {
        Err(format!("is not a valid name: use 1 to {NAME_BYTES_MAX} letters, digits, '.', '_' and '-'"))
    }
}

fn platform(text: &str) -> Result<(), String> {
    let names = Platform::NAMES.map(|(name, _)| name);
    match nearest(text, names) {
        _ if names.contains(&text) => Ok(()),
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
    let clock = text.strip_suffix("am").or_else(|| text.strip_suffix("pm")).and_then(|time| time.split_once(':'));
    let is_time = clock.is_some_and(|(hour, minute)| {
        hour.parse::<u8>().is_ok_and(|hour| (1..=12).contains(&hour))
            && minute.len() == 2
            && minute.parse::<u8>().is_ok_and(|minute| minute < 60)
    });
    if text.is_empty() || is_time {
        Ok(())
    } else {
        Err("is not a valid time: write it as `9:00am` or `5:30pm`".to_owned())
    }
}

#[cfg(test)]
mod tests;
