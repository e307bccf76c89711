//! Faults that small probes miss or misread. Status and netcheck must neither call them healthy nor blame the wrong
//! thing.

use knot_netcheck::{Cause, Verdict};
use steps::netcheck::{expect, settings};
use support::cluster::{self, JOIN_TIMEOUT};
use support::{Server, Setup};

#[test]
fn a_dead_member_whose_address_another_cluster_took_is_down() {
    let setups = Setup::cluster(&["au", "gb"]);
    let mut stranger = Setup { name: "y".to_owned(), extra: "name = \"other\"\n".to_owned(), ..setups[1].clone() };
    settings(&mut stranger).peers.clear();
    let mut servers = cluster::start(setups);
    servers[1].kill();
    cluster::wait_for_status(&servers[0], "n1", "failed", JOIN_TIMEOUT);
    let _stranger = Server::start(stranger);
    let report = expect(&servers[0], &["n1"], Verdict::Unreachable, &[(Cause::HostDown, "n1")]);
    assert!(report.problems[0].summary.contains("a server of another cluster answers at its address"), "{report}");
}

#[test]
fn a_replaced_member_is_not_a_duplicate_address() {
    let setups = Setup::cluster(&["au", "gb"]);
    let successor = Setup { name: "n2".to_owned(), ..setups[1].clone() };
    let mut servers = cluster::start(setups);
    servers[1].kill();
    cluster::wait_for_status(&servers[0], "n1", "failed", JOIN_TIMEOUT);
    let successor = Server::start(successor);
    cluster::wait_for_status(&servers[0], "n2", "alive", JOIN_TIMEOUT);
    assert_eq!(successor.cluster_address(), servers[1].cluster_address());
    let report = expect(&servers[0], &[], Verdict::Unreachable, &[(Cause::HostDown, "n1")]);
    assert!(report.problems[0].summary.contains("n2 answers at its address"), "{report}");
}
