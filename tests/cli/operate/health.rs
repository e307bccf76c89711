//! What a server says about its health: to the command line, the pages, Prometheus and a load balancer.

use serde_json::json;
use steps::operate::Shell;
use support::accounts::{create_administrator, create_user, log_in};
use support::{Client, Server, Setup, cluster, copy_folder, free_port, wait_for, wait_until};

/// The value of the first series that begins with these words.
fn metric(client: &Client, series: &str) -> Option<u64> {
    let text = client.get("/metrics").expect(200).text();
    text.lines().find(|line| line.starts_with(series))?.rsplit(' ').next()?.parse().ok()
}

#[test]
fn a_failed_stage_of_a_backup_pipeline_shows_everywhere() {
    let command = "(cat > /dev/null; echo no such key >&2; exit 1) | cat > /dev/null";
    let extra = format!("\n[server.backup]\ndir = 'backups'\ncommand = '{command}'\n");
    let server = Server::start(Setup { extra, ..Setup::alone() });
    let admin = server.client();
    create_administrator(&admin, "ann");
    create_user(&admin, "bob", &[]);

    wait_until("the backup has failed", || metric(&admin, r#"knot_findings{kind="task_failing"}"#) == Some(1));
    assert_eq!(metric(&admin, r#"knot_findings{kind="disk_full"}"#), Some(0));
    Shell::on(&server).expect("knot status", 1, "no such key");
    assert!(log_in(&admin, "ann").get("/").text().contains("no such key"));
    assert!(!log_in(&admin, "bob").get("/").text().contains("no such key"));
}

#[test]
fn metrics_can_have_a_port_of_their_own() {
    let address = format!("127.0.0.1:{}", free_port());
    let server = Server::start(Setup { extra: format!("\nmetrics_listen = '{address}'\n"), ..Setup::alone() });
    let scraper = Client::new(address.parse().unwrap(), server.client().token());

    assert!(metric(&scraper, "knot_sequence").is_some());
    scraper.get("/api/cluster/status").expect(404);
    server.client().get("/metrics").expect(404);
}

#[test]
fn only_a_server_that_has_met_its_cluster_is_complete() {
    const COMPLETE: &str = "/readyz?complete=true";
    let mut setups = Setup::cluster(&["au", "au"]).into_iter();
    let mut first = Server::start(setups.next().unwrap());
    first.client().get("/readyz").expect(200);
    first.client().get(COMPLETE).expect_error(503, "has not met its cluster");

    let mut second = Server::start(setups.next().unwrap());
    for server in [&first, &second] {
        wait_until("a new cluster starts", || server.client().get(COMPLETE).status == 200);
    }
    let lag = |server: &Server| metric(&server.client(), r#"knot_replication_lag_seconds{peer="n1""#);
    wait_until("the peer has no lag", || lag(&first) == Some(0));

    // A member serves during a partition, also after a restart.
    cluster::wait_until_remembered(&first, &second);
    second.kill();
    wait_until("the peer lags", || lag(&first).is_some_and(|seconds| seconds > 0));
    first.kill();
    first.restart();
    first.client().get(COMPLETE).expect(200);
}

#[test]
fn a_leaving_server_turns_its_clients_away_until_it_has_handed_over() {
    let mut servers = cluster::start(Setup::cluster(&["au", "au"]));
    let client = servers[0].client();
    servers[1].kill();
    client.put("/api/documents/orders/last", &json!({})).expect(201);

    client.post("/api/cluster/leave", &json!({})).expect(202);
    wait_until("it is not ready", || client.get("/readyz").status == 503);
    wait_until("it refuses writes", || client.put("/api/documents/orders/last", &json!({})).status == 503);
    client.get("/api/documents/orders/last").expect(200);
    let form = [("content-type", "application/x-www-form-urlencoded"), ("sec-fetch-site", "same-origin")];
    client.request("POST", "/login", &form, Some(b"email=ann&password=secret")).expect(503);

    servers[1].restart();
    assert!(servers[0].wait_for_exit().success());
    servers[1].client().get("/api/documents/orders/last").expect(200);
}

#[test]
fn a_state_says_what_it_leaves_out() {
    let server = Server::start(Setup::alone());
    let shell = Shell::on(&server);
    shell.run("knot doc settings services --ttl 1h --index port && knot doc put services/web '{\"port\": 80}'");

    shell.expect(
        "knot state get --out state.json",
        0,
        "omits the settings (schemas, indexes, times to live) of services;",
    );
    shell.expect("knot state get --out state.json", 0, "omits the deadlines of documents that expire (1)");
    shell.expect("sed 's/\"port\": 80/\"port\": 81/' state.json | knot state set --dry-run", 0, "no longer expire (1)");
}

#[test]
fn a_server_that_was_down_gives_no_all_clear_for_its_zone() {
    const ORDERS: &str = "/api/zones/au/documents/orders";
    let mut servers = cluster::start(Setup::cluster(&["au", "au", "gb"]));
    Shell::on(&servers[2]).expect("knot wait --in-sync --servers 3", 0, "in sync");
    servers[0].stop();
    servers[1].client().put(&format!("{ORDERS}/1"), &json!({})).expect(201);
    // The response can overtake the count that goes to the other zone.
    Shell::on(&servers[1]).expect("knot wait --in-sync", 0, "in sync");
    servers[1].kill();
    cluster::wait_for_status(&servers[2], "n1", "failed", cluster::JOIN_TIMEOUT);
    servers[0].restart();

    let stale = servers[0].client();
    wait_until("it knows that it is behind", || stale.get(ORDERS).json()["incomplete"] == true);
    let shell = Shell::on(&servers[0]);
    shell.expect("knot status", 1, "in zone:au, this server lacks 1 write of n1");
    shell.expect("knot wait --in-sync --timeout 1s", 1, "behind n1 in zone:au");
    shell.expect("knot doc export orders --zone au", 1, "documents may be missing");
    shell.expect("knot backup create today", 1, "documents may be missing");
    shell.expect("knot cluster force-leave --failed", 1, "kept n1 of zone au");

    // It still serves, and its global documents are complete.
    stale.put(&format!("{ORDERS}/2"), &json!({})).expect(201);
    assert_eq!(stale.get("/api/documents/orders").json().get("incomplete"), None);
    wait_until("a snapshot lacks only the zone", || stale.changes("", &[]).snapshot().1.data["zone_only"] == true);

    servers[1].restart();
    Shell::on(&servers[0]).expect("knot wait --in-sync --servers 3", 0, "in sync");
    assert_eq!(stale.get(&format!("{ORDERS}?count=true&limit=1")).json()["count"], 2);
    wait_until("it is complete", || stale.get(ORDERS).json().get("incomplete").is_none());
}

#[test]
fn the_backup_of_a_server_that_reaches_no_other_has_a_warning() {
    const WARNING: &str = "could not tell whether it had the writes of all other servers";
    let mut servers = cluster::start(Setup::cluster(&["au", "au"]));
    Shell::on(&servers[0]).expect("knot wait --in-sync --servers 2", 0, "in sync");
    servers[0].stop();
    servers[1].stop();
    servers[0].restart();

    let shell = Shell::on(&servers[0]);
    shell.expect("knot backup create today", 0, WARNING);
    shell.expect("knot backup verify today", 0, WARNING);
    shell.expect("knot state get", 0, WARNING);
}

#[test]
fn a_zone_is_behind_a_server_that_has_moved_away_until_that_abandons_it() {
    let mut servers = cluster::start(Setup::cluster(&["au", "au"]));
    servers[0].kill();
    servers[1].client().put("/api/zones/au/documents/orders/7", &json!({})).expect(201);
    servers[1].kill();
    servers[1].configure(|setup| setup.zone = "gb".to_owned());
    servers.iter_mut().for_each(Server::restart);

    let is_behind = |server: &Server| metric(&server.client(), r#"knot_findings{kind="behind"}"#) == Some(1);
    let remedy = || cluster::status(&servers[0])["findings"].to_string();
    wait_until("it names the remedy", || remedy().contains("abandoned_zones"));
    assert!(is_behind(&servers[0]));
    Shell::on(&servers[1]).expect("knot cluster leave", 6, "its former zone au");

    servers[1].kill();
    servers[1].configure(|setup| setup.variables.push(("KNOT_ABANDONED_ZONES", "au".to_owned())));
    servers[1].restart();
    wait_until("the zone is complete", || cluster::status(&servers[0])["completeness"][1]["state"] == "complete");
    assert!(!is_behind(&servers[0]));
}

#[test]
fn a_server_counts_the_writes_that_an_older_copy_of_its_disk_lacks_until_they_are_given_up() {
    const ORDERS: &str = "/api/zones/au/documents/orders";
    let mut servers = cluster::start(Setup::cluster(&["au", "gb"]));
    Shell::on(&servers[0]).expect("knot wait --in-sync --servers 2", 0, "in sync");
    servers[0].stop();
    let older = tempfile::tempdir().unwrap();
    copy_folder(&servers[0].data_dir(), older.path());

    servers[0].restart();
    Shell::on(&servers[0]).expect("knot wait --in-sync --servers 2", 0, "in sync");
    for key in 0..12 {
        servers[0].client().put(&format!("{ORDERS}/{key}"), &json!({})).expect(201);
    }
    servers[0].stop();
    std::fs::remove_dir_all(servers[0].data_dir()).unwrap();
    copy_folder(older.path(), &servers[0].data_dir());
    servers[0].restart();

    let lacked = || cluster::status(&servers[0])["completeness"][1]["missing"][0]["writes"].clone();
    wait_until("it has heard of the lost writes", || lacked() == 12);
    wait_until("it has the global ones", || cluster::status(&servers[0])["completeness"][0]["state"] == "complete");
    assert_eq!(metric(&servers[0].client(), r#"knot_completeness{scope="zone:au",state="behind"}"#), Some(1));
    let shell = Shell::on(&servers[0]);
    shell.expect("knot status", 1, "in zone:au, this server lacks 12 writes of n0, the oldest from");

    assert_gives_up(&shell, "zone:au: gave up 12 writes of n0");
    wait_until("it is complete", || cluster::status(&servers[0])["completeness"][1]["state"] == "complete");
    assert_gives_up(&shell, "no writes to give up");
}

/// The server refuses while it fetches a peer's writes, even those so recent that it is complete without them.
fn assert_gives_up(shell: &Shell, words: &str) {
    const CONFLICT: i32 = 6;
    let output = wait_for("the server no longer fetches", cluster::JOIN_TIMEOUT, || {
        let output = shell.command("knot cluster give-up 2>&1").output().unwrap();
        (output.status.code() != Some(CONFLICT)).then_some(output)
    });

    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success() && text.contains(words), "{text}");
}
