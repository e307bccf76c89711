//! Long scenarios at level 1.

use knot_engine::{Fault, Faults};
use knot_sim::campaign::run_scenario;
use knot_sim::library::LIBRARY;
use knot_sim::page::BYTES_MAX;
use knot_sim::scenario::{Length, Scenario, Shape};

use crate::pages::{data, page};
use crate::scenarios::built_in;

#[test]
fn built_in_scenarios_pass() {
    let _processors = crate::share_processors();
    assert!(LIBRARY.len() >= 11);
    for named in LIBRARY {
        let report = run_scenario(built_in(named.name), Faults::default(), None);
        assert!(report.violations.is_empty(), "{}: {:#?}", named.name, report.violations);
    }
}

#[test]
fn large_runs_are_sampled() {
    let _processors = crate::share_processors();
    let shape = Shape { nodes: Some(14), length: Some(Length::Long), ..Shape::default() };
    let html = page(&Scenario::generate(3, &shape), Fault::RootCountOnly.into());
    assert!(html.len() <= BYTES_MAX, "{} bytes", html.len());
    let data = data(&html);
    assert!(!data["violations"].as_array().expect("a list").is_empty());
    let rule = &data["rule"];
    let drawn = data["messages"]["sent"].as_array().expect("a column").len();
    assert_eq!(rule["drawn"], drawn);
    assert!(rule["sent"].as_u64() > rule["drawn"].as_u64(), "{rule}");
    for column in ["from", "to", "kind", "took", "bytes"] {
        assert_eq!(data["messages"][column].as_array().map(Vec::len), Some(drawn), "{column}");
    }
}
