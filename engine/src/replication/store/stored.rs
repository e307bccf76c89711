//! Decodes stored rows into logs and content.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

use super::base::Base;
use super::records::{Image, Snapshot, StoredChange};
use crate::documents::{ChangeHeader, Document, DocumentId, Log, Quarantine, Trial};
use crate::faults::{Faults, planted};
use crate::identity::ChangeHash;

#[derive(Debug)]
pub(crate) struct Stored {
    pub(crate) base: Option<Base>,
    pub(crate) changes: Vec<StoredChange>,
    pub(crate) headers: Vec<ChangeHeader>,
    /// None if a change lacks a dependency.
    pub(crate) log: Option<Log>,
}

impl Stored {
    /// `None` if a row is corrupt or missing.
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

    pub(crate) fn base_snapshot(&self) -> Option<&Snapshot> {
        self.base.as_ref().map(|base| &base.snapshot)
    }
}

pub(crate) fn read_from<D: Document>(
    rows: &[(Bytes, Bytes)],
    first: u32,
) -> Option<(Vec<StoredChange>, Vec<ChangeHeader>)> {
    let mut headers = Vec::with_capacity(rows.len());
    let mut stored = Vec::with_capacity(rows.len());
    for (key, value) in rows {
        let change = StoredChange::read(key, value)?;
        (change.order as usize == first as usize + stored.len()).then_some(())?;
        headers.push(D::reread(&change.chunk).ok()?);
        stored.push(change);
    }
    Some((stored, headers))
}

pub(crate) fn log_at(genesis: &ChangeHash, snapshot: Option<&Snapshot>) -> Log {
    snapshot.map_or_else(|| Log::new(genesis), |snapshot| Log::after(genesis, &snapshot.cut))
}

/// `None` on a duplicate or missing dependency.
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
        log.note_effect(D::deadline_effect(&change.chunk));
    }
    Some(log)
}

pub(crate) fn content_at<D: Document>(genesis: &DocumentId, snapshot: Option<&Snapshot>) -> Result<D, Quarantine> {
    match snapshot {
        Some(Snapshot { cut, kept }) => D::resume(genesis, cut, kept).ok_or(Quarantine::Apply),
        None => Ok(D::new(genesis)),
    }
}

#[derive(Debug, Default)]
pub(crate) struct Chunks {
    /// Already verified.
    pub(crate) trusted: Vec<Bytes>,
    pub(crate) candidates: Vec<Bytes>,
    /// The hashes of `trusted` and then `candidates`. The list may be shorter; the load computes the rest.
    pub(crate) hashes: Vec<ChangeHash>,
    /// Only in a simulation.
    pub(crate) forbids_flat: bool,
}

impl Chunks {
    pub(crate) fn of<'a>(changes: impl Iterator<Item = &'a StoredChange>, verified: u32) -> Self {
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

    /// The content after `snapshot`, or after `base` without one. It is flat if possible, and a full state otherwise.
    pub(crate) fn load<D: Document>(
        &self,
        id: &DocumentId,
        snapshot: Option<&Snapshot>,
        base: Option<&Snapshot>,
        image: &Image,
    ) -> Result<Trial<D>, Quarantine> {
        match (self.load_flat(id, snapshot.or(base), image), snapshot) {
            (Some(trial), _) => Ok(trial),
            (None, Some(_)) => self.apply_to(content_at(id, snapshot)?),
            (None, None) => self.build(id, base),
        }
    }

    /// The content without a full state, if that can be had. All candidates then pass their trial.
    pub(crate) fn load_flat<D: Document>(
        &self,
        id: &DocumentId,
        start: Option<&Snapshot>,
        Image(image): &Image,
    ) -> Option<Trial<D>> {
        let hashes = self.hashes.iter().copied().map(Some).chain(std::iter::repeat(None));
        let mut all = self.trusted.iter().chain(&self.candidates).zip(hashes);
        let start = start.map(|it| (&it.cut, &it.kept));
        let load = AssertUnwindSafe(|| D::load_flat(id, start, image, &mut all));
        let document = (!self.forbids_flat).then(|| catch_unwind(load))?.ok()??;
        Some(Trial { document, refused: Vec::new() })
    }

    pub(crate) fn apply_to<D: Document>(&self, mut document: D) -> Result<Trial<D>, Quarantine> {
        if self.forbids_flat {
            document.forbid_flat_form();
        }
        document.apply(&self.trusted)?;
        if self.candidates.is_empty() {
            return Ok(Trial { document, refused: Vec::new() });
        }
        document.trial(&self.candidates)
    }

    /// A trial on a snapshot fails as a whole. A base has no earlier history to fall back on, so candidates are then
    /// tried individually.
    pub(crate) fn build<D: Document>(&self, id: &DocumentId, base: Option<&Snapshot>) -> Result<Trial<D>, Quarantine> {
        let all = self.apply_to(content_at(id, base)?);
        if all.is_ok() || base.is_none() {
            return all;
        }
        let mut passed = Self { trusted: self.trusted.clone(), forbids_flat: self.forbids_flat, ..Self::default() };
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
