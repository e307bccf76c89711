//! Publishes this server's start time, runtime and storage size.
//!
//! These *facts* tell other servers where a space can run, and appear on Cluster Info. The same record holds the
//! server's *offer* to coordinate scheduled tasks, and the digest of its [admin token](admin_tokens).

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use knot_engine::documents::Scope;
use knot_node::handle::{ServerEngine, Stopped};
use knot_node::storage::SEGMENTS_NAME;
use knot_spaces::containers::Hosting;
use knot_spaces::index::{ADMIN_TOKEN_DIGEST, Facts, SERVERS};
use serde_json::json;
use tokio::time::Instant;

use super::Source;
use crate::accounts::AccountError;
use crate::clock::Clock;
use crate::coordinator::offer::{self, Offer, Offers};
use crate::records::store::RecordStore;
use crate::spaces::admin_tokens;
use crate::spaces::local::LocalServer;
use crate::templates::Platform;

/// Minimum time between reports of storage size.
const SIZES_INTERVAL: Duration = Duration::from_secs(600);

/// Writes this server's record in `knot.servers` when its facts change.
pub(super) struct FactsPublisher {
    store: Arc<RecordStore>,
    clock: Arc<Clock>,
    offers: Arc<Offers>,
    local: Arc<LocalServer>,
    /// `None` in a simulation.
    data_dir: Option<PathBuf>,
    /// The server keeps its facts in memory, and never writes them.
    is_alone: bool,
    started_at: i64,
    is_published: bool,
    /// The digest of the admin token, as it was last published.
    token_digest: Option<String>,
    /// The offer to coordinate, as it was last published.
    offer: Option<Offer>,
    /// When the sizes were last measured.
    counted_at: Option<Instant>,
}

impl FactsPublisher {
    pub(super) fn new(
        store: &Arc<RecordStore>,
        clock: &Arc<Clock>,
        offers: &Arc<Offers>,
        local: &Arc<LocalServer>,
        source: &Source,
        is_alone: bool,
    ) -> Self {
        let data_dir = match source {
            Source::Runtime(_, data_dir) => Some(data_dir.clone()),
            Source::Simulated(_) => None,
        };
        Self {
            store: store.clone(),
            clock: clock.clone(),
            offers: offers.clone(),
            local: local.clone(),
            data_dir,
            is_alone,
            started_at: clock.now(),
            is_published: false,
            token_digest: None,
            offer: None,
            counted_at: None,
        }
    }

    /// False while the server waits for its first peer.
    pub(super) fn is_published(&self) -> bool {
        self.is_published
    }

    /// Updates the facts if the runtime has changed, or a size has changed by a tenth. `list_error` says why the
    /// runtime could not list its containers.
    pub(super) async fn publish(&mut self, list_error: Option<&str>) -> Result<(), Stopped> {
        let previous = self.local.facts().unwrap_or_default();
        let facts = self.with_current_runtime(&previous, list_error);
        let has_peers = !self.is_alone && self.has_peers().await?;
        let token_digest = match self.data_dir.clone() {
            Some(data_dir) if has_peers => admin_tokens::own_digest(self.store.handle(), data_dir).await?,
            Some(_) | None => None,
        };
        let has_new_token = token_digest.is_some() && token_digest != self.token_digest;
        let offer = self.offers.own();
        let has_new_offer = self.offer.is_some() && offer != self.offer;
        let has_changed = facts != previous || has_new_token || has_new_offer || (has_peers && !self.is_stored().await);
        if !has_changed && self.counted_at.is_some_and(|at| at.elapsed() < SIZES_INTERVAL) {
            return Ok(());
        }

        self.counted_at = Some(Instant::now());
        let count = |engine: &ServerEngine, _| engine.scopes().iter().map(|scope| scope.documents).sum();
        let documents: u64 = self.store.handle().query(count).await?;
        let bytes = match self.data_dir.clone() {
            Some(data_dir) => tokio::task::spawn_blocking(move || stored_bytes(&data_dir)).await.unwrap_or_default(),
            None => 0,
        };
        if !has_changed && is_within_a_tenth(previous.documents, documents) && is_within_a_tenth(previous.bytes, bytes)
        {
            return Ok(());
        }

        let facts = Facts { documents, bytes, at: self.clock.now(), ..facts };
        if has_peers && let Err(error) = self.write_facts(&facts, token_digest.as_deref()).await {
            tracing::debug!(%error, "cannot publish server facts; will retry");
            return Ok(());
        }
        self.token_digest = token_digest;
        self.offer = offer;
        self.is_published = has_peers || self.is_alone;
        self.local.set_facts(&facts);
        Ok(())
    }

    /// The sizes of `previous`, with the present state of the runtime.
    fn with_current_runtime(&self, previous: &Facts, list_error: Option<&str>) -> Facts {
        let Facts { documents, bytes, at, .. } = *previous;
        let mut facts = Facts { started_at: self.started_at, documents, bytes, at, ..Facts::default() };
        match self.local.hosting() {
            Hosting::Not => {}
            Hosting::Without(missing) => facts.missing = missing,
            Hosting::On(_) if let Some(error) = list_error => facts.missing = error.to_owned(),
            Hosting::On(runtime) => {
                facts.platform = platform_name(runtime.platform());
                facts.runtime = runtime.name();
            }
        }
        facts
    }

    /// Nothing is written before the first peer is known: a server that has only a newer cluster key can adopt the
    /// cluster only while it holds no documents.
    async fn has_peers(&self) -> Result<bool, Stopped> {
        self.store.handle().query(|engine, _| engine.members().nth(1).is_some()).await
    }

    /// Whether this process has written its record, and the record is not known to be gone.
    async fn is_stored(&self) -> bool {
        if !self.is_published {
            return false;
        }

        // The cluster deletes the record of a server that it has retired, and creates an empty one if that returns.
        match self.store.read(SERVERS, self.local.node_id()).await {
            Ok(Some(record)) => record != json!({}),
            Ok(None) => false,
            Err(_) => true,
        }
    }

    async fn write_facts(&self, facts: &Facts, token_digest: Option<&str>) -> Result<(), AccountError> {
        let Some(mut patch) = self.store.patch_for(Scope::Global, self.local.node_id(), facts).await? else {
            return Ok(());
        };
        if let Some(offer) = self.offers.own_for_peers().await? {
            patch[offer::FIELD] = json!(offer);
        }
        if let Some(digest) = token_digest {
            patch[ADMIN_TOKEN_DIGEST] = json!(digest);
        }
        Ok(self.store.merge(SERVERS, self.local.node_id(), patch).await?)
    }
}

fn is_within_a_tenth(previous: u64, current: u64) -> bool {
    previous.abs_diff(current) * 10 < current
}

fn platform_name(platform: Platform) -> String {
    let name = Platform::NAMES.iter().find(|(_, known)| *known == platform);
    name.map(|(name, _)| (*name).to_owned()).unwrap_or_default()
}

/// The size of the files in the data folder and of its segments.
fn stored_bytes(data_dir: &Path) -> u64 {
    bytes_in(data_dir) + bytes_in(&data_dir.join(SEGMENTS_NAME))
}

/// The size of the files directly in `folder`, without those that cannot be read.
fn bytes_in(folder: &Path) -> u64 {
    let files = std::fs::read_dir(folder).into_iter().flatten().flatten();
    files.filter_map(|file| file.metadata().ok()).filter(std::fs::Metadata::is_file).map(|file| file.len()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_storage_size_includes_the_segments() {
        let data_dir = tempfile::TempDir::new().unwrap();
        let segments = data_dir.path().join(SEGMENTS_NAME);
        std::fs::create_dir(&segments).unwrap();
        std::fs::write(data_dir.path().join("a"), "1").unwrap();
        std::fs::write(segments.join("b"), "23").unwrap();
        assert_eq!(stored_bytes(data_dir.path()), 3);
    }
}
