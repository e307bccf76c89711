//! `knot netcheck` where it waits for timeouts, and against a release without it.

use std::net::TcpListener;
use std::time::Duration;

use knot_netcheck::{Cause, Verdict};
use serde_json::json;
use steps::netcheck::{OTHER_KEY, RECOVERY_TIMEOUT, expect, forward, netcheck, running_and_new, settings};
use support::authority::Authority;
use support::between::Between;
use support::cluster::{self, JOIN_TIMEOUT};
use support::releases::{self, Commit};
use support::{Setup, wait_for};

#[test]
fn a_configuration_is_checked_without_joining() {
    let (running, mut new) = running_and_new();
    let good = new.setup.clone();
    assert!(expect(&new, &[], Verdict::Well, &[]).pairs[1].both_directions);

    let taken = TcpListener::bind(new.cluster_address()).unwrap();
    expect(&new, &[], Verdict::Unreachable, &[(Cause::PortTaken, "n1")]);
    drop(taken);

    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new(dir.path(), "authority");
    let misnamed = authority.sign("misnamed", "other.test", |_| {});
    let expired = authority.sign("expired", "127.0.0.1", |params| params.not_after = rcgen::date_time_ymd(2001, 1, 1));
    let mut check = |change: &dyn Fn(&mut Setup), verdict, cause, at| {
        new.setup = good.clone();
        new.configure(change);
        expect(&new, &[], verdict, &[(cause, at)]);
    };
    check(&|setup| settings(setup).keys = vec![OTHER_KEY.to_owned()], Verdict::Unreachable, Cause::WrongKey, "");
    check(&|setup| setup.extra = "name = \"other\"\n".to_owned(), Verdict::Unreachable, Cause::OtherCluster, "");
    check(&|setup| setup.tls = Some(misnamed.toml()), Verdict::Degraded, Cause::TlsWrongName, "n1");
    check(&|setup| setup.tls = Some(expired.toml()), Verdict::Degraded, Cause::TlsExpired, "n1");
    let copied = running.cluster_address().to_owned();
    check(&|setup| settings(setup).advertised = Some(copied.clone()), Verdict::Degraded, Cause::DuplicateAddress, "n1");

    assert_eq!(cluster::members(&running.client()).unwrap().len(), 1);
    assert_eq!(std::fs::read_dir(new.data_dir()).unwrap().count(), 1, "only the test's token");
}

#[test]
fn a_release_without_netcheck_gets_a_partial_verdict() {
    releases::with_each(..Commit::C4847fd2, "netcheck of a release without it", |old| {
        let mut setups = Setup::cluster(&["au", "gb"]);
        setups[1].binary = Some(old.binary.clone());
        let servers = cluster::start(setups);
        let report = expect(&servers[0], &[], Verdict::Well, &[(Cause::NotChecked, "n1")]);
        assert!(!report.pairs[0].both_directions && report.problems[0].remedy.contains("upgrade n1"));
        expect(&servers[0], &["--all"], Verdict::Degraded, &[(Cause::NotChecked, "n1"); 2]);
        servers[0].client().put("/api/documents/after/check?w=1", &json!({})).expect(201);
    });
}

#[test]
fn a_dead_member_behind_a_forwarder_is_not_blamed_for_its_key() {
    let (mut setups, front) = (Setup::cluster(&["au", "gb"]), TcpListener::bind("127.0.0.1:0").unwrap());
    settings(&mut setups[0]).peers.clear();
    settings(&mut setups[1]).advertised = Some(front.local_addr().unwrap().to_string());
    forward(front, vec![settings(&mut setups[1]).address.clone()]);
    let mut servers = cluster::start(setups);
    servers[1].kill();
    // First while it is only suspected.
    let is_connected =
        || cluster::member(&servers[0].client(), "n1").unwrap()["via"].as_str().is_some_and(|via| via.contains("tcp"));
    wait_for("the stream closes", JOIN_TIMEOUT, || (!is_connected()).then_some(()));
    assert_eq!(netcheck(&servers[0], &[]).problems[0].cause, Cause::PortClosed);
    cluster::wait_for_status(&servers[0], "n1", "failed", steps::netcheck::SETTLE_TIMEOUT);
    let report = expect(&servers[0], &[], Verdict::Unreachable, &[(Cause::PortClosed, "n1")]);
    assert!(report.problems[0].remedy.contains("(1) n1 is stopped"), "{report}");
}

#[test]
fn a_balancer_with_a_dead_backend_is_no_copy_and_no_earlier_release() {
    let (mut setups, front) = (Setup::cluster(&["au", "gb", "us"]), TcpListener::bind("127.0.0.1:0").unwrap());
    let (backends, balancer) = (settings(&mut setups[0]).peers.clone(), front.local_addr().unwrap().to_string());
    forward(front, backends);
    setups.truncate(2);
    setups.iter_mut().for_each(|setup| settings(setup).peers = vec![balancer.clone()]);
    let servers = cluster::start(setups);
    for _ in 0..6 {
        let report = netcheck(&servers[0], &[]).to_string();
        assert!(!report.contains("node.key") && !report.contains("upgrade"), "{report}");
    }
}

#[test]
fn streams_that_keep_being_cut_are_not_healthy() {
    let mut setups = Setup::cluster(&["au", "gb"]);
    let cutting =
        |setup: &mut Setup| Between::cutting_after(Duration::from_secs(6), settings(setup).address.parse().unwrap());
    let gates: Vec<Between> = setups.iter_mut().map(cutting).collect();
    let fronts: Vec<String> = gates.iter().map(|gate| gate.address.to_string()).collect();
    for (setup, front) in setups.iter_mut().zip(&fronts) {
        (settings(setup).advertised, settings(setup).peers) = (Some(front.clone()), fronts.clone());
    }
    let servers = cluster::start(setups);
    wait_for("the cuts are reported", RECOVERY_TIMEOUT, || {
        netcheck(&servers[0], &["n1"]).to_string().find("last two streams")
    });
}
