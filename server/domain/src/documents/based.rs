//! Writes an edit of the version that its client names, the *base*. The edit merges with everything since.
//!
//! The write first takes the [usual path](super::write), which suffices if the base is the present version. Otherwise a
//! job makes the edit on the base, and the write takes that path again with the result.
//!
//! An etag does not show whether its version is old or has yet to arrive. So a server that lacks the base asks its peers,
//! and calls the base gone only once it holds all that they have.

use std::sync::Arc;
use std::time::Duration;

use knot_engine::documents::{Branch, DocumentId, Edit, EditRefused};
use knot_engine::transfer::{BasedEdit, Preview, Rebase, Rebased, Scan, StoredDocument};
use knot_engine::{BaseVersion, EditBase, EditError, EditOptions, EditRequest, Edited, Etag};
use knot_node::handle::{CausalContext, ServerEngine, Stopped};
use serde_json::json;

use super::DocumentWriter;
use super::error::DocumentError;
use super::versions::check_version;
use super::write::{Deadline, WriteOptions, Written};
use crate::accounts::Access;

/// How many requests rebuild a version at once. The others wait.
pub(super) const REBUILDS_MAX: usize = 2;
/// The pauses between the searches for a base that has not arrived.
const PAUSES_MS: [u64; 7] = [25, 50, 100, 200, 400, 800, 1_425];

/// Why a write with a base has had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BaseError {
    #[error("this server does not hold the base version, which may still arrive")]
    Behind,
    #[error("the base version is gone")]
    Gone,
    #[error("the document was edited after the version that this delete names")]
    Edited,
}

/// The outcome of a successful write with a base.
#[derive(Clone, Copy, Debug)]
pub struct BasedWritten {
    pub written: Written,
    /// The base with this write and no other. `None` for a retry whose first attempt is trimmed.
    pub next_base: Option<Etag>,
}

/// A request that is being written.
struct BasedWrite<'a, 'm> {
    writer: &'a DocumentWriter,
    by: &'a Access,
    base: BaseVersion,
    request: EditRequest,
    options: WriteOptions<'m>,
}

#[doc(hidden)]
impl DocumentWriter {
    /// Like [`DocumentWriter::write`], for an edit of this version.
    pub async fn write_on(
        &self,
        by: &Access,
        base: BaseVersion,
        request: EditRequest,
        options: WriteOptions<'_>,
    ) -> Result<BasedWritten, DocumentError> {
        // The `test` of a JSON Patch would reveal the version.
        if base != BaseVersion::Absent && !by.may_read(&request.document) {
            return Err(DocumentError::denied(by));
        }

        let mut write = BasedWrite { writer: self, by, base, request, options };
        match write.submit(EditBase::Present(base), None).await {
            Err(DocumentError::Edit(EditError::BaseOutdated)) => Box::pin(write.merge()).await,
            outcome => outcome,
        }
    }

    /// What a client's branch would make of a document, for the rules that depend on it.
    pub(super) async fn preview(
        &self,
        id: &DocumentId,
        branch: Arc<Branch>,
    ) -> Result<Result<Preview, EditError>, Stopped> {
        self.read_log(id, move |stored, scan| stored.preview(scan, &branch)).await
    }

    /// Runs a job on the document's durable changes.
    async fn read_log<T: Send + 'static>(
        &self,
        id: &DocumentId,
        job: impl FnOnce(StoredDocument, Scan<'_>) -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        let permit = Arc::clone(&self.rebuilds).acquire_owned().await.map_err(|_| Stopped)?;
        let handle = self.holdings.handle();
        let id = id.clone();
        let stored = handle.query(move |engine, _| engine.stored(&id)).await?;

        // The job goes on if its client disconnects, so it owns the permit.
        let permitted_job = move |scan: Scan<'_>| {
            let _permit = permit;
            job(stored, scan)
        };
        handle.with_scan(permitted_job).await
    }
}

impl BasedWrite<'_, '_> {
    /// Takes the usual path. `branch_etag` names the client's new version, if that is not the document's.
    async fn submit(&mut self, base: EditBase, branch_etag: Option<Etag>) -> Result<BasedWritten, DocumentError> {
        let options = WriteOptions { base: Some(base), ..self.options.reborrow() };
        let written = self.writer.write(self.by, self.request.clone(), options).await?;

        let Edited { etag, changed, .. } = written.edited;
        let is_retry = !changed && self.base != BaseVersion::Etag(etag);
        if !is_retry {
            return Ok(BasedWritten { written, next_base: branch_etag.or(Some(etag)) });
        }

        let edit = self.based_edit().await?;
        let version_after = move |stored: StoredDocument, scan: Scan<'_>| stored.version_after(scan, &edit);
        Ok(BasedWritten { written, next_base: self.writer.read_log(&self.request.document, version_after).await? })
    }

    /// Writes an edit whose base is not the present version.
    async fn merge(mut self) -> Result<BasedWritten, DocumentError> {
        let edit = self.based_edit().await?;
        let key = edit.key();
        let (stored, rebase) = self.await_base(edit).await?;
        let continuation = rebase.continuation();
        let Rebase { trunk, outcome, .. } = rebase;
        if !trunk.is_empty() {
            check_version(self.writer.holdings.handle(), self.by, &stored.id, &trunk).await?;
        }

        match outcome? {
            Rebased::Branch(branch, etag) => {
                self.options.key = Some(key);
                let based = self.replay(branch, etag).await?;
                if let Some(continuation) = continuation
                    && based.written.edited.changed
                {
                    self.writer.branches.keep(stored.id, etag, continuation);
                }
                Ok(based)
            }
            Rebased::Unchanged => self.leave_unchanged(&stored).await,
            Rebased::Deletes | Rebased::LosesDelete if stored.is_deleted() => {
                Ok(BasedWritten { written: self.on_tombstone(&stored).await?, next_base: stored.etag() })
            }
            Rebased::Deletes => self.delete(&stored).await,
            Rebased::LosesDelete => Err(BaseError::Edited.into()),
        }
    }

    async fn replay(&mut self, branch: Arc<Branch>, branch_etag: Etag) -> Result<BasedWritten, DocumentError> {
        match self.submit(EditBase::Earlier(branch), Some(branch_etag)).await {
            Err(DocumentError::Edit(EditError::Refused(EditRefused::BaseReplaced))) => Err(BaseError::Gone.into()),
            outcome => outcome,
        }
    }

    /// Makes the edit on the base, as soon as this server holds that.
    async fn await_base(&self, edit: BasedEdit) -> Result<(StoredDocument, Rebase), DocumentError> {
        let edit = Arc::new(edit);
        let mut searched = match self.rebase(&edit).await? {
            (stored, Some(rebase)) => return Ok((stored, rebase)),
            (stored, None) => stored.etag(),
        };

        let handle = self.writer.holdings.handle();
        let began = handle.query(|_, now| now).await?;
        let mut is_current = false;
        for pause_ms in PAUSES_MS {
            handle.look(ServerEngine::confirm_roots).await?;
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;

            // This must hold before the search, or the base could arrive in between.
            let id = self.request.document.clone();
            is_current = handle.query(move |engine, now| engine.is_current_as_of(id.scope(), began, now)).await?;

            let present = handle.summary(self.request.document.clone()).await?.map(|summary| summary.etag);
            if present != searched {
                searched = match self.rebase(&edit).await? {
                    (stored, Some(rebase)) => return Ok((stored, rebase)),
                    (stored, None) => stored.etag(),
                };
            }

            // A leaf has no peers to ask, so it gives its cluster all the time.
            if is_current && !self.writer.holdings.is_leaf() {
                break;
            }
        }
        Err(if is_current { BaseError::Gone } else { BaseError::Behind }.into())
    }

    async fn rebase(&self, edit: &Arc<BasedEdit>) -> Result<(StoredDocument, Option<Rebase>), DocumentError> {
        let base = self.base;
        let edit = Arc::clone(edit);
        let kept = match base {
            BaseVersion::Etag(etag) => self.writer.branches.take(&self.request.document, etag),
            BaseVersion::Absent => None,
        };

        let rebase = move |stored: StoredDocument, scan: Scan<'_>| {
            let found = stored.rebase(scan, base, &edit, kept)?;
            Ok((stored, found))
        };
        self.writer.read_log(&self.request.document, rebase).await?
    }

    async fn based_edit(&self) -> Result<BasedEdit, Stopped> {
        let mut options = EditOptions::by(self.by.caller().editor());
        options.key = self.options.key;
        options.recreates = self.options.recreates;

        let EditRequest { document, edit, .. } = self.request.clone();
        self.writer.holdings.handle().look(move |engine, _| engine.based_edit(&document, edit, &options)).await
    }

    /// The edit alters no value, but it may still move the deadline or wait for replicas.
    async fn leave_unchanged(self, stored: &StoredDocument) -> Result<BasedWritten, DocumentError> {
        let next_base = if let BaseVersion::Etag(etag) = self.base { Some(etag) } else { None };

        // Such an edit undoes no delete, but the client's next one may. A renewal must learn that it has come too late.
        if stored.is_deleted() && !self.may_renew().await? {
            return Ok(BasedWritten { written: self.on_tombstone(stored).await?, next_base });
        }

        let request = EditRequest { edit: Edit::JsonPatch(json!([])), ..self.request };
        let written = self.writer.write(self.by, request, WriteOptions { key: None, ..self.options }).await?;
        Ok(BasedWritten { written, next_base })
    }

    async fn may_renew(&self) -> Result<bool, Stopped> {
        if matches!(self.options.deadline, Deadline::Given(_)) {
            return Ok(true);
        }
        Ok(self.writer.collections.default_ttl(self.request.document.collection()).await?.is_some())
    }

    /// Deletes the version that the job has examined. If another change has come since, the client must ask again.
    async fn delete(mut self, stored: &StoredDocument) -> Result<BasedWritten, DocumentError> {
        let examined = BaseVersion::Etag(stored.etag().ok_or(EditError::NotFound)?);
        match self.submit(EditBase::Present(examined), None).await {
            Err(DocumentError::Edit(EditError::BaseOutdated)) => Err(EditError::Busy.into()),
            outcome => outcome,
        }
    }

    /// The outcome of a write that merges with a concurrent delete, and has nothing to add to it.
    async fn on_tombstone(&self, stored: &StoredDocument) -> Result<Written, DocumentError> {
        CausalContext::depend_on(&stored.id);
        let etag = stored.etag().ok_or(EditError::NotFound)?;
        let held_by = match self.request.replicas {
            0 => 0,
            _ => self.writer.holdings.count_holders(&self.request).await?,
        };
        let replicated = held_by >= self.request.replicas;
        Ok(Written { edited: Edited { etag, created: false, changed: false, held_by, replicated }, total: None })
    }
}
