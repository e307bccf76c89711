//! Reconstructs the version that a client has edited, and makes its edit there. The driver runs it on any thread.
//!
//! A client can name the version that it has read, which is the *base* of its edit. Such an edit takes up to three
//! steps:
//!
//! 1. The driver submits it with [`EditBase::Present`](crate::EditBase). That usually suffices.
//! 2. If the base is outdated, it calls [`StoredDocument::rebase`], which gives a [`Branch`].
//! 3. It submits the edit again with that branch. The engine replays it on whatever the document holds by then.
//!
//! A *branch* is the chain of changes that the client's edits make on that version. Its `trunk` is the changes of the
//! stored log at which it forks off.

mod continuation;
mod heads;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;
use serde_json::Value;

pub use self::continuation::Continuation;
use self::continuation::LogEnd;
use crate::api::{BaseVersion, EditError, Etag, VERSION_BYTES_MAX};
use crate::documents::lineage::ReplayRecord;
use crate::documents::replay::branch::{ClientVersion, KeyedEdit, carried_change, is_silent};
use crate::documents::{
    ACTOR_BYTES, Actor, Authored, AutomergeDocument, Branch, ChangeKind, Document, Edit, Editor, IdempotencyKey,
    Signature,
};
use crate::identity::ChangeHash;
use crate::replication::open::edit::check_existence;
use crate::replication::readers::stored_document::{Scan, ScannedLog, StoredDocument};
use crate::replication::store::decode::Chunks;
use crate::replication::store::index::etag;
use crate::replication::store::records::Snapshot;
use crate::time::Wall;

/// An edit with a base, from [`Engine::based_edit`](crate::Engine::based_edit).
#[derive(Debug)]
#[doc(hidden)]
pub struct BasedEdit {
    pub(crate) edit: Edit,
    pub(crate) editor: Option<Editor>,
    pub(crate) key: IdempotencyKey,
    pub(crate) recreates: bool,
}

/// What an edit does to the version that it names.
#[derive(Debug)]
#[doc(hidden)]
pub struct Rebase {
    /// The stored changes whose values that version shows, with their ancestors. Empty if it shows none.
    pub trunk: Vec<ChangeHash>,
    /// Even an error tells something about the version, so first check that the client may read the trunk.
    pub outcome: Result<Rebased, EditError>,
    read_until: Option<LogEnd>,
}

/// The driver's next step for an edit with an outdated base.
#[derive(Debug)]
#[doc(hidden)]
pub enum Rebased {
    /// Submit it with this branch. The etag names the client's new version.
    Branch(Arc<Branch>, Etag),
    /// It changes no value.
    Unchanged,
    /// It is a delete that has seen every write of the stored document.
    Deletes,
    /// It is a delete that loses against a write which it has not seen.
    LosesDelete,
}

/// The values that an edit with an outdated base would store.
#[derive(Debug)]
#[doc(hidden)]
pub struct Preview {
    pub merged: Value,
    /// The client's own version, if the edit has written into a value that `merged` no longer has.
    pub stranded: Option<Value>,
}

/// Where a client's version lies in a log.
struct Location {
    trunk: Vec<ChangeHash>,
    /// The branch changes, oldest first.
    branch: Vec<Bytes>,
}

impl BasedEdit {
    /// The idempotency key of the request. The engine generates one if the client has sent none.
    #[must_use]
    pub const fn key(&self) -> IdempotencyKey {
        self.key
    }

    const fn keyed(&self) -> KeyedEdit<'_> {
        KeyedEdit { edit: &self.edit, editor: self.editor.as_ref(), key: self.key }
    }

    fn apply_to(&self, mut version: ClientVersion, is_absent: bool) -> Result<Rebased, EditError> {
        let is_deleted = if is_absent { None } else { Some(!version.exists()) };
        check_existence(is_deleted, &self.edit, self.recreates)?;
        if self.edit == Edit::Delete {
            return Ok(if version.has_seen_all_writes() { Rebased::Deletes } else { Rebased::LosesDelete });
        }

        let Some(branch) = version.into_branch(self.keyed())? else { return Ok(Rebased::Unchanged) };
        let next_base = etag(&[branch.head()]);
        Ok(Rebased::Branch(Arc::new(branch), next_base))
    }
}

#[doc(hidden)]
impl StoredDocument {
    /// Makes an edit on the version that `base` names. Returns `None` if the log does not have that version.
    ///
    /// `kept` is that version, if the driver has kept it.
    pub fn rebase(
        &self,
        scan: Scan<'_>,
        base: BaseVersion,
        edit: &BasedEdit,
        kept: Option<Continuation>,
    ) -> Result<Option<Rebase>, EditError> {
        without_panic(|| {
            let BaseVersion::Etag(base) = base else {
                let version = ClientVersion::new(AutomergeDocument::new(&self.id), Vec::new());
                return Ok(Some(Rebase { trunk: Vec::new(), outcome: edit.apply_to(version, true), read_until: None }));
            };
            if let Some(rebase) = kept.and_then(|kept| self.continue_branch(scan, kept, edit)) {
                return Ok(Some(rebase));
            }

            // A trim or a rebuild may just have replaced the rows.
            let mut logs = self.ever_longer_logs(scan).peekable();
            logs.peek().ok_or(EditError::Busy)?;
            Ok(logs.find_map(|scanned| self.rebase_in(scan, &scanned, base, edit)))
        })
    }

    /// The client's version after an edit that the log already holds. `None` if that change is trimmed.
    pub fn version_after(&self, scan: Scan<'_>, edit: &BasedEdit) -> Option<Etag> {
        let head = self.ever_longer_logs(scan).find_map(|scanned| edit.keyed().head_among(&scanned.applied()))?;
        Some(etag(&[head]))
    }

    /// Replays a branch on a copy of the stored document, and returns the result without storing it.
    pub fn preview(&self, scan: Scan<'_>, branch: &Branch) -> Result<Preview, EditError> {
        without_panic(|| {
            let mut document = match self.record {
                Some(_) => self.content::<AutomergeDocument>(scan).ok_or(EditError::Busy)?,
                None => AutomergeDocument::new(&self.id),
            };

            let actor = Actor(vec![0; ACTOR_BYTES].into());
            let record = ReplayRecord::default();
            let by = Signature { replays: Some(&record), ..Signature::new(&actor, Wall(0)) };
            if document.has_legacy_value() {
                document.edit_signed(by, &Edit::empty(), false)?;
            }

            let replay = branch.draft(&mut document)?;
            document.edit_signed(by.with_plan(Some(&replay.plan)), &Edit::empty(), false)?;
            Ok(Preview { merged: document.value(), stranded: replay.is_stranded.then(|| branch.value()) })
        })
    }
}

impl StoredDocument {
    /// Lazily reads the log after each snapshot, the latest first, and then the whole log, as far as they fit.
    fn ever_longer_logs(&self, scan: Scan<'_>) -> impl Iterator<Item = ScannedLog> {
        let rows = if self.may_have_snapshot { scan(&Snapshot::query_all(&self.key)) } else { None };
        let snapshots = match (&self.record, rows) {
            (Some(record), Some(rows)) => Snapshot::all_usable::<AutomergeDocument>(&self.key, &rows, record),
            (None, _) | (_, None) => Vec::new(),
        };

        let starts = snapshots.into_iter().rev().map(Some).chain([None]);
        starts.filter_map(move |start| self.log_within::<AutomergeDocument>(scan, start, VERSION_BYTES_MAX))
    }

    /// `None` if the version needs an earlier part of the log, or is not there at all.
    fn rebase_in(&self, scan: Scan<'_>, scanned: &ScannedLog, base: Etag, edit: &BasedEdit) -> Option<Rebase> {
        let changes = scanned.applied();
        let Location { mut trunk, branch } = locate(scanned, &changes, base)?;
        trunk.retain(|head| head != scanned.log.genesis());

        let (document, unseen) = if trunk.is_empty() {
            (AutomergeDocument::new(&self.id), changes)
        } else {
            self.split_at(scan, scanned, &trunk)?
        };
        let unseen_chunks: Vec<Bytes> = unseen.iter().map(|change| change.chunk.clone()).collect();
        let trial = document.trial(&branch).ok().filter(|trial| trial.refused.is_empty())?;
        let version = ClientVersion::new(trial.document, unseen_chunks);

        // A client that began without the document has seen nothing of what a snapshot hides.
        let has_hidden_writes = trunk.is_empty() && (scanned.snapshot.is_some() || scanned.stored.base.is_some());
        let outcome = match edit.apply_to(version, false) {
            Ok(Rebased::Deletes) if has_hidden_writes => Ok(Rebased::LosesDelete),
            outcome => outcome,
        };

        if !trunk.is_empty() {
            trunk.extend(silent_successors(&unseen));
        }
        Some(Rebase { trunk, outcome, read_until: self.end_of(scanned) })
    }

    /// Builds the version with these heads, and returns it with the applied changes that it lacks.
    fn split_at(
        &self,
        scan: Scan<'_>,
        scanned: &ScannedLog,
        heads: &[ChangeHash],
    ) -> Option<(AutomergeDocument, Vec<Authored>)> {
        let ScannedLog { snapshot, stored, log } = scanned;
        if !log.knows_all(heads) {
            return None;
        }
        let lacked = log.lacking(&[heads, &[*log.genesis()]].concat())?;

        let mut seen = Vec::new();
        let mut unseen = Vec::new();
        for (change, header) in stored.changes.iter().zip(&stored.headers) {
            if log.quarantined(change.order as usize).is_some() {
                continue;
            }
            if lacked.binary_search(&change.order).is_ok() {
                unseen.push(Authored { chunk: change.chunk.clone(), header: header.clone() });
            } else {
                seen.push(change);
            }
        }

        let chunks = Chunks::new(seen.into_iter(), self.record.as_ref()?.verified);
        let trial = chunks.load(&self.id, snapshot.as_ref(), stored.base_snapshot(), &self.image(scan)).ok()?;
        Some((trial.document, unseen))
    }
}

fn without_panic<T>(work: impl FnOnce() -> Result<T, EditError>) -> Result<T, EditError> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or(Err(EditError::Unreadable))
}

/// Looks for the etag among the carried branch changes, and then among the versions of the log.
fn locate(scanned: &ScannedLog, changes: &[Authored], base: Etag) -> Option<Location> {
    let carried = changes.iter().filter_map(|change| carried_change(&change.chunk));
    let mut carried: BTreeMap<ChangeHash, Authored> = carried.map(|change| (change.header.hash, change)).collect();

    let mut trunk = if let Some(head) = carried.keys().find(|hash| etag(&[**hash]) == base) {
        vec![*head]
    } else {
        let start = scanned.snapshot.as_ref().or(scanned.stored.base_snapshot());
        let first_heads: Vec<ChangeHash> = start.iter().flat_map(|start| start.cut.heads()).copied().collect();
        heads::find(&first_heads, &scanned.stored.headers, base)?
    };

    let mut branch = Vec::new();
    while let [head] = trunk[..]
        && let Some(change) = carried.remove(&head)
    {
        trunk = change.header.deps;
        branch.push(change.chunk);
    }
    branch.reverse();
    Some(Location { trunk, branch })
}

/// Those of the unseen changes that follow no unseen write, and hold none. They add no value to the version.
fn silent_successors(unseen: &[Authored]) -> Vec<ChangeHash> {
    let mut after_write = BTreeSet::new();
    let mut silent = Vec::new();
    for Authored { chunk, header } in unseen {
        let follows_write = header.deps.iter().any(|dep| after_write.contains(dep));
        if follows_write || header.kind == ChangeKind::Delete || !is_silent(chunk) {
            after_write.insert(header.hash);
        } else {
            silent.push(header.hash);
        }
    }
    silent
}
