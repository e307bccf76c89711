//! The *board*: a ring buffer of the latest updates of documents, which the open change feeds share.
//!
//! [`Routes`] tells which feeds an update concerns, and the board *offers* it to those. A feed's pending updates are a
//! range of the board, so a slow reader costs no memory of its own. The range may include updates that were not offered
//! to it.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use knot_engine::Summary;
use knot_node::handle::FEED_EVENTS_MAX;
use tokio::sync::Notify;
use tokio::sync::broadcast::error::TryRecvError;

use super::routes::{Interest, Reading, Routes};

#[derive(Debug, Default)]
pub(super) struct Board {
    pub(super) routes: Routes,
    /// The latest updates, oldest first. There are at most [`FEED_EVENTS_MAX`].
    updates: VecDeque<Summary>,
    /// The position after the last update. Positions count all updates, also dropped and missed ones.
    end: u64,
    feeds: BTreeMap<u64, Inbox>,
    last_number: u64,
    is_closed: bool,
}

/// The positions that one feed has yet to take, and the way to wake it.
#[derive(Debug)]
struct Inbox {
    pending: Range<u64>,
    wake: Arc<Notify>,
}

impl Board {
    /// Returns the number of the new feed.
    pub(super) fn add(&mut self, interest: Interest, wake: Arc<Notify>) -> u64 {
        self.last_number += 1;
        self.routes.add(self.last_number, interest);
        self.feeds.insert(self.last_number, Inbox { pending: 0..0, wake });
        self.last_number
    }

    pub(super) fn remove(&mut self, number: u64) {
        self.routes.remove(number);
        self.feeds.remove(&number);
    }

    /// Appends an update, and offers it to the feeds that it concerns. Returns the idle ones, which the caller wakes.
    pub(super) fn push(&mut self, summary: Summary, reading: &Reading) -> Vec<Arc<Notify>> {
        let position = self.end..self.end + 1;
        let mut idle = Vec::new();
        self.routes.for_each_concerned(&summary.id, reading, |number| {
            idle.extend(self.feeds.get_mut(&number).and_then(|inbox| inbox.offer(&position)));
        });

        if self.updates.len() == FEED_EVENTS_MAX {
            self.updates.pop_front();
        }
        self.updates.push_back(summary);
        self.end = position.end;
        idle
    }

    /// The missed updates may concern any feed, so all of them have fallen behind.
    pub(super) fn on_missed(&mut self, count: u64) {
        let positions = self.end..self.end + count;
        self.updates.clear();
        self.end = positions.end;

        for inbox in self.feeds.values_mut() {
            if let Some(wake) = inbox.offer(&positions) {
                wake.notify_one();
            }
        }
    }

    pub(super) fn close(&mut self) {
        self.is_closed = true;
        for inbox in self.feeds.values() {
            inbox.wake.notify_one();
        }
    }

    /// Takes the feed's next pending update. The feed has lagged if the board has dropped that update.
    pub(super) fn take(&mut self, number: u64) -> Result<Summary, TryRecvError> {
        let start = self.end - self.updates.len() as u64;
        let pending = &mut self.feeds.get_mut(&number).ok_or(TryRecvError::Closed)?.pending;
        if !pending.is_empty() && pending.start < start {
            return Err(TryRecvError::Lagged(start - pending.start));
        }

        // Iterating consumes the pending positions.
        for position in pending {
            if let Ok(index) = usize::try_from(position - start)
                && let Some(update) = self.updates.get(index)
                && self.routes.covers(number, &update.id)
            {
                return Ok(update.clone());
            }
        }
        Err(if self.is_closed { TryRecvError::Closed } else { TryRecvError::Empty })
    }

    pub(super) fn skip_pending(&mut self, number: u64) {
        self.feeds.entry(number).and_modify(|inbox| inbox.pending = 0..0);
    }

    /// The sequence number of the latest update, unless the feed has pending ones.
    pub(super) fn caught_up_to(&self, number: u64) -> Option<u64> {
        if !self.feeds.get(&number)?.pending.is_empty() {
            return None;
        }
        self.updates.back().map(|last| last.sequence)
    }
}

impl Inbox {
    /// Extends the pending range over `positions`. Returns what wakes the feed, if it had nothing to do.
    fn offer(&mut self, positions: &Range<u64>) -> Option<Arc<Notify>> {
        let was_idle = self.pending.is_empty();
        if was_idle {
            self.pending.start = positions.start;
        }
        self.pending.end = positions.end;
        was_idle.then(|| self.wake.clone())
    }
}

#[cfg(test)]
mod tests {
    use knot_engine::documents::{DocumentId, Scope};
    use knot_engine::{Etag, Wall};
    use serde_json::json;

    use super::*;
    use crate::documents::search::Filter;

    fn id(collection: &str, key: &str) -> DocumentId {
        DocumentId::new(Scope::Global, collection, key).unwrap()
    }

    /// Returns the number of feeds that the update wakes.
    fn push(board: &mut Board, id: DocumentId, reading: &Reading) -> usize {
        let (etag, sequence, modified) = (Etag([0; 16]), board.end + 1, Wall(0));
        let summary = Summary { id, etag, deleted: false, revived: false, sequence, modified, changes: 1 };
        board.push(summary, reading).len()
    }

    fn add(board: &mut Board, collection: Option<&str>, prefixes: &[&str], condition: Option<&str>) -> u64 {
        let keys = prefixes.iter().map(ToString::to_string).collect::<Vec<_>>().into();
        let filter = condition.and_then(|text| Filter::parse(&[text.to_owned()]).unwrap()).map(Arc::new);
        board.add(Interest { collection: collection.map(str::to_owned), keys, filter }, Arc::default())
    }

    fn keys(board: &mut Board, feed: u64) -> Vec<String> {
        std::iter::from_fn(|| board.take(feed).ok()).map(|update| update.id.key().to_owned()).collect()
    }

    #[test]
    fn a_write_wakes_only_the_feeds_that_it_concerns() {
        let mut board = Board::default();
        for n in 0..500 {
            add(&mut board, Some(&format!("other{n}")), &[""], None);
            add(&mut board, Some("chat"), &[&format!("u{n}:"), "public:"], None);
            add(&mut board, Some("chat"), &[""], Some(&format!("room.eq.r{n}")));
            add(&mut board, Some("chat"), &[""], Some(&format!("at.lt.-{n}")));
        }
        let value = |room: &str| Reading::Value(json!({"room": room, "at": 1}));
        assert_eq!(push(&mut board, id("chat", "u500:a"), &value("r500")), 0);
        assert_eq!(push(&mut board, id("chat", "u7:a"), &value("r7")), 2);
        assert_eq!(push(&mut board, id("chat", "x"), &Reading::Absent), 0);
        assert_eq!(push(&mut board, id("chat", "x"), &Reading::Unknown), 999);
        assert_eq!(push(&mut board, id("other3", "x"), &Reading::Unknown), 1);
    }

    #[test]
    fn a_feed_gets_every_key_under_its_prefixes() {
        const TEXTS: [&str; 9] = ["a", "aa", "aab", "ab", "abé", "abè", "b", "ba", "é"];
        let mut board = Board::default();
        let feeds = TEXTS.map(|prefix| add(&mut board, (prefix != "ab").then_some("c"), &[prefix], None));
        TEXTS.iter().for_each(|key| _ = push(&mut board, id("c", key), &Reading::Absent));
        for (feed, prefix) in feeds.into_iter().zip(TEXTS) {
            assert!(keys(&mut board, feed).iter().eq(TEXTS.iter().filter(|key| key.starts_with(prefix))), "{prefix}");
        }
    }

    #[test]
    fn a_watched_document_is_offered_although_it_does_not_match() {
        let (mut board, done) = (Board::default(), Reading::Value(json!({"done": true})));
        let feed = add(&mut board, Some("c"), &[""], Some("done.eq.false"));
        board.routes.watch(feed, &id("c", "a"));
        ["b", "a", "d"].iter().for_each(|key| _ = push(&mut board, id("c", key), &done));
        assert_eq!(
            (board.caught_up_to(feed), keys(&mut board, feed), board.caught_up_to(feed)),
            (None, vec!["a".into()], Some(3))
        );
        board.routes.unwatch(feed, &id("c", "a"));
        assert_eq!(push(&mut board, id("c", "a"), &done), 0);
        board.routes.drop_filter(feed);
        assert_eq!(push(&mut board, id("c", "b"), &done), 1);
    }

    #[test]
    fn only_a_feed_with_an_old_pending_update_falls_behind() {
        let mut board = Board::default();
        let [busy, idle] = ["busy", "idle"].map(|collection| add(&mut board, Some(collection), &[""], None));
        (0..=FEED_EVENTS_MAX).for_each(|_| _ = push(&mut board, id("busy", "a"), &Reading::Absent));
        assert_eq!([board.take(busy), board.take(idle)], [Err(TryRecvError::Lagged(1)), Err(TryRecvError::Empty)]);
        board.skip_pending(busy);
        board.on_missed(2);
        assert_eq!([board.take(busy), board.take(idle)], [Err(TryRecvError::Lagged(2)), Err(TryRecvError::Lagged(2))]);
    }
}
