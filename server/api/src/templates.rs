//! Templates and their variables.
//!
//! A template travels as a JSON object with the fields of the template file, which `docs/spaces/templates.md` lists.
//! [`TemplateSummary`] reads the fields that identify it.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The response of `GET /api/templates`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "TemplateList")]
#[non_exhaustive]
pub struct TemplateList<T = Map<String, Value>> {
    /// The number of templates that the caller may see.
    pub count: usize,
    /// The templates with all their fields, sorted by name.
    pub templates: Vec<T>,
}

/// The fields of a template that a list shows.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct TemplateSummary {
    /// The template's id.
    pub template_id: String,
    /// The template's name.
    pub name: String,
    /// What the template is for.
    pub description: String,
    /// The runtime that its spaces need.
    pub platform: String,
    /// Whether users can create spaces from it.
    pub active: bool,
    /// The zones that it is limited to. Empty for all zones.
    pub zones: Vec<String>,
}

/// The response of `POST /api/templates`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct TemplateCreated {
    /// Always true.
    pub status: bool,
    /// The id of the new template.
    pub template_id: String,
    /// The keys and variables that have no effect.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<TemplateFieldError>,
}

/// The response of `PUT /api/templates/{template_id}`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct TemplateUpdated {
    /// Always true.
    pub status: bool,
    /// The keys and variables that have no effect.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<TemplateFieldError>,
}

/// The response of `POST /api/templates/validate`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "Validation")]
#[non_exhaustive]
pub struct TemplateValidation {
    /// Whether `errors` is empty.
    pub valid: bool,
    /// What is wrong with the template.
    pub errors: Vec<TemplateFieldError>,
    /// The keys and variables that have no effect. They do not make the template invalid.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<TemplateFieldError>,
    /// With `save_as`, the fields that saving would write. Releases 4524b05 and 4847fd2 omit it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub changes: Option<Vec<String>>,
}

/// An error or a warning about one field of a template.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "Wrong")]
#[non_exhaustive]
pub struct TemplateFieldError {
    /// The field's name.
    pub field: String,
    /// 1-based line within the field.
    pub line: Option<usize>,
    /// What is wrong.
    pub message: String,
    /// What to do about it.
    pub hint: Option<String>,
}

/// The response of `GET /api/templatevars`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct VariableList {
    /// The length of `variables`.
    pub count: usize,
    /// The variables, sorted by name. Values are omitted.
    pub variables: Vec<Map<String, Value>>,
}

/// The response of `POST /api/templatevars`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct VariableCreated {
    /// Always true.
    pub status: bool,
    /// The id of the new variable.
    pub templatevar_id: String,
}

/// The query of a template's export.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ExportQuery {
    /// `toml` (default) or `yaml`.
    #[schemars(extend("enum" = ["toml", "yaml"]))]
    pub format: Option<String>,
}

/// The query of a template's validation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct ValidateQuery {
    /// Makes the request a dry run of a create (`new`) or of an update (the template's id). It then fails as the real
    /// request would, for example on a taken name, and reports `changes`.
    pub save_as: Option<String>,
}
