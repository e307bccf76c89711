//! A token or a session works until its expiry and not after it: in requests, in open feeds and on a leaf's link.
//!
//! The checker knows each time only within bounds, because requests take time and [clocks](super::clocks) can be wrong.
//! It judges a use only if all times within those bounds call for the same answer.
//!
//! That a leaf keeps or lists its unsent edits when its token expires is for the checker of *kept or listed*.

use std::time::Duration;

use knot_engine::Instant;

use super::clocks::{errors_s, is_near};
use super::{Excuse, Promise, Verdicts, name};
use crate::scenario::FaultKind;
use crate::swarm::history::credentials::{CredentialAnswer, CredentialUse, LeafToken, Lifetime};
use crate::swarm::history::{History, Write};
use crate::swarm::scenario::{Swarm, Verb};

/// A stream closes within 2 s of its reader losing access. The rest is for the way to the client.
const CLOSES_WITHIN: Duration = Duration::from_millis(2_100);
/// A server looks for lapsed sign-ons once a second, so a wrong clock can end a session for this long after it is set.
const LAPSES_CHECKED_EVERY: Duration = Duration::from_secs(2);
/// The operator kills a server, and records the loss of its disk within this time.
const SWAP_TAKES: Duration = Duration::from_millis(100);

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    let judge = Judge { swarm, history };
    for used in &history.credentials.uses {
        match used.answer {
            CredentialAnswer::Accepted | CredentialAnswer::Refused => judge.check_request(used, verdicts),
            CredentialAnswer::FeedOpen | CredentialAnswer::FeedClosed => judge.check_feed(used, verdicts),
            CredentialAnswer::LeafExpired | CredentialAnswer::LeafConnected => judge.check_leaf_status(used, verdicts),
        }
    }
    for token in &history.credentials.leaf_tokens {
        judge.check_link(token, verdicts);
    }
}

struct Judge<'a> {
    swarm: &'a Swarm,
    history: &'a History,
}

impl Judge<'_> {
    fn check_request(&self, used: &CredentialUse, verdicts: &mut Verdicts) {
        let CredentialUse { lifetime, sent, ended, .. } = *used;
        let node = used.step.node;
        let is_accepted = used.answer == CredentialAnswer::Accepted;

        if self.has_expired(lifetime, node, sent, ended) {
            let what = format!("{} is accepted after its expiry", describe(used));
            verdicts.judge(Promise::ValidNoLonger, !is_accepted, None, ended, node, &what);
        } else if self.is_valid(lifetime, node, sent, ended) && self.has_known(used) {
            let what = format!("{} is refused before its expiry", describe(used));
            verdicts.judge(
                Promise::ValidUntilExpiry,
                is_accepted,
                self.excuse_for_forgetting(used),
                ended,
                node,
                &what,
            );
        }
    }

    fn check_feed(&self, used: &CredentialUse, verdicts: &mut Verdicts) {
        let CredentialUse { lifetime, sent, ended, .. } = *used;
        let node = used.step.node;
        if self.is_valid(lifetime, node, sent, ended) {
            let is_open = used.answer == CredentialAnswer::FeedOpen;
            let excuse = self.excuse_for_forgetting(used).or_else(|| self.excuse_for_closing(used));
            let what = format!("the feed of {} is closed before the expiry", describe(used));
            verdicts.judge(Promise::ValidUntilExpiry, is_open, excuse, ended, node, &what);
            return;
        }

        let due = before(ended, CLOSES_WITHIN);
        let is_overdue = sent < due && self.has_expired(lifetime, node, due, ended);
        if is_overdue || self.has_expired(lifetime, node, ended, ended) {
            let what = format!("the feed of {} outlasts the expiry", describe(used));
            verdicts.judge(
                Promise::ValidNoLonger,
                !is_overdue,
                self.excuse_for_delay(node, due, ended),
                ended,
                node,
                &what,
            );
        }
    }

    /// A leaf signs out for good once any server has told it that its token has expired.
    fn check_leaf_status(&self, used: &CredentialUse, verdicts: &mut Verdicts) {
        let CredentialUse { lifetime, ended, .. } = *used;
        if self.swarm.servers().all(|server| self.is_valid(lifetime, server, lifetime.sent, ended)) {
            let is_connected = used.answer == CredentialAnswer::LeafConnected;
            let what = format!("the leaf's token of {} counts as expired too early", lifetime.sent);
            verdicts.judge(Promise::ValidUntilExpiry, is_connected, None, ended, used.step.node, &what);
        }
    }

    /// Checks that no write passes between a leaf and its cluster while the leaf has only an expired token.
    fn check_link(&self, token: &LeafToken, verdicts: &mut Verdicts) {
        let Some(installed) = token.installed else { return };
        for attempts in self.history.edits().into_values() {
            // A retry can take the edit to the other side by itself.
            let [write] = attempts[..] else { continue };
            if write.step.action.leaves_mark() && installed <= write.sent {
                self.check_not_passed(token, write, verdicts);
            }
        }
    }

    fn check_not_passed(&self, token: &LeafToken, write: &Write, verdicts: &mut Verdicts) {
        let due = before(write.sent, CLOSES_WITHIN);
        let reads = self.history.reads.iter().filter(|read| read.step.has_same_document(&write.step));
        for lookup in reads.map(|read| &read.lookup).chain(&write.witnesses) {
            let crosses_link = (write.step.node == token.leaf) != (lookup.node == token.leaf);
            let is_in_time = write.sent <= lookup.sent && token.replaced.is_none_or(|at| lookup.answered < at);
            if !crosses_link || !is_in_time || lookup.state.is_err() {
                continue;
            }
            if !self.swarm.servers().all(|server| self.has_expired(token.lifetime, server, due, lookup.answered)) {
                continue;
            }

            let delay = self.swarm.servers().find_map(|server| self.excuse_for_delay(server, due, write.sent));
            let excuse = delay.or_else(|| self.excuse_for_carrying(write));
            let what = format!("{} has passed the link of n{}, whose token had expired", name(write), token.leaf);
            verdicts.judge(
                Promise::ValidNoLonger,
                !lookup.shows(write.step.mark),
                excuse,
                lookup.answered,
                lookup.node,
                &what,
            );
        }
    }

    /// Whether the credential is valid throughout the interval, by every time that the server can have used.
    fn is_valid(&self, lifetime: Lifetime, node: usize, from: Instant, until: Instant) -> bool {
        let at_issue = errors_s(self.swarm, self.history, lifetime.issuer, lifetime.sent, lifetime.answered);
        let earliest_expiry_ms = shown_ms(lifetime.sent, *at_issue.start()) + ttl_ms(lifetime);
        let at_use = errors_s(self.swarm, self.history, node, before(from, LAPSES_CHECKED_EVERY), until);
        shown_ms(until, *at_use.end()) < earliest_expiry_ms
    }

    /// Whether the credential is expired throughout the interval, by every time that the server can have used.
    fn has_expired(&self, lifetime: Lifetime, node: usize, from: Instant, until: Instant) -> bool {
        let at_issue = errors_s(self.swarm, self.history, lifetime.issuer, lifetime.sent, lifetime.answered);
        let latest_expiry_ms = shown_ms(lifetime.answered, *at_issue.end()) + ttl_ms(lifetime);
        shown_ms(from, *errors_s(self.swarm, self.history, node, from, until).start()) > latest_expiry_ms
    }

    /// Whether the server has issued the credential, or has accepted it before this use.
    fn has_known(&self, used: &CredentialUse) -> bool {
        let node = used.step.node;
        let is_proof = |earlier: &CredentialUse| {
            earlier.lifetime == used.lifetime
                && earlier.step.key == used.step.key
                && earlier.step.node == node
                && earlier.answer == CredentialAnswer::Accepted
                && earlier.ended <= used.sent
        };
        used.lifetime.issuer == node || self.history.credentials.uses.iter().any(is_proof)
    }

    fn excuse_for_forgetting(&self, used: &CredentialUse) -> Excuse {
        let has_lost = self.history.has_lost_disk(used.step.node, used.lifetime.sent, used.ended + SWAP_TAKES);
        has_lost.then_some("the server has lost the disk with the credential")
    }

    fn excuse_for_closing(&self, used: &CredentialUse) -> Excuse {
        let mut faults = self.swarm.scenario.faults.iter().filter(|fault| is_near(fault, used.sent, used.ended));
        let may_have_ended =
            faults.any(|fault| fault.kind.nodes().contains(&used.step.node) && may_end_process(&fault.kind));
        may_have_ended.then_some("the server's process may have ended")
    }

    /// A server checks a reader with the help of its store, and only while it runs.
    fn excuse_for_delay(&self, server: usize, from: Instant, until: Instant) -> Excuse {
        let mut faults = self.swarm.scenario.faults.iter().filter(|fault| is_near(fault, from, until));
        let is_delayed = faults.any(|fault| matches!(fault.kind, FaultKind::Pause { node } | FaultKind::SlowDisk { node, .. } if node == server));
        is_delayed.then_some("the server was paused, or its disk was slow")
    }

    /// A client that puts a whole document, or edits its own copy, takes the marks of others along.
    fn excuse_for_carrying(&self, write: &Write) -> Excuse {
        let mut others = self.history.writes_to(&write.step).filter(|other| other.id != write.id);
        let is_carried = others
            .any(|other| other.puts_mark(write.step.mark) || (other.step.based && other.step.action == Verb::Put));
        is_carried.then_some("a client may have carried the edit in a PUT")
    }
}

const fn may_end_process(kind: &FaultKind) -> bool {
    matches!(
        kind,
        FaultKind::Crash { .. }
            | FaultKind::CrashAtStorage { .. }
            | FaultKind::Stop { .. }
            | FaultKind::Restore { .. }
            | FaultKind::DiskLost { .. }
            | FaultKind::Clone { .. }
            | FaultKind::FsyncFails { .. }
            | FaultKind::ReadFails { .. }
            | FaultKind::DiskFull { .. }
            | FaultKind::BitRot { .. }
            | FaultKind::MisdirectedWrite { .. }
    )
}

/// What a clock with this error shows, in milliseconds since the start of the run.
fn shown_ms(at: Instant, error_s: i64) -> i64 {
    i64::try_from(at.as_micros() / 1_000).unwrap_or(i64::MAX) + error_s * 1_000
}

fn ttl_ms(lifetime: Lifetime) -> i64 {
    i64::try_from(lifetime.ttl_s * 1_000).unwrap_or(i64::MAX)
}

fn before(at: Instant, by: Duration) -> Instant {
    Instant::ZERO + at.since(Instant::ZERO).saturating_sub(by)
}

fn describe(used: &CredentialUse) -> String {
    let Lifetime { issuer, sent, ttl_s, .. } = used.lifetime;
    format!("the credential {}, which n{issuer} issued at {sent} for {ttl_s} s,", used.step.key)
}
