//! Extracts what a leaf's user has edited in a document, so that the leaf can list it as a refused change before it
//! removes the document.
//!
//! A change is *unsent* until the cluster has confirmed it. *Additions* are increments and appends, which must be
//! repeated as such when the user applies the refused change.

use std::sync::Arc;
use std::time::Duration;

use knot_engine::documents::AutomergeDocument;
use knot_engine::transfer::{Additions, Scan, StoredDocument};
use knot_engine::{ChangeHash, Unplaced};
use knot_formats::pointer::unescape;
use knot_node::handle::{Handle, Stopped};
use serde_json::{Map, Value, json};

use crate::accounts::AccountError;
use crate::records::difference;
use crate::records::store::RecordStore;

/// How much of a document the leaf lists as refused before it removes the document.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Preserve {
    /// Only the fields that unsent changes have edited. The user may have lost the right to read the others.
    UnsentEdits,
    /// The whole value, even without unsent changes, because the leaf may hold its last copy.
    WholeValue,
}

impl Preserve {
    pub(crate) const fn whole_if(may_be_last_copy: bool) -> Self {
        if may_be_last_copy { Self::WholeValue } else { Self::UnsentEdits }
    }
}

/// What edits have done to a document's deadline.
pub(super) struct DeadlineEdit {
    pub(super) ttl: Option<Duration>,
    /// Whether no edit has said anything about the deadline.
    pub(super) keeps_deadline: bool,
}

/// The edited fields of a document that still exists.
pub(super) struct Edits {
    /// A merge patch.
    pub(super) patch: Value,
    /// The fields that the edits set to `null`. `patch` alone would remove them, as a merge patch does for any `null`.
    pub(super) nulls: Option<Value>,
    pub(super) additions: Option<Additions>,
}

/// Reads edits from the logs of documents. It writes nothing.
pub(super) struct EditReader {
    records: Arc<RecordStore>,
}

impl EditReader {
    pub(super) fn new(records: &Arc<RecordStore>) -> Self {
        Self { records: records.clone() }
    }

    /// The edits to list. Returns `None` if they have deleted the document.
    pub(super) async fn edits(
        &self,
        stored: &StoredDocument,
        preserve: Preserve,
    ) -> Result<Option<Edits>, AccountError> {
        let version = |heads| self.handle().version(stored.id.clone(), heads);
        if preserve == Preserve::UnsentEdits
            && let Some(unsent) = &stored.unsent
            && let Ok(after) = version(vec![unsent.last]).await?
        {
            let before = version(unsent.before.clone()).await?.ok().filter(|before| !before.deleted);
            let value = self.with_losers(stored.clone(), unsent.before.clone(), vec![unsent.last], after.value).await?;
            let additions = self.additions(stored.clone()).await?;
            if after.deleted {
                return Ok(None);
            }

            let patch = difference(before.as_ref().map(|before| &before.value), value.clone());
            return Ok(Some(Edits { additions, ..Edits::new(patch, &value) }));
        }

        // The whole value is also the fallback if the version after the unsent changes cannot be read.
        let Some(value) = self.records.read(stored.id.collection(), stored.id.key()).await? else { return Ok(None) };
        let value = self.with_losers(stored.clone(), Vec::new(), stored.heads().to_vec(), value).await?;
        Ok(Some(Edits::new(value.clone(), &value)))
    }

    /// The engine does not serve a damaged document, so this lists all that its log still holds.
    pub(super) async fn intact_edits(&self, stored: StoredDocument) -> Result<Option<Edits>, Stopped> {
        let read = move |scan: Scan<'_>| {
            if !stored.is_live() {
                return None;
            }
            let value = stored.intact_value::<AutomergeDocument>(scan).unwrap_or_else(|| json!({}));
            Some(Edits::new(value.clone(), &value))
        };
        self.handle().with_scan(read).await
    }

    pub(super) async fn may_have_expired(&self, stored: &StoredDocument) -> Result<bool, Stopped> {
        let stored = stored.clone();
        self.handle().with_scan(move |scan: Scan<'_>| stored.may_have_expired::<AutomergeDocument>(scan)).await
    }

    pub(super) async fn deadline_of(&self, stored: StoredDocument) -> Result<DeadlineEdit, Stopped> {
        let node = self.handle().node_id().await?;
        let find = move |scan: Scan<'_>| DeadlineEdit {
            ttl: stored.ttl(),
            keeps_deadline: stored.unsent_keeps_deadline::<AutomergeDocument>(scan, node),
        };
        self.handle().with_scan(find).await
    }

    /// Puts the leaf's values that have lost a conflict since the `earlier` heads into `value`, the document at
    /// `heads`. The refused change will be their last copy.
    async fn with_losers(
        &self,
        stored: StoredDocument,
        earlier: Vec<ChangeHash>,
        heads: Vec<ChangeHash>,
        mut value: Value,
    ) -> Result<Value, Stopped> {
        let node = self.handle().node_id().await?;
        let show = move |scan: Scan<'_>| {
            stored.show_losers::<AutomergeDocument>(scan, node, [&earlier, &heads], &mut value);
            value
        };
        self.handle().with_scan(show).await
    }

    async fn additions(&self, stored: StoredDocument) -> Result<Option<Additions>, Stopped> {
        let node = self.handle().node_id().await?;
        let find = move |scan: Scan<'_>| stored.unsent_additions::<AutomergeDocument>(scan, node);
        self.handle().with_scan(find).await
    }

    fn handle(&self) -> &Handle {
        self.records.handle()
    }
}

impl Edits {
    /// `edited` is the document after the edits.
    fn new(patch: Value, edited: &Value) -> Self {
        Self { nulls: shared_nulls(&patch, edited), patch, additions: None }
    }
}

/// The nulls that both values have at the same place, inside the objects that lead to them.
fn shared_nulls(patch: &Value, edited: &Value) -> Option<Value> {
    let Value::Object(fields) = patch else { return (patch.is_null() && edited.is_null()).then_some(Value::Null) };

    let mut nulls = Map::new();
    for (name, field) in fields {
        if let Some(edited) = edited.get(name)
            && let Some(shared) = shared_nulls(field, edited)
        {
            nulls.insert(name.clone(), shared);
        }
    }
    if nulls.is_empty() { None } else { Some(Value::Object(nulls)) }
}

/// The edits in one of the engine's unplaced entries. Returns `None` if they have deleted the document.
pub(super) fn unplaced_fields(entry: &Unplaced) -> Option<Edits> {
    let value = entry.value.as_ref()?;
    let mut patch = if entry.fields.is_empty() { value.clone() } else { Value::Null };
    for pointer in &entry.fields {
        let path = pointer.split('/').skip(1).map(unescape);
        let field = path.fold(&mut patch, |patch, name| &mut patch[name]);
        // A field that the edits have removed becomes null, as in any merge patch.
        *field = value.pointer(pointer).cloned().unwrap_or_default();
    }
    Some(Edits::new(patch, value))
}
