//! Measures collections on demand by scanning storage, so that writes and the index pay nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use knot_engine::documents::Scope;
use knot_engine::{Query, Recovered, Table};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout};

use super::Stopped;
use super::queues::Channels;
use crate::storage::{Scan, Storage, StorageError, for_each_row};

const PAGE_BYTES: usize = 256 << 10;
/// A scan that takes longer than this is not repeated at once. Its result is reused for [`REST_FACTOR`] times the
/// excess, despite new writes: for 2 s if it took 300 ms.
const QUICK: Duration = Duration::from_millis(100);
const REST_FACTOR: u32 = 10;

/// The stored size of each collection, as of one scan.
#[derive(Debug, Default)]
pub struct CollectionSizes(BTreeMap<(Scope, String), u64>);

impl CollectionSizes {
    /// The size of a collection with its history, before compression.
    #[must_use]
    pub fn bytes(&self, scope: &Scope, collection: &str) -> Option<u64> {
        self.0.get(&(scope.clone(), collection.to_owned())).copied()
    }
}

/// Measures the collections, one scan at a time, and keeps the latest result.
#[derive(Debug, Default)]
pub(super) struct Meter {
    /// A running scan holds this lock.
    last_scan: Arc<Mutex<Option<LastScan>>>,
    latest: watch::Sender<Arc<CollectionSizes>>,
}

#[derive(Clone, Copy, Debug)]
struct LastScan {
    /// The scan has seen all updates up to this sequence number.
    sequence: u64,
    /// No other scan begins before this time.
    rest_until: Instant,
}

impl Meter {
    /// Returns earlier sizes if a scan takes longer than `wait`.
    pub(super) async fn sizes(&self, channels: &Channels, wait: Duration) -> Result<Arc<CollectionSizes>, Stopped> {
        timeout(wait, self.refresh(channels)).await.unwrap_or(Ok(()))?;
        Ok(self.latest.borrow().clone())
    }

    /// Scans again, unless nothing has changed or the last scan's rest has not ended.
    async fn refresh(&self, channels: &Channels) -> Result<(), Stopped> {
        let sequence = channels.look(|engine, _| engine.sequence()).await?;
        let mut last_scan = self.last_scan.clone().lock_owned().await;
        let begun = Instant::now();
        if last_scan.is_some_and(|last| last.sequence >= sequence || begun < last.rest_until) {
            return Ok(());
        }

        // The job owns the lock and publishes the result, so a scan still counts if the caller stops waiting.
        let latest = self.latest.clone();
        channels
            .with_storage(move |storage| match measure(storage) {
                Ok(sizes) => {
                    latest.send_replace(Arc::new(sizes));
                    let rest_until = begun + begun.elapsed().saturating_sub(QUICK) * REST_FACTOR;
                    *last_scan = Some(LastScan { sequence, rest_until });
                }
                Err(error) => tracing::debug!(%error, "cannot measure the collections"),
            })
            .await
    }
}

/// Adds up the rows of metadata and the changes of each collection, a page of documents at a time.
fn measure(storage: &dyn Storage) -> Result<CollectionSizes, StorageError> {
    let mut sizes = CollectionSizes::default();
    let mut query = Query { table: Table::Documents, start: Bytes::new(), end: Bytes::new(), bytes_max: PAGE_BYTES };
    loop {
        let Scan { entries, .. } = storage.scan(&query)?;
        let Some((last, _)) = entries.last() else { return Ok(sizes) };
        let end = Bytes::from([&last[..], &[u8::MAX]].concat());

        // The key of a change begins with the key of its document, so one range has all changes of this page.
        let mut bytes: Vec<usize> = entries.iter().map(|(key, record)| key.len() + record.len()).collect();
        for_each_row(storage, (Table::Changes, query.start, end.clone()), |key, change| {
            let document = key.get(..last.len());
            if let Ok(index) = entries.binary_search_by_key(&document, |(key, _)| Some(&key[..])) {
                bytes[index] += key.len() + change.len();
            }
            Ok::<_, StorageError>(())
        })?;

        for ((key, record), bytes) in entries.iter().zip(bytes) {
            if let Some(id) = Recovered::document_id(key, record) {
                *sizes.0.entry((id.scope().clone(), id.collection().to_owned())).or_default() += bytes as u64;
            }
        }
        query.start = end;
    }
}
