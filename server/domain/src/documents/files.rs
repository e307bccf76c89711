//! Exports documents as Automerge files. A storage job writes each file, so the engine's task only looks up its log.

use std::sync::Arc;
use std::time::Duration;

use knot_engine::documents::DocumentId;
use knot_engine::transfer::{AutomergeFile, Scan};
use knot_engine::{Etag, ReadError, Wall};
use tokio::sync::Semaphore;

use super::error::DocumentError;
use super::holdings::Holdings;
use crate::accounts::Access;

/// How many files a server writes at once. Each takes a thread, and the memory of a whole history.
const JOBS_MAX: usize = 2;
/// How long a request waits for its turn.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);
/// A trim or a rebuild can replace the rows that an attempt is about to read.
const ATTEMPTS_MAX: usize = 3;

/// Writes Automerge files, a few at a time.
#[derive(Debug)]
pub struct FileExports {
    holdings: Holdings,
    jobs: Arc<Semaphore>,
}

impl FileExports {
    #[must_use]
    pub fn new(holdings: Holdings) -> Self {
        Self { holdings, jobs: Arc::new(Semaphore::new(JOBS_MAX)) }
    }

    /// The file of a document's current version, for a caller that may read the document.
    pub async fn export(&self, by: &Access, id: &DocumentId) -> Result<(Etag, AutomergeFile), DocumentError> {
        self.holdings.ensure_document(id, false).await?;
        for _ in 0..ATTEMPTS_MAX {
            if let Some(exported) = self.attempt(id, by.shared_at(id).map(Wall)).await? {
                return Ok(exported);
            }
        }
        Err(ReadError::Unreadable.into())
    }

    async fn attempt(
        &self,
        id: &DocumentId,
        shared_at: Option<Wall>,
    ) -> Result<Option<(Etag, AutomergeFile)>, DocumentError> {
        let Ok(Ok(permit)) = tokio::time::timeout(QUEUE_TIMEOUT, Arc::clone(&self.jobs).acquire_owned()).await else {
            return Err(ReadError::Busy.into());
        };

        // A read waits for a pending replay, quarantines invalid changes, and gives the errors of any other read.
        let handle = self.holdings.handle();
        handle.read_json(id.clone()).await??;
        let stored = handle.stored(id.clone()).await?;
        if stored.is_damaged || !stored.is_live() {
            return Ok(None);
        }

        // The job owns the permit, because it runs on if the client disconnects.
        let job = move |scan: Scan<'_>| {
            let _permit = permit;
            stored.etag().zip(stored.automerge_file(scan, shared_at))
        };
        Ok(handle.with_scan(job).await?)
    }
}
