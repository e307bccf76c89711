//! Keeps the old log that a rebuild has replaced, verbatim, until each of its writes is present, replayed or dismissed.
//!
//! A [rebuild](super::rebuild) moves the rows to other keys, so they take no more room than before. Each old log
//! belongs to an [entry](super::unplaced), which an operator can see, and is removed with it.
//!
//! A [`KeptReader`] reads the log for its replay, with one load for each job. It first outlines the log. It then loads
//! a short one whole, and of a long one the [`Windows`] that the replay wants.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::documents::lineage::ActorBytes;
use crate::documents::replay::{LoggedChange, OldLog, Replay, Windows};
use crate::documents::{ChangeHeader, Document, DocumentId, Lineage};
use crate::faults::Faults;
use crate::replication::store::decode::{StoredLog, content_at};
use crate::replication::store::meta::KEPT;
use crate::replication::store::outline::Outline;
use crate::replication::store::paged::page_bytes;
use crate::replication::store::records::{DocKey, StoredChange, change_key};
use crate::storage::{Query, Table, Write};

/// A log that cannot be read in windows is held in memory. A larger one is listed instead of replayed.
const WHOLE_BYTES_MAX: usize = 256 << 20;

/// What an entry knows of its log without reading it. Stored.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct KeptLog {
    /// Names the rows. It is the number that the entry had at first.
    pub(super) number: u64,
    /// The log indexes of the rows.
    pub(super) rows: Range<u32>,
    /// The number of leading changes that are known to apply.
    pub(super) verified: u32,
    pub(super) actors: BTreeMap<ActorBytes, KeptActor>,
    /// False if only an operator can place its edits.
    pub(super) is_mergeable: bool,
    /// Whether a late change has set or removed the deadline.
    pub(super) renews: bool,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct KeptActor {
    /// The sequence number of its last change that the new log has taken over. The later ones are late.
    pub(super) taken: u64,
    pub(super) last: u64,
    /// A leaf does not learn of purged actors, so the rebuild notes them here.
    pub(super) is_purged: bool,
}

/// The job that reads an old log until its replay can write the next slice.
#[derive(Debug)]
pub(crate) struct KeptReader {
    key: DocKey,
    genesis: DocumentId,
    log: KeptLog,
    present: Lineage,
    stage: ReadingStage,
}

#[derive(Debug)]
enum ReadingStage {
    /// Reads the pages in order. `next` is the log index of the next row.
    Outlining { outline: Box<Outline>, next: u32 },
    /// Loads all rows at once.
    Whole,
    /// Collects the changes that the replay wants next, by their log indexes.
    Window { replay: Box<Replay>, chunks: BTreeMap<u32, Bytes> },
}

/// The result of a [`KeptReader`]'s job.
#[derive(Debug)]
pub(crate) enum KeptProgress {
    /// It needs another load.
    Reading(Box<KeptReader>),
    Ready(Box<Replay>),
    /// A row is damaged, or the document type has no replay.
    Unusable,
}

/// Stores the values of consecutive rows of a log, from the index `first` on.
pub(super) fn writes(number: u64, first: u32, values: Vec<Bytes>) -> impl Iterator<Item = Write> {
    let write = move |(value, order)| Write { table: Table::Meta, key: row_key(number, order), value: Some(value) };
    values.into_iter().zip(first..).map(write)
}

pub(super) fn removals(number: u64, rows: Range<u32>) -> impl Iterator<Item = Write> {
    rows.map(move |order| Write { table: Table::Meta, key: row_key(number, order), value: None })
}

fn row_key(number: u64, order: u32) -> Bytes {
    [KEPT, &number.to_be_bytes(), &order.to_be_bytes()].concat().into()
}

impl KeptLog {
    /// The actors with a change that the document has neither merged nor replayed.
    pub(super) fn lacked_by(&self, present: &Lineage) -> impl Iterator<Item = &ActorBytes> {
        self.actors
            .iter()
            .filter(|(actor, kept)| present.progress(actor).increments < kept.last)
            .map(|(actor, _)| actor)
    }

    /// Whether an earlier replay may have listed one of these actors' late changes.
    pub(super) fn may_be_listed(&self, present: &Lineage, actors: &BTreeSet<ActorBytes>) -> bool {
        self.actors.iter().any(|(actor, kept)| actors.contains(actor) && present.progress(actor).conflicts > kept.taken)
    }

    /// Whether the document still has what the late changes build on. If not, it may be another one of that name.
    pub(super) fn has_foundation(&self, present: &Lineage, purged: &BTreeSet<ActorBytes>) -> bool {
        self.actors.iter().all(|(actor, kept)| purged.contains(actor) || present.progress(actor).fields >= kept.taken)
    }

    fn is_late(&self, header: &ChangeHeader) -> bool {
        self.actors.get(&header.actor.0[..]).is_some_and(|kept| header.seq > kept.taken)
    }
}

impl KeptReader {
    /// Continues a `replay` that wants further changes, or else begins one. `present` describes the present document.
    pub(super) fn new<D: Document>(
        key: DocKey,
        genesis: DocumentId,
        log: KeptLog,
        present: Lineage,
        replay: Option<Box<Replay>>,
    ) -> Self {
        let stage = match replay {
            Some(replay) => ReadingStage::Window { replay, chunks: BTreeMap::new() },
            None => {
                let outline = Box::new(Outline::new(&D::genesis_hash(&genesis)));
                ReadingStage::Outlining { outline, next: log.rows.start }
            }
        };
        Self { key, genesis, log, present, stage }
    }

    /// The rows that the next job needs.
    pub(super) fn query(&self) -> Query {
        let (rows, bytes_max) = match &self.stage {
            ReadingStage::Outlining { next, .. } => (*next..self.log.rows.end, page_bytes()),
            ReadingStage::Whole => (self.log.rows.clone(), WHOLE_BYTES_MAX),
            ReadingStage::Window { replay, chunks } => {
                let missing = || replay.wanted().iter().copied().filter(|order| !chunks.contains_key(order));
                (missing().min().unwrap_or(0)..missing().max().map_or(0, |last| last + 1), page_bytes())
            }
        };
        let [start, end] = [rows.start, rows.end].map(|order| row_key(self.log.number, order));
        Query { table: Table::Meta, start, end, bytes_max }
    }

    pub(crate) fn run<D: Document>(self: Box<Self>, rows: Vec<(Bytes, Bytes)>) -> KeptProgress {
        catch_unwind(AssertUnwindSafe(|| self.read::<D>(rows))).ok().flatten().unwrap_or(KeptProgress::Unusable)
    }

    fn read<D: Document>(mut self: Box<Self>, rows: Vec<(Bytes, Bytes)>) -> Option<KeptProgress> {
        // Each load begins at a row that must exist.
        if rows.first()?.0 != self.query().start {
            return None;
        }
        let as_change =
            |(key, value): (Bytes, Bytes)| Some((change_key(&self.key, u32::from_be_bytes(*key.last_chunk()?)), value));
        let rows: Vec<_> = rows.into_iter().map(as_change).collect::<Option<_>>()?;

        self.stage = match std::mem::replace(&mut self.stage, ReadingStage::Whole) {
            ReadingStage::Whole => return self.open_whole::<D>(&rows),
            ReadingStage::Outlining { mut outline, next } => {
                outline.extend::<D>(&rows)?;
                let next = next + u32::try_from(rows.len()).ok()?;
                if next < self.log.rows.end {
                    ReadingStage::Outlining { outline, next }
                } else if let Some(windows) = self.windows_of(&outline) {
                    let mut base: D = content_at(&self.genesis, outline.base_snapshot()).ok()?;
                    let replay = Box::new(Replay::in_windows(base.as_automerge()?, windows)?);
                    ReadingStage::Window { replay, chunks: BTreeMap::new() }
                } else if rows.len() == self.log.rows.len() {
                    return self.open_whole::<D>(&rows);
                } else {
                    ReadingStage::Whole
                }
            }
            ReadingStage::Window { replay, chunks } => read_window(replay, chunks, &rows)?,
        };

        match self.stage {
            ReadingStage::Window { replay, .. } if replay.wanted().is_empty() => Some(KeptProgress::Ready(replay)),
            ReadingStage::Outlining { .. } | ReadingStage::Whole | ReadingStage::Window { .. } => {
                Some(KeptProgress::Reading(self))
            }
        }
    }

    /// Returns `None` for a short log.
    fn windows_of(&self, outline: &Outline) -> Option<Windows> {
        let changes = outline.applied().map(|change| LoggedChange {
            index: change.order,
            header: change.header.clone(),
            bytes: change.bytes,
            is_late: self.log.is_late(&change.header),
        });
        Windows::new(changes.collect(), &self.present)
    }

    fn open_whole<D: Document>(&self, rows: &[(Bytes, Bytes)]) -> Option<KeptProgress> {
        if rows.len() != self.log.rows.len() {
            return None;
        }

        let stored = StoredLog::read::<D>(rows, None, &D::genesis_hash(&self.genesis), Faults::default())?;
        let mut document: D = stored.content(&self.genesis, self.log.verified, |_| true)?;
        let old = OldLog::new(document.as_automerge()?, &|header| self.log.is_late(header))?;
        Some(KeptProgress::Ready(Box::new(Replay::new(old))))
    }
}

/// Adds the wanted `rows` to `chunks`, and gives those to the replay once it has all. `None` if a row is damaged.
fn read_window(
    mut replay: Box<Replay>,
    mut chunks: BTreeMap<u32, Bytes>,
    rows: &[(Bytes, Bytes)],
) -> Option<ReadingStage> {
    // The changes of concurrent branches lie between the wanted ones.
    let wanted: BTreeSet<u32> = replay.wanted().iter().copied().collect();
    for (key, value) in rows {
        let StoredChange { order, chunk, .. } = StoredChange::read(key, value)?;
        if wanted.contains(&order) {
            chunks.insert(order, chunk);
        }
    }

    if chunks.len() == wanted.len() {
        let window: Vec<Bytes> = replay.wanted().iter().filter_map(|order| chunks.remove(order)).collect();
        if replay.read(&window).is_none() {
            return Some(ReadingStage::Whole);
        }
    }
    Some(ReadingStage::Window { replay, chunks })
}
