//! Read-modify-write clients over HTTP. Responses are mapped to engine results for level 1's checkers.

use std::sync::Arc;

use knot_engine::documents::{Conflict, ConflictValue, EditRefused};
use knot_engine::{ChangeHash, EditError, Edited, Etag, Instant};
use serde_json::Value;

use super::Transport;
use super::archive::Served;
use super::clients::{Findings, shown};
use super::report::last_rollback;
use super::request::{Answer, Request, path};
use crate::checker::convergence::Seen;
use crate::checker::edited::{Edits, Shown};
use crate::checker::{Facts, Invariant, Past, Referee};
use crate::models::edits::{self, Base, Drawn};
use crate::models::ledger::Outcome;
use crate::primitives::shared::Shared;
use crate::scenario::{DocumentKind, Scenario, Target};

pub(super) type History = Vec<(ChangeHash, Past)>;

#[derive(Clone, Debug)]
pub(super) struct Patch {
    base: Base,
    drawn: Drawn,
}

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
    let (node, target) = (operation.node, &operation.target);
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
        findings.answers.insert(index, (transport.now(), None));
        findings.patches.insert(index, Patch { base, drawn });
    }
    if let Ok(answer) = request.ask(&transport, node).await
        && let Some((_, reply)) = findings.get().answers.get_mut(&index)
    {
        *reply = Some((transport.now(), answer));
    }
    observe(&transport, node, target, &findings).await;
}

async fn observe<R: Transport>(
    transport: &R,
    node: usize,
    target: &Target,
    findings: &Shared<Findings>,
) -> Option<Seen> {
    let asked = transport.now();
    let seen = see(transport, node, target).await.ok()?;
    let observation = Observation { node, target: target.clone(), asked, at: transport.now(), seen: seen.clone() };
    findings.get().observations.push(observation);
    Some(seen)
}

pub(super) async fn see<R: Transport>(transport: &R, node: usize, target: &Target) -> Result<Seen, String> {
    let request = Request::get(&format!("{}?conflicts=true", path(target)));
    let answer = request.ask(transport, node).await.map_err(|error| error.to_string())?;
    if answer.status != 200 {
        return shown(answer);
    }
    let body = answer.body.clone();
    let (Some(conflicts), Some(revived)) = (conflicts(&body["conflicts"]), body["revived"].as_bool()) else {
        return Err(format!("malformed conflicts response: {body}"));
    };
    Ok(Seen { conflicts, revived, ..shown(Answer { body: body["value"].clone(), ..answer })? })
}

fn conflicts(reported: &Value) -> Option<Vec<Conflict>> {
    let text = |value: &Value| value.as_str().map(str::to_owned);
    let held = |held: &Value| Some(ConflictValue { value: held.get("value")?.clone(), node: text(&held["node"])? });
    let one = |one: &Value| {
        let values = one["values"].as_array()?.iter().map(held).collect::<Option<_>>()?;
        Some(Conflict { pointer: text(&one["pointer"])?, values })
    };
    reported.as_array()?.iter().map(one).collect()
}

pub(super) async fn history<R: Transport>(transport: &R, node: usize, target: &Target) -> Result<History, String> {
    let request = Request::get(&format!("{}/history", path(target)));
    let answer = request.ask(transport, node).await.map_err(|error| error.to_string())?;
    match answer.status {
        200 => changes(&answer.body).ok_or_else(|| format!("malformed history: {}", answer.body)),
        404 => Ok(History::new()),
        status => Err(format!("{status} {}", answer.body)),
    }
}

fn changes(history: &Value) -> Option<History> {
    let hash = |value: &Value| value.as_str()?.parse().ok();
    let change = |change: &Value| {
        let deps = change["deps"].as_array()?.iter().map(hash).collect::<Option<_>>()?;
        Some((hash(&change["hash"])?, Past { deps, is_delete: change["kind"] == "delete" }))
    };
    history["data"].as_array()?.iter().map(change).collect()
}

pub(super) fn check(scenario: &Scenario, findings: &Findings, referee: &mut Referee, edits: &mut Edits) {
    for (index, patch) in &findings.patches {
        let Some((asked, reply)) = findings.answers.get(index) else { continue };
        let operation = &scenario.operations[*index];
        let (node, id) = (operation.node, operation.id);
        edits.watch_edits(&operation.target);
        edits.ask_edit(id, patch.base.clone(), patch.drawn.clone(), DocumentKind::Automerge);
        let Some((at, answer)) = reply else { continue };
        match engine_result(answer) {
            Ok(Some(reported)) => {
                edits.check_edit(&mut referee.at(*at), node, id, &reported);
                if let (Ok(Edited { changed: true, .. }), Base::Present(etag, _)) = (reported, &patch.base) {
                    check_gone(findings, referee, (node, *etag), (*asked, *at));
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
        edits.check_state(
            &mut referee.at(*at),
            *node,
            target,
            Shown { etag, value, revived: value.map(|_| seen.revived), conflicts },
        );
    }
}

/// After an edit, the server must not show its base state again, unless the disk was rolled back.
fn check_gone(
    findings: &Findings,
    referee: &mut Referee,
    (node, etag): (usize, Etag),
    (asked, done): (Instant, Instant),
) {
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
pub(super) fn tell(scenario: &Scenario, findings: &Findings, facts: &mut Facts) {
    for (target, histories) in &findings.histories {
        histories.iter().for_each(|(_, history)| facts.tell_of_changes(target, history));
    }
    for (index, (_, reply)) in &findings.answers {
        let operation = &scenario.operations[*index];
        if let Some((at, answer)) = reply
            && let Outcome::Acknowledged { changed: true, .. } = outcome(*at, answer)
            && let Some(Ok(etag)) = answer.body["etag"].as_str().map(str::parse)
        {
            facts.tell_of_write(operation.id, etag);
        }
    }
}

pub(super) fn outcome(at: Instant, answer: &Answer) -> Outcome {
    match answer.status {
        200..300 => Outcome::Acknowledged { at, changed: answer.body["changed"] != false },
        status if is_definite_failure(status) => Outcome::Refused(format!("{status} {}", answer.body["error"])),
        // After a shutdown or storage failure, the outcome is unknown.
        _ => Outcome::Unknown,
    }
}

/// Statuses that guarantee that nothing was written.
fn is_definite_failure(status: u16) -> bool {
    const NO_ROOM: u16 = 507;
    (400..500).contains(&status) || status == NO_ROOM
}

/// The equivalent engine result, or `None` for an unrelated error.
fn engine_result(answer: &Answer) -> Result<Option<Result<Edited, EditError>>, String> {
    let Answer { status, body, .. } = answer;
    let error = match status {
        200..300 => return made(answer).map(|edited| Some(Ok(edited))).ok_or_else(|| format!("{status} {body}")),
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

fn made(answer: &Answer) -> Option<Edited> {
    let Answer { status, etag, body, .. } = answer;
    let reported = body["etag"].as_str()?;
    let edited = Edited {
        etag: reported.parse().ok()?,
        created: body["created"].as_bool()?,
        changed: body["changed"].as_bool()?,
        held_by: usize::try_from(body["held_by"].as_u64()?).ok()?,
        replicated: *status != 202,
    };
    let is_alike =
        etag.as_deref() == Some(&format!("\"{reported}\"")) && (*status == 202 || edited.created == (*status == 201));
    is_alike.then_some(edited)
}

/// Parses the engine's error text.
fn refusal(text: &str) -> Option<EditRefused> {
    let begins = |with: &str| text.strip_prefix(with).map(str::to_owned);
    let same = |refused: &EditRefused| refused.to_string() == text;
    let tested = || {
        let operation = text.strip_prefix("JSON Patch: the test at operation ")?.strip_suffix(" failed")?;
        operation.parse().ok().map(EditRefused::PatchTest)
    };
    [EditRefused::TooDeep, EditRefused::TooManyNodes, EditRefused::TooLarge]
        .into_iter()
        .find(same)
        .or_else(tested)
        .or_else(|| begins("JSON Patch: ").map(EditRefused::Patch))
        .or_else(|| begins("cannot increment: ").map(EditRefused::Increment))
        .or_else(|| begins("number out of range at ").map(EditRefused::Number))
        .or_else(|| begins("a document is a JSON object, not ").map(|_| EditRefused::NotAnObject("this")))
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
