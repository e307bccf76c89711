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
            .insert(operation.method.as_str().to_lowercase(), describe(operation, &mut schemas));
    }
    link(&mut paths, &schemas);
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

fn describe(operation: &Operation, schemas: &mut SchemaGenerator) -> Value {
    let mut description = json!({
        "operationId": operation_id(operation),
        "tags": [operation.tag],
        "summary": operation.summary,
        "parameters": parameters(operation, schemas),
        "responses": responses(operation, schemas),
    });
    let Some(object) = description.as_object_mut() else { return description };
    if !operation.bodies.is_empty() {
        let bodies = operation.bodies.iter();
        let content: Map<String, Value> = bodies
            .map(|(media, schema)| {
                ((*media).to_owned(), json!({"schema": required(operation, inline(schema(schemas)))}))
            })
            .collect();
        object.insert("requestBody".to_owned(), json!({"required": true, "content": content}));
    }
    if let Some(needs) = needed(operation.needs) {
        let or_grant =
            if super::grants::apply_to(operation) { " Grants allow it for the documents that they name." } else { "" };
        object.insert("description".to_owned(), format!("{needs}{or_grant}").into());
    } else {
        object.insert("security".to_owned(), json!([]));
    }
    description
}

/// `None` for public operations.
pub(super) fn needed(needs: Needs) -> Option<String> {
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

fn operation_id(operation: &Operation) -> String {
    let words = operation.path.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let words: Vec<_> =
        std::iter::once(operation.method.as_str().to_lowercase()).chain(words.map(str::to_owned)).collect();
    words.join("_")
}

fn parameters(operation: &Operation, schemas: &mut SchemaGenerator) -> Vec<Value> {
    let names = operation.path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
    let in_path = |name: &str| json!({"name": name, "in": "path", "required": true, "schema": name_in_path(name)});
    let mut parameters: Vec<Value> = names.map(in_path).collect();
    parameters.extend(request_headers(operation));
    let Some(query) = operation.query else { return parameters };
    let schema = resolved(query(schemas), schemas);
    let required: Vec<Value> = schema.get("required").and_then(Value::as_array).cloned().unwrap_or_default();
    for (name, schema) in schema.get("properties").and_then(Value::as_object).into_iter().flatten() {
        let required = required.contains(&Value::from(name.as_str()));
        let schema = without_null(schema);
        parameters.push(json!({"name": name, "in": "query", "required": required, "schema": schema}));
    }
    parameters
}

fn request_headers(operation: &Operation) -> Vec<Value> {
    let header = |name: &str, description: &str| json!({"name": name, "in": "header", "required": false, "description": description, "schema": {"type": "string"}});
    let mut headers = vec![header(
        "Knot-Causal",
        "The token of an earlier response, or up to 8 separated by commas. The server first waits until it holds their writes.",
    )];
    if operation.takes_idempotency_key {
        let mut key = header(
            idempotency::HEADER,
            "A unique name for this edit, such as a UUID. A retry with the same key counts once; a different edit gets 422.",
        );
        key["schema"]["pattern"] = format!("^[!-~]{{1,{}}}$", idempotency::KEY_BYTES_MAX).into();
        headers.push(key);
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

/// Writes `{}` for the schema `true`, which client generators reject.
fn without_booleans() -> ReplaceBoolSchemas {
    let mut transform = ReplaceBoolSchemas::default();
    transform.skip_additional_properties = true;
    transform
}

/// The generator transforms only its definitions.
fn inline(mut schema: Schema) -> Schema {
    without_booleans().transform(&mut schema);
    schema
}

fn required(operation: &Operation, schema: Schema) -> Value {
    let mut schema = schema.to_value();
    if let Some(object) = schema.as_object_mut().filter(|_| !operation.required.is_empty()) {
        object.insert("required".to_owned(), json!(operation.required));
    }
    schema
}

fn name_in_path(name: &str) -> Value {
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

/// Query parameters can be absent, but never null.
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

/// Links each create operation to the operations that accept its id.
fn link(paths: &mut BTreeMap<String, Map<String, Value>>, schemas: &SchemaGenerator) {
    let mut consumers: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (path, methods) in &*paths {
        let ids = path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
        for id in ids.filter(|name| name.ends_with("_id")) {
            let names =
                methods.values().filter_map(|description| description.get("operationId")?.as_str().map(str::to_owned));
            consumers.entry(id.to_owned()).or_default().extend(names);
        }
    }
    for created in
        paths.values_mut().flat_map(Map::values_mut).filter_map(|description| description.pointer_mut("/responses/201"))
    {
        let name = created.pointer("/content/application~1json/schema/$ref").and_then(Value::as_str);
        let schema = name.and_then(|path| schemas.definitions().get(path.rsplit('/').next()?));
        let members = schema.and_then(|schema| schema.get("properties")?.as_object()).into_iter().flatten();
        let mut links = Map::new();
        for (id, consumers) in members.filter_map(|(id, _)| Some((id, consumers.get(id)?))) {
            let taken = json!({id: format!("$response.body#/{id}")});
            let link = |consumer: &String| (consumer.clone(), json!({"operationId": consumer, "parameters": taken}));
            links.extend(consumers.iter().map(link));
        }
        if let Some(created) = created.as_object_mut().filter(|_| !links.is_empty()) {
            created.insert("links".to_owned(), links.into());
        }
    }
}

fn resolved(schema: Schema, schemas: &SchemaGenerator) -> Value {
    let schema = schema.to_value();
    let name = schema.get("$ref").and_then(Value::as_str).and_then(|path| path.rsplit('/').next());
    name.and_then(|name| schemas.definitions().get(name)).cloned().unwrap_or(schema)
}

fn responses(operation: &Operation, schemas: &mut SchemaGenerator) -> Value {
    let refused = json!({
        "description": "Error.",
        "content": {"application/json": {"schema": {"$ref": "#/components/schemas/Error"}}},
    });
    let mut done = json!({"description": "Success."});
    if let (Some((media, schema)), Some(object)) = (operation.answer, done.as_object_mut()) {
        object.insert("content".to_owned(), json!({media: {"schema": inline(schema(schemas))}}));
    }
    if !operation.method.is_safe() {
        done["headers"] = json!({"Knot-Causal": {
            "description": "An opaque token that covers this write and the request's tokens. Send it with later requests.",
            "schema": {"type": "string", "maxLength": TOKEN_BYTES_MAX},
        }});
    }
    if operation.is_conditional || operation.record.is_some() && operation.method.is_safe() {
        done["headers"]["ETag"] =
            json!({"description": "The document's version, in quotes.", "schema": {"type": "string"}});
    }
    let mut responses = Map::from_iter([("4XX".to_owned(), refused.clone()), ("5XX".to_owned(), refused)]);
    for status in &operation.statuses {
        let answer = if *status == 304 { json!({"description": "Not modified."}) } else { done.clone() };
        responses.insert(status.to_string(), answer);
    }
    responses.into()
}
