//! The options of a node that uses this machine's disk, network, clock and randomness.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use knot_engine::seal::ClusterKey;
use knot_engine::{Address, Config, Retention, Seed, Wall};

use super::NodeOptions;
use crate::net::{BoxedDatagrams, BoxedListener, BoxedNetwork, Listener, Network, OsNetwork};
use crate::storage::{self, Folder, JournaledStorage, RETIRED_NAME};
use crate::tls::Trust;
use crate::websocket::Dialer;

/// How often to ask for another TCP port if its UDP port is taken.
const PORT_RETRIES: usize = 16;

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
        let (datagrams, listener) = bind_one_port(&network, address).await?;
        let advertised = Address::from(listener.local_addr()?.to_string().as_str());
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

async fn bind_one_port(network: &BoxedNetwork, address: SocketAddr) -> io::Result<(BoxedDatagrams, BoxedListener)> {
    let mut retries_left = if address.port() == 0 { PORT_RETRIES } else { 0 };
    loop {
        let listener = network.listen_for_servers(address).await?;
        let bound = listener.local_addr()?;
        match network.bind(bound).await {
            Ok(datagrams) => return Ok((datagrams, listener)),
            Err(_) if retries_left > 0 => retries_left -= 1,
            Err(error) => return Err(error),
        }
    }
}

fn open_store(data_dir: &Path) -> io::Result<JournaledStorage> {
    // An automatic restart must not undo a retirement.
    let mark = data_dir.join(RETIRED_NAME);
    if mark.exists() {
        return Err(io::Error::other(format!("this node has retired; to join again, remove {}", mark.display())));
    }

    let folder = Folder::claim(data_dir).map_err(io::Error::other)?;
    let is_clustered = true;
    JournaledStorage::open_for(&Arc::new(folder), is_clustered).map_err(io::Error::other)
}

fn system_wall() -> Wall {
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
        std::fs::write(folder.path().join(RETIRED_NAME), "").unwrap();

        let error = bind(folder.path()).await.unwrap_err();
        assert!(error.to_string().contains("has retired"), "{error}");
    }
}
