//! Adds a history to a run's recording, from which the log and the page are made.

use knot_engine::Instant;

use super::history::logins::Attempt;
use super::history::{Claim, History, Listed, Look, Place, Write};
use super::scenario::{Credential, Step, Swarm};
use crate::observation::watch::{Answer, Observed, Observer};
use crate::results::recording::Recording;
use crate::scenario::{Action, Operation, words};

/// A line of the log, without its time.
pub(crate) type Line = (Instant, String);

/// `lines` are what the servers have logged.
pub(crate) fn add(recording: &mut Recording, swarm: &Swarm, history: &History, mut lines: Vec<Line>) {
    add_operations(recording, history);
    for fault in &recording.faults {
        let what = words::fault(&swarm.stage.faults[fault.fault], &swarm.stage.nodes);
        lines.push((fault.begins, format!("fault begins: {what}")));
        lines.extend(fault.ends.map(|at| (at, format!("fault ends: {what}"))));
    }
    for write in &history.writes {
        let request = request(&write.step, write.token_of.is_some());
        let seen = if write.seen.is_empty() { String::new() } else { format!(" seeing {:?}", write.seen) };
        let body = write.body.as_ref().map(|body| format!(" {body}")).unwrap_or_default();
        lines.push((write.sent, format!("{request}{seen}{body}: {}", outcome(write))));
        lines.extend(
            write
                .witnesses
                .iter()
                .map(|look| (look.answered, format!("n{} witness of {}: {}", look.node, write.step.mark, shown(look)))),
        );
    }
    for read in &history.reads {
        lines.push((
            read.look.answered,
            format!("{}: {}", request(&read.step, read.token_of.is_some()), shown(&read.look)),
        ));
    }
    for query in &history.queries {
        let found = query.rows.iter().map(|row| row["key"].to_string()).collect::<Vec<_>>().join(" ");
        lines.push((query.at, format!("{} for {}: {found}", request(&query.step, false), query.element)));
    }
    lines.extend(history.operations.iter().map(|(step, at)| (*at, format!("n{} {}", step.node, step.action.name()))));
    lines.extend(history.logins.attempts.iter().map(login));
    for change in &history.rights {
        let known = change.known.map(|at| format!(", on all servers at {at}")).unwrap_or_default();
        lines.push((change.sent, format!("user {} gets {:?}{known}", change.user, change.setting)));
    }
    for (number, secret) in history.secrets.iter().filter(|(_, secret)| secret.since > Instant::ZERO) {
        let author = secret.author.map_or("the administrator".to_owned(), |author| author.to_string());
        let status = secret.answered.map_or("no response".to_owned(), |(at, status)| format!("{status} at {at}"));
        lines.push((secret.since, format!("{author} writes {}: {status}", secret.name(*number))));
    }
    for seen in history.sightings.iter().filter(|seen| !seen.secrets.is_empty() || seen.place == Place::Response) {
        lines.push((
            seen.during.1,
            format!("n{} has the secrets {:?} in {} of {}", seen.node, seen.secrets, seen.place.name(), seen.holder),
        ));
    }
    for Claim { step, agreed, look } in &history.claims {
        lines.push((look.answered, format!("n{} agreed at {agreed} with n{}: {}", step.node, look.node, shown(look))));
    }
    for session in &history.feeds {
        lines.push((session.at, format!("n{} follow {}", session.node, session.collection)));
        let events =
            session.events.iter().map(|it| format!("   {} {} {}", it.name, it.id.as_deref().unwrap_or("-"), it.data));
        lines.extend(events.map(|event| (session.at, event)));
    }
    if let Some(end) = history.settled() {
        lines.extend(
            end.documents
                .iter()
                .map(|(it, state)| (end.at, format!("all have {} as {} {}", it.id(), state.value, state.conflicts))),
        );
        lines.extend(
            end.listed
                .iter()
                .map(|entry| (end.at, format!("n{} lists {} as {}", entry.node, entry.document, entry.value))),
        );
    }
    lines.sort_by_key(|(at, _)| *at);
    recording.lines = lines.into_iter().map(|(at, line)| format!("{at} {line}")).collect();
}

fn add_operations(recording: &mut Recording, history: &History) {
    let writes = history.writes.iter().map(|write| (write.sent, write.step.operation(write.id), &write.step));
    let reads = history
        .reads
        .iter()
        .map(|read| (read.look.sent, Operation { action: Action::Read, ..read.step.operation(read.id) }, &read.step));
    let mut operations: Vec<_> = writes.chain(reads).collect();
    operations.sort_by_key(|(at, ..)| *at);
    for (at, operation, step) in operations {
        recording.commands.insert(operation.id, step.action.name().to_owned());
        recording.observe(at, Observed::Asked(operation));
    }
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

fn request(step: &Step, has_token: bool) -> String {
    let options = [
        step.action.is_write().then(|| step.mark.to_string()),
        Some(step.target().id().to_string()),
        (step.w > 0).then(|| format!("w={}", step.w)),
        step.keyed.then(|| "keyed".to_owned()),
        step.after.filter(|_| has_token).map(|mark| format!("after={mark}")),
        step.ttl_s.map(|ttl_s| format!("ttl={ttl_s}s")),
        (step.by != Credential::Admin).then(|| format!("user {}", step.user)),
    ];
    format!("n{} {} {}", step.node, step.action.name(), options.into_iter().flatten().collect::<Vec<_>>().join(" "))
}

fn login(Attempt { step, sent, answered, body, memberships, .. }: &Attempt) -> Line {
    let status = answered.map_or("no result".to_owned(), |(at, status)| format!("{status} at {at}"));
    let error = body["error"].as_str().map(|error| format!(", {error}")).unwrap_or_default();
    let held = memberships.as_ref().map(|(_, held)| format!(", with {held:?}")).unwrap_or_default();
    (*sent, format!("n{} {} {} of {}: {status}{error}{held}", step.node, step.action.name(), step.mark, step.key))
}

fn outcome(write: &Write) -> String {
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

fn shown(look: &Look) -> String {
    let state = match &look.state {
        Ok(state) if state.exists() => format!("{:?}", state.all_marks()),
        Ok(state) => state.status.to_string(),
        Err(why) => why.clone(),
    };
    let entry = |entry: &Listed| if entry.is_pending { ", pending edit" } else { ", listed edit" };
    state + &look.listed.iter().flatten().map(entry).collect::<String>()
}
