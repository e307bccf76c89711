//! Who this node is: its ids, its cluster and the cluster's keys.

use super::Engine;
use crate::config::Config;
use crate::documents::{Document, Scope};
use crate::faults::{Faults, planted};
use crate::identity::{Boot, ClusterId, Incarnation, NodeId, PeerIdentity};
use crate::membership::{Record, STARTS_MAX};
use crate::replication::NodeRecord;
use crate::replication::archive::ClusterIdentity;
use crate::seal::{ClusterKey, KeyId, KeyRing};

#[derive(Debug)]
pub(super) struct LocalNode {
    pub(super) node: NodeId,
    /// The random id of this run.
    pub(super) boot: Boot,
    /// The scopes that this node replicates: the global one, then that of its zone.
    pub(super) scopes: [Scope; 2],
    /// The cluster's identity and this node's start count, which survive a restart.
    pub(super) record: NodeRecord,
}

impl LocalNode {
    /// Begins a run. `stored` is the record of the previous one, if there was one.
    pub(super) fn new(config: &Config, stored: Option<NodeRecord>, boot: Boot, faults: Faults) -> Self {
        // A higher start count makes this run's member record outrank those of all earlier runs.
        let mut record = stored.unwrap_or_else(|| first_record(config));
        let starts = record.starts.saturating_add(1);
        planted!(faults, IncarnationNotRaised, let starts = record.starts.max(1));
        record.starts = starts.min(STARTS_MAX);

        let scopes = [Scope::Global, Scope::Zone(config.zone.as_str().into())];
        Self { node: config.node_key.node_id(), boot, scopes, record }
    }

    /// How this run describes itself to the other members at its start.
    pub(super) fn member_record(&self, config: &Config) -> Record {
        Record {
            node: self.node,
            boot: self.boot,
            incarnation: Incarnation { starts: self.record.starts, refutations: 0 },
            name: config.name.clone(),
            zone: config.zone.clone(),
            addresses: config.addresses.clone(),
            version: config.version.clone(),
            url: config.url.clone(),
        }
    }
}

impl<D: Document> Engine<D> {
    /// The identity to present in handshakes.
    #[must_use]
    pub fn identity(&self) -> PeerIdentity {
        PeerIdentity {
            public: self.config.node_key.public(),
            boot: self.local.boot,
            cluster: self.local.record.cluster,
            empty: self.is_empty(),
            wire: self.faults.wire_version(self.local.node),
        }
    }

    /// The id of this node's cluster. It is stored, so it survives restarts.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.local.record.cluster
    }

    /// What a backup of this node begins with.
    #[doc(hidden)]
    #[must_use]
    pub fn cluster_identity(&self) -> ClusterIdentity {
        ClusterIdentity { id: self.local.record.cluster, secret: self.local.record.secret }
    }

    /// The configured name. It affects the cluster id only at the first start.
    #[must_use]
    pub fn cluster_name(&self) -> &str {
        &self.config.cluster_name
    }

    /// The ids of the cluster keys, the primary key first.
    #[must_use]
    pub fn key_ids(&self) -> Vec<KeyId> {
        self.config.cluster_keys.iter().flat_map(KeyRing::iter).map(ClusterKey::id).collect()
    }

    /// A secret for `purpose` from each cluster key, primary first.
    #[must_use]
    pub fn derive_secrets(&self, purpose: &str) -> Vec<(KeyId, [u8; 32])> {
        let keys = self.config.cluster_keys.iter().flat_map(KeyRing::iter);
        keys.map(|key| (key.id(), key.derive("knot 2026-12-25 application secret v1", &[purpose.as_bytes()]))).collect()
    }

    /// Replaces the cluster keys. The driver must close sessions that use a removed key.
    pub fn set_keys(&mut self, keys: KeyRing) {
        self.datagrams.set_keys(keys.clone());
        self.config.cluster_keys = Some(keys);
    }
}

/// The node record of a first start. Servers with the same key and cluster name derive the same identity.
fn first_record(config: &Config) -> NodeRecord {
    let (cluster, secret) = match config.cluster_keys.as_ref().map(KeyRing::first) {
        Some(key) => (key.cluster_id(&config.cluster_name), key.replication_secret(&config.cluster_name)),
        None => {
            let secret = blake3::derive_key("knot 2026 cluster without a key", config.cluster_name.as_bytes());
            let [id @ .., _, _, _, _, _, _, _, _, _, _, _, _, _, _, _, _] = *blake3::hash(&secret).as_bytes();
            (ClusterId(id), secret)
        }
    };
    NodeRecord { cluster, secret, starts: 0 }
}
