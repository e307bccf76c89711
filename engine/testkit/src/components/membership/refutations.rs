//! Refutation, fencing, view comparison, and the rate limits on each.
//!
//! Each run plays the peers of one server, sends it membership messages, and checks its replies.
//!
//! A server *refutes* a claim about itself by *outbidding* it with a higher incarnation, which counts its starts and
//! refutations. A claim is *disowned* if the member's own record wins although it is lower. A *view* is the hash of a
//! member table; if views keep differing, the server starts a *sync* with a digest. A `Nack` serves as a message that
//! only shows that its sender runs.

use std::sync::Arc;
use std::time::Duration;

use knot_engine::membership::{
    Action, Config, Membership, Message, Record, STARTS_SKIPPED_MAX, Standing, Status, UPDATES_MAX, Update, Via,
};
use knot_engine::{Boot, Faults, Incarnation, Instant, NodeId, Random};

use super::table::{BEGIN, connect, digest, record};
use crate::components::{Checked, check};
use crate::draw::Draw;

/// The number of the server under test. Its peers have the next ones.
const SERVER: usize = 500;
/// A peer besides [`Exchange::peer`].
const OTHER_PEER: usize = SERVER + 2;
/// A member that takes the name of a peer.
const NAMESAKE: usize = 600;
/// The server has not heard of the members from this number on.
const FIRST_UNKNOWN: usize = 700;

const PEERS: usize = 4;
/// The least time between two accusations, or two refutations, sent to one peer.
const RESEND_INTERVAL: Duration = Duration::from_millis(200);
/// Consecutive view mismatches that trigger a sync.
const MISMATCHES_MIN: usize = 3;
/// The least time between two syncs with one peer.
const SYNC_INTERVAL: Duration = Duration::from_secs(2);
/// How many foreign boots of itself a server tracks.
const BOOTS_TRACKED: usize = 64;
/// Another boot counts as a running duplicate once it has outbid the server more often than this.
const OUTBIDS_TOLERATED: usize = 3;

struct Exchange {
    server: Membership,
    /// The peer whose incoming messages the checks see.
    peer: Arc<Record>,
    now: Instant,
    /// 1 if the peers have only streams, and 2 with datagrams. Accusations and refutations use each transport.
    transports: usize,
}

pub(super) fn run(draw: &mut Draw) -> Checked {
    let mut exchange = Exchange::new(draw);
    match draw.index(10) {
        0 => exchange.check_duplicate(draw),
        1 => exchange.check_accused(draw),
        2 => exchange.check_refutation(draw),
        3 => exchange.check_views(draw),
        5 => exchange.check_name_clash(),
        6 => exchange.check_stuck_stream(draw),
        7 => exchange.check_unknown_start(draw),
        8 => exchange.check_claim_too_high(draw),
        9 => exchange.check_invalid(),
        _ => exchange.check_own_record(draw),
    }
}

impl Exchange {
    fn new(draw: &mut Draw) -> Self {
        let random = Random::new(&draw.bytes(), "membership");
        let mut server = Membership::new(Config::default(), first_record(SERVER), random, Faults::default(), BEGIN);
        let peers: Vec<Arc<Record>> = (1..=PEERS).map(|number| Arc::new(first_record(SERVER + number))).collect();
        let transports = 1 + draw.index(2);
        for peer in &peers {
            connect(&mut server, peer);
            if transports > 1 {
                server.on_datagram_verified(peer.node, BEGIN);
            }
        }
        let mut exchange = Self { server, peer: Arc::clone(&peers[0]), now: BEGIN, transports };
        exchange.drain();
        exchange
    }

    fn drain(&mut self) -> Vec<Message> {
        let peer = self.peer.node;
        let actions = std::iter::from_fn(|| self.server.poll_action());
        let sent = actions.filter_map(|action| {
            let Action::Send { to, message, .. } = action else { return None };
            (to == peer).then_some(message)
        });
        sent.collect()
    }

    /// Delivers a message and returns the messages sent to the peer.
    fn send(&mut self, from: NodeId, message: Message) -> Vec<Message> {
        self.server.handle_message(from, Via::Stream, message, self.now);
        self.drain()
    }

    fn count_gossip_about(&self, of: NodeId, replies: &[Message]) -> usize {
        let tells = |message: &&Message| matches!(message, Message::Gossip { updates } if updates.iter().any(|update| update.node() == of));
        replies.iter().filter(tells).count()
    }

    /// Waits for `time` or one microsecond less. Returns true in the first case.
    fn wait_fully_or_almost(&mut self, draw: &mut Draw, time: Duration) -> bool {
        let is_over = draw.chance(500);
        self.now = self.now + if is_over { time } else { time - Duration::from_micros(1) };
        is_over
    }

    /// Another boot that keeps outbidding this one is a duplicate process. The lower boot is fenced.
    fn check_duplicate(&mut self, draw: &mut Draw) -> Checked {
        // Other boots come first. If they fill all slots, the server cannot track the duplicate.
        let others = *draw.pick(&[0, BOOTS_TRACKED - 1, BOOTS_TRACKED]);
        let is_higher = draw.chance(700);
        let duplicate = Boot([if is_higher { 0xff } else { 0 }; 16]);
        let remembered: Vec<Boot> =
            (0..others).map(|_| Boot(draw.bytes()[..16].try_into().unwrap_or([1; 16]))).collect();
        let outbids = std::iter::repeat_n(duplicate, OUTBIDS_TOLERATED + 3);
        let mut times = 0;
        for boot in remembered.into_iter().chain(outbids) {
            let me = Arc::clone(&self.server.me().record);
            let incarnation = Incarnation { refutations: me.incarnation.refutations + 1, ..me.incarnation };
            let update = alive(Record { boot, incarnation, ..Record::clone(&me) });
            self.server.handle_message(
                self.peer.node,
                Via::Stream,
                Message::Gossip { updates: vec![update] },
                self.now,
            );
            times += usize::from(boot == duplicate);
            let fenced = Action::Fenced { boot: duplicate };
            let is_fenced = std::iter::from_fn(|| self.server.poll_action()).any(|action| action == fenced);
            let is_expected = times == OUTBIDS_TOLERATED + 1 && is_higher && others < BOOTS_TRACKED;
            check!(is_fenced == is_expected, others, times, is_higher, is_fenced)?;
            if is_fenced {
                return Ok(());
            }
            let reported = self.server.me().record.incarnation;
            check!(reported > incarnation, incarnation, reported)?;
        }
        Ok(())
    }

    /// A suspect is notified immediately, and reminded when it sends a message.
    fn check_accused(&mut self, draw: &mut Draw) -> Checked {
        let accused = Arc::clone(&self.peer);
        let accuser = first_record(OTHER_PEER).node;
        let standing = Standing { status: Status::Suspect, accuser: Some(accuser), ..Standing::ALIVE };
        let update = Update::Full { record: Arc::clone(&accused), standing };
        let replies = self.send(accuser, Message::Gossip { updates: vec![update] });
        let actual = self.count_gossip_about(accused.node, &replies);
        check!(actual == self.transports, actual, self.transports)?;
        for _ in 0..3 {
            let expected = if self.wait_fully_or_almost(draw, RESEND_INTERVAL) { self.transports } else { 0 };
            let replies = self.send(accused.node, Message::Nack { seq: 1 });
            let actual = self.count_gossip_about(accused.node, &replies);
            check!(actual == expected, actual, expected)?;
            // Trigger a reminder, so that the next wait begins with a full interval.
            if expected == 0 {
                self.now = self.now + RESEND_INTERVAL;
                self.send(accused.node, Message::Nack { seq: 1 });
            }
        }
        Ok(())
    }

    /// A repeated accusation gets the refutation again.
    fn check_refutation(&mut self, draw: &mut Draw) -> Checked {
        let me = Arc::clone(&self.server.me().record);
        let accuse = || {
            let standing = Standing { status: Status::Suspect, ..Standing::ALIVE };
            Message::Gossip { updates: vec![Update::Full { record: Arc::clone(&me), standing }] }
        };
        self.send(self.peer.node, accuse());
        check!(self.server.me().record.incarnation > me.incarnation)?;
        let count_refutations = |exchange: &Self, replies: &[Message]| exchange.count_gossip_about(me.node, replies);
        self.check_rate_limit(draw, accuse, self.transports, count_refutations).map(drop)
    }

    /// Repeats a message and checks that replies are rate-limited. Returns how often it was sent.
    fn check_rate_limit(
        &mut self,
        draw: &mut Draw,
        send: impl Fn() -> Message,
        answers: usize,
        count: impl Fn(&Self, &[Message]) -> usize,
    ) -> Result<u64, String> {
        let mut is_expected = true;
        let mut times = 0;
        for _ in 0..4 {
            times += 1;
            let replies = self.send(self.peer.node, send());
            let actual = count(self, &replies);
            let expected = if is_expected { answers } else { 0 };
            check!(actual == expected, send(), actual, expected)?;
            // Trigger a reply, so that the next wait begins with a full interval.
            if !is_expected {
                self.now = self.now + RESEND_INTERVAL;
                times += 1;
                self.send(self.peer.node, send());
            }
            is_expected = self.wait_fully_or_almost(draw, RESEND_INTERVAL);
        }
        Ok(times)
    }

    /// A claim too high to outbid is answered with the server's own record.
    fn check_claim_too_high(&mut self, draw: &mut Draw) -> Checked {
        let me = Arc::clone(&self.server.me().record);
        let incarnation = Incarnation { starts: me.incarnation.starts + STARTS_SKIPPED_MAX, refutations: u32::MAX };
        let boot = if draw.chance(500) { me.boot } else { Boot([0xff; 16]) };
        let claim = Record { boot, incarnation, ..Record::clone(&me) };
        let send = || Message::Gossip { updates: vec![alive(claim.clone())] };
        let is_digest = |message: &&Message| matches!(message, Message::SyncDigest { answer: false, .. });
        let claims = self.check_rate_limit(draw, send, 1, |_, replies| replies.iter().filter(is_digest).count())?;
        self.check_disowned(claims)?;
        let reported = self.server.me().record.incarnation;
        check!(reported == me.incarnation, me.incarnation, reported)
    }

    /// After gossip about a later, unknown boot, one view mismatch triggers a sync.
    fn check_unknown_start(&mut self, draw: &mut Draw) -> Checked {
        self.now = self.now + SYNC_INTERVAL;
        let other = first_record(OTHER_PEER);
        let is_later = draw.chance(500);
        let incarnation = Incarnation { starts: if is_later { 2 } else { 0 }, refutations: 0 };
        let update = Update::Brief { node: other.node, boot: Boot([9; 16]), incarnation, standing: Standing::ALIVE };
        self.send(self.peer.node, Message::Gossip { updates: vec![update] });
        let view = (self.server.view_hash() ^ 1).to_le_bytes();
        let replies = self.send(self.peer.node, Message::Ping { seq: 1, view, updates: Vec::new() });
        let starts_sync = replies.iter().any(|message| matches!(message, Message::SyncDigest { answer: true, .. }));
        check!(starts_sync == is_later, incarnation, starts_sync)
    }

    /// A stream that stayed silent during a suspicion is closed once a datagram arrives.
    fn check_stuck_stream(&mut self, draw: &mut Draw) -> Checked {
        self.send(self.peer.node, Message::Nack { seq: 1 });
        self.now = self.now + RESEND_INTERVAL;
        let peer = Arc::clone(&self.peer);
        let accuser = first_record(OTHER_PEER).node;
        let standing = Standing { status: Status::Suspect, accuser: Some(accuser), ..Standing::ALIVE };
        let update = Update::Full { record: Arc::clone(&peer), standing };
        self.send(accuser, Message::Gossip { updates: vec![update] });
        let speaks = draw.chance(300);
        if speaks {
            self.now = self.now + RESEND_INTERVAL;
            self.send(peer.node, Message::Nack { seq: 1 });
        }
        let is_long =
            self.wait_fully_or_almost(draw, Config::default().cross_zone_timeout_max + Duration::from_micros(1));
        let incarnation = Incarnation { refutations: 1, ..peer.incarnation };
        let refutation = Message::Gossip { updates: vec![alive(Record { incarnation, ..Record::clone(&peer) })] };
        self.server.handle_message(peer.node, Via::Datagram, refutation, self.now);
        let closes = Action::Disconnect { peer: peer.node };
        let is_closed = std::iter::from_fn(|| self.server.poll_action()).any(|action| action == closes);
        check!(is_closed == (is_long && !speaks), is_long, speaks, is_closed)
    }

    /// A duplicate name is reported on join and rejoin, but not on each refutation.
    fn check_name_clash(&mut self) -> Checked {
        connect(&mut self.server, &Arc::new(first_record(NAMESAKE + 1)));
        let mut other = Record { name: self.peer.name.clone(), ..first_record(NAMESAKE) };
        let steps =
            [(Status::Alive, 1), (Status::Suspect, 0), (Status::Alive, 0), (Status::Failed, 0), (Status::Alive, 1)];
        for (status, expected) in steps {
            other.incarnation.refutations += u32::from(status == Status::Alive);
            let standing = Standing { status, ..Standing::ALIVE };
            let update = Update::Full { record: Arc::new(other.clone()), standing };
            let gossip = Message::Gossip { updates: vec![update] };
            self.server.handle_message(self.peer.node, Via::Stream, gossip, self.now);
            let actual = std::iter::from_fn(|| self.server.poll_action())
                .filter(|action| matches!(action, Action::NameTaken { .. }));
            let actual = actual.count();
            check!(actual == expected, status, actual, expected)?;
        }
        Ok(())
    }

    /// Enough view mismatches in a row start a sync, but at most one in each interval.
    fn check_views(&mut self, draw: &mut Draw) -> Checked {
        let mut mismatches = 0;
        let mut synced_at: Option<Instant> = None;
        for _ in 0..40 {
            let step = *draw.pick(&[Duration::ZERO, Duration::from_millis(700), SYNC_INTERVAL / 2, SYNC_INTERVAL]);
            self.now = self.now + step;
            let differs = draw.chance(850);
            let view = self.server.view_hash() ^ u64::from(differs);
            mismatches = if differs { mismatches + 1 } else { 0 };
            let has_just_synced = synced_at.is_some_and(|synced_at| self.now.since(synced_at) < SYNC_INTERVAL);
            let is_expected = mismatches >= MISMATCHES_MIN && !has_just_synced;
            let before = self.server.stats().syncs;
            let replies =
                self.send(self.peer.node, Message::Ping { seq: 1, view: view.to_le_bytes(), updates: Vec::new() });
            let digests =
                replies.iter().filter(|message| matches!(message, Message::SyncDigest { answer: true, .. })).count();
            check!(digests == usize::from(is_expected), mismatches, digests)?;
            let counted = self.server.stats().syncs - before;
            check!(counted == digests as u64, digests, counted)?;
            if is_expected {
                mismatches = 0;
                synced_at = Some(self.now);
            }
        }
        Ok(())
    }

    /// If gossip overstates a peer's incarnation and the peer does not outbid it, the peer's own record wins.
    fn check_own_record(&mut self, draw: &mut Draw) -> Checked {
        let peer = Arc::clone(&self.peer);
        let other = first_record(OTHER_PEER).node;
        // The number of starts by which the gossip is ahead. With none, it is one refutation ahead.
        let skipped = *draw.pick(&[0, 1, STARTS_SKIPPED_MAX, STARTS_SKIPPED_MAX + 1]);
        let refutations = if skipped == 0 { 1 } else { 0 };
        let incarnation = Incarnation { starts: peer.incarnation.starts + skipped, refutations };
        let boot = if skipped == 0 { peer.boot } else { Boot([7; 16]) };
        let claim = Record { boot, incarnation, ..Record::clone(&peer) };

        let gossip = || Message::Gossip { updates: vec![alive(claim.clone())] };
        self.send(other, gossip());
        self.check_held(if skipped > STARTS_SKIPPED_MAX { peer.incarnation } else { incarnation })?;
        if skipped > STARTS_SKIPPED_MAX {
            return self.check_disowned(1);
        }

        for times in 1..4 {
            let replies = self.send(peer.node, digest(&peer));
            // The first time, a refutation may still be in flight.
            let own_record_wins = skipped > 0 && times > 1;
            let shown = self.count_gossip_about(peer.node, &replies);
            let expected = usize::from(!own_record_wins);
            check!(shown == expected, times, shown)?;
            self.check_held(if own_record_wins { peer.incarnation } else { incarnation })?;
            if own_record_wins {
                self.send(other, gossip());
                self.check_held(peer.incarnation)?;
            }
        }
        if skipped == 0 {
            return self.check_disowned(0);
        }
        // The peer's record has won once, and the server has ignored the repeated gossip twice.
        self.check_disowned(3)?;

        // Gossip about the genuine boot is still accepted.
        let incarnation = Incarnation { refutations: 1, ..peer.incarnation };
        let refutation = alive(Record { incarnation, ..Record::clone(&peer) });
        self.send(other, Message::Gossip { updates: vec![refutation] });
        self.check_held(incarnation)
    }

    fn check_disowned(&self, expected: u64) -> Checked {
        let counted = self.server.stats().disowned;
        check!(counted == expected, expected, counted)
    }

    /// Gossip with too many updates, and a digest with another member's record, are counted as invalid and ignored.
    fn check_invalid(&mut self) -> Checked {
        let peer = self.peer.node;
        let news = |count: usize| Message::Gossip {
            updates: (0..count).map(|at| alive(first_record(FIRST_UNKNOWN + at))).collect(),
        };
        let foreign = digest(&Arc::new(first_record(OTHER_PEER)));
        // Each message comes with the total of invalid ones after it.
        for (message, expected) in [(news(UPDATES_MAX + 1), 1), (foreign, 2), (news(UPDATES_MAX), 2)] {
            self.send(peer, message);
            let counted = self.server.stats().invalid;
            check!(counted == expected, expected, counted)?;
        }
        let known = self.server.known();
        let expected = PEERS + 1 + UPDATES_MAX;
        check!(known == expected, known, expected)
    }

    /// Checks the incarnation that the server holds for the peer.
    fn check_held(&self, expected: Incarnation) -> Checked {
        let held = self.server.record(&self.peer.node).map(|record| record.incarnation);
        check!(held == Some(expected), held, expected)
    }
}

/// The record of a member in its first start, before any refutation.
fn first_record(number: usize) -> Record {
    record(number, 1, 0)
}

fn alive(record: Record) -> Update {
    Update::Full { record: Arc::new(record), standing: Standing::ALIVE }
}
