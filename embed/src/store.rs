//! Reads and writes documents.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use knot_engine::documents::{DocumentId, Edit, Scope};
use knot_engine::{EditError, EditOptions, EditRequest, ReadError};
use knot_node::handle::{BusyWait, Handle, Stopped, Submission, Submitted};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::replica::Replica;
use crate::{Builder, Error, List, Watch};

/// How long a write waits for the peers that [`Store::with_replicas`] asks for.
const REPLICAS_TIMEOUT: Duration = Duration::from_secs(10);
/// Begins the collections in which servers keep their accounts and their other records.
const SYSTEM_PREFIX: &str = "knot.";

/// A replica that your program holds. Clones are cheap, and share it.
///
/// A *path* names a document as `COLLECTION/KEY`, such as `users/ann`. The key may contain further slashes.
#[derive(Clone, Debug)]
pub struct Store {
    replica: Arc<Replica>,
    scope: Scope,
    /// The peers that must confirm each write.
    replicas: usize,
}

/// A field that has several values, because replicas have written it concurrently.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Conflict {
    /// The field, as a JSON pointer such as `/name`.
    pub pointer: String,
    /// Reads show the first. A value is null if that writer has removed the field.
    pub values: Vec<Value>,
}

/// Whether a store holds all that its cluster has written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Completeness {
    /// It holds every write that it could know of, apart from those of the last few seconds.
    Complete,
    /// It knows of writes that it lacks.
    Behind,
    /// It cannot tell, as during a partition, or before it has met its peers.
    Unknown,
}

impl Store {
    /// Prepares a store that keeps its data in `folder`.
    pub fn builder(folder: impl Into<PathBuf>) -> Builder {
        Builder::new(folder.into())
    }

    /// The store of a node that the simulator runs.
    #[doc(hidden)]
    pub async fn from_handle(handle: Handle) -> Result<Self, Error> {
        Ok(Self::new(Replica::from_handle(handle).await?))
    }

    pub(crate) fn new(replica: Replica) -> Self {
        Self { replica: Arc::new(replica), scope: Scope::Global, replicas: 0 }
    }

    /// The address at which peers reach this store.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.replica.address
    }

    /// The same store, for the documents of its zone. They are separate from the global ones, and stay in the zone.
    #[must_use]
    pub fn in_zone(&self) -> Self {
        Self { scope: Scope::Zone(self.replica.zone.clone()), ..self.clone() }
    }

    /// The same store, whose writes return only once this many peers have them on disk too. After 10 s, they fail
    /// with [`Error::NotReplicated`].
    #[must_use]
    pub fn with_replicas(&self, replicas: usize) -> Self {
        Self { replicas, ..self.clone() }
    }

    /// Reads a document. Returns `None` if this replica does not have it, or it is deleted.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, Error> {
        self.read(&self.id(path)?).await
    }

    /// Creates or replaces a document, which must serialize to a JSON object.
    ///
    /// The store writes only the fields that differ from its copy, so concurrent writes to other fields survive.
    pub async fn put(&self, path: &str, value: impl Serialize) -> Result<(), Error> {
        self.write(path, Edit::Put(to_json(path, value)?)).await.map(drop)
    }

    /// Sets the fields that `patch` has, and removes those that are null in it (RFC 7396). It creates a missing
    /// document.
    pub async fn patch(&self, path: &str, patch: impl Serialize) -> Result<(), Error> {
        self.write(path, Edit::MergePatch(to_json(path, patch)?)).await.map(drop)
    }

    /// Adds to the integer at a JSON pointer such as `/visits`, and returns its new value on this replica. It creates
    /// a missing document or field. Concurrent increments add up.
    pub async fn increment(&self, path: &str, pointer: &str, by: i64) -> Result<i64, Error> {
        let total = self.write(path, Edit::Increment { pointer: pointer.to_owned(), by }).await?;
        Ok(total.expect("the engine reports the total of an increment"))
    }

    /// Deletes a document, if this replica has it. A concurrent edit on another replica brings it back.
    pub async fn delete(&self, path: &str) -> Result<(), Error> {
        self.write(path, Edit::Delete).await.map(drop)
    }

    /// Goes through a collection in the order of its keys. `users/team-` selects the keys that begin with `team-`.
    pub fn list<T: DeserializeOwned>(&self, collection: &str) -> List<T> {
        List::new(self.clone(), collection)
    }

    /// Yields the documents of a collection, and then each change from any replica. It takes a prefix like
    /// [`Store::list`].
    pub fn watch<T: DeserializeOwned>(&self, collection: &str) -> Watch<T> {
        Watch::new(self.clone(), collection)
    }

    /// The fields of a document that have several values. Another write to such a field resolves its conflict.
    pub async fn conflicts(&self, path: &str) -> Result<Vec<Conflict>, Error> {
        let id = self.id(path)?;
        let handle = self.handle()?;
        let Some(view) = read_if_present(path, || handle.read(id.clone(), true)).await? else { return Ok(Vec::new()) };

        let convert = |conflict: knot_engine::documents::Conflict| Conflict {
            pointer: conflict.pointer,
            values: conflict.values.into_iter().map(|side| side.value).collect(),
        };
        Ok(view.conflicts.into_iter().map(convert).collect())
    }

    /// Whether this replica holds all that the others have written. Ask before you act on a document's absence.
    pub async fn completeness(&self) -> Result<Completeness, Error> {
        let known = self.handle()?.completeness(self.scope.clone()).await.map_err(Error::from_stopped)?;
        Ok(if known.is_complete() {
            Completeness::Complete
        } else if known.is_behind() {
            Completeness::Behind
        } else {
            Completeness::Unknown
        })
    }

    /// Says goodbye to the peers, and releases the address and the folder. All clones then fail with
    /// [`Error::Closed`].
    ///
    /// Dropping the last clone does the same in the background. A program that ends without either loses no write.
    pub async fn close(&self) -> Result<(), Error> {
        self.replica.close().await
    }

    pub(crate) fn handle(&self) -> Result<&Handle, Error> {
        self.replica.handle()
    }

    pub(crate) async fn stopped(&self) {
        self.replica.stopped().await;
    }

    pub(crate) async fn read<T: DeserializeOwned>(&self, id: &DocumentId) -> Result<Option<T>, Error> {
        let path = format!("{}/{}", id.collection(), id.key());
        let handle = self.handle()?;
        let Some(found) = read_if_present(&path, || handle.read_json(id.clone())).await? else { return Ok(None) };
        serde_json::from_slice(found.json.as_ref()).map(Some).map_err(|source| Error::Convert { path, source })
    }

    /// Parses `COLLECTION` or `COLLECTION/PREFIX`.
    pub(crate) fn selection(&self, text: &str) -> Result<Selection, Error> {
        let (collection, prefix) = text.split_once('/').unwrap_or((text, ""));
        self.checked_id(text, collection, "any")?;
        Ok(Selection { scope: self.scope.clone(), collection: collection.to_owned(), prefix: prefix.to_owned() })
    }

    fn id(&self, path: &str) -> Result<DocumentId, Error> {
        let Some((collection, key)) = path.split_once('/') else {
            return Err(Error::Invalid(format!("{path:?} is invalid: name a document as COLLECTION/KEY")));
        };
        self.checked_id(path, collection, key)
    }

    fn checked_id(&self, path: &str, collection: &str, key: &str) -> Result<DocumentId, Error> {
        if collection.starts_with(SYSTEM_PREFIX) {
            return Err(Error::Invalid(format!(
                "{path:?} is invalid: `{SYSTEM_PREFIX}` begins knot's own collections"
            )));
        }
        DocumentId::new(self.scope.clone(), collection, key).map_err(|error| Error::from_name(path, &error))
    }

    /// Returns the total, if the edit is an increment.
    async fn write(&self, path: &str, edit: Edit) -> Result<Option<i64>, Error> {
        let is_delete = matches!(edit, Edit::Delete);
        let mut options = EditOptions::default();
        // Reads do not tell a deleted document from a missing one, so edits do not either.
        options.recreates = true;
        options.reports_total = matches!(edit, Edit::Increment { .. });
        let request = EditRequest {
            replicas: self.replicas,
            timeout: REPLICAS_TIMEOUT,
            ..EditRequest::new(self.id(path)?, edit)
        };

        let submitted = self.handle()?.submit(request, Submission::Queued(options)).await;
        let Submitted { outcome, total, .. } = submitted.map_err(Error::from_stopped)?;
        match outcome {
            Ok(edited) if edited.replicated || self.replicas == 0 => Ok(total),
            Ok(edited) => Err(Error::NotReplicated { held_by: edited.held_by }),
            Err(EditError::NotFound | EditError::Gone) if is_delete => Ok(None),
            Err(error) => Err(Error::from_edit(path, &error)),
        }
    }
}

/// The documents that a list or a watch covers.
#[derive(Clone, Debug)]
pub(crate) struct Selection {
    pub(crate) scope: Scope,
    pub(crate) collection: String,
    pub(crate) prefix: String,
}

impl Selection {
    pub(crate) fn contains(&self, id: &DocumentId) -> bool {
        *id.scope() == self.scope && id.collection() == self.collection && id.key().starts_with(&self.prefix)
    }
}

fn to_json(path: &str, value: impl Serialize) -> Result<Value, Error> {
    serde_json::to_value(value).map_err(|source| Error::Convert { path: path.to_owned(), source })
}

async fn read_if_present<T, F>(path: &str, read: impl FnMut() -> F) -> Result<Option<T>, Error>
where
    F: Future<Output = Result<Result<T, ReadError>, Stopped>>,
{
    match Handle::read_waiting(BusyWait::Bounded, read).await.map_err(Error::from_stopped)? {
        Ok(found) => Ok(Some(found)),
        Err(ReadError::NotFound | ReadError::Gone { .. }) => Ok(None),
        Err(error) => Err(Error::from_read(path, &error)),
    }
}
