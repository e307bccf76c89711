//! Template references such as `${{ .var.name }}`, with the functions `quote`, `toUpper` and `toLower`.
//!
//! References are resolved inside scalars after parsing, so a value cannot inject YAML structure. `quote` is therefore
//! a no-op.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use knot_records::nearest::nearest;

use super::tree::Diagnostic;
use super::user_values::{Placed, Position, Rejection, is_chosen_by_user};

const OPEN: &str = "${{";
const CLOSE: &str = "}}";
const RESOLVED_BYTES_MAX: usize = 1 << 16;
/// The span for callers that discard the diagnostics.
const NO_SPAN: Range<usize> = 0..0;

/// Built-in names. Unsupported ones resolve to an empty string.
pub const NAMES: [&str; 18] = [
    "server.agent_endpoint",
    "server.base_image_registry",
    "server.timezone",
    "server.url",
    "server.wildcard_domain",
    "server.zone",
    "space.first_boot",
    "space.id",
    "space.name",
    "space.stack",
    "space.stack_prefix",
    "template.id",
    "template.name",
    "user.email",
    "user.id",
    "user.service_password",
    "user.timezone",
    "user.username",
];

/// The built-in names of features that knot lacks.
pub(super) const ALWAYS_EMPTY: [&str; 4] =
    ["server.agent_endpoint", "space.stack", "space.stack_prefix", "user.service_password"];

/// The values of references.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Facts {
    /// `space.id`.
    pub space_id: String,
    /// `space.name`.
    pub space_name: String,
    /// `space.first_boot`: true until a container of the space has run.
    pub is_first_boot: bool,
    /// `user.id`, of the space's owner.
    pub user_id: String,
    /// `user.username`.
    pub username: String,
    /// `user.email`; may be empty.
    pub email: String,
    /// `user.timezone`, which defaults to the server's.
    pub user_timezone: String,
    /// `template.id`.
    pub template_id: String,
    /// `template.name`.
    pub template_name: String,
    /// `server.url`, of the server that runs the space.
    pub server_url: String,
    /// `server.zone`.
    pub zone: String,
    /// `server.timezone`, an IANA name.
    pub server_timezone: String,
    /// `server.wildcard_domain`, without the `*`.
    pub wildcard_domain: String,
    /// `server.base_image_registry`, without a trailing slash.
    pub base_image_registry: String,
    /// `custom.*`.
    pub custom: BTreeMap<String, String>,
    /// `var.*`, see [`effective`](super::effective).
    pub variables: BTreeMap<String, String>,
}

impl Facts {
    /// The value of a name without its leading dot, such as `space.id`; `None` if there is no such name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        if let Some(name) = name.strip_prefix("var.") {
            return self.variables.get(name).map(String::as_str);
        }
        if let Some(name) = name.strip_prefix("custom.") {
            return self.custom.get(name).map(String::as_str);
        }

        Some(match name {
            "space.id" => &self.space_id,
            "space.name" => &self.space_name,
            "space.first_boot" if self.is_first_boot => "true",
            "space.first_boot" => "false",
            "user.id" => &self.user_id,
            "user.username" => &self.username,
            "user.email" => &self.email,
            "user.timezone" => &self.user_timezone,
            "template.id" => &self.template_id,
            "template.name" => &self.template_name,
            "server.url" => &self.server_url,
            "server.zone" => &self.zone,
            "server.timezone" => &self.server_timezone,
            "server.wildcard_domain" => &self.wildcard_domain,
            "server.base_image_registry" => &self.base_image_registry,
            _ if ALWAYS_EMPTY.contains(&name) => "",
            _ => return None,
        })
    }
}

/// The names available during validation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Known {
    /// The names of the template variables; `None` accepts any name.
    pub variables: Option<BTreeSet<String>>,
    /// The names of the template's custom fields.
    pub custom: BTreeSet<String>,
}

impl Known {
    fn from_facts(facts: &Facts) -> Self {
        Self {
            variables: Some(facts.variables.keys().cloned().collect()),
            custom: facts.custom.keys().cloned().collect(),
        }
    }

    fn has(&self, name: &str) -> bool {
        match name.split_once('.') {
            Some(("var", name)) => self.variables.as_ref().is_none_or(|variables| variables.contains(name)),
            Some(("custom", name)) => self.custom.contains(name),
            _ => NAMES.contains(&name),
        }
    }

    fn nearest(&self, name: &str) -> Option<String> {
        let variables = self.variables.iter().flatten().map(|name| format!("var.{name}"));
        let custom = self.custom.iter().map(|name| format!("custom.{name}"));
        let all: Vec<String> = NAMES.iter().map(|&name| name.to_owned()).chain(variables).chain(custom).collect();
        nearest(name, all.iter().map(String::as_str)).map(str::to_owned)
    }
}

pub(super) fn has_references(text: &str) -> bool {
    text.contains(OPEN)
}

/// Whether `text` has nothing but well-formed references.
pub(super) fn is_only_references(text: &str) -> bool {
    let is_reference = |part: &Part<'_>| part.before.is_empty() && part.reference.as_ref().is_none_or(Result::is_ok);
    parts(text, &NO_SPAN).iter().all(is_reference)
}

/// Returns up to `diagnostics_max` diagnostics for malformed references and unknown names. Each gets the span `at`.
pub(super) fn check(text: &str, at: &Range<usize>, known: &Known, diagnostics_max: usize) -> Vec<Diagnostic> {
    let diagnose = |reference: Result<Reference<'_>, Diagnostic>| match reference {
        Ok(reference) if known.has(reference.name) => None,
        Ok(reference) => Some(unknown_variable(reference.name, at, known)),
        Err(diagnostic) => Some(diagnostic),
    };
    parts(text, at).into_iter().filter_map(|part| diagnose(part.reference?)).take(diagnostics_max).collect()
}

/// The names that `text` refers to, without their leading dots. Malformed references are skipped.
pub fn names_in(text: &str) -> BTreeSet<&str> {
    let references = parts(text, &NO_SPAN).into_iter().filter_map(|part| part.reference?.ok());
    references.map(|reference| reference.name).collect()
}

/// Fills in the references, and checks the values of users against their `position`.
pub(super) fn resolve(text: &str, at: &Range<usize>, facts: &Facts, position: Position) -> Result<String, Diagnostic> {
    let mut chosen = Vec::new();
    let resolved = substitute(text, at, facts, RESOLVED_BYTES_MAX, |name, value, offset| {
        if is_chosen_by_user(name) {
            chosen.push((name, offset..offset + value.len()));
        }
        value
    })?;

    // The rules look at the text around a value, so they run once all of it is known.
    for (name, span) in chosen {
        let placed = Placed { before: &resolved[..span.start], after: &resolved[span.end..], value: &resolved[span] };
        // Unicode maps some different letters to the same capital, so two users would get one folder.
        let is_folded = facts.get(name).is_some_and(|given| !given.is_ascii() && given != placed.value);
        let checked = if is_folded && position == Position::Mount {
            Err(Rejection {
                why: "may equal the value of another user once its case is changed",
                hint: "use only ASCII letters",
            })
        } else {
            position.check(placed)
        };
        if let Err(Rejection { why, hint }) = checked {
            return Err(Diagnostic::new(at.clone(), format!("the value of .{name} {why}"), Some(hint)));
        }
    }
    Ok(resolved)
}

/// Replaces each reference with what `fill` returns for its name, its value and its offset in the result.
pub(super) fn substitute<'a>(
    text: &'a str,
    at: &Range<usize>,
    facts: &Facts,
    bytes_max: usize,
    mut fill: impl FnMut(&'a str, String, usize) -> String,
) -> Result<String, Diagnostic> {
    let mut resolved = String::with_capacity(text.len());
    let mut bytes = 0;
    for part in parts(text, at) {
        resolved.push_str(part.before);
        let Some(Reference { name, case }) = part.reference.transpose()? else { continue };

        let value = facts.get(name).ok_or_else(|| unknown_variable(name, at, &Known::from_facts(facts)))?;
        let value = match case {
            Case::AsIs => value.to_owned(),
            Case::Upper => value.to_uppercase(),
            Case::Lower => value.to_lowercase(),
        };

        // The limit counts the values themselves, also if `fill` returns placeholders.
        bytes += part.before.len() + value.len();
        if bytes > bytes_max {
            let message = format!("with its variables filled in this is larger than {bytes_max} bytes");
            return Err(Diagnostic::new(at.clone(), message, Some("shorten the variables")));
        }
        resolved.push_str(&fill(name, value, resolved.len()));
    }
    Ok(resolved)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Case {
    AsIs,
    Upper,
    Lower,
}

/// The contents of one `${{ }}`.
struct Reference<'a> {
    name: &'a str,
    case: Case,
}

/// Literal text, and the reference that follows it. Only the last part of a text can lack one.
struct Part<'a> {
    before: &'a str,
    reference: Option<Result<Reference<'a>, Diagnostic>>,
}

fn parts<'a>(text: &'a str, at: &Range<usize>) -> Vec<Part<'a>> {
    let mut parts = Vec::new();
    let mut rest = text;
    while let Some(open) = rest.find(OPEN) {
        let before = &rest[..open];
        let inside = &rest[open + OPEN.len()..];
        let Some(close) = inside.find(CLOSE) else {
            let diagnostic = Diagnostic::new(at.clone(), "`${{` is not closed", Some("write `}}` after the name"));
            parts.push(Part { before, reference: Some(Err(diagnostic)) });
            return parts;
        };
        parts.push(Part { before, reference: Some(parse_reference(&inside[..close], at)) });
        rest = &inside[close + CLOSE.len()..];
    }
    parts.push(Part { before: rest, reference: None });
    parts
}

/// Parses the text between `${{` and `}}`: one name, and functions before it or after a `|`.
fn parse_reference<'a>(inside: &'a str, at: &Range<usize>) -> Result<Reference<'a>, Diagnostic> {
    let refuse = |message: String| {
        Err(Diagnostic::new(
            at.clone(),
            message,
            Some("write `${{ .name }}`, with toUpper or toLower in front if need be"),
        ))
    };
    let shown = inside.trim();

    let mut name = None;
    let mut case = Case::AsIs;
    for word in inside.split_whitespace().flat_map(|word| word.split_inclusive('|')) {
        match word.strip_suffix('|').unwrap_or(word) {
            "" | "quote" => {}
            "toUpper" => case = Case::Upper,
            "toLower" => case = Case::Lower,
            word => match word.strip_prefix('.') {
                Some(rest) if !rest.is_empty() && name.is_none() && rest.split('.').all(is_word) => name = Some(rest),
                Some(_) => return refuse(format!("`{shown}` is not a valid name")),
                None if matches!(word, "if" | "else" | "end" | "range" | "with" | "define" | "template") => {
                    return refuse(format!("`{word}` is not understood: only values are filled in"));
                }
                None => return refuse(format!("`{word}` is not understood")),
            },
        }
    }

    match name {
        Some(name) => Ok(Reference { name, case }),
        None => refuse("a name is missing".to_owned()),
    }
}

pub(super) fn is_word(word: &str) -> bool {
    !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_' || byte == b'-')
}

fn unknown_variable(name: &str, at: &Range<usize>, known: &Known) -> Diagnostic {
    let hint = match (known.nearest(name), name.split_once('.')) {
        (Some(near), _) => format!("did you mean `.{near}`?"),
        (None, Some(("var", name))) => format!("create a template variable `{name}`, or allow it in this zone"),
        (None, Some(("custom", name))) => format!("add a custom field `{name}` to the template"),
        (None, _) => format!("expected .var.*, .custom.* and .{}", NAMES.join(", .")),
    };
    Diagnostic::new(at.clone(), format!("there is no variable `.{name}`"), Some(&hint))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts() -> Facts {
        Facts {
            space_name: "web".to_owned(),
            username: "ann".to_owned(),
            custom: [("Branch".to_owned(), "main: \"x\"".to_owned())].into(),
            variables: [("registry".to_owned(), "r.example:5000".to_owned())].into(),
            ..Facts::default()
        }
    }

    #[test]
    fn references_are_resolved() {
        for (text, resolved) in [
            ("no reference, $HOME and ${X}", "no reference, $HOME and ${X}"),
            ("${{ .space.name }}-${{.user.username}}", "web-ann"),
            ("${{ .var.registry }}/image", "r.example:5000/image"),
            ("X=${{ quote .custom.Branch }}", "X=main: \"x\""),
            ("${{ .space.name | toUpper }} ${{ toUpper .user.username|toLower }}", "WEB ann"),
            ("${{ .space.first_boot }}${{ .space.stack }}", "false"),
        ] {
            assert_eq!(resolve(text, &(0..1), &facts(), Position::Text).unwrap(), resolved, "{text}");
        }
    }

    #[test]
    fn invalid_references_get_hints() {
        let known = Known { variables: Some(["registry".to_owned()].into()), custom: ["Branch".to_owned()].into() };
        for (text, wording) in [
            ("${{ .space.name", "`${{` is not closed / write `}}`"),
            ("${{ }}", "a name is missing / write `${{ .name }}`"),
            ("${{ .var.regstry }}", "there is no variable `.var.regstry` / did you mean `.var.registry`?"),
            ("${{ .custom.branhc }}", "there is no variable `.custom.branhc` / did you mean `.custom.Branch`?"),
            ("${{ .var.other_thing }}", "there is no variable `.var.other_thing` / create a template variable"),
            ("${{ .nomad.dc }}", "there is no variable `.nomad.dc` / expected .var.*"),
            ("${{ if .space.first_boot }}", "`if` is not understood: only values are filled in / write"),
            ("${{ space.name }}", "`space.name` is not understood / write"),
            ("${{ .space.name .user.id }}", "`.space.name .user.id` is not a valid name / write"),
            ("${{ .space..name }}", "`.space..name` is not a valid name / write"),
        ] {
            let diagnostics = check(text, &(3..9), &known, 9);
            let [diagnostic] = diagnostics.as_slice() else { panic!("{text}: {diagnostics:?}") };
            let found = format!("{} / {}", diagnostic.message, diagnostic.hint.as_deref().unwrap_or_default());
            assert!(found.starts_with(wording), "{text}: {found}");
            assert_eq!(diagnostic.span, 3..9);
        }
        assert_eq!(check("${{ .var.anything }}", &(0..1), &Known::default(), 9), []);
    }

    #[test]
    fn every_builtin_resolves() {
        for name in NAMES {
            assert!(facts().get(name).is_some(), "{name}");
            assert!(Known::default().has(name), "{name}");
        }
    }

    #[test]
    fn user_values_cannot_inject_colons() {
        let facts = facts();
        let refused = resolve("${{ .custom.Branch }}:/data", &(0..1), &facts, Position::Mount).unwrap_err();
        assert!(refused.message.contains("contains a `:`"), "{refused:?}");
        assert_eq!(
            resolve("${{ .var.registry }}:/data", &(0..1), &facts, Position::Mount).unwrap(),
            "r.example:5000:/data"
        );
        let huge = Facts { space_name: "x".repeat(RESOLVED_BYTES_MAX), ..Facts::default() };
        assert!(resolve("${{ .space.name }}y${{ .space.name }}", &(0..1), &huge, Position::Text).is_err());
    }
}
