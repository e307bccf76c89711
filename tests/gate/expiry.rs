//! Documents with a time to live, beside an earlier release.

use serde_json::json;
use steps::expiry::{SETTINGS, TIMEOUT, minutes, path};
use support::cluster::{self, SPREAD_TIMEOUT, wait_until_reads};
use support::releases::{self, Commit, Release};
use support::{Setup, wait_for};

#[test]
fn earlier_releases_replicate_documents_that_expire() {
    releases::with_each(.., "expiry in a mixed cluster", |old: &Release| {
        let mut setups = Setup::cluster(&["au", "au"]);
        setups[1].binary = Some(old.binary.clone());
        let servers = cluster::start(setups);
        let (client, body) = (servers[0].client(), json!({"tags": ["a"]}));
        client.put(SETTINGS, &json!({"indexes": ["tags"]})).expect(200);
        (0..3).for_each(|_| assert!(client.put(&path("web?ttl=1h"), &body).status < 300));
        cluster::wait_until_equal(&servers, SPREAD_TIMEOUT);
        wait_until_reads(&servers, &path("web"), &body);
        if old.commit < Commit::C51b150e7 {
            assert_eq!(servers[1].client().put(&path("web?ttl=1s"), &body).status, 400);
        } else {
            assert_eq!(minutes(&servers[1].client(), "web"), Some(60));
            servers[1].client().put(&path("db?ttl=1s&w=1"), &body).expect(201);
            wait_for("the new server has the delete", TIMEOUT, || {
                (client.get(&path("db")).status == 410).then_some(())
            });
        }
        client.put(&path("web?ttl=1s"), &body).expect(200);
        wait_for("the old server has the delete", TIMEOUT, || {
            (servers[1].client().get(&path("web")).status == 410).then_some(())
        });
        assert_eq!(servers[1].client().get("/api/cluster/status").json()["quarantined"], json!([]));
    });
}
