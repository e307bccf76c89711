//! The conflicts of documents, as lists, the feed and single reads show them.

use knot_api::documents::{ConflictSide, FieldConflict};
use knot_engine::ReadError;
use knot_engine::documents::{Conflict, DocumentId};
use knot_node::handle::{DocumentJson, Handle, Stopped};

/// Converts the engine's conflict into that of the API.
pub fn field_conflict(Conflict { pointer, values }: Conflict) -> FieldConflict {
    FieldConflict::new(pointer, values.into_iter().map(|side| ConflictSide::new(side.node, side.value)).collect())
}

/// Looks up the conflicts of a document that has been read. The caller must hold a permit from `Handle::value_permit`,
/// which limits the values in memory.
///
/// If the document can have conflicts, this reads it again, so the returned document may be a later state.
pub(super) async fn add(
    handle: &Handle,
    id: &DocumentId,
    mut document: DocumentJson,
) -> Result<Result<(DocumentJson, Vec<FieldConflict>), ReadError>, Stopped> {
    if !document.may_conflict {
        return Ok(Ok((document, Vec::new())));
    }
    Ok(handle.read(id.clone(), true).await?.map(|view| {
        document.etag = view.summary.etag;
        document.modified = view.summary.modified;
        document.json = view.value.to_string().into();
        (document, view.conflicts.into_iter().map(field_conflict).collect())
    }))
}
