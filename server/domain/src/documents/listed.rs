//! Edits that could not be merged, and wait for an operator to apply or dismiss them.
//!
//! A server lists the late edits that it could not replay, as *unplaced edits*. A leaf lists those too, with the
//! changes that its cluster has not accepted, as *refused changes*. Each list is an [`EditList`], and this module
//! resolves the entries of both.
//!
//! An entry leaves its list only after its write is durable. Applying it again after a crash adds nothing twice.
//!
//! Applying is a merge. An entry has a *horizon*, which names the writes that the document held when the entry was
//! listed. Applying overwrites no later ones.
//!
//! The *additions* of a refused change are its increments and appends. Applying repeats them as such, because writing
//! their results would erase what other writers have added since. That takes three steps: check that the document lacks
//! them, write the rest of the entry, and then write the additions. Any other entry needs only the second step.

mod additions;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use knot_engine::documents::{DocumentId, Edit, Horizon, Ttl, apply_merge_patch};
use knot_engine::transfer::Additions;
use knot_engine::{EditError, ReadError, UnplacedReason};
use knot_formats::pointer::unescape;
use knot_node::handle::Handle;
use serde_json::{Map, Value, json};

use super::error::DocumentError;
use super::write::{Deadline, Mode, WriteOptions, check_right};
use super::{DocumentWriter, large};
use crate::accounts::Access;

/// How often applying starts over on a document that other writers keep changing.
const ATTEMPTS_MAX: usize = 8;
/// The most skipped entries whose reasons are reported.
const REASONS_MAX: usize = 100;

/// A list of edits. Its entries are numbered from the oldest to the newest.
pub trait EditList: Sync {
    /// Which entries exist now.
    fn extent(&self) -> impl Future<Output = Result<Extent, DocumentError>> + Send;

    /// The first entry with a higher number.
    fn next(&self, after: u64) -> impl Future<Output = Result<Option<ListedEdit>, DocumentError>> + Send;

    /// Called before an entry's additions are written, so that the list can record that the attempt has begun.
    fn begin_additions(&self, _number: u64) -> impl Future<Output = Result<(), DocumentError>> + Send {
        async { Ok(()) }
    }

    fn remove(&self, number: u64) -> impl Future<Output = Result<(), DocumentError>> + Send;
}

/// The entries that a list had at one moment.
#[derive(Clone, Copy, Debug)]
pub enum Extent {
    /// This many entries from the beginning.
    Count(usize),
    /// The entries up to this number.
    UpTo(u64),
}

/// An entry of an [`EditList`]: the result of some edits of one document.
#[derive(Debug)]
pub struct ListedEdit {
    pub number: u64,
    /// The document's name, for messages.
    pub name: String,
    /// The document, or the reason why the entry can only be dismissed.
    pub document: Result<DocumentId, DocumentError>,
    /// `None` if the edits deleted the document.
    pub(crate) value: Option<Value>,
    pub(crate) content: Content,
    /// The time to live that the edits gave the document.
    pub(crate) ttl: Option<Duration>,
    /// No edit said anything about the deadline.
    pub(crate) keeps_deadline: bool,
    /// Only its number applies it: another author may still deliver some of the edits, or they have lost a conflict.
    pub(crate) awaits_author: bool,
    /// The writes that the document held at the listing. Entries of earlier releases have none.
    pub(crate) horizon: Option<Arc<Horizon>>,
    /// The server may yet replay it.
    pub(crate) is_pending: bool,
}

/// What the value of an entry means.
#[derive(Debug)]
pub(crate) enum Content {
    /// The value is a whole document.
    Version {
        /// Applying copies the fields at these JSON pointers, or all if there are none.
        fields: Vec<String>,
        /// The document at the listing. Applying writes only what has differed from it.
        listed_against: Option<Value>,
    },
    /// The value is a merge patch.
    Patch {
        /// The fields to set to null, which a merge patch cannot express.
        nulls: Option<Value>,
        /// The elements of its arrays that were there before the edits.
        inherited: Option<Value>,
        additions: Option<Additions>,
        /// If false, the document may already hold some of the additions without showing it.
        is_certain: bool,
    },
}

#[derive(Clone, Copy, Debug)]
pub enum Resolution {
    Apply,
    Dismiss,
}

/// The outcome of [`resolve_all`].
#[derive(Debug, Default)]
pub struct Resolved {
    pub resolved: u64,
    pub skipped: u64,
    /// The number, the document and the error of the first skipped entries.
    pub reasons: Vec<(u64, String, DocumentError)>,
}

/// The late edits that this server could not replay.
#[derive(Debug)]
pub struct UnplacedEdits<'a>(pub &'a Handle);

/// The entry with this number, if it exists.
pub async fn find(list: &impl EditList, number: u64) -> Result<Option<ListedEdit>, DocumentError> {
    let Some(before) = number.checked_sub(1) else { return Ok(None) };
    Ok(list.next(before).await?.filter(|entry| entry.number == number))
}

/// Applies or dismisses one entry, and then removes it from the list.
pub async fn resolve(
    writer: &DocumentWriter,
    by: &Access,
    list: &impl EditList,
    entry: &ListedEdit,
    resolution: Resolution,
) -> Result<(), DocumentError> {
    if entry.is_pending {
        return Err(DocumentError::EntryInProgress);
    }
    if matches!(resolution, Resolution::Apply) {
        apply(writer, by, list, entry).await?;
    }
    list.remove(entry.number).await
}

/// Resolves all entries from the oldest to the newest, so the latest edit of a field wins. It leaves the entries that
/// appear meanwhile, because the operator has not seen them.
pub async fn resolve_all(
    writer: &DocumentWriter,
    by: &Access,
    list: &impl EditList,
    resolution: Resolution,
) -> Result<Resolved, DocumentError> {
    let (count, last) = match list.extent().await? {
        Extent::Count(count) => (count, u64::MAX),
        Extent::UpTo(last) => (usize::MAX, last),
    };

    let mut outcome = Resolved::default();
    let mut after = 0;
    for _ in 0..count {
        let Some(entry) = list.next(after).await?.filter(|entry| entry.number <= last) else { break };
        after = entry.number;

        let result = match resolution {
            Resolution::Apply if entry.awaits_author => Err(DocumentError::AwaitsAuthor),
            Resolution::Apply | Resolution::Dismiss => resolve(writer, by, list, &entry, resolution).await,
        };
        match result {
            Ok(()) => outcome.resolved += 1,
            Err(error) => outcome.skip(entry, error),
        }
    }
    Ok(outcome)
}

impl Resolved {
    fn skip(&mut self, entry: ListedEdit, error: DocumentError) {
        self.skipped += 1;
        if self.reasons.len() < REASONS_MAX {
            self.reasons.push((entry.number, entry.name, error));
        }
    }
}

impl EditList for UnplacedEdits<'_> {
    async fn extent(&self) -> Result<Extent, DocumentError> {
        Ok(Extent::Count(self.0.history_status().await?.unplaced))
    }

    async fn next(&self, after: u64) -> Result<Option<ListedEdit>, DocumentError> {
        Ok(self.0.next_unplaced(after).await?.map(|entry| ListedEdit {
            number: entry.number,
            name: entry.document.to_string(),
            document: Ok(entry.document),
            value: entry.value,
            content: Content::Version { fields: entry.fields, listed_against: entry.listed_against },
            horizon: entry.horizon.map(Arc::new),
            ttl: entry.ttl,
            keeps_deadline: entry.keeps_deadline,
            awaits_author: entry.awaits_author,
            is_pending: entry.reason == UnplacedReason::Pending,
        }))
    }

    async fn remove(&self, number: u64) -> Result<(), DocumentError> {
        if self.0.dismiss(number).await? { Ok(()) } else { Err(DocumentError::NoEntry) }
    }
}

impl ListedEdit {
    /// What applying makes of the document, apart from additions. `None` stands for no document.
    fn wanted(&self, current: Option<Value>) -> Option<Value> {
        let listed = self.value.as_ref()?;
        Some(match (&self.content, current) {
            (Content::Version { .. }, None) => listed.clone(),
            (Content::Version { fields, listed_against }, Some(mut current)) => {
                let base = listed_against.clone().unwrap_or_else(|| current.clone());
                let edited = if fields.is_empty() { listed.clone() } else { overlay(base.clone(), listed, fields) };
                apply_difference(&mut current, &base, &edited);
                current
            }
            (Content::Patch { nulls, inherited, additions, .. }, current) => {
                let current = current.unwrap_or_else(|| json!({}));
                let mut value = current.clone();
                apply_merge_patch(&mut value, listed);
                if let Some(nulls) = nulls {
                    set_nulls(&mut value, nulls);
                }
                if let Some(inherited) = inherited {
                    keep_removed_out(&mut value, inherited, &current);
                }
                if let Some(additions) = additions {
                    additions::leave_out(&mut value, &current, additions);
                }
                value
            }
        })
    }

    /// What applying does to the deadline of a document that `is_new`, or else expires in `time_left`.
    fn wanted_ttl(&self, is_new: bool, time_left: Option<Duration>) -> Ttl {
        let Some(ttl) = self.ttl else {
            return if self.keeps_deadline { Ttl::Keep } else { Ttl::Never };
        };

        // As with concurrent writes, the later deadline counts, and no deadline is the latest of all.
        if is_new || time_left.is_some_and(|left| left < ttl) { Ttl::For(ttl) } else { Ttl::Keep }
    }
}

async fn apply(
    writer: &DocumentWriter,
    by: &Access,
    list: &impl EditList,
    entry: &ListedEdit,
) -> Result<(), DocumentError> {
    let id = &entry.document.clone()?;
    // The reads below come before the write's own checks, and there may be nothing to write.
    check_right(by, id)?;
    writer.holdings.ensure_document(id, true).await?;

    let Content::Patch { additions: Some(additions), is_certain, .. } = &entry.content else {
        return rewrite(writer, by, id, entry).await;
    };

    additions::ensure_absent(writer.holdings.handle(), id, additions, *is_certain).await?;
    rewrite(writer, by, id, entry).await?;
    list.begin_additions(entry.number).await?;
    additions::write(writer, by, id, entry.number, additions).await
}

/// Replaces the document with what the entry makes of its current value.
async fn rewrite(
    writer: &DocumentWriter,
    by: &Access,
    id: &DocumentId,
    entry: &ListedEdit,
) -> Result<(), DocumentError> {
    let handle = writer.holdings.handle();
    for _ in 0..ATTEMPTS_MAX {
        let current = match handle.read(id.clone(), false).await? {
            Ok(view) => Some(view),
            Err(ReadError::NotFound | ReadError::Gone { .. }) => None,
            Err(error) => return Err(error.into()),
        };
        let etag = current.as_ref().map(|view| view.summary.etag);

        // A large document takes several writes. If an interrupted attempt has left only a part of it, start as if
        // there were no document.
        let is_partly_written = match (&current, entry.wanted(None)) {
            (Some(view), Some(whole)) => large::is_interrupted(handle, view, &whole).await??,
            _ => false,
        };
        let start = current.map(|view| view.value);
        let start = if is_partly_written { None } else { start };
        let is_new = start.is_none();
        let edit = match entry.wanted(start) {
            Some(value) => Edit::Put(value),
            None if etag.is_some() => Edit::Delete,
            None => return Ok(()),
        };

        let queried_id = id.clone();
        let time_left = handle.query(move |engine, now| engine.expires_in(&queried_id, now)).await?;
        let ttl = entry.wanted_ttl(is_new, time_left);

        let options = WriteOptions {
            mode: Mode::Restore,
            deadline: Deadline::Given(ttl),
            horizon: entry.horizon.clone(),
            ..WriteOptions::default()
        };
        match writer.write(by, large::conditional(id, edit, etag), options).await {
            Err(DocumentError::Edit(EditError::Precondition { .. })) => {}
            written => return written.map(drop),
        }
    }
    Err(EditError::Busy.into())
}

/// Changes `current` where `edited` differs from `base`. What was removed since `base` does not return.
fn apply_difference(current: &mut Value, base: &Value, edited: &Value) {
    match (current, base, edited) {
        (Value::Object(current), Value::Object(base), Value::Object(edited)) => {
            current.retain(|name, _| edited.contains_key(name) || !base.contains_key(name));
            for (name, field) in edited.iter().filter(|(name, field)| base.get(*name) != Some(field)) {
                let present = current.entry(name).or_insert(Value::Null);
                apply_difference(present, base.get(name).unwrap_or(&Value::Null), field);
            }
        }
        (current, _, _) => {
            let replaced = std::mem::replace(current, edited.clone());
            keep_removed_out(current, base, &replaced);
        }
    }
}

/// Takes the array elements out of `wanted` that `base` had, and that have been removed from `current` since.
fn keep_removed_out(wanted: &mut Value, base: &Value, current: &Value) {
    match (wanted, base, current) {
        (Value::Object(wanted), Value::Object(_), Value::Object(_)) => {
            for (name, field) in wanted {
                keep_removed_out(field, &base[name], &current[name]);
            }
        }
        (Value::Array(wanted), Value::Array(base), Value::Array(current)) => {
            let [kept, known] = [current, base].map(|all| all.iter().collect::<HashSet<_>>());
            wanted.retain(|element| kept.contains(element) || !known.contains(element));
        }
        (_, _, _) => {}
    }
}

/// Gives `current` the values that `listed` has at `pointers`, and removes the fields that `listed` lacks.
fn overlay(mut current: Value, listed: &Value, pointers: &[String]) -> Value {
    for pointer in pointers {
        let Some((parents, field)) = pointer.rsplit_once('/') else { continue };
        let mut path = parents.split('/').skip(1).map(unescape);
        let field = unescape(field);

        match listed.pointer(pointer) {
            Some(value) => {
                let parent =
                    path.fold(&mut current, |parent, name| fields_of(parent).entry(name).or_insert(Value::Null));
                fields_of(parent).insert(field, value.clone());
            }
            None => {
                let parent = path.try_fold(&mut current, |parent, name| parent.get_mut(name));
                if let Some(fields) = parent.and_then(Value::as_object_mut) {
                    fields.remove(&field);
                }
            }
        }
    }
    current
}

/// Sets each field to null that is null in `nulls`. A merge patch cannot, because its nulls remove fields.
fn set_nulls(value: &mut Value, nulls: &Value) {
    let Value::Object(fields) = nulls else {
        *value = Value::Null;
        return;
    };
    for (name, nulls) in fields {
        set_nulls(fields_of(value).entry(name).or_insert(Value::Null), nulls);
    }
}

/// The fields of an object. Any other value is replaced with an empty object first.
fn fields_of(value: &mut Value) -> &mut Map<String, Value> {
    if !value.is_object() {
        *value = Value::Object(Map::new());
    }
    value.as_object_mut().expect("it is an object")
}
