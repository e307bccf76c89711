//! Rules for the names of documents, beyond those of the engine.

use knot_engine::documents::DocumentId;

/// Whether a URL can name the document. Clients remove the path segments `.` and `..`.
#[must_use]
pub fn is_addressable(id: &DocumentId) -> bool {
    ![id.collection(), id.key()].iter().any(|name| matches!(*name, "." | ".."))
}
