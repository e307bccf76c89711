//! Read-modify-write clients over HTTP. Responses are mapped to engine results for level 1's checkers.

use std::sync::Arc;

use knot_engine::documents::{Conflict, ConflictValue, EditRefused};
use knot_engine::{ChangeHash, EditError, Edited, Etag, Instant};
use serde_json::Value;

use super::Transport;
use super::archive::Served;
use super::audit::parse_document;
use super::findings::{Exchange, Findings};
use super::report::last_rollback;
use super::request::{Answer, Request, path};
use crate::checker::convergence::Seen;
use crate::checker::edited::{Edits, Shown};
use crate::checker::{Facts, Invariant, Past, Referee};
use crate::models::edits::{self, Base, Drawn};
use crate::models::ledger::Outcome;
use crate::primitives::shared::Shared;
use crate::scenario::{DocumentKind, Scenario, Target};

/// The changes of a document, as its route `history` lists them.
pub(super) type ChangeGraph = Vec<(ChangeHash, Past)>;

/// The state that a client has read, and the edit that it has drawn for that state.
#[derive(Clone, Debug)]
pub(super) struct Patch {
    base: Base,
    drawn: Drawn,
}

/// A read before or after an edit.
#[derive(Clone, Debug)]
pub(super) struct Observation {
    node: usize,
    target: Target,
    asked: Instant,
    at: Instant,
    seen: Seen,
}

impl Observation {
    pub(super) fn served(&self) -> Served<'_> {
        Served { node: self.node, target: &self.target, at: self.at, seen: &self.seen, has_conflicts: true }
    }
}

/// Reads, edits and reads again. Gives up if the first read fails.
pub(super) async fn edit<R: Transport>(
    transport: R,
    scenario: Arc<Scenario>,
    findings: Shared<Findings>,
    index: usize,
) {
    let operation = &scenario.operations[index];
    let node = operation.node;
    let target = &operation.target;
    let base = match observe(&transport, node, target, &findings).await {
        Some(Seen { etag: Some(etag), value: Some(value), .. }) => Base::Present(etag, value),
        Some(Seen { etag: Some(etag), .. }) => Base::Deleted(etag),
        Some(_) => Base::Nothing,
        None => return,
    };

    let drawn = edits::of_operation(&scenario, operation, &base, DocumentKind::Automerge);
    let request = Request::edit(target, edits::request(&drawn, operation));
    {
        let mut findings = findings.get();
        findings.record_request(index, transport.now());
        findings.patches.insert(index, Patch { base, drawn });
    }
    if let Ok(answer) = request.ask(&transport, node).await {
        findings.get().record_reply(index, transport.now(), answer);
    }

    observe(&transport, node, target, &findings).await;
}

/// Reads a document, and records the result for the checkers.
async fn observe<R: Transport>(
    transport: &R,
    node: usize,
    target: &Target,
    findings: &Shared<Findings>,
) -> Option<Seen> {
    let asked = transport.now();
    let seen = read_with_conflicts(transport, node, target).await.ok()?;
    let observation = Observation { node, target: target.clone(), asked, at: transport.now(), seen: seen.clone() };
    findings.get().observations.push(observation);
    Some(seen)
}

pub(super) async fn read_with_conflicts<R: Transport>(
    transport: &R,
    node: usize,
    target: &Target,
) -> Result<Seen, String> {
    let request = Request::get(&format!("{}?conflicts=true", path(target)));
    let answer = request.ask(transport, node).await.map_err(|error| error.to_string())?;
    if answer.status != 200 {
        return parse_document(answer);
    }

    let body = answer.body.clone();
    let (Some(conflicts), Some(revived)) = (parse_conflicts(&body["conflicts"]), body["revived"].as_bool()) else {
        return Err(format!("malformed conflicts response: {body}"));
    };
    Ok(Seen { conflicts, revived, ..parse_document(Answer { body: body["value"].clone(), ..answer })? })
}

fn parse_conflicts(conflicts: &Value) -> Option<Vec<Conflict>> {
    conflicts.as_array()?.iter().map(parse_conflict).collect()
}

fn parse_conflict(conflict: &Value) -> Option<Conflict> {
    let mut values = Vec::new();
    for rival in conflict["values"].as_array()? {
        values.push(ConflictValue { value: rival.get("value")?.clone(), node: rival["node"].as_str()?.to_owned() });
    }
    Some(Conflict { pointer: conflict["pointer"].as_str()?.to_owned(), values })
}

pub(super) async fn history<R: Transport>(transport: &R, node: usize, target: &Target) -> Result<ChangeGraph, String> {
    let request = Request::get(&format!("{}/history", path(target)));
    let answer = request.ask(transport, node).await.map_err(|error| error.to_string())?;
    match answer.status {
        200 => parse_history(&answer.body).ok_or_else(|| format!("malformed history: {}", answer.body)),
        404 => Ok(ChangeGraph::new()),
        status => Err(format!("{status} {}", answer.body)),
    }
}

fn parse_history(body: &Value) -> Option<ChangeGraph> {
    let mut history = ChangeGraph::new();
    for change in body["data"].as_array()? {
        let deps = change["deps"].as_array()?.iter().map(parse_hash).collect::<Option<_>>()?;
        history.push((parse_hash(&change["hash"])?, Past { deps, is_delete: change["kind"] == "delete" }));
    }
    Some(history)
}

fn parse_hash(value: &Value) -> Option<ChangeHash> {
    value.as_str()?.parse().ok()
}

/// Passes each edit with its result, and then each read, to the checker of edits.
pub(super) fn check(scenario: &Scenario, findings: &Findings, referee: &mut Referee, edits: &mut Edits) {
    for (index, patch) in &findings.patches {
        let Some(Exchange { asked, reply }) = findings.exchanges.get(index) else { continue };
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
                    check_base_gone(findings, referee, node, *etag, *asked, *at);
                }
            }
            Ok(None) => {}
            Err(why) => referee.at(*at).report(Invariant::EditedAsAsked, node, || why),
        }
    }

    for Observation { node, target, at, seen, .. } in &findings.observations {
        let Some(etag) = seen.etag else { continue };
        let value = seen.value.as_ref();
        let conflicts = value.is_some().then_some(&seen.conflicts[..]);
        let state = Shown { etag, value, revived: value.map(|_| seen.revived), conflicts };
        edits.check_state(&mut referee.at(*at), *node, target, state);
    }
}

/// After an edit, the server must not show its base state again, unless the disk was rolled back.
fn check_base_gone(findings: &Findings, referee: &mut Referee, node: usize, etag: Etag, asked: Instant, done: Instant) {
    let again = findings.observations.iter().find(|observation| {
        let is_later = observation.node == node
            && observation.asked >= done
            && last_rollback(&findings.losses, node, observation.at) < asked;
        is_later && observation.seen.etag == Some(etag)
    });
    if let Some(Observation { target, at, .. }) = again {
        referee.at(*at).report(Invariant::ReadsOwnWrites, node, || {
            format!("{} is at {etag} again, although it was edited by {done}", target.id())
        });
    }
}

/// Passes histories and acknowledged writes to the facts.
pub(super) fn add_facts(scenario: &Scenario, findings: &Findings, facts: &mut Facts) {
    for (target, histories) in &findings.histories {
        for (_, history) in histories {
            facts.tell_of_changes(target, history);
        }
    }

    for (index, Exchange { reply, .. }) in &findings.exchanges {
        let operation = &scenario.operations[*index];
        if let Some((at, answer)) = reply
            && let Outcome::Acknowledged { changed: true, .. } = outcome(*at, answer)
            && let Some(Ok(etag)) = answer.body["etag"].as_str().map(str::parse)
        {
            facts.tell_of_write(operation.id, etag);
        }
    }
}

/// What a response tells about its write.
pub(super) fn outcome(at: Instant, answer: &Answer) -> Outcome {
    match answer.status {
        200..300 => Outcome::Acknowledged { at, changed: answer.body["changed"] != false },
        status if is_definite_failure(status) => Outcome::Refused(format!("{status} {}", answer.body["error"])),
        // After a shutdown or storage failure, the outcome is unknown.
        _ => Outcome::Unknown,
    }
}

/// Whether the status guarantees that nothing was written.
fn is_definite_failure(status: u16) -> bool {
    const NO_ROOM: u16 = 507;
    (400..500).contains(&status) || status == NO_ROOM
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
