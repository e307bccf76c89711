//! Follows this server's changes once for the sessions of all leaves. It starts when the first leaf connects.
//!
//! The [`Catalog`] has the *fingerprint* of every document, which is a part of its etag; leaves compare theirs with it.
//! [`Recent`] has the latest changes, which sessions *announce* to their leaves. A session keeps only its position
//! there.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{PoisonError, RwLock, RwLockReadGuard};
use std::time::Duration;

use knot_engine::documents::{DocumentId, Scope};
use knot_engine::knob;
use knot_engine::{Summary, Wall};
use knot_node::handle::{Handle, Stopped};
use knot_node::ordered;
use knot_records::collections::{TEMPLATE_VARIABLES, TEMPLATES};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout_at};

use crate::accounts::OWN_COLLECTIONS;
use crate::collections::COLLECTION_SETTINGS;
use crate::leaves::catalog::{Catalog, CatalogEntry};
use crate::leaves::selection::SyncSet;
use crate::leaves::wire::{BATCH_MAX, FromHub};
use crate::records::store::RecordStore;

const PAGE: usize = 512;
const RECENT_MAX: usize = 16_384;
/// Groups changes, because each round wakes every session.
const ROUND_PAUSE: Duration = Duration::from_millis(25);
/// The change stream does not report purges, so the feed looks for them this often. Each tombstone to check adds a
/// millisecond.
const PURGE_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Feed {
    catalog: RwLock<Catalog>,
    recent: ordered::Sender<Recent>,
    is_wanted: Notify,
    is_stopped: watch::Sender<bool>,
}

/// The latest changes, up to [`RECENT_MAX`].
#[derive(Debug, Default)]
pub(super) struct Recent {
    changes: VecDeque<CatalogEntry>,
    /// The position after the last change. Positions count all changes, also the dropped ones.
    pub(super) end: usize,
    /// Whether the catalog has all documents.
    is_loaded: bool,
}

/// The deleted documents of the catalog, which must leave it when they are purged.
struct Tombstones {
    deleted_at: BTreeMap<DocumentId, Wall>,
    /// The engine's count of purged documents at the last check.
    purges_seen: u64,
    check_at: Instant,
}

/// Marks the feed as stopped when its task ends or is dropped.
struct StopGuard<'a>(&'a watch::Sender<bool>);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        self.0.send_replace(true);
    }
}

impl Feed {
    /// Starts the feed if necessary, and waits until the catalog is complete.
    pub(super) async fn subscribe(&self) -> ordered::Receiver<Recent> {
        self.is_wanted.notify_one();
        let mut recent = self.recent.subscribe();
        let _ = recent.wait_for(|recent| recent.is_loaded).await;
        recent
    }

    pub(super) async fn stopped(&self) {
        let _ = self.is_stopped.subscribe().wait_for(|is_stopped| *is_stopped).await;
    }

    pub(super) fn catalog(&self) -> RwLockReadGuard<'_, Catalog> {
        self.catalog.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps the catalog and the recent changes current, until the node stops.
    pub(super) async fn follow(&self, store: &RecordStore) -> Result<(), Stopped> {
        let _stop = StopGuard(&self.is_stopped);
        self.is_wanted.notified().await;

        let handle = store.handle();
        let mut stream = handle.changes(0);
        let mut tombstones = Tombstones { deleted_at: BTreeMap::new(), purges_seen: 0, check_at: Instant::now() };
        let mut has_missed_deletes = false;
        loop {
            let purges = handle.history_status().await?.purged_documents;
            let page = stream.next_page(knob!("hub_feed_page", PAGE)).await?;
            if page.changes.iter().any(affects_records) {
                // Each session then checks its rights again, and with them the sum of its leaf's records.
                store.caught_up().await?;
                handle.rights().note(None);
            }

            let mut changes = Vec::new();
            for summary in page.changes.into_iter().filter(can_be_synced) {
                tombstones.note(&summary);
                changes.push(CatalogEntry::new(summary));
            }
            if !page.has_more && tombstones.check_at <= Instant::now() {
                changes.extend(tombstones.take_purged(handle, purges).await?);
            }
            self.publish(changes, !page.has_more);
            has_missed_deletes |= page.may_miss_deletes;

            if !page.has_more {
                if std::mem::take(&mut has_missed_deletes) {
                    self.remove_purged(handle, &mut tombstones).await?;
                }
                sleep(ROUND_PAUSE).await;
                // An update only ends the wait. The next page must still include it.
                let cursor = stream.cursor();
                let _ = timeout_at(tombstones.check_at, stream.recv()).await;
                stream.seek(cursor);
            }
        }
    }

    /// Checks the whole catalog. A returning server can purge a tombstone as soon as it arrives, so the feed may never
    /// have reported its delete.
    async fn remove_purged(&self, handle: &Handle, tombstones: &mut Tombstones) -> Result<(), Stopped> {
        let ids = self.catalog().ids();
        let purged = tombstones.take_absent(handle, &ids).await?;
        self.publish(purged, true);
        Ok(())
    }

    fn publish(&self, changes: Vec<CatalogEntry>, is_loaded: bool) {
        let mut catalog = self.catalog.write().unwrap_or_else(PoisonError::into_inner);
        for change in &changes {
            catalog.set(change);
        }

        self.recent.send_if_modified(|recent| {
            let is_news = !changes.is_empty() || !recent.is_loaded;
            recent.is_loaded |= is_loaded;
            recent.end += changes.len();
            recent.changes.extend(changes);
            recent.changes.drain(..recent.changes.len().saturating_sub(knob!("hub_recent_changes", RECENT_MAX)));
            is_news
        });
    }
}

impl Recent {
    /// The next announcement for a session, if it needs one. Advances `position` past the changes that this covers.
    pub(super) fn announce(&self, position: &mut usize, synced: SyncSet<'_>) -> Option<FromHub> {
        let Some(first) = self.changes.len().checked_sub(self.end - *position) else {
            *position = self.end;
            return Some(FromHub::Lagged);
        };

        let mut changes = Vec::new();
        for CatalogEntry { id, fingerprint, deleted_at } in self.changes.range(first..) {
            *position += 1;
            if !synced.contains(id) {
                continue;
            }

            if !synced.hides(id, *deleted_at) {
                changes.push((id.clone(), *fingerprint));
            } else if fingerprint.is_some() {
                // The leaf may hold the deleted document. A comparison tells it so, without the name.
                *position = self.end;
                return Some(FromHub::Lagged);
            }
            if changes.len() == knob!("leaf_batch", BATCH_MAX) {
                break;
            }
        }
        if changes.is_empty() { None } else { Some(FromHub::Changed(changes)) }
    }
}

impl Tombstones {
    fn note(&mut self, summary: &Summary) {
        if summary.deleted {
            self.deleted_at.insert(summary.id.clone(), summary.modified);
        } else {
            self.deleted_at.remove(&summary.id);
        }
    }

    /// Removes and returns the purged tombstones, and schedules the next check. `purges` is the engine's count.
    async fn take_purged(&mut self, handle: &Handle, purges: u64) -> Result<Vec<CatalogEntry>, Stopped> {
        let mut purged = Vec::new();
        if purges != self.purges_seen {
            self.purges_seen = purges;
            purged = self.take_absent(handle, &Vec::from_iter(self.deleted_at.keys().cloned())).await?;
        }

        self.check_at = Instant::now() + PURGE_INTERVAL + Duration::from_millis(self.deleted_at.len() as u64);
        Ok(purged)
    }

    /// Returns the entries that remove those of these documents that the server no longer has.
    async fn take_absent(&mut self, handle: &Handle, ids: &[DocumentId]) -> Result<Vec<CatalogEntry>, Stopped> {
        let mut absent = Vec::new();
        for id in handle.purged_among(ids).await? {
            let deleted_at = self.deleted_at.remove(&id);
            absent.push(CatalogEntry { id, fingerprint: None, deleted_at });
        }
        Ok(absent)
    }
}

fn affects_records(Summary { id, .. }: &Summary) -> bool {
    *id.scope() == Scope::Global && [TEMPLATES, TEMPLATE_VARIABLES, COLLECTION_SETTINGS].contains(&id.collection())
}

fn can_be_synced(Summary { id, .. }: &Summary) -> bool {
    *id.scope() == Scope::Global && !id.collection().starts_with(OWN_COLLECTIONS)
}
