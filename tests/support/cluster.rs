//! Waits for cluster-wide conditions.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::{Client, Server, Setup, wait_for};

pub const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
/// Replication time without faults.
pub const SPREAD_TIMEOUT: Duration = Duration::from_secs(10);
/// Convergence time after faults end.
pub const HEAL_TIMEOUT: Duration = Duration::from_secs(5);
const PAGE: usize = 1_000;

/// Returns once all servers list each other as alive.
pub fn start(setups: Vec<Setup>) -> Vec<Server> {
    let mut servers: Vec<Server> = setups.into_iter().map(Server::prepare).collect();
    servers.iter_mut().for_each(Server::spawn);
    servers.iter_mut().for_each(Server::wait_until_ready);
    wait_until_alive(&servers);
    // A server that was ready before it met its peers may be fetching their data now.
    servers.iter_mut().for_each(Server::wait_until_ready);
    servers
}

pub fn wait_until_alive<'a>(servers: impl IntoIterator<Item = &'a Server>) {
    let servers: Vec<&Server> = servers.into_iter().collect();
    for server in &servers {
        for other in &servers {
            wait_for_status(server, &other.setup.name, "alive", JOIN_TIMEOUT);
        }
    }
}

/// Waits until `server` would know `other` after a kill. A server stores its members up to a second after it meets them.
pub fn wait_until_remembered(server: &Server, other: &Server) {
    let address = other.cluster_address();
    let what = format!("{} has stored {address}", server.setup.name);
    wait_for(&what, JOIN_TIMEOUT, || super::is_on_disk(&server.data_dir(), address).then_some(()));
}

pub fn wait_for_status(server: &Server, name: &str, status: &str, timeout: Duration) -> Duration {
    let (client, started) = (server.client(), Instant::now());
    let what = format!("{} lists {name} as {status}", server.setup.name);
    wait_for(&what, timeout, || (statuses(&client)?.get(name)? == status).then_some(()));
    started.elapsed()
}

pub fn statuses(client: &Client) -> Option<BTreeMap<String, String>> {
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    Some(members(client)?.iter().map(|member| (text(&member["name"]), text(&member["status"]))).collect())
}

/// `None` if the server does not respond.
pub fn members(client: &Client) -> Option<Vec<Value>> {
    let list = try_json(client, "/api/cluster")?;
    Some(list["data"].as_array().unwrap().clone())
}

pub fn member(client: &Client, name: &str) -> Option<Value> {
    members(client)?.into_iter().find(|member| member["name"] == name)
}

pub fn status(server: &Server) -> Value {
    server.client().get("/api/cluster/status").expect(200).json()
}

pub fn scopes(client: &Client) -> Option<BTreeMap<String, Value>> {
    let status = try_json(client, "/api/cluster/status")?;
    let scopes = status["scopes"].as_array().unwrap().iter();
    Some(scopes.map(|scope| (scope["scope"].as_str().unwrap().to_owned(), scope.clone())).collect())
}

/// Waits for equal roots in every scope. Returns the elapsed time.
pub fn wait_until_equal<'a>(servers: impl IntoIterator<Item = &'a Server>, timeout: Duration) -> Duration {
    let clients: Vec<Client> = servers.into_iter().map(Server::client).collect();
    let (started, mut last) = (Instant::now(), Vec::new());
    loop {
        let reports: Option<Vec<_>> = clients.iter().map(scopes).collect();
        last = reports.unwrap_or(last);
        if !last.is_empty() && are_equal(&last) {
            return started.elapsed();
        }
        assert!(started.elapsed() < timeout, "not equal within {timeout:?}: {last:#?}");
        std::thread::sleep(super::POLL);
    }
}

fn are_equal(reports: &[BTreeMap<String, Value>]) -> bool {
    let mut seen: BTreeMap<&str, &Value> = BTreeMap::new();
    reports.iter().all(|scopes| {
        assert!(scopes.contains_key("global"), "every server holds the global scope: {scopes:?}");
        scopes.iter().all(|(name, scope)| seen.insert(name, scope).is_none_or(|other| other == scope))
    })
}

pub fn wait_until_reads<'a>(servers: impl IntoIterator<Item = &'a Server>, path: &str, value: &Value) {
    for server in servers {
        let client = server.client();
        wait_for(&format!("{} reads {path} as {value}", server.setup.name), SPREAD_TIMEOUT, || {
            let reply = client.get(path);
            (reply.status == 200 && reply.json() == *value).then_some(())
        });
    }
}

pub fn wait_until_answers<'a>(servers: impl IntoIterator<Item = &'a Server>, path: &str, status: u16) {
    for server in servers {
        let client = server.client();
        let what = format!("{} answers {path} with {status}", server.setup.name);
        wait_for(&what, SPREAD_TIMEOUT, || (client.get(path).status == status).then_some(()));
    }
}

pub fn documents(client: &Client, collection: &str) -> BTreeMap<String, Value> {
    let (mut found, mut after) = (BTreeMap::new(), String::new());
    loop {
        let page = client.get(&format!("/api/documents/{collection}?limit={PAGE}{after}")).expect(200).json();
        for entry in page["data"].as_array().unwrap() {
            found.insert(entry["key"].as_str().unwrap().to_owned(), entry["value"].clone());
        }
        match page["next"].as_str() {
            Some(next) => after = format!("&after={next}"),
            None => return found,
        }
    }
}

fn try_json(client: &Client, path: &str) -> Option<Value> {
    let reply = client.try_request("GET", path, &[], None).ok()?;
    (reply.status == 200).then(|| reply.json())
}
