//! Sends the pending work of a deactivated user once the user is active again.
//!
//! The sign-out removes the cluster's documents and lists the unsent edits as refused. Beside each entry, the leaf
//! keeps the user's own changes. Sending those merges as if the leaf had been offline, so counters stay counters and a
//! repeated attempt adds nothing. If the cluster rejects them, the entry stays listed.

use std::ops::Range;

use bytes::Bytes;
use knot_engine::documents::{Actor, AutomergeDocument, ChangeKind, Document, DocumentId};
use knot_engine::transfer::{Holding, Scan, StoredDocument};
use knot_engine::{Query, Table};
use serde::{Deserialize, Serialize};

use super::connection::{Connection, Ended, unexpected};
use super::documents::{Backlog, last_push};
use super::reason::Reason;
use super::store::{Store, failed};
use crate::accounts::AccountError;
use crate::leaves::wire::{Pushed, Request, Response, WINDOW_BYTES};

/// Followed by the number of the refused change.
const PREFIX: &[u8] = b"leaf/resend/";
/// Of one document. Larger changes are only listed.
const CHANGES_BYTES_MAX: usize = 16 << 20;

#[derive(Serialize, Deserialize)]
struct Kept {
    user: Option<String>,
    id: DocumentId,
    changes: Vec<Bytes>,
    /// An earlier author of the document. Once the cluster has purged it, a document of this name is another one.
    origin: Option<Bytes>,
}

/// Why the cluster has not stored kept changes.
enum Unsent {
    /// Another session may succeed.
    Later,
    Purged,
    Refused(Reason),
}

/// One session's pass over the kept changes.
#[derive(Default)]
pub(super) struct Resend {
    /// The last entry that was tried.
    after: u64,
    is_done: bool,
}

impl Resend {
    /// Tries the next entry. Returns false if none is left.
    pub(super) async fn advance(
        &mut self,
        store: &Store,
        connection: &mut Connection,
        backlog: &mut Backlog<'_>,
    ) -> Result<bool, Ended> {
        if self.is_done || !connection.grant.may_read {
            return Ok(false);
        }
        let Some((number, bytes)) = first_of(store, self.after + 1..u64::MAX).await? else {
            self.is_done = true;
            return Ok(false);
        };
        self.after = number;
        let kept = postcard::from_bytes::<Kept>(&bytes).ok();
        let kept = kept.filter(|kept| kept.user.as_ref() == Some(&connection.grant.user));
        // Release 4847fd2 dismisses an entry without its changes.
        let is_listed = store.is_listed(self.after).await?;
        match kept.filter(|kept| is_listed && store.selection().contains(&kept.id)) {
            Some(kept) => match send(connection, &kept).await? {
                Ok(()) => {
                    let last = kept.changes.last().and_then(|chunk| last_push(&kept.id, chunk));
                    store.save(|saved| saved.last_push = last).await?;
                    store.dismiss(self.after).await?;
                    backlog.add(kept.id);
                }
                Err(Unsent::Purged) => {
                    store.give_up(self.after, &Reason::Deleted).await?;
                    backlog.add_purged(kept.id, self.after, kept.changes.last().is_some_and(is_delete));
                }
                Err(Unsent::Refused(reason)) => store.give_up(self.after, &reason).await?,
                Err(Unsent::Later) => {}
            },
            None => forget(store, self.after).await?,
        }
        Ok(true)
    }
}

/// Stores the unsent changes of a document beside the refused change `number`.
pub(super) async fn keep(store: &Store, number: u64, stored: &StoredDocument) -> Result<(), AccountError> {
    let (stored, user) = (stored.clone(), store.saved().user);
    let node = store.handle().node_id().await?;
    let export = move |scan: Scan<'_>| {
        let before = Holding::at(stored.unsent.as_ref()?.before.clone());
        let export = stored.export::<AutomergeDocument>(scan, &before, CHANGES_BYTES_MAX)?;
        let mut changes = export.next.is_none().then_some(export.changes)?;
        changes.retain(|chunk| AutomergeDocument::reread(chunk).is_ok_and(|it| it.actor.is_of_leaf(node, &stored.id)));
        let origin = stored.holding::<AutomergeDocument>(scan, node)?.actors.into_iter().next();
        let kept = (!changes.is_empty()).then_some(Kept { user, id: stored.id, changes, origin })?;
        postcard::to_extend(&kept, Vec::new()).ok()
    };
    match store.handle().with_scan(export).await? {
        Some(bytes) => store.write_bytes(key(number), Some(bytes.into())).await,
        None => Ok(()),
    }
}

pub(super) async fn forget(store: &Store, number: u64) -> Result<(), AccountError> {
    let is_kept = first_of(store, number..number.saturating_add(1)).await?.is_some();
    if is_kept { store.write_bytes(key(number), None).await } else { Ok(()) }
}

async fn first_of(store: &Store, numbers: Range<u64>) -> Result<Option<(u64, Bytes)>, AccountError> {
    let query = Query { table: Table::Meta, start: key(numbers.start), end: key(numbers.end), bytes_max: 1 };
    let scan = store.handle().with_storage(move |storage| storage.scan(&query)).await?.map_err(failed)?;
    Ok(scan.entries.into_iter().next().and_then(|(key, bytes)| Some((u64::from_be_bytes(*key.last_chunk()?), bytes))))
}

async fn send(connection: &mut Connection, kept: &Kept) -> Result<Result<(), Unsent>, Ended> {
    let Kept { id, changes, origin, .. } = kept;
    // The cluster may have stored the first changes unconfirmed, and purged the document since.
    let first = changes.first().and_then(|chunk| AutomergeDocument::reread(chunk).ok()).map(|header| header.actor);
    let is_complete = match connection.is_purged(id, first.into_iter().chain(origin.clone().map(Actor))).await? {
        (Some(false), is_complete) => is_complete,
        (Some(true), _) => return Ok(Err(Unsent::Purged)),
        (None, _) => return Ok(Err(Unsent::Later)),
    };
    let mut rest = changes.as_slice();
    while !rest.is_empty() {
        let mut bytes = 0;
        let fits = |chunk: &&Bytes| {
            let has_room = bytes <= WINDOW_BYTES;
            bytes += chunk.len();
            has_room
        };
        let push = Request::Push(vec![(id.clone(), rest.iter().take_while(fits).cloned().collect())]);
        let Response::Pushed(verdicts) = connection.ask(&push).await? else { return Err(unexpected()) };
        match verdicts.first() {
            Some(Pushed::Stored(count @ 1..)) => rest = rest.get(*count..).ok_or_else(unexpected)?,
            Some(Pushed::Refused(reason)) => return Ok(Err(Unsent::Refused(Reason::Rejected(reason.clone())))),
            Some(Pushed::Stored(_) | Pushed::Retry) | None if is_complete => {
                return Ok(Err(Unsent::Refused(Reason::HistoryGone)));
            }
            Some(Pushed::Stored(_) | Pushed::Retry) | None => return Ok(Err(Unsent::Later)),
        }
    }
    Ok(Ok(()))
}

fn is_delete(chunk: &Bytes) -> bool {
    AutomergeDocument::reread(chunk).is_ok_and(|header| header.kind == ChangeKind::Delete)
}

fn key(number: u64) -> Bytes {
    [PREFIX, &number.to_be_bytes()].concat().into()
}
