//! What client generators need of the OpenAPI document. `.ci/run api` runs two of them.

use serde_json::Value;
use support::{Server, Setup};

fn document() -> Value {
    Server::start(Setup::new("n1", "au")).client().get("/api/openapi.json").expect(200).json()
}

/// The pointers of all booleans.
fn booleans(value: &Value, pointer: &str) -> Vec<String> {
    match value {
        Value::Bool(_) => vec![pointer.to_owned()],
        Value::Array(items) => items.iter().flat_map(|item| booleans(item, &format!("{pointer}/-"))).collect(),
        Value::Object(fields) => {
            fields.iter().flat_map(|(name, field)| booleans(field, &format!("{pointer}/{name}"))).collect()
        }
        Value::Null | Value::Number(_) | Value::String(_) => Vec::new(),
    }
}

#[test]
fn no_schema_is_a_boolean() {
    const FLAGS: [&str; 4] = ["/required", "/additionalProperties", "/default", "/uniqueItems"];
    let mut found = booleans(&document(), "");
    assert!(!found.is_empty());
    found.retain(|pointer| !FLAGS.iter().any(|flag| pointer.ends_with(flag)));
    assert_eq!(found, [""; 0]);
}

#[test]
fn operations_declare_their_headers() {
    let document = document();
    let headers = |path: &str, method: &str| -> Vec<&str> {
        let parameters = document["paths"][path][method]["parameters"].as_array().unwrap().iter();
        parameters.filter(|one| one["in"] == "header").map(|one| one["name"].as_str().unwrap()).collect()
    };
    for path in ["/api/documents/{collection}/{key}", "/api/zones/{zone}/documents/{collection}/{key}"] {
        for method in ["get", "put", "patch", "delete"] {
            assert!(headers(path, method).ends_with(&["If-Match", "If-None-Match"]), "{method} {path}");
            assert!(document["paths"][path][method]["responses"]["200"]["headers"]["ETag"].is_object());
        }
    }
    assert_eq!(headers("/api/changes", "get"), ["Knot-Causal", "Last-Event-ID"]);
    assert_eq!(headers("/api/documents/{collection}", "post"), ["Knot-Causal"]);
}
