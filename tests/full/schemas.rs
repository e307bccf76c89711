//! Schemas beside a release without them.

use serde_json::json;
use steps::grants::two_servers;
use steps::leaves::fixture::{Cluster, wait_for_code, wait_for_status};
use steps::schemas::{SCHEMA, SETTINGS, add, schema};
use support::cluster::{self, SPREAD_TIMEOUT};
use support::releases::{self, Commit};
use support::{Server, Setup};

#[test]
fn an_earlier_release_keeps_the_schema_and_its_leaf_is_checked() {
    releases::with_each(Commit::C51b150e7..Commit::Cef1e0830, "schemas beside a release without them", |release| {
        let servers = two_servers(Some(&release.binary));
        servers[0].client().put(SCHEMA, &schema()).expect(200);
        cluster::wait_until_equal(&servers, SPREAD_TIMEOUT);
        servers[1].client().put(SETTINGS, &json!({"ttl": "1h"})).expect(200);
        cluster::wait_until_equal(&servers, SPREAD_TIMEOUT);
        assert_eq!(servers[0].client().get(SETTINGS).json()["schema"], schema());

        let cluster = Cluster::start(1, "1h");
        cluster.admin().put(SCHEMA, &schema()).expect(200);
        add(&cluster.admin(), 1).expect(201);
        let leaf =
            Server::start(Setup { binary: Some(release.binary.clone()), ..cluster.leaf_setup(&cluster.user("ann")) });
        wait_for_code(&leaf, "notes/a", 200);
        add(&leaf.client(), 9).expect(200);
        wait_for_status(&leaf, "refused", 1);
    });
}
