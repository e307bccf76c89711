//! Finds out whether this node holds a peer's heads of a document, without opening it.
//!
//! The index has only the local heads, so it cannot tell a peer that is ahead from one that is behind. A peer that is
//! behind does not know the local heads either, and would answer a request with its whole history.
//!
//! A search reads the stored log backwards, in pages of growing size, until it has found all of the peer's heads. On
//! the way it collects *landmarks*: the changes at distances 2, 4, 8 and so on from the end. If a head is missing, a
//! repair request names these, so that the peer can find the common history.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::api::LoadId;
use crate::documents::{Document, DocumentId};
use crate::identity::ChangeHash;
use crate::knob;
use crate::replication::store::Store;
use crate::replication::store::outbox::{Effect, LoadPurpose, Ticket};
use crate::replication::store::records::{DocKey, StoredChange, changes_between};
use crate::wire::DocumentHeads;

/// The most searches that read from storage at once.
const READING_MAX: usize = 16;
/// The size of the first page. Each later page doubles it, up to the maximum.
const FIRST_PAGE_CHANGES: u32 = 16;
const PAGE_CHANGES_MAX: u32 = 256;
/// If the peer is ahead, the search finds nothing. It gives up after this much of the log.
const SEARCHED_CHANGES_MAX: u32 = 4_096;
const SEARCHED_BYTES_MAX: usize = 4 << 20;

/// The searches in progress.
#[derive(Debug, Default)]
pub(crate) struct Searches {
    waiting: VecDeque<AncestorSearch>,
    reading: BTreeMap<LoadId, AncestorSearch>,
}

#[derive(Debug)]
struct AncestorSearch {
    ticket: Ticket,
    document: DocumentId,
    key: DocKey,
    /// The peer's heads that have not been found.
    unseen: Vec<ChangeHash>,
    /// The log indexes that are left to read.
    left: std::ops::Range<u32>,
    /// The length of the log when the search began.
    end: u32,
    /// The number of changes to read next.
    page: u32,
    /// The bytes that were read so far.
    bytes: usize,
    landmarks: Vec<ChangeHash>,
}

impl Searches {
    /// Starts a search for a peer's `heads`, which ends in [`Effect::Searched`].
    pub(crate) fn start(&mut self, store: &mut Store, ticket: Ticket, (document, heads): DocumentHeads) {
        let key = store.index().key(&document);
        let stored = store.index().record(&key).map_or(0..0, |record| record.base.changes..record.changes);
        let first = stored.start.max(stored.end.saturating_sub(SEARCHED_CHANGES_MAX));
        self.waiting.push_back(AncestorSearch {
            ticket,
            document,
            key,
            unseen: heads,
            left: first..stored.end,
            end: stored.end,
            page: knob!("piece_changes", FIRST_PAGE_CHANGES),
            bytes: 0,
            landmarks: Vec::new(),
        });
        self.proceed(store);
    }

    /// `is_complete` is false if the load has stopped at its limit of bytes.
    pub(crate) fn on_loaded<D: Document>(
        &mut self,
        store: &mut Store,
        load: LoadId,
        rows: &[(Bytes, Bytes)],
        is_complete: bool,
    ) {
        let mut search = self.reading.remove(&load).expect("each load is answered once");
        if search.read::<D>(rows, is_complete).is_none() {
            search.give_up();
        }
        self.waiting.push_front(search);
        self.proceed(store);
    }

    pub(crate) fn on_load_failed(&mut self, store: &mut Store, load: LoadId) {
        let mut search = self.reading.remove(&load).expect("each load is answered once");
        search.give_up();
        self.waiting.push_front(search);
        self.proceed(store);
    }

    fn proceed(&mut self, store: &mut Store) {
        while self.reading.len() < READING_MAX
            && let Some(search) = self.waiting.pop_front()
        {
            if search.is_finished() {
                let AncestorSearch { ticket, document, unseen, landmarks, .. } = search;
                let landmarks = (!unseen.is_empty()).then_some(landmarks);
                store.outbox.emit(Effect::Searched { ticket, document, landmarks });
            } else {
                let query =
                    changes_between(&search.key, search.page_start(), search.left.end, store.limits().window_bytes);
                self.reading.insert(store.outbox.load(query, LoadPurpose::Ancestors), search);
            }
        }
    }
}

impl AncestorSearch {
    fn is_finished(&self) -> bool {
        self.unseen.is_empty() || self.left.is_empty() || self.bytes > SEARCHED_BYTES_MAX
    }

    /// Ends the search. The heads that it has not found count as missing.
    fn give_up(&mut self) {
        self.left = 0..0;
    }

    /// The start of the next page.
    fn page_start(&self) -> u32 {
        self.left.end.saturating_sub(self.page).max(self.left.start)
    }

    /// Looks through a loaded page. Returns `None` if a row is corrupt, or a trim has removed it.
    fn read<D: Document>(&mut self, rows: &[(Bytes, Bytes)], is_complete: bool) -> Option<()> {
        self.bytes += rows.iter().map(|(_, row)| row.len()).sum::<usize>();
        if !is_complete && self.page > 1 {
            // The rows lack the end of the page, which is needed first. Try again with a smaller page.
            self.page = u32::try_from(rows.len() / 2).ok()?.clamp(1, self.page / 2);
            return Some(());
        }

        let page = self.page_start()..self.left.end;
        if rows.len() != page.len() {
            return None;
        }
        for ((key, row), index) in rows.iter().zip(page.clone()).rev() {
            let change = StoredChange::read(key, row).filter(|change| change.order == index)?;
            let hash = D::reread(&change.chunk).ok()?.hash;
            self.unseen.retain(|head| *head != hash);
            let distance = self.end - index;
            if distance > 1 && distance.is_power_of_two() {
                self.landmarks.push(hash);
            }
        }

        self.left.end = page.start;
        self.page = (2 * self.page).min(PAGE_CHANGES_MAX);
        Some(())
    }
}
