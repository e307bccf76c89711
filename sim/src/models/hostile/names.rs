//! Invalid document ids, and an independent validity check.

use knot_engine::documents::DocumentId;
use serde_json::json;

use crate::draw::Draw;

const LABEL_BYTES_MAX: usize = 64;
const KEY_BYTES_MAX: usize = 512;

/// Draws an id with one flaw in its collection or key.
pub(super) fn draw_invalid_id(draw: &mut Draw, zone: &str) -> Option<DocumentId> {
    let label = "hostile".to_owned();
    let key = "h".to_owned();
    let (collection, key) = match draw.index(7) {
        0 => (String::new(), key),
        1 => ("no label".to_owned(), key),
        2 => ("l".repeat(LABEL_BYTES_MAX + 1), key),
        3 => (label, String::new()),
        4 => (label, "k".repeat(KEY_BYTES_MAX + 1)),
        5 => (label, "line\nbreak".to_owned()),
        _ => ("coll\u{e9}ction".to_owned(), key),
    };
    let scope = if draw.chance(700) { json!("Global") } else { json!({ "Zone": zone }) };

    // Deserializing bypasses the constructor's validation.
    serde_json::from_value(json!({ "scope": scope, "collection": collection, "key": key })).ok()
}

/// Whether an id is valid. This shares no code with the engine's check.
pub(crate) fn is_valid_id(document: &DocumentId) -> bool {
    let is_label_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let collection = document.collection();
    let key = document.key();
    (1..=LABEL_BYTES_MAX).contains(&collection.len())
        && collection.bytes().all(is_label_byte)
        && (1..=KEY_BYTES_MAX).contains(&key.len())
        && !key.chars().any(char::is_control)
}

#[cfg(test)]
mod tests {
    use knot_engine::documents::Scope;

    use super::*;

    #[test]
    fn drawn_ids_are_invalid() {
        let mut draw = Draw::new(1, "names");
        for _ in 0..100 {
            let document = draw_invalid_id(&mut draw, "eu").expect("it can be written down");
            assert!(!is_valid_id(&document) && document.check().is_err(), "{document:?}");
        }
        assert!(is_valid_id(&DocumentId::new(Scope::Global, "notes", "k1").expect("a name")));
    }
}
