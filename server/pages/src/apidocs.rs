//! The API reference, rendered from the OpenAPI document.

use std::collections::BTreeMap;

use askama::Template;
use axum::Extension;
use axum::extract::{Path, State};
use axum::response::Response;
use knot_routes::api::error::ApiError;
use knot_routes::api::path::encode;
use knot_routes::api::state::Shared;
use serde_json::Value;

use super::page::{LOGIN, PageError, Shell, show};
use super::route::{Page, get, page};

/// The longest chain of `$ref`s that the page follows.
const DEPTH_MAX: usize = 4;
/// A shorter table is repeated, because it is quicker to read than a link is to follow.
const LINKED_FIELDS_MIN: usize = 4;

pub(crate) fn pages() -> Vec<Page> {
    vec![page("/api-docs", LOGIN, get(overview)), page("/api-docs/{tag}", LOGIN, get(show_tag))]
}

/// A parameter of a route, or a field of its request or response.
#[derive(PartialEq)]
struct ApiField {
    name: String,
    kind: String,
    is_required: bool,
    help: String,
}

/// The parameters of an operation, or the fields of its request or response.
#[derive(Default)]
struct FieldTable {
    fields: Vec<ApiField>,
    /// An earlier operation of the page that has the same table. The page then links to it, and omits the fields.
    same_as: Option<OperationLink>,
}

impl FieldTable {
    const fn new(fields: Vec<ApiField>) -> Self {
        Self { fields, same_as: None }
    }
}

struct OperationLink {
    /// The operation's position on its page, from 1.
    number: usize,
    text: String,
}

/// One method of one route. `body` describes its request, and `answer` its successful response.
#[derive(Default)]
struct Operation {
    method: String,
    path: String,
    summary: String,
    help: String,
    parameters: FieldTable,
    body: FieldTable,
    body_kind: String,
    answer: FieldTable,
    answer_kind: String,
}

/// The operations that share an OpenAPI tag.
struct TagGroup {
    tag: String,
    operations: Vec<Operation>,
}

impl TagGroup {
    fn new(tag: String, mut operations: Vec<Operation>) -> Self {
        link_repeated_tables(&mut operations, |operation| &mut operation.parameters);
        link_repeated_tables(&mut operations, |operation| &mut operation.body);
        link_repeated_tables(&mut operations, |operation| &mut operation.answer);
        Self { tag, operations }
    }

    fn href(&self) -> String {
        format!("/api-docs/{}", encode(&self.tag))
    }
}

#[derive(Template)]
#[template(path = "apidocs.html")]
struct ApiDocsPage {
    shell: Shell,
    groups: Vec<TagGroup>,
    /// Whether the page shows one tag in detail, instead of an overview of all tags.
    is_part: bool,
}

async fn overview(State(api): State<Shared>, Extension(shell): Extension<Shell>) -> Response {
    show(&ApiDocsPage { shell, groups: groups(api.openapi()), is_part: false })
}

async fn show_tag(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Path(tag): Path<String>,
) -> Result<Response, PageError> {
    let groups: Vec<TagGroup> = groups(api.openapi()).into_iter().filter(|group| group.tag == tag).collect();
    if groups.is_empty() {
        return Err(ApiError::NoRoute.into());
    }
    Ok(show(&ApiDocsPage { shell, groups, is_part: true }))
}

/// The string in the field `name`, or an empty one.
fn text(value: &Value, name: &str) -> String {
    value.get(name).and_then(Value::as_str).unwrap_or_default().to_owned()
}

/// The elements of the array in the field `name`, if there is one.
fn elements<'a>(value: &'a Value, name: &str) -> impl Iterator<Item = &'a Value> {
    value.get(name).and_then(Value::as_array).into_iter().flatten()
}

/// The entries of the object in the field `name`, if there is one.
fn entries<'a>(value: &'a Value, name: &str) -> impl Iterator<Item = (&'a String, &'a Value)> {
    value.get(name).and_then(Value::as_object).into_iter().flatten()
}

/// Groups all operations by their first tag.
fn groups(openapi: &Value) -> Vec<TagGroup> {
    let mut groups: BTreeMap<String, Vec<Operation>> = BTreeMap::new();
    for (path, methods) in entries(openapi, "paths") {
        for (method, operation) in methods.as_object().into_iter().flatten() {
            let tag = elements(operation, "tags").next().and_then(Value::as_str).unwrap_or_default().to_owned();
            groups.entry(tag).or_default().push(describe(openapi, path, method, operation));
        }
    }
    groups.into_iter().map(|(tag, operations)| TagGroup::new(tag, operations)).collect()
}

/// Links each table of one kind to the first that equals it. The writes of a document, for example, share their long
/// list of parameters.
fn link_repeated_tables(operations: &mut [Operation], table_of: fn(&mut Operation) -> &mut FieldTable) {
    for index in 0..operations.len() {
        let (earlier, rest) = operations.split_at_mut(index);
        let table = table_of(&mut rest[0]);
        if table.fields.len() < LINKED_FIELDS_MIN {
            continue;
        }

        if let Some(first) = earlier.iter_mut().position(|other| table_of(other).fields == table.fields) {
            let Operation { method, path, .. } = &earlier[first];
            table.same_as = Some(OperationLink { number: first + 1, text: format!("{method} {path}") });
        }
    }
}

fn describe(openapi: &Value, path: &str, method: &str, operation: &Value) -> Operation {
    let heading = Operation {
        method: method.to_uppercase(),
        path: path.to_owned(),
        summary: text(operation, "summary"),
        ..Operation::default()
    };

    // The tables of a zone's route would repeat those of the global one, and double the size of the page.
    if let Some(global) = global_path(path)
        && openapi["paths"][&global].get(method).is_some()
    {
        let help = format!("The same as {} {global}, for the documents of one zone.", heading.method);
        return Operation { help, ..heading };
    }

    let request = describe_body(openapi, &operation["requestBody"]);
    let success = entries(operation, "responses").find(|(status, _)| status.starts_with('2'));
    let response = success.map(|(_, response)| describe_body(openapi, response)).unwrap_or_default();
    let parameters = elements(operation, "parameters").map(|parameter| describe_parameter(openapi, parameter));
    Operation {
        help: text(operation, "description"),
        parameters: FieldTable::new(parameters.collect()),
        body: FieldTable::new(request.fields),
        body_kind: request.kind,
        answer: FieldTable::new(response.fields),
        answer_kind: response.kind,
        ..heading
    }
}

/// The path of the same route for global documents, if `path` is one for a zone.
fn global_path(path: &str) -> Option<String> {
    path.strip_prefix("/api/zones/{zone}").map(|rest| format!("/api{rest}"))
}

fn describe_parameter(openapi: &Value, parameter: &Value) -> ApiField {
    ApiField {
        name: text(parameter, "name"),
        kind: format!("{}, {}", text(parameter, "in"), type_name(openapi, &parameter["schema"])),
        is_required: parameter.get("required").and_then(Value::as_bool).unwrap_or(false),
        help: text(parameter, "description"),
    }
}

/// The body of a request or response.
#[derive(Default)]
struct BodyDescription {
    /// The types and media types, such as "object, as application/json".
    kind: String,
    /// Empty unless the body has exactly one media type.
    fields: Vec<ApiField>,
}

fn describe_body(openapi: &Value, body: &Value) -> BodyDescription {
    let contents: Vec<(&String, &Value)> = entries(body, "content").collect();
    let kinds: Vec<String> = contents
        .iter()
        .map(|(media, content)| format!("{}, as {media}", type_name(openapi, &content["schema"])))
        .collect();

    let fields = match &contents[..] {
        [(_, content)] => describe_fields(openapi, &content["schema"]),
        _ => Vec::new(),
    };
    BodyDescription { kind: kinds.join("; or "), fields }
}

/// Lists the fields of an object's schema. For an array, it lists those of the elements.
fn describe_fields(openapi: &Value, schema: &Value) -> Vec<ApiField> {
    let mut resolved = resolve(openapi, schema);
    if let Some(items) = resolved.get("items") {
        resolved = resolve(openapi, items);
    }

    let required: Vec<&str> =
        elements(resolved, "required").chain(elements(schema, "required")).filter_map(Value::as_str).collect();
    entries(resolved, "properties")
        .map(|(name, property)| ApiField {
            kind: type_name(openapi, property),
            is_required: required.contains(&name.as_str()),
            help: text(property, "description"),
            name: name.clone(),
        })
        .collect()
}

/// Follows `$ref`s to the schema that they name.
fn resolve<'a>(openapi: &'a Value, schema: &'a Value) -> &'a Value {
    let mut found = schema;
    for _ in 0..DEPTH_MAX {
        let Some(reference) = found.get("$ref").and_then(Value::as_str) else { break };
        let Some(target) = reference.strip_prefix('#').and_then(|pointer| openapi.pointer(pointer)) else { break };
        found = target;
    }
    found
}

/// Names a schema's type in words, such as "list of string".
fn type_name(openapi: &Value, schema: &Value) -> String {
    let resolved = resolve(openapi, schema);
    if let Some(items) = resolved.get("items") {
        return format!("list of {}", type_name(openapi, items));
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
        let [TagGroup { tag, operations }] = &groups[..] else { panic!("one group") };
        let [created] = &operations[..] else { panic!("one operation") };
        assert_eq!((tag.as_str(), created.method.as_str(), created.path.as_str()), ("Things", "POST", "/api/things"));
        assert_eq!(created.parameters.fields[0].kind, "query, integer");
        let shown = |field: &ApiField| (field.name.clone(), field.kind.clone(), field.is_required);
        let body: Vec<_> = created.body.fields.iter().map(shown).collect();
        assert_eq!(body[0], ("name".to_owned(), "string".to_owned(), true));
        assert_eq!(body[1], ("tags".to_owned(), "list of string".to_owned(), false));
    }

    #[test]
    fn a_long_table_that_repeats_links_to_the_first() {
        let with_parameters = |count: usize| {
            let parameters: Vec<_> = (0..count).map(|number| json!({"name": number.to_string()})).collect();
            json!({"tags": ["Things"], "parameters": parameters})
        };
        let openapi = json!({"paths": {
            "/a": {"get": with_parameters(1)},
            "/b": {"get": with_parameters(4)},
            "/c": {"get": with_parameters(1)},
            "/d": {"get": with_parameters(5)},
            "/e": {"get": with_parameters(4)},
            "/f": {"get": with_parameters(4)},
        }});

        let groups = groups(&openapi);
        let links = groups[0].operations.iter().map(|operation| operation.parameters.same_as.as_ref());
        let links: Vec<_> = links.map(|link| link.map(|link| (link.number, link.text.as_str()))).collect();
        assert_eq!(links, [None, None, None, None, Some((2, "GET /b")), Some((2, "GET /b"))]);
    }
}
