//! Parses a template's `job` and `volumes`.
//!
//! Both are YAML with `${{ }}` references. They are read twice: when the template is saved, only the names in the
//! references are checked; when a space starts, their values are filled in.

use std::ops::Range;

use serde::Deserialize;

use super::ports::{LONG_FORM, PORTS_MAX, port_rules, shorten};
use super::record::{Complaint, NAME_BYTES_MAX, VALUE_BYTES_MAX};
use super::schema::{Key, Kind, Reader, any};
use super::tree::{self, Diagnostic, Node, Value};
use super::user_values::Position;
use super::values::{
    address, bind, capability, container_name, cpus, device, environment, extra_host, hostname, image, is_volume_name,
    memory, signal, user, working_dir,
};
use super::variables::{self, Facts, Known};
use super::volumes::{self, Declaration};

pub(super) const COMPLAINTS_MAX: usize = 64;
const ENTRIES_MAX: usize = 64;
const WORDS_MAX: usize = 256;
const PATH_BYTES_MAX: usize = 1024;
const DOMAIN_BYTES_MAX: usize = 253;

const JOB: [Key; 24] = [
    Key { name: "container_name", kind: Kind::Text(PATH_BYTES_MAX, container_name) },
    Key { name: "hostname", kind: Kind::Text(PATH_BYTES_MAX, hostname) },
    Key { name: "image", kind: Kind::Text(PATH_BYTES_MAX, image) },
    Key { name: "auth", kind: Kind::Table(&AUTH) },
    Key {
        name: "ports",
        kind: Kind::TextsOrTables(ENTRIES_MAX, PATH_BYTES_MAX, |text| port_rules(text).map(drop), &LONG_FORM, shorten),
    },
    Key { name: "volumes", kind: Kind::Texts(ENTRIES_MAX, 2 * PATH_BYTES_MAX, |text| bind(text).map(drop)) },
    Key { name: "entrypoint", kind: Kind::Texts(WORDS_MAX, VALUE_BYTES_MAX, any) },
    Key { name: "command", kind: Kind::Texts(WORDS_MAX, VALUE_BYTES_MAX, any) },
    Key { name: "privileged", kind: Kind::Flag },
    Key { name: "network", kind: Kind::Text(PATH_BYTES_MAX, any) },
    Key { name: "environment", kind: Kind::Texts(WORDS_MAX, 2 * VALUE_BYTES_MAX, environment) },
    Key { name: "cap_add", kind: Kind::Texts(ENTRIES_MAX, NAME_BYTES_MAX, capability) },
    Key { name: "cap_drop", kind: Kind::Texts(ENTRIES_MAX, NAME_BYTES_MAX, capability) },
    Key { name: "devices", kind: Kind::Texts(ENTRIES_MAX, 2 * PATH_BYTES_MAX, |text| device(text).map(drop)) },
    Key { name: "dns", kind: Kind::Texts(ENTRIES_MAX, NAME_BYTES_MAX, address) },
    Key { name: "add_host", kind: Kind::Texts(ENTRIES_MAX, PATH_BYTES_MAX, extra_host) },
    Key { name: "dns_search", kind: Kind::Texts(ENTRIES_MAX, DOMAIN_BYTES_MAX, any) },
    Key { name: "memory", kind: Kind::Text(NAME_BYTES_MAX, |text| memory(text).map(drop)) },
    Key { name: "cpus", kind: Kind::Text(NAME_BYTES_MAX, |text| cpus(text).map(drop)) },
    Key { name: "user", kind: Kind::Text(PATH_BYTES_MAX, user) },
    Key { name: "working_dir", kind: Kind::Text(PATH_BYTES_MAX, working_dir) },
    Key { name: "tty", kind: Kind::Flag },
    Key { name: "init", kind: Kind::Flag },
    Key { name: "stop_signal", kind: Kind::Text(NAME_BYTES_MAX, signal) },
];
const AUTH: [Key; 2] = [
    Key { name: "username", kind: Kind::Text(VALUE_BYTES_MAX, any) },
    Key { name: "password", kind: Kind::Text(VALUE_BYTES_MAX, any) },
];

/// A job with its references resolved.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct Job {
    pub(crate) container_name: String,
    pub(crate) hostname: String,
    pub(crate) image: String,
    pub(crate) auth: Option<Auth>,
    pub(crate) ports: Vec<String>,
    pub(crate) volumes: Vec<String>,
    pub(crate) entrypoint: Vec<String>,
    pub(crate) command: Vec<String>,
    pub(crate) privileged: bool,
    pub(crate) network: String,
    pub(crate) environment: Vec<String>,
    pub(crate) cap_add: Vec<String>,
    pub(crate) cap_drop: Vec<String>,
    pub(crate) devices: Vec<String>,
    pub(crate) dns: Vec<String>,
    pub(crate) add_host: Vec<String>,
    pub(crate) dns_search: Vec<String>,
    pub(crate) memory: String,
    pub(crate) cpus: String,
    pub(crate) user: String,
    pub(crate) working_dir: String,
    pub(crate) tty: bool,
    pub(crate) init: Option<bool>,
    pub(crate) stop_signal: String,
    /// The names that the template's `volumes` declares.
    #[serde(skip)]
    pub(crate) persistent_volumes: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct Auth {
    pub(crate) username: String,
    pub(crate) password: String,
}

/// Validates without resolving references.
pub(super) fn check(job: &str, volumes: &str, known: &Known) -> Vec<Complaint> {
    let mut complaints = Vec::new();
    let declared = read_volume_names(volumes, &Mode::Check(known), &mut complaints);
    let fields = read_fields("job", job, &Mode::Check(known), |_| &JOB, &mut complaints);
    if let (Some(fields), Some(declared)) = (fields, declared) {
        check_consistency(job, &fields, &declared, &mut complaints);
    }
    complaints.truncate(COMPLAINTS_MAX);
    complaints
}

impl Job {
    /// Fills in the references, and validates the result.
    pub(crate) fn read(job: &str, volumes: &str, facts: &Facts) -> Result<Self, Vec<Complaint>> {
        let mut complaints = Vec::new();
        let declared = read_volume_names(volumes, &Mode::Resolve(facts), &mut complaints);
        let fields = read_fields("job", job, &Mode::Resolve(facts), |_| &JOB, &mut complaints);

        if let (Some(fields), Some(declared)) = (fields, declared) {
            check_consistency(job, &fields, &declared, &mut complaints);
            if complaints.is_empty() {
                let job = Self::deserialize(serde_json::Value::Object(fields))
                    .expect("the table of keys gives each the type it has in a job");
                return Ok(Self { persistent_volumes: declared, ..job });
            }
        }
        complaints.truncate(COMPLAINTS_MAX);
        Err(complaints)
    }
}

/// Reads the `volumes` beside a Nomad job file.
pub(super) fn read_nomad_volumes(text: &str, mode: &Mode<'_>) -> Result<Vec<Declaration>, Vec<Complaint>> {
    let mut complaints = Vec::new();
    let declared = read_volumes(text, mode, &mut complaints).unwrap_or_default();
    for name in declared.iter().map(Declaration::name).filter(|name| is_invalid_volume_name(name)) {
        let message = format!("the volume \"{name}\" has no valid name");
        complaints.push(Complaint::of("volumes", &message, "use two or more letters, digits, '.', '_' and '-'"));
    }

    complaints.extend(volumes::check(text, &declared, Declaration::problem_on_nomad));
    if complaints.is_empty() { Ok(declared) } else { Err(complaints) }
}

/// What a read does with references.
pub(super) enum Mode<'a> {
    /// Checks that their names exist, and leaves them in the text.
    Check(&'a Known),
    /// Replaces them with their values.
    Resolve(&'a Facts),
}

type Fields = serde_json::Map<String, serde_json::Value>;

/// Reads the YAML in a template's `field` by the `schema` for its form. Returns `None` if it has added a complaint.
fn read_fields(
    field: &str,
    text: &str,
    mode: &Mode<'_>,
    schema: fn(&Node) -> &'static [Key],
    complaints: &mut Vec<Complaint>,
) -> Option<Fields> {
    let mut root = match tree::yaml(text) {
        Ok(root) => root,
        Err(diagnostic) => {
            complaints.push(Complaint::in_text(field, text, diagnostic));
            return None;
        }
    };

    let diagnostics = interpolate_root(&mut root, field, mode);
    let is_unresolved = matches!(mode, Mode::Check(_));
    let mut reader = Reader { diagnostics, has_variables: is_unresolved, is_handwritten: is_unresolved };
    // After a bad reference, the schema would report the same value again.
    let fields = if reader.diagnostics.is_empty() { reader.table(&root, schema(&root), "") } else { Fields::new() };
    if reader.diagnostics.is_empty() {
        return Some(fields);
    }

    complaints.extend(reader.diagnostics.into_iter().map(|diagnostic| Complaint::in_text(field, text, diagnostic)));
    None
}

/// Checks or resolves all references. The top-level key above a reference decides which values a user may give it.
fn interpolate_root(root: &mut Node, field: &str, mode: &Mode<'_>) -> Vec<Diagnostic> {
    let has_login = tree::value(root, "auth").is_some();
    let has_volume_settings = volumes::is_list(root);
    let Value::Map(entries) = &mut root.value else { return Vec::new() };

    let mut diagnostics = Vec::new();
    for (name, node) in entries {
        let position = match name.text.as_str() {
            "volumes" | "devices" if field == "job" => Position::Mount,
            "volumes" if has_volume_settings => Position::Storage,
            "ports" | "add_host" => Position::Address,
            "network" => Position::Network,
            "image" if has_login => Position::PrivateImage,
            _ => Position::Text,
        };
        interpolate(node, mode, position, &name.text, &mut diagnostics);
    }
    diagnostics
}

/// Checks or resolves references recursively.
fn interpolate(node: &mut Node, mode: &Mode<'_>, position: Position, path: &str, diagnostics: &mut Vec<Diagnostic>) {
    let span = node.span.clone();
    match &mut node.value {
        Value::Scalar { text, is_quoted } => {
            if let Some(filled) = interpolate_text(text, &span, mode, position, path, diagnostics) {
                *text = filled;
                // A reference in quotes may still give a flag or a number.
                *is_quoted = false;
            }
        }
        Value::List(items) => {
            for (at, item) in items.iter_mut().enumerate() {
                interpolate(item, mode, position, &format!("{path}[{at}]"), diagnostics);
            }
        }
        Value::Map(entries) => {
            for (name, item) in entries {
                let span = name.span.clone();
                if let Some(filled) = interpolate_text(&name.text, &span, mode, position, path, diagnostics) {
                    name.text = filled;
                }
                interpolate(item, mode, position, &format!("{path}.{}", name.text), diagnostics);
            }
        }
    }
}

/// Checks or resolves the references in one text. Returns the new text if it has resolved any.
fn interpolate_text(
    text: &str,
    span: &Range<usize>,
    mode: &Mode<'_>,
    position: Position,
    path: &str,
    diagnostics: &mut Vec<Diagnostic>,
) -> Option<String> {
    let diagnostics_max = COMPLAINTS_MAX.saturating_sub(diagnostics.len());
    if !variables::has_references(text) || diagnostics_max == 0 {
        return None;
    }

    let found = match mode {
        Mode::Check(known) => variables::check(text, span, known, diagnostics_max),
        Mode::Resolve(facts) => match variables::resolve(text, span, facts, position) {
            Ok(filled) => return Some(filled),
            Err(diagnostic) => vec![diagnostic],
        },
    };
    diagnostics.extend(found.into_iter().map(|diagnostic| Diagnostic { path: path.to_owned(), ..diagnostic }));
    None
}

/// The names of the volumes beside a container's job. Returns `None` if their text cannot be read.
fn read_volume_names(text: &str, mode: &Mode<'_>, complaints: &mut Vec<Complaint>) -> Option<Vec<String>> {
    let declared = read_volumes(text, mode, complaints)?;
    complaints.extend(volumes::check(text, &declared, Declaration::problem_in_container));
    Some(declared.iter().map(|volume| volume.name().to_owned()).collect())
}

/// Reads a template's `volumes`. Returns `None` if it has added a complaint.
fn read_volumes(text: &str, mode: &Mode<'_>, complaints: &mut Vec<Complaint>) -> Option<Vec<Declaration>> {
    let fields = read_fields("volumes", text, mode, volumes::schema, complaints)?;
    Some(volumes::declarations(fields.get("volumes")))
}

/// A name with references can only be judged once they are resolved.
fn is_invalid_volume_name(name: &str) -> bool {
    !variables::has_references(name) && !is_volume_name(name)
}

/// Checks the rules that concern more than one value. `declared` has the names of the template's volumes.
fn check_consistency(text: &str, job: &Fields, declared: &[String], complaints: &mut Vec<Complaint>) {
    let mut complain = |path: &str, message: String, hint: &str| {
        let span = span_of(text, path);
        let diagnostic = Diagnostic { path: path.to_owned(), ..Diagnostic::new(span, message, Some(hint)) };
        complaints.push(Complaint::in_text("job", text, diagnostic));
    };

    if job.get("image").and_then(serde_json::Value::as_str).is_none_or(str::is_empty) {
        complain("image", "is missing".to_owned(), "write `image: name:tag`");
    }

    for name in declared.iter().filter(|name| is_invalid_volume_name(name)) {
        let message = format!("the volume \"{name}\" has no valid name");
        complain("volumes", message, "use two or more letters, digits, '.', '_' and '-'");
    }

    let ports = job.get("ports").and_then(serde_json::Value::as_array).into_iter().flatten();
    let ports: usize = ports.filter_map(|entry| port_rules(entry.as_str()?).ok()).map(|rules| rules.len()).sum();
    if ports > PORTS_MAX {
        complain("ports", format!("must have at most {PORTS_MAX} ports, not {ports}"), "narrow the ranges");
    }

    let binds = job.get("volumes").and_then(serde_json::Value::as_array);
    for (at, bind) in binds.into_iter().flatten().filter_map(serde_json::Value::as_str).enumerate() {
        let source = bind.split(':').next().unwrap_or_default();
        let names_volume = !source.starts_with('/') && !source.is_empty();
        if names_volume && !declared.iter().any(|name| without_whitespace(name) == without_whitespace(source)) {
            let hint = format!("add `{source}: {{}}` to `volumes:` in the template's volumes");
            complain(&format!("volumes[{at}]"), format!("undefined volume \"{source}\""), &hint);
        }
    }
}

/// Whitespace inside `${{ }}` is insignificant.
pub(super) fn without_whitespace(name: &str) -> String {
    name.split_whitespace().collect()
}

fn span_of(text: &str, path: &str) -> Range<usize> {
    let Ok(root) = tree::yaml(text) else { return 0..0 };
    tree::find(&root, path).unwrap_or(0..0)
}

#[cfg(test)]
mod tests;
