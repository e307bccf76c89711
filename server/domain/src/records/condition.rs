//! Makes an operation on one record conditional, as `If-Match` and `If-None-Match` ask.
//!
//! The operation checks the condition each time that it takes the write lock, until it has written anything. The lock does
//! not stop changes from peers, so a first write of the record itself also requires the etag that was checked. A refused
//! operation has therefore changed nothing.

use std::cell::Cell;

use knot_engine::documents::{DocumentId, Scope};
use knot_engine::{EditError, Etag, EtagMatch, Precondition};
use knot_node::handle::{Handle, Stopped};

use super::error::RecordError;

/// The etag of a record that does not exist, such as the settings of most collections.
const ABSENT: Etag = Etag([0; 16]);

tokio::task_local! {
    static CONDITION: ActiveCondition;
}

/// A record, in the global scope or in this server's zone, and what a request expects of it.
#[derive(Clone, Debug)]
pub struct RecordCondition {
    pub collection: &'static str,
    pub key: String,
    pub precondition: Precondition,
}

/// The condition of the running operation, and how far that operation has come.
struct ActiveCondition {
    condition: RecordCondition,
    stage: Cell<Stage>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Unchecked,
    /// The condition held while the record had this etag, or did not exist.
    Checked(Option<Etag>),
    /// The operation has submitted a write, so the condition no longer applies.
    Written,
}

impl RecordCondition {
    /// Runs an operation under this condition.
    pub async fn scope<T>(self, operation: impl Future<Output = T>) -> T {
        CONDITION.scope(ActiveCondition { condition: self, stage: Cell::new(Stage::Unchecked) }, operation).await
    }

    fn check(&self, current: Option<Etag>) -> Result<(), RecordError> {
        let matches = |tags: &EtagMatch| match tags {
            EtagMatch::Any => current.is_some(),
            EtagMatch::OneOf(tags) => tags.contains(&current.unwrap_or(ABSENT)),
        };

        let Precondition { if_match, if_none_match } = &self.precondition;
        if if_match.as_ref().is_none_or(matches) && !if_none_match.as_ref().is_some_and(matches) {
            return Ok(());
        }
        Err(EditError::Precondition { current: Some(current.unwrap_or(ABSENT)) }.into())
    }
}

impl ActiveCondition {
    /// The condition, unless it no longer applies.
    fn pending(&self) -> Option<RecordCondition> {
        match self.stage.get() {
            Stage::Unchecked | Stage::Checked(_) => Some(self.condition.clone()),
            Stage::Written => None,
        }
    }

    /// Notes a write. If it is the first one after a check, and writes the checked record, returns its precondition.
    fn on_write(&self, document: &DocumentId) -> Option<Precondition> {
        let Stage::Checked(etag) = self.stage.get() else { return None };
        self.stage.set(Stage::Written);

        if document.collection() != self.condition.collection || document.key() != self.condition.key {
            return None;
        }
        Some(etag.map_or_else(if_absent, if_unchanged))
    }
}

/// The tag with which a request can name the present state of a record.
pub async fn record_etag(handle: &Handle, collection: &'static str, key: &str) -> Result<Etag, Stopped> {
    Ok(current(handle, collection, key).await?.unwrap_or(ABSENT))
}

/// The etag of the record, or `None` if it does not exist. This server's zone takes precedence over the global scope.
async fn current(handle: &Handle, collection: &'static str, key: &str) -> Result<Option<Etag>, Stopped> {
    let key = key.to_owned();
    let etag = handle.query(move |engine, _| {
        for scope in [Scope::Zone(engine.me().record.zone.as_str().into()), Scope::Global] {
            if let Ok(id) = DocumentId::new(scope, collection, &key)
                && let Some(summary) = engine.summary(&id)
                && !summary.deleted
            {
                return Some(summary.etag);
            }
        }
        None
    });
    etag.await
}

/// Checks the condition of the running operation, if it has one.
pub(super) async fn check(handle: &Handle) -> Result<(), RecordError> {
    let Ok(Some(condition)) = CONDITION.try_with(ActiveCondition::pending) else { return Ok(()) };

    let current = current(handle, condition.collection, &condition.key).await?;
    condition.check(current)?;
    CONDITION.with(|active| active.stage.set(Stage::Checked(current)));
    Ok(())
}

/// The precondition for a write of the running operation.
pub(super) fn for_write(document: &DocumentId) -> Option<Precondition> {
    CONDITION.try_with(|active| active.on_write(document)).ok().flatten()
}

/// The precondition that the record still has this etag.
pub(crate) fn if_unchanged(etag: Etag) -> Precondition {
    Precondition { if_match: Some(EtagMatch::OneOf(vec![etag])), if_none_match: None }
}

/// The precondition that the record does not exist.
pub(crate) fn if_absent() -> Precondition {
    Precondition { if_match: None, if_none_match: Some(EtagMatch::Any) }
}
