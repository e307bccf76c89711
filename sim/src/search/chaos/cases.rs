//! Draws scenarios for the promises that a campaign has not tested yet.

use super::lane::SEED_MAX;
use super::source::{Sample, Source};
use crate::draw::Draw;
use crate::search::input::Input;
use crate::swarm::checkers::Promise;

/// Drawing a scenario costs a hundredth of running it.
const CANDIDATES: usize = 24;
const SOURCES: [Source; 5] = [Source::Swarm, Source::Swarm, Source::Leaves, Source::Access, Source::Incidents];

/// Of several fresh scenarios, the smallest among those that can test the most of these promises.
pub(super) fn scenario_for(missing: &[Promise], draw: &mut Draw) -> (Source, Input) {
    let mut candidates = Vec::new();
    for source in SOURCES.repeat(CANDIDATES) {
        if let Sample::Cluster(input) = source.draw(draw.between(0, SEED_MAX)) {
            candidates.push((source, *input));
        }
    }

    let merit = |(_, input): &(Source, Input)| {
        let tested = missing.iter().filter(|promise| input.swarm().is_some_and(|swarm| promise.may_have_case(swarm)));
        (tested.count(), std::cmp::Reverse(input.scenario().nodes.len()))
    };
    candidates.into_iter().max_by_key(merit).expect("these sources have clusters")
}
