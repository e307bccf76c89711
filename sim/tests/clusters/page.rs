//! A run's page is self-contained.

use knot_engine::{Fault, Faults};
use knot_sim::campaign::run_scenario;
use knot_sim::recording::record;
use knot_sim::scenario::{Length, Scenario, Shape};

use crate::pages::{data, page};

#[test]
fn recording_changes_nothing_of_a_run() {
    for (seed, planted) in [(3, Faults::default()), (0, Fault::ScopeIgnored.into())] {
        let scenario = Scenario::generate(seed, &Shape { nodes: Some(5), ..Shape::default() });
        let recorded = record(scenario.clone(), planted, None, None, true);
        assert_eq!(run_scenario(scenario, planted, None).trace, recorded.trace);
    }
}

#[test]
fn names_are_escaped() {
    let mut scenario = Scenario::generate(0, &Shape { nodes: Some(3), ..Shape::default() });
    let name = "</script><script>alert('x')</script><!--";
    scenario.nodes[0].name = name.to_owned();
    let html = page(&scenario, Fault::ScopeIgnored.into());
    assert_eq!(html.matches("</script>").count(), 2, "the data's and the script's");
    assert!(!html.contains("<script>alert"));
    assert!(html.contains("<title>a &lt;run> &amp; more</title>"));
    assert_eq!(data(&html)["nodes"][0][0], name);
}

#[test]
fn page_makes_no_requests() {
    let html = page(&Scenario::generate(0, &Shape { nodes: Some(3), ..Shape::default() }), Fault::ScopeIgnored.into());
    for asks in
        ["http://", "https://", "src=", "<link", "@import", "url(", "fetch(", "XMLHttpRequest", "WebSocket", "import("]
    {
        assert!(!html.contains(asks), "{asks}");
    }
    assert!(html.contains("default-src 'none'"));
}

#[test]
fn page_includes_the_scenario_and_commands() {
    let shape = Shape { nodes: Some(3), length: Some(Length::Short), ..Shape::default() };
    let scenario = Scenario::generate(0, &shape);
    let data = data(&page(&scenario, Fault::ScopeIgnored.into()));
    let toml = data["toml"].as_str().expect("the scenario");
    assert_eq!(Scenario::from_toml(toml).expect("it reads back"), scenario);
    assert_eq!(data["replay"], "knot-sim replay 1");
    assert_eq!(data["planted"][0], "scope_ignored");
    let violation = &data["violations"][0];
    assert_eq!(violation["name"], "document left its zone");
    assert!(violation["promise"].as_str().is_some_and(|promise| promise.contains("never leave it")), "{violation}");
}
