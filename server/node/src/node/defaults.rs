//! The options of a node that uses this machine's disk, network, clock and randomness.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use knot_engine::seal::ClusterKey;
use knot_engine::{Address, Config, Retention, Seed, Wall};

use super::NodeOptions;
use crate::net::{BoxedNetwork, OsNetwork, bind_udp_and_tcp};
use crate::storage::{self, Folder, JournaledStorage};
use crate::tls::Trust;
use crate::websocket::Dialer;

impl NodeOptions {
    /// Binds `address` for TCP and UDP, opens or creates the store and the node key in `data_dir`, and gives every
    /// other option its default. Opening the store blocks the thread.
    ///
    /// Port 0 selects a free port. The node advertises the bound address. If peers cannot reach that, as with
    /// `0.0.0.0`, replace `engine.addresses`. To join a cluster, set [`peers`](Self::peers).
    ///
    /// # Errors
    /// If the address cannot be bound, or the folder is in use, is damaged or belongs to a node that has retired.
    pub async fn bind(name: &str, data_dir: &Path, address: SocketAddr, key: ClusterKey) -> io::Result<Self> {
        let network = BoxedNetwork::new(OsNetwork);
        let (datagrams, listener, bound) = bind_udp_and_tcp(&network, vec![address]).await?;
        let advertised = Address::from(bound.to_string().as_str());
        let dialer = Dialer::new(&Trust::default()).map_err(io::Error::other)?;

        let mut seed = Seed::default();
        getrandom::fill(&mut seed).map_err(|error| io::Error::other(format!("no randomness: {error}")))?;

        // The store comes first, because a folder with a key and no store counts as having lost its data.
        let store = open_store(data_dir)?;
        let node_key = storage::node_key(data_dir).map_err(io::Error::other)?;

        Ok(Self {
            engine: Config::new(name, node_key, advertised, Some(key.into())),
            retention: Retention::default(),
            peers: Vec::new(),
            compression: true,
            network,
            sockets: Some((datagrams, listener)),
            dialer,
            storage: Arc::new(store),
            seed,
            wall: Arc::new(system_wall),
            hooks: None,
        })
    }
}

fn open_store(data_dir: &Path) -> io::Result<JournaledStorage> {
    if let Some(file) = storage::retirement_file(data_dir) {
        return Err(io::Error::other(format!("this node has retired; to join again, remove {}", file.display())));
    }

    let folder = Folder::claim(data_dir).map_err(io::Error::other)?;
    let is_clustered = true;
    JournaledStorage::open_for(&Arc::new(folder), is_clustered).map_err(io::Error::other)
}

/// Reads this machine's wall clock.
#[doc(hidden)]
#[must_use]
pub fn system_wall() -> Wall {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Wall(i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn bind(data_dir: &Path) -> io::Result<NodeOptions> {
        let key = ClusterKey::new("an-example-key-that-is-no-secret").unwrap();
        NodeOptions::bind("one", data_dir, "127.0.0.1:0".parse().unwrap(), key).await
    }

    #[tokio::test]
    async fn a_folder_keeps_the_node_key_and_serves_one_node() {
        let folder = tempfile::tempdir().unwrap();
        let options = bind(folder.path()).await.unwrap();

        assert_eq!(storage::node_key(folder.path()).unwrap().node_id(), options.engine.node_key.node_id());
        assert!(bind(folder.path()).await.is_err());
        options.storage.close().unwrap();
    }

    #[tokio::test]
    async fn the_folder_of_a_retired_node_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join(storage::RETIRED_NAME), "").unwrap();

        let error = bind(folder.path()).await.unwrap_err();
        assert!(error.to_string().contains("has retired"), "{error}");
    }
}
