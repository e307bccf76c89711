//! JSON input of `knot doc put` and `knot doc patch`.
//!
//! Other commands print a document inside an *envelope*: an object with its key, its ETag and the field `value`.

use knot_formats::json;
use serde_json::{Map, Value};

use super::error::CliError;
use super::input::body_of;

const ETAG_CHARACTERS: usize = 32;

/// Reads the text that an argument gives or names, and checks that it is JSON.
pub(super) fn json_body(argument: Option<&str>) -> Result<String, CliError> {
    let body = body_of(argument).map_err(|source| CliError::Io {
        what: format!("cannot read {}", argument.unwrap_or("stdin").trim_start_matches('@')),
        source,
    })?;
    match json::parse(&body) {
        Ok(_) => Ok(body),
        Err(error) => Err(CliError::Usage(format!("the value is not valid JSON: {error}; {}", error.hint))),
    }
}

/// Like [`json_body`], but takes the document out of an envelope, unless `as_is` is set.
pub(super) fn document_body(argument: Option<&str>, as_is: bool) -> Result<String, CliError> {
    let body = json_body(argument)?;
    if as_is || !body.contains("\"value\"") {
        return Ok(body);
    }
    let Ok(Value::Object(fields)) = json::parse(&body) else { return Ok(body) };
    if !is_envelope(&fields) {
        return Ok(body);
    }

    eprintln!("the input looks like `knot doc` output: using its `value` field (--as-is keeps everything)");
    Ok(fields.get("value").map_or(body, Value::to_string))
}

/// The fields that a command prints beside the `value` of a document.
struct Envelope {
    required: &'static [&'static str],
    optional: &'static [&'static str],
}

impl Envelope {
    fn matches(&self, fields: &Map<String, Value>) -> bool {
        self.required.iter().all(|name| fields.contains_key(*name)) && fields.keys().all(|name| self.allows(name))
    }

    fn allows(&self, name: &str) -> bool {
        name == "value" || self.required.contains(&name) || self.optional.contains(&name)
    }
}

/// The envelopes of `get`, `get --conflicts`, the API's conflict view, `list` and `watch`.
const ENVELOPES: [Envelope; 5] = [
    Envelope { required: &["collection", "key", "etag"], optional: &[] },
    Envelope { required: &["collection", "key", "etag", "conflicts", "revived"], optional: &[] },
    Envelope { required: &["conflicts", "revived"], optional: &[] },
    Envelope { required: &["key", "etag", "modified"], optional: &["conflicts"] },
    Envelope {
        required: &["sequence", "scope", "collection", "key", "etag", "deleted"],
        optional: &["id", "conflicts", "rank"],
    },
];

/// Requires the exact fields and types of an envelope, because unwrapping a real document would drop its other fields.
fn is_envelope(fields: &Map<String, Value>) -> bool {
    let has_form = ENVELOPES.iter().any(|envelope| envelope.matches(fields));
    has_form && fields.contains_key("value") && fields.iter().all(|(name, value)| has_envelope_type(name, value))
}

fn has_envelope_type(field: &str, value: &Value) -> bool {
    match field {
        "value" => value.is_object(),
        "conflicts" => value.is_array(),
        "revived" | "deleted" => value.is_boolean(),
        "sequence" => value.is_u64(),
        // Past versions have no etag.
        "etag" => value.as_str().map_or(value.is_null(), is_etag),
        _ => value.is_string(),
    }
}

fn is_etag(text: &str) -> bool {
    text.len() == ETAG_CHARACTERS && text.bytes().all(|byte| byte.is_ascii_hexdigit() && !byte.is_ascii_uppercase())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{Value, document_body};

    fn taken(value: &Value) -> Value {
        let body = document_body(Some(&value.to_string()), false).expect("JSON");
        serde_json::from_str(&body).expect("JSON")
    }

    #[test]
    fn the_document_is_taken_out_of_what_get_prints() {
        let document = json!({"name": "Ann", "value": 1});
        let etag = "0123456789abcdef0123456789abcdef";
        let printed = json!({"collection": "users", "key": "ann", "etag": etag, "value": document});
        assert_eq!(taken(&printed), document);
        assert_eq!(taken(&json!({"value": document, "conflicts": [], "revived": false})), document);
        let all = json!({"collection": "users", "key": "ann", "etag": etag, "value": document, "conflicts": [], "revived": false});
        assert_eq!(taken(&all), document);
        for printed in [
            json!({"collection": "users", "key": "ann", "etag": null, "value": document}),
            json!({"key": "ann", "etag": etag, "modified": "2026-12-22T08:00:00Z", "value": document}),
            json!({"sequence": 7, "scope": "global", "collection": "users", "key": "ann", "etag": etag, "deleted": false, "value": document}),
            json!({"id": "a-7", "sequence": 7, "scope": "global", "collection": "users", "key": "ann", "etag": etag, "deleted": false, "value": document}),
            json!({"key": "ann", "etag": etag, "modified": "2026-12-22T08:00:00Z", "conflicts": [], "value": document}),
        ] {
            assert_eq!(taken(&printed), document);
        }
        let as_is = document_body(Some(&printed.to_string()), true).expect("JSON");
        assert_eq!(as_is, printed.to_string());
    }

    #[test]
    fn documents_that_only_resemble_it_are_taken_whole() {
        let etag = "0123456789abcdef0123456789abcdef";
        for document in [
            json!({"value": {"a": 1}}),
            json!({"collection": "users", "key": "ann", "value": {"a": 1}}),
            json!({"collection": "users", "key": "ann", "etag": "v1", "value": {"a": 1}}),
            json!({"collection": "users", "key": "ann", "etag": etag, "value": 1}),
            json!({"collection": "users", "key": "ann", "etag": etag, "value": {}, "note": "mine"}),
            json!({"value": {"a": 1}, "conflicts": []}),
        ] {
            assert_eq!(taken(&document), document);
        }
    }
}
