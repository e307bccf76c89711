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
/// A slower scan is reused for [`REST`] times its duration.
const QUICK: Duration = Duration::from_millis(100);
const REST: u32 = 10;

/// The stored size of each collection, as of one scan.
#[derive(Debug, Default)]
pub struct CollectionSizes(BTreeMap<(Scope, String), u64>);

impl CollectionSizes {
    /// Includes history, before compression.
    #[must_use]
    pub fn bytes(&self, scope: &Scope, collection: &str) -> Option<u64> {
        self.0.get(&(scope.clone(), collection.to_owned())).copied()
    }
}

#[derive(Debug, Default)]
pub(super) struct Meter {
    /// The last scan's sequence number and the end of its rest. Locked during a scan.
    scanned: Arc<Mutex<Option<(u64, Instant)>>>,
    latest: watch::Sender<Arc<CollectionSizes>>,
}

impl Meter {
    /// Returns earlier sizes if a scan takes longer than `wait`.
    pub(super) async fn sizes(&self, channels: &Channels, wait: Duration) -> Result<Arc<CollectionSizes>, Stopped> {
        timeout(wait, self.refresh(channels)).await.unwrap_or(Ok(()))?;
        Ok(self.latest.borrow().clone())
    }

    async fn refresh(&self, channels: &Channels) -> Result<(), Stopped> {
        let sequence = channels.look(|engine, _| engine.sequence()).await?;
        let mut scanned = self.scanned.clone().lock_owned().await;
        let (begun, latest) = (Instant::now(), self.latest.clone());
        if scanned.is_some_and(|(seen, rest_until)| seen >= sequence || begun < rest_until) {
            return Ok(());
        }
        channels
            .with_storage(move |storage| match measure(storage) {
                Ok(sizes) => {
                    latest.send_replace(Arc::new(sizes));
                    *scanned = Some((sequence, begun + begun.elapsed().saturating_sub(QUICK) * REST));
                }
                Err(error) => tracing::debug!(%error, "cannot measure the collections"),
            })
            .await
    }
}

/// A merge join: the key of a change begins with the key of its document.
fn measure(storage: &dyn Storage) -> Result<CollectionSizes, StorageError> {
    let mut sizes = CollectionSizes::default();
    let mut query = Query { table: Table::Documents, start: Bytes::new(), end: Bytes::new(), bytes_max: PAGE_BYTES };
    loop {
        let Scan { entries, .. } = storage.scan(&query)?;
        let Some((last, _)) = entries.last() else { return Ok(sizes) };
        let end = Bytes::from([&last[..], &[u8::MAX]].concat());
        let mut bytes: Vec<usize> = entries.iter().map(|(key, record)| key.len() + record.len()).collect();
        for_each_row(storage, (Table::Changes, query.start, end.clone()), |key, change| {
            if let Ok(index) = entries.binary_search_by_key(&key.get(..last.len()), |(key, _)| Some(&key[..])) {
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
