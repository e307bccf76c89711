//! Records the idempotency key of a request that has no change of its own to hold it.
//!
//! A PUT of the present value writes nothing, and a delete has no operations, so it cannot hold a note. If a client
//! retries one after another write, it must still not undo that write. So the server adds a key record: a change with
//! only a note, which holds the receipt. That change is silent, and so loses against a concurrent delete.

use super::AutomergeDocument;
use crate::documents::automerge::format::{Receipt, delete_after, direct_request};
use crate::documents::automerge::write::{Drafted, Plan};
use crate::documents::{Edit, Editor, IdempotencyKey};

impl Plan {
    /// The key record of a request. It must be the document's next change.
    pub(crate) fn key_record(
        document: &mut AutomergeDocument,
        edit: &Edit,
        editor: Option<&Editor>,
        key: IdempotencyKey,
    ) -> Self {
        Self::from_draft(Drafted::key_record(document.built.state(), Receipt::new(key, editor, edit)))
    }
}

impl AutomergeDocument {
    /// Whether a delete's key record has arrived without the delete, which its author may never deliver.
    pub(super) fn lacks_delete(&self, request: Receipt) -> bool {
        let changes = self.built.source().known_changes();
        let headers = || changes.clone().map(|(header, _)| header);
        let mut key_records = changes.clone().filter(|(_, chunk)| direct_request(chunk) == Some(request)).peekable();
        key_records.peek().is_some() && key_records.all(|(record, _)| delete_after(record, headers()).is_none())
    }
}
