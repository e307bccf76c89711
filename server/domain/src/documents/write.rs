//! The one path by which a caller writes documents.
//!
//! 1. Check the caller's rights, and that this server stores the document (`holdings`).
//! 2. Check the schema and the quotas, if there are any. [`rules`](super::rules) computes the result of the edit on
//!    plain JSON for that, before the engine makes the same edit.
//! 3. Choose the time to live: the request's, or the collection's default.
//! 4. Pass the edit to the engine, through the node's `Handle`. A dry run only predicts the outcome.
//! 5. Write the audit entry.
//! 6. On a leaf, a write that asks for replicas waits until the cluster holds it.
//!
//! A rule that refuses a write belongs in `DocumentWriter::admit`. If it needs the result of the write, it belongs in
//! `rules`. A leaf sends changes instead of edits, so the cluster server that receives them checks only `check_right`
//! and those rules.

use std::future::ready;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use knot_engine::documents::{AutomergeDocument, Document, DocumentId, Edit, Horizon, IdempotencyKey, Scope, Ttl};
use knot_engine::transfer::{StoredDocument, Transfer};
use knot_engine::{EditBase, EditError, EditOptions, EditRequest, Edited, PutAll};
use knot_formats::import::Counts;
use knot_formats::names::is_addressable;
use knot_node::handle::{CausalContext, GroupOutcomes, Handle, Stopped, Submission};
use tokio::sync::watch;

use super::dry_run::DryRun;
use super::error::DocumentError;
use super::holdings::{Holdings, Upstream};
use super::missed_deletes::KeyedDelete;
use super::rules::WriteGuard;
use super::{DocumentWriter, large};
use crate::accounts::{Access, Caller, OWN_COLLECTIONS};
use crate::audit::EntryLifetime;

#[derive(Debug, Default)]
pub struct WriteOptions<'a> {
    pub mode: Mode<'a>,
    pub deadline: Deadline,
    /// A repeated request with this key changes nothing, and is not audited again.
    pub key: Option<IdempotencyKey>,
    /// See [`EditOptions::recreates`].
    pub recreates: bool,
    /// The edits leave the writes after this horizon in place, as concurrent edits would.
    pub horizon: Option<Arc<Horizon>>,
    /// [`DocumentWriter::write_on`] sets this.
    pub base: Option<EditBase>,
}

/// How the edits reach the engine, and who audits them.
#[derive(Debug, Default)]
pub enum Mode<'a> {
    /// Each edit must fit into one change, and is audited by itself.
    #[default]
    Single,
    /// Each edit brings back an earlier write, from a list of edits, and can take [several changes](large).
    /// The caller writes the audit entry.
    Restore,
    /// Like `Restore`, from a backup. A backup can hold documents that break their schema, so that is not checked.
    Backup,
    /// The edits yield to other requests. Only the last can take several changes. `bytes` is their size as JSON. Call
    /// [`DocumentWriter::audit_bulk`] after the last group.
    Bulk { bytes: usize },
    /// Like `Bulk`, but nothing is written.
    DryRun(&'a mut DryRun),
}

/// What a write does to the document's deadline.
#[derive(Clone, Copy, Debug, Default)]
pub enum Deadline {
    /// An existing document keeps it. A new one gets the collection's default.
    #[default]
    Kept,
    /// The document gets the collection's default, or none.
    Replaced,
    Given(Ttl),
}

/// The outcome of a successful edit.
#[derive(Clone, Copy, Debug)]
pub struct Written {
    pub edited: Edited,
    /// The counter after an increment in [`Mode::Single`].
    pub total: Option<i64>,
}

/// One outcome for each edit, in order.
pub type Outcomes = BoxFuture<'static, Result<Vec<Result<Written, DocumentError>>, Stopped>>;

/// Edits that have been passed to the engine.
pub(super) struct Performed {
    pub(super) outcomes: BoxFuture<'static, GroupOutcomes>,
    /// The counter after each edit that is an increment. This is empty outside [`Mode::Single`].
    pub(super) totals: Vec<Option<i64>>,
}

impl WriteOptions<'_> {
    /// The same options, for a part of the edits.
    pub(super) fn reborrow(&mut self) -> WriteOptions<'_> {
        let mode = match &mut self.mode {
            Mode::Single => Mode::Single,
            Mode::Restore => Mode::Restore,
            Mode::Backup => Mode::Backup,
            Mode::Bulk { bytes } => Mode::Bulk { bytes: *bytes },
            Mode::DryRun(run) => Mode::DryRun(run),
        };
        WriteOptions {
            mode,
            deadline: self.deadline,
            key: self.key,
            recreates: self.recreates,
            horizon: self.horizon.clone(),
            base: self.base.clone(),
        }
    }

    /// Whether the write depends on the collection's schema or on its default time to live.
    fn needs_settings(&self) -> bool {
        !matches!((&self.mode, self.deadline), (Mode::Backup, Deadline::Given(_)))
    }
}

/// Whether the caller may create, change and delete the document.
pub(crate) fn check_right(by: &Access, id: &DocumentId) -> Result<(), DocumentError> {
    // A raw write could revive a revoked token or a deleted user.
    if id.collection().starts_with(OWN_COLLECTIONS) {
        return Err(DocumentError::Reserved);
    }
    if by.may_edit(id) { Ok(()) } else { Err(DocumentError::denied(by)) }
}

#[doc(hidden)]
impl DocumentWriter {
    /// Makes this the writer of a leaf. `stopping` ends its waits for the cluster.
    #[must_use]
    pub fn on_leaf(self, upstream: Arc<dyn Upstream>, stopping: watch::Receiver<bool>) -> Self {
        Self { holdings: self.holdings.on_leaf(upstream, stopping), ..self }
    }

    pub const fn holdings(&self) -> &Holdings {
        &self.holdings
    }

    /// [`DocumentWriter::write_all`] for one edit.
    pub async fn write(
        &self,
        by: &Access,
        request: EditRequest,
        options: WriteOptions<'_>,
    ) -> Result<Written, DocumentError> {
        self.write_all(by, vec![request], options).await?.await?.pop().expect("each edit has an outcome")
    }

    /// Writes independent edits of one collection in order. Returns once a later write would follow them.
    ///
    /// An edit that is not admitted fails alone. If this server does not hold a document, all fail.
    pub async fn write_all(
        &self,
        by: &Access,
        mut requests: Vec<EditRequest>,
        options: WriteOptions<'_>,
    ) -> Result<Outcomes, DocumentError> {
        let mut refusals = Vec::with_capacity(requests.len());
        requests.retain(|request| {
            let refusal = Self::admit(by, &request.document, request.edit == Edit::Delete, &options.mode).err();
            let is_admitted = refusal.is_none();
            refusals.push(refusal);
            is_admitted
        });

        let needs_settings = options.needs_settings() && requests.iter().any(|request| request.edit != Edit::Delete);
        self.ensure_writable(requests.iter().map(document_of), needs_settings).await?;

        let is_restore = matches!(options.mode, Mode::Backup);
        if !is_restore && !self.rules.for_group(by, requests.iter().map(document_of)).await?.is_empty() {
            let outcomes = Box::pin(self.write_in_rounds(by, requests, options)).await?;
            let outcomes = merge_outcomes(refusals, &mut outcomes.into_iter());
            return Ok(ready(Ok(outcomes)).boxed());
        }

        let Performed { outcomes, totals } = self.perform(by.caller(), requests, options).await?;
        Ok(Box::pin(async move {
            let outcomes = outcomes.await?;
            let mut totals = totals.into_iter();
            let mut written = outcomes.into_iter().map(|edited| -> Result<Written, DocumentError> {
                let total = totals.next().flatten();
                Ok(Written { edited: edited?, total })
            });
            Ok(merge_outcomes(refusals, &mut written))
        }))
    }

    /// [`DocumentWriter::write_all`] in [`Mode::Bulk`], for prepared PUTs.
    pub async fn put_all(
        &self,
        by: &Access,
        mut puts: PutAll,
        bytes: usize,
        deadline: Deadline,
    ) -> Result<Outcomes, DocumentError> {
        let mode = Mode::Bulk { bytes };
        let Some(guard) = self.admit_group(by, &puts, &mode).await? else {
            let requests = (0..puts.creations.len()).map(|index| puts.take_request(index)).collect();
            return self.write_all(by, requests, WriteOptions { mode, deadline, ..WriteOptions::default() }).await;
        };

        let mut options = EditOptions::by(by.caller().editor());
        let collection = puts.creations.ids().next().map(DocumentId::collection);
        options.ttl = self.ttl_for(deadline, collection).await?;
        let outcomes = self.holdings.handle().put_group(options, puts, bytes, Box::new(guard)).await?;
        Ok(Box::pin(async move {
            Ok(outcomes.await?.into_iter().map(|edited| Ok(Written { edited: edited?, total: None })).collect())
        }))
    }

    /// Writes one audit entry for a whole bulk request, if any of its edits would have had one by itself.
    pub async fn audit_bulk(&self, by: &Caller, scope: &Scope, collection: &str, counts: Counts) {
        let Counts { created, changed, deleted, .. } = counts;
        if (created + changed > 0 && Action::Change.is_audited(by)) || (deleted > 0 && Action::Delete.is_audited(by)) {
            let details =
                format!("created {created}, changed {changed} and deleted {deleted} documents in {scope}/{collection}");
            self.audit
                .record_with(by, "document.bulk", details, &[("collection", collection)], audit_lifetime(by))
                .await;
        }
    }
}

impl DocumentWriter {
    /// The rules that can refuse one edit. The engine checks the limits of the result.
    fn admit(by: &Access, id: &DocumentId, is_delete: bool, mode: &Mode<'_>) -> Result<(), DocumentError> {
        check_right(by, id)?;
        // Earlier releases took such names, so the document can still be deleted and restored.
        if !is_addressable(id) && !is_delete && !matches!(mode, Mode::Restore | Mode::Backup) {
            return Err(DocumentError::Unaddressable);
        }
        Ok(())
    }

    /// The conditions that fail all edits of a request. The documents are in one collection.
    async fn ensure_writable(
        &self,
        ids: impl Iterator<Item = &DocumentId>,
        needs_settings: bool,
    ) -> Result<(), DocumentError> {
        let mut collection = None;
        for id in ids {
            self.holdings.ensure_document(id, true).await?;
            collection = Some(id.collection());
        }

        if needs_settings
            && let Some(collection) = collection
            && self.collections.are_damaged(collection).await?
        {
            return Err(DocumentError::SettingsDamaged);
        }
        Ok(())
    }

    /// Takes prepared PUTs through the checks of [`DocumentWriter::write_all`]. Returns `None` unless all of them pass,
    /// and can go to the engine as they are.
    async fn admit_group(
        &self,
        by: &Access,
        puts: &PutAll,
        mode: &Mode<'_>,
    ) -> Result<Option<WriteGuard>, DocumentError> {
        // Only `perform` can wait for a leaf's cluster.
        if self.holdings.is_leaf() || puts.creations.ids().any(|id| Self::admit(by, id, false, mode).is_err()) {
            return Ok(None);
        }

        self.ensure_writable(puts.creations.ids(), true).await?;
        Ok(self.rules.lock_if_valid(by, puts).await?)
    }

    /// The time to live of a write to this collection.
    async fn ttl_for(&self, deadline: Deadline, collection: Option<&str>) -> Result<Ttl, Stopped> {
        match (deadline, collection) {
            (Deadline::Given(ttl), _) => Ok(ttl),
            (Deadline::Kept, Some(collection)) => self.default_ttl(collection, false).await,
            (Deadline::Replaced, Some(collection)) => self.default_ttl(collection, true).await,
            (Deadline::Kept | Deadline::Replaced, None) => Ok(Ttl::Keep),
        }
    }

    /// Writes edits that have passed all checks.
    pub(super) async fn perform(
        &self,
        by: &Caller,
        mut requests: Vec<EditRequest>,
        WriteOptions { mode, deadline, key, recreates, horizon, base }: WriteOptions<'_>,
    ) -> Result<Performed, Stopped> {
        let mut options = EditOptions::by(by.editor());
        options.key = key;
        options.recreates = recreates;
        options.horizon = horizon;
        options.base = base;
        options.ttl = self.ttl_for(deadline, requests.first().map(|request| request.document.collection())).await?;

        let wait = if matches!(mode, Mode::DryRun(_)) { None } else { self.holdings.take_wait(&mut requests) };

        let handle = self.holdings.handle();
        let mut outcomes = Vec::new();
        let mut totals = Vec::new();
        let mut pending = None;
        // Each request allocates this function's future. Boxing the rare steps keeps that small.
        match mode {
            Mode::Single => {
                for request in requests {
                    let (outcome, total) = self.edit_single(by, request, options.clone()).await?;
                    outcomes.push(outcome);
                    totals.push(total);
                }
            }
            Mode::Restore | Mode::Backup => {
                for request in requests {
                    outcomes.push(Box::pin(large::write(handle, options.clone(), request)).await?);
                }
            }
            Mode::Bulk { bytes } => pending = Some(Box::pin(edit_group(handle, options, requests, bytes)).await?),
            Mode::DryRun(run) => outcomes = Box::pin(run.predict(handle, requests, options.ttl)).await?,
        }

        let outcomes = async move {
            let mut outcomes = if let Some(pending) = pending { pending.await? } else { outcomes };
            if let Some(wait) = wait {
                Box::pin(wait.finish(&mut outcomes)).await;
            }
            Ok(outcomes)
        };
        Ok(Performed { outcomes: outcomes.boxed(), totals })
    }

    /// Writes and audits one edit. Also returns the counter after an increment.
    async fn edit_single(
        &self,
        by: &Caller,
        request: EditRequest,
        mut options: EditOptions,
    ) -> Result<(Result<Edited, EditError>, Option<i64>), Stopped> {
        let id = request.document.clone();
        let action = if request.edit == Edit::Delete { Action::Delete } else { Action::Change };

        options.reports_total = true;
        let (outcome, total) = match (action, options.key) {
            // With a base, a repeat loses against a later document anyway.
            (Action::Delete, Some(key)) if options.base.is_none() => {
                (Box::pin(self.delete_once(by, request, options, key)).await?, None)
            }
            (Action::Delete | Action::Change, _) => {
                let submitted = self.holdings.handle().submit(request, Submission::Covered(options)).await?;
                (submitted.outcome, submitted.total)
            }
        };
        if outcome.as_ref().is_ok_and(|edited| edited.changed) && action.is_audited(by) {
            Box::pin(self.audit_edit(by, &id, action)).await;
        }
        Ok((outcome, total))
    }

    /// Deletes the document, unless an earlier attempt with this key has found none.
    async fn delete_once(
        &self,
        by: &Caller,
        request: EditRequest,
        options: EditOptions,
        key: IdempotencyKey,
    ) -> Result<Result<Edited, EditError>, Stopped> {
        let handle = self.holdings.handle();
        let delete = KeyedDelete::new(&self.store, by, &request.document, key);
        if let Some(error) = delete.earlier_miss().await? {
            return Ok(Err(error));
        }

        match handle.submit(request, Submission::Covered(options)).await?.outcome {
            Ok(edited) => Ok(Ok(edited)),
            Err(error) => Ok(Err(delete.record_if_missed(error).await?)),
        }
    }

    /// Stores a leaf's changes, which the hub has checked against `before`. Returns false if the leaf must retry.
    pub(crate) async fn accept(
        &self,
        by: &Caller,
        before: &StoredDocument,
        changes: Vec<Bytes>,
    ) -> Result<bool, Stopped> {
        let handle = self.holdings.handle();
        // The history cannot name the user of a change without an editor, so the audit log does.
        let is_anonymous = changes.iter().any(|change| AutomergeDocument::editor(change).is_none());
        if !handle.transfer(before.id.clone(), Transfer::FromLeaf(changes)).await? {
            return Ok(false);
        }

        if let Some(after) = handle.summary(before.id.clone()).await?
            && Some(after.etag) != before.etag()
            && (after.deleted || is_anonymous)
        {
            let action = if after.deleted { Action::Delete } else { Action::Change };
            self.audit_edit(by, &before.id, action).await;
        }
        Ok(true)
    }

    async fn audit_edit(&self, by: &Caller, id: &DocumentId, action: Action) {
        let (event, did) = match action {
            Action::Change => ("document.change", "changed"),
            Action::Delete => ("document.delete", "deleted"),
        };
        let (zone, within) = match id.scope() {
            Scope::Global => (String::new(), String::new()),
            Scope::Zone(zone) => (zone.to_string(), format!(" of zone {zone}")),
        };

        let details = format!("{did} the document {}/{}{within}", id.collection(), id.key());
        let about = [("collection", id.collection()), ("key", id.key()), ("zone", &zone)];
        self.audit.record_with(by, event, details, &about, audit_lifetime(by)).await;
    }
}

/// What an edit did to a document, as far as the audit log cares.
#[derive(Clone, Copy)]
enum Action {
    Change,
    Delete,
}

impl Action {
    fn is_audited(self, by: &Caller) -> bool {
        match self {
            // Changes by API tokens can be thousands a minute, so they appear only in the document's history.
            Self::Change => by.session().is_some(),
            Self::Delete => by.session().is_some() || by.user().is_some(),
        }
    }
}

/// A closure in the place of this function would keep the future that holds it from being `Send`.
const fn document_of(request: &EditRequest) -> &DocumentId {
    &request.document
}

/// Gives each edit of a request its refusal, or else the next outcome of the `admitted` edits.
fn merge_outcomes(
    refusals: Vec<Option<DocumentError>>,
    admitted: &mut dyn Iterator<Item = Result<Written, DocumentError>>,
) -> Vec<Result<Written, DocumentError>> {
    let outcomes = refusals.into_iter().map(|refusal| match refusal {
        Some(error) => Err(error),
        None => admitted.next().expect("each edit has an outcome"),
    });
    outcomes.collect()
}

/// Whether the caller's audit entries expire. Those of sessions do: an application in a browser writes at every click.
fn audit_lifetime(by: &Caller) -> EntryLifetime {
    if by.session().is_some() { EntryLifetime::Expiring } else { EntryLifetime::Permanent }
}

/// Submits a group of bulk edits, of which the last may be large.
///
/// Finishes a large edit before it returns, so that a later edit of the same document follows all its steps.
async fn edit_group(
    handle: &Handle,
    options: EditOptions,
    mut requests: Vec<EditRequest>,
    bytes: usize,
) -> Result<BoxFuture<'static, GroupOutcomes>, Stopped> {
    let last = requests.pop_if(|last| large::is_large_edit(&last.edit));
    let outcomes = handle.edit_group(options.clone(), requests, bytes).await?;
    let Some(last) = last else { return Ok(outcomes) };

    let mut outcomes = outcomes.await?;
    CausalContext::depend_on(&last.document);
    outcomes.push(large::write(handle, options, last).await?);
    Ok(ready(Ok(outcomes)).boxed())
}
