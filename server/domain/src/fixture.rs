//! A standalone node in a temporary folder, for the tests of the parts.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use knot_engine::{Config, Limits, NodeKey, Retention, Wall, membership};
use knot_node::handle::WallClock;
use knot_node::net::{BoxedNetwork, OsNetwork};
use knot_node::storage::JournaledStorage;
use knot_node::tls::Trust;
use knot_node::websocket::Dialer;
use knot_node::{Node, NodeOptions};
use serde_json::Value;
use tempfile::TempDir;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::accounts::store::IndexedStore;
use crate::accounts::{ADMINISTRATOR, Accounts, Caller, LoginFrom, NewUser, PasswordCost, Passwords, Secret};
use crate::audit::AuditLog;
use crate::clock::Clock;
use crate::records::store::RecordStore;

const ZONE: &str = "gb";

/// A running node with its accounts. Its wall clock stands still.
pub(crate) struct Fixture {
    accounts: Arc<Accounts>,
    _stop: watch::Sender<bool>,
    _tasks: JoinSet<()>,
    _folder: TempDir,
}

impl Fixture {
    /// An operation on one record ends within this many calls into the driver.
    pub(crate) const DELAYS_MAX: usize = 16;

    pub(crate) fn start() -> Self {
        let folder = TempDir::new().unwrap();
        let seed = [3; 32];
        let wall: WallClock = Arc::new(|| Wall(1_800_000_000_000));

        let engine = Config {
            node_key: NodeKey::from_bytes([7; 32]),
            name: "n1".to_owned(),
            zone: ZONE.to_owned(),
            addresses: Vec::new(),
            version: String::new(),
            url: String::new(),
            cluster_name: "test".to_owned(),
            cluster_keys: None,
            membership: membership::Config::default(),
            limits: Limits::default(),
        };

        let options = NodeOptions {
            engine,
            retention: Retention::new(Duration::MAX),
            peers: Vec::new(),
            compression: false,
            network: BoxedNetwork::new(OsNetwork),
            sockets: None,
            dialer: Dialer::new(&Trust { skip_verify: true, ..Trust::default() }).unwrap(),
            storage: Arc::new(JournaledStorage::open(folder.path()).unwrap()),
            seed,
            wall: wall.clone(),
            hooks: None,
        };

        let mut tasks = JoinSet::new();
        let node = Node::open(options, &mut tasks).unwrap();
        let passwords = Passwords::new(PasswordCost { memory_kib: 8, passes: 1 }, true).unwrap();
        let accounts = Arc::new(Accounts::new(node.handle(), passwords, wall, &seed, ZONE));

        let (stop, stopped) = watch::channel(false);
        node.spawn(stopped);
        tasks.spawn(accounts.clone().follow());
        Self { accounts, _stop: stop, _tasks: tasks, _folder: folder }
    }

    pub(crate) fn accounts(&self) -> &Accounts {
        &self.accounts
    }

    pub(crate) fn store(&self) -> &Arc<IndexedStore> {
        self.accounts.store()
    }

    pub(crate) fn records(&self) -> &Arc<RecordStore> {
        self.store().records()
    }

    pub(crate) fn clock(&self) -> &Arc<Clock> {
        self.accounts.clock()
    }

    pub(crate) fn audit(&self) -> &AuditLog {
        self.accounts.audit()
    }

    /// Creates the user, and returns it as the caller of a request with a token.
    pub(crate) async fn administrator(&self, name: &str) -> Caller {
        let id = self.accounts.create_user(&Caller::machine(), Self::new_user(name)).await.unwrap();
        self.accounts.directory().active_caller(&id, None, None).unwrap()
    }

    /// Writes without the write lock, as a peer does, after `delay` calls into the driver.
    pub(crate) async fn merge_after(&self, delay: usize, collection: &str, key: &str, patch: Value) {
        for _ in 0..delay {
            self.store().handle().query(|_, _| ()).await.unwrap();
        }
        self.store().merge(collection, key, patch).await.unwrap();
    }

    pub(crate) fn new_user(name: &str) -> NewUser {
        NewUser {
            username: name.to_owned(),
            password: Secret::new("correct horse"),
            roles: [ADMINISTRATOR.to_owned()].into(),
            active: true,
            ..NewUser::default()
        }
    }

    pub(crate) fn login_from() -> LoginFrom {
        LoginFrom { address: Ipv4Addr::LOCALHOST.into(), agent: String::new(), session: None }
    }
}
