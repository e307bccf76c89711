//! The released ways to write a document. They check no rights, schemas or quotas.

use knot_engine::documents::{IdempotencyKey, Ttl};
use knot_engine::{EditError, EditRequest, Edited};
use knot_node::handle::Stopped;

use super::DocumentWriter;
use super::write::{Deadline, WriteOptions};
use crate::accounts::Caller;

impl DocumentWriter {
    /// Writes in the caller's name, and sets the document's deadline. It checks no rights: see [`Caller::may_edit`].
    ///
    /// The audit log gets the edits of sessions and the deletes of users. With a key, a repeated request changes
    /// nothing and is not audited again.
    pub async fn edit_with_ttl(
        &self,
        by: &Caller,
        request: EditRequest,
        key: Option<IdempotencyKey>,
        ttl: Ttl,
    ) -> Result<Result<Edited, EditError>, Stopped> {
        let options = WriteOptions { key, deadline: Deadline::Given(ttl), ..WriteOptions::default() };
        let performed = self.perform(by, vec![request], options).await?;
        Ok(performed.outcomes.await?.pop().expect("each edit has an outcome"))
    }

    /// Like [`DocumentWriter::edit_with_ttl`], but an existing document keeps its deadline.
    #[deprecated(note = "use `edit_with_ttl` and `default_ttl`")]
    pub async fn edit_once_as(
        &self,
        by: &Caller,
        request: EditRequest,
        key: Option<IdempotencyKey>,
    ) -> Result<Result<Edited, EditError>, Stopped> {
        let ttl = self.default_ttl(request.document.collection(), false).await?;
        self.edit_with_ttl(by, request, key, ttl).await
    }

    /// Like [`DocumentWriter::edit_with_ttl`] without a key, but an existing document keeps its deadline.
    #[deprecated(note = "use `edit_with_ttl` and `default_ttl`")]
    #[expect(deprecated, reason = "both are released variants of one call")]
    pub async fn edit_as(&self, by: &Caller, request: EditRequest) -> Result<Result<Edited, EditError>, Stopped> {
        self.edit_once_as(by, request, None).await
    }
}
