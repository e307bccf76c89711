//! Runs the checkers over the clients' findings.

use std::collections::BTreeSet;
use std::time::Duration;

use knot_engine::Instant;

use super::findings::{Exchange, Findings, Loss};
use super::request::Answer;
use super::{patches, retention};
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
use crate::scenario::{Action, Operation, Scenario};

/// Judges a run that has taken `elapsed`. `ended` is an error if the level had to abort the run.
pub(crate) fn report(
    scenario: &Scenario,
    mut findings: Findings,
    ended: Result<(), String>,
    elapsed: Duration,
    mut recording: Recording,
) -> Report {
    let end = Instant::ZERO + elapsed;
    let mut referee = new_referee(scenario, &findings);
    retention::check_full_histories(scenario, &mut findings, &mut referee, end);
    record(scenario, &findings, end, &mut recording);

    // The other checkers look the writes up in the facts.
    let faults: u64 = scenario.faults.iter().map(|fault| fault.begins_at_ms().count() as u64).sum();
    let mut counts = Counts { faults: faults + findings.force_leaves, ..Counts::default() };
    add_writes(scenario, &findings, &mut referee.facts.ledger, &mut counts);
    lose_disks(&findings.losses, &mut referee.facts.ledger);
    patches::add_facts(scenario, &findings, &mut referee.facts);

    // The responses during the run.
    let mut edits = Edits::default();
    let mut accounting = Accounting::default();
    patches::check(scenario, &findings, &mut referee, &mut edits);
    check_fenced(scenario, &findings, &mut referee);
    check_reads(scenario, &findings, &mut referee, &mut accounting);

    // The final state.
    let settled_us = check_settled(scenario, &findings, ended, &mut referee, end);
    check_retention(&findings, &mut referee, &mut counts, end);
    check_replicas(&findings, &mut referee, &mut edits, end);
    count_final_reads(&findings, &referee.facts, &mut accounting, end);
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

/// A referee that knows nothing from inside the servers, and starts with the violations that the monitors have found.
fn new_referee(scenario: &Scenario, findings: &Findings) -> Referee {
    let mut facts = Facts::new(scenario, Tap::new(|_| None, scenario.nodes.len()), Machines::default());
    if let Some(trimmed) = &mut facts.trimmed {
        trimmed.has_outsider |= findings.force_leaves > 0;
    }
    Referee { facts, violations: findings.violations.clone() }
}

/// Adds each write with its outcome to the ledger and to the counts.
fn add_writes(scenario: &Scenario, findings: &Findings, ledger: &mut Ledger, counts: &mut Counts) {
    for (index, Exchange { asked, reply }) in &findings.exchanges {
        let operation = &scenario.operations[*index];
        if operation.action == Action::Read {
            continue;
        }

        let outcome = reply.as_ref().map_or(Outcome::Unknown, |(at, answer)| patches::outcome(*at, answer));
        match &outcome {
            Outcome::Acknowledged { .. } => counts.acknowledged += 1,
            Outcome::Refused(_) => counts.refused += 1,
            Outcome::Unknown | Outcome::Pending => counts.unknown += 1,
        }
        ledger.ask(operation, *asked);
        ledger.settle(operation.id, outcome);
    }
}

/// A read shows only what clients have written. If its document only grows, it shows its own server's earlier writes.
fn check_reads(scenario: &Scenario, findings: &Findings, referee: &mut Referee, accounting: &mut Accounting) {
    for (index, Exchange { asked, reply }) in &findings.exchanges {
        let Operation { node, action, ref target, .. } = scenario.operations[*index];
        let Some((at, Answer { status: 200, body, .. })) = reply else { continue };
        // A truncated body is not an object.
        if action != Action::Read || !body.is_object() {
            continue;
        }

        let cx = &mut referee.at(*at);
        checker::phantom::check_fields(cx, node, target, body);
        if target.only_grows() {
            let fields = written_fields(body).into_iter().collect();
            accounting.count_read(cx.facts, target, &fields, *asked);
            let since = last_rollback(&findings.losses, node, *at);
            checker::reads::check_own_writes(cx, (node, since), target, &fields, *asked);
        }
    }
}

/// Checks that the run has ended, and that the servers have converged in time. Returns that time in microseconds.
fn check_settled(
    scenario: &Scenario,
    findings: &Findings,
    ended: Result<(), String>,
    referee: &mut Referee,
    end: Instant,
) -> Option<u64> {
    let cx = &mut referee.at(end);
    if let Err(why) = ended {
        cx.report(Invariant::Progress, 0, || why);
        return None;
    }

    match findings.settled.clone()? {
        Ok(settled) => {
            let within_ms = scenario.promises.settled_within_ms;
            checker::promised::check_promised(cx, 0, within_ms, settled, || "all were alike only".to_owned());
            Some(u64::try_from(settled.as_micros()).unwrap_or(u64::MAX))
        }
        Err(difference) => {
            cx.report(Invariant::Convergence, 0, || difference);
            None
        }
    }
}

/// In a run with a retention: checks the deleted documents, and excuses the writes that a server may list as unplaced.
fn check_retention(findings: &Findings, referee: &mut Referee, counts: &mut Counts, end: Instant) {
    let Some(expired) = &findings.expired else { return };
    counts.add_expired(expired.changes, expired.tombstones);
    retention::check_deleted(findings, referee, end);

    // Only a server that the cluster has not waited for can have edits on trimmed history.
    if referee.facts.has_outsider() {
        for id in &expired.unplaced {
            referee.facts.ledger.excuse(*id);
        }
    }
}

/// Checks the final values against the acknowledged writes and the laws of merging, and then the final histories.
fn check_replicas(findings: &Findings, referee: &mut Referee, edits: &mut Edits, end: Instant) {
    let cx = &mut referee.at(end);
    checker::acknowledged::audit_shown(cx, edits, &findings.seen);
    edits.laws.audit_laws(cx);

    for (target, histories) in &findings.histories {
        for (node, history) in histories {
            checker::histories::check_history(cx, *node, target, history);
        }
    }
}

/// Counts the writes that all replicas show as the last read of each document that only grows.
fn count_final_reads(findings: &Findings, facts: &Facts, accounting: &mut Accounting, end: Instant) {
    let fields_of = |seen: &Seen| seen.value.iter().flat_map(written_fields).collect::<BTreeSet<u32>>();
    for (target, replicas) in findings.seen.iter().filter(|(target, _)| target.only_grows()) {
        let on_all = replicas.iter().map(|(_, seen)| fields_of(seen)).reduce(|one, other| &one & &other);
        accounting.count_read(facts, target, &on_all.unwrap_or_default(), end);
    }
}

/// Adds the requests and their responses to the recording, in the order of sending.
fn record(scenario: &Scenario, findings: &Findings, end: Instant, recording: &mut Recording) {
    let mut asked: Vec<(Instant, usize)> =
        findings.exchanges.iter().map(|(index, exchange)| (exchange.asked, *index)).collect();
    asked.sort_unstable();

    for (asked, index) in asked {
        let operation = scenario.operations[index].clone();
        let write = operation.id;
        recording.observe(asked, Observed::Asked(operation));
        if let Some((at, answer)) = &findings.exchanges[&index].reply {
            recording.observe(*at, Observed::Answered { write, answer: (&patches::outcome(*at, answer)).into() });
        }
    }
    recording.observe(end, Observed::State(Vec::new()));
}

/// A fenced process must accept no new writes.
fn check_fenced(scenario: &Scenario, findings: &Findings, referee: &mut Referee) {
    for (index, Exchange { reply, .. }) in &findings.exchanges {
        let Operation { node, id, .. } = scenario.operations[*index];
        let Some((at, answer)) = reply else { continue };
        let has_changed = matches!(patches::outcome(*at, answer), Outcome::Acknowledged { changed: true, .. });
        let meanwhile = findings.fenced.iter().find(|fenced| fenced.node == node && *at <= fenced.until);
        if has_changed && scenario.operations[*index].action != Action::Read {
            checker::fenced::check_not_fenced(&mut referee.at(*at), node, id, meanwhile.map(|fenced| fenced.from));
        }
    }
}

/// Adds the violation that a server has sent the text `canary` unencrypted.
pub(crate) fn report_leak(report: &mut Report, node: usize, canary: &str) {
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
        for id in lost {
            ledger.lose_disk_of(id);
        }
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
            |index: usize| Answer { status: statuses[index], etag: None, body: Value::Null, head: String::new() };
        let seen = Seen { value: Some(value.clone()), ..Seen::default() };
        let findings = Findings {
            exchanges: (0..2)
                .map(|index| (index, Exchange { asked: asked[index], reply: Some((asked[index], reply(index))) }))
                .collect(),
            settled: Some(Ok(Duration::ZERO)),
            seen: [(scenario.operations[0].target.clone(), vec![(0, seen.clone()), (1, seen)])].into(),
            losses: losses.to_vec(),
            ..Findings::default()
        };
        let report = report(&scenario, findings, Ok(()), Duration::from_secs(20), Recording::default());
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
