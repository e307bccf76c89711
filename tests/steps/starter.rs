//! What the tests in `starter` share across tiers.

use support::Client;

/// The names of all roles, then of all templates.
pub fn names(client: &Client) -> Vec<String> {
    let of = |kind: &str| client.get(&format!("/api/{kind}")).expect(200).json()[kind].as_array().unwrap().clone();
    [of("roles"), of("templates")].concat().iter().map(|record| record["name"].as_str().unwrap().to_owned()).collect()
}
