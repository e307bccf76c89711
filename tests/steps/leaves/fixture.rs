//! Users, leaf processes, and a leaf that is driven by hand.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use knot_domain::leaves::link::{Link, MESSAGE_BYTES_MAX};
use knot_domain::leaves::wire::{Credential, FromHub, Hello, Pull, Pulled, Pushed, Request, Response, VERSION};
use knot_domain::leaves::{Problem, Report, Selection};
use knot_engine::ChangeHash;
use knot_engine::documents::{DocumentId, Scope};
use knot_engine::transfer::Holding;
use knot_node::net::OsNetwork;
use knot_node::tls::Trust;
use knot_node::websocket::Dialer;
use serde_json::{Value, json};
use support::accounts::PASSWORD;
use support::between::Between;
use support::{Client, Reply, Server, Setup, cli, cluster, free_port, wait_until};

pub const TIMEOUT: Duration = Duration::from_secs(120);

/// A cluster with a proxy in front of each server, so that a test can cut or inspect connections.
pub struct Cluster {
    pub servers: Vec<Server>,
    pub lines: Vec<Option<Between>>,
    pub addresses: Vec<SocketAddr>,
}

pub struct User {
    pub id: String,
    pub role: String,
    pub token: String,
    pub token_id: String,
}

fn tuned(mut setup: Setup, history: &str) -> Setup {
    setup.variables.push(("KNOT_HISTORY", history.to_owned()));
    Setup { binary: std::env::var_os("LEAVES_BINARY").map(Into::into), ..setup }
}

impl Cluster {
    pub fn start(count: usize, history: &str) -> Self {
        let addresses: Vec<SocketAddr> = (0..count).map(|_| ([127, 0, 0, 1], free_port()).into()).collect();
        let setups = Setup::cluster(&vec!["au"; count]).into_iter().zip(&addresses).map(|(mut setup, address)| {
            setup.variables.push(("KNOT_URL", format!("http://{address}")));
            tuned(setup, history)
        });
        let servers = cluster::start(setups.collect());
        let mut cluster = Self { servers, lines: (0..count).map(|_| None).collect(), addresses };
        (0..count).for_each(|line| cluster.connect(line));
        cluster
    }

    pub fn connect(&mut self, line: usize) {
        self.lines[line] = Some(Between::passing(self.addresses[line], self.servers[line].address()));
    }

    pub fn cut(&mut self) {
        self.lines.fill_with(|| None);
    }

    pub fn traffic(&self) -> Vec<u8> {
        self.lines.iter().flatten().flat_map(|line| line.seen.lock().unwrap().clone()).collect()
    }

    pub fn admin(&self) -> Client {
        self.servers[0].client()
    }

    pub fn user(&self, name: &str) -> User {
        let admin = self.admin();
        let role = create(&admin, "roles", "role_id", &json!({"name": name, "permissions": [7, 1001, 1002, 1003]}));
        let user =
            json!({"username": name, "email": format!("{name}@example.org"), "password": PASSWORD, "roles": [role]});
        let id = create(&admin, "users", "user_id", &user);
        let (token, token_id) = self.token(name);
        User { id, role, token, token_id }
    }

    /// A new token for a leaf, and its id.
    pub fn token(&self, name: &str) -> (String, String) {
        let admin = self.admin();
        let session = create(&admin, "auth", "token", &json!({"email": name, "password": PASSWORD}));
        let token = json!({"name": format!("laptop of {name}"), "scopes": ["leaf"]});
        let token = create(&admin.with_token(Some(&session)), "tokens", "token", &token);
        let id = knot_domain::accounts::Secret::new(&token).digest();
        (token, id)
    }

    pub fn permit(&self, user: &User, permissions: &[u16]) {
        let role = json!({"name": user.role, "permissions": permissions});
        self.admin().put(&format!("/api/roles/{}", user.role), &role).expect(200);
    }

    /// Its retention is one second, which must not affect the cluster's documents.
    pub fn leaf(&self, user: &User) -> Server {
        let leaf = Server::start(self.leaf_setup(user));
        wait_for_status(&leaf, "synced", true);
        leaf
    }

    pub fn leaf_setup(&self, user: &User) -> Setup {
        let (address, token) = (self.addresses[0], &user.token);
        let extra = format!(
            "\n[server.origin]\nserver = 'http://{address}'\ntoken = '{token}'\ncollections = ['notes', 'inventory.*']\n"
        );
        Setup { extra, ..tuned(Setup::new("laptop", "leaf"), "1s") }
    }
}

pub fn create(client: &Client, route: &str, field: &str, body: &Value) -> String {
    let reply = client.post(&format!("/api/{route}"), body);
    reply.json()[field].as_str().unwrap_or_else(|| panic!("{}", reply.text())).to_owned()
}

pub fn path(name: &str) -> String {
    format!("/api/documents/{name}")
}

pub fn merge(server: &Server, name: &str, patch: &Value) {
    let reply = server.client().patch(&path(name), "application/merge-patch+json", patch);
    assert!(matches!(reply.status, 200 | 201), "{}", reply.text());
}

pub fn increment(server: &Server, name: &str, by: i64) -> Reply {
    server.client().patch(&path(name), "application/vnd.knot.increment+json", &json!({"pointer": "/n", "by": by}))
}

/// Runs the CLI in the server's folder, and returns all of its output.
#[track_caller]
pub fn knot(server: &Server, arguments: &str, exit: i32) -> String {
    let mut command = cli::knot_in(server.config().parent().unwrap(), &cli::words(arguments));
    let (out, errors) = cli::expect_exit(&mut command, exit);
    out + &errors
}

pub fn wait_for_status(leaf: &Server, field: &str, value: impl Into<Value>) {
    let (pointer, value) = (format!("/{field}"), value.into());
    wait_until(&format!("{field} is {value}"), || {
        leaf.client().get("/api/leaf").json().pointer(&pointer) == Some(&value)
    });
}

pub fn wait_for_code(server: &Server, name: &str, code: u16) {
    wait_until(&format!("{name} answers {code}"), || server.client().get(&path(name)).status == code);
}

/// Also waits for equal etags.
pub fn wait_for_value(servers: &[&Server], name: &str, value: &Value) {
    wait_until(&format!("{name} is {value}"), || {
        let replies: Vec<_> = servers.iter().map(|server| server.client().get(&path(name))).collect();
        replies.iter().all(|reply| reply.json() == *value && reply.etag() == replies[0].etag())
    });
}

pub fn id(collection: &str, key: &str) -> DocumentId {
    DocumentId::new(Scope::Global, collection, key).unwrap()
}

pub struct ManualLeaf(pub Link);

impl ManualLeaf {
    pub async fn open(server: &Server, token: &str, public: [u8; 32]) -> Result<Self, Problem> {
        static DIALER: std::sync::LazyLock<Dialer> =
            std::sync::LazyLock::new(|| Dialer::new(&Trust::default()).unwrap());
        let mut link = Link::new(DIALER.dial_origin(&OsNetwork, &server.setup.url().parse().unwrap()).await.unwrap());
        let collections = Selection::new(vec!["*".to_owned()]).unwrap();
        link.send(&Hello { version: VERSION, token: Credential(token.to_owned()), public, collections }).await?;
        if let FromHub::Denied { problem, .. } = link.receive(MESSAGE_BYTES_MAX).await? {
            return Err(problem);
        }
        let mut leaf = Self(link);
        leaf.ask(&Request::Report(Report::default())).await?;
        Ok(leaf)
    }

    pub async fn ask(&mut self, request: &impl serde::Serialize) -> Result<Response, Problem> {
        self.0.send(request).await?;
        loop {
            match self.0.receive(MESSAGE_BYTES_MAX).await? {
                FromHub::Response(response) => return Ok(response),
                FromHub::Denied { problem, .. } => return Err(problem),
                FromHub::Grant(_) | FromHub::Changed(_) | FromHub::Lagged => {}
            }
        }
    }

    pub async fn pull(&mut self, id: DocumentId, heads: Vec<ChangeHash>) -> Pulled {
        let response = self.ask(&Request::Pull(vec![Pull { id, holding: Holding::at(heads), resume: None }])).await;
        let Ok(Response::Pulled { mut documents, .. }) = response else { panic!("{response:?}") };
        documents.remove(0)
    }

    pub async fn push(&mut self, id: &DocumentId, changes: &[Bytes]) -> Pushed {
        let response = self.ask(&Request::Push(vec![(id.clone(), changes.to_vec())])).await;
        let Ok(Response::Pushed(mut verdicts)) = response else { panic!("{response:?}") };
        verdicts.remove(0)
    }
}
