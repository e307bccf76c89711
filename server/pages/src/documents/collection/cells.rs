//! Turns a document's JSON text into the cells of its row. Values stay unparsed unless a cell needs them.

use std::collections::{BTreeMap, BTreeSet};

use knot_engine::documents::DocumentId;
use knot_routes::api::error::ApiError;
use knot_routes::api::state::Shared;
use serde_json::value::RawValue;

/// Only this many fields of a row can get a column: the first in the order of their names.
const ROW_FIELDS_MAX: usize = 256;
/// A field with a longer name gets no column.
pub(super) const NAME_BYTES_MAX: usize = 256;
const CELL_CHARS_MAX: usize = 80;

/// The names that lead to a field.
pub(super) type FieldPath = Vec<String>;

/// A string without its quotes, or the JSON text of any other value.
pub(super) struct Cell {
    pub(super) text: String,
    pub(super) is_json: bool,
}

impl Cell {
    fn new(value: &RawValue) -> Self {
        match string_of(value) {
            Some(text) => Self { text: shortened(&text), is_json: false },
            None => Self { text: shortened(value.get()), is_json: true },
        }
    }
}

/// Reads the cells of a document's top-level fields and of the `queried` ones, and adds its size to `bytes`. Returns
/// `None` if the document is gone or damaged.
pub(super) async fn read_cells(
    api: &Shared,
    id: DocumentId,
    queried: &BTreeSet<FieldPath>,
    bytes: &mut usize,
) -> Result<Option<BTreeMap<FieldPath, Cell>>, ApiError> {
    let _permit = api.handle.value_permit().await?;
    let Ok(document) = api.handle.read_json(id).await? else { return Ok(None) };
    *bytes += document.json.len();

    let fields = fields_of(&document.json);
    let mut found = Vec::new();
    find_paths(&fields, &Vec::from_iter(queried), 0, &mut found);

    let top_level = fields
        .into_iter()
        .filter(|(name, _)| name.len() <= NAME_BYTES_MAX)
        .take(ROW_FIELDS_MAX)
        .map(|(name, value)| (vec![name], value));
    Ok(Some(top_level.chain(found).map(|(path, value)| (path, Cell::new(value))).collect()))
}

/// Finds the sorted `paths`, whose first `depth` names have led to `fields`. It parses each value on the way once.
fn find_paths<'a>(
    fields: &BTreeMap<String, &'a RawValue>,
    paths: &[&FieldPath],
    depth: usize,
    found: &mut Vec<(FieldPath, &'a RawValue)>,
) {
    for mut paths in paths.chunk_by(|one, next| one[depth] == next[depth]) {
        let Some(&value) = fields.get(&paths[0][depth]) else { continue };

        // A path that ends at this value sorts before the paths that lead into it.
        if paths[0].len() == depth + 1 {
            found.push((paths[0].clone(), value));
            paths = &paths[1..];
        }
        if !paths.is_empty() {
            find_paths(&children_of(value), paths, depth + 1, found);
        }
    }
}

/// The elements of an array by index, or the fields of an object by name.
fn children_of(value: &RawValue) -> BTreeMap<String, &RawValue> {
    match serde_json::from_str::<Vec<&RawValue>>(value.get()) {
        Ok(elements) => elements.into_iter().enumerate().map(|(index, element)| (index.to_string(), element)).collect(),
        Err(_) => fields_of(value.get().as_bytes()),
    }
}

/// The top-level fields of a document, whose values stay unparsed.
pub(super) fn fields_of(json: &[u8]) -> BTreeMap<String, &RawValue> {
    serde_json::from_slice(json).unwrap_or_default()
}

/// Decodes a JSON string. Returns `None` for any other value.
pub(super) fn string_of(value: &RawValue) -> Option<String> {
    if !value.get().starts_with('"') {
        return None;
    }
    serde_json::from_str(value.get()).ok()
}

pub(super) fn shortened(text: &str) -> String {
    match text.char_indices().nth(CELL_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}
