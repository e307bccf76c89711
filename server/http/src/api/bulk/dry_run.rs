//! Predicts edits by applying each to a scratch copy of the stored document.

use futures_util::{StreamExt, TryStreamExt, stream};
use knot_engine::documents::{Actor, AutomergeDocument, Document, Edit};
use knot_engine::{DocumentView, EditError, EditRequest, Edited, Etag, ReadError, Wall};
use knot_node::handle::{GroupOutcomes, Handle};

use crate::api::large;

const READS_MAX: usize = 16;

pub(super) async fn predict(handle: &Handle, requests: Vec<EditRequest>) -> GroupOutcomes {
    let predict = |request: EditRequest| async move {
        let _permit = handle.value_permit().await?;
        handle.read(request.document.clone(), false).await.map(|stored| apply(&request, stored))
    };
    stream::iter(requests).map(predict).buffered(READS_MAX).try_collect().await
}

fn apply(request: &EditRequest, stored: Result<DocumentView, ReadError>) -> Result<Edited, EditError> {
    let is_large = matches!(&request.edit, Edit::Put(value) | Edit::MergePatch(value) if large::is_large(value));
    if is_large || stored.as_ref().is_ok_and(|view| large::is_large(&view.value)) {
        return large::predict(request, stored);
    }
    let (mut scratch, actor) = (AutomergeDocument::new(&request.document), Actor(vec![0; 24].into()));
    let created = stored.is_err();
    match (stored, &request.edit) {
        (Ok(view), _) if request.precondition.if_none_match.is_some() => {
            return Err(EditError::Precondition { current: Some(view.summary.etag) });
        }
        (Ok(view), _) => drop(scratch.edit(&actor, &Edit::Put(view.value), true, Wall(0))?),
        (Err(ReadError::Gone { .. }), Edit::MergePatch(_)) => return Err(EditError::Gone),
        (Err(ReadError::NotFound | ReadError::Gone { .. }), _) => {}
        (Err(ReadError::Busy), _) => return Err(EditError::Busy),
        (Err(_), _) => return Err(EditError::Unreadable),
    }
    let changed = scratch.edit(&actor, &request.edit, created, Wall(0))?.is_some();
    Ok(Edited { etag: Etag([0; 16]), created: created && changed, changed, held_by: 0, replicated: true })
}
