//! Runs the checkers over the clients' findings.

use std::collections::BTreeSet;
use std::time::Duration;

use knot_engine::Instant;

use super::clients::{Findings, Loss};
use super::patches;
use super::request::Answer;
use crate::checker::{Checkers, Invariant, Seen, Trimmed, Violation, written_fields};
use crate::ledger::{Outcome, Write};
use crate::recording::Recording;
use crate::report::{Counts, Report};
use crate::scenario::{Action, Fault, Operation, Scenario};
use crate::tap::Tap;
use crate::watch::{Observed, Observer};

pub(crate) fn report(
    scenario: &Scenario,
    mut findings: Findings,
    (ended, elapsed): (Result<(), String>, Duration),
    mut recording: Recording,
) -> Report {
    let zones: Vec<String> = scenario.nodes.iter().map(|node| node.zone.clone()).collect();
    let tap = Tap::new(|_| None, zones.len());
    let mut checkers = Checkers::new(tap, BTreeSet::new(), Vec::new(), zones);
    checkers.violations.clone_from(&findings.violations);
    checkers.ledger.loss_allowed = scenario.loss_allowed;
    checkers.trimmed = Trimmed::of(scenario);
    let end = Instant::ZERO + elapsed;
    if let Some(trimmed) = &mut checkers.trimmed {
        trimmed.has_outsider |= findings.force_leaves > 0;
    }
    super::retention::check_full_histories(scenario, &mut findings, &mut checkers, end);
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
        checkers.ledger.ask(operation, *asked);
        checkers.ledger.settle(operation.id, outcome(reply.as_ref(), &mut counts));
    }
    lose_disks(&findings.losses, &mut checkers);
    patches::tell(scenario, &findings, &mut checkers);
    patches::check(scenario, &findings, &mut checkers);
    check_fenced(scenario, &findings, &mut checkers);
    for (operation, asked, &(at, ref answer)) in reads {
        let (node, target) = (operation.node, &operation.target);
        checkers.check_fields(node, target, &answer.body, at);
        if target.only_grows() {
            let shown = written_fields(&answer.body).into_iter().collect();
            checkers.count_read(target, &shown, asked);
            checkers.check_own_writes((node, last_rollback(&findings.losses, node, at)), target, &shown, asked, at);
        }
    }
    let settled_us = match (ended, findings.settled.clone()) {
        (Err(why), _) => {
            checkers.report(Invariant::Progress, end, 0, || why);
            None
        }
        (Ok(()), Some(Ok(settled))) => {
            let within_ms = scenario.promises.settled_within_ms;
            checkers.check_promised(0, within_ms, settled, end, || "all were alike only".to_owned());
            Some(u64::try_from(settled.as_micros()).unwrap_or(u64::MAX))
        }
        (Ok(()), Some(Err(difference))) => {
            checkers.report(Invariant::Convergence, end, 0, || difference);
            None
        }
        (Ok(()), None) => None,
    };
    if let Some(expired) = &findings.expired {
        counts.add_expired(expired.changes, expired.tombstones);
        super::retention::check_deleted(&findings, &mut checkers, end);
        if checkers.has_outsider() {
            expired.unplaced.iter().for_each(|id| checkers.ledger.excuse(*id));
        }
    }
    checkers.audit_shown(&findings.seen, end);
    checkers.audit_laws(end);
    for (target, histories) in &findings.histories {
        histories.iter().for_each(|(node, history)| checkers.check_history(*node, target, history, end));
    }
    for (target, replicas) in findings.seen.iter().filter(|(target, _)| target.only_grows()) {
        let shown = |seen: &Seen| seen.value.iter().flat_map(written_fields).collect::<BTreeSet<u32>>();
        let by_all = replicas.iter().map(|(_, seen)| shown(seen)).reduce(|one, other| &one & &other);
        checkers.count_read(target, &by_all.unwrap_or_default(), end);
    }
    if scenario.canary {
        checkers.report(Invariant::Canary, end, 0, || "this run was to fail".to_owned());
    }
    Report {
        seed: scenario.seed,
        nodes: scenario.nodes.len(),
        trace: String::new(),
        simulated_us: end.as_micros(),
        settled_us,
        counts,
        account: checkers
            .account(|write| write.operation.target.only_grows() && write.operation.action != Action::Increment),
        violations: checkers.violations,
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
fn check_fenced(scenario: &Scenario, findings: &Findings, checkers: &mut Checkers) {
    for (index, (_, reply)) in &findings.answers {
        let Operation { node, id, .. } = scenario.operations[*index];
        let Some((at, answer)) = reply else { continue };
        let is_made = matches!(patches::outcome(*at, answer), Outcome::Acknowledged { changed: true, .. });
        let meanwhile = findings.fenced.iter().find(|fenced| fenced.node == node && *at <= fenced.until);
        if is_made && scenario.operations[*index].action != Action::Read {
            checkers.check_not_fenced(node, id, meanwhile.map(|fenced| fenced.from), *at);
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
fn lose_disks(losses: &[Loss], checkers: &mut Checkers) {
    for loss in losses {
        // A write in flight during a backup may be missing from it.
        let is_lost = |write: &&Write| {
            let answered = matches!(write.outcome, Outcome::Acknowledged { at, .. } if at >= loss.since);
            write.operation.node == loss.node && answered && write.asked <= loss.until
        };
        let lost: Vec<u32> = checkers.ledger.writes().filter(is_lost).map(|write| write.operation.id).collect();
        lost.into_iter().for_each(|id| checkers.ledger.lose_disk_of(id));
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
