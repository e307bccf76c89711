//! MongoDB's Extended JSON, which wraps a value in an object that names its type.

use data_encoding::{BASE64, HEXLOWER};
use serde_json::Value;

/// These wrap the text of an identifier.
const IDENTIFIERS: [&str; 5] = ["$oid", "$uuid", "$numberLong", "$numberInt", "$numberDecimal"];
const NUMBERS: [&str; 4] = ["$numberInt", "$numberLong", "$numberDouble", "$numberDecimal"];
const UUID_BYTES: usize = 16;
const UUID_SUBTYPE: u8 = 4;

/// What a wrapped identifier holds. A UUID gets its usual form, and other bytes become hexadecimal. That includes the
/// old UUIDs of subtype 3, whose byte order depends on the driver that wrote them.
pub(super) fn identifier(value: &Value) -> Option<Value> {
    let Some(binary) = value.get("$binary") else {
        return wrapped(value, &IDENTIFIERS).cloned();
    };

    // Before MongoDB 4.2, the subtype stood beside the bytes.
    let (text, subtype) =
        if binary.is_string() { (binary, &value["$type"]) } else { (&binary["base64"], &binary["subType"]) };
    let bytes = BASE64.decode(text.as_str()?.as_bytes()).ok()?;

    let mut hex = HEXLOWER.encode(&bytes);
    if bytes.len() == UUID_BYTES && u8::from_str_radix(subtype.as_str()?, 16) == Ok(UUID_SUBTYPE) {
        // The groups have 8, 4, 4, 4 and 12 digits. Inserting from the right keeps the other positions valid.
        for at in [20, 16, 12, 8] {
            hex.insert(at, '-');
        }
    }
    Some(hex.into())
}

/// The first wrapped number in `value`, at any depth.
pub(super) fn typed_number(value: &Value) -> Option<&Value> {
    match value {
        _ if wrapped(value, &NUMBERS).is_some() => Some(value),
        Value::Object(fields) => fields.values().find_map(typed_number),
        Value::Array(elements) => elements.iter().find_map(typed_number),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => None,
    }
}

/// The inner value, if `value` is an object whose only field is one of `wrappers`.
fn wrapped<'a>(value: &'a Value, wrappers: &[&str]) -> Option<&'a Value> {
    let fields = value.as_object()?;
    if fields.len() != 1 {
        return None;
    }

    let (wrapper, inner) = fields.iter().next()?;
    if wrappers.contains(&wrapper.as_str()) { Some(inner) } else { None }
}
