//! Moves the slow part of an edit or read into a job, so that it delays no request for another document.
//!
//! The job changes no value and decides nothing. The request stays first in its queue, and is then served as usual,
//! with what the job has prepared. If the log has grown meanwhile, that is discarded. Incoming changes wait for the job,
//! so this is rare.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;
use serde_json::Value;

use super::document::OpenDocument;
use super::queue::{QueuedEdit, Waiter};
use crate::api::{EditBase, EditId, EditOptions, EditRequest, ReadId, ReadOptions, ValueForm};
use crate::documents::{Actor, Branch, Conflict, Document, Editor, Horizon, IdempotencyKey, Plan, Signature};
use crate::faults::Faults;
use crate::replication::store::Store;
use crate::time::Wall;

/// What a job does for the first waiter, once the content is current.
#[derive(Debug)]
pub(super) struct Preparation {
    request: Requested,
    /// A simulation prepares quick requests too.
    is_forced: bool,
}

/// The part of a waiter that the job needs.
#[derive(Debug)]
enum Requested {
    Edit {
        id: EditId,
        request: Arc<EditRequest>,
        editor: Option<Editor>,
        key: Option<IdempotencyKey>,
        horizon: Option<Arc<Horizon>>,
        has_base: bool,
        deleted: bool,
        faults: Faults,
    },
    /// An edit of an earlier version.
    Replay(EditId, Arc<Branch>),
    Read(ReadId, ReadOptions),
    Scrub,
}

/// The result of a [`Preparation`]. With `None`, the request does all its work itself.
#[derive(Debug)]
pub(crate) enum Prepared {
    Edit(EditId, Option<Box<Plan>>),
    Read(ReadId, Option<Contents>),
    Scrub(Option<Contents>),
}

/// The parts of a [`DocumentView`](crate::DocumentView) that come from the content.
#[derive(Debug, PartialEq)]
pub(crate) struct Contents {
    pub(super) value: Value,
    pub(super) conflicts: Vec<Conflict>,
}

impl Preparation {
    /// `None` unless the first waiter is an edit, a read or a scrub that nothing is prepared for.
    pub(super) fn for_first_waiter<D: Document>(store: &Store, open: &OpenDocument<D>) -> Option<Self> {
        let waiter = open.first_waiter()?;
        if open.prepared.as_deref().is_some_and(|prepared| prepared.is_for(waiter)) {
            return None;
        }

        let deleted = !open.is_live();
        let request = match waiter {
            Waiter::Edit(QueuedEdit {
                id, options: EditOptions { base: Some(EditBase::Earlier(branch)), .. }, ..
            }) => Requested::Replay(*id, Arc::clone(branch)),
            Waiter::Edit(QueuedEdit { id, request, options, .. }) => Requested::Edit {
                id: *id,
                request: Arc::clone(request),
                editor: store.author().editor_of(open.id(), options.editor.as_ref()).cloned(),
                key: options.key,
                horizon: options.horizon.clone(),
                has_base: options.base.is_some(),
                deleted,
                faults: store.faults_of_edits(open.id()),
            },
            Waiter::Read { id, options } if !deleted => Requested::Read(*id, *options),
            Waiter::Scrub => Requested::Scrub,
            Waiter::Read { .. }
            | Waiter::Review { .. }
            | Waiter::Unplaced(_)
            | Waiter::NoteReplays
            | Waiter::Correct
            | Waiter::Purge(_) => return None,
        };
        Some(Self { request, is_forced: store.faults().prepares_all() })
    }

    /// Whether the request is too slow for the engine's task.
    pub(super) fn needs_job<D: Document>(&self, document: &mut D) -> bool {
        let is_slow = || match &self.request {
            Requested::Edit { request, .. } => document.is_slow(Some(&request.edit)),
            Requested::Replay(..) => true,
            Requested::Read(_, ReadOptions { value: ValueForm::Omitted, .. }) if !document.may_have_conflicts() => {
                false
            }
            Requested::Read(..) | Requested::Scrub => document.is_slow(None),
        };
        self.is_forced || catch_unwind(AssertUnwindSafe(is_slow)).unwrap_or(false)
    }

    /// Returns `None` if the request is quick. A panic prepares nothing: the request then meets it again, and fails.
    pub(super) fn run<D: Document>(self, document: &mut D) -> Option<Prepared> {
        if !self.needs_job(document) {
            return None;
        }

        Some(match self.request {
            Requested::Edit { id, request, editor, key, horizon, has_base, deleted, faults } => {
                // A plan depends on neither the actor nor the time.
                let placeholder = Actor(Bytes::new());
                let by = Signature {
                    editor: editor.as_ref(),
                    key,
                    horizon: horizon.as_deref(),
                    has_base,
                    faults,
                    ..Signature::new(&placeholder, Wall(0))
                };
                let plan = catch_unwind(AssertUnwindSafe(|| document.plan(by, &request.edit, deleted)));
                Prepared::Edit(id, plan.ok().flatten().map(Box::new))
            }
            Requested::Replay(id, branch) => {
                let plan = catch_unwind(AssertUnwindSafe(|| branch.plan(document.as_automerge()?).ok()));
                Prepared::Edit(id, plan.ok().flatten().map(Box::new))
            }
            Requested::Read(id, options) => {
                Prepared::Read(id, catch_unwind(AssertUnwindSafe(|| Contents::read(document, options))).ok())
            }
            Requested::Scrub => Prepared::Scrub(Contents::for_scrub(document)),
        })
    }
}

impl Prepared {
    fn is_for(&self, waiter: &Waiter) -> bool {
        match self {
            Self::Edit(prepared, _) => matches!(waiter, Waiter::Edit(edit) if edit.id == *prepared),
            Self::Read(prepared, _) => matches!(waiter, Waiter::Read { id, .. } if id == prepared),
            Self::Scrub(_) => matches!(waiter, Waiter::Scrub),
        }
    }

    pub(crate) fn into_plan(self, edit: EditId) -> Option<Plan> {
        match self {
            Self::Edit(id, plan) if id == edit => plan.map(|plan| *plan),
            Self::Edit(..) | Self::Read(..) | Self::Scrub(_) => None,
        }
    }

    pub(crate) fn into_scrubbed(self) -> Option<Contents> {
        if let Self::Scrub(contents) = self { contents } else { None }
    }

    pub(crate) fn into_contents(self, read: ReadId) -> Option<Contents> {
        match self {
            Self::Read(id, contents) if id == read => contents,
            Self::Edit(..) | Self::Read(..) | Self::Scrub(_) => None,
        }
    }
}

impl Contents {
    /// All that a client can read. `None` after a panic.
    pub(crate) fn for_scrub(document: &mut impl Document) -> Option<Self> {
        let options = ReadOptions { value: ValueForm::Text, conflicts: true };
        catch_unwind(AssertUnwindSafe(|| Self::read(document, options))).ok()
    }

    /// Reads what the options ask for. Text comes with the conflicts, so that it can be stored as the document's value.
    pub(super) fn read(document: &mut impl Document, options: ReadOptions) -> Self {
        let value = match options.value {
            ValueForm::Tree => document.value(),
            ValueForm::Text => {
                let text = document.json(usize::MAX).and_then(|json| String::from_utf8(json).ok());
                Value::String(text.expect("serde_json writes every value, as UTF-8"))
            }
            ValueForm::Omitted => Value::Null,
        };
        let needs_conflicts = options.conflicts || options.value == ValueForm::Text;
        Self { value, conflicts: if needs_conflicts { document.conflicts() } else { Vec::new() } }
    }
}
