//! The file `server.toml` in the data folder, which remembers the server's zone, name and cluster between starts.
//!
//! The zone and the name default to the host name, which changes when a container is recreated. A new zone would hide
//! the documents of the old one. So a start takes the stored value of each that is not configured, and warns if a
//! configured one differs.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use knot_domain::leaves::MIRRORED;
use knot_engine::documents::{Scope, ZONE_BYTES_MAX, is_label};
use knot_node::handle::Handle;
use knot_node::storage::{
    LEAF_STATE_KEY, NODE_KEY, SERVER_FILE, Storage, StorageError, Table, Write, for_each_row, read_meta, write_private,
};
use serde::{Deserialize, Serialize};

use crate::config::{Config, HostDefaults};

const HEADER: &str = "# Written by knot at each start. `zone` and `name` in [server] of knot.toml win over these.\n";
const EARLIER_ZONES_MAX: usize = 16;
/// The first bytes (layout and scope) of the stored record of a zone's document. The length-prefixed zone follows.
const ZONE_PREFIX: [u8; 2] = [1, 1];
/// The first bytes of the stored record of a global document. The length-prefixed collection follows.
const GLOBAL_PREFIX: [u8; 2] = [1, 0];

/// The contents of [`SERVER_FILE`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ServerFile {
    zone: String,
    name: String,
    /// The server's id.
    node: String,
    /// The zones that this server was in before. Their documents may still be stored.
    #[serde(default)]
    earlier_zones: Vec<String>,
    /// A hexadecimal copy of the store's row [`NODE_KEY`], which holds the cluster's id and is unrelated to the file
    /// `node.key`. It keeps a server in its cluster after data loss, even if it takes writes before rejoining.
    #[serde(default)]
    cluster: String,
    /// `name` in `[server.cluster]`. Empty without a cluster key.
    #[serde(default)]
    cluster_name: String,
}

/// A difference between the configuration and the last start.
#[derive(Debug, thiserror::Error)]
enum Difference {
    #[error(
        "the zone has changed: this server no longer serves the documents of zone {before}; to go back, set `zone = \"{before}\"` in [server]"
    )]
    Zone { before: String, now: String },
    #[error(
        "the server has another name than the one that wrote this data: if that is another server, stop and set `data_dir` to this server's own folder"
    )]
    Name { before: String, now: String },
    #[error(
        "node.key has changed: this server is a new member, and the others wait for the old one until `knot cluster force-leave` removes it"
    )]
    Node { before: String, now: String },
    #[error(
        "the cluster's `name` has changed, or its `key` is gone: this server no longer replicates with servers that keep the old settings in [server.cluster]"
    )]
    Cluster { before: String, now: String },
}

impl Difference {
    /// The value at the last start, and the value now.
    fn values(&self) -> (&str, &str) {
        let (Self::Zone { before, now }
        | Self::Name { before, now }
        | Self::Node { before, now }
        | Self::Cluster { before, now }) = self;
        (before, now)
    }

    /// Whether the value differs. An empty earlier value is unknown or was unset, and does not count.
    fn has_happened(&self) -> bool {
        let (before, now) = self.values();
        !before.is_empty() && before != now
    }

    fn describe(&self) -> String {
        let (before, now) = self.values();
        format!("{self} (before: {before}, now: {})", if now.is_empty() { "none" } else { now })
    }
}

/// The warnings of the next start. `node` is empty if that start creates a key, and `storage` absent if it is in use.
pub(crate) fn preview(
    config: &Config,
    defaults: HostDefaults,
    node: &str,
    storage: Option<&dyn Storage>,
) -> Result<Vec<String>, StorageError> {
    let before = match (read(&config.data_dir.join(SERVER_FILE)), storage) {
        (None, Some(storage)) => infer_from_data(storage, &config.zone)?,
        (written, _) => written,
    };
    let Some(before) = before else { return Ok(Vec::new()) };

    let mut config = config.clone();
    let mut warnings: Vec<String> =
        before.compare(&mut config, defaults, node).iter().map(Difference::describe).collect();

    let stored = storage.map(documents_by_zone).transpose()?.unwrap_or_default();
    for zone in before.earlier_zones.iter().filter(|zone| **zone != config.zone && stored.contains_key(*zone)) {
        warnings.push(hidden_documents(zone, &config.zone));
    }
    Ok(warnings)
}

impl ServerFile {
    /// Resolves zone and name, logs changes and saves the result.
    pub(super) fn reconcile(
        config: &mut Config,
        defaults: HostDefaults,
        node: &str,
        storage: &dyn Storage,
    ) -> Result<Self, StorageError> {
        let path = config.data_dir.join(SERVER_FILE);
        let written = read(&path);
        let before = match &written {
            Some(written) => Some(written.clone()),
            None => infer_from_data(storage, &config.zone)?,
        };
        let mut now = before.clone().unwrap_or_default();
        now.restore_cluster(storage)?;

        if let Some(before) = &before {
            for change in before.compare(config, defaults, node) {
                let (before, now) = change.values();
                tracing::warn!(before, now, "{change}");
            }
            if before.zone != config.zone && !now.earlier_zones.contains(&before.zone) {
                now.earlier_zones.push(before.zone.clone());
            }
        }

        now.update(config, node);
        if written.as_ref() != Some(&now) {
            now.write(&path);
        }
        Ok(now)
    }

    /// Takes the values of this start, and forgets the oldest earlier zones beyond [`EARLIER_ZONES_MAX`].
    fn update(&mut self, config: &Config, node: &str) {
        self.zone.clone_from(&config.zone);
        self.name.clone_from(&config.name);
        self.node = node.to_owned();
        self.cluster_name = cluster_name(config);

        self.earlier_zones.retain(|zone| *zone != config.zone);
        let surplus = self.earlier_zones.len().saturating_sub(EARLIER_ZONES_MAX);
        self.earlier_zones.drain(..surplus);
    }

    /// Applies the stored values without writing, and returns the stored id.
    pub(super) fn apply_stored(config: &mut Config, defaults: HostDefaults) -> Option<knot_engine::NodeId> {
        let record = read(&config.data_dir.join(SERVER_FILE))?;
        record.apply(config, defaults);

        // Without its key, the server gets a new id at its next start.
        let has_key = config.data_dir.join(knot_node::storage::NODE_KEY_FILE).exists();
        if has_key { record.node.parse().ok() } else { None }
    }

    /// Applies the stored values to a reloaded configuration.
    pub(super) fn apply(&self, config: &mut Config, defaults: HostDefaults) {
        if defaults.zone {
            config.zone.clone_from(&self.zone);
        }
        if defaults.name {
            config.name.clone_from(&self.name);
        }
    }

    /// Writes the saved copy of the row [`NODE_KEY`] back into a store that has lost it.
    fn restore_cluster(&self, storage: &dyn Storage) -> Result<(), StorageError> {
        let Ok(value) = HEXLOWER.decode(self.cluster.as_bytes()) else { return Ok(()) };
        if value.is_empty() || read_meta(storage, NODE_KEY)?.is_some() {
            return Ok(());
        }

        tracing::info!("the data is empty: this server stays in the cluster that it was in");
        let key = Bytes::from_static(NODE_KEY);
        storage.commit(&[&[Write { table: Table::Meta, key, value: Some(value.into()) }]])
    }

    /// Copies the row [`NODE_KEY`] from the store into the file.
    pub(super) fn save_cluster(&mut self, storage: &dyn Storage, data_dir: &Path) {
        if let Ok(Some(value)) = read_meta(storage, NODE_KEY) {
            self.cluster = HEXLOWER.encode(&value);
            self.write(&data_dir.join(SERVER_FILE));
        }
    }

    /// Gives an unset zone and name their stored values, and returns the differences that remain.
    fn compare(&self, config: &mut Config, defaults: HostDefaults, node: &str) -> Vec<Difference> {
        if defaults.zone && self.zone != config.zone {
            tracing::info!(zone = self.zone, host = config.zone, "no `zone` is set: using the stored zone");
        }
        // If the file was missing, the zone was inferred from the data, and the name is unknown.
        self.apply(config, HostDefaults { name: defaults.name && !self.name.is_empty(), ..defaults });

        let changes = [
            Difference::Zone { before: self.zone.clone(), now: config.zone.clone() },
            Difference::Name { before: self.name.clone(), now: config.name.clone() },
            Difference::Node { before: self.node.clone(), now: node.to_owned() },
            Difference::Cluster { before: self.cluster_name.clone(), now: cluster_name(config) },
        ];
        changes.into_iter().filter(Difference::has_happened).collect()
    }

    fn write(&self, path: &Path) {
        let text = toml::to_string(self).unwrap_or_default();
        if let Err(error) = write_private(path, format!("{HEADER}{text}").as_bytes()) {
            tracing::warn!(file = %path.display(), %error, "cannot save the server's zone and name: set both in [server]");
        }
    }

    /// Warns of each earlier zone whose documents are stored here, but no longer served.
    pub(super) async fn warn_of_hidden_documents(&self, handle: &Handle) {
        for zone in &self.earlier_zones {
            let scope = Scope::Zone(zone.as_str().into());
            let counts = handle.collections(scope).await.unwrap_or_default();
            let documents: usize = counts.iter().map(|(_, count)| count).sum();
            if documents > 0 {
                tracing::warn!(documents, "{}", hidden_documents(zone, &self.zone));
            }
        }
    }
}

/// Explains why the data does not suit the configured role, if it does not.
///
/// A leaf would delete a server's own accounts, and a member would replicate a leaf's stale copies.
pub(crate) fn role_conflict(config: &Config, storage: &dyn Storage) -> Result<Option<&'static str>, StorageError> {
    let was_leaf = read_meta(storage, LEAF_STATE_KEY)?.is_some();
    let is_leaf = config.origin.is_some();
    if was_leaf && !is_leaf {
        Ok(Some("the data folder belongs to a leaf: restore [server.origin]"))
    } else if is_leaf && !was_leaf && has_mirrored_collections(storage)? {
        Ok(Some("the data folder has its own users or templates, which a leaf would delete: remove [server.origin]"))
    } else {
        Ok(None)
    }
}

/// Whether the store has documents in the collections that a leaf copies from its cluster.
fn has_mirrored_collections(storage: &dyn Storage) -> Result<bool, StorageError> {
    let mut is_found = false;
    for_each_row::<StorageError>(storage, (Table::Documents, Bytes::new(), Bytes::new()), |_, record| {
        is_found |= label_after(&record, GLOBAL_PREFIX).is_some_and(|collection| MIRRORED.contains(&collection));
        Ok(())
    })?;
    Ok(is_found)
}

fn cluster_name(config: &Config) -> String {
    config.cluster.as_ref().map(|cluster| cluster.name.clone()).unwrap_or_default()
}

fn hidden_documents(zone: &str, own_zone: &str) -> String {
    format!(
        "documents of zone {zone} are in the data folder and are not served, since this server is in zone {own_zone}: set `zone = \"{zone}\"` in [server] to serve them, here or on another server that has a copy of this folder"
    )
}

/// Returns `None` if the file is missing or invalid.
fn read(path: &Path) -> Option<ServerFile> {
    let text = std::fs::read(path).ok()?;
    let found = knot_node::text::decode(&text).ok().and_then(|text| toml::from_str::<ServerFile>(&text).ok());
    let found = found.filter(|found| is_label(&found.zone, ZONE_BYTES_MAX));
    if found.is_none() {
        tracing::warn!(file = %path.display(), "invalid file: inferring the zone from the data");
    }
    found
}

/// Infers the zone for data of earlier versions: `given` if it has documents, else the largest.
fn infer_from_data(storage: &dyn Storage, given: &str) -> Result<Option<ServerFile>, StorageError> {
    let zones = documents_by_zone(storage)?;
    let Some((largest, _)) = zones.iter().max_by_key(|(_, documents)| **documents) else { return Ok(None) };
    let zone = if zones.contains_key(given) { given } else { largest.as_str() };
    let earlier_zones = zones.keys().filter(|other| *other != zone).cloned().collect();
    Ok(Some(ServerFile { zone: zone.to_owned(), earlier_zones, ..ServerFile::default() }))
}

/// Counts the stored documents of each zone, including tombstones.
fn documents_by_zone(storage: &dyn Storage) -> Result<BTreeMap<String, usize>, StorageError> {
    let mut zones = BTreeMap::new();
    for_each_row::<StorageError>(storage, (Table::Documents, Bytes::new(), Bytes::new()), |_, record| {
        if let Some(zone) = label_after(&record, ZONE_PREFIX) {
            *zones.entry(zone.to_owned()).or_default() += 1;
        }
        Ok(())
    })?;
    Ok(zones)
}

/// The length-prefixed name that follows `prefix` in a stored record, if the record starts with it.
fn label_after(record: &[u8], prefix: [u8; 2]) -> Option<&str> {
    let (length, rest) = record.strip_prefix(&prefix)?.split_first()?;
    std::str::from_utf8(rest.get(..usize::from(*length))?).ok().filter(|label| is_label(label, ZONE_BYTES_MAX))
}
