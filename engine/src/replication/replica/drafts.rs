//! Writes the two changes of a request that no ordinary edit can express.
//!
//! A *key record* is a change that only stores the request's idempotency key. The other change replays the request's
//! edit of an [earlier version](crate::replication::rebase). The operations of both are computed for the present
//! document, and passed to `make_edit` as a plan.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::Replica;
use super::changes::EditInput;
use crate::api::{EditError, EditOptions, Edited, Etag};
use crate::documents::lineage::ReplayRecord;
use crate::documents::{AutomergeDocument, Branch, Document, DocumentId, Edit, IdempotencyKey, Plan, Ttl};
use crate::replication::open::edit::Attribution;
use crate::replication::open::renewal::Renewal;
use crate::replication::rebase::BasedEdit;
use crate::replication::store::records::DocKey;
use crate::stats::Stats;
use crate::time::{Instant, Wall};

impl<D: Document> Replica<D> {
    /// A branch change is named after its key. An edit without one gets a key from its `number` in this run.
    pub(crate) fn based_edit(&self, id: &DocumentId, edit: Edit, options: &EditOptions, number: u64) -> BasedEdit {
        let author = self.store.author();
        let unique = || IdempotencyKey::shared(&[&author.boot().0[..], &number.to_be_bytes()].concat());
        BasedEdit {
            edit,
            editor: author.editor_of(id, options.editor.as_ref()).cloned(),
            key: options.key.unwrap_or_else(unique),
            recreates: options.recreates,
        }
    }

    /// Records the request's key, if it has one, in a change with this time. Returns the etag after that change.
    pub(super) fn record_key(
        &mut self,
        input: EditInput<'_>,
        wall: Wall,
        now: Instant,
        stats: &mut Stats,
    ) -> Result<Option<Etag>, EditError> {
        let Some(key) = input.by.key else { return Ok(None) };
        if self.automerge(&input.key).is_none() {
            return Ok(None);
        }

        let input = EditInput { by: Attribution { wall, ..input.by }, ..input };
        self.adopt_joined_value(input, now, stats)?;

        let editor = self.store.author().editor_of(input.document, input.by.editor).cloned();
        let plan = self.draft(&input.key, |document| Plan::key_record(document, input.edit, editor.as_ref(), key))?;
        self.write_without_effect(input, Some(&plan), now, stats).map(Some)
    }

    /// Replays the last change of a client's branch.
    pub(super) fn replay_branch(
        &mut self,
        input: EditInput<'_>,
        branch: &Branch,
        now: Instant,
        stats: &mut Stats,
    ) -> Result<Edited, EditError> {
        let is_plan_outdated = self.adopt_joined_value(input, now, stats)?;
        let plan = match input.by.plan {
            Some(prepared) if !is_plan_outdated => prepared,
            Some(_) | None => &self.draft(&input.key, |document| branch.plan(document))??,
        };
        let replay = EditInput { by: Attribution { plan: Some(plan), ..input.by }, ..input };
        let mut edited = self.make_edit(replay, now, stats)?;

        // The edit has succeeded. If a part fails, only the client's next base is gone.
        for part in plan.carried_parts() {
            let Ok(carrier) = self.draft(&input.key, |document| document.carrier(part)) else { break };
            let Ok(etag) = self.write_without_effect(input, Some(&carrier), now, stats) else { break };
            edited.etag = etag;
        }

        // If this update fails, the next ordinary edit makes it.
        if let Ok(Some(update)) = self.draft(&input.key, AutomergeDocument::quick_plain_update)
            && let Ok(etag) = self.write_without_effect(input, Some(&update), now, stats)
        {
            edited.etag = etag;
        }
        Ok(edited)
    }

    /// Preserves a value that clients have read by the rules of an earlier release. Returns whether that took a change.
    fn adopt_joined_value(&mut self, input: EditInput<'_>, now: Instant, stats: &mut Stats) -> Result<bool, EditError> {
        let has_legacy_value =
            self.automerge(&input.key).is_some_and(|document| document.has_legacy_value() && document.exists());
        if has_legacy_value {
            self.write_without_effect(input, None, now, stats)?;
        }
        Ok(has_legacy_value)
    }

    /// Writes a change in the name of the request that alters neither the value nor the deadline.
    fn write_without_effect(
        &mut self,
        input: EditInput<'_>,
        plan: Option<&Plan>,
        now: Instant,
        stats: &mut Stats,
    ) -> Result<Etag, EditError> {
        let agreed_wall = if let Renewal::Requested(_, wall) = input.by.renewal { wall } else { None };
        let by = Attribution {
            key: None,
            replays: Some(&ReplayRecord::default()),
            renewal: Renewal::Requested(Ttl::Keep, agreed_wall),
            plan,
            base: None,
            ..input.by
        };
        self.make_edit(EditInput { edit: &Edit::empty(), by, ..input }, now, stats).map(|edited| edited.etag)
    }

    /// Drafting changes no value, so the content stays usable after a panic.
    fn draft<T>(&mut self, key: &DocKey, draft: impl FnOnce(&mut AutomergeDocument) -> T) -> Result<T, EditError> {
        let document = self.automerge(key).ok_or(EditError::Unreadable)?;
        catch_unwind(AssertUnwindSafe(|| draft(document))).map_err(|_panic| EditError::Unreadable)
    }

    fn automerge(&mut self, key: &DocKey) -> Option<&mut AutomergeDocument> {
        self.open.content(key)?.as_automerge()
    }
}
