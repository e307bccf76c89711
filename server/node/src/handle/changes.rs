//! The change stream: catch up from the index, then follow live updates.
//!
//! Call [`ChangeStream::next_page`] until `has_more` is false, then [`ChangeStream::recv`]. The switch neither loses nor
//! repeats an update: the stream subscribes before each page and skips live updates that the page covered. After a lag,
//! read pages again or give up.
//!
//! The stream carries summaries, not values. Remote clients also need a [`Reader`](super::Reader), which schedules
//! access checks, and an [`Outbox`](super::Outbox) if they receive values.
//!
//! A reader that wants only some documents can catch up through a *selection*: the sequence numbers of their updates,
//! found in advance. Its pages then skip the rest of the feed.

use knot_engine::Summary;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};

use super::selection::{Selection, Wanted};
use super::{Handle, ServerEngine, Stopped};

/// A cursor over this server's document updates, in the order of their sequence numbers.
#[derive(Debug)]
pub struct ChangeStream {
    handle: Handle,
    cursor: u64,
    live: Receiver<Summary>,
    wanted: Option<Wanted>,
    catch_up: CatchUp,
    /// The sequence numbers of the expiries in the last page, ascending.
    expiries: Vec<u64>,
}

/// How a [narrowed](ChangeStream::narrow) stream catches up.
#[derive(Debug)]
enum CatchUp {
    /// The next page finds out whether a selection is cheaper than the whole feed.
    Undecided,
    /// Pages read only the selected updates.
    Selected(Selection),
    /// Pages read the whole feed, because there is no selection or it has ended.
    WholeFeed,
}

/// The latest state of changed documents, in sequence order.
#[derive(Debug)]
pub struct ChangePage {
    pub changes: Vec<Summary>,
    pub has_more: bool,
    /// The engine's last sequence number.
    pub latest: u64,
    /// The sequence number of the last purged tombstone.
    pub feed_start: u64,
    /// The page started before `feed_start`. See [`Handle::purged_among`].
    pub may_miss_deletes: bool,
}

impl ChangePage {
    /// A page of the `changes` that were found after `cursor`.
    fn new(engine: &ServerEngine, cursor: u64, changes: Vec<Summary>, has_more: bool) -> Self {
        let feed_start = engine.feed_start();
        Self { changes, has_more, latest: engine.sequence(), feed_start, may_miss_deletes: cursor < feed_start }
    }
}

impl ChangeStream {
    pub(super) fn new(handle: Handle, cursor: u64, live: Receiver<Summary>) -> Self {
        Self { handle, cursor, live, wanted: None, catch_up: CatchUp::WholeFeed, expiries: Vec::new() }
    }

    /// Everything up to this sequence number has been returned, superseded or purged.
    pub fn cursor(&self) -> u64 {
        self.cursor
    }

    /// Moves the cursor. After seeking backwards, read pages again to catch up.
    pub fn seek(&mut self, cursor: u64) {
        if cursor != self.cursor {
            self.cursor = cursor;
            self.catch_up = CatchUp::Undecided;
        }
    }

    /// Lets pages skip the updates of other collections and of keys without `prefix`. Catching up then costs what a
    /// small collection holds. Pages and live updates may still include other documents.
    pub fn narrow(&mut self, collection: &str, prefix: &str) {
        self.narrow_to(collection, &[prefix.to_owned()]);
    }

    /// Like [`ChangeStream::narrow`], for the keys with any of these prefixes. None may begin with another.
    #[doc(hidden)]
    pub fn narrow_to(&mut self, collection: &str, prefixes: &[String]) {
        self.wanted = Some(Wanted { collection: collection.into(), prefixes: prefixes.into() });
        self.catch_up = CatchUp::Undecided;
    }

    /// Lets pages skip all updates up to `until` except these, which may be in any order. A seek ends that.
    #[doc(hidden)]
    pub fn select(&mut self, mut sequences: Vec<u64>, until: u64) {
        sequences.retain(|sequence| (self.cursor + 1..=until).contains(sequence));
        sequences.sort_unstable();
        self.catch_up = CatchUp::Selected(Selection { sequences: sequences.into(), until });
    }

    /// Reads up to `limit` updates after the cursor from the index, and moves the cursor past them.
    pub async fn next_page(&mut self, limit: usize) -> Result<ChangePage, Stopped> {
        if let Some(page) = self.next_selected(limit).await? {
            return Ok(page);
        }

        // Subscribe before reading, so that no update falls between the page and the live updates.
        self.live = self.live.resubscribe();
        let cursor = self.cursor;
        let read = move |engine: &ServerEngine| {
            let changes = engine.changes_since(cursor, limit);
            let has_more = changes.len() == limit;
            ChangePage::new(engine, cursor, changes, has_more)
        };
        let (page, expiries) = with_expiries(&self.handle, read).await?;

        self.expiries = expiries;
        self.cursor = match page.changes.last() {
            Some(last) if page.has_more => last.sequence,
            _ => page.latest,
        };
        Ok(page)
    }

    /// Like [`ChangeStream::next_page`], with only the live documents that have several changes. Skipping the others
    /// costs almost nothing, which matters during an import.
    pub(crate) async fn next_edited(&mut self, limit: usize) -> Result<ChangePage, Stopped> {
        self.live = self.live.resubscribe();
        let cursor = self.cursor;
        let read = move |engine: &ServerEngine, _| {
            let (changes, last) = engine.edited_since(cursor, 0, limit);
            (ChangePage::new(engine, cursor, changes, last.is_some()), last)
        };

        let (page, last) = self.handle.query(read).await?;
        self.cursor = last.unwrap_or(page.latest);
        Ok(page)
    }

    /// Whether an update of the last page, or a live update, is a delete that a deadline has caused.
    #[must_use]
    pub fn has_expired(&self, summary: &Summary) -> bool {
        summary.deleted
            && (self.expiries.binary_search(&summary.sequence).is_ok() || self.handle.was_expiry(summary.sequence))
    }

    /// Waits for the next live update. Cancel safe.
    pub async fn recv(&mut self) -> Result<Summary, RecvError> {
        loop {
            let summary = self.live.recv().await?;
            if self.advance(&summary) {
                return Ok(summary);
            }
        }
    }

    /// Like [`ChangeStream::recv`], but fails instead of waiting.
    pub fn try_recv(&mut self) -> Result<Summary, TryRecvError> {
        loop {
            let summary = self.live.try_recv()?;
            if self.advance(&summary) {
                return Ok(summary);
            }
        }
    }

    /// Waits for an update without moving the cursor. Continue with [`ChangeStream::next_page`].
    pub(crate) async fn changed(&mut self) -> Result<(), Stopped> {
        match self.live.recv().await {
            Ok(_) | Err(RecvError::Lagged(_)) => Ok(()),
            Err(RecvError::Closed) => Err(Stopped),
        }
    }

    /// Reads the next page of the selection, or returns `None` without one.
    async fn next_selected(&mut self, limit: usize) -> Result<Option<ChangePage>, Stopped> {
        if matches!(self.catch_up, CatchUp::Undecided)
            && let Some(wanted) = &self.wanted
        {
            let selection = Selection::find(&self.handle, wanted, self.cursor).await?;
            self.catch_up = selection.map_or(CatchUp::WholeFeed, CatchUp::Selected);
        }
        let CatchUp::Selected(Selection { sequences, until }) = &mut self.catch_up else { return Ok(None) };

        let cursor = self.cursor;
        let due: Vec<u64> = sequences.iter().take(limit).copied().collect();
        let count = due.len();
        let last = due.last().copied();
        let read = move |engine: &ServerEngine| {
            // An ordinary page always follows, for the updates after the selection.
            let has_more = true;
            ChangePage::new(engine, cursor, Selection::updates(engine, &due), has_more)
        };
        let (page, expiries) = with_expiries(&self.handle, read).await?;

        self.expiries = expiries;
        sequences.drain(..count);
        if sequences.is_empty() {
            self.cursor = *until;
            self.catch_up = CatchUp::WholeFeed;
        } else {
            self.cursor = last.unwrap_or(cursor);
        }
        Ok(Some(page))
    }

    /// Moves the cursor to a live update. Returns false if a page has already covered it.
    fn advance(&mut self, summary: &Summary) -> bool {
        let is_new = summary.sequence > self.cursor;
        self.cursor = self.cursor.max(summary.sequence);
        is_new
    }
}

/// Runs `read` on the driver's task. Also returns the sequence numbers of the expiries in its page.
async fn with_expiries(
    handle: &Handle,
    read: impl FnOnce(&ServerEngine) -> ChangePage + Send + 'static,
) -> Result<(ChangePage, Vec<u64>), Stopped> {
    let query = move |engine: &ServerEngine, _| {
        let page = read(engine);
        let expiries =
            page.changes.iter().filter(|update| engine.has_expired(update)).map(|update| update.sequence).collect();
        (page, expiries)
    };
    handle.query(query).await
}

#[cfg(test)]
mod tests {
    use knot_engine::documents::{DocumentId, Scope};
    use knot_engine::{Etag, Wall};

    use super::*;
    use crate::handle::FEED_EVENTS_MAX;

    fn update(sequence: u64) -> Summary {
        let id = DocumentId::new(Scope::Global, "notes", "a").unwrap();
        Summary { id, etag: Etag([0; 16]), deleted: false, revived: false, sequence, modified: Wall(0), changes: 1 }
    }

    #[tokio::test]
    async fn skips_covered_updates_and_keeps_its_cursor_on_lag() {
        let (handle, _commands, feed) = Handle::new();
        let mut changes = handle.changes(2);
        for sequence in 1..=3 {
            feed.send(update(sequence)).unwrap();
        }
        assert_eq!(changes.recv().await.unwrap().sequence, 3);
        assert!(matches!(changes.try_recv(), Err(TryRecvError::Empty)));
        for sequence in (4..).take(FEED_EVENTS_MAX + 1) {
            feed.send(update(sequence)).unwrap();
        }
        assert!(matches!(changes.recv().await, Err(RecvError::Lagged(_))));
        assert_eq!(changes.cursor(), 3);
    }
}
