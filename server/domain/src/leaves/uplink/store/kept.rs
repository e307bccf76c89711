//! The changes that the leaf keeps beside a refused change, in order to [resend](crate::leaves::uplink::resend) them.
//!
//! A refused change holds only values. If the user was deactivated, the leaf also keeps the original changes in a row
//! of its local storage, and sends them once the user is active again.

use std::ops::Range;

use bytes::Bytes;
use knot_engine::documents::{AutomergeDocument, Document, DocumentId};
use knot_engine::transfer::{Holding, Scan, StoredDocument};
use knot_engine::{NodeId, Query, Table, Write};
use serde::{Deserialize, Serialize};

use super::edits::Discarded;
use super::rows::{Rows, to_account_error};
use crate::accounts::AccountError;

/// The key of a row is this prefix, followed by the number of the refused change.
const PREFIX: &[u8] = b"leaf/resend/";
/// The most that is kept of one document. Larger changes are only listed.
const CHANGES_BYTES_MAX: usize = 16 << 20;

/// One user's unsent changes of one document.
#[derive(Serialize, Deserialize)]
pub(crate) struct Kept {
    pub(crate) user: Option<String>,
    pub(crate) id: DocumentId,
    pub(crate) changes: Vec<Bytes>,
    /// An earlier author of the document. Once the cluster has purged it, a document of this name is another one.
    pub(crate) origin: Option<Bytes>,
}

/// The row that keeps the unsent changes of a document beside the refused change `number`.
pub(super) fn row(number: u64, user: Option<String>, Discarded { stored, scan, node }: Discarded<'_>) -> Option<Write> {
    let changes = unsent_changes(scan, stored, node).filter(|changes| !changes.is_empty())?;
    let origin = stored.holding::<AutomergeDocument>(scan, node)?.actors.into_iter().next();
    let bytes = postcard::to_vec(&Kept { user, id: stored.id.clone(), changes, origin }).ok()?;
    Some(Write { table: Table::Meta, key: key(number), value: Some(bytes.into()) })
}

/// The leaf's own unsent changes of a document. Returns `None` if they are too large, or cannot be read.
fn unsent_changes(scan: Scan<'_>, stored: &StoredDocument, node: NodeId) -> Option<Vec<Bytes>> {
    let before = Holding::at(stored.unsent.as_ref()?.before.clone());
    let export = stored.export::<AutomergeDocument>(scan, &before, CHANGES_BYTES_MAX)?;
    if export.next.is_some() {
        return None;
    }

    // The export also has the changes that the leaf has pulled since.
    let mut changes = export.changes;
    changes
        .retain(|chunk| AutomergeDocument::reread(chunk).is_ok_and(|header| header.actor.is_of_leaf(node, &stored.id)));
    Some(changes)
}

/// Deletes the changes that are kept beside the refused change `number`, if there are any.
pub(crate) async fn forget(rows: &Rows, number: u64) -> Result<(), AccountError> {
    let is_kept = first_of(rows, number..number.saturating_add(1)).await?.is_some();
    if is_kept { rows.write_bytes(key(number), None).await } else { Ok(()) }
}

/// The first row with one of these numbers, and its number.
pub(crate) async fn first_of(rows: &Rows, numbers: Range<u64>) -> Result<Option<(u64, Bytes)>, AccountError> {
    let query = Query { table: Table::Meta, start: key(numbers.start), end: key(numbers.end), bytes_max: 1 };
    let scan = rows.handle().with_storage(move |storage| storage.scan(&query)).await?.map_err(to_account_error)?;
    Ok(scan.entries.into_iter().next().and_then(|(key, bytes)| Some((u64::from_be_bytes(*key.last_chunk()?), bytes))))
}

fn key(number: u64) -> Bytes {
    [PREFIX, &number.to_be_bytes()].concat().into()
}
