//! Falsifies the history of a run that has passed, for the checkers that have no planted bug.

use knot_engine::Instant;
use serde_json::json;

use super::*;
use crate::swarm::checkers::Promise;
use crate::swarm::history::credentials::CredentialAnswer;
use crate::swarm::history::{large, marks};

const SCENARIO: &str = include_str!("../../../corpus-swarm/rotation-and-expiry.toml");

#[test]
fn false_answers_break_the_promises_of_values_keys_and_credentials() {
    let swarm = Arc::new(Swarm::from_toml(SCENARIO).unwrap().unwrap());
    let history = Shared::new(History::default());
    let report = caught(swarm.scenario_to_run(), |scenario| {
        simulate(Simulation::new(scenario, &swarm.tuning, Planted::default()), &swarm, &history, Vec::new())
    });

    let history = &mut *history.lock();
    let broken = |history: &History| {
        let verdicts = checkers::check(&swarm, history, Instant::from_micros(report.simulated_us));
        let promises = [Promise::LargeValues, Promise::RemovedKey, Promise::ValidUntilExpiry, Promise::ValidNoLonger];
        promises.map(|promise| verdicts.cases[&promise].broken)
    };
    assert_eq!(broken(history), [0; 4]);

    for probe in &mut history.rotation.probes {
        probe.has_arrived = true;
    }
    for used in &mut history.credentials.uses {
        used.answer = match used.answer {
            CredentialAnswer::Accepted => CredentialAnswer::Refused,
            CredentialAnswer::Refused => CredentialAnswer::Accepted,
            CredentialAnswer::LeafConnected | CredentialAnswer::LeafExpired => CredentialAnswer::LeafExpired,
            CredentialAnswer::FeedOpen | CredentialAnswer::FeedClosed => {
                used.ended = used.sent + Duration::from_secs(9);
                CredentialAnswer::FeedOpen
            }
        };
    }
    // The leaf's first read has a wrong value, and its second an edit from after the expiry of its token.
    history.reads[0].lookup.state.as_mut().unwrap().value[large::field(1)] = json!("cut short");
    history.reads[1].lookup.state.as_mut().unwrap().marks = marks::Marks::from([(3, 1)]);
    assert_eq!(broken(history), [1, 3, 2, 3]);
}
