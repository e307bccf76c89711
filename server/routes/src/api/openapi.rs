//! Generates the OpenAPI 3.1 document.

use std::collections::BTreeMap;

use knot_api::error::ErrorBody;
use knot_engine::causal::TOKEN_BYTES_MAX;
use knot_engine::documents::{COLLECTION_BYTES_MAX, KEY_BYTES_MAX, ZONE_BYTES_MAX};
use schemars::generate::SchemaSettings;
use schemars::transform::{ReplaceBoolSchemas, Transform};
use schemars::{Schema, SchemaGenerator};
use serde_json::{Map, Value, json};

use super::idempotency;
use super::operation::{Needs, Operation};

pub(super) fn document(operations: &[Operation], version: &str) -> Value {
    let settings =
        SchemaSettings::draft2020_12().with(|settings| settings.definitions_path = "/components/schemas".into());
    let mut schemas = settings.with_transform(without_booleans()).into_generator();

    let mut paths: BTreeMap<String, Map<String, Value>> = BTreeMap::new();
    for operation in operations {
        let path = operation.path.replace("{*", "{");
        paths
            .entry(path)
            .or_default()
            .insert(operation.method.as_str().to_lowercase(), describe_operation(operation, &mut schemas));
    }
    add_links(&mut paths, &schemas);

    // Every error response refers to this schema by name.
    schemas.subschema_for::<ErrorBody>();
    let definitions = schemas.take_definitions(true);

    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "knot",
            "version": version,
            "description": "Replicated JSON documents, accounts and cluster management. See docs/reference/http-api.md for details.",
            "license": {"name": "MIT OR Apache-2.0"},
        },
        "servers": [{"url": "/"}],
        "security": [{"token": []}, {"session": []}],
        "paths": paths,
        "components": {
            "schemas": definitions,
            "securitySchemes": {
                "token": {"type": "http", "scheme": "bearer"},
                "session": {"type": "apiKey", "in": "cookie", "name": super::guard::SESSION_COOKIE},
            },
        },
    })
}

fn describe_operation(operation: &Operation, schemas: &mut SchemaGenerator) -> Value {
    let mut description = json!({
        "operationId": operation_id(operation),
        "tags": [operation.tag],
        "summary": operation.summary,
        "parameters": parameters(operation, schemas),
        "responses": responses(operation, schemas),
    });

    if !operation.bodies.is_empty() {
        let mut content = Map::new();
        for (media, schema_of) in &operation.bodies {
            let schema = with_required_fields(operation, inline_schema(schema_of(schemas)));
            content.insert((*media).to_owned(), json!({"schema": schema}));
        }
        description["requestBody"] = json!({"required": true, "content": content});
    }

    if operation.needs_every_permission {
        description["description"] = "Requires every permission.".into();
    } else if let Some(needs) = describe_needs(operation.needs) {
        let or_grant =
            if super::grants::apply_to(operation) { " Grants allow it for the documents that they name." } else { "" };
        description["description"] = format!("{needs}{or_grant}").into();
    } else {
        // An empty list overrides the document's default, which requires a token or a session.
        description["security"] = json!([]);
    }
    description
}

/// A sentence about what an operation requires, or `None` for a public one.
pub(super) fn describe_needs(needs: Needs) -> Option<String> {
    Some(match needs {
        Needs::Nothing => return None,
        Needs::Login => "Requires a session or a token.".to_owned(),
        Needs::OneOf(permissions) => {
            let titles: Vec<_> = permissions.iter().map(|permission| permission.title()).collect();
            format!("Requires the permission {}.", titles.join(" or "))
        }
        Needs::OwnOr(permission) => {
            format!("Requires the permission {}, except for your own account.", permission.title())
        }
        Needs::Collection => "Requires permission to read or edit the collection.".to_owned(),
    })
}

/// Joins the method and the words of the path, as in `get_api_users_user_id`.
fn operation_id(operation: &Operation) -> String {
    let words = operation.path.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let words: Vec<_> =
        std::iter::once(operation.method.as_str().to_lowercase()).chain(words.map(str::to_owned)).collect();
    words.join("_")
}

/// Describes the parameters in the path, the headers and the query.
fn parameters(operation: &Operation, schemas: &mut SchemaGenerator) -> Vec<Value> {
    let mut parameters = Vec::new();
    for name in path_parameters(operation.path) {
        parameters.push(json!({"name": name, "in": "path", "required": true, "schema": path_parameter_schema(name)}));
    }
    parameters.extend(request_headers(operation));

    // Each field of the query's type is a parameter.
    let Some(query) = operation.query else { return parameters };
    let schema = resolve_reference(query(schemas), schemas);
    let required: Vec<Value> = schema.get("required").and_then(Value::as_array).cloned().unwrap_or_default();
    for (name, schema) in schema.get("properties").and_then(Value::as_object).into_iter().flatten() {
        let required = required.contains(&Value::from(name.as_str()));
        let schema = without_null(schema);
        parameters.push(json!({"name": name, "in": "query", "required": required, "schema": schema}));
    }
    parameters
}

/// The names that stand in braces in a path pattern.
fn path_parameters(path: &str) -> Vec<&str> {
    path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}')).collect()
}

fn request_headers(operation: &Operation) -> Vec<Value> {
    let mut headers = vec![header(
        "Knot-Causal",
        "The token of an earlier response, or up to 8 separated by commas. The server first waits until it holds their writes.",
    )];

    if operation.edits_document {
        let mut key = header(
            idempotency::HEADER,
            "A unique name for this edit, such as a UUID. A retry with the same key counts once; a different edit gets 422.",
        );
        key["schema"]["pattern"] = format!("^[!-~]{{1,{}}}$", idempotency::KEY_BYTES_MAX).into();
        headers.push(key);

        let mut base = header("Knot-Base", "The ETag of the edited version, or `none`. Later writes merge.");
        base["schema"]["pattern"] = "^(none|[0-9a-f]{32}|\"[0-9a-f]{32}\")$".into();
        headers.push(base);
    }

    if operation.record.is_some() && !operation.method.is_safe() {
        headers.extend([
            header("If-Match", "ETags of reads, separated by commas. Unless the record has one, the response is 412."),
            header(
                "If-None-Match",
                "ETags separated by commas, or `*` for any. If the record has one, the response is 412.",
            ),
        ]);
    }
    if operation.is_conditional {
        headers.extend([
            header(
                "If-Match",
                "ETags separated by commas, or `*` for any. Unless the document has one, the response is 412.",
            ),
            header(
                "If-None-Match",
                "ETags separated by commas, or `*` for any. If the document has one, a read gets 304 and a write 412.",
            ),
        ]);
    }

    if operation.takes_last_event_id {
        headers.push(header("Last-Event-ID", "The id of the last event received. The stream continues after it."));
    }
    headers
}

/// Describes an optional request header.
fn header(name: &str, description: &str) -> Value {
    json!({"name": name, "in": "header", "required": false, "description": description, "schema": {"type": "string"}})
}

/// Writes `{}` for the schema `true`, which client generators reject.
fn without_booleans() -> ReplaceBoolSchemas {
    let mut transform = ReplaceBoolSchemas::default();
    transform.skip_additional_properties = true;
    transform
}

/// Applies [`without_booleans`] to a schema that is written in place. The generator transforms only its definitions.
fn inline_schema(mut schema: Schema) -> Schema {
    without_booleans().transform(&mut schema);
    schema
}

fn with_required_fields(operation: &Operation, schema: Schema) -> Value {
    let mut schema = schema.to_value();
    if !operation.required.is_empty()
        && let Some(object) = schema.as_object_mut()
    {
        object.insert("required".to_owned(), json!(operation.required));
    }
    schema
}

fn path_parameter_schema(name: &str) -> Value {
    let label = |bytes_max: usize| json!({"type": "string", "pattern": format!("^[A-Za-z0-9._-]{{1,{bytes_max}}}$")});
    match name {
        "collection" => label(COLLECTION_BYTES_MAX),
        "zone" => label(ZONE_BYTES_MAX),
        "number" => json!({"type": "integer", "minimum": 1}),
        // The limit is in bytes, and a character takes up to four.
        "key" => {
            json!({"type": "string", "pattern": format!("^[^\\x00-\\x1f\\x7f-\\x9f]{{1,{}}}$", KEY_BYTES_MAX / 4)})
        }
        _ => json!({"type": "string", "minLength": 1}),
    }
}

/// Removes `null` from the types of a schema. A query parameter can be absent, but never null.
fn without_null(schema: &Value) -> Value {
    let mut schema = schema.clone();
    let Some(Value::Array(kinds)) = schema.get_mut("type") else { return schema };
    kinds.retain(|kind| kind != "null");
    if let [only] = &kinds[..] {
        let only = only.clone();
        schema["type"] = only;
    }
    schema
}

/// Links each operation that creates something to the operations that accept the id in its response.
fn add_links(paths: &mut BTreeMap<String, Map<String, Value>>, schemas: &SchemaGenerator) {
    let consumers = operations_by_id_parameter(paths);
    for description in paths.values_mut().flat_map(Map::values_mut) {
        let Some(created) = description.pointer_mut("/responses/201") else { continue };
        let Some(fields) = response_fields(created, schemas) else { continue };

        let mut links = Map::new();
        for field in fields.keys() {
            let parameters = json!({field: format!("$response.body#/{field}")});
            for consumer in consumers.get(field).into_iter().flatten() {
                links.insert(consumer.clone(), json!({"operationId": consumer, "parameters": parameters}));
            }
        }
        if !links.is_empty() {
            created["links"] = links.into();
        }
    }
}

/// Maps each path parameter that is an id, such as `user_id`, to the operations that take it.
fn operations_by_id_parameter(paths: &BTreeMap<String, Map<String, Value>>) -> BTreeMap<String, Vec<String>> {
    let mut operations: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (path, methods) in paths {
        for parameter in path_parameters(path).into_iter().filter(|name| name.ends_with("_id")) {
            let names = methods.values().filter_map(|description| description.get("operationId")?.as_str());
            operations.entry(parameter.to_owned()).or_default().extend(names.map(str::to_owned));
        }
    }
    operations
}

/// The fields of a response, if its body refers to the definition of an object.
fn response_fields<'a>(response: &Value, schemas: &'a SchemaGenerator) -> Option<&'a Map<String, Value>> {
    let reference = response.pointer("/content/application~1json/schema/$ref")?.as_str()?;
    let name = reference.rsplit('/').next()?;
    schemas.definitions().get(name)?.get("properties")?.as_object()
}

/// Replaces a `$ref` by its definition, and returns any other schema as it is.
fn resolve_reference(schema: Schema, schemas: &SchemaGenerator) -> Value {
    let schema = schema.to_value();
    let name = schema.get("$ref").and_then(Value::as_str).and_then(|path| path.rsplit('/').next());
    name.and_then(|name| schemas.definitions().get(name)).cloned().unwrap_or(schema)
}

fn responses(operation: &Operation, schemas: &mut SchemaGenerator) -> Value {
    let mut success = json!({"description": "Success."});
    if let Some((media, schema_of)) = operation.answer {
        success["content"] = json!({media: {"schema": inline_schema(schema_of(schemas))}});
    }
    if !operation.only_reads {
        success["headers"] = json!({"Knot-Causal": {
            "description": "An opaque token that covers this write and the request's tokens. Send it with later requests.",
            "schema": {"type": "string", "maxLength": TOKEN_BYTES_MAX},
        }});
    }
    for (name, description) in &operation.answer_headers {
        success["headers"][name] = json!({"description": description, "schema": {"type": "string"}});
    }
    let reads_record = operation.record.is_some() && operation.method.is_safe();
    if operation.is_conditional || reads_record {
        success["headers"]["ETag"] =
            json!({"description": "The document's version, in quotes.", "schema": {"type": "string"}});
    }

    let error = json!({
        "description": "Error.",
        "content": {"application/json": {"schema": {"$ref": "#/components/schemas/Error"}}},
    });
    let mut responses = Map::from_iter([("4XX".to_owned(), error.clone()), ("5XX".to_owned(), error)]);
    for status in &operation.statuses {
        let answer = if *status == 304 { json!({"description": "Not modified."}) } else { success.clone() };
        responses.insert(status.to_string(), answer);
    }
    responses.into()
}
