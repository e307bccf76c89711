//! Falsifies the history of a run that has passed, for the checkers that have no planted bug.

use serde_json::json;

use super::*;
use crate::swarm::checkers::Promise;
use crate::swarm::history::credentials::CredentialAnswer;
use crate::swarm::history::{large, marks};

/// A finished run, whose history a test can change.
struct Run {
    swarm: Swarm,
    history: Shared<History>,
    end: Instant,
}

impl Run {
    fn new(file: &str) -> Self {
        let swarm = Swarm::from_toml(file).unwrap().unwrap();
        let history = Shared::new(History::default());
        let (report, _) = record(&swarm, Faults::default(), Vec::new(), &history);
        Self { swarm, history, end: Instant::from_micros(report.simulated_us) }
    }

    /// How many cases of each promise this history breaks.
    fn broken<const N: usize>(&self, history: &History, promises: [Promise; N]) -> [u64; N] {
        let verdicts = checkers::check(&self.swarm, history, self.end);
        promises.map(|promise| verdicts.cases.get(&promise).map_or(0, |cases| cases.broken))
    }
}

#[test]
fn false_answers_break_the_promises_of_values_keys_and_credentials() {
    let run = Run::new(include_str!("../../../corpus-swarm/rotation-and-expiry.toml"));
    let promises = [Promise::LargeValues, Promise::RemovedKey, Promise::ValidUntilExpiry, Promise::ValidNoLonger];
    let history = &mut *run.history.lock();
    assert_eq!(run.broken(history, promises), [0; 4]);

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
    assert_eq!(run.broken(history, promises), [1, 3, 2, 3]);
}

#[test]
fn false_answers_break_the_promises_of_access_reads_and_retirement() {
    let run = Run::new(include_str!("../../../corpus-swarm/access-and-a-retirement.toml"));
    let promises = [Promise::NoMoreAccess, Promise::NoLessAccess, Promise::StaysVisible, Promise::Retirement];
    let history = &mut *run.history.lock();
    assert_eq!(run.broken(history, promises), [0; 4]);

    // The user has no rights. One of its tries now gets a document, and another is told that the session is invalid.
    let [.., read, refused] = &mut history.access.calls[..] else { panic!("the session has tried nothing") };
    read.response.as_mut().unwrap().keys.insert("x");
    refused.response.as_mut().unwrap().status = 401;
    history.reads[1].lookup.state.as_mut().unwrap().marks.clear();
    history.member_changes.retain(|change| change.is_live || change.is_force_left);
    assert_eq!(run.broken(history, promises), [1; 4]);
}

#[test]
fn an_apply_without_effect_breaks_its_promise() {
    let run = Run::new(include_str!("../../../corpus-swarm/listed-edit-applied.toml"));
    let history = &mut *run.history.lock();
    assert_eq!(run.broken(history, [Promise::Applied]), [0]);

    let application = &mut history.applications[0];
    application.after.state = Ok(application.before.clone());
    assert_eq!(run.broken(history, [Promise::Applied]), [1]);
}
