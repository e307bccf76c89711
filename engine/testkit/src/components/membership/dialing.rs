//! Which addresses an isolated server dials, and with what backoff.
//!
//! Each check drives one `Membership` on a virtual clock, lets every dial time out, and then inspects the recorded
//! attempts. Delays have jitter, so the checks accept a range. A *seed* is a configured address to join through.

use std::collections::BTreeMap;
use std::time::Duration;

use knot_engine::membership::{
    Action, Closed, Config, Membership, Message, Record, Route, Standing, Status, Update, Via,
};
use knot_engine::{Address, Faults, Instant, NodeId, Random};

use super::table::{BEGIN, record};
use crate::components::{Checked, check};
use crate::draw::Draw;

/// How often a backoff doubles at most.
const DOUBLINGS_MAX: u32 = 8;
/// The number from which the dialled member's id and name derive.
const MEMBER: usize = 700;
/// The engine's limit on concurrent attempts.
const DIALS_MAX: usize = 64;

/// The server under test, and a record of what it has done.
struct Dialer {
    server: Membership,
    config: Config,
    now: Instant,
    /// Every attempt times out after this long.
    attempt_duration: Duration,
    /// The addresses being dialled, by the time at which their attempts end.
    in_flight: BTreeMap<Instant, Vec<Address>>,
    attempts: Vec<Attempt>,
    changes: Vec<(Instant, Status)>,
    /// When the server asked for a relay.
    detours: Vec<Instant>,
}

#[derive(Clone, Debug)]
struct Attempt {
    at: Instant,
    to: Address,
    peer: Option<NodeId>,
}

pub(super) fn run(draw: &mut Draw) -> Checked {
    match draw.index(5) {
        0 => check_seeds(draw),
        1 => check_backoff(draw),
        2 => check_better_address(draw),
        3 => check_moved(draw),
        _ => check_concurrency(draw),
    }
}

/// Seeds are retried quickly, then slowly. Once connected, the server still tries unknown seeds occasionally.
fn check_seeds(draw: &mut Draw) -> Checked {
    let mut dialer = Dialer::new(draw);
    let seeds: Vec<Address> = (0..1 + draw.index(4)).map(|seed| Address(format!("seed-{seed}:7000").into())).collect();
    dialer.server.join(seeds.clone(), dialer.now);
    let Config { seed_retry, seed_retry_slow, seed_patience, seed_refresh, .. } = dialer.config;
    dialer.run_for(seed_patience * 2);

    let rounds: Vec<&[Attempt]> = dialer.attempts.chunks(seeds.len()).collect();
    let are_seeds = |round: &&[Attempt]| round.iter().map(|attempt| &attempt.to).eq(&seeds);
    check!(rounds.iter().all(are_seeds), seeds, dialer.attempts)?;
    check!(rounds.first().is_some_and(|round| round[0].at == BEGIN))?;
    for pair in rounds.windows(2) {
        let one = pair[0][0].at;
        let next = pair[1][0].at;
        let wait = if one.since(BEGIN) < seed_patience { seed_retry } else { seed_retry_slow };
        check_delay(next.since(one), wait - wait / 8, wait, "seeds are tried again")?;
    }

    let mut member = first_record(MEMBER);
    member.addresses = vec![seeds[0].clone()];
    dialer.open_session(member, Route::To(seeds[0].clone()));
    dialer.attempts.clear();
    dialer.run_for(seed_refresh * 10);

    // Ten intervals give about ten attempts, all at the seeds that are not connected.
    let unknown = &seeds[1..];
    let is_expected = |attempt: &Attempt| attempt.peer.is_none() && unknown.contains(&attempt.to);
    let expected = if unknown.is_empty() { 0..=0 } else { 9..=12 };
    let tried = &dialer.attempts;
    check!(tried.iter().all(is_expected) && expected.contains(&tried.len()), unknown, tried)
}

/// Addresses rotate with exponential backoff. A member is dialled at once when it is declared failed, and rarely
/// once it has been failed for long.
fn check_backoff(draw: &mut Draw) -> Checked {
    let mut dialer = Dialer::new(draw);
    let addresses = dialer.add_member(1 + draw.index(3));
    let Config { connect_retry_min, connect_retry_max, connect_courtesy, failed_patience, failed_retry, .. } =
        dialer.config;
    dialer.run_for(failed_patience * 2);

    // The server with the higher id first waits for the other to dial.
    let has_higher_id = dialer.server.me().record.node > first_record(MEMBER).node;
    let first = dialer.attempts.first().ok_or("no attempt")?.at.since(BEGIN);
    let wait = if has_higher_id { connect_courtesy } else { Duration::ZERO };
    check_delay(first, wait / 2, wait, "the first attempt is made")?;

    let failed = dialer.changes.iter().find(|(_, to)| *to == Status::Failed).map(|(at, _)| *at);
    let failed = failed.ok_or("the unreachable member never failed")?;
    for (number, pair) in dialer.attempts.windows(2).enumerate() {
        let [one, next] = pair else { continue };
        let expected = &addresses[number % addresses.len()];
        let failures = u32::try_from(number + 1).unwrap_or(u32::MAX);
        check!(one.to == *expected, number, one.to, expected)?;
        let ended = one.at + dialer.attempt_duration;
        if failed >= ended && failed <= next.at {
            check_delay(next.at.since(failed), Duration::ZERO, Duration::ZERO, "a failed member is tried")?;
            continue;
        }

        let doubled = connect_retry_min * (1 << failures.min(DOUBLINGS_MAX));
        let has_long_failed = ended.since(failed) > failed_patience;
        let wait = if has_long_failed { failed_retry } else { doubled.min(connect_retry_max) };
        check_delay(next.at.since(ended), wait / 2, wait, "a member is tried again")?;
    }

    // Once it has tried every address, the server asks for a relay after each attempt until the member fails.
    let exhausted =
        dialer.attempts.iter().skip(addresses.len() - 1).map(|attempt| attempt.at + dialer.attempt_duration);
    let expected: Vec<Instant> = exhausted.filter(|at| *at < failed).collect();
    check!(dialer.detours == expected, dialer.detours, expected)
}

/// With more members to dial than the limit, exactly `DIALS_MAX` attempts begin.
fn check_concurrency(draw: &mut Draw) -> Checked {
    let mut dialer = Dialer::with(draw, Config { full_mesh: 2 * DIALS_MAX, ..Config::default() });
    dialer.attempt_duration = dialer.config.connect_timeout;
    for number in 0..DIALS_MAX + 5 {
        dialer.gossip(first_record(MEMBER + 10 + number));
    }
    dialer.run_for(dialer.config.connect_timeout - Duration::from_millis(1));
    let tried = dialer.attempts.len();
    check!(tried == DIALS_MAX, tried)
}

/// A new address is dialed immediately, even while an attempt at the old one hangs.
fn check_moved(draw: &mut Draw) -> Checked {
    let mut dialer = Dialer::new(draw);
    dialer.attempt_duration = dialer.config.failed_patience;
    dialer.add_member(1);
    dialer.run_for(dialer.config.connect_courtesy + Duration::from_millis(draw.between(0, 2_000)));
    check!(dialer.attempts.len() == 1, dialer.attempts)?;

    // The new record has one refutation more, so it supersedes the first.
    let elsewhere = Address::from("elsewhere:7000");
    dialer.gossip(Record { addresses: vec![elsewhere.clone()], ..record(MEMBER, 1, 1) });
    dialer.run_for(Duration::ZERO);
    let is_tried = dialer.attempts.last().is_some_and(|last| (last.at, &last.to) == (dialer.now, &elsewhere));
    check!(is_tried, dialer.now, dialer.attempts)
}

/// A member connected on a lower-ranked address is retried on the better ones, with backoff.
fn check_better_address(draw: &mut Draw) -> Checked {
    let mut dialer = Dialer::new(draw);
    let mut member = first_record(MEMBER);
    member.addresses = ["best", "good", "usual", "last"].map(|name| Address(format!("{name}:7000").into())).to_vec();
    let addresses = member.addresses.clone();
    let used = draw.index(addresses.len());
    dialer.open_session(member, Route::To(addresses[used].clone()));
    dialer.attempts.clear();
    let Config { connect_retry_max, better_retry, .. } = dialer.config;
    dialer.run_for(better_retry * 10);

    let better = &addresses[..used];
    check!(better.is_empty() == dialer.attempts.is_empty(), better, dialer.attempts)?;
    let mut ended = BEGIN;
    for (number, attempt) in dialer.attempts.iter().enumerate() {
        let expected = &better[number % better.len()];
        check!(attempt.to == *expected, number, attempt.to, expected)?;
        let failures = u32::try_from(number).unwrap_or(u32::MAX).min(DOUBLINGS_MAX);
        let wait = (connect_retry_max * (1 << failures)).min(better_retry);
        check_delay(attempt.at.since(ended), wait / 2, wait, "a better address is tried")?;
        ended = attempt.at + dialer.attempt_duration;
    }
    Ok(())
}

/// The record of a member in its first start, before it has refuted any suspicion.
fn first_record(number: usize) -> Record {
    record(number, 1, 0)
}

fn check_delay(after: Duration, least: Duration, most: Duration, what: &str) -> Checked {
    check!(after >= least && after <= most, what, after, least, most)
}

impl Dialer {
    fn new(draw: &mut Draw) -> Self {
        Self::with(draw, Config::default())
    }

    fn with(draw: &mut Draw, config: Config) -> Self {
        let random = Random::new(&draw.bytes(), "membership");
        let me = first_record(600 + draw.index(20));
        let attempt_duration = Duration::from_millis(draw.between(1, 900));
        Self {
            server: Membership::new(config.clone(), me, random, Faults::default(), BEGIN),
            config,
            now: BEGIN,
            attempt_duration,
            in_flight: BTreeMap::new(),
            attempts: Vec::new(),
            changes: Vec::new(),
            detours: Vec::new(),
        }
    }

    /// Tells the server of a member with `count` addresses, and returns those.
    fn add_member(&mut self, count: usize) -> Vec<Address> {
        let mut member = first_record(MEMBER);
        member.addresses = (0..count).map(|number| Address(format!("way-{number}:7000").into())).collect();
        let addresses = member.addresses.clone();
        self.gossip(member);
        addresses
    }

    fn gossip(&mut self, member: Record) {
        let update = Update::Full { record: member.into(), standing: Standing::ALIVE };
        let from = first_record(MEMBER + 1).node;
        self.server.handle_message(from, Via::Stream, Message::Gossip { updates: vec![update] }, self.now);
    }

    fn open_session(&mut self, member: Record, route: Route) {
        let node = member.node;
        self.gossip(member);
        self.server.on_session_opened(node, route, self.now);
    }

    fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            self.perform_actions();
            let ends = self.in_flight.first_key_value().map(|(at, _)| *at);
            let wakes = self.server.poll_timeout().map(|(at, _)| at.max(self.now));
            let Some(next) = ends.into_iter().chain(wakes).min().filter(|next| *next <= end) else {
                self.now = end;
                return;
            };
            self.now = next;
            if ends == Some(next) {
                let ended = self.in_flight.pop_first().map(|(_, addresses)| addresses);
                for address in ended.into_iter().flatten() {
                    self.server.on_connect_failed(&address, Closed::Timeout, next);
                }
            } else {
                self.server.handle_timeout(next);
            }
        }
    }

    fn perform_actions(&mut self) {
        while let Some(action) = self.server.poll_action() {
            if let Action::Connect { address, peer } = action {
                self.in_flight.entry(self.now + self.attempt_duration).or_default().push(address.clone());
                self.attempts.push(Attempt { at: self.now, to: address, peer });
            } else if let Action::Changed { to, .. } = action {
                self.changes.push((self.now, to));
            } else if let Action::Detour { .. } = action {
                self.detours.push(self.now);
            } else if let Action::Send { to, via, message: Message::Ping { seq, .. } } = action
                && !self.server.isolated()
            {
                // Connected peers answer immediately.
                let view = self.server.view_hash().to_le_bytes();
                let answer = Message::Ack { seq, view, clock: None, updates: Vec::new() };
                self.server.handle_message(to, via, answer, self.now);
            }
        }
    }
}
