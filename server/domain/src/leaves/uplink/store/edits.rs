//! Extracts what a user has edited in a document, so that it can be listed before the document is removed.

use std::sync::Arc;
use std::time::Duration;

use knot_engine::documents::AutomergeDocument;
use knot_engine::transfer::{Additions, Scan, StoredDocument};
use knot_engine::{ChangeHash, Unplaced};
use knot_node::handle::{Handle, Stopped};
use serde_json::{Map, Value, json};

use crate::accounts::AccountError;
use crate::records::difference;
use crate::records::store::RecordStore;

/// The edited fields of a document that still exists.
pub(super) struct Edits {
    pub(super) patch: Value,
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

    /// Omits the unchanged fields, which the user may have lost the right to read.
    pub(super) async fn edits(&self, stored: &StoredDocument, is_whole: bool) -> Result<Option<Edits>, AccountError> {
        let version = |heads| self.handle().version(stored.id.clone(), heads);
        if let Some(unsent) = stored.unsent.as_ref().filter(|_| !is_whole)
            && let Ok(after) = version(vec![unsent.last]).await?
        {
            let before = version(unsent.before.clone()).await?.ok().filter(|before| !before.deleted);
            let value =
                self.with_losers(stored.clone(), [unsent.before.clone(), vec![unsent.last]], after.value).await?;
            let patch = || difference(before.as_ref().map(|before| &before.value), value.clone());
            let additions = self.additions(stored.clone()).await?;
            return Ok((!after.deleted).then(|| Edits { additions, ..Edits::new(patch(), &value) }));
        }
        let Some(value) = self.records.read(stored.id.collection(), stored.id.key()).await? else { return Ok(None) };
        let value = self.with_losers(stored.clone(), [Vec::new(), stored.heads().to_vec()], value).await?;
        Ok(Some(Edits::new(value.clone(), &value)))
    }

    /// The engine does not serve a damaged document, so this lists all that its log still holds.
    pub(super) async fn intact_edits(&self, stored: StoredDocument) -> Result<Option<Edits>, Stopped> {
        let read = move |scan: Scan<'_>| {
            let value = || stored.intact_value::<AutomergeDocument>(scan).unwrap_or_else(|| json!({}));
            stored.is_live().then(value).map(|value| Edits::new(value.clone(), &value))
        };
        self.handle().with_scan(read).await
    }

    pub(super) async fn may_have_expired(&self, stored: &StoredDocument) -> Result<bool, Stopped> {
        let stored = stored.clone();
        self.handle().with_scan(move |scan: Scan<'_>| stored.may_have_expired::<AutomergeDocument>(scan)).await
    }

    /// The document's time to live, and whether the unsent edits have said nothing about it.
    pub(super) async fn deadline_of(&self, stored: StoredDocument) -> Result<(Option<Duration>, bool), Stopped> {
        let node = self.handle().node_id().await?;
        let find = move |scan: Scan<'_>| (stored.ttl(), stored.unsent_keeps_deadline::<AutomergeDocument>(scan, node));
        self.handle().with_scan(find).await
    }

    /// An edit can have lost against a pulled one. The entry is its last copy.
    async fn with_losers(
        &self,
        stored: StoredDocument,
        [earlier, heads]: [Vec<ChangeHash>; 2],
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
    let shared = |(name, field): (&String, &Value)| Some((name.clone(), shared_nulls(field, edited.get(name)?)?));
    let nulls: Map<String, Value> = fields.iter().filter_map(shared).collect();
    (!nulls.is_empty()).then_some(Value::Object(nulls))
}

pub(super) fn unplaced_fields(entry: &Unplaced) -> Option<Edits> {
    let value = entry.value.as_ref()?;
    let mut patch = if entry.fields.is_empty() { value.clone() } else { Value::Null };
    for pointer in &entry.fields {
        let path = pointer.split('/').skip(1).map(|name| name.replace("~1", "/").replace("~0", "~"));
        *path.fold(&mut patch, |patch, name| &mut patch[name]) = value.pointer(pointer).cloned().unwrap_or_default();
    }
    Some(Edits::new(patch, value))
}
