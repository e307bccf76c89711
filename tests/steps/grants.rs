//! What the tests in `grants` share across tiers.

use serde_json::{Value, json};
use support::accounts::{PASSWORD, log_in};
use support::{Client, Reply, Server, Setup, cluster, wait_until};

use crate::leaves::fixture::{Cluster, create, path};

pub const SECRET: &str = "top-secret";
pub const USE_TOKENS: u16 = 1003;

pub const OWN: &str = "write+share todos {user_id}:";

pub struct User {
    pub id: String,
    pub role: String,
    /// With a session.
    pub client: Client,
}

/// From `ACCESS COLLECTION PREFIX`. `+share` may follow the access.
pub fn grants(texts: &[&str]) -> Value {
    let grant = |text: &&str| {
        let mut words = text.splitn(3, ' ');
        let access = words.next().unwrap();
        let plain = access.trim_end_matches("+share");
        let mut grant =
            json!({"access": plain, "collection": words.next(), "prefix": words.next().unwrap_or_default()});
        if plain != access {
            grant["share"] = true.into();
        }
        grant
    };
    texts.iter().map(grant).collect()
}

impl User {
    pub fn new(admin: &Client, name: &str, permissions: &[u16], granted: &[&str]) -> Self {
        let role = json!({"name": name, "permissions": permissions, "grants": grants(granted)});
        let role = create(admin, "roles", "role_id", &role);
        let id = create(admin, "users", "user_id", &json!({"username": name, "password": PASSWORD, "roles": [role]}));
        Self { id, role, client: log_in(admin, name) }
    }

    pub fn set_grants(&self, admin: &Client, granted: &[&str]) {
        admin.put(&format!("/api/roles/{}", self.role), &json!({"grants": grants(granted)})).expect(200);
    }

    /// Also returns the token's path.
    pub fn token(&self, scopes: &[&str], granted: &[&str]) -> (Client, String) {
        let wanted = json!({"name": "program", "scopes": scopes, "grants": grants(granted)});
        let token = self.client.post("/api/tokens", &wanted).expect(201).json();
        (
            self.client.with_token(token["token"].as_str()),
            format!("/api/tokens/{}", token["token_id"].as_str().unwrap()),
        )
    }
}

/// Writes `COLLECTION/KEY` documents that repeat their names.
pub fn fill(admin: &Client, names: &[impl AsRef<str>]) {
    for (number, name) in names.iter().enumerate() {
        admin.put(&path(name.as_ref()), &json!({"name": name.as_ref(), "n": number})).expect(201);
    }
}

/// The keys on all pages of a list.
pub fn keys(client: &Client, list: &str) -> Vec<String> {
    let (mut keys, mut after) = (Vec::new(), String::new());
    for _ in 0..100 {
        let page = client.get(&path(&format!("{list}{after}"))).expect(200).json();
        keys.extend(page["data"].as_array().unwrap().iter().map(|row| row["key"].as_str().unwrap().to_owned()));
        let Some(next) = page["next"].as_str() else { return keys };
        after = format!("&after={next}");
    }
    panic!("{list} has no end");
}

pub fn leaf_setup(cluster: &Cluster, token: &str) -> Setup {
    let origin = cluster.addresses[0];
    let extra = format!("\n[server.origin]\nserver = 'http://{origin}'\ntoken = '{token}'\ncollections = ['*']\n");
    Setup { extra, ..Setup::new("laptop", "leaf") }
}

pub fn wait_for_keys(leaf: &Server, expected: &[&str]) {
    wait_until(&format!("the leaf holds {expected:?}"), || {
        let page = leaf.client().get(&path("todos")).json();
        page["data"].as_array().is_some_and(|rows| rows.iter().map(|row| &row["key"]).eq(expected))
    });
}

pub fn grant(prefix: &str, documents: u64, bytes: u64) -> Value {
    json!({"collection": "todos", "prefix": prefix, "access": "write", "max_documents": documents, "max_bytes": bytes})
}

pub fn add_grant(by: &Client, user: &User, grant: &Value) -> Reply {
    by.put(&format!("/api/roles/{}", user.role), &json!({"add_grants": [grant]}))
}

pub fn ann_with(admin: &Client, grant: &Value) -> User {
    let ann = User::new(admin, "ann", &[USE_TOKENS], &[]);
    add_grant(admin, &ann, grant).expect(200);
    ann
}

pub fn put(client: &Client, key: &str) -> Reply {
    client.put(&path(&format!("todos/{key}")), &json!({}))
}

/// Documents and bytes.
pub fn used(client: &Client) -> [u64; 2] {
    let list = client.get("/api/quotas").expect(200).json();
    ["documents", "bytes"].map(|unit| list["data"][0][unit].as_u64().unwrap())
}

pub fn try_share(giver: &Client, to: (&str, &str), access: &str, prefix: &str) -> Reply {
    giver.post("/api/shares", &json!({to.0: to.1, "collection": "todos", "prefix": prefix, "access": access}))
}

/// Returns the share's path.
pub fn share(giver: &Client, user: &str, access: &str, prefix: &str) -> String {
    let created = try_share(giver, ("user", user), access, prefix).expect(201).json();
    format!("/api/shares/{}", created["share_id"].as_str().unwrap())
}

pub fn two_servers(old: Option<&std::path::Path>) -> Vec<Server> {
    let mut setups = Setup::cluster(&["au", "au"]);
    setups[1].binary = old.map(Into::into);
    cluster::start(setups)
}
