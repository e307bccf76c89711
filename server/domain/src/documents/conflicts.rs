//! The conflicts of documents, as lists, the feed and single reads show them.

use knot_api::documents::{ConflictSide, FieldConflict};
use knot_engine::ReadError;
use knot_engine::documents::{Conflict, DocumentId};
use knot_node::handle::{DocumentJson, Handle, Stopped};

pub fn field_conflict(Conflict { pointer, values }: Conflict) -> FieldConflict {
    FieldConflict::new(pointer, values.into_iter().map(|side| ConflictSide::new(side.node, side.value)).collect())
}

/// Adds its conflicts to a document that has been read. If it can have some, the result may be a later state of it.
/// The caller holds a value permit.
pub(super) async fn add(
    handle: &Handle,
    id: &DocumentId,
    mut document: DocumentJson,
) -> Result<Result<(DocumentJson, Vec<FieldConflict>), ReadError>, Stopped> {
    if !document.may_conflict {
        return Ok(Ok((document, Vec::new())));
    }
    Ok(handle.read(id.clone(), true).await?.map(|view| {
        (document.etag, document.modified) = (view.summary.etag, view.summary.modified);
        document.json = view.value.to_string().into();
        (document, view.conflicts.into_iter().map(field_conflict).collect())
    }))
}
