//! Sends the pending work of a deactivated user once the user is active again.
//!
//! The sign-out removes the cluster's documents and lists the unsent edits as refused. Beside each entry, the leaf
//! keeps the user's own changes. Sending those merges as if the leaf had been offline, so counters stay counters and a
//! repeated attempt adds nothing. If the cluster rejects them, the entry stays listed.
//!
//! The *sign-out* is the leaf's reaction to losing its access. An *entry* is one refused change, and a *window* is the
//! payload of one message.

use bytes::Bytes;
use knot_engine::documents::Actor;
use knot_engine::knob;

use super::connection::{Connection, Ended, unexpected};
use super::documents::{Backlog, actor_of, last_push};
use super::reason::Reason;
use super::store::Store;
use super::store::kept::{self, Kept};
use crate::leaves::wire::{Pushed, Request, Response, WINDOW_BYTES};
use crate::marks::sometimes;

/// What has become of kept changes that the leaf has tried to send.
enum Delivery {
    Stored,
    /// Another session may succeed.
    Later,
    /// The cluster has purged their document.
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
    pub(super) const fn is_done(&self) -> bool {
        self.is_done
    }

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
        let Some((number, bytes)) = kept::first_of(&store.rows, self.after + 1..u64::MAX).await? else {
            self.is_done = true;
            return Ok(false);
        };
        self.after = number;

        // Release 4847fd2 dismisses an entry without removing its changes.
        let is_listed = store.refused.is_listed(number).await?;
        let user = Some(&connection.grant.user);
        let kept = postcard::from_bytes::<Kept>(&bytes).ok();
        let kept =
            kept.filter(|kept| is_listed && kept.user.as_ref() == user && store.state.selection().contains(&kept.id));
        let Some(kept) = kept else {
            // The entry still lists the edits, unless the user has dismissed it.
            kept::forget(&store.rows, number).await?;
            return Ok(true);
        };

        sometimes!("kept edits resent");
        match send(connection, &kept).await? {
            Delivery::Stored => {
                let last = kept.changes.last().and_then(|chunk| last_push(&kept.id, chunk));
                store.state.save(|saved| saved.last_push = last).await?;
                store.refused.dismiss(number).await?;
                backlog.add(kept.id);
            }
            Delivery::Purged => {
                store.refused.give_up(number, &Reason::Deleted).await?;
                backlog.add_purged(kept.id, number, None);
            }
            Delivery::Refused(reason) => store.refused.give_up(number, &reason).await?,
            Delivery::Later => {}
        }
        Ok(true)
    }
}

async fn send(connection: &mut Connection, kept: &Kept) -> Result<Delivery, Ended> {
    let Kept { id, changes, origin, .. } = kept;
    // The cluster may have stored the first changes unconfirmed, and purged the document since.
    let first = changes.first().and_then(actor_of);
    let answer = connection.is_purged(id, first.into_iter().chain(origin.clone().map(Actor))).await?;
    match answer.is_purged {
        Some(false) => {}
        Some(true) => return Ok(Delivery::Purged),
        None => return Ok(Delivery::Later),
    }

    let mut rest = changes.as_slice();
    while !rest.is_empty() {
        let push = Request::Push(vec![(id.clone(), first_window(rest).to_vec())]);
        let Response::Pushed(verdicts) = connection.ask(&push).await? else { return Err(unexpected()) };
        match verdicts.first() {
            Some(Pushed::Stored(count @ 1..)) => rest = rest.get(*count..).ok_or_else(unexpected)?,
            Some(Pushed::Refused(reason)) => return Ok(Delivery::Refused(Reason::Rejected(reason.clone()))),
            // The server has the data of all members, so no other server would do better.
            Some(Pushed::Stored(_) | Pushed::Retry) | None if answer.is_complete => {
                return Ok(Delivery::Refused(Reason::HistoryGone));
            }
            Some(Pushed::Stored(_) | Pushed::Retry) | None => return Ok(Delivery::Later),
        }
    }
    Ok(Delivery::Stored)
}

/// The leading changes, up to and including the first that exceeds a window.
fn first_window(changes: &[Bytes]) -> &[Bytes] {
    let mut bytes = 0;
    for (index, change) in changes.iter().enumerate() {
        bytes += change.len();
        if bytes > knob!("leaf_window_bytes", WINDOW_BYTES) {
            return &changes[..=index];
        }
    }
    changes
}
