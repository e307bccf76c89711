//! Runs the checkers over the clients' findings.

use std::collections::BTreeSet;
use std::time::Duration;

use knot_engine::Instant;

use super::clients::{Findings, Loss};
use super::patches;
use super::request::Answer;
use crate::checker::account::Accounting;
use crate::checker::convergence::Seen;
use crate::checker::edited::Edits;
use crate::checker::phantom::written_fields;
use crate::checker::{self, Facts, Invariant, Machines, Referee, Violation};
use crate::models::ledger::{Ledger, Outcome, Write};
use crate::models::tap::Tap;
use crate::observation::watch::{Observed, Observer};
use crate::results::recording::Recording;
use crate::results::report::{Counts, Report};
use crate::scenario::{Action, Fault, Operation, Scenario};

pub(crate) fn report(
    scenario: &Scenario,
    mut findings: Findings,
    (ended, elapsed): (Result<(), String>, Duration),
    mut recording: Recording,
) -> Report {
    let facts = Facts::new(scenario, Tap::new(|_| None, scenario.nodes.len()), Machines::default());
    let mut referee = Referee { facts, violations: findings.violations.clone() };
    let (mut edits, mut accounting, end) = (Edits::default(), Accounting::default(), Instant::ZERO + elapsed);
    if let Some(trimmed) = &mut referee.facts.trimmed {
        trimmed.has_outsider |= findings.force_leaves > 0;
    }
    super::retention::check_full_histories(scenario, &mut findings, &mut referee, end);
    let began = |fault: &Fault| fault.begins_at_ms().count() as u64;
    let faults = scenario.faults.iter().map(began).sum::<u64>() + findings.force_leaves;
    let mut counts = Counts { faults, ..Counts::default() };
    record(scenario, &findings, end, &mut recording);
    let mut reads = Vec::new();
    for (index, (asked, reply)) in &findings.answers {
        let operation = &scenario.operations[*index];
        if operation.action == Action::Read {
            // A truncated body is not an object.
            let is_read = |(_, answer): &&(Instant, Answer)| answer.status == 200 && answer.body.is_object();
            reads.extend(reply.iter().find(is_read).map(|reply| (operation, *asked, reply)));
            continue;
        }
        referee.facts.ledger.ask(operation, *asked);
        referee.facts.ledger.settle(operation.id, outcome(reply.as_ref(), &mut counts));
    }
    lose_disks(&findings.losses, &mut referee.facts.ledger);
    patches::tell(scenario, &findings, &mut referee.facts);
    patches::check(scenario, &findings, &mut referee, &mut edits);
    check_fenced(scenario, &findings, &mut referee);
    for (operation, asked, &(at, ref answer)) in reads {
        let (node, target) = (operation.node, &operation.target);
        let cx = &mut referee.at(at);
        checker::phantom::check_fields(cx, node, target, &answer.body);
        if target.only_grows() {
            let shown = written_fields(&answer.body).into_iter().collect();
            accounting.count_read(cx.facts, target, &shown, asked);
            let since = last_rollback(&findings.losses, node, at);
            checker::reads::check_own_writes(cx, (node, since), target, &shown, asked);
        }
    }
    let settled_us = match (ended, findings.settled.clone()) {
        (Err(why), _) => {
            referee.at(end).report(Invariant::Progress, 0, || why);
            None
        }
        (Ok(()), Some(Ok(settled))) => {
            let within_ms = scenario.promises.settled_within_ms;
            checker::promised::check_promised(&mut referee.at(end), 0, within_ms, settled, || {
                "all were alike only".to_owned()
            });
            Some(u64::try_from(settled.as_micros()).unwrap_or(u64::MAX))
        }
        (Ok(()), Some(Err(difference))) => {
            referee.at(end).report(Invariant::Convergence, 0, || difference);
            None
        }
        (Ok(()), None) => None,
    };
    if let Some(expired) = &findings.expired {
        counts.add_expired(expired.changes, expired.tombstones);
        super::retention::check_deleted(&findings, &mut referee, end);
        if referee.facts.has_outsider() {
            expired.unplaced.iter().for_each(|id| referee.facts.ledger.excuse(*id));
        }
    }
    let cx = &mut referee.at(end);
    checker::acknowledged::audit_shown(cx, &mut edits, &findings.seen);
    edits.laws.audit_laws(cx);
    for (target, histories) in &findings.histories {
        histories.iter().for_each(|(node, history)| checker::histories::check_history(cx, *node, target, history));
    }
    for (target, replicas) in findings.seen.iter().filter(|(target, _)| target.only_grows()) {
        let shown = |seen: &Seen| seen.value.iter().flat_map(written_fields).collect::<BTreeSet<u32>>();
        let by_all = replicas.iter().map(|(_, seen)| shown(seen)).reduce(|one, other| &one & &other);
        accounting.count_read(cx.facts, target, &by_all.unwrap_or_default(), end);
    }
    if scenario.canary {
        referee.at(end).report(Invariant::Canary, 0, || "this run was to fail".to_owned());
    }
    Report {
        seed: scenario.seed,
        nodes: scenario.nodes.len(),
        trace: String::new(),
        simulated_us: end.as_micros(),
        settled_us,
        counts,
        account: accounting.account(&referee.facts, |write| {
            write.operation.target.only_grows() && write.operation.action != Action::Increment
        }),
        violations: referee.violations,
        marks: Vec::new(),
        left_behind: None,
        recording,
    }
}

fn record(scenario: &Scenario, findings: &Findings, end: Instant, recording: &mut Recording) {
    let mut asked: Vec<(Instant, usize)> =
        findings.answers.iter().map(|(index, (asked, _))| (*asked, *index)).collect();
    asked.sort_unstable();
    for (asked, index) in asked {
        let operation = scenario.operations[index].clone();
        let write = operation.id;
        recording.observe(asked, Observed::Asked(operation));
        if let Some((_, Some((at, answer)))) = findings.answers.get(&index) {
            recording.observe(*at, Observed::Answered { write, answer: (&patches::outcome(*at, answer)).into() });
        }
    }
    recording.observe(end, Observed::State(Vec::new()));
}

/// A fenced process must accept no new writes.
fn check_fenced(scenario: &Scenario, findings: &Findings, referee: &mut Referee) {
    for (index, (_, reply)) in &findings.answers {
        let Operation { node, id, .. } = scenario.operations[*index];
        let Some((at, answer)) = reply else { continue };
        let is_made = matches!(patches::outcome(*at, answer), Outcome::Acknowledged { changed: true, .. });
        let meanwhile = findings.fenced.iter().find(|fenced| fenced.node == node && *at <= fenced.until);
        if is_made && scenario.operations[*index].action != Action::Read {
            checker::fenced::check_not_fenced(&mut referee.at(*at), node, id, meanwhile.map(|fenced| fenced.from));
        }
    }
}

fn outcome(reply: Option<&(Instant, Answer)>, counts: &mut Counts) -> Outcome {
    let outcome = reply.map_or(Outcome::Unknown, |(at, answer)| patches::outcome(*at, answer));
    *match &outcome {
        Outcome::Acknowledged { .. } => &mut counts.acknowledged,
        Outcome::Refused(_) => &mut counts.refused,
        Outcome::Unknown | Outcome::Pending => &mut counts.unknown,
    } += 1;
    outcome
}

pub(crate) fn report_leak(report: &mut Report, (node, canary): (usize, &str)) {
    let detail = format!("sent {canary:?} in plaintext");
    let at_us = report.simulated_us;
    report.violations.push(Violation { invariant: Invariant::NoPlaintext, at_us, node, detail });
}

/// Excuses writes that may have existed only on a lost disk.
fn lose_disks(losses: &[Loss], ledger: &mut Ledger) {
    for loss in losses {
        // A write in flight during a backup may be missing from it.
        let is_lost = |write: &&Write| {
            let answered = matches!(write.outcome, Outcome::Acknowledged { at, .. } if at >= loss.since);
            write.operation.node == loss.node && answered && write.asked <= loss.until
        };
        let lost: Vec<u32> = ledger.writes().filter(is_lost).map(|write| write.operation.id).collect();
        lost.into_iter().for_each(|id| ledger.lose_disk_of(id));
    }
}

/// The time of the server's last disk loss or rollback.
pub(super) fn last_rollback(losses: &[Loss], node: usize, before: Instant) -> Instant {
    let own = losses.iter().filter(|loss| loss.node == node && loss.until <= before);
    own.map(|loss| loss.until).max().unwrap_or(Instant::ZERO)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const TWO_WRITES: &str = "
        format = 1
        loss_allowed = true
        quiet_at_ms = 9000
        [[nodes]]
        name = 'a'
        zone = 'z'
        [[nodes]]
        name = 'b'
        zone = 'z'
        [[operations]]
        id = 0
        at_us = 1000000
        node = 0
        action = 'merge'
        target = { collection = 'notes', key = 'k' }
        [[operations]]
        id = 1
        at_us = 5000000
        node = 0
        action = 'merge'
        target = { collection = 'notes', key = 'k' }
    ";

    fn at_s(seconds: u64) -> Instant {
        Instant::from_micros(seconds * 1_000_000)
    }

    /// Returns the violations and the number of excused writes if both servers end with `value`.
    fn broken(statuses: [u16; 2], value: &Value, losses: &[Loss]) -> (Vec<Invariant>, u64) {
        let scenario = Scenario::from_toml(TWO_WRITES).unwrap();
        let asked = [at_s(1), at_s(5)];
        let reply =
            |place: usize| Answer { status: statuses[place], etag: None, body: Value::Null, head: String::new() };
        let seen = Seen { value: Some(value.clone()), ..Seen::default() };
        let findings = Findings {
            answers: (0..2).map(|place| (place, (asked[place], Some((asked[place], reply(place)))))).collect(),
            settled: Some(Ok(Duration::ZERO)),
            seen: [(scenario.operations[0].target.clone(), vec![(0, seen.clone()), (1, seen)])].into(),
            losses: losses.to_vec(),
            ..Findings::default()
        };
        let report = report(&scenario, findings, (Ok(()), Duration::from_secs(20)), Recording::default());
        let broken: BTreeSet<Invariant> = report.violations.iter().map(|violation| violation.invariant).collect();
        (broken.into_iter().collect(), report.account.excused)
    }

    #[test]
    fn a_disk_loss_excuses_only_writes_in_its_interval() {
        let nothing = json!({});
        let loss = |seconds| Loss { node: 0, since: Instant::ZERO, until: at_s(seconds) };
        assert_eq!(broken([200; 2], &nothing, &[loss(2), loss(6)]), (vec![], 2));
        assert_eq!(broken([200; 2], &nothing, &[loss(2)]), (vec![Invariant::AcknowledgedKept], 1));
        let copied = Loss { since: at_s(4), ..loss(6) };
        assert_eq!(broken([200; 2], &json!({ "w0": 0 }), &[copied]), (vec![], 1));
        assert_eq!(broken([200; 2], &json!({ "w1": 1 }), &[copied]), (vec![Invariant::AcknowledgedKept], 1));
    }

    #[test]
    fn refused_writes_must_not_appear_but_failed_ones_may() {
        let both = json!({ "w0": 0, "w1": 1 });
        for status in [400, 404, 410, 412, 421, 507] {
            assert_eq!(broken([200, status], &both, &[]).0, [Invariant::NoPhantom], "{status}");
            assert_eq!(broken([200, status], &json!({ "w0": 0 }), &[]).0, [], "{status}");
        }
        for status in [500, 503] {
            assert_eq!(broken([200, status], &both, &[]).0, [], "{status}");
        }
    }
}
