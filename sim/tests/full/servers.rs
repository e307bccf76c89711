//! Long scenarios and searches at level 2.

use knot_engine::{Fault, ValueFault};
use knot_sim::checker::Invariant;
use knot_sim::l2::{Defect, Planted, run};
use knot_sim::level::Level;
use knot_sim::scenario::Scenario;

use crate::faults::assert_holds_unless;
use crate::sabotage;
use crate::scenarios::{assert_passes, built_in, scenario, violates};

#[test]
fn operational_scenarios_pass() {
    let _processors = crate::share_processors();
    for name in
        ["backup-restored", "clock-in-2099", "disk-full", "flapping-link", "machine-replaced", "rolling-restart"]
    {
        assert_passes(name, &run(built_in(name), Planted::default()));
    }
}

#[test]
fn a_read_of_a_stale_stored_value_is_found() {
    let _processors = crate::share_processors();
    let report =
        run(built_in("trimmed-history"), Planted { faults: ValueFault::StaleValue.into(), ..Planted::default() });
    assert!(violates(&report, Invariant::ReplayEqual), "{:#?}", report.violations);
}

#[test]
fn servers_trim_and_purge_without_losing_or_reviving_anything() {
    let _processors = crate::share_processors();
    let away = built_in("trimmed-while-away");
    let report = run(away.clone(), Planted::default());
    assert_passes("trimmed-while-away", &report);
    assert!(report.counts.faults > away.faults.len() as u64, "no server was force-left");
    let drops = &report.counts.drops;
    assert!(drops["expired change"] > 100 && drops["expired tombstone"] > 10, "{drops:?}");
    let violations = run(away, Planted { faults: Fault::UnplacedDropped.into(), ..Planted::default() }).violations;
    assert!(violations.iter().any(|violation| violation.invariant == Invariant::AcknowledgedKept), "{violations:#?}");
}

#[test]
fn an_eviction_lasts_until_readmission() {
    let _processors = crate::share_processors();
    assert_holds_unless(&built_in("evicted-server"), &[(Fault::EvictedLetIn, Invariant::ShutOut)]);
}

#[test]
fn one_duplicate_process_is_fenced() {
    let _processors = crate::share_processors();
    let planted =
        [(Fault::DoubleIgnored, Invariant::OneStepsBack), (Fault::FencedTakesEdits, Invariant::FencedTakesNone)];
    assert_holds_unless(&built_in("folder-copied"), &planted);
    let with_spaces = Scenario { tenants: true, ..built_in("folder-copied") };
    assert_eq!(Level::Servers.cannot_play(&with_spaces), ["clone"]);
}

#[test]
fn cluster_adoption_is_durable() {
    let _processors = crate::share_processors();
    assert_holds_unless(&built_in("set-up-alone"), &[(Fault::AdoptionUnkept, Invariant::Convergence)]);
}

#[test]
fn preconditions_are_enforced() {
    let _processors = crate::share_processors();
    let report = run(built_in("lists-edited-everywhere"), Planted::default());
    assert_passes("lists-edited-everywhere", &report);
    assert!(report.counts.refused > 0, "{report:#?}");
    let planted = Planted { defect: Some(Defect::ConditionUnchecked), ..Planted::default() };
    let report = run(built_in("lists-edited-everywhere"), planted);
    assert!(violates(&report, Invariant::PreconditionHeld), "{:#?}", report.violations);
}

#[test]
fn bugs_in_accounts_are_found() {
    let _processors = crate::share_processors();
    let partitioned = scenario(include_str!("../../corpus-level-2/administrators-apart.toml"));
    let with = |seed| Scenario { seed, ..partitioned.clone() };
    for seed in 0..10 {
        assert_passes(&format!("seed {seed}"), &run(with(seed), Planted::default()));
    }
    for defect in Defect::IN_ACCOUNTS {
        let finds = |seed| {
            let report = run(with(seed), Planted { defect: Some(defect), ..Planted::default() });
            violates(&report, Invariant::Accounts)
        };
        assert!(sabotage::is_found(defect, 0..50, finds), "{defect:?} is not found by 50 seeds");
    }
}

#[test]
fn bugs_in_spaces_are_found() {
    let _processors = crate::share_processors();
    let partitioned = scenario(include_str!("../../corpus-level-2/tenants-apart.toml"));
    let with = |seed| Scenario { seed, ..partitioned.clone() };
    for seed in 0..5 {
        assert_passes(&format!("seed {seed}"), &run(with(seed), Planted::default()));
    }

    // In the long scenario, a run with `StartIsRepeated` is very slow.
    let brief = scenario(include_str!("../../corpus-level-2/tenants-briefly-partitioned.toml"));
    for defect in Defect::IN_SPACES {
        let finds = |seed| {
            let report =
                run(Scenario { seed, ..brief.clone() }, Planted { defect: Some(defect), ..Planted::default() });
            violates(&report, Invariant::Spaces)
        };
        assert!(sabotage::is_found(defect, 0..50, finds), "{defect:?} is not found by 50 seeds");
    }
}
