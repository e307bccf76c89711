//! Adds a history to a run's recording, from which the log and the page are made.
//!
//! An edit is *listed* if a server reports it as unplaced, or a leaf as refused.

use knot_engine::Instant;
use serde_json::Value;

use super::checkers;
use super::history::access::Call;
use super::history::credentials::CredentialUse;
use super::history::keys::{KeyChange, Probe};
use super::history::leaf_logins::LeafLogin;
use super::history::logins::Attempt;
use super::history::operations::outcome;
use super::history::revocations::RightChange;
use super::history::{History, Location, Lookup, OperatorAction, SyncClaim, Write, large};
use super::scenario::{Credential, Step, Swarm};
use crate::checker::Violation;
use crate::observation::watch::{Answer, Observed, Observer};
use crate::results::recording::Recording;
use crate::scenario::{Action, Operation, Scenario, words};

/// The time and the text of a line of the log.
pub(crate) type Line = (Instant, String);

/// Adds the requests to the page, and merges all events with `lines`, which the servers have logged.
pub(crate) fn add(recording: &mut Recording, swarm: &Swarm, history: &History, mut lines: Vec<Line>) {
    record_requests(recording, history);
    record_replies(recording, history);

    log_faults(&mut lines, recording, swarm);
    log_writes(&mut lines, history);
    log_reads(&mut lines, history);
    log_operator(&mut lines, history);
    lines.extend(history.logins.attempts.iter().map(login_line));
    lines.extend(history.revocations.changes.iter().map(right_line));
    lines.extend(history.access.calls.iter().map(access_line));
    log_administration(&mut lines, history);
    log_rotation(&mut lines, history);
    log_credentials(&mut lines, history);
    log_secrets(&mut lines, history);
    log_claims(&mut lines, history);
    log_feeds(&mut lines, history);
    log_final_state(&mut lines, history);

    // The sort is stable, so simultaneous lines keep the order above.
    lines.sort_by_key(|(at, _)| *at);
    recording.lines = lines.into_iter().map(|(at, line)| format!("{at} {line}")).collect();
}

/// The operation id of the write that a violation names. If it names only a document, this is the last write to that.
pub(crate) fn suspect(history: &History, violation: &Violation) -> Option<u32> {
    let Violation { detail, at_us, .. } = violation;
    let named = history.writes.iter().find(|write| detail.contains(&checkers::name(write)));

    let earlier = history.writes.iter().filter(|write| write.sent.as_micros() <= *at_us);
    let to_document = earlier.filter(|write| write.step.target().is_named_in(detail));
    let write = named.or_else(|| to_document.max_by_key(|write| write.sent))?;
    Some(write.step.operation(write.id).id)
}

/// Adds the operations of a plain scenario and their responses to the recording, and then the end of the run.
pub(crate) fn add_operations(scenario: &Scenario, history: &History, end: Instant, recording: &mut Recording) {
    let mut asked: Vec<(Instant, usize)> =
        history.operations.exchanges.iter().map(|(index, exchange)| (exchange.asked, *index)).collect();
    asked.sort_unstable();

    for (asked, index) in asked {
        let operation = scenario.operations[index].clone();
        let write = operation.id;
        recording.observe(asked, Observed::Asked(operation));
        if let Some((at, answer)) = &history.operations.exchanges[&index].reply {
            recording.observe(*at, Observed::Answered { write, answer: (&outcome(*at, answer)).into() });
        }
    }
    recording.observe(end, Observed::State(Vec::new()));
}

fn record_requests(recording: &mut Recording, history: &History) {
    let mut operations = Vec::new();
    for write in &history.writes {
        operations.push((write.sent, write.step.operation(write.id), &write.step));
    }
    for read in &history.reads {
        let operation = Operation { action: Action::Read, ..read.step.operation(read.id) };
        operations.push((read.lookup.sent, operation, &read.step));
    }

    operations.sort_by_key(|(at, ..)| *at);
    for (at, operation, step) in operations {
        recording.commands.insert(operation.id, step.action.name().to_owned());
        recording.observe(at, Observed::Asked(operation));
    }
}

fn record_replies(recording: &mut Recording, history: &History) {
    for write in &history.writes {
        let Some(reply) = &write.reply else { continue };
        let answer = match write.acknowledged() {
            Some(_) => Answer::Acknowledged { changed: reply.changed },
            None if write.is_refused() => Answer::Refused(reply.error.clone()),
            None => Answer::Unknown,
        };
        recording.observe(reply.at, Observed::Answered { write: write.step.operation(write.id).id, answer });
    }
}

fn log_faults(lines: &mut Vec<Line>, recording: &Recording, swarm: &Swarm) {
    for fault in &recording.faults {
        let what = words::fault(&swarm.scenario.faults[fault.fault], &swarm.scenario.nodes, &swarm.tuning);
        lines.push((fault.begins, format!("fault begins: {what}")));
        if let Some(at) = fault.ends {
            lines.push((at, format!("fault ends: {what}")));
        }
    }

    for (index, fault) in swarm.scenario.faults.iter().enumerate() {
        let has_begun = recording.faults.iter().any(|span| span.fault == index);
        if !has_begun && let Some(mark) = &swarm.tuning.options(fault).at_mark {
            let at = Instant::from_micros(fault.ends_at_ms().unwrap_or(fault.at_ms) * 1_000);
            lines.push((at, format!("fault number {index} did not happen: it was waiting for the mark {mark:?}")));
        }
    }
}

fn log_writes(lines: &mut Vec<Line>, history: &History) {
    for write in &history.writes {
        let request = describe_request(&write.step, write.token_of);
        let seen = if write.seen.is_empty() { String::new() } else { format!(" seeing {:?}", write.seen) };
        let body = write.body.as_ref().map(|body| format!(" {body}")).unwrap_or_default();
        lines.push((write.sent, format!("{request}{seen}{body}: {}", describe_reply(write))));

        for lookup in &write.witnesses {
            let text = format!("n{} witness of {}: {}", lookup.node, write.step.mark, describe_lookup(lookup));
            lines.push((lookup.answered, text));
        }
    }
}

fn log_reads(lines: &mut Vec<Line>, history: &History) {
    for read in &history.reads {
        let text = format!("{}: {}", describe_request(&read.step, read.token_of), describe_lookup(&read.lookup));
        lines.push((read.lookup.answered, text));
    }
    for query in &history.queries {
        let found = query.rows.iter().map(|row| row["key"].to_string()).collect::<Vec<_>>().join(" ");
        lines.push((query.at, format!("{} for {}: {found}", describe_request(&query.step, None), query.element)));
    }
}

fn log_operator(lines: &mut Vec<Line>, history: &History) {
    for OperatorAction { step, at } in &history.operator_actions {
        lines.push((*at, format!("n{} {}", step.node, step.action.name())));
    }
}

fn log_administration(lines: &mut Vec<Line>, history: &History) {
    let administration = &history.administration;
    for call in &administration.calls {
        let status = call.answered.map_or("no result".to_owned(), |(at, status)| format!("{status} at {at}"));
        lines.push((call.sent, format!("n{} {} {}: {status}", call.step.node, call.name(), call.request)));
    }

    for (verb, events) in [("starts", &administration.starts), ("loses", &administration.removals)] {
        for event in events {
            let text =
                format!("n{} {verb} generation {} of the space {}", event.node, event.generation, event.space_id);
            lines.push((event.at, text));
        }
    }
}

fn log_rotation(lines: &mut Vec<Line>, history: &History) {
    for KeyChange { node, stage, restart, began, ended } in &history.rotation.changes {
        let way = if *restart { "restart" } else { "reload" };
        let outcome = ended.map_or("no result".to_owned(), |at| format!("done at {at}"));
        lines.push((*began, format!("n{node} gets the keys of the stage {stage:?} by a {way}: {outcome}")));
    }
    for Probe { author, reader, sent, answered, has_arrived } in &history.rotation.probes {
        let verb = if *has_arrived { "has" } else { "lacks" };
        lines.push((*answered, format!("n{reader} {verb} the probe that n{author} took at {sent}")));
    }
}

fn log_credentials(lines: &mut Vec<Line>, history: &History) {
    for CredentialUse { step, lifetime, sent, ended, answer } in &history.credentials.uses {
        let credential = format!("{}, issued at {} for {} s", step.key, lifetime.sent, lifetime.ttl_s);
        lines.push((*sent, format!("n{} {} {credential}: {answer:?} at {ended}", step.node, step.action.name())));
    }
}

/// Logs the changes of rights, the writes of secrets, and where secrets were seen.
fn log_secrets(lines: &mut Vec<Line>, history: &History) {
    for change in &history.rights {
        let known = change.known.map(|at| format!(", on all servers at {at}")).unwrap_or_default();
        lines.push((change.sent, format!("user {} gets {:?}{known}", change.user, change.setting)));
    }

    // The secrets of the setup have the time zero, and stay out of the log.
    for (number, secret) in history.secrets.iter().filter(|(_, secret)| secret.since > Instant::ZERO) {
        let author = secret.author.map_or("the administrator".to_owned(), |author| author.to_string());
        let status = secret.answered.map_or("no response".to_owned(), |(at, status)| format!("{status} at {at}"));
        lines.push((secret.since, format!("{author} writes {}: {status}", secret.name(*number))));
    }

    for seen in history.sightings.iter().filter(|seen| !seen.secrets.is_empty() || seen.location == Location::Response)
    {
        let location = seen.location.name();
        let text = format!("n{} has the secrets {:?} in {} of {}", seen.node, seen.secrets, location, seen.principal);
        lines.push((seen.until, text));
    }
}

fn log_claims(lines: &mut Vec<Line>, history: &History) {
    for SyncClaim { agreed, author, lookup, .. } in &history.claims {
        let text = format!("n{author} agreed at {agreed} with n{}: {}", lookup.node, describe_lookup(lookup));
        lines.push((lookup.answered, text));
    }
    for LeafLogin { leaf, sent, resumed, status, .. } in &history.leaf_logins {
        let session = resumed.map(|(_, status)| format!(", and an earlier session {status}")).unwrap_or_default();
        lines.push((*sent, format!("n{leaf} a login gets {status}{session}")));
    }
    for answer in &history.completeness {
        let state = if answer.is_complete { "complete" } else { "not complete" };
        let shown = answer.lookup.as_ref().map(|lookup| format!(": {}", describe_lookup(lookup))).unwrap_or_default();
        lines.push((answer.at, format!("n{} {} is {state}{shown}", answer.step.node, answer.name())));
    }
}

fn log_feeds(lines: &mut Vec<Line>, history: &History) {
    for session in &history.feeds {
        lines.push((session.at, format!("n{} follow {}", session.node, session.collection)));
        for event in &session.events {
            let text = format!("   {} {} {}", event.name, event.id.as_deref().unwrap_or("-"), event.data);
            lines.push((session.at, text));
        }
    }
}

fn log_final_state(lines: &mut Vec<Line>, history: &History) {
    let Some(end) = history.settled() else { return };
    for (target, state) in &end.documents {
        lines.push((end.at, format!("all have {} as {} {}", target.id(), abridged(&state.value), state.conflicts)));
    }
    for entry in &end.listed {
        lines.push((end.at, format!("n{} lists {} as {}", entry.node, entry.document, abridged(&entry.value))));
    }
}

/// The document without the contents of its large values.
fn abridged(document: &Value) -> Value {
    let mut document = document.clone();
    for (name, value) in document.as_object_mut().into_iter().flatten() {
        if name.starts_with(large::FIELD_PREFIX) {
            *value = "...".into();
        }
    }
    document
}

/// `token_of` is the write whose causal token the request has sent, if any.
fn describe_request(step: &Step, token_of: Option<usize>) -> String {
    let after = if token_of.is_some() { step.after } else { None };
    let options = [
        step.action.is_write().then(|| step.mark.to_string()),
        Some(step.target().id().to_string()),
        (step.w > 0).then(|| format!("w={}", step.w)),
        (step.bytes > 0).then(|| format!("{} bytes", step.bytes)),
        step.based.then(|| "with a base".to_owned()),
        step.keyed.then(|| "keyed".to_owned()),
        after.map(|mark| format!("after={mark}")),
        step.ttl_s.map(|ttl_s| format!("ttl={ttl_s}s")),
        (step.by != Credential::Admin).then(|| format!("user {}", step.user)),
    ];
    format!("n{} {} {}", step.node, step.action.name(), options.into_iter().flatten().collect::<Vec<_>>().join(" "))
}

fn login_line(Attempt { step, sent, answered, body, memberships, .. }: &Attempt) -> Line {
    let status = answered.map_or("no result".to_owned(), |(at, status)| format!("{status} at {at}"));
    let error = body["error"].as_str().map(|error| format!(", {error}")).unwrap_or_default();
    let held = memberships.as_ref().map(|(_, held)| format!(", with {held:?}")).unwrap_or_default();
    (*sent, format!("n{} {} {} of {}: {status}{error}{held}", step.node, step.action.name(), step.mark, step.key))
}

fn right_line(RightChange { step, sent, acknowledged, .. }: &RightChange) -> Line {
    let outcome = acknowledged.map_or("no result".to_owned(), |at| format!("done at {at}"));
    (*sent, format!("n{} {} {} of {}: {outcome}", step.node, step.action.name(), step.mark, step.key))
}

fn access_line(call: &Call) -> Line {
    let outcome = match &call.response {
        Some(response) => format!("{} at {} {:?}", response.status, response.at, response.keys),
        None => "no result".to_owned(),
    };
    (call.sent, format!("{}: {outcome}", call.name()))
}

fn describe_reply(write: &Write) -> String {
    match (&write.reply, write.acknowledged()) {
        (_, Some(reply)) => {
            let total = reply.total.map(|total| format!(", total {total}")).unwrap_or_default();
            let unchanged = if reply.changed { "" } else { ", unchanged" };
            format!("{} at {}, held by {}{unchanged}{total}", reply.status, reply.at, reply.held_by)
        }
        (Some(reply), None) => format!("{} at {}, {}", reply.status, reply.at, reply.error),
        (None, None) => "no response".to_owned(),
    }
}

fn describe_lookup(lookup: &Lookup) -> String {
    let mut text = match &lookup.state {
        Ok(state) if state.exists() => format!("{:?}", state.all_marks()),
        Ok(state) => state.status.to_string(),
        Err(why) => why.clone(),
    };
    for entry in lookup.listed.iter().flatten() {
        text.push_str(if entry.is_pending { ", pending edit" } else { ", listed edit" });
    }
    text
}
