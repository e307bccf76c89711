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
//!
//! | Module | Job |
//! |---|---|
//! | [`survey`] | reads the log in pages, as far back as the base lies, and builds versions from it |
//! | [`heads`] | finds the heads that an etag stands for |
//! | [`continuation`] | lets the client's next edit start from the branch of its last one |

mod continuation;
mod heads;
mod survey;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use serde_json::Value;

pub use self::continuation::Continuation;
use self::continuation::LogEnd;
use self::survey::{LogRows, LogSurvey, LogTail, SummarisedChange};
use crate::api::{BaseVersion, EditError, Etag, VERSION_BYTES_MAX};
use crate::documents::lineage::ReplayRecord;
use crate::documents::replay::branch::{ChangeSummary, ClientVersion, KeyedEdit, carried_change};
use crate::documents::{
    ACTOR_BYTES, Actor, Authored, AutomergeDocument, Branch, ChangeKind, Document, Edit, Editor, IdempotencyKey,
    Signature,
};
use crate::identity::ChangeHash;
use crate::replication::open::edit::check_existence;
use crate::replication::readers::stored_document::{Scan, StoredDocument};
use crate::replication::store::index::etag;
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
struct Location<'a> {
    trunk: Vec<ChangeHash>,
    /// The hash and the carriers of each branch change, oldest first.
    branch: Vec<(ChangeHash, Vec<&'a SummarisedChange>)>,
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
                let version = ClientVersion::new(AutomergeDocument::new(&self.id));
                return Ok(Some(Rebase { trunk: Vec::new(), outcome: edit.apply_to(version, true), read_until: None }));
            };
            let rows = LogRows { document: self, scan };
            if let Some(rebase) = kept.and_then(|kept| kept.continue_with(rows, edit)) {
                return Ok(Some(rebase));
            }
            LogSurvey::new(rows).find(|tail| rebase_in(tail, base, edit))
        })
    }

    /// The client's version after an edit that the log already holds. `None` if that change is trimmed.
    pub fn version_after(&self, scan: Scan<'_>, edit: &BasedEdit) -> Option<Etag> {
        let survey = LogSurvey::new(LogRows { document: self, scan });
        let head = survey.find(|tail| Ok(edit.keyed().head_among(&summaries(&tail.applied())))).ok()??;
        Some(etag(&[head]))
    }

    /// Replays a branch on a copy of the stored document, and returns the result without storing it.
    pub fn preview(&self, scan: Scan<'_>, branch: &Branch) -> Result<Preview, EditError> {
        without_panic(|| {
            let survey = LogSurvey::new(LogRows { document: self, scan });
            let mut document = match self.record {
                Some(_) => survey.find(|tail| tail.build(&tail.applied()))?.ok_or(EditError::Busy)?,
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

/// `None` if the version needs an earlier part of the log, or is not there at all.
fn rebase_in(tail: &LogTail<'_>, base: Etag, edit: &BasedEdit) -> Result<Option<Rebase>, EditError> {
    let applied = tail.applied();
    let Some(Location { mut trunk, branch }) = locate(tail, &applied, base)? else { return Ok(None) };
    trunk.retain(|head| head != tail.log.genesis());

    let Some((document, unseen)) = split_at(tail, &applied, &trunk)? else { return Ok(None) };
    let mut version = ClientVersion::new(document);
    for (hash, carriers) in branch {
        let change = load_carried(tail.rows, hash, carriers)?;
        let Some(extended) = change.and_then(|change| version.with_branch_change(&change)) else { return Ok(None) };
        version = extended;
    }

    version.handle_unseen(&unseen);
    if edit.edit != Edit::Delete
        && version.may_lack_duplicates(&unseen)
        && let Some(mut merged) = tail.build(&applied)?
    {
        version.add_duplicates_of(&mut merged);
    }

    // A client that began without the document has seen nothing of what a snapshot hides.
    let has_hidden_writes = trunk.is_empty() && tail.start().is_some();
    let outcome = match edit.apply_to(version, false) {
        Ok(Rebased::Deletes) if has_hidden_writes => Ok(Rebased::LosesDelete),
        outcome => outcome,
    };

    if !trunk.is_empty() {
        trunk.extend(silent_successors(&unseen));
    }
    let read_until = tail.changes.last().and_then(|last| LogEnd::new(tail.rows, last));
    Ok(Some(Rebase { trunk, outcome, read_until }))
}

/// Builds the version with these heads, and returns it with the applied changes that it lacks.
fn split_at<'a>(
    tail: &LogTail<'_>,
    applied: &[&'a SummarisedChange],
    heads: &[ChangeHash],
) -> Result<Option<(AutomergeDocument, Vec<&'a ChangeSummary>)>, EditError> {
    if heads.is_empty() {
        return Ok(Some((AutomergeDocument::new(&tail.rows.document.id), summaries(applied))));
    }
    if !tail.log.knows_all(heads) {
        return Ok(None);
    }
    let Some(lacked) = tail.log.lacking(&[heads, &[*tail.log.genesis()]].concat()) else { return Ok(None) };

    let (unseen, seen): (Vec<_>, Vec<_>) =
        applied.iter().copied().partition(|change| lacked.binary_search(&change.order).is_ok());
    Ok(tail.build(&seen)?.map(|document| (document, summaries(&unseen))))
}

fn summaries<'a>(changes: &[&'a SummarisedChange]) -> Vec<&'a ChangeSummary> {
    changes.iter().map(|change| &change.summary).collect()
}

fn without_panic<T>(work: impl FnOnce() -> Result<T, EditError>) -> Result<T, EditError> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or(Err(EditError::Unreadable))
}

/// Looks for the etag among the carried branch changes, and then among the versions of the log.
fn locate<'a>(
    tail: &LogTail<'_>,
    applied: &[&'a SummarisedChange],
    base: Etag,
) -> Result<Option<Location<'a>>, EditError> {
    let mut carriers: BTreeMap<ChangeHash, Vec<&SummarisedChange>> = BTreeMap::new();
    for change in applied {
        if let Some(carried) = change.summary.carries {
            carriers.entry(carried).or_default().push(change);
        }
    }

    let in_log = || {
        let first_heads: Vec<ChangeHash> = tail.start().iter().flat_map(|start| start.cut.heads()).copied().collect();
        let headers: Vec<_> = tail.changes.iter().map(|change| &change.summary.header).collect();
        heads::find(&first_heads, &headers, base)
    };
    let of_branch = carriers.keys().find(|hash| etag(&[**hash]) == base);
    let Some(mut trunk) = of_branch.map(|head| vec![*head]).or_else(in_log) else { return Ok(None) };

    let mut branch = Vec::new();
    while let [head] = trunk[..]
        && let Some(carriers) = carriers.remove(&head)
    {
        let Some(change) = load_carried(tail.rows, head, carriers.clone())? else { return Ok(None) };
        trunk = change.header.deps;
        branch.push((head, carriers));
    }
    branch.reverse();
    Ok(Some(Location { trunk, branch }))
}

/// Reads a branch change from its carriers. Several attempts can each carry it, and the parts of one may be missing.
fn load_carried(
    rows: LogRows<'_>,
    hash: ChangeHash,
    mut carriers: Vec<&SummarisedChange>,
) -> Result<Option<Authored>, EditError> {
    carriers.sort_by_key(|carrier| &carrier.summary.header.actor);
    for attempt in carriers.chunk_by(|one, next| one.summary.header.actor == next.summary.header.actor) {
        // Only a forged attempt has more bytes than a few changes.
        if attempt.iter().map(|carrier| carrier.bytes).sum::<usize>() > VERSION_BYTES_MAX {
            continue;
        }
        if let Some(change) = carried_change(hash, rows.load(attempt)?.into_iter().map(|row| row.chunk)) {
            return Ok(Some(change));
        }
    }
    Ok(None)
}

/// Those of the unseen changes that follow no unseen write, and hold none. They add no value to the version.
fn silent_successors(unseen: &[&ChangeSummary]) -> Vec<ChangeHash> {
    let mut after_write = BTreeSet::new();
    let mut silent = Vec::new();
    for ChangeSummary { header, is_silent, .. } in unseen {
        let follows_write = header.deps.iter().any(|dep| after_write.contains(dep));
        if follows_write || header.kind == ChangeKind::Delete || !is_silent {
            after_write.insert(header.hash);
        } else {
            silent.push(header.hash);
        }
    }
    silent
}
