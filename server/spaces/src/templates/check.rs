//! Template validation.
//!
//! The schema `KEYS` checks the type and size of each field, and `check_content` the rest. Each error is a `Complaint`,
//! which names a field.
//!
//! A `Definition` is a `Template` with the newer keys for which that released type has no field, such as
//! `idle_timeout`.

use knot_records::zones::{self, ZonesError};
use serde_json::Value;

use super::definition::{Definition, NOMAD, Rules};
use super::file::{KEYS, exported_fields};
use super::record::{Complaint, NAME_BYTES_MAX, Platform, Template, TemplateVariable, VALUE_BYTES_MAX};
use super::schema::Reader;
use super::tree::{self, Diagnostic};
use super::variables::{Known, is_word};
use super::{job, job_file};

/// Returns all errors that do not depend on a space. `variables` lists the defined template variables; `None` accepts
/// any.
#[must_use]
pub fn check(template: &Template, variables: Option<&[String]>) -> Vec<Complaint> {
    Definition::new(template.clone(), Rules::default()).check(variables)
}

impl Definition {
    /// As [`check`], and also checks the keys that a [`Template`] lacks.
    #[must_use]
    pub fn check(&self, variables: Option<&[String]>) -> Vec<Complaint> {
        let record: Value = exported_fields(self).into_iter().collect();
        let mut reader = Reader::default();
        reader.table(&tree::json(&record), &KEYS, "");
        reader.diagnostics.into_iter().map(field_complaint).chain(check_content(self, variables)).collect()
    }
}

/// Validates a variable's name, zones and size. The result is empty if they are valid.
#[must_use]
pub fn check_variable(variable: &TemplateVariable) -> Vec<Complaint> {
    let mut complaints = check_zones(&variable.zones);
    if !is_word(&variable.name) || variable.name.len() > NAME_BYTES_MAX {
        let hint = format!("use 1 to {NAME_BYTES_MAX} letters, digits, '_' and '-'");
        complaints.push(Complaint::of("name", "is not a valid variable name", &hint));
    }
    if variable.value.len() > VALUE_BYTES_MAX {
        let message = format!("must have at most {VALUE_BYTES_MAX} bytes, not {}", variable.value.len());
        complaints.push(Complaint::of("value", &message, "shorten it"));
    }
    complaints
}

fn check_zones(zones: &[String]) -> Vec<Complaint> {
    zones::check(zones).iter().map(zone_complaint).collect()
}

fn zone_complaint(error: &ZonesError) -> Complaint {
    let field = error.index().map_or_else(|| "zones".to_owned(), |at| format!("zones[{at}]"));

    // Only the text of `TooMany` has no hint.
    let text = error.to_string();
    let (message, hint) = text.split_once(": ").unwrap_or((&text, "write fewer"));
    Complaint::of(&field, message, hint)
}

fn field_complaint(diagnostic: Diagnostic) -> Complaint {
    Complaint {
        field: diagnostic.path,
        line: None,
        path: String::new(),
        message: diagnostic.message,
        hint: diagnostic.hint,
    }
}

/// Runs the checks that the schema cannot express.
pub(super) fn check_content(template: &Template, variables: Option<&[String]>) -> Vec<Complaint> {
    let mut complaints = check_zones(&template.zones);
    if template.name.is_empty() {
        complaints.push(Complaint::of("name", "is missing", "give the template a name"));
    }

    for (at, field) in template.custom_fields.iter().enumerate() {
        let message = if field.name.is_empty() {
            "has no name"
        } else if template.custom_fields[..at].iter().any(|earlier| earlier.name == field.name) {
            "has a duplicate name"
        } else {
            continue;
        };
        complaints.push(Complaint::of(&format!("custom_fields[{at}]"), message, "give each field a unique name"));
    }

    for (at, port) in template.ports.iter().enumerate() {
        if port.port == 0 {
            let field = format!("ports[{at}].port");
            complaints.push(Complaint::of(&field, "0 is not a valid port", "write one from 1 to 65535"));
        }
    }

    let known = Known {
        variables: variables.map(|names| names.iter().cloned().collect()),
        custom: template.custom_fields.iter().map(|field| field.name.clone()).collect(),
    };
    match template.platform() {
        Some(Platform::Manual) => {}
        Some(Platform::Docker | Platform::Podman | Platform::Container) => {
            complaints.extend(job::check(&template.job, &template.volumes, &known));
        }
        None if template.platform == NOMAD => complaints.extend(job_file::check(template, &known)),
        // Already reported by the schema.
        None => {}
    }
    complaints
}

#[cfg(test)]
mod tests {
    use super::super::{CustomField, Port};
    use super::*;

    fn wording(template: &Template) -> Vec<String> {
        check(template, Some(&["registry".to_owned()])).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn valid_templates_pass() {
        let template = Template {
            name: "php".to_owned(),
            job: "image: ${{ .var.registry }}/php:8\nvolumes:\n  - ${{.space.id}}-home:/home\n".to_owned(),
            volumes: "volumes:\n  ${{ .space.id }}-home:\n    size: 5G\n".to_owned(),
            zones: vec!["!gb".to_owned()],
            ..Template::default()
        };
        assert_eq!(wording(&template), [] as [&str; 0]);
        let manual = Template { name: "mine".to_owned(), platform: "manual".to_owned(), ..Template::default() };
        assert_eq!(wording(&manual), [] as [&str; 0]);
    }

    #[test]
    fn all_errors_are_reported_with_hints() {
        let template = Template {
            platform: "dokcer".to_owned(),
            description: "x".repeat(5000),
            zones: vec!["gb".to_owned(), "!gb".to_owned(), "g b".to_owned()],
            custom_fields: vec![
                CustomField::default(),
                CustomField { name: "a b".to_owned(), ..CustomField::default() },
            ],
            ports: vec![Port { name: "web".to_owned(), port: 0, protocol: "ftp".to_owned() }],
            max_uptime_unit: "week".to_owned(),
            ..Template::default()
        };
        let wording = wording(&template);
        for expected in [
            "description: must have at most 4096 bytes, not 5000",
            "platform: is not a valid platform; did you mean docker?",
            "max_uptime_unit: is not a valid unit; write one of disabled, minute, hour, day",
            "ports[0].protocol: is not a valid protocol; write one of http, https, tcp",
            "custom_fields[1].name: is not a valid name; use 1 to 64 letters, digits, '.', '_' and '-'",
            "name: is missing; give the template a name",
            "zones[1]: gb is both named and excluded, so it is excluded; remove one of \"gb\" and \"!gb\"",
            "zones[2]: \"g b\" is not a valid zone; write 1 to 64",
            "custom_fields[0]: has no name; give each field a unique name",
            "ports[0].port: 0 is not a valid port; write one from 1 to 65535",
        ] {
            assert!(wording.iter().any(|wording| wording.starts_with(expected)), "{expected}: {wording:#?}");
        }
        assert_eq!(wording.len(), 10, "{wording:#?}");
    }

    #[test]
    fn a_variable_has_a_name_that_a_template_can_write() {
        let variable = |name: &str, value: String, zones: &[&str]| TemplateVariable {
            name: name.to_owned(),
            value,
            zones: zones.iter().map(|&zone| zone.to_owned()).collect(),
            ..TemplateVariable::default()
        };
        assert_eq!(check_variable(&variable("registry_user-2", String::new(), &["!gb"])), []);
        for (variable, wording) in [
            (variable("registry.user", String::new(), &[]), "name: is not a valid variable name; use 1 to 64 letters"),
            (variable("", String::new(), &[]), "name: is not a valid variable name; use 1 to 64 letters"),
            (
                variable("a", "x".repeat(VALUE_BYTES_MAX + 1), &[]),
                "value: must have at most 16384 bytes, not 16385; shorten it",
            ),
            (variable("a", String::new(), &["g b"]), "zones[0]: \"g b\" is not a valid zone; write 1 to 64"),
        ] {
            let complaints = check_variable(&variable);
            assert!(
                complaints.len() == 1 && complaints[0].to_string().starts_with(wording),
                "{wording}: {complaints:?}"
            );
        }
    }

    #[test]
    fn job_errors_have_line_numbers() {
        let template = Template {
            name: "php".to_owned(),
            job: "imgae: php\nports:\n  - web\n  - 8080:80\nvolumes:\n  - home:/home\nX: ${{ .var.regsitry }}\n"
                .to_owned(),
            ..Template::default()
        };
        assert_eq!(
            wording(&template),
            ["job line 7, X: there is no variable `.var.regsitry`; did you mean `.var.registry`?"]
        );
        let template = Template { job: template.job.replace("X: ${{ .var.regsitry }}\n", ""), ..template };
        assert_eq!(
            wording(&template),
            [
                "job line 1, imgae: unknown key; did you mean `image`?",
                "job line 3, ports[0]: is not a valid port; write `80`, `8080:80`, `127.0.0.1::80` or `5353:53/udp`",
            ]
        );
    }
}
