//! Answers reads from a document's content.
//!
//! Content can be ahead of the disk, so an answer waits until the document's pending writes are durable. A read fails
//! if the content is not loaded, or if reading it panics.

use std::panic::{AssertUnwindSafe, catch_unwind};

use serde_json::Value;

use super::Documents;
use super::document::OpenDocument;
use super::prepare::Contents;
use crate::api::{DocumentView, Event, ReadError, ReadId, ReadOptions};
use crate::documents::{Document, DocumentId, Lineage};
use crate::faults::planted;
use crate::replication::store::Store;
use crate::replication::store::batch::Completion;
use crate::replication::store::index::summary;
use crate::replication::store::records::DocKey;
use crate::replication::store::value::Rendered;
use crate::sometimes;
use crate::stats::Stats;

impl<D: Document> Documents<D> {
    /// Answers a client's read, as soon as all that it shows is durable.
    ///
    /// `prepared` has the value and the conflicts, if a job has already read them.
    pub(crate) fn read(
        &mut self,
        store: &mut Store,
        key: DocKey,
        id: ReadId,
        options: ReadOptions,
        prepared: Option<Contents>,
        stats: &mut Stats,
    ) {
        let Some(open) = self.cache.get_mut(&key) else { return };
        let answer = Self::view(store, open, options, prepared, stats);

        planted!(store.faults(), ReadUnsynced, return store.outbox.event(Event::Read(id, answer)));
        match open.pending_batch(store) {
            // The answer includes changes that are not durable yet.
            Some(batch) => {
                sometimes!("read waited");
                store.after(batch, Completion::Read { id, key, options, answer: Box::new(answer) });
            }
            None => store.outbox.event(Event::Read(id, answer)),
        }
    }

    fn view(
        store: &Store,
        open: &mut OpenDocument<D>,
        options: ReadOptions,
        prepared: Option<Contents>,
        stats: &mut Stats,
    ) -> Result<DocumentView, ReadError> {
        let summary = open.record.as_ref().map(summary).ok_or(ReadError::NotFound)?;
        let deleted = summary.deleted;
        planted!(store.faults(), DeletedStillShown, let deleted = false);
        if deleted {
            return Err(ReadError::Gone { etag: summary.etag });
        }

        // A document is an object, so a string here is its JSON text, which a job has rendered. Keep the text, so that
        // writing the stored value needs no second job.
        if let Some(Contents { value: Value::String(text), conflicts }) = &prepared {
            let rendered = Rendered { json: text.clone().into_bytes(), is_conflict_free: conflicts.is_empty() };
            open.rendered = Some(Box::new(rendered));
        }

        let Contents { value, mut conflicts } = match prepared {
            Some(contents) => contents,
            None => Self::read_value_and_conflicts(open, options, stats)?,
        };
        if !options.conflicts {
            conflicts.clear();
        }
        Ok(DocumentView { summary, value, conflicts })
    }

    fn read_value_and_conflicts(
        open: &mut OpenDocument<D>,
        options: ReadOptions,
        stats: &mut Stats,
    ) -> Result<Contents, ReadError> {
        let document = open.content_mut().ok_or(ReadError::Unreadable)?;
        let Ok(contents) = catch_unwind(AssertUnwindSafe(|| Contents::read(document, options))) else {
            // The next request reloads the content.
            stats.dropped("read panicked");
            open.drop_content();
            return Err(ReadError::Unreadable);
        };
        Ok(contents)
    }

    /// The document's value. `Some(None)` means that it is absent or deleted, and `None` that its content is unusable.
    pub(crate) fn value(&mut self, key: &DocKey) -> Option<Option<Value>> {
        let open = self.cache.get_mut(key)?;
        let exists = open.is_live();
        let document = open.content_mut()?;
        catch_unwind(AssertUnwindSafe(|| exists.then(|| document.value()))).ok()
    }

    /// The integer at a JSON pointer. `None` if there is none, or if the content is unusable.
    pub(crate) fn integer_at(&mut self, key: &DocKey, pointer: &str) -> Option<i64> {
        let (_, document) = self.live_content(key)?;
        catch_unwind(AssertUnwindSafe(|| document.value_at(pointer))).ok()??.as_i64()
    }

    /// The id and the content of a document that is ready and not deleted.
    pub(crate) fn live_content(&mut self, key: &DocKey) -> Option<(&DocumentId, &mut D)> {
        let open = self.cache.get_mut(key)?;
        if open.is_live() { open.named_content() } else { None }
    }

    /// Which changes the document has merged or replayed. `None` if the content is unusable.
    pub(crate) fn lineage(&mut self, key: &DocKey) -> Option<Lineage> {
        let document = self.content(key)?;
        catch_unwind(AssertUnwindSafe(|| document.lineage())).ok()
    }
}
