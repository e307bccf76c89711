//! The list of refused changes: edits that the cluster will not store, and that wait for the user.
//!
//! Each *entry* is a row in the leaf's local storage. Its edits come from a document that the leaf gives up, or from
//! one of the engine's unplaced edits. The engine stores the row in the batch that removes them there.
//!
//! An entry can have its original changes [`kept`] beside it,
//! for resending. Its *additions* are its increments and appends, which must not be applied twice.

use std::sync::Arc;

use bytes::Bytes;
use knot_engine::documents::DocumentId;
use knot_engine::transfer::Transfer;
use knot_engine::{EditError, ReadError, Table, UnplacedReason, Write};
use knot_node::storage::{Query, Storage, StorageError, for_each_row};
use serde_json::json;

use super::monitor::Monitor;
use super::rows::{Rows, to_account_error};
use super::saved::{SavedState, Source};
use super::{edits, kept};
use crate::accounts::AccountError;
use crate::clock::Clock;
use crate::leaves::status::{RefusedChange, RefusedEdit};
use crate::leaves::uplink::reason::Reason;
use crate::leaves::wire::WINDOW_BYTES;

/// The key of a row is this prefix, followed by the number of the entry.
const REFUSED: &[u8] = b"leaf/refused/";

/// Adds, lists and dismisses the entries. Their numbers only rise.
pub(crate) struct RefusedList {
    rows: Rows,
    clock: Arc<Clock>,
    state: Arc<SavedState>,
    monitor: Arc<Monitor>,
    /// Keeps an entry from being dismissed while it is amended or counted.
    dismissing: tokio::sync::Mutex<()>,
}

impl RefusedList {
    pub(super) fn new(rows: &Rows, clock: &Arc<Clock>, state: &Arc<SavedState>, monitor: &Arc<Monitor>) -> Self {
        Self {
            rows: rows.clone(),
            clock: clock.clone(),
            state: state.clone(),
            monitor: monitor.clone(),
            dismissing: tokio::sync::Mutex::default(),
        }
    }

    /// Up to `limit` entries with numbers above `after`.
    pub(crate) async fn list(&self, after: u64, limit: usize) -> Result<Vec<RefusedEdit>, AccountError> {
        let mut entries: Vec<RefusedEdit> = Vec::new();
        while entries.len() < limit {
            let start = refused_key(entries.last().map_or(after, |last| last.change.number).saturating_add(1));
            let query = Query { table: Table::Meta, start, end: refused_key(u64::MAX), bytes_max: WINDOW_BYTES };
            let scan = self
                .rows
                .handle()
                .with_storage(move |storage| storage.scan(&query))
                .await?
                .map_err(to_account_error)?;
            for (_, bytes) in scan.entries.iter().take(limit - entries.len()) {
                entries.push(serde_json::from_slice(bytes).map_err(|_| ReadError::Unreadable)?);
            }
            if scan.complete {
                break;
            }
        }
        Ok(entries)
    }

    pub(crate) async fn is_listed(&self, number: u64) -> Result<bool, AccountError> {
        Ok(self.find(number).await?.is_some())
    }

    async fn find(&self, number: u64) -> Result<Option<RefusedEdit>, AccountError> {
        Ok(self.list(number.saturating_sub(1), 1).await?.pop().filter(|entry| entry.change.number == number))
    }

    /// Deletes an entry, and the changes that are kept beside it. Returns whether it existed.
    pub(crate) async fn dismiss(&self, number: u64) -> Result<bool, AccountError> {
        let _turn = self.dismissing.lock().await;
        let exists = self.is_listed(number).await?;
        if exists {
            kept::forget(&self.rows, number).await?;
            self.rows.write(refused_key(number), None).await?;
            self.monitor.update(|status| status.refused = status.refused.saturating_sub(1));
        }
        Ok(exists)
    }

    /// Stops resending an entry, and replaces its reason.
    pub(crate) async fn give_up(&self, number: u64, reason: &Reason) -> Result<(), AccountError> {
        self.amend(number, |entry| entry.change.reason = reason.to_string()).await?;
        kept::forget(&self.rows, number).await
    }

    /// Changes an entry, unless it was dismissed.
    pub(crate) async fn amend(&self, number: u64, change: impl FnOnce(&mut RefusedEdit)) -> Result<(), AccountError> {
        let _turn = self.dismissing.lock().await;
        let Some(mut entry) = self.find(number).await? else { return Ok(()) };
        change(&mut entry);
        self.rows.write(refused_key(number), Some(json!(entry))).await
    }

    /// Moves the engine's unplaced edits into this list. An edit that may yet be replayed stays, unless `reason` gives
    /// one for its document. Returns the documents of the edits that stay.
    pub(crate) async fn refuse_unplaced<'a>(
        &self,
        reason: impl Fn(&DocumentId) -> Option<&'a Reason>,
    ) -> Result<Vec<DocumentId>, AccountError> {
        let mut pending = Vec::new();
        let mut after = 0;
        while let Some(entry) = self.rows.handle().next_unplaced(after).await? {
            after = entry.number;
            let why = match reason(&entry.document) {
                Some(reason) => reason,
                None if entry.awaits_author => &Reason::OfAnotherAuthor,
                None if entry.reason == UnplacedReason::Deleted => &Reason::Deleted,
                None if entry.reason == UnplacedReason::Conflict => &Reason::Conflict,
                None => {
                    pending.push(entry.document);
                    continue;
                }
            };

            let refused = edits::from_unplaced(self.blank_entry(&entry.document).await?, why, &entry);
            self.add(&entry.document, refused.change.number, Transfer::Relist(after, vec![row(&refused)])).await?;
        }
        Ok(pending)
    }

    /// Reserves the next number, durably, so that no dismissed entry shares it.
    pub(super) async fn blank_entry(&self, id: &DocumentId) -> Result<RefusedChange, AccountError> {
        self.withdraw_interrupted().await?;
        // One transfer can store several entries, and only the number of the first is reserved before it.
        let reserved = self.state.inspect(|saved| saved.last_refused);
        let last = self.list(reserved, usize::MAX).await?.pop().map_or(reserved, |entry| entry.change.number);
        self.state.save(|saved| saved.last_refused = saved.last_refused.max(last) + 1).await?;
        Ok(RefusedChange {
            number: self.state.get().last_refused,
            collection: id.collection().to_owned(),
            key: id.key().to_owned(),
            reason: String::new(),
            at: self.clock.now(),
            value: None,
        })
    }

    /// Runs a transfer that may store the entry `number` and those after it, and returns the first.
    pub(super) async fn add(
        &self,
        id: &DocumentId,
        number: u64,
        transfer: Transfer,
    ) -> Result<Option<RefusedEdit>, AccountError> {
        let _turn = self.dismissing.lock().await;
        if !self.rows.handle().transfer(id.clone(), transfer).await? {
            return Err(EditError::Busy.into());
        }

        let mut entries = self.list(number - 1, usize::MAX).await?;
        let Some(last) = entries.last().map(|entry| entry.change.number) else { return Ok(None) };
        tracing::warn!(document = id.to_string(), reason = entries[0].change.reason, "a change is listed as refused");
        self.monitor.update(|status| status.refused += entries.len() as u64);
        self.monitor.note_verdict();

        if last > number {
            self.state.save(|saved| saved.last_refused = saved.last_refused.max(last)).await.ok();
        }
        Ok(Some(entries.swap_remove(0)))
    }

    /// Removes the last entry if an earlier release has crashed before removing its edits. They would otherwise be
    /// listed again or sent, and applying the entry would count an increment twice.
    pub(super) async fn withdraw_interrupted(&self) -> Result<(), AccountError> {
        let (source, entry) = self.state.inspect(|saved| (saved.last_source.clone(), saved.last_refused));
        let Some(source) = source else { return Ok(()) };

        if self.still_has_edits(source).await? {
            self.dismiss(entry).await?;
        }
        self.state.save(|saved| saved.last_source = None).await
    }

    async fn still_has_edits(&self, source: Source) -> Result<bool, AccountError> {
        match source {
            Source::Document { id, etag } => {
                let stored = self.rows.stored(vec![id]).await?;
                Ok(stored[0].etag().is_some_and(|held| held.to_string() == etag))
            }
            Source::Unplaced(number) => {
                let next = self.rows.handle().next_unplaced(number.saturating_sub(1)).await?;
                Ok(next.is_some_and(|next| next.number == number))
            }
        }
    }
}

pub(super) fn row(entry: &RefusedEdit) -> Write {
    Write { table: Table::Meta, key: refused_key(entry.change.number), value: Some(json!(entry).to_string().into()) }
}

/// How many entries are stored, and the number of the last one.
pub(super) fn count(storage: &dyn Storage) -> Result<(u64, u64), StorageError> {
    let mut count = 0;
    let mut last = 0;
    for_each_row(storage, (Table::Meta, refused_key(0), refused_key(u64::MAX)), |key, _| {
        count += 1;
        last = key.last_chunk().copied().map_or(0, u64::from_be_bytes);
        Ok::<_, StorageError>(())
    })?;
    Ok((count, last))
}

fn refused_key(number: u64) -> Bytes {
    [REFUSED, &number.to_be_bytes()].concat().into()
}
