//! A server calls a scope complete only if it is, and does so when it is. Its status and its lists are judged alike.
//!
//! | The server | must |
//! |---|---|
//! | says `complete` | have the writes that it missed while it was down, if its cluster could know of them |
//! | says `complete` | have the writes of [`NOTICED_WITHIN`] ago, while its own full disk is their only obstacle |
//! | says `complete` | have the writes that it could have heard of [`LAG_MAX`] ago, even if no stream carries them |
//! | is new, and says `complete`, or is ready although it has begun to fetch | have the documents of the setup |
//! | says `complete` of `global` | have reached another server within [`NOTICED_WITHIN`], unless all have stopped |
//! | is healthy, and every server that is down has said goodbye to it | say `complete`, also after a partition |
//!
//! The cluster could know of a write if its author was undisturbed around that time, and the other servers have been
//! undisturbed since. They have then seen the author run without the absent server.

use std::time::Duration;

use knot_engine::Instant;

use super::{Excuse, LOST_DISK, Promise, Verdicts, at_ms, has_outsider, reads};
use crate::scenario::FaultKind;
use crate::swarm::history::marks::LIST;
use crate::swarm::history::{CompletenessAnswer, History, Lookup, Write};
use crate::swarm::scenario::{NEW_LEDGER, Swarm, Verb};

/// Servers have found each other again this long after a fault.
const RECOVERY: Duration = Duration::from_secs(10);
/// A write, or the news of it, has reached the author's peers this long after it was sent.
const SPREAD: Duration = Duration::from_secs(3);
/// The manual lets a complete server lack "the writes of the last few seconds".
const LAG_MAX: Duration = Duration::from_secs(8);
/// With hasty timers, a server has noticed after this time that its peers are gone, or that its disk refuses them.
const NOTICED_WITHIN: Duration = Duration::from_millis(4_500);
/// A healthy server has answered after this time.
const ANSWER_WITHIN: Duration = Duration::from_millis(250);
/// A server that stops has said goodbye after this time.
const GOODBYE_WITHIN: Duration = Duration::from_millis(1_500);

/// One occurrence of a fault that concerns servers.
struct Disturbance<'a> {
    kind: &'a FaultKind,
    from: Instant,
    until: Instant,
}

struct Judge<'a> {
    swarm: &'a Swarm,
    history: &'a History,
    disturbances: Vec<Disturbance<'a>>,
}

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    let judge = Judge { swarm, history, disturbances: disturbances(swarm) };
    for answer in &history.completeness {
        if answer.is_complete {
            judge.check_all_clear(answer, verdicts);
        }

        if answer.is_complete || answer.is_ready_with_data {
            judge.check_has_set_up(answer, verdicts);
        }

        if judge.is_alone(answer) {
            let what = format!("{} has no warning, although the server reaches no other", answer.name());
            verdicts.judge(Promise::Complete, !answer.is_complete, None, answer.at, answer.step.node, &what);
        }

        if judge.must_be_complete(answer) {
            let what = format!("{} has a warning, although the server can lack nothing", answer.name());
            verdicts.judge(Promise::NoFalseAlarm, answer.is_complete, None, answer.at, answer.step.node, &what);
        }
    }
}

fn disturbances(swarm: &Swarm) -> Vec<Disturbance<'_>> {
    let mut all = Vec::new();
    for fault in swarm.scenario.faults.iter().filter(|fault| !spares_servers(swarm, &fault.kind)) {
        for begins_ms in fault.begins_at_ms() {
            let ends_ms = fault.for_ms.map_or(u64::from(u32::MAX), |for_ms| begins_ms + for_ms);
            all.push(Disturbance { kind: &fault.kind, from: at_ms(begins_ms), until: at_ms(ends_ms) });
        }
    }
    all
}

fn spares_servers(swarm: &Swarm, kind: &FaultKind) -> bool {
    let are_leaves = |nodes: &[usize]| !nodes.is_empty() && nodes.iter().all(|node| swarm.is_leaf(*node));
    if let FaultKind::Partition { left, right, .. } = kind {
        return are_leaves(left) || are_leaves(right);
    }
    are_leaves(&kind.nodes())
}

impl Judge<'_> {
    fn check_all_clear(&self, answer: &CompletenessAnswer, verdicts: &mut Verdicts) {
        let Self { swarm, history, .. } = self;
        let Some(lookup) = &answer.lookup else { return };
        let Ok(state) = &lookup.state else { return };

        for write in history.writes_to(&answer.step) {
            let author = write.step.node;
            if author == answer.step.node || swarm.is_leaf(author) {
                continue;
            }

            let is_overdue = self.could_have_heard(write, answer);
            let excuse = if is_overdue || self.has_only_full_disk(write, answer) {
                self.may_be_given_up(write, answer)
            } else if self.was_missed(write, answer) {
                self.may_be_given_up(write, answer).or_else(|| self.may_be_unknown(write, answer))
            } else {
                continue;
            };
            match excuse {
                Some(why) if !state.shows(write.step.mark) => verdicts.excuse(Promise::Complete, why),
                _ => reads::check_shown(swarm, history, Promise::Complete, write, lookup, verdicts),
            }
        }
    }

    /// Checks that a server that started empty has a ledger of the setup, which all others have kept.
    fn check_has_set_up(&self, answer: &CompletenessAnswer, verdicts: &mut Verdicts) {
        let Self { swarm, history, .. } = self;
        let CompletenessAnswer { step, lookup: Some(Lookup { state: Ok(state), answered, .. }), .. } = answer else {
            return;
        };
        let is_only_newcomer = swarm.servers().filter(|server| swarm.may_start_empty(*server)).eq([step.node]);
        let has_damage = self.disturbances.iter().any(|fault| fault.kind.damages().is_some());
        if !is_only_newcomer || has_damage || step.zone.is_some() || step.key.starts_with(NEW_LEDGER) {
            return;
        }

        // The server can be replaced between the two requests.
        let is_replaced = history.has_lost_disk(step.node, answer.at, *answered + SPREAD);
        let excuse = if is_replaced { Some(LOST_DISK) } else { self.may_have_removed_member(answer) };
        let what = format!("the new server is complete or ready, but lacks {}", step.target().id());
        verdicts.judge(Promise::Complete, state.value[LIST].is_array(), excuse, answer.at, step.node, &what);
    }

    /// Whether all other servers have been down or partitioned from this one for a while, and one may still be running.
    fn is_alone(&self, answer: &CompletenessAnswer) -> bool {
        let Self { swarm, history, .. } = self;
        let node = answer.step.node;
        // The only server of a zone needs no other to vouch for that zone.
        if answer.step.zone.is_some() || swarm.is_leaf(node) {
            return false;
        }
        // The scenario then does not tell which members the server expects.
        if swarm.has_clone() || has_outsider(swarm, history) {
            return false;
        }
        // `NOTICED_WITHIN` holds only for short timeouts, and for peers that count.
        if !swarm.scenario.hasty || swarm.has_earlier_release() {
            return false;
        }

        let others: Vec<usize> = swarm.servers().filter(|other| *other != node).collect();
        let has_stopped = |other: &usize| self.disturbances.iter().any(|fault| fault.has_stopped(*other, answer.at));
        others.iter().all(|other| self.is_out_of_reach(*other, answer)) && !others.iter().all(has_stopped)
    }

    /// Whether a fault has separated `other` from the answering server for `NOTICED_WITHIN`, and outlasts the answer.
    fn is_out_of_reach(&self, other: usize, answer: &CompletenessAnswer) -> bool {
        self.disturbances.iter().any(|fault| {
            let lasts = fault.from + NOTICED_WITHIN <= answer.at && answer.at + ANSWER_WITHIN <= fault.until;
            lasts && fault.separates(answer.step.node, other)
        })
    }

    /// Whether the disk of the answering server is still full, and no other fault or cap has kept the write from it.
    fn has_only_full_disk(&self, write: &Write, answer: &CompletenessAnswer) -> bool {
        let hinders = |fault: &&Disturbance<'_>| fault.hits(write.step.node) || fault.hits(answer.step.node);
        let mut faults =
            self.disturbances.iter().filter(|fault| fault.matters_in(write.sent, answer.at)).filter(hinders);
        let is_full_disk = |fault: &Disturbance<'_>| {
            *fault.kind == FaultKind::DiskFull { node: answer.step.node } && answer.at + ANSWER_WITHIN <= fault.until
        };
        let is_old = write.acknowledged().is_some_and(|reply| reply.changed && reply.at + NOTICED_WITHIN <= answer.at);
        let is_quick = self.swarm.scenario.hasty && !self.swarm.settings.capped;
        is_old && is_quick && faults.next().is_some_and(is_full_disk) && faults.all(is_full_disk)
    }

    /// Whether the server was down when the write was taken.
    fn was_missed(&self, write: &Write, answer: &CompletenessAnswer) -> bool {
        self.disturbances.iter().any(|outage| {
            outage.stops() == Some(answer.step.node)
                && outage.from <= write.sent
                && write.acknowledged().is_some_and(|reply| reply.changed && reply.at + SPREAD < outage.until)
                && outage.until <= answer.at
        })
    }

    /// Whether the write is older than any lag, and the author's datagrams have reached the server at that time.
    fn could_have_heard(&self, write: &Write, answer: &CompletenessAnswer) -> bool {
        let Some(reply) = write.acknowledged().filter(|reply| reply.changed) else { return false };
        let hinders = |fault: &Disturbance<'_>| {
            (fault.hits(write.step.node) || fault.hits(answer.step.node))
                && !fault.lets_datagrams_pass()
                && fault.matters_in(write.sent, reply.at + SPREAD)
        };
        reply.at + LAG_MAX <= answer.at && !self.disturbances.iter().any(hinders)
    }

    /// Why no server may be waiting for the write any more.
    fn may_be_given_up(&self, write: &Write, answer: &CompletenessAnswer) -> Excuse {
        // An old disk vouches for writes that it has lost, and an empty one may not know their author.
        let read_at = answer.lookup.as_ref().map_or(answer.at, |lookup| lookup.answered);
        if self.has_server_lost_disk(write.sent, read_at) {
            return Some(LOST_DISK);
        }

        if self.may_be_joining(write.sent) {
            return Some("a server had yet to join");
        }

        self.may_have_removed_member(answer)
    }

    fn may_have_removed_member(&self, answer: &CompletenessAnswer) -> Excuse {
        let Self { swarm, history, .. } = self;
        let mut actions = history.operator_actions.iter().filter(|action| action.at <= answer.at);
        let has_force_left = history.force_leaves > 0 || actions.any(|action| action.step.action == Verb::ForceLeave);
        (has_force_left || swarm.settings.retires).then_some("an operator may have given the write up")
    }

    /// Whether a server that starts late may not know its cluster yet.
    fn may_be_joining(&self, at: Instant) -> bool {
        let mut late = self.swarm.servers().filter(|node| self.swarm.starts_late(*node));
        late.any(|node| at <= at_ms(self.swarm.scenario.nodes[node].start_at_ms) + RECOVERY)
    }

    /// Whether a server has lost a disk in this interval, or is still recovering from that.
    fn has_server_lost_disk(&self, from: Instant, until: Instant) -> bool {
        let mut losses = self.history.losses.iter().filter(|loss| !self.swarm.is_leaf(loss.node));
        losses.any(|loss| from <= loss.until + RECOVERY && loss.until <= until + SPREAD)
    }

    /// Why the other servers may know nothing of a write that the server has missed.
    fn may_be_unknown(&self, write: &Write, answer: &CompletenessAnswer) -> Excuse {
        let author = write.step.node;
        let acknowledged = write.acknowledged()?.at;
        let bystanders = || self.swarm.servers().filter(|node| *node != author && *node != answer.step.node);

        for fault in &self.disturbances {
            if fault.hits(author) && fault.matters_in(write.sent, acknowledged + SPREAD) {
                return Some("the author had a fault at the time");
            }
            if bystanders().any(|node| fault.hits(node)) && fault.matters_in(write.sent, answer.at) {
                return Some("the other servers had a fault since");
            }
        }
        None
    }

    /// Whether the server has had every chance to fetch all writes, and to know that.
    fn must_be_complete(&self, answer: &CompletenessAnswer) -> bool {
        // The cluster waits for a replaced server until it is force-left, and slow timers outlast the recovery.
        let has_lost_member = self.has_server_lost_disk(Instant::ZERO, answer.at);
        if has_lost_member || !self.swarm.scenario.hasty || self.swarm.has_earlier_release() {
            return false;
        }
        if self.may_be_joining(answer.at) {
            return false;
        }

        let mut recent = self.disturbances.iter().filter(|fault| fault.matters_in(answer.at, answer.at + SPREAD));
        match (recent.next(), recent.next()) {
            (None, _) => true,
            (Some(only), None) => self.has_said_goodbye(only, answer),
            (Some(_), Some(_)) => false,
        }
    }

    /// Whether this is the stop of another server, whose last writes the answering server has seen.
    fn has_said_goodbye(&self, stop: &Disturbance<'_>, answer: &CompletenessAnswer) -> bool {
        let &FaultKind::Stop { node, .. } = stop.kind else { return false };
        // Beyond a full mesh, a server learns of the last writes from others.
        let is_neighbour = self.swarm.servers().count() <= self.swarm.scenario.bounds.full_mesh;
        let is_down = stop.from + SPREAD <= answer.at && answer.at + SPREAD <= stop.until;
        if node == answer.step.node || !is_neighbour || !is_down || self.may_be_joining(stop.from) {
            return false;
        }

        let mut others = self.disturbances.iter().filter(|other| !std::ptr::eq(*other, stop));
        others.all(|other| {
            let is_later_partition =
                matches!(other.kind, FaultKind::Partition { .. }) && stop.from + GOODBYE_WITHIN <= other.from;
            !other.matters_in(stop.from, answer.at) || is_later_partition
        })
    }
}

impl Disturbance<'_> {
    /// Whether the fault, or the recovery from it, overlaps this interval.
    fn matters_in(&self, from: Instant, until: Instant) -> bool {
        self.from <= until && from <= self.until + RECOVERY
    }

    /// A fault that names no machine hits all.
    fn hits(&self, node: usize) -> bool {
        let nodes = self.kind.nodes();
        nodes.is_empty() || nodes.contains(&node)
    }

    /// The server that the fault keeps down.
    const fn stops(&self) -> Option<usize> {
        if let FaultKind::Crash { node, .. } | FaultKind::Stop { node, .. } = self.kind { Some(*node) } else { None }
    }

    /// Whether the fault has stopped the server in good order by then. It may have started again since.
    fn has_stopped(&self, server: usize, at: Instant) -> bool {
        matches!(self.kind, FaultKind::Stop { node, .. } if *node == server) && self.from <= at
    }

    /// Whether nothing passes between `node` and `other`, because of a partition or because `other` is down.
    fn separates(&self, node: usize, other: usize) -> bool {
        if let FaultKind::Partition { left, right, one_way: false } = self.kind {
            return (left.contains(&node) && right.contains(&other))
                || (right.contains(&node) && left.contains(&other));
        }
        self.stops() == Some(other)
    }

    const fn lets_datagrams_pass(&self) -> bool {
        matches!(
            self.kind,
            FaultKind::StreamsStall { .. }
                | FaultKind::SlowReader { .. }
                | FaultKind::Reset { .. }
                | FaultKind::HalfOpen { .. }
                | FaultKind::DiskFull { .. }
                | FaultKind::SlowDisk { .. }
                | FaultKind::Clock { .. }
        )
    }
}
