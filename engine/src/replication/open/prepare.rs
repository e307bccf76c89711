//! Moves the slow part of an edit or read into a job, so that a large document delays no other request.
//!
//! The job changes no value and decides nothing. The request stays first in its queue, and is then served as usual,
//! with what the job has prepared. If the log has grown meanwhile, that is discarded. Incoming changes wait for the job,
//! so this is rare.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;
use serde_json::Value;

use super::document::Open;
use super::queue::Waiter;
use crate::api::{EditId, EditRequest, ReadId, ReadOptions, ValueForm};
use crate::documents::{Actor, Conflict, Document, Editor, IdempotencyKey, Plan, Signature};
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

#[derive(Debug)]
enum Requested {
    Edit {
        id: EditId,
        request: Arc<EditRequest>,
        editor: Option<Editor>,
        key: Option<IdempotencyKey>,
        deleted: bool,
        faults: Faults,
    },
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
    pub(super) fn of<D: Document>(store: &Store, open: &Open<D>) -> Option<Self> {
        let deleted = open.record().is_none_or(|record| record.deleted);
        let request = match (open.first_waiter()?, open.prepared.as_deref()) {
            (Waiter::Edit { id, .. }, Some(Prepared::Edit(prepared, _))) if id == prepared => return None,
            (Waiter::Read { id, .. }, Some(Prepared::Read(prepared, _))) if id == prepared => return None,
            (Waiter::Scrub, Some(Prepared::Scrub(_))) => return None,
            (Waiter::Scrub, _) => Requested::Scrub,
            (Waiter::Edit { id, request, options, .. }, _) => Requested::Edit {
                id: *id,
                request: Arc::clone(request),
                editor: store.author().editor_of(open.id(), options.editor.as_ref()).cloned(),
                key: options.key,
                deleted,
                faults: store.faults_of_edits(open.id()),
            },
            (Waiter::Read { id, options }, _) if !deleted => Requested::Read(*id, *options),
            (_, _) => return None,
        };
        Some(Self { request, is_forced: store.faults().prepares_all() })
    }

    pub(super) fn needs_job<D: Document>(&self, document: &mut D) -> bool {
        let is_slow = || match &self.request {
            Requested::Edit { request, deleted, .. } => document.is_slow(Some((&request.edit, *deleted))),
            Requested::Read(_, ReadOptions { value: ValueForm::Omitted, .. }) if document.is_flat() => false,
            Requested::Read(..) | Requested::Scrub => document.is_slow(None),
        };
        self.is_forced || catch_unwind(AssertUnwindSafe(is_slow)).unwrap_or(false)
    }

    /// After a panic, the request meets that panic again, and fails.
    pub(super) fn run<D: Document>(self, document: &mut D) -> Option<Prepared> {
        self.needs_job(document).then(|| match self.request {
            Requested::Edit { id, request, editor, key, deleted, faults } => {
                let nobody = Actor(Bytes::new());
                let by = Signature { editor: editor.as_ref(), key, faults, ..Signature::new(&nobody, Wall(0)) };
                let plan = catch_unwind(AssertUnwindSafe(|| document.plan(by, &request.edit, deleted)));
                Prepared::Edit(id, plan.ok().flatten().map(Box::new))
            }
            Requested::Read(id, options) => {
                Prepared::Read(id, catch_unwind(AssertUnwindSafe(|| Contents::of(document, options))).ok())
            }
            Requested::Scrub => Prepared::Scrub(Contents::for_scrub(document)),
        })
    }
}

impl Prepared {
    pub(crate) fn into_plan(self, edit: EditId) -> Option<Plan> {
        if let Self::Edit(id, plan) = self { plan.filter(|_| id == edit).map(|plan| *plan) } else { None }
    }

    pub(crate) fn into_scrubbed(self) -> Option<Contents> {
        if let Self::Scrub(contents) = self { contents } else { None }
    }

    pub(crate) fn into_contents(self, read: ReadId) -> Option<Contents> {
        if let Self::Read(id, contents) = self { contents.filter(|_| id == read) } else { None }
    }
}

impl Contents {
    /// All that a client can read. `None` after a panic.
    pub(crate) fn for_scrub(document: &mut impl Document) -> Option<Self> {
        let options = ReadOptions { value: ValueForm::Text, conflicts: true };
        catch_unwind(AssertUnwindSafe(|| Self::of(document, options))).ok()
    }

    /// Text comes with the conflicts, so that it can be stored as the document's value.
    pub(super) fn of(document: &mut impl Document, options: ReadOptions) -> Self {
        let value = match options.value {
            ValueForm::Tree => document.value(),
            ValueForm::Text => {
                let text = document.json(usize::MAX).and_then(|json| String::from_utf8(json).ok());
                Value::String(text.expect("serde_json writes every value, as UTF-8"))
            }
            ValueForm::Omitted => Value::Null,
        };
        let has_conflicts = options.conflicts || options.value == ValueForm::Text;
        Self { value, conflicts: if has_conflicts { document.conflicts() } else { Vec::new() } }
    }
}
