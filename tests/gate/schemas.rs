//! Schemas beside an earlier release that has them.

use steps::grants::two_servers;
use steps::schemas::{SCHEMA, add, schema};
use support::cluster::{SPREAD_TIMEOUT, wait_until_equal};
use support::releases::{self, Commit};

#[test]
fn each_release_with_schemas_enforces_those_of_the_other() {
    releases::with_each(Commit::Cef1e0830.., "schemas beside an earlier release", |release| {
        for (author, other) in [(0, 1), (1, 0)] {
            let servers = two_servers(Some(&release.binary));
            servers[author].client().put(SCHEMA, &schema()).expect(200);
            wait_until_equal(&servers, SPREAD_TIMEOUT);

            add(&servers[other].client(), 1).expect(201);
            add(&servers[other].client(), 9).expect(422);
        }
    });
}
