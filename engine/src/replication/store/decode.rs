//! Decodes stored rows into logs and content.
//!
//! A [`StoredLog`] needs only the headers of the changes. [`Chunks`] applies the changes themselves, which gives the
//! content.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

use super::base::Base;
use super::records::{Image, Snapshot, StoredChange};
use crate::documents::{ChangeHeader, Document, DocumentId, Log, Quarantine, Trial};
use crate::faults::{Faults, planted};
use crate::identity::ChangeHash;

/// The decoded rows of one document.
#[derive(Debug)]
pub(crate) struct StoredLog {
    pub(crate) base: Option<Base>,
    pub(crate) changes: Vec<StoredChange>,
    /// The header of each of the `changes`.
    pub(crate) headers: Vec<ChangeHeader>,
    /// None if a change lacks a dependency.
    pub(crate) log: Option<Log>,
}

impl StoredLog {
    /// Decodes the rows after `snapshot`, or all rows without one. Returns `None` if a row is corrupt or missing.
    pub(crate) fn read<D: Document>(
        rows: &[(Bytes, Bytes)],
        snapshot: Option<&Snapshot>,
        genesis: &ChangeHash,
        faults: Faults,
    ) -> Option<Self> {
        let (base, rows) = Base::split(rows, genesis);
        let snapshot = snapshot.or(base.as_ref().map(|base| &base.snapshot));
        let (changes, headers) = read_from::<D>(rows, snapshot.map_or(0, |snapshot| snapshot.cut.changes()))?;
        let log = extend_log::<D>(log_at(genesis, snapshot), &changes, &headers, faults);
        Some(Self { base, changes, headers, log })
    }

    /// Adds the next rows to the log, and keeps none of the changes. Returns `None` if a row is corrupt or missing.
    pub(crate) fn with_page<D: Document>(self, rows: &[(Bytes, Bytes)], faults: Faults) -> Option<Self> {
        let log = self.log?;
        let (changes, headers) = read_from::<D>(rows, u32::try_from(log.len()).ok()?)?;
        let log = extend_log::<D>(log, &changes, &headers, faults);
        Some(Self { base: self.base, changes: Vec::new(), headers: Vec::new(), log })
    }

    pub(crate) fn base_snapshot(&self) -> Option<&Snapshot> {
        self.base.as_ref().map(|base| &base.snapshot)
    }

    /// The content of a whole log, with only the selected changes. Those must include their ancestors.
    pub(crate) fn content<D: Document>(
        &self,
        id: &DocumentId,
        verified: u32,
        is_selected: impl Fn(&ChangeHash) -> bool,
    ) -> Option<D> {
        let log = self.log.as_ref()?;
        let changes = self.changes.iter().zip(&self.headers);
        let selected = changes.filter(|(_, header)| is_selected(&header.hash)).map(|(change, _)| change);
        let applied = selected.filter(|change| log.quarantined(change.order as usize).is_none());
        Some(Chunks::new(applied, verified).build::<D>(id, self.base_snapshot()).ok()?.document)
    }
}

/// Decodes consecutive changes from the log index `first` on. Returns `None` if a row is corrupt or missing.
pub(crate) fn read_from<D: Document>(
    rows: &[(Bytes, Bytes)],
    first: u32,
) -> Option<(Vec<StoredChange>, Vec<ChangeHeader>)> {
    let mut headers = Vec::with_capacity(rows.len());
    let mut stored = Vec::with_capacity(rows.len());
    for (key, value) in rows {
        let change = StoredChange::read(key, value)?;
        if change.order as usize != first as usize + stored.len() {
            return None;
        }
        headers.push(D::reread(&change.chunk).ok()?);
        stored.push(change);
    }
    Some((stored, headers))
}

/// The dependencies that consecutive changes have outside themselves. Whatever applies the changes before them must
/// [await](crate::documents::Page::awaited) those.
pub(crate) fn outside_deps(headers: &[ChangeHeader]) -> Vec<ChangeHash> {
    let mut deps: BTreeSet<&ChangeHash> = headers.iter().flat_map(|header| &header.deps).collect();
    for header in headers {
        deps.remove(&header.hash);
    }
    deps.into_iter().copied().collect()
}

/// The log at the snapshot's cut, or an empty one without a snapshot.
pub(crate) fn log_at(genesis: &ChangeHash, snapshot: Option<&Snapshot>) -> Log {
    snapshot.map_or_else(|| Log::new(genesis), |snapshot| Log::from_cut(genesis, &snapshot.cut))
}

/// Appends stored changes to `log`. Returns `None` if a change is a duplicate or lacks a dependency.
pub(crate) fn extend_log<D: Document>(
    mut log: Log,
    stored: &[StoredChange],
    headers: &[ChangeHeader],
    faults: Faults,
) -> Option<Log> {
    for (change, header) in stored.iter().zip(headers) {
        planted!(faults, GapAccepted, let header = &without_unknown_deps(header, &log));
        if log.contains(&header.hash) || !log.knows_all(&header.deps) {
            return None;
        }
        log.push(header, change.quarantine);
        log.record_work(header.ops, change.chunk.len());
        log.record_effect(D::deadline_effect(&change.chunk));
    }
    Some(log)
}

/// The content at the snapshot's cut, or an empty document without a snapshot.
pub(crate) fn content_at<D: Document>(genesis: &DocumentId, snapshot: Option<&Snapshot>) -> Result<D, Quarantine> {
    match snapshot {
        Some(Snapshot { cut, kept }) => D::resume(genesis, cut, kept).ok_or(Quarantine::Apply),
        None => Ok(D::new(genesis)),
    }
}

/// Encoded changes that are to be applied, in the order of their log.
#[derive(Debug, Default)]
pub(crate) struct Chunks {
    /// The changes that are already verified.
    pub(crate) trusted: Vec<Bytes>,
    /// The later changes, which must pass a trial.
    pub(crate) candidates: Vec<Bytes>,
    /// The hashes of `trusted` and then `candidates`. The list may be shorter; the load computes the rest.
    pub(crate) hashes: Vec<ChangeHash>,
    /// Rules out quick loads and trials. Only a simulation sets it.
    pub(crate) avoids_shortcuts: bool,
}

impl Chunks {
    /// Trusts the changes before the log index `verified`.
    pub(crate) fn new<'a>(changes: impl Iterator<Item = &'a StoredChange>, verified: u32) -> Self {
        let mut chunks = Self::default();
        for change in changes {
            let list = if change.order < verified { &mut chunks.trusted } else { &mut chunks.candidates };
            list.push(change.chunk.clone());
        }
        chunks
    }

    pub(crate) fn bytes(&self) -> usize {
        self.trusted.iter().chain(&self.candidates).map(Bytes::len).sum()
    }

    /// The content after `snapshot`, or after `base` without one.
    pub(crate) fn load<D: Document>(
        &self,
        id: &DocumentId,
        snapshot: Option<&Snapshot>,
        base: Option<&Snapshot>,
        image: &Image,
    ) -> Result<Trial<D>, Quarantine> {
        match (self.load_quickly(id, snapshot.or(base), image), snapshot) {
            (Some(trial), _) => Ok(trial),
            (None, Some(_)) => self.apply_to(content_at(id, snapshot)?),
            (None, None) => self.build(id, base),
        }
    }

    /// The content, if all candidates pass their trial and `start` has its state image; see [`Document::load_quickly`].
    pub(crate) fn load_quickly<D: Document>(
        &self,
        id: &DocumentId,
        start: Option<&Snapshot>,
        Image(image): &Image,
    ) -> Option<Trial<D>> {
        if self.avoids_shortcuts {
            return None;
        }

        let hashes = self.hashes.iter().copied().map(Some).chain(std::iter::repeat(None));
        let mut all = self.trusted.iter().chain(&self.candidates).zip(hashes);
        let start = start.map(|snapshot| (&snapshot.cut, &snapshot.kept));
        let loaded = catch_unwind(AssertUnwindSafe(|| D::load_quickly(id, start, image, &mut all))).ok()?;
        loaded.map(|document| Trial { document, refused: Vec::new() })
    }

    /// Applies the trusted changes to `document`, and then tries the candidates.
    pub(crate) fn apply_to<D: Document>(&self, mut document: D) -> Result<Trial<D>, Quarantine> {
        document.apply(&self.trusted)?;
        if self.candidates.is_empty() {
            return Ok(Trial { document, refused: Vec::new() });
        }
        document.trial(&self.candidates)
    }

    /// Builds the content from the beginning of the log: from `base`, or from an empty document.
    pub(crate) fn build<D: Document>(&self, id: &DocumentId, base: Option<&Snapshot>) -> Result<Trial<D>, Quarantine> {
        let all = self.apply_to(content_at(id, base)?);
        if all.is_ok() || base.is_none() {
            return all;
        }

        // A trial on a snapshot fails as a whole, and a base snapshot has no earlier history to fall back on.
        self.try_one_by_one(id, base)
    }

    /// Applies the candidates one at a time, and refuses each change that fails or depends on a refused change.
    fn try_one_by_one<D: Document>(&self, id: &DocumentId, base: Option<&Snapshot>) -> Result<Trial<D>, Quarantine> {
        let mut passed = Self { trusted: self.trusted.clone(), ..Self::default() };
        let Trial { mut document, mut refused } = passed.apply_to::<D>(content_at(id, base)?)?;

        for chunk in &self.candidates {
            let header = D::reread(chunk).map_err(|_| Quarantine::Apply)?;
            if refused.iter().any(|(hash, _)| header.deps.contains(hash)) {
                refused.push((header.hash, Quarantine::Ancestor));
                continue;
            }

            document = match document.trial(std::slice::from_ref(chunk)) {
                Ok(trial) if trial.refused.is_empty() => {
                    passed.trusted.push(chunk.clone());
                    trial.document
                }
                Ok(_) | Err(_) => {
                    refused.push((header.hash, Quarantine::Apply));
                    // The failed trial has consumed the document, so build it again from what has passed.
                    passed.apply_to(content_at(id, base)?)?.document
                }
            };
        }
        Ok(Trial { document, refused })
    }
}

/// Only for a planted bug.
fn without_unknown_deps(header: &ChangeHeader, log: &Log) -> ChangeHeader {
    ChangeHeader { deps: header.deps.iter().copied().filter(|dep| log.contains(dep)).collect(), ..header.clone() }
}
