//! Attributes document edits to users.

use knot_engine::documents::{DocumentId, Edit, Editor, IdempotencyKey, Scope};
use knot_engine::{EditError, EditRequest, Edited};
use knot_node::handle::Stopped;

use super::caller::Caller;
use super::service::Accounts;

impl Caller {
    /// The user to record in a change; `None` for `admin.token`.
    #[must_use]
    pub fn editor(&self) -> Option<Editor> {
        Editor::new(self.user()?)
    }
}

impl Accounts {
    /// Falls back to the id for deleted users.
    pub fn editor_name(&self, editor: &str) -> String {
        let directory = self.directory();
        directory.user(editor).map_or_else(|| editor.to_owned(), |user| directory.username(user).into_owned())
    }

    /// Audits deletes and session edits. Edits by API tokens can be thousands a minute, so they appear only in the
    /// document's history.
    pub async fn edit_as(&self, by: &Caller, request: EditRequest) -> Result<Result<Edited, EditError>, Stopped> {
        self.edit_once_as(by, request, None).await
    }

    /// Like [`Accounts::edit_as`]. With a key, a repeated request changes nothing and is not audited again.
    pub async fn edit_once_as(
        &self,
        by: &Caller,
        request: EditRequest,
        key: Option<IdempotencyKey>,
    ) -> Result<Result<Edited, EditError>, Stopped> {
        let (id, is_delete) = (request.document.clone(), request.edit == Edit::Delete);
        let edited = match key {
            Some(key) => self.handle.edit_once(by.editor(), request, key).await?,
            None => self.handle.edit_by(by.editor(), request).await?,
        };
        let has_changed = edited.as_ref().is_ok_and(|edited| edited.changed);
        if has_changed && (by.session().is_some() || (is_delete && by.user().is_some())) {
            self.note_edit(by, &id, is_delete).await;
        }
        Ok(edited)
    }

    pub(crate) async fn note_edit(&self, by: &Caller, id: &DocumentId, is_delete: bool) {
        let (event, did) = if is_delete { ("document.delete", "deleted") } else { ("document.change", "changed") };
        let (zone, within) = match id.scope() {
            Scope::Global => (String::new(), String::new()),
            Scope::Zone(zone) => (zone.to_string(), format!(" of zone {zone}")),
        };
        let details = format!("{did} the document {}/{}{within}", id.collection(), id.key());
        let about = [("collection", id.collection()), ("key", id.key()), ("zone", &zone)];
        self.note_about(by, event, details, about).await;
    }
}
