//! Publishes this server's start time, runtime and storage size.

use std::path::Path;

use knot_engine::documents::Scope;
use knot_node::handle::{ServerEngine, Stopped};
use serde_json::json;
use tokio::time::Instant;

use super::{Host, Hosting, SIZES_INTERVAL, Source};
use crate::accounts::AccountError;
use crate::coordinator::offer;
use crate::spaces::service::Spaces;
use crate::templates::Platform;
use knot_spaces::index::{Facts, SERVERS};

impl Host {
    pub(super) async fn publish_facts(&mut self) -> Result<(), Stopped> {
        let hosting = self.spaces.hosting();
        let previous = self.spaces.own_facts().unwrap_or_default();
        let (platform, runtime, missing) = match &hosting {
            Hosting::Not => (String::new(), String::new(), String::new()),
            Hosting::Without(missing) => (String::new(), String::new(), missing.clone()),
            Hosting::On(_) if let Some(error) = &self.list_error => (String::new(), String::new(), error.clone()),
            Hosting::On(runtime) => (platform_name(runtime.platform()), runtime.name(), String::new()),
        };
        let facts = Facts { started_at: self.started_at, platform, runtime, missing, ..previous.clone() };
        let has_peers = !self.is_alone && self.has_peers().await?;
        let has_changed = facts != previous || has_peers && !self.is_published;
        if !has_changed && self.counted_at.is_some_and(|at| at.elapsed() < SIZES_INTERVAL) {
            return Ok(());
        }
        self.counted_at = Some(Instant::now());
        let count = |engine: &ServerEngine, _| engine.scopes().iter().map(|scope| scope.documents).sum();
        let documents: u64 = self.spaces.store.handle().query(count).await?;
        let bytes = match self.source.clone() {
            Source::Runtime(_, data_dir) => tokio::task::spawn_blocking(move || bytes_in(&data_dir)).await,
            Source::Simulated(_) => Ok(0),
        };
        let bytes = bytes.unwrap_or_default();
        if !has_changed
            && previous.documents.abs_diff(documents) * 10 < documents
            && previous.bytes.abs_diff(bytes) * 10 < bytes
        {
            return Ok(());
        }
        let facts = Facts { documents, bytes, at: self.spaces.clock.now(), ..facts };
        if has_peers && let Err(error) = self.spaces.write_facts(&facts).await {
            tracing::debug!(%error, "cannot publish server facts; will retry");
            return Ok(());
        }
        self.is_published = has_peers || self.is_alone;
        self.spaces.set_own_facts(&facts);
        Ok(())
    }

    /// Nothing is written before the first peer is known: a server that has only a newer cluster key can adopt the
    /// cluster only while it holds no documents.
    async fn has_peers(&self) -> Result<bool, Stopped> {
        self.spaces.store.handle().query(|engine, _| engine.members().nth(1).is_some()).await
    }
}

impl Spaces {
    async fn write_facts(&self, facts: &Facts) -> Result<(), AccountError> {
        let Some(mut patch) = self.store.patch_for(Scope::Global, &self.node_id, facts).await? else { return Ok(()) };
        if let Some(offer) = self.offers.own().await? {
            patch[offer::FIELD] = json!(offer);
        }
        Ok(self.store.merge(SERVERS, &self.node_id, patch).await?)
    }
}

fn platform_name(platform: Platform) -> String {
    let name = Platform::NAMES.iter().find(|(_, known)| *known == platform);
    name.map(|(name, _)| (*name).to_owned()).unwrap_or_default()
}

fn bytes_in(folder: &Path) -> u64 {
    let files = std::fs::read_dir(folder).into_iter().flatten().flatten();
    files.filter_map(|file| file.metadata().ok()).filter(std::fs::Metadata::is_file).map(|file| file.len()).sum()
}
