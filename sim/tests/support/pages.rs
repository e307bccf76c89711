//! Renders the page of a run.

use knot_engine::Faults;
use knot_sim::level::Level;
use knot_sim::page::Page;
use knot_sim::recording::record;
use knot_sim::scenario::Scenario;
use serde_json::Value;

pub(crate) fn page(scenario: &Scenario, planted: Faults) -> String {
    let report = record(scenario.clone(), planted, None, None, false);
    let (name, replay) = ("a <run> & more", "knot-sim replay 1");
    let (level, shrink) = (Level::Engines, Some("knot-sim shrink 1"));
    Page { name, level, scenario, planted, report: &report, plan: None, replay, shrink }.html()
}

pub(crate) fn data(page: &str) -> Value {
    let (_, rest) = page.split_once("<script type=\"application/json\" id=\"data\">").expect("the data");
    let (data, _) = rest.split_once("</script>").expect("its end");
    serde_json::from_str(data).expect("JSON")
}
