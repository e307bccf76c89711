//! One of the engine's documents with its log, as a server holds it.
//!
//! This is the implementation that the reference model judges. The *log* is the graph of the document's changes. A
//! *cut* is a prefix of the changes that a snapshot can replace.

use bytes::Bytes;
use knot_engine::documents::{Actor, Authored, AutomergeDocument, Cut, Document, Edit, Judgement, Log, judge};
use knot_engine::{Boot, NodeId, Wall};

use super::{Reading, Rejection, describe};
use crate::Backend;
use crate::edits::{Expected, predict};
use crate::replica::id;

#[derive(Clone, Debug)]
pub(super) struct LoggedDocument {
    pub(super) log: Log,
    document: AutomergeDocument,
    /// The number of changes that a snapshot has replaced.
    pub(super) cut: u32,
}

pub(super) fn actor(replica: usize) -> Actor {
    Actor::new(NodeId([u8::try_from(replica + 1).unwrap_or(u8::MAX); 16]), &Boot([9; 16]), &id(), 0)
}

pub(super) fn wrong<T>(why: String) -> Result<T, Rejection> {
    Err(Rejection::Wrong(why))
}

impl LoggedDocument {
    pub(super) fn new() -> Self {
        Self { log: Log::new(&AutomergeDocument::genesis_hash(&id())), document: AutomergeDocument::new(&id()), cut: 0 }
    }

    /// Loads verified changes at once, as a restart does.
    pub(super) fn load(mut self, changes: &[&Authored]) -> Result<Self, Rejection> {
        for change in changes {
            self.log.push(&change.header, None);
        }
        self.document.apply(&chunks(changes)).or_else(|why| wrong(format!("the changes do not load: {why}")))?;
        Ok(self)
    }

    /// Loads changes as if each were a page of a long log. The document drops all that it may before each, and resumes
    /// from a checkpoint before the last.
    #[cfg(feature = "self-checks")]
    pub(super) fn load_in_pages(changes: &[&Authored]) -> Result<Self, Rejection> {
        let mut log = Log::new(&AutomergeDocument::genesis_hash(&id()));
        for change in changes {
            log.push(&change.header, None);
        }
        let document = crate::pages::load_in_pages(changes, changes.len() - 1)
            .or_else(|why| wrong(format!("the changes do not load in pages: {why:?}")))?;
        Ok(Self { log, document, cut: 0 })
    }

    /// Verifies a peer's change. `None` if the change needs history from before the snapshot.
    pub(super) fn receive(self, change: &Authored) -> Result<Option<Self>, Rejection> {
        let Self { mut log, document, cut } = self;
        let judgement = judge(&log, &change.header);
        if !log.suffices_for(&change.header) || matches!(judgement, Judgement::Orphan { .. }) {
            return Ok(None);
        }
        match document.trial(std::slice::from_ref(&change.chunk)) {
            Ok(trial) if trial.refused.is_empty() && judgement == Judgement::Admit => {
                log.push(&change.header, None);
                Ok(Some(Self { log, document: trial.document, cut }))
            }
            trial => wrong(format!("a change is refused: {judgement:?}, {:?}", trial.map(|trial| trial.refused))),
        }
    }

    fn exists(&self) -> bool {
        !self.log.is_empty() && !self.log.is_deleted()
    }

    pub(super) fn read(&mut self) -> Reading {
        if self.exists() {
            Reading::present(self.document.value(), self.document.conflicts())
        } else {
            Reading::default()
        }
    }

    /// Checks law 1: the same writes read the same. `how` tells the report how this replica came to hold them.
    pub(super) fn expect(&mut self, expected: &Reading, how: &str) -> Result<(), Rejection> {
        let reading = self.read();
        if reading == *expected { Ok(()) } else { wrong(format!("{how}, {expected} reads as {reading}")) }
    }

    /// Applies a valid edit, and checks that the replica then reads what the RFCs prescribe.
    pub(super) fn edit(&mut self, actor: &Actor, before: &Reading, edit: &Edit) -> Result<Option<Authored>, Rejection> {
        let context = || format!("{} on {before}", describe(edit));
        let is_new = !self.exists();

        // A search of the whole document must find no more to write than the usual, local one.
        #[cfg(feature = "self-checks")]
        let thorough_change = {
            let mut thorough = self.document.clone();
            thorough.suspect_everything();
            thorough.edit(actor, edit, is_new, Wall(1_000))
        };
        let change = self.document.edit(actor, edit, is_new, Wall(1_000));
        #[cfg(feature = "self-checks")]
        if change != thorough_change {
            return wrong(format!("{} gives another change after a thorough search", context()));
        }

        let change = change.or_else(|why| wrong(format!("{} is refused: {why}", context())))?;
        if let Some(change) = &change {
            self.log.push(&change.header, None);
        }

        let shown = if self.exists() { Expected::Value(self.document.value()) } else { Expected::Deleted };
        if shown != predict(before.value.as_ref(), edit, Backend::Automerge) {
            return wrong(format!("{} gives {}", context(), self.read()));
        }
        Ok(change)
    }

    /// Every cut that the log allows, the latest first.
    pub(super) fn cuts(&self) -> Vec<Cut> {
        let mut cuts: Vec<Cut> = (0..self.log.len()).filter_map(|lag| self.log.cut(lag)).collect();
        cuts.dedup();
        cuts
    }

    /// This replica after compacting, and after a restart or trim at the cut. `changes` is its whole log. `None` if the
    /// document declines.
    pub(super) fn snapshot(&self, cut: &Cut, changes: &[&Authored]) -> Result<Option<[Self; 2]>, Rejection> {
        let mut compacted = self.document.clone();
        let Some(kept) = compacted.compact(cut) else { return Ok(None) };
        let Some(mut resumed) = AutomergeDocument::resume(&id(), cut, &kept) else {
            return wrong(format!("the snapshot of {} changes does not load", cut.changes()));
        };
        let later = chunks(&changes[cut.changes() as usize..]);
        resumed.apply(&later).or_else(|why| wrong(format!("the changes after a snapshot do not load: {why}")))?;
        Ok(Some([compacted, resumed].map(|document| Self { log: self.log.since(cut), document, cut: cut.changes() })))
    }
}

fn chunks(changes: &[&Authored]) -> Vec<Bytes> {
    changes.iter().map(|change| change.chunk.clone()).collect()
}
