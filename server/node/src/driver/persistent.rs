//! The driver's persistent state: answered handshakes. It is written with the engine's next batch, or alone after a
//! few seconds.
//!
//! The server remembers a digest of each handshake that it has answered, so that it refuses a replay even after a
//! restart. The digests are stored in *pages*, each in one of a fixed number of rows, its *slot*.

use std::time::Duration;

use bytes::Bytes;
use knot_engine::{Instant, Query, Table, Write};

use super::answered::Answered;
use crate::storage::Storage;

/// The prefix of the keys of answered handshakes. The page's slot follows it.
const ANSWERED_KEY: &[u8] = b"driver/answered/";
/// The format version with which a stored page begins.
const LAYOUT: u8 = 1;
/// The first key after all that begin with `driver/`.
const END_KEY: &[u8] = b"driver0";
/// How long a change waits to share a batch with the engine.
const WRITE_AFTER: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct PersistentState {
    pub(super) answered: Answered,
    dirty_since: Option<Instant>,
}

impl PersistentState {
    /// Reads the state of the previous run. It skips unreadable records, since no data depends on them.
    pub(super) fn restore(storage: &dyn Storage) -> Self {
        let answered = Answered::default();
        let query = Query {
            table: Table::Meta,
            start: Bytes::from_static(b"driver/"),
            end: Bytes::from_static(END_KEY),
            bytes_max: usize::MAX,
        };
        let entries = storage.scan(&query).map(|scan| scan.entries).unwrap_or_default();

        for (key, value) in entries {
            if key.starts_with(ANSWERED_KEY)
                && let Some((&LAYOUT, page)) = value.split_first()
            {
                answered.restore(page);
            }
        }

        Self { answered, dirty_since: None }
    }

    pub(super) fn take_writes(&mut self) -> Vec<Write> {
        let mut writes = Vec::new();
        for (slot, page) in self.answered.take_unwritten() {
            let key = [ANSWERED_KEY, slot.to_string().as_bytes()].concat();
            let value = [&[LAYOUT][..], &page[..]].concat();
            writes.push(put_meta(key.into(), value.into()));
        }

        self.dirty_since = None;
        writes
    }

    /// Whether a change has waited long enough to be written alone. The first call that sees it starts the wait.
    pub(super) fn is_due(&mut self, now: Instant) -> bool {
        if !self.answered.is_unwritten() {
            return false;
        }
        now.since(*self.dirty_since.get_or_insert(now)) >= WRITE_AFTER
    }
}

fn put_meta(key: Bytes, value: Bytes) -> Write {
    Write { table: Table::Meta, key, value: Some(value) }
}
