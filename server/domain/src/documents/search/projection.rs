//! The parameter `fields`, such as `title,address.city`.

use serde_json::{Map, Value};

use super::syntax::{FieldPath, Scanner, SyntaxError};

/// Bounds the work for one document.
const FIELDS_MAX: usize = 64;

/// Sorted, so that paths with a common start are neighbours and the shortest comes first.
#[derive(Clone, Debug)]
pub(crate) struct Projection(Vec<FieldPath>);

impl Projection {
    pub(crate) fn parse(text: &str) -> Result<Self, SyntaxError> {
        let (mut scanner, mut paths) = (Scanner::new("fields", text), Vec::new());
        while paths.is_empty() || scanner.take(',') {
            if paths.len() == FIELDS_MAX {
                let problem = format!("a list selects at most {FIELDS_MAX} fields, but another begins");
                return Err(scanner.error(problem, "leave out `fields` to get whole documents"));
            }
            paths.push(scanner.path(|_| false)?);
        }
        scanner.end("separate fields by commas")?;
        paths.sort_unstable();
        Ok(Self(paths))
    }

    /// The selected fields, nested as in `document`.
    pub(crate) fn apply(&self, document: Value) -> Value {
        select(document, &self.0, 0).unwrap_or_else(|| Map::new().into())
    }
}

/// The first `depth` names of all `paths` lead to `value`. `None` if it has none of their fields.
fn select(value: Value, paths: &[FieldPath], depth: usize) -> Option<Value> {
    let mut fields = match value {
        _ if paths.first()?.0.len() == depth => return Some(value),
        // Leaving out elements would change the positions of the others.
        Value::Array(_) => return Some(value),
        Value::Object(fields) => fields,
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => return None,
    };
    let selected = paths.chunk_by(|one, next| one.0[depth] == next.0[depth]).filter_map(|paths| {
        let (name, value) = fields.remove_entry(&paths[0].0[depth])?;
        Some((name, select(value, paths, depth + 1)?))
    });
    Some(selected.collect::<Map<_, _>>()).filter(|fields| !fields.is_empty()).map(Value::Object)
}
