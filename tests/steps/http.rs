//! What the tests in `http` share across tiers.

use support::{Client, Server, Setup};

pub fn start() -> (Server, Client) {
    let server = Server::start(Setup::new("n1", "au"));
    let client = server.client();
    (server, client)
}
