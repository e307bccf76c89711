//! Translates the responses to `patch` operations into the engine's results, which level 1's checkers judge.

use knot_engine::documents::EditRefused;
use knot_engine::{EditError, Edited, Etag, Instant};

use super::last_rollback;
use crate::checker::edited::{Edits, Shown};
use crate::checker::{Facts, Invariant, Referee};
use crate::harness::Answer;
use crate::models::edits::Base;
use crate::models::ledger::Outcome;
use crate::scenario::{DocumentKind, Scenario};
use crate::swarm::history::History;
use crate::swarm::history::operations::{Exchange, Observation, outcome};

/// Passes each edit with its result, and then each read, to the checker of edits.
pub(super) fn check(scenario: &Scenario, history: &History, referee: &mut Referee, edits: &mut Edits) {
    for (index, patch) in &history.operations.patches {
        let Some(Exchange { asked, reply, .. }) = history.operations.exchanges.get(index) else { continue };
        let operation = &scenario.operations[*index];
        let node = operation.node;
        let id = operation.id;
        edits.watch_edits(&operation.target);
        edits.ask_edit(id, patch.base.clone(), patch.drawn.clone(), DocumentKind::Automerge);

        let Some((at, answer)) = reply else { continue };
        match engine_result(answer) {
            Ok(Some(reported)) => {
                edits.check_edit(&mut referee.at(*at), node, id, &reported);
                if let (Ok(Edited { changed: true, .. }), Base::Present(etag, _)) = (reported, &patch.base) {
                    check_base_gone(history, referee, node, *etag, *asked, *at);
                }
            }
            Ok(None) => {}
            Err(why) => referee.at(*at).report(Invariant::EditedAsAsked, node, || why),
        }
    }

    for Observation { node, target, at, seen, .. } in &history.operations.observations {
        let Some(etag) = seen.etag else { continue };
        let value = seen.value.as_ref();
        let conflicts = value.is_some().then_some(&seen.conflicts[..]);
        let state = Shown { etag, value, revived: value.map(|_| seen.revived), conflicts };
        edits.check_state(&mut referee.at(*at), *node, target, state);
    }
}

/// After an edit, the server must not show its base state again, unless the disk was rolled back.
fn check_base_gone(history: &History, referee: &mut Referee, node: usize, etag: Etag, asked: Instant, done: Instant) {
    let again = history.operations.observations.iter().find(|observation| {
        let is_later = observation.node == node
            && observation.asked >= done
            && last_rollback(&history.losses, node, observation.at) < asked;
        is_later && observation.seen.etag == Some(etag)
    });
    if let Some(Observation { target, at, .. }) = again {
        referee.at(*at).report(Invariant::ReadsOwnWrites, node, || {
            format!("{} is at {etag} again, although it was edited by {done}", target.id())
        });
    }
}

/// Passes histories and acknowledged writes to the facts.
pub(super) fn add_facts(scenario: &Scenario, history: &History, facts: &mut Facts) {
    for (target, histories) in &history.operations.histories {
        for (_, changes) in histories {
            facts.record_history(target, changes);
        }
    }

    for (index, Exchange { reply, .. }) in &history.operations.exchanges {
        let operation = &scenario.operations[*index];
        if let Some((at, answer)) = reply
            && let Outcome::Acknowledged { changed: true, .. } = outcome(*at, answer)
            && let Some(Ok(etag)) = answer.body["etag"].as_str().map(str::parse)
        {
            facts.record_write(operation.id, etag);
        }
    }
}

/// The result of the engine that a response stands for, or `None` for an unrelated error. Fails if it is malformed.
fn engine_result(answer: &Answer) -> Result<Option<Result<Edited, EditError>>, String> {
    let Answer { status, body, .. } = answer;
    let error = match status {
        200..300 => {
            return parse_edited(answer).map(|edited| Some(Ok(edited))).ok_or_else(|| format!("{status} {body}"));
        }
        404 => EditError::NotFound,
        410 => EditError::Gone,
        412 => {
            let current = body["etag"].as_str().map(str::parse).transpose();
            EditError::Precondition { current: current.map_err(|_| format!("{status} {body}"))? }
        }
        400 | 409 => EditError::Refused(
            refusal(body["error"].as_str().unwrap_or_default())
                .ok_or_else(|| format!("unexpected refusal: {status} {body}"))?,
        ),
        _ => return Ok(None),
    };
    Ok(Some(Err(error)))
}

/// Parses a successful response. Returns `None` unless its status, its header and its body agree.
fn parse_edited(answer: &Answer) -> Option<Edited> {
    let Answer { status, etag, body, .. } = answer;
    let reported = body["etag"].as_str()?;
    let edited = Edited {
        etag: reported.parse().ok()?,
        created: body["created"].as_bool()?,
        changed: body["changed"].as_bool()?,
        held_by: usize::try_from(body["held_by"].as_u64()?).ok()?,
        replicated: *status != 202,
    };

    let header_agrees = etag.as_deref() == Some(&format!("\"{reported}\""));
    let status_agrees = *status == 202 || edited.created == (*status == 201);
    (header_agrees && status_agrees).then_some(edited)
}

/// Parses the engine's error text.
fn refusal(text: &str) -> Option<EditRefused> {
    if let Some(why) = text.strip_prefix("JSON Patch: ") {
        return Some(failed_test(why).unwrap_or_else(|| EditRefused::Patch(why.to_owned())));
    }
    if let Some(why) = text.strip_prefix("cannot increment: ") {
        return Some(EditRefused::Increment(why.to_owned()));
    }
    if let Some(pointer) = text.strip_prefix("number out of range at ") {
        return Some(EditRefused::Number(pointer.to_owned()));
    }
    if text.starts_with("a document is a JSON object, not ") {
        return Some(EditRefused::NotAnObject("this"));
    }

    let limits = [EditRefused::TooDeep, EditRefused::TooManyNodes, EditRefused::TooLarge];
    limits.into_iter().find(|refused| refused.to_string() == text)
}

fn failed_test(why: &str) -> Option<EditRefused> {
    let operation = why.strip_prefix("the test at operation ")?.strip_suffix(" failed")?;
    operation.parse().ok().map(EditRefused::PatchTest)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_refusal_text_is_parsed() {
        let all = [
            EditRefused::NotAnObject("this"),
            EditRefused::TooDeep,
            EditRefused::TooManyNodes,
            EditRefused::TooLarge,
            EditRefused::Patch("no such path".to_owned()),
            EditRefused::PatchTest(3),
            EditRefused::Increment("it is no number".to_owned()),
            EditRefused::Number("/a".to_owned()),
        ];
        for refused in all {
            assert_eq!(refusal(&refused.to_string()), Some(refused));
        }
        assert_eq!(refusal("the body is not JSON"), None);
    }

    #[test]
    fn status_header_and_body_must_agree() {
        let etag = Etag([0xab; 16]);
        let body = json!({ "etag": etag.to_string(), "created": true, "changed": true, "held_by": 0 });
        let answer = |status, tag: Etag| Answer {
            status,
            etag: Some(format!("\"{tag}\"")),
            body: body.clone(),
            head: String::new(),
        };
        assert!(engine_result(&answer(201, etag)).unwrap().unwrap().is_ok());
        assert!(engine_result(&answer(202, etag)).unwrap().unwrap().is_ok());
        assert!(engine_result(&answer(200, etag)).is_err(), "it was created");
        assert!(engine_result(&answer(201, Etag([0; 16]))).is_err(), "it is in another state");
    }
}
