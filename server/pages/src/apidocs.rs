//! The API reference, rendered from the OpenAPI document.

use std::collections::BTreeMap;

use askama::Template;
use axum::Extension;
use axum::extract::{Path, State};
use axum::response::Response;
use knot_routes::api::error::ApiError;
use knot_routes::api::state::Shared;
use serde_json::Value;

use super::page::{LOGIN, PageError, Shell, show};
use super::route::{Page, get, page};

/// Maximum `$ref` chain length.
const DEPTH_MAX: usize = 4;

pub(crate) fn pages() -> Vec<Page> {
    vec![page("/api-docs", LOGIN, get(docs)), page("/api-docs/{tag}", LOGIN, get(part))]
}

struct Field {
    name: String,
    kind: String,
    is_required: bool,
    help: String,
}

#[derive(Default)]
struct Operation {
    method: String,
    path: String,
    summary: String,
    help: String,
    parameters: Vec<Field>,
    body: Vec<Field>,
    body_kind: String,
    answer: Vec<Field>,
    answer_kind: String,
}

struct Group {
    tag: String,
    operations: Vec<Operation>,
}

#[derive(Template)]
#[template(path = "apidocs.html")]
struct Docs {
    shell: Shell,
    groups: Vec<Group>,
    /// Show one tag in detail.
    is_part: bool,
}

async fn docs(State(api): State<Shared>, Extension(shell): Extension<Shell>) -> Response {
    show(&Docs { shell, groups: groups(api.openapi()), is_part: false })
}

async fn part(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Path(tag): Path<String>,
) -> Result<Response, PageError> {
    let groups: Vec<Group> = groups(api.openapi()).into_iter().filter(|group| group.tag == tag).collect();
    if groups.is_empty() { Err(ApiError::NoRoute.into()) } else { Ok(show(&Docs { shell, groups, is_part: true })) }
}

fn text(value: &Value, name: &str) -> String {
    value.get(name).and_then(Value::as_str).unwrap_or_default().to_owned()
}

fn list<'a>(value: &'a Value, name: &str) -> impl Iterator<Item = &'a Value> {
    value.get(name).and_then(Value::as_array).into_iter().flatten()
}

fn members<'a>(value: &'a Value, name: &str) -> impl Iterator<Item = (&'a String, &'a Value)> {
    value.get(name).and_then(Value::as_object).into_iter().flatten()
}

fn groups(openapi: &Value) -> Vec<Group> {
    let mut groups: BTreeMap<String, Vec<Operation>> = BTreeMap::new();
    for (path, methods) in members(openapi, "paths") {
        for (method, operation) in methods.as_object().into_iter().flatten() {
            let tag = list(operation, "tags").next().and_then(Value::as_str).unwrap_or_default().to_owned();
            groups.entry(tag).or_default().push(describe(openapi, path, method, operation));
        }
    }
    groups.into_iter().map(|(tag, operations)| Group { tag, operations }).collect()
}

fn describe(openapi: &Value, path: &str, method: &str, operation: &Value) -> Operation {
    // The tables of a zone's route would repeat those of the global one, and double the size of the page.
    let global = path.strip_prefix("/api/zones/{zone}").map(|rest| format!("/api{rest}"));
    if let Some(global) = global.filter(|global| openapi["paths"][global].get(method).is_some()) {
        let (method, path, summary) = (method.to_uppercase(), path.to_owned(), text(operation, "summary"));
        let help = format!("The same as {method} {global}, for the documents of one zone.");
        return Operation { method, path, summary, help, ..Operation::default() };
    }
    let parameter = |parameter: &Value| Field {
        name: text(parameter, "name"),
        kind: format!("{}, {}", text(parameter, "in"), kind(openapi, parameter.get("schema").unwrap_or(&Value::Null))),
        is_required: parameter.get("required").and_then(Value::as_bool).unwrap_or(false),
        help: text(parameter, "description"),
    };
    let (body_kind, body) = content(openapi, operation.get("requestBody").unwrap_or(&Value::Null));
    let good = members(operation, "responses").find(|(status, _)| status.starts_with('2'));
    let (answer_kind, answer) = good.map(|(_, answer)| content(openapi, answer)).unwrap_or_default();
    Operation {
        method: method.to_uppercase(),
        path: path.to_owned(),
        summary: text(operation, "summary"),
        help: text(operation, "description"),
        parameters: list(operation, "parameters").map(parameter).collect(),
        body,
        body_kind,
        answer,
        answer_kind,
    }
}

fn content(openapi: &Value, body: &Value) -> (String, Vec<Field>) {
    let contents: Vec<(&String, &Value)> = members(body, "content").collect();
    let schema_of = |content: &Value| content.get("schema").cloned().unwrap_or_default();
    let description =
        contents.iter().map(|(media, content)| format!("{}, as {media}", kind(openapi, &schema_of(content))));
    let description = description.collect::<Vec<_>>().join("; or ");
    // List fields only for a single media type.
    let [(_, content)] = &contents[..] else { return (description, Vec::new()) };
    let schema = &schema_of(content);
    let mut resolved = resolve(openapi, schema);
    if let Some(items) = resolved.get("items") {
        resolved = resolve(openapi, items);
    }
    let required: Vec<&str> =
        list(resolved, "required").chain(list(schema, "required")).filter_map(Value::as_str).collect();
    let field = |(name, schema): (&String, &Value)| Field {
        kind: kind(openapi, schema),
        is_required: required.contains(&name.as_str()),
        help: text(schema, "description"),
        name: name.clone(),
    };
    (description, members(resolved, "properties").map(field).collect())
}

fn resolve<'a>(openapi: &'a Value, schema: &'a Value) -> &'a Value {
    let mut found = schema;
    for _ in 0..DEPTH_MAX {
        let Some(reference) = found.get("$ref").and_then(Value::as_str) else { break };
        let Some(target) = reference.strip_prefix('#').and_then(|pointer| openapi.pointer(pointer)) else { break };
        found = target;
    }
    found
}

fn kind(openapi: &Value, schema: &Value) -> String {
    let resolved = resolve(openapi, schema);
    if let Some(items) = resolved.get("items") {
        return format!("list of {}", kind(openapi, items));
    }
    match resolved.get("type") {
        Some(Value::String(one)) => one.clone(),
        Some(Value::Array(several)) => several.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(" or "),
        Some(Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_)) | None => "any value".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn resolves_schema_references() {
        let openapi = json!({
            "paths": {"/api/things": {"post": {
                "operationId": "make", "tags": ["Things"], "summary": "Make a thing",
                "parameters": [{"name": "w", "in": "query", "schema": {"type": "integer"}}],
                "requestBody": {"content": {"application/json": {"schema": {"$ref": "#/components/schemas/Thing"}}}},
                "responses": {"201": {}, "default": {}},
            }}},
            "components": {"schemas": {"Thing": {
                "type": "object", "required": ["name"],
                "properties": {"name": {"type": "string"}, "tags": {"type": "array", "items": {"type": "string"}}},
            }}},
        });
        let groups = groups(&openapi);
        let [Group { tag, operations }] = &groups[..] else { panic!("one group") };
        let [created] = &operations[..] else { panic!("one operation") };
        assert_eq!((tag.as_str(), created.method.as_str(), created.path.as_str()), ("Things", "POST", "/api/things"));
        assert_eq!(created.parameters[0].kind, "query, integer");
        let shown = |field: &Field| (field.name.clone(), field.kind.clone(), field.is_required);
        let body: Vec<_> = created.body.iter().map(shown).collect();
        assert_eq!(body[0], ("name".to_owned(), "string".to_owned(), true));
        assert_eq!(body[1], ("tags".to_owned(), "list of string".to_owned(), false));
    }
}
