//! Level 2: the corpus, and planted bugs in longer scenarios.

use knot_engine::Fault;
use knot_sim::checker::Invariant;
use knot_sim::l2::{Defect, Planted, run};
use knot_sim::scenario::Scenario;

use crate::binary::{json, knot_sim, path};
use crate::corpus;
use crate::faults::assert_holds_unless;
use crate::scenarios::{built_in, scenario, violates};

#[test]
fn the_corpus_passes() {
    let files = corpus("corpus-level-2");
    assert!(files.len() >= 2);
    for file in files {
        let report = json(&["replay", path(&file), "--level", "2", "--json"], 0);
        assert!(report["counts"]["acknowledged"].as_u64() > Some(0) && report["settled_us"].is_u64(), "{report}");
    }
}

#[test]
fn messages_from_future_releases_are_ignored() {
    assert_holds_unless(&built_in("half-upgraded"), &[(Fault::UnknownRefused, Invariant::HonestAccepted)]);
}

/// Each defect violates the invariant under its recorded seed.
fn assert_found(text: &str, invariant: Invariant, recorded: &[(Defect, u64)]) {
    for &(defect, seed) in recorded {
        let report = run(Scenario { seed, ..scenario(text) }, Planted { defect: Some(defect), ..Planted::default() });
        assert!(
            violates(&report, invariant),
            "seed {seed} no longer finds {defect:?}; \
             `cargo test --workspace --test full servers::bugs_in -- --nocapture` prints a seed that does"
        );
    }
}

#[test]
fn bugs_in_accounts_are_found() {
    let recorded = [
        (Defect::NamesByArrival, 6),
        (Defect::DeletedUserReturns, 5),
        (Defect::UseUnrevokes, 13),
        (Defect::LastAdministratorGoes, 0),
    ];
    assert_eq!(recorded.map(|(defect, _)| defect), Defect::IN_ACCOUNTS);
    assert_found(include_str!("../../corpus-level-2/administrators-apart.toml"), Invariant::Accounts, &recorded);
}

#[test]
fn bugs_in_spaces_are_found() {
    let recorded = [(Defect::DeletedSpaceReturns, 2), (Defect::SilentIsTakenOver, 2), (Defect::StartIsRepeated, 1)];
    assert_eq!(recorded.map(|(defect, _)| defect), Defect::IN_SPACES);
    assert_found(include_str!("../../corpus-level-2/tenants-briefly-partitioned.toml"), Invariant::Spaces, &recorded);
}

#[test]
fn monitors_find_planted_bugs() {
    const PARTED: &str = "
        format = 1
        quiet_at_ms = 30000
        bounds = { orphans = 1, orphan_bytes = 1 }
        nodes = [
            { name = 'a', zone = 'gb' }, { name = 'b', zone = 'gb' },
            { name = 'c', zone = 'us' }, { name = 'd', zone = 'us' },
        ]
        clients = [{ every_ms = 200, keys = 3 }, { every_ms = 500, nodes = [0, 1], zone = 'gb' }]
        faults = [{ at_ms = 10000, for_ms = 4000, kind = 'partition', left = [0, 1], right = [2, 3] }]
    ";
    let planted = [
        (Fault::ScopeIgnored, Invariant::ScopeEntitlement),
        (Fault::OrphanBytesKept, Invariant::QueuesBounded),
        (Fault::WaitersLeak, Invariant::QueuesBounded),
        (Fault::SuspicionUnchecked, Invariant::MembershipAccurate),
    ];
    assert_holds_unless(&scenario(PARTED), &planted);
}

#[test]
fn level_2_traces_are_equal_across_processes() {
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/corpus-level-2/rotten-after-a-clean-stop.toml");
    let trace = |what: &str| {
        // `--length` applies only to seeds.
        let drawn: &[&str] = if what.parse::<u64>().is_ok() { &["--length", "tiny"] } else { &[] };
        let output = knot_sim(&[&["trace", what, "--level", "2"], drawn].concat());
        assert!(output.status.success(), "{what}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).expect("text")
    };
    let mut seen = Vec::new();
    for what in ["3", "4", file] {
        let one = trace(what);
        assert_eq!(one, trace(what), "{what}");
        seen.push(one);
    }
    seen.dedup();
    assert_eq!(seen.len(), 3, "a trace says what happened: {seen:?}");
}
