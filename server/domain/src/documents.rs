//! Writes the documents of applications on behalf of a caller.

use std::sync::Arc;

use knot_engine::documents::{DocumentId, Edit, IdempotencyKey, Scope, Ttl};
use knot_engine::{EditError, EditOptions, EditRequest, Edited};
use knot_node::handle::{Handle, Stopped};

use crate::accounts::caller::Caller;
use crate::accounts::store::IndexedStore;
use crate::audit::AuditLog;
use crate::collections::Collections;

/// Names the caller in each change, and audits the edits that people make. It checks no permissions: see
/// [`Caller::may_edit`]. Clones are cheap.
#[derive(Clone, Debug)]
pub struct DocumentWriter {
    handle: Handle,
    audit: AuditLog,
    collections: Collections,
}

impl DocumentWriter {
    pub(crate) fn new(store: &Arc<IndexedStore>, audit: &AuditLog) -> Self {
        Self { handle: store.handle().clone(), audit: audit.clone(), collections: Collections::new(store, audit) }
    }

    /// The settings of the collections.
    #[must_use]
    pub const fn collections(&self) -> &Collections {
        &self.collections
    }

    /// What a write without a `ttl` does to a document of this collection. One that `replaces` the document gives it
    /// the collection's time to live, or none. Any other keeps the deadline of an existing document.
    pub async fn default_ttl(&self, collection: &str, replaces: bool) -> Result<Ttl, Stopped> {
        Ok(match (self.collections.default_ttl(collection).await?, replaces) {
            (Some(ttl), true) => Ttl::For(ttl),
            (Some(ttl), false) => Ttl::IfNew(ttl),
            (None, true) => Ttl::Never,
            (None, false) => Ttl::Keep,
        })
    }

    /// Audits deletes and session edits. Edits by API tokens can be thousands a minute, so they appear only in the
    /// document's history. An existing document keeps its deadline.
    pub async fn edit_as(&self, by: &Caller, request: EditRequest) -> Result<Result<Edited, EditError>, Stopped> {
        self.edit_once_as(by, request, None).await
    }

    /// Like [`DocumentWriter::edit_as`]. With a key, a repeated request changes nothing and is not audited again.
    pub async fn edit_once_as(
        &self,
        by: &Caller,
        request: EditRequest,
        key: Option<IdempotencyKey>,
    ) -> Result<Result<Edited, EditError>, Stopped> {
        let ttl = self.default_ttl(request.document.collection(), false).await?;
        self.edit_with_ttl(by, request, key, ttl).await
    }

    /// Like [`DocumentWriter::edit_once_as`], and sets the document's deadline.
    pub async fn edit_with_ttl(
        &self,
        by: &Caller,
        request: EditRequest,
        key: Option<IdempotencyKey>,
        ttl: Ttl,
    ) -> Result<Result<Edited, EditError>, Stopped> {
        let mut options = EditOptions::default();
        (options.key, options.ttl) = (key, ttl);
        Ok(self.write(by, request, options).await?.0)
    }

    /// Takes all options but the editor. Also returns the total of an increment that asks for it.
    #[doc(hidden)]
    pub async fn write(
        &self,
        by: &Caller,
        request: EditRequest,
        mut options: EditOptions,
    ) -> Result<(Result<Edited, EditError>, Option<i64>), Stopped> {
        let (id, is_delete) = (request.document.clone(), request.edit == Edit::Delete);
        options.editor = by.editor();
        let (edited, total) = self.handle.edit_for_request(request, options).await?;
        let has_changed = edited.as_ref().is_ok_and(|edited| edited.changed);
        if has_changed && (by.session().is_some() || (is_delete && by.user().is_some())) {
            self.audit_edit(by, &id, is_delete).await;
        }
        Ok((edited, total))
    }

    pub(crate) async fn audit_edit(&self, by: &Caller, id: &DocumentId, is_delete: bool) {
        let (event, did) = if is_delete { ("document.delete", "deleted") } else { ("document.change", "changed") };
        let (zone, within) = match id.scope() {
            Scope::Global => (String::new(), String::new()),
            Scope::Zone(zone) => (zone.to_string(), format!(" of zone {zone}")),
        };
        let details = format!("{did} the document {}/{}{within}", id.collection(), id.key());
        let about = [("collection", id.collection()), ("key", id.key()), ("zone", &zone)];
        self.audit.record(by, event, details, &about).await;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::accounts::{AuditFilter, Who};
    use crate::fixture::Fixture;

    #[tokio::test]
    async fn audits_sessions_and_the_deletes_of_users() {
        let fixture = Fixture::start();
        let writer = DocumentWriter::new(fixture.store(), fixture.audit());
        let user = |name: &str, session: Option<&str>| {
            let who = Who::User { id: name.to_owned(), username: name.to_owned(), session: session.map(str::to_owned) };
            Caller { who, ..Caller::machine() }
        };
        for (by, audited) in [
            (Caller::machine(), &[][..]),
            (user("token", None), &["document.delete"]),
            (user("browser", Some("s1")), &["document.change", "document.delete"]),
        ] {
            let id = DocumentId::new(Scope::Global, "things", by.actor().0).unwrap();
            for edit in [Edit::Put(json!({"a": 1})), Edit::Put(json!({"a": 1})), Edit::Delete] {
                writer.edit_as(&by, EditRequest::new(id.clone(), edit)).await.unwrap().unwrap();
            }
            let filter = AuditFilter { actor: Some(by.actor().0.to_owned()), ..AuditFilter::default() };
            let (entries, _) = fixture.audit().search(&filter, 10).await.unwrap();
            let mut events: Vec<String> = entries.into_iter().map(|entry| entry.event).collect();
            events.sort();
            assert_eq!(events, audited);
        }
    }
}
