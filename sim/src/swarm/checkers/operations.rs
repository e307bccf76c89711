//! Passes the `operations` of a plain scenario to level 1's checkers, so that one file runs at all three levels.
//!
//! Those checkers report to a *referee*. Its *facts* hold the *ledger*, which lists each write with its outcome.

mod patches;
mod retention;

use std::collections::BTreeSet;

use knot_engine::Instant;

use crate::checker::account::Accounting;
use crate::checker::convergence::Seen;
use crate::checker::edited::Edits;
use crate::checker::phantom::written_fields;
use crate::checker::{self, Facts, Invariant, Machines, Referee};
use crate::harness::{Answer, Loss};
use crate::models::ledger::{Ledger, Outcome, ReadStart, Write};
use crate::models::tap::Tap;
use crate::results::report::{Counts, Report};
use crate::scenario::{Action, Operation, Scenario};
use crate::swarm::history::History;
use crate::swarm::history::operations::{Exchange, outcome};

/// Adds the violations, the counts and the fate of the writes to the report.
pub(crate) fn check(scenario: &Scenario, history: &History, report: &mut Report) {
    let end = Instant::from_micros(report.simulated_us);
    let mut referee = new_referee(scenario, history);
    retention::check_full_histories(scenario, history, &mut referee, end);

    // The other checkers look the writes up in the facts.
    add_writes(scenario, history, &mut referee.facts.ledger, &mut report.counts);
    lose_disks(&history.losses, &mut referee.facts.ledger);
    patches::add_facts(scenario, history, &mut referee.facts);

    // The responses during the run.
    let mut edits = Edits::default();
    let mut accounting = Accounting::default();
    patches::check(scenario, history, &mut referee, &mut edits);
    check_fenced(scenario, history, &mut referee);
    check_reads(scenario, history, &mut referee, &mut accounting);

    // The final state.
    report.settled_us = check_settled(scenario, history, &mut referee, end);
    check_retention(history, &mut referee, &mut report.counts, end);
    check_replicas(history, &mut referee, &mut edits, end);
    count_final_reads(history, &referee.facts, &mut accounting, end);

    report.account = accounting.account(&referee.facts, |write| {
        write.operation.target.only_grows() && write.operation.action != Action::Increment
    });
    report.violations.extend(referee.violations);
}

/// A referee that knows nothing from inside the servers.
fn new_referee(scenario: &Scenario, history: &History) -> Referee {
    let mut facts = Facts::new(scenario, Tap::new(|_| None, scenario.nodes.len()), Machines::default());
    if let Some(trimmed) = &mut facts.trimmed {
        trimmed.has_outsider |= history.force_leaves > 0;
    }
    Referee { facts, violations: Vec::new() }
}

/// Adds each write with its outcome to the ledger and to the counts.
fn add_writes(scenario: &Scenario, history: &History, ledger: &mut Ledger, counts: &mut Counts) {
    for (index, Exchange { asked, reply, .. }) in &history.operations.exchanges {
        let operation = &scenario.operations[*index];
        if operation.action == Action::Read {
            continue;
        }

        let outcome = reply.as_ref().map_or(Outcome::Unknown, |(at, answer)| outcome(*at, answer));
        match &outcome {
            Outcome::Acknowledged { .. } => counts.acknowledged += 1,
            Outcome::Refused(_) => counts.refused += 1,
            Outcome::Unknown | Outcome::Pending => counts.unknown += 1,
        }
        ledger.ask(operation, *asked);
        let reply_number = history.operations.reply_numbers.get(index).copied().unwrap_or(usize::MAX);
        ledger.settle_as(operation.id, outcome, reply_number);
    }
}

/// A read shows only what clients have written. If its document only grows, it shows its own server's earlier writes.
fn check_reads(scenario: &Scenario, history: &History, referee: &mut Referee, accounting: &mut Accounting) {
    for (index, Exchange { asked, earlier_replies, reply }) in &history.operations.exchanges {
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
            let since = last_rollback(&history.losses, node, *at);
            let start = ReadStart { at: *asked, answers: *earlier_replies };
            checker::reads::check_own_writes(cx, (node, since), target, &fields, start);
        }
    }
}

/// Checks that the servers have converged in time. Returns that time in microseconds.
fn check_settled(scenario: &Scenario, history: &History, referee: &mut Referee, end: Instant) -> Option<u64> {
    let cx = &mut referee.at(end);
    match history.operations.settled.clone()? {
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
fn check_retention(history: &History, referee: &mut Referee, counts: &mut Counts, end: Instant) {
    let Some(expired) = &history.operations.expired else { return };
    counts.add_expired(expired.changes, expired.tombstones);
    retention::check_deleted(history, referee, end);

    // Only a server that the cluster has not waited for can have edits on trimmed history.
    if referee.facts.has_outsider() {
        for id in &expired.unplaced {
            referee.facts.ledger.excuse(*id);
        }
    }
}

/// Checks the final values against the acknowledged writes and the laws of merging, and then the final histories.
fn check_replicas(history: &History, referee: &mut Referee, edits: &mut Edits, end: Instant) {
    let cx = &mut referee.at(end);
    checker::acknowledged::audit_shown(cx, edits, &history.operations.seen);
    edits.laws.audit_laws(cx);

    for (target, histories) in &history.operations.histories {
        for (node, changes) in histories {
            checker::histories::check_history(cx, *node, target, changes);
        }
    }
}

/// Counts the writes that all replicas show as the last read of each document that only grows.
fn count_final_reads(history: &History, facts: &Facts, accounting: &mut Accounting, end: Instant) {
    let fields_of = |seen: &Seen| seen.value.iter().flat_map(written_fields).collect::<BTreeSet<u32>>();
    for (target, replicas) in history.operations.seen.iter().filter(|(target, _)| target.only_grows()) {
        let on_all = replicas.iter().map(|(_, seen)| fields_of(seen)).reduce(|one, other| &one & &other);
        accounting.count_read(facts, target, &on_all.unwrap_or_default(), end);
    }
}

/// A fenced process must accept no new writes.
fn check_fenced(scenario: &Scenario, history: &History, referee: &mut Referee) {
    for (index, Exchange { reply, .. }) in &history.operations.exchanges {
        let Operation { node, id, .. } = scenario.operations[*index];
        let Some((at, answer)) = reply else { continue };
        let has_changed = matches!(outcome(*at, answer), Outcome::Acknowledged { changed: true, .. });
        let meanwhile = history.fenced.iter().find(|fenced| fenced.node == node && *at <= fenced.until);
        if has_changed && scenario.operations[*index].action != Action::Read {
            checker::fenced::check_not_fenced(&mut referee.at(*at), node, id, meanwhile.map(|fenced| fenced.from));
        }
    }
}

/// Excuses writes that may have existed only on a lost disk.
fn lose_disks(losses: &[Loss], ledger: &mut Ledger) {
    for loss in losses {
        let is_lost = |write: &&Write| {
            let Outcome::Acknowledged { at, .. } = write.outcome else { return false };
            loss.overlaps(write.operation.node, write.asked, at) && loss.concerns(&write.operation.target)
        };
        let lost: Vec<u32> = ledger.writes().filter(is_lost).map(|write| write.operation.id).collect();
        for id in lost {
            ledger.lose_disk_of(id);
        }
    }
}

/// The time of the server's last disk loss or rollback.
fn last_rollback(losses: &[Loss], node: usize, before: Instant) -> Instant {
    let own = losses.iter().filter(|loss| loss.node == node && loss.until <= before);
    own.map(|loss| loss.until).max().unwrap_or(Instant::ZERO)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::{Value, json};

    use super::*;
    use crate::harness::Findings;
    use crate::results::recording::Recording;
    use crate::swarm::history::operations::Operations;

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
        let mut operations = Operations {
            settled: Some(Ok(Duration::ZERO)),
            seen: [(scenario.operations[0].target.clone(), vec![(0, seen.clone()), (1, seen)])].into(),
            ..Operations::default()
        };
        for (index, at) in asked.into_iter().enumerate() {
            operations.record_request(index, at);
            operations.record_reply(index, at, reply(index));
        }
        let history = History { operations, losses: losses.to_vec(), ..History::default() };
        let mut report = Findings::default().report(&scenario, Duration::from_secs(20), Recording::default());
        check(&scenario, &history, &mut report);
        let broken: BTreeSet<Invariant> = report.violations.iter().map(|violation| violation.invariant).collect();
        (broken.into_iter().collect(), report.account.excused)
    }

    #[test]
    fn a_disk_loss_excuses_only_writes_in_its_interval() {
        let nothing = json!({});
        let loss = |seconds| Loss::new(0, Instant::ZERO, at_s(seconds));
        assert_eq!(broken([200; 2], &nothing, &[loss(2), loss(6)]), (vec![], 2));
        assert_eq!(broken([200; 2], &nothing, &[loss(2)]), (vec![Invariant::AcknowledgedKept], 1));
        let copied = Loss { since: at_s(4), ..loss(6) };
        assert_eq!(broken([200; 2], &json!({ "w0": 0 }), std::slice::from_ref(&copied)), (vec![], 1));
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
