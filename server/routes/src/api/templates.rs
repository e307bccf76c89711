//! Template and variable endpoints.
//!
//! A `Definition` is a template with all its settings, and a `Complaint` is a validation error in one field. No
//! response contains the value of a *protected* variable.

use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use knot_api::templates::{
    ExportQuery, TemplateCreated, TemplateFieldError, TemplateList, TemplateUpdated, TemplateValidation, ValidateQuery,
    VariableCreated, VariableList,
};
use knot_api::{Success, build};
use knot_domain::accounts::{Caller, Permission, Refusal};
use knot_domain::templates::definition::Definition;
use knot_domain::templates::{
    Complaint, FileFormat, TEMPLATE_VARIABLES, TEMPLATES, TemplateVariable, may_see, template_index,
};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::error::{ApiError, RequestError};
use super::operation::{Needs, Operation, get, post, put};
use super::query;
use super::state::{Api, Shared};
use super::users::SUCCESS;
use super::{body, list, operation};

const VIEW: Needs = Needs::OneOf(&[Permission::UseSpaces, Permission::ManageTemplates]);
const MANAGE: Needs = Needs::OneOf(&[Permission::ManageTemplates]);
const VARIABLES: Needs = Needs::OneOf(&[Permission::ManageVariables]);
const TAG: &str = "Templates";

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/templates", TAG, "List the templates you can use or manage", VIEW, list_templates)
            .gives::<TemplateList>(),
        post("/api/templates", TAG, "Create a template", MANAGE, create)
            .takes::<Map<String, Value>>()
            .requires(&["name", "job"])
            .gives::<TemplateCreated>()
            .status(201),
        post("/api/templates/validate", TAG, "Validate a template", MANAGE, validate)
            .query::<ValidateQuery>()
            .takes::<Map<String, Value>>()
            .gives::<TemplateValidation>(),
        get("/api/templates/{template_id}", TAG, "Read a template", VIEW, read)
            .of_record(TEMPLATES)
            .gives::<Map<String, Value>>(),
        put("/api/templates/{template_id}", TAG, "Update a template; omitted fields are unchanged", MANAGE, update)
            .takes::<Map<String, Value>>()
            .of_record(TEMPLATES)
            .gives::<TemplateUpdated>(),
        operation::delete("/api/templates/{template_id}", TAG, "Delete a template", MANAGE, remove)
            .of_record(TEMPLATES)
            .gives::<Success>(),
        get("/api/templates/{template_id}/export", TAG, "Export a template", VIEW, export)
            .query::<ExportQuery>()
            .gives_as::<String>("text/plain"),
        get("/api/templatevars", TAG, "List template variables", VARIABLES, list_variables).gives::<VariableList>(),
        post("/api/templatevars", TAG, "Create a template variable", VARIABLES, create_variable)
            .takes::<Map<String, Value>>()
            .requires(&["name"])
            .gives::<VariableCreated>()
            .status(201),
        get("/api/templatevars/{templatevar_id}", TAG, "Read a template variable", VARIABLES, read_variable)
            .of_record(TEMPLATE_VARIABLES)
            .gives::<Map<String, Value>>(),
        put("/api/templatevars/{templatevar_id}", TAG, "Update a template variable", VARIABLES, update_variable)
            .takes::<Map<String, Value>>()
            .of_record(TEMPLATE_VARIABLES)
            .gives::<Success>(),
        operation::delete(
            "/api/templatevars/{templatevar_id}",
            TAG,
            "Delete a template variable",
            VARIABLES,
            remove_variable,
        )
        .of_record(TEMPLATE_VARIABLES)
        .gives::<Success>(),
    ]
}

fn field_error(complaint: Complaint) -> TemplateFieldError {
    let Complaint { field, line, path, message, hint } = complaint;
    let message = if path.is_empty() { message } else { format!("{path}: {message}") };
    build!(TemplateFieldError { field, line, message, hint })
}

fn warnings(template: &Definition, sent: &Map<String, Value>) -> Vec<TemplateFieldError> {
    template.warnings_for_request(sent).into_iter().map(field_error).collect()
}

fn to_object(record: &impl Serialize) -> Map<String, Value> {
    match serde_json::to_value(record) {
        Ok(Value::Object(object)) => object,
        _ => Map::new(),
    }
}

/// Overlays `sent` on `old`, rejecting unknown fields and the id.
fn overlay<T: Serialize + for<'a> Deserialize<'a>>(
    old: &T,
    id_field: &str,
    sent: Map<String, Value>,
) -> Result<T, Refusal> {
    let mut fields = to_object(old);
    for (name, value) in sent {
        let is_known = fields.insert(name.clone(), value).is_some();
        if !is_known || name == id_field {
            return Err(Refusal::Unfit(format!("unknown field `{name}`")));
        }
    }
    serde_json::from_value(fields.into()).map_err(|error| Refusal::Unfit(error.to_string()))
}

/// Applies the fields of a request to a template.
fn changed_template(old: &Definition, mut sent: Map<String, Value>) -> Result<Definition, Refusal> {
    Definition::drop_unmeant_switches(&mut sent);
    overlay(old, "template_id", sent)
}

/// Creates or updates a template. Returns its id and its warnings.
async fn save(
    api: &Api,
    by: &Caller,
    id: Option<&str>,
    sent: Map<String, Value>,
) -> Result<(String, Vec<TemplateFieldError>), ApiError> {
    let mut found = Vec::new();
    let change = |old: Definition| changed_template(&old, sent.clone()).inspect(|saved| found = warnings(saved, &sent));
    let id = api.accounts.library().save(by, id, change).await?;
    Ok((id, found))
}

/// Streams a [`TemplateList`], because a job can be 128 kB.
async fn list_templates(State(api): State<Shared>, Extension(by): Extension<Caller>) -> Result<Response, ApiError> {
    api.accounts.ready().await?;
    let mut visible: Vec<(String, String)> = {
        let directory = api.accounts.directory();
        let visible =
            template_index(&directory).templates().filter(|template| may_see(&directory, &by, template, &api.zone));
        visible.map(|template| (template.name.to_lowercase(), template.id.clone())).collect()
    };
    visible.sort_unstable();

    let before = format!("{{\"count\":{},\"templates\":[", visible.len());
    // Skip templates deleted while streaming.
    let rows = visible.into_iter().filter_map(move |(_, id)| {
        let directory = api.accounts.directory();
        let index = template_index(&directory);
        index.get(&id).map(|template| to_object(&index.definition_for(&by, template)))
    });
    Ok(list::rows(before, rows, "]}".to_owned()))
}

/// Reads a template as the caller may see it. A hidden template is reported as unknown.
async fn find_visible(api: &Api, by: &Caller, id: &str) -> Result<Definition, ApiError> {
    api.accounts.ready().await?;
    let directory = api.accounts.directory();
    let index = template_index(&directory);
    let template = index.get(id).filter(|template| may_see(&directory, by, template, &api.zone));
    Ok(index.definition_for(by, template.ok_or(Refusal::Unknown("template"))?))
}

async fn read(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<axum::Json<Map<String, Value>>, ApiError> {
    Ok(axum::Json(to_object(&find_visible(&api, &by, &id).await?)))
}

async fn create(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let sent = body::form(&api, &headers, body).await?;
    let (template_id, warnings) = save(&api, &by, None, sent).await?;
    let created = build!(TemplateCreated { status: true, template_id, warnings });
    Ok((StatusCode::CREATED, axum::Json(created)).into_response())
}

/// Checks a template without saving it. With `?save_as=`, this also previews a create (`new`) or an update (an id).
async fn validate(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<axum::Json<TemplateValidation>, ApiError> {
    let ValidateQuery { save_as, .. } = query::parse(&uri)?;
    let sent: Map<String, Value> = body::form(&api, &headers, body).await?;
    api.accounts.ready().await?;

    let id = save_as.as_deref().filter(|id| *id != "new");
    let old = match id {
        Some(id) => find_visible(&api, &by, id).await?,
        None => Definition::default(),
    };
    let template = changed_template(&old, sent.clone())?;
    let errors: Vec<TemplateFieldError> =
        api.accounts.library().complaints(&template).into_iter().map(field_error).collect();
    let warnings = warnings(&template, &sent);

    let mut changes = None;
    if save_as.is_some() && errors.is_empty() {
        changes = Some(api.accounts.library().preview(id, |old| changed_template(&old, sent)).await?);
    }
    Ok(axum::Json(build!(TemplateValidation { valid: errors.is_empty(), errors, warnings, changes })))
}

async fn update(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<axum::Json<TemplateUpdated>, ApiError> {
    let sent = body::form(&api, &headers, body).await?;
    let (_, warnings) = save(&api, &by, Some(&id), sent).await?;
    Ok(axum::Json(build!(TemplateUpdated { status: true, warnings })))
}

async fn remove(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<axum::Json<Success>, ApiError> {
    api.accounts.delete_template(&by, &id).await?;
    Ok(SUCCESS)
}

async fn export(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
    uri: Uri,
) -> Result<Response, ApiError> {
    let ExportQuery { format, .. } = query::parse(&uri)?;
    let template = find_visible(&api, &by, &id).await?;
    let text = match format.as_deref() {
        None | Some("toml") => template.export(FileFormat::Toml),
        Some("yaml") => template.export(FileFormat::Yaml),
        Some(_) => return Err(RequestError::BadQuery("format must be toml or yaml".to_owned()).into()),
    };
    Ok(([(header::CONTENT_TYPE, "text/plain; charset=utf-8")], text).into_response())
}

/// Redacts protected values.
fn redacted(variable: &TemplateVariable) -> Map<String, Value> {
    let mut redacted = to_object(variable);
    if variable.protected {
        redacted.insert("value".to_owned(), "".into());
    }
    redacted
}

async fn list_variables(State(api): State<Shared>) -> Result<axum::Json<VariableList>, ApiError> {
    api.accounts.ready().await?;
    let directory = api.accounts.directory();
    let mut variables: Vec<&TemplateVariable> = template_index(&directory).variables().collect();
    variables.sort_by_cached_key(|variable| (variable.name.to_lowercase(), variable.id.clone()));
    let without_value = |variable: &TemplateVariable| {
        let mut redacted = to_object(variable);
        redacted.remove("value");
        redacted
    };
    let variables: Vec<_> = variables.into_iter().map(without_value).collect();
    Ok(axum::Json(build!(VariableList { count: variables.len(), variables })))
}

async fn read_variable(
    State(api): State<Shared>,
    Path(id): Path<String>,
) -> Result<axum::Json<Map<String, Value>>, ApiError> {
    api.accounts.ready().await?;
    let directory = api.accounts.directory();
    Ok(axum::Json(redacted(template_index(&directory).variable(&id).ok_or(Refusal::Unknown("variable"))?)))
}

async fn create_variable(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let sent = body::form(&api, &headers, body).await?;
    let templatevar_id = api.accounts.put_variable(&by, None, |new| overlay(&new, "templatevar_id", sent)).await?;
    Ok((StatusCode::CREATED, axum::Json(build!(VariableCreated { status: true, templatevar_id }))).into_response())
}

async fn update_variable(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<axum::Json<Success>, ApiError> {
    let sent = body::form(&api, &headers, body).await?;
    api.accounts.put_variable(&by, Some(&id), |old| overlay(&old, "templatevar_id", sent)).await?;
    Ok(SUCCESS)
}

async fn remove_variable(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<axum::Json<Success>, ApiError> {
    api.accounts.delete_variable(&by, &id).await?;
    Ok(SUCCESS)
}
