//! Probe order, indirect probes and suspicion timeouts, as SWIM, Lifeguard and the configuration define them.
//!
//! One real `Membership` runs on a virtual clock. Its peers are scripted: they answer after a fixed round trip, unless
//! they are *silent*. A *turn* is one firing of the probe timer, and a *round* has a turn for each member. Asked to
//! probe for another server, a helper *vouches* for a target that answers, and otherwise sends a *nack*. A server's
//! *local health* falls when it misses replies, which slows its probes. Chances are per mille.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use knot_engine::membership::{
    Accusation, Action, Closed, Config, Evidence, Membership, Message, Record, Standing, Status, TimerKind, Update, Via,
};
use knot_engine::{Address, Faults, Incarnation, Instant, NodeId, Random};

use super::table::{BEGIN, connect, record};
use crate::components::{Checked, check};
use crate::draw::Draw;

/// The range of the number of peers. A smaller zone does not monitor itself; in a larger one, gossip takes over a
/// second.
const PEERS: [u64; 2] = [4, 13];
/// Every nth probe picks a random member.
const RANDOM_TARGET_EVERY: u32 = 10;
const INDIRECT_PROBES_MAX: usize = 256;
/// How many other servers should monitor each member.
const WATCHERS: usize = 3;
/// A direct probe waits for this many round trips.
const TIMEOUT_RTTS: u32 = 4;
/// Consecutive datagram losses before probes switch to the stream.
const DATAGRAMS_MISSED: usize = 5;
const LOCAL_HEALTH_FACTOR_MAX: u32 = 9;
/// This many simultaneous suspects suggest a network failure.
const MASS_SUSPECTS: usize = 5;
/// Extra time for a suspect that sends a message.
const EXTENSION: Duration = Duration::from_secs(4);
/// Retransmissions per decimal digit of the cluster size.
const RETRANSMITS_PER_DIGIT: usize = 4;
const RETRANSMITS_MIN: usize = 8;
/// More updates than fit in one message.
const NEWS: usize = 60;
/// Error of the engine's integer logarithm, relative to the longest suspicion.
const LOG_ERROR_PER_MILLE: u32 = 45;

/// The server under test and its scripted peers.
pub(super) struct ProbedPeers {
    pub(super) server: Membership,
    pub(super) config: Config,
    pub(super) now: Instant,
    /// Round-trip times.
    pub(super) peers: BTreeMap<NodeId, Duration>,
    pub(super) silent: BTreeSet<NodeId>,
    /// A peer that refuses connections.
    pub(super) ended: Option<NodeId>,
    /// Pending dials.
    pub(super) tries: Vec<(NodeId, Address)>,
    /// Drops all datagrams.
    blocked: bool,
    /// Messages in flight to the server, by arrival time and then by order of sending.
    arrives: BTreeMap<(Instant, usize), (NodeId, Via, Message)>,
    sent: usize,
    /// What the server has sent, when, and to which peer.
    outbox: Vec<(Instant, NodeId, Message)>,
    /// When the probe timer fired.
    turns: Vec<Instant>,
    /// The status changes that the server has reported.
    pub(super) changes: Vec<(Instant, NodeId, Status)>,
    /// The evidence of its latest accusation.
    pub(super) evidence: Option<Evidence>,
    has_left: bool,
}

pub(super) fn run(draw: &mut Draw) -> Checked {
    let peers = usize::try_from(draw.between(PEERS[0], PEERS[1])).unwrap_or(0);
    let mut cluster = ProbedPeers::new(draw, peers);
    cluster.run_for(Duration::from_secs(5));
    cluster.outbox.clear();
    cluster.check_rounds()?;
    match draw.index(11) {
        10 => return cluster.check_indirect_limit(draw),
        0 => return cluster.check_blocked(),
        1 | 4 => return cluster.check_mass_silence(draw),
        2 => return cluster.check_indirect_probe(draw),
        3 => return cluster.check_leave(draw),
        5 => return cluster.check_small_zones(draw),
        6 => return cluster.check_news(),
        _ => {}
    }

    let silent = cluster.any(draw);
    cluster.run_for(Duration::from_millis(draw.between(0, 3_000)));
    cluster.outbox.clear();
    cluster.silent.insert(silent);
    let suspected = cluster.check_suspicion(silent)?;
    if draw.chance(300) {
        cluster.check_refutation(draw, silent)?;
    } else {
        cluster.check_failure(draw, silent, suspected)?;
    }
    cluster.check_pace()
}

impl ProbedPeers {
    pub(super) fn new(draw: &mut Draw, count: usize) -> Self {
        let config = Config::default();
        let random = Random::new(&draw.bytes(), "membership");
        // Even numbers share a zone.
        let me = record(500, 1, 0);
        let server = Membership::new(config.clone(), me, random, Faults::default(), BEGIN);
        let mut cluster = Self {
            server,
            config,
            now: BEGIN,
            peers: BTreeMap::new(),
            silent: BTreeSet::new(),
            ended: None,
            tries: Vec::new(),
            blocked: false,
            arrives: BTreeMap::new(),
            sent: 0,
            outbox: Vec::new(),
            turns: Vec::new(),
            changes: Vec::new(),
            evidence: None,
            has_left: false,
        };
        for number in 1..=count {
            cluster.join(&Arc::new(record(500 + 2 * number, 1, 0)), draw);
        }
        cluster
    }

    fn join(&mut self, record: &Arc<Record>, draw: &mut Draw) {
        self.peers.insert(record.node, Duration::from_millis(draw.between(1, 160)));
        connect(&mut self.server, record);
        self.server.on_datagram_verified(record.node, BEGIN);
    }

    pub(super) fn any(&self, draw: &mut Draw) -> NodeId {
        *draw.pick(&self.peers.keys().copied().collect::<Vec<_>>())
    }

    pub(super) fn accusation(&self, accused: NodeId, accuser: NodeId, refused: bool) -> Option<Update> {
        let record = self.server.record(&accused)?;
        let standing = Standing { status: Status::Suspect, refused, accuser: Some(accuser), ..Standing::ALIVE };
        Some(Update::Brief { node: accused, boot: record.boot, incarnation: record.incarnation, standing })
    }

    pub(super) fn run_for(&mut self, time: Duration) {
        self.run_until(self.now + time);
    }

    fn run_until(&mut self, end: Instant) {
        loop {
            self.act();
            let arrives = self.arrives.first_key_value().map(|((at, _), _)| *at);
            let timer = self.server.poll_timeout();
            let wakes = timer.map(|(at, _)| at.max(self.now));
            let Some(next) = arrives.into_iter().chain(wakes).min().filter(|next| *next <= end) else {
                self.now = end;
                return;
            };
            self.now = next;
            if arrives == Some(next) {
                if let Some((_, (from, via, message))) = self.arrives.pop_first() {
                    self.server.handle_message(from, via, message, next);
                }
            } else {
                self.fire(timer.map(|(_, kind)| kind));
            }
        }
    }

    /// Fires the timers that are due, and records a turn.
    fn fire(&mut self, first: Option<TimerKind>) {
        let sent_before = self.outbox.len();
        self.server.handle_timeout(self.now);
        self.act();

        // The server names only the first of several timers that are due at once. A ping on time then shows the turn.
        let is_on_time = self.turns.last().is_some_and(|last| *last + self.config.probe_interval == self.now);
        let has_pinged = self.outbox[sent_before..].iter().any(|(.., message)| matches!(message, Message::Ping { .. }));
        if first == Some(TimerKind::Probe) || (is_on_time && has_pinged) {
            self.turns.push(self.now);
        }
    }

    /// Performs or records the server's pending actions.
    fn act(&mut self) {
        while let Some(action) = self.server.poll_action() {
            if let Action::Send { to, via, message } = action {
                self.answer(to, via, &message);
                self.outbox.push((self.now, to, message));
            } else if let Action::Changed { node, to, evidence, .. } = action {
                self.changes.push((self.now, node, to));
                if evidence.accusation().is_some() {
                    self.evidence = Some(evidence);
                }
            } else if let Action::Connect { address, peer } = action {
                if peer.is_some() && peer == self.ended {
                    self.server.on_connect_failed(&address, Closed::Refused, self.now);
                } else {
                    self.tries.extend(peer.map(|peer| (peer, address)));
                }
            } else if action == Action::LeftDone {
                self.has_left = true;
            }
        }
    }

    /// Schedules a scripted peer's reply to a message of the server.
    fn answer(&mut self, peer: NodeId, via: Via, message: &Message) {
        let is_lost = self.silent.contains(&peer) || self.blocked && via == Via::Datagram;
        if is_lost {
            return;
        }

        let Some(round_trip) = self.peers.get(&peer).copied() else { return };
        let (wait, answer) = if let Message::Ping { seq, .. } = *message {
            let view = self.server.view_hash().to_le_bytes();
            (round_trip, Message::Ack { seq, view, clock: None, updates: Vec::new() })
        } else if let Message::PingReq { seq, target } = *message {
            if self.silent.contains(&target) {
                (round_trip + self.config.probe_timeout_min, Message::Nack { seq })
            } else {
                (round_trip, Message::Vouch { seq })
            }
        } else {
            return;
        };
        self.schedule(peer, via, answer, wait);
    }

    fn schedule(&mut self, peer: NodeId, via: Via, message: Message, after: Duration) {
        self.sent += 1;
        self.arrives.insert((self.now + after, self.sent), (peer, via, message));
    }

    /// The turns that complete `rounds`, given that the random picks do not advance a round.
    fn turns_for(&self, rounds: usize) -> usize {
        let period = RANDOM_TARGET_EVERY as usize;
        rounds * (self.peers.len() + 1) * period / (period - 1) + 1
    }

    /// Probes are round-robin, apart from the random picks.
    fn check_rounds(&mut self) -> Checked {
        let rounds = 3;
        let turns = self.turns_for(rounds);
        let begins = self.now;
        self.run_until(begins + self.config.probe_interval * u32::try_from(turns).unwrap_or(0));
        let pinged: Vec<NodeId> = self.pings().map(|(_, to)| to).collect();
        check!(pinged.len().abs_diff(turns) <= 1, pinged.len(), turns)?;

        // Each round has another order, so a peer can also get its turn in the partial rounds at both ends.
        let random_picks = turns / usize::try_from(RANDOM_TARGET_EVERY).unwrap_or(1);
        let rounds_begun = (turns - random_picks).div_ceil(self.peers.len()) + 1;
        let expected = rounds - 1..=rounds_begun + random_picks + 1;
        for peer in self.peers.keys() {
            let count = pinged.iter().filter(|to| *to == peer).count();
            check!(expected.contains(&count), peer, count, rounds)?;
            let shown = self.server.member(peer).and_then(|member| member.rtt);
            let is_expected = shown.is_some_and(|rtt| rtt.abs_diff(self.peers[peer]) <= Duration::from_micros(50));
            check!(is_expected, peer, self.peers[peer], shown)?;
        }
        check!(self.changes.iter().all(|(.., to)| *to == Status::Alive), self.changes)
    }

    /// Single-member zones monitor each other if there are enough of them. This server then probes them only at random.
    fn check_small_zones(&mut self, draw: &mut Draw) -> Checked {
        let alone = WATCHERS + 1 + draw.index(3);
        for number in 0..alone {
            let record = Arc::new(Record { zone: format!("small-{number}"), ..record(601 + 2 * number, 1, 0) });
            self.join(&record, draw);
        }
        let turns = 20 * RANDOM_TARGET_EVERY;
        self.run_for(self.config.probe_interval * turns);
        let is_in_small_zone =
            |node: &NodeId| self.server.record(node).is_some_and(|record| record.zone.starts_with("small"));
        let pings = self.pings().filter(|(_, to)| is_in_small_zone(to)).count();
        let most = usize::try_from(turns / RANDOM_TARGET_EVERY).unwrap_or(0) + 1;
        check!(pings <= most, alone, pings, turns)
    }

    /// The newest unsent updates are gossiped first.
    fn check_news(&mut self) -> Checked {
        let sender = self.peers.keys().next().copied().ok_or("no peer")?;
        let news: Vec<Arc<Record>> = (0..NEWS).map(|number| Arc::new(record(700 + number, 1, 0))).collect();
        for record in &news {
            let updates = vec![Update::Full { record: Arc::clone(record), standing: Standing::ALIVE }];
            self.server.handle_message(sender, Via::Stream, Message::Gossip { updates }, self.now);
        }
        self.run_for(self.config.probe_interval);

        let first = self.outbox.iter().find_map(|(.., message)| {
            let (Message::Ping { updates, .. } | Message::Gossip { updates }) = message else { return None };
            (!updates.is_empty()).then_some(updates)
        });
        let actual: Vec<NodeId> = first.ok_or("no gossip was sent")?.iter().map(Update::node).collect();
        let expected: Vec<NodeId> = news.iter().rev().map(|record| record.node).take(actual.len()).collect();
        check!(actual == expected, actual, expected)
    }

    /// Probes fall back to streams when datagrams are lost.
    fn check_blocked(&mut self) -> Checked {
        self.blocked = true;
        self.changes.clear();
        let turns = self.turns_for(DATAGRAMS_MISSED + 1);
        self.run_for(self.config.probe_interval * u32::try_from(turns).unwrap_or(0));
        check!(self.changes.is_empty(), self.changes)?;
        for peer in self.peers.keys() {
            let datagrams = self.server.member(peer).is_none_or(|member| member.datagrams);
            check!(!datagrams, peer)?;
            let tries =
                self.outbox.iter().filter(|(_, to, message)| to == peer && matches!(message, Message::Ping { .. }));
            check!(tries.count() > 2 * DATAGRAMS_MISSED, peer)?;
        }
        self.outbox.clear();
        // Each turn now pings by datagram and by stream, and needs no helper.
        self.run_for(self.config.probe_interval * 5);
        let pings = self.pings().count();
        let ping_reqs = self.ping_reqs().len();
        check!(pings == 10 && ping_reqs == 0, pings, ping_reqs)
    }

    /// A server delays failures if it is isolated or many members are silent at once.
    fn check_mass_silence(&mut self, draw: &mut Draw) -> Checked {
        let some_answer = self.peers.len() >= 2 * MASS_SUSPECTS && draw.chance(500);
        self.silent = self.peers.keys().copied().take(if some_answer { MASS_SUSPECTS } else { usize::MAX }).collect();
        self.changes.clear();
        let turns = u32::try_from(20 * self.peers.len()).unwrap_or(0);
        self.run_for(self.config.probe_interval * turns + self.config.cut_off_hold * 3);

        let changes_to = |status: Status| self.changes.iter().filter(move |(.., to)| *to == status);
        let (failed_at, first, _) = *changes_to(Status::Failed).next().ok_or("no member failed")?;
        let (suspected, ..) =
            *changes_to(Status::Suspect).find(|(_, node, _)| *node == first).ok_or("failed without suspicion")?;

        // No peer confirms the suspicion, so it lasts its longest time. `cut_off_hold` is the delay on top of that.
        let longest = self.config.suspicion_min * self.config.suspicion_max_factor;
        let least = longest * (1_000 - LOG_ERROR_PER_MILLE) / 1_000;
        let is_mass = changes_to(Status::Suspect).filter(|(at, ..)| *at < suspected + least).count() >= MASS_SUSPECTS;
        let is_isolated = self.silent.len() == self.peers.len();
        let hold_for = if is_mass || is_isolated { self.config.cut_off_hold } else { Duration::ZERO };
        let least = least + hold_for;
        let most = longest * 3 / 2 + self.config.cut_off_hold;
        let lasts = failed_at.since(suspected);
        if is_isolated {
            // Poor local health slows probing.
            let [.., before, last] = &self.turns[..] else { return Err("probing stopped".to_owned()) };
            let pause = last.since(*before);
            let expected = self.config.probe_interval * LOCAL_HEALTH_FACTOR_MAX;
            check!(pause == expected, pause, expected)?;
        }
        check!((least..=most).contains(&lasts), self.silent.len(), self.peers.len(), lasts, least, most)
    }

    /// The server vouches for a target that answers, and sends a nack for a silent or unknown one.
    fn check_indirect_probe(&mut self, draw: &mut Draw) -> Checked {
        let asker = self.any(draw);
        let target = self.any(draw);
        if asker == target {
            return Ok(());
        }

        let is_silent = draw.chance(400);
        let is_known = draw.chance(800);
        if is_silent {
            self.silent.insert(target);
        }
        let about = if is_known { target } else { record(1, 1, 0).node };
        let asked = self.now;
        self.server.handle_message(asker, Via::Datagram, Message::PingReq { seq: 77, target: about }, asked);
        self.run_for(Duration::from_secs(1));

        let reported: Vec<(Duration, bool)> = (self.outbox.iter())
            .filter(|(_, to, message)| {
                *to == asker && matches!(message, Message::Vouch { seq: 77 } | Message::Nack { seq: 77 })
            })
            .map(|(at, _, message)| (at.since(asked), matches!(message, Message::Vouch { .. })))
            .collect();

        let Config { probe_timeout_min, probe_timeout_max, .. } = self.config;
        let timeout = (self.peers[&target] * TIMEOUT_RTTS).clamp(probe_timeout_min, probe_timeout_max);
        let expected = match (is_known, is_silent) {
            (false, _) => (Duration::ZERO, false),
            (true, true) => (timeout, false),
            (true, false) => (self.peers[&target], true),
        };
        let is_expected = matches!(reported[..], [(after, vouched)]
            if vouched == expected.1 && after.abs_diff(expected.0) <= Duration::from_micros(300));
        check!(is_expected, reported, expected)
    }

    /// A helper answers the requests beyond its limit with a nack at once.
    fn check_indirect_limit(&mut self, draw: &mut Draw) -> Checked {
        let target = self.any(draw);
        let asker = self.any(draw);
        self.silent.insert(target);
        self.outbox.clear();
        let too_many = draw.index(3);
        for seq in 0..INDIRECT_PROBES_MAX + too_many {
            let seq = u32::try_from(seq).unwrap_or(0);
            self.server.handle_message(asker, Via::Stream, Message::PingReq { seq, target }, self.now);
        }
        self.run_for(Duration::ZERO);
        let refused = self.outbox.iter().filter(|(.., message)| matches!(message, Message::Nack { .. })).count();
        let asked = INDIRECT_PROBES_MAX + too_many;
        check!(refused == too_many, asked, refused, too_many)
    }

    /// A leave is announced over both transports.
    fn check_leave(&mut self, draw: &mut Draw) -> Checked {
        let retire = draw.chance(500);
        self.outbox.clear();
        self.server.leave(retire, self.now);
        let begins = self.now;
        self.run_for(self.config.leave_timeout);
        for peer in self.peers.keys() {
            let actual = |(at, to, message): &&(Instant, NodeId, Message)| {
                *at == begins && to == peer && matches!(message, Message::Leave { retired, .. } if *retired == retire)
            };
            let times = self.outbox.iter().filter(actual).count();
            check!(times == 2, peer, times)?;
        }
        let me = self.server.me();
        check!(self.has_left && me.status == Status::Left && me.durable != retire, me)?;
        self.outbox.clear();
        self.run_for(Duration::from_secs(20));
        check!(self.pings().next().is_none())
    }

    /// The server tells a suspect of the suspicion. A higher incarnation then makes the suspect alive for good.
    fn check_refutation(&mut self, draw: &mut Draw, silent: NodeId) -> Checked {
        let is_accused = |(_, to, message): &(Instant, NodeId, Message)| {
            let Message::Gossip { updates } = message else { return false };
            *to == silent && updates.iter().any(|update| update.node() == silent)
        };
        check!(self.outbox.iter().any(is_accused), silent)?;

        let earliest = self.config.suspicion_min;
        self.run_for(Duration::from_millis(draw.between(0, 3_000)).min(earliest));
        self.silent.clear();
        let record = self.server.member(&silent).ok_or("unknown member")?.record;
        let incarnation = Incarnation { refutations: record.incarnation.refutations + 1, ..record.incarnation };
        let denial = Update::Brief { node: silent, boot: record.boot, incarnation, standing: Standing::ALIVE };
        self.changes.clear();
        self.server.handle_message(silent, Via::Datagram, Message::Gossip { updates: vec![denial] }, self.now);
        self.run_for(earliest * self.config.suspicion_max_factor * 2);
        let reported: Vec<(NodeId, Status)> = self.changes.iter().map(|(_, node, to)| (*node, *to)).collect();
        check!(reported == [(silent, Status::Alive)], silent, reported)
    }

    pub(super) fn pings(&self) -> impl Iterator<Item = (Instant, NodeId)> {
        let pings = self.outbox.iter().filter(|(.., message)| matches!(message, Message::Ping { .. }));
        pings.map(|(at, to, _)| (*at, *to))
    }

    fn ping_reqs(&self) -> Vec<(Instant, NodeId)> {
        let ping_reqs = self.outbox.iter().filter(|(.., message)| matches!(message, Message::PingReq { .. }));
        ping_reqs.map(|(at, to, _)| (*at, *to)).collect()
    }

    /// When the server first suspected `member`.
    fn suspected_at(&self, member: NodeId) -> Option<Instant> {
        self.changes.iter().find(|(_, node, to)| *node == member && *to == Status::Suspect).map(|(at, ..)| *at)
    }

    /// A silent member is probed indirectly, then suspected. Returns the time of the suspicion.
    fn check_suspicion(&mut self, silent: NodeId) -> Result<Instant, String> {
        let turns = self.turns_for(2) + 1;
        let latest = self.now + self.config.probe_interval * u32::try_from(turns).unwrap_or(0);
        while self.suspected_at(silent).is_none() && self.now < latest {
            self.run_until(self.now + Duration::from_millis(10));
        }
        let at = self
            .suspected_at(silent)
            .ok_or_else(|| format!("{silent} is silent, and not suspected after {turns} turns"))?;

        let (pinged, _) = self.pings().find(|(_, to)| *to == silent).ok_or("suspected without a probe")?;
        let Config { probe_timeout_min, probe_timeout_max, indirect_probes, .. } = self.config;
        let direct = (self.peers[&silent] * TIMEOUT_RTTS).clamp(probe_timeout_min, probe_timeout_max);
        let near =
            |at: Instant, expected: Instant| at.since(expected).max(expected.since(at)) <= Duration::from_micros(300);

        let ping_reqs = self.ping_reqs();
        let helpers: BTreeSet<NodeId> = ping_reqs.iter().map(|(_, to)| *to).collect();
        let expected = indirect_probes.min(self.peers.len() - 1);
        check!(
            helpers.len() == expected && ping_reqs.len() == expected && !helpers.contains(&silent),
            ping_reqs,
            silent,
            expected
        )?;
        check!(ping_reqs.iter().all(|(at, _)| near(*at, pinged + direct)), silent, pinged, ping_reqs, direct)?;
        let indirect = probe_timeout_max + direct;
        let expected = pinged + direct + indirect;
        check!(near(at, expected), silent, at, expected)?;

        self.check_sole_accuser(silent)?;
        Ok(at)
    }

    /// The evidence against `silent` names only this server and its unanswered probe.
    fn check_sole_accuser(&self, silent: NodeId) -> Checked {
        let me = self.server.me().record.node;
        let actual = self.evidence.as_ref();
        let has_evidence = |actual: &Accusation| actual.unanswered == [me] && actual.refused.is_empty();
        let is_alone = |actual: &Evidence| actual.by() == Some(me) && actual.witnesses().all(|witness| witness == me);
        let shown = self.server.accusation(&silent);
        check!(shown == (Some(me), false), silent, shown)?;
        let counted = self.server.stats().suspicions;
        check!(counted == 1, counted)?;
        check!(
            actual.is_some_and(is_alone) && actual.and_then(Evidence::accusation).is_some_and(has_evidence),
            silent,
            actual
        )
    }

    /// Nacks keep local health intact, so the probe interval never changes.
    fn check_pace(&self) -> Checked {
        let pauses = || self.turns.windows(2).map(|turns| turns[1].since(turns[0]));
        let irregular = pauses().find(|pause| *pause != self.config.probe_interval);
        check!(irregular.is_none() && pauses().len() > self.peers.len(), irregular)
    }

    /// Confirmations shorten a suspicion, and the failure is gossiped.
    fn check_failure(&mut self, draw: &mut Draw, silent: NodeId, suspected: Instant) -> Checked {
        let live = self.peers.len() + 1;
        let wanted = self.config.suspicion_confirmations.min(live - 2);
        let others: Vec<NodeId> = self.peers.keys().copied().filter(|peer| *peer != silent).collect();
        let accusers = others.iter().take(draw.index(wanted + 2));
        let mut confirmed = 0;
        for accuser in accusers {
            let update = self.accusation(silent, *accuser, false).ok_or("unknown member")?;
            // A duplicate counts once.
            let updates = vec![update.clone(), update];
            self.schedule(
                *accuser,
                Via::Stream,
                Message::Gossip { updates },
                Duration::from_millis(draw.between(1, 900)),
            );
            confirmed += 1;
        }

        // The timeout shrinks from `most` to `least` with the logarithm of the confirmations.
        #[expect(clippy::cast_precision_loss, reason = "clusters are small")]
        let log = |number: usize| (number as f64).ln();
        let least = self.config.suspicion_min.mul_f64(log(live.max(10)) / log(10));
        let most = least * self.config.suspicion_max_factor;
        let shrunk = (log(confirmed.min(wanted) + 1) / log(wanted + 1)).min(1.0);
        let mut lasts = most - (most - least).mul_f64(shrunk);
        if draw.chance(300) {
            // A late message extends the suspicion once.
            let late = Message::Ping { seq: 1, view: [0; 8], updates: Vec::new() };
            self.schedule(silent, Via::Datagram, late, Duration::from_millis(draw.between(1, 900)));
            lasts += EXTENSION;
        }

        let tolerance = most * LOG_ERROR_PER_MILLE / 1000;
        self.run_until(suspected + lasts + tolerance);
        let failed = self.changes.iter().find(|(_, node, to)| (*node, *to) == (silent, Status::Failed));
        let after = failed.map(|(at, ..)| at.since(suspected));
        check!(after.is_some_and(|after| after + tolerance >= lasts), live, confirmed, after, lasts)?;

        self.check_failure_gossip(silent, live)
    }

    /// The server retransmits the failure as often as a cluster of `live` members requires.
    fn check_failure_gossip(&mut self, silent: NodeId, live: usize) -> Checked {
        self.run_until(self.now + Duration::from_secs(10));
        let carries_failure = |message: &Message| {
            let (Message::Ping { updates, .. } | Message::Gossip { updates } | Message::Ack { updates, .. }) = message
            else {
                return false;
            };
            updates.iter().any(|update| update.node() == silent && update.standing().status == Status::Failed)
        };

        // Every ping to the failed member also carries the update.
        let (itself, others): (Vec<_>, Vec<_>) =
            self.outbox.iter().filter(|(.., message)| carries_failure(message)).partition(|(_, to, _)| *to == silent);
        let limit = RETRANSMITS_MIN.max(RETRANSMITS_PER_DIGIT * live.to_string().len());
        check!(others.len() <= limit && others.len() + itself.len() >= limit, others.len(), silent, itself.len(), limit)
    }
}
