//! The parameter `fields`, such as `title,address.city`.

use serde_json::{Map, Value};

use super::syntax::{FieldPath, Scanner, SyntaxError};

/// Bounds the work for one document.
const FIELDS_MAX: usize = 64;

/// The selected fields. They are sorted, so that paths with a common start are neighbours and the shortest comes first.
#[derive(Clone, Debug)]
pub(crate) struct Projection(Vec<FieldPath>);

impl Projection {
    pub(crate) fn parse(text: &str) -> Result<Self, SyntaxError> {
        let mut scanner = Scanner::new("fields", text);
        let mut paths = Vec::new();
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

/// The selected part of `value`, to which the first `depth` names of all `paths` lead. `None` if it has no such part.
fn select(value: Value, paths: &[FieldPath], depth: usize) -> Option<Value> {
    // A path that ends here selects the whole value.
    if paths.first()?.0.len() == depth {
        return Some(value);
    }
    let mut fields = match value {
        // Leaving out elements would change the positions of the others.
        Value::Array(_) => return Some(value),
        Value::Object(fields) => fields,
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => return None,
    };

    let mut selected = Map::new();
    for same_field in paths.chunk_by(|one, next| one.0[depth] == next.0[depth]) {
        if let Some((name, value)) = fields.remove_entry(&same_field[0].0[depth])
            && let Some(part) = select(value, same_field, depth + 1)
        {
            selected.insert(name, part);
        }
    }
    if selected.is_empty() { None } else { Some(Value::Object(selected)) }
}
