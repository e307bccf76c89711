//! Handovers and removals of members that wait for a timeout.

use serde_json::json;
use steps::members::{FAILED_TIMEOUT, REPORT_TIMEOUT, ids, knot, wait_for_report, wait_until_healthy};
use support::cluster::{self, wait_for_status, wait_until_alive};
use support::output::{err, out};
use support::{Server, Setup, wait_for};

#[test]
fn failed_members_are_removed_at_once_but_a_zone_is_closed_only_on_request() {
    let mut servers = cluster::start(Setup::cluster(&["au", "au", "au", "lima"]));
    servers[0].client().put("/api/documents/invitations/ann?ttl=1h", &json!({})).expect(201);
    // A server that has not synced with any expected member since its start lets nothing expire.
    assert!(knot(&servers[0], &["wait", "--in-sync", "--servers", "4"]).status.success());
    servers[1..].iter_mut().for_each(Server::kill);
    for name in ["n1", "n2", "n3"] {
        wait_for_status(&servers[0], name, "failed", 2 * FAILED_TIMEOUT);
    }
    wait_for_report(&servers[0], "nothing expires");
    assert!(servers[0].client().get("/metrics").text().contains("knot_expiry_stopped 1"));

    let removal = knot(&servers[0], &["cluster", "force-leave", "--failed"]);
    assert_eq!((out(&removal).matches(" is left").count(), removal.status.code()), (2, Some(1)), "{}", err(&removal));
    assert!(err(&removal).contains("n3 of zone lima"), "{}", err(&removal));
    let report = out(&knot(&servers[0], &["status"]));
    assert!(report.contains("only copy of zone lima") && !report.contains("nothing expires"), "{report}");
    let closing = knot(&servers[0], &["cluster", "force-leave", "n3"]);
    assert!(
        closing.status.success() && err(&closing).contains("no live server is known to hold zone lima"),
        "{}",
        err(&closing)
    );
    assert_eq!(out(&knot(&servers[0], &["cluster", "force-leave", "--failed"])).trim(), "no member has failed");
}

#[test]
fn the_record_of_a_retired_server_is_purged_and_written_again_if_the_server_returns() {
    let mut setups = Setup::cluster(&["au", "au", "au"]);
    setups.iter_mut().for_each(|setup| setup.variables.push(("KNOT_HISTORY", "2s".to_owned())));
    let mut servers = cluster::start(setups);
    let record_of =
        |name| format!("/api/documents/knot.servers/{}", ids(&servers[0], name, "alive")[0].as_str().unwrap());
    let (kept, retired, admin) = (record_of("n1"), record_of("n2"), servers[0].client());
    let wait_for_code = |path: &str, code| {
        wait_for(&format!("{path} answers {code}"), 3 * REPORT_TIMEOUT, || {
            (admin.get(path).status == code).then_some(())
        });
    };
    wait_for_code(&retired, 200);
    servers[2].kill();
    assert!(knot(&servers[0], &["cluster", "force-leave", "n2", "--force"]).status.success());
    wait_for_code(&retired, 404);
    admin.get(&kept).expect(200);
    servers[2].restart();
    wait_for_code(&retired, 200);
    wait_until_healthy(&servers[2]);
}

#[test]
fn a_server_that_cannot_hand_over_its_data_stays_and_says_so() {
    let mut servers = cluster::start(Setup::cluster(&["au", "gb"]));
    servers[1].kill();
    wait_for_status(&servers[0], "n1", "failed", FAILED_TIMEOUT);
    servers[0].client().put("/api/documents/notes/alone", &json!({"n": 1})).expect(201);
    let refused = knot(&servers[0], &["cluster", "leave"]);
    assert_eq!(refused.status.code(), Some(6), "{}{}", out(&refused), err(&refused));
    assert!(err(&refused).contains("cannot leave") && err(&refused).contains("hint: "), "{}", err(&refused));
    assert_eq!(servers[0].exit_status(), None);
    servers[0].client().get("/readyz").expect(200);
    assert_eq!(knot(&servers[1], &["cluster", "leave"]).status.code(), Some(3), "nobody answers there");
    // Leaving succeeds once a peer has the data.
    servers[1].restart();
    wait_until_alive(&servers);
    assert!(knot(&servers[0], &["cluster", "leave"]).status.success());
    assert!(servers[0].wait_for_exit().success());
    servers[1].client().get("/api/documents/notes/alone").expect(200);
    // The last server cannot leave.
    let refused = knot(&servers[1], &["cluster", "leave"]);
    assert_eq!(refused.status.code(), Some(6), "{}{}", out(&refused), err(&refused));
    servers[1].client().get("/api/documents/notes/alone").expect(200);
}
