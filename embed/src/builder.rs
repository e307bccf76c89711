//! Collects the settings of a store, checks them, and opens it.

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fmt, io};

use knot_engine::documents::{ZONE_BYTES_MAX, is_label};
use knot_engine::seal::ClusterKey;
use knot_engine::{Address, Retention};
use knot_node::NodeOptions;
use knot_node::address::first_address;
use knot_node::endpoint::Endpoint;
use knot_node::storage::{LEAF_STATE_KEY, StorageError, read_meta};
use tokio::task::spawn_blocking;

use crate::replica::Replica;
use crate::{Error, Store};

const HISTORY_MIN: Duration = Duration::from_secs(1);
/// How long `open` waits for a folder or an address that is in use.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The settings of a store, from [`Store::builder`]. It needs an [address](Self::address) and a [key](Self::key).
#[derive(Clone)]
#[must_use = "a builder does nothing until you call `open`"]
pub struct Builder {
    folder: PathBuf,
    address: Option<String>,
    advertised: Option<String>,
    peers: Vec<String>,
    key: Option<String>,
    zone: String,
    cluster_name: String,
    history: Duration,
}

impl Builder {
    pub(crate) fn new(folder: PathBuf) -> Self {
        Self {
            folder,
            address: None,
            advertised: None,
            peers: Vec::new(),
            key: None,
            zone: "default".to_owned(),
            cluster_name: "knot".to_owned(),
            history: Retention::default().history,
        }
    }

    /// Listens for peers at `HOST:PORT`, with TCP and UDP. Port 0 selects a free port.
    pub fn address(self, address: impl Into<String>) -> Self {
        Self { address: Some(address.into()), ..self }
    }

    /// Tells peers to dial this `HOST:PORT`, as behind NAT. By default, they dial the address that the store listens
    /// on, and for `0.0.0.0` that of the machine's default route.
    pub fn advertise(self, address: impl Into<String>) -> Self {
        Self { advertised: Some(address.into()), ..self }
    }

    /// Joins the cluster through any of these stores or servers, each as `HOST:PORT`. They need not be running yet.
    pub fn peers(self, peers: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self { peers: peers.into_iter().map(Into::into).collect(), ..self }
    }

    /// Sets the cluster key: 32 secret characters that all members share, as `knot genkey` prints them.
    pub fn key(self, key: impl Into<String>) -> Self {
        Self { key: Some(key.into()), ..self }
    }

    /// Places the store in a zone, whose documents it holds beside the global ones. The default is `default`.
    pub fn zone(self, zone: impl Into<String>) -> Self {
        Self { zone: zone.into(), ..self }
    }

    /// Joins servers that have this `name` in `[server.cluster]`. The default is `knot`, as it is for them.
    pub fn cluster_name(self, name: impl Into<String>) -> Self {
        Self { cluster_name: name.into(), ..self }
    }

    /// Keeps old versions and deleted documents this long. The default is 30 days, and [`Duration::MAX`] is for ever.
    ///
    /// Once one member purges a deleted document, all do. Beside servers, use the longest retention that they have.
    pub fn history(self, history: Duration) -> Self {
        Self { history, ..self }
    }

    /// Opens or creates the folder, and starts to replicate on the current Tokio runtime. It waits for no peer.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a setting. [`Error::Failed`] if the address or the folder stays in use for 5 s, or the
    /// data is damaged.
    pub async fn open(self) -> Result<Store, Error> {
        let runtime = tokio::runtime::Handle::current();
        // Reading the index of a large folder takes seconds.
        let opening = spawn_blocking(move || Replica::start(runtime.block_on(self.node_options())?));
        let replica = opening.await.map_err(|error| Error::Failed(error.to_string()))??;
        Ok(Store::new(replica))
    }

    /// Checks all settings before it creates the folder. It blocks the thread.
    async fn node_options(self) -> Result<NodeOptions, Error> {
        let key = self.cluster_key()?;
        let address = self.socket_address()?;
        let advertised = self.advertised.as_deref().map(peer_address).transpose()?;
        let peers = self.peers.iter().map(|peer| peer_address(peer)).collect::<Result<_, _>>()?;
        self.check_zone_and_history()?;

        let folder = self.folder.display();
        let failed = |why: &dyn fmt::Display| Error::Failed(format!("cannot open {folder} at {address}: {why}"));
        let mut options = bind_once_free(&self.folder, address, key).await.map_err(|error| failed(&error))?;

        // A member would spread the leaf's partial copies, and its accounts.
        if read_meta(&*options.storage, LEAF_STATE_KEY).map_err(|error| failed(&error))?.is_some() {
            options.storage.close().map_err(|error| failed(&error))?;
            return Err(failed(&"the folder belongs to a leaf"));
        }

        let engine = &mut options.engine;
        engine.name = format!("store-{:.8}", engine.node_key.node_id().to_string());
        engine.addresses = vec![advertised.unwrap_or_else(|| reachable(&engine.addresses[0]))];
        engine.zone = self.zone;
        engine.cluster_name = self.cluster_name;
        options.peers = peers;
        options.retention.history = self.history;
        Ok(options)
    }

    fn cluster_key(&self) -> Result<ClusterKey, Error> {
        let Some(text) = &self.key else {
            return Err(Error::Invalid("the store has no key: call `key` with 32 secret characters".to_owned()));
        };
        // A key from a file ends with a line break.
        ClusterKey::new(text.trim()).map_err(|error| Error::Invalid(format!("the key is invalid: {error}")))
    }

    fn socket_address(&self) -> Result<SocketAddr, Error> {
        let Some(text) = &self.address else {
            return Err(Error::Invalid("the store has no address: call `address` with HOST:PORT".to_owned()));
        };
        let invalid = |why: &dyn fmt::Display| Error::Invalid(format!("cannot listen on {text:?}: {why}"));
        text.to_socket_addrs().map_err(|error| invalid(&error))?.next().ok_or_else(|| invalid(&"it has no address"))
    }

    fn check_zone_and_history(&self) -> Result<(), Error> {
        if !is_label(&self.zone, ZONE_BYTES_MAX) {
            return Err(Error::from_name(&self.zone, &knot_engine::documents::NameError::Zone));
        }
        if self.history < HISTORY_MIN {
            return Err(Error::Invalid(format!("the history must last at least {HISTORY_MIN:?}")));
        }
        Ok(())
    }
}

impl fmt::Debug for Builder {
    /// Leaves out the key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder").field("folder", &self.folder).field("address", &self.address).finish_non_exhaustive()
    }
}

/// A store that has just been dropped still holds its folder and its address for a moment. This blocks the thread.
async fn bind_once_free(folder: &Path, address: SocketAddr, key: ClusterKey) -> io::Result<NodeOptions> {
    let began = Instant::now();
    loop {
        match NodeOptions::bind("", folder, address, key.clone()).await {
            Err(error) if is_in_use(&error) && began.elapsed() < RELEASE_TIMEOUT => {
                std::thread::sleep(RELEASE_POLL_INTERVAL);
            }
            bound => return bound,
        }
    }
}

fn is_in_use(error: &io::Error) -> bool {
    let of_storage = error.get_ref().and_then(|inner| inner.downcast_ref());
    error.kind() == io::ErrorKind::AddrInUse || matches!(of_storage, Some(StorageError::Locked { .. }))
}

fn peer_address(text: &str) -> Result<Address, Error> {
    let endpoint: Endpoint = text.parse().map_err(|why| Error::Invalid(format!("{text:?} is no address: {why}")))?;
    Ok(Address::from(&endpoint))
}

/// Replaces a wildcard address, which no peer can dial.
fn reachable(bound: &Address) -> Address {
    match bound.0.parse::<SocketAddr>() {
        Ok(any) if any.ip().is_unspecified() => {
            SocketAddr::new(first_address(), any.port()).to_string().as_str().into()
        }
        Ok(_) | Err(_) => bound.clone(),
    }
}
