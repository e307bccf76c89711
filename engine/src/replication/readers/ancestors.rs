//! Finds out whether this node holds a peer's heads of a document, without opening it.
//!
//! The index has only the local heads, so it cannot tell a peer that is ahead from one that is behind. A peer that is
//! behind does not know the local heads either, and would answer a request with its whole history.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::api::LoadId;
use crate::documents::{Document, DocumentId};
use crate::identity::ChangeHash;
use crate::replication::store::Store;
use crate::replication::store::outbox::{Effect, LoadPurpose, Ticket};
use crate::replication::store::records::{DocKey, StoredChange, changes_between};
use crate::wire::DocumentHeads;

const READING_MAX: usize = 16;
/// A search reads the log backwards, in pieces that double from the first size to the second.
const PIECE_CHANGES: (u32, u32) = (16, 256);
/// If the peer is ahead, the search finds nothing. It gives up after this much of the log.
const SEARCHED_CHANGES_MAX: u32 = 4_096;
const SEARCHED_BYTES_MAX: usize = 4 << 20;

#[derive(Debug, Default)]
pub(crate) struct Searches {
    waiting: VecDeque<Search>,
    reading: BTreeMap<LoadId, Search>,
}

#[derive(Debug)]
struct Search {
    ticket: Ticket,
    document: DocumentId,
    key: DocKey,
    /// The peer's heads that have not been found.
    unseen: Vec<ChangeHash>,
    /// The log indexes that are left to read.
    left: std::ops::Range<u32>,
    end: u32,
    piece: u32,
    bytes: usize,
    landmarks: Vec<ChangeHash>,
}

impl Searches {
    /// Ends in [`Effect::Searched`].
    pub(crate) fn start(&mut self, store: &mut Store, ticket: Ticket, (document, unseen): DocumentHeads) {
        let key = store.index().key(&document);
        let (first, end) = store.index().record(&key).map_or((0, 0), |record| (record.base.changes, record.changes));
        let (left, piece) = (first.max(end.saturating_sub(SEARCHED_CHANGES_MAX))..end, PIECE_CHANGES.0);
        let landmarks = Vec::new();
        self.waiting.push_back(Search { ticket, document, key, unseen, left, end, piece, bytes: 0, landmarks });
        self.proceed(store);
    }

    /// `rows` is `None` if the load has failed.
    pub(crate) fn on_loaded<D: Document>(
        &mut self,
        store: &mut Store,
        load: LoadId,
        rows: Option<(&[(Bytes, Bytes)], bool)>,
    ) {
        let mut search = self.reading.remove(&load).expect("each load is answered once");
        if rows.and_then(|(rows, is_complete)| search.read::<D>(rows, is_complete)).is_none() {
            search.left = 0..0;
        }
        self.waiting.push_front(search);
        self.proceed(store);
    }

    fn proceed(&mut self, store: &mut Store) {
        while let Some(search) = self.waiting.pop_front_if(|_| self.reading.len() < READING_MAX) {
            if search.unseen.is_empty() || search.left.is_empty() || search.bytes > SEARCHED_BYTES_MAX {
                let Search { ticket, document, unseen, landmarks, .. } = search;
                let landmarks = (!unseen.is_empty()).then_some(landmarks);
                store.outbox.emit(Effect::Searched { ticket, document, landmarks });
            } else {
                let query = changes_between(&search.key, search.from(), search.left.end, store.limits().window_bytes);
                self.reading.insert(store.outbox.load(query, LoadPurpose::Ancestors), search);
            }
        }
    }
}

impl Search {
    /// The start of the next piece.
    fn from(&self) -> u32 {
        self.left.end.saturating_sub(self.piece).max(self.left.start)
    }

    /// `None` if a row is corrupt, or a trim has removed it.
    fn read<D: Document>(&mut self, rows: &[(Bytes, Bytes)], is_complete: bool) -> Option<()> {
        self.bytes += rows.iter().map(|(_, row)| row.len()).sum::<usize>();
        if !is_complete && self.piece > 1 {
            // The end of the piece is needed first.
            self.piece = u32::try_from(rows.len() / 2).ok()?.clamp(1, self.piece / 2);
            return Some(());
        }
        let piece = self.from()..self.left.end;
        (rows.len() == piece.len()).then_some(())?;
        for ((key, row), index) in rows.iter().zip(piece.clone()).rev() {
            let change = StoredChange::read(key, row).filter(|change| change.order == index)?;
            let hash = D::reread(&change.chunk).ok()?.hash;
            self.unseen.retain(|head| *head != hash);
            let back = self.end - index;
            self.landmarks.extend((back > 1 && back.is_power_of_two()).then_some(hash));
        }
        (self.left.end, self.piece) = (piece.start, (2 * self.piece).min(PIECE_CHANGES.1));
        Some(())
    }
}
