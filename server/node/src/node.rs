//! Starts a replica: recovers the engine from storage and connects it to the driver.

mod defaults;

use std::num::NonZeroU64;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, PoisonError};
use std::{fmt, io};

use bytes::Bytes;
use knot_engine::{Address, Corrupt, Instant, Recovered, Retention, Seed, Table};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};

pub use self::defaults::system_wall;
use crate::driver::{Driver, Environment, RealMachine, Resources, SessionConfig, Stop, Supervisor};
use crate::handle::{Handle, ServerEngine, WallClock};
use crate::hooks::Hooks;
use crate::net::{BoxedDatagrams, BoxedListener, BoxedNetwork};
use crate::storage::{SALVAGED_KEY, Storage, StorageError, for_each_row, read_meta};
use crate::websocket::{Arrival, Dialer};

/// The WebSockets that may wait for the acceptor. Further ones are closed.
const ARRIVALS_MAX: usize = 64;

/// A node's settings and environment. [`NodeOptions::bind`] fills them in with defaults.
pub struct NodeOptions {
    /// Without cluster keys the node runs standalone.
    pub engine: knot_engine::Config,
    /// How long history and deleted documents are kept.
    pub retention: Retention,
    /// The addresses that the node dials at startup and while it is alone.
    pub peers: Vec<Address>,
    /// Whether to compress sessions with peers.
    pub compression: bool,
    /// Resolves and dials peers.
    pub network: BoxedNetwork,
    /// The UDP and TCP sockets, bound to one port. `None` if peers connect only by WebSocket.
    pub sockets: Option<(BoxedDatagrams, BoxedListener)>,
    /// Opens streams to `wss://` peers.
    pub dialer: Dialer,
    /// The node's store. Close it after the node has stopped.
    pub storage: Arc<dyn Storage>,
    /// The source of the node's randomness. It must be unique to each start.
    pub seed: Seed,
    /// The source of timestamps.
    pub wall: WallClock,
    /// The simulator's controls. `None` in production.
    pub hooks: Option<Hooks>,
}

/// Why a node could not start.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The operating system refused to create a thread.
    #[error("cannot start a thread: {0}")]
    Thread(io::Error),
    /// The store could not be read or written.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// Stored data that the node needs at startup cannot be decoded.
    #[error(transparent)]
    Corrupt(#[from] Corrupt),
}

/// A recovered replica. Its handle answers after [`Node::spawn`].
///
/// # Example
///
/// Two nodes on loopback form a cluster. A document that is written to the first arrives at the second:
///
/// ```
/// use knot_engine::documents::{DocumentId, Edit, Scope};
/// use knot_engine::seal::ClusterKey;
/// use knot_engine::{EditOptions, EditRequest};
/// use knot_node::{Node, NodeOptions, Stop};
/// use serde_json::json;
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let temporary = tempfile::tempdir()?;
/// # let folder = temporary.path();
/// // `knot genkey` prints a real key.
/// let key = ClusterKey::new("an-example-key-that-is-no-secret")?;
/// let first = NodeOptions::bind("first", &folder.join("1"), "127.0.0.1:0".parse()?, key.clone()).await?;
/// let mut second = NodeOptions::bind("second", &folder.join("2"), "127.0.0.1:0".parse()?, key).await?;
/// second.peers = first.engine.addresses.clone();
/// let stores = [first.storage.clone(), second.storage.clone()];
///
/// let mut listeners = tokio::task::JoinSet::new();
/// let nodes = [Node::open(first, &mut listeners)?, Node::open(second, &mut listeners)?];
/// let [writer, reader] = nodes.each_ref().map(Node::handle);
/// let mut changes = reader.subscribe();
/// let (stop, stopped) = tokio::sync::watch::channel(false);
/// let running = nodes.map(|node| node.spawn(stopped.clone()));
///
/// // The outer error means that the node has stopped, the inner one that it refused the request.
/// let ann = DocumentId::new(Scope::Global, "users", "ann")?;
/// let request = EditRequest::new(ann.clone(), Edit::Put(json!({"city": "Perth"})));
/// writer.edit_with(request, EditOptions::default()).await??;
/// # let arrival = async {
/// assert_eq!(changes.recv().await?.id, ann);
/// # Ok::<(), Box<dyn std::error::Error>>(()) };
/// # tokio::time::timeout(std::time::Duration::from_secs(60), arrival).await??;
/// assert_eq!(reader.read(ann, false).await??.value, json!({"city": "Perth"}));
///
/// stop.send(true)?;
/// for (node, store) in running.into_iter().zip(stores) {
///     assert_eq!(node.await?, Stop::Asked);
///     store.close()?;
/// }
/// # Ok(())
/// # }
/// ```
pub struct Node {
    /// Nothing locks the mutex. It keeps this released type `Sync`, whatever the driver holds.
    driver: Mutex<Box<Driver>>,
    handle: Handle,
    arrivals: mpsc::Sender<Arrival>,
    supervisor: Supervisor,
}

impl Node {
    /// Reads the index from storage, and spawns the socket listeners into `tasks`. Poll them for panics.
    pub fn open(options: NodeOptions, tasks: &mut JoinSet<()>) -> Result<Self, OpenError> {
        let NodeOptions { engine: config, storage, seed, hooks, .. } = options;
        let environment = hooks.as_ref().map_or(&RealMachine as &dyn Environment, |hooks| hooks);
        let (mut handle, commands, feed) = Handle::new();
        let queues = handle.open_queues();
        let origin = tokio::time::Instant::now();

        let session = config.cluster_keys.clone().map(|keys| SessionConfig {
            keys: watch::Sender::new(keys),
            cluster: config.cluster_name.clone(),
            node_key: config.node_key.clone(),
            compression: options.compression,
            peer_queue_bytes: config.limits.peer_queue_bytes,
        });

        // The driver scrubs with its other upkeep, which spares an idle node a second timer.
        let mut engine = ServerEngine::builder(config, recover(&*storage)?, seed)
            .retention(options.retention)
            .without_scrub_timer()
            .planted(environment.faults())
            .build(Instant::ZERO);
        handle.record_run(&*storage, &engine);
        if session.is_some() {
            engine.join(options.peers.clone(), Instant::ZERO);
        }

        let supervisor = Supervisor::default();
        let resources = Resources {
            network: options.network,
            values: handle.value_publisher(storage.clone()),
            storage,
            wall: options.wall,
            seed,
            peers: options.peers,
            session,
            dialer: options.dialer,
            links: handle.links().clone(),
            transitions: handle.transitions().clone(),
            supervisor: supervisor.clone(),
            netcheck: handle.netcheck().clone(),
            tunnels: handle.tunnel_router().clone(),
        };
        let driver = Driver::new(engine, resources, environment, origin, commands, queues, feed);
        let mut driver = Box::new(driver.map_err(OpenError::Thread)?);

        let (arrivals, arrived) = mpsc::channel(ARRIVALS_MAX);
        driver.listen(options.sockets, arrived, tasks);
        Ok(Self { driver: Mutex::new(driver), handle, arrivals, supervisor })
    }

    /// A new handle for requests to this node.
    #[must_use]
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// See [`Engine::become_leaf`](knot_engine::Engine::become_leaf).
    pub fn become_leaf(&mut self) {
        self.driver().become_leaf();
    }

    /// See [`Engine::cap_catch_up`](knot_engine::Engine::cap_catch_up).
    pub fn cap_catch_up(&mut self, bytes_per_second: Option<NonZeroU64>) {
        self.driver().cap_catch_up(bytes_per_second);
    }

    /// Gives up the writes to a former zone of this server that no other server holds.
    #[doc(hidden)]
    pub fn abandon_zone(&mut self, zone: &str) {
        self.driver().abandon_zone(zone);
    }

    /// Takes the WebSockets that peers open to an HTTP server.
    #[must_use]
    pub fn arrivals(&self) -> mpsc::Sender<Arrival> {
        self.arrivals.clone()
    }

    /// Runs the node until `shutdown` becomes true, the node retires or storage fails.
    ///
    /// The task panics if one of the node's threads does.
    pub fn spawn(self, shutdown: watch::Receiver<bool>) -> JoinHandle<Stop> {
        let driver = self.driver.into_inner().unwrap_or_else(PoisonError::into_inner);
        tokio::spawn(self.supervisor.supervise(Box::pin(driver.run(shutdown))))
    }

    fn driver(&mut self) -> &mut Driver {
        self.driver.get_mut().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Reads the server's own rows and the metadata of each document. If damage has cost rows, it also scans the changes,
/// so that the engine finds the incomplete documents.
fn recover(storage: &dyn Storage) -> Result<Recovered, OpenError> {
    // Everything in an open store is durable.
    let mut recovered = Recovered::new(false);
    let mut ranges = Recovered::ranges().to_vec();
    if read_meta(storage, SALVAGED_KEY)?.is_some() {
        recovered.salvaged();
        ranges.push((Table::Changes, Bytes::new(), Bytes::new()));
    }

    for range @ (table, ..) in ranges {
        if table == Table::Documents {
            recover_documents(storage, &mut recovered)?;
        } else {
            for_each_row(storage, range, |key, value| recovered.push(table, &key, &value).map_err(OpenError::from))?;
        }
    }
    Ok(recovered)
}

/// Reads all document records, and stops at the first that does not decode.
fn recover_documents(storage: &dyn Storage, recovered: &mut Recovered) -> Result<(), OpenError> {
    let mut pushed = Ok(());
    storage.for_each_document(&mut |key, value| {
        pushed = recovered.push(Table::Documents, key, value);
        if pushed.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    pushed.map_err(OpenError::Corrupt)
}

impl fmt::Debug for NodeOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeOptions").field("name", &self.engine.name).finish_non_exhaustive()
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").finish_non_exhaustive()
    }
}
