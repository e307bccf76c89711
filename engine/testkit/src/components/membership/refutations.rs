//! Refutation, fencing, view comparison, and the rate limits on each.

use std::sync::Arc;
use std::time::Duration;

use knot_engine::membership::{
    Action, Config, Membership, Message, Record, STARTS_SKIPPED_MAX, Standing, Status, UPDATES_MAX, Update, Via,
};
use knot_engine::{Boot, Faults, Incarnation, Instant, NodeId, Random};

use super::table::{BEGIN, connect, digest, record};
use crate::components::{Checked, check};
use crate::draw::Draw;

const PEERS: usize = 4;
const REMIND: Duration = Duration::from_millis(200);
/// Consecutive view mismatches that trigger a sync.
const DIFFER: usize = 3;
const COMPARE: Duration = Duration::from_secs(2);
/// How many foreign boots of itself a server tracks.
const STARTS: usize = 64;
const RISES: usize = 3;

struct Exchange {
    server: Membership,
    peer: Arc<Record>,
    now: Instant,
    transports: usize,
}

pub(super) fn run(draw: &mut Draw) -> Checked {
    let mut exchange = Exchange::new(draw);
    match draw.index(10) {
        9 => exchange.check_invalid(),
        8 => exchange.check_beyond_reach(draw),
        7 => exchange.check_unknown_start(draw),
        6 => exchange.check_stuck(draw),
        5 => exchange.check_name_clash(),
        0 => exchange.check_duplicate(draw),
        1 => exchange.check_accused(draw),
        2 => exchange.check_refutation(draw),
        3 => exchange.check_views(draw),
        _ => exchange.check_own_record(draw),
    }
}

impl Exchange {
    fn new(draw: &mut Draw) -> Self {
        let random = Random::new(&draw.bytes(), "membership");
        let mut server = Membership::new(Config::default(), record(500, 1, 0), random, Faults::default(), BEGIN);
        let peers: Vec<Arc<Record>> = (1..=PEERS).map(|number| Arc::new(record(500 + number, 1, 0))).collect();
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

    fn count_about(&self, of: NodeId, replies: &[Message]) -> usize {
        let tells = |message: &&Message| matches!(message, Message::Gossip { updates } if updates.iter().any(|update| update.node() == of));
        replies.iter().filter(tells).count()
    }

    /// Waits for `time` or one microsecond less. Returns true in the first case.
    fn wait_for(&mut self, draw: &mut Draw, time: Duration) -> bool {
        let is_over = draw.chance(500);
        self.now = self.now + if is_over { time } else { time - Duration::from_micros(1) };
        is_over
    }

    /// Another boot that keeps outbidding this one is a duplicate process. The lower boot is fenced.
    fn check_duplicate(&mut self, draw: &mut Draw) -> Checked {
        let others = *draw.pick(&[0, STARTS - 1, STARTS]);
        let is_higher = draw.chance(700);
        let duplicate = Boot([if is_higher { 0xff } else { 0 }; 16]);
        let remembered: Vec<Boot> =
            (0..others).map(|_| Boot(draw.bytes()[..16].try_into().unwrap_or([1; 16]))).collect();
        let rises = std::iter::repeat_n(duplicate, RISES + 3);
        let mut times = 0;
        for boot in remembered.into_iter().chain(rises) {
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
            let is_expected = times == RISES + 1 && is_higher && others < STARTS;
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
        let accuser = record(502, 1, 0).node;
        let standing = Standing { status: Status::Suspect, accuser: Some(accuser), ..Standing::ALIVE };
        let update = Update::Full { record: Arc::clone(&accused), standing };
        let replies = self.send(accuser, Message::Gossip { updates: vec![update] });
        let actual = self.count_about(accused.node, &replies);
        check!(actual == self.transports, actual, self.transports)?;
        for _ in 0..3 {
            let expected = if self.wait_for(draw, REMIND) { self.transports } else { 0 };
            let replies = self.send(accused.node, Message::Nack { seq: 1 });
            let actual = self.count_about(accused.node, &replies);
            check!(actual == expected, actual, expected)?;
            if expected == 0 {
                self.now = self.now + REMIND;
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
        let denials = |exchange: &Self, replies: &[Message]| exchange.count_about(me.node, replies);
        self.check_reminds(draw, accuse, self.transports, denials).map(drop)
    }

    /// Repeats a message and checks that replies are rate-limited. Returns how often it was sent.
    fn check_reminds(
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
            if !is_expected {
                self.now = self.now + REMIND;
                times += 1;
                self.send(self.peer.node, send());
            }
            is_expected = self.wait_for(draw, REMIND);
        }
        Ok(times)
    }

    /// A claim too high to outbid is answered with the server's own record.
    fn check_beyond_reach(&mut self, draw: &mut Draw) -> Checked {
        let me = Arc::clone(&self.server.me().record);
        let incarnation = Incarnation { starts: me.incarnation.starts + STARTS_SKIPPED_MAX, refutations: u32::MAX };
        let boot = if draw.chance(500) { me.boot } else { Boot([0xff; 16]) };
        let claim = Record { boot, incarnation, ..Record::clone(&me) };
        let send = || Message::Gossip { updates: vec![alive(claim.clone())] };
        let is_digest = |message: &&Message| matches!(message, Message::SyncDigest { answer: false, .. });
        let claims = self.check_reminds(draw, send, 1, |_, replies| replies.iter().filter(is_digest).count())?;
        self.check_disowned(claims)?;
        let reported = self.server.me().record.incarnation;
        check!(reported == me.incarnation, me.incarnation, reported)
    }

    /// After gossip about a later, unknown boot, one view mismatch triggers a sync.
    fn check_unknown_start(&mut self, draw: &mut Draw) -> Checked {
        self.now = self.now + COMPARE;
        let other = record(502, 1, 0);
        let is_later = draw.chance(500);
        let incarnation = Incarnation { starts: if is_later { 2 } else { 0 }, refutations: 0 };
        let update = Update::Brief { node: other.node, boot: Boot([9; 16]), incarnation, standing: Standing::ALIVE };
        self.send(self.peer.node, Message::Gossip { updates: vec![update] });
        let view = (self.server.view_hash() ^ 1).to_le_bytes();
        let replies = self.send(self.peer.node, Message::Ping { seq: 1, view, updates: Vec::new() });
        let compares = replies.iter().any(|message| matches!(message, Message::SyncDigest { answer: true, .. }));
        check!(compares == is_later, incarnation, compares)
    }

    /// A stream that stayed silent during a suspicion is closed once a datagram arrives.
    fn check_stuck(&mut self, draw: &mut Draw) -> Checked {
        self.send(self.peer.node, Message::Nack { seq: 1 });
        self.now = self.now + REMIND;
        let peer = Arc::clone(&self.peer);
        let accuser = record(502, 1, 0).node;
        let standing = Standing { status: Status::Suspect, accuser: Some(accuser), ..Standing::ALIVE };
        let update = Update::Full { record: Arc::clone(&peer), standing };
        self.send(accuser, Message::Gossip { updates: vec![update] });
        let speaks = draw.chance(300);
        if speaks {
            self.now = self.now + REMIND;
            self.send(peer.node, Message::Nack { seq: 1 });
        }
        let is_long = self.wait_for(draw, Config::default().cross_zone_timeout_max + Duration::from_micros(1));
        let incarnation = Incarnation { refutations: 1, ..peer.incarnation };
        let denial = Message::Gossip { updates: vec![alive(Record { incarnation, ..Record::clone(&peer) })] };
        self.server.handle_message(peer.node, Via::Datagram, denial, self.now);
        let closes = Action::Disconnect { peer: peer.node };
        let is_closed = std::iter::from_fn(|| self.server.poll_action()).any(|action| action == closes);
        check!(is_closed == (is_long && !speaks), is_long, speaks, is_closed)
    }

    /// A duplicate name is reported on join and rejoin, but not on each refutation.
    fn check_name_clash(&mut self) -> Checked {
        connect(&mut self.server, &Arc::new(record(601, 1, 0)));
        let mut other = Record { name: self.peer.name.clone(), ..record(600, 1, 0) };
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

    fn check_views(&mut self, draw: &mut Draw) -> Checked {
        let mut differ = 0;
        let mut compared: Option<Instant> = None;
        for _ in 0..40 {
            let step = *draw.pick(&[Duration::ZERO, Duration::from_millis(700), COMPARE / 2, COMPARE]);
            self.now = self.now + step;
            let differs = draw.chance(850);
            let view = self.server.view_hash() ^ u64::from(differs);
            differ = if differs { differ + 1 } else { 0 };
            let pauses = compared.is_some_and(|compared| self.now.since(compared) < COMPARE);
            let is_expected = differ >= DIFFER && !pauses;
            let before = self.server.stats().syncs;
            let replies =
                self.send(self.peer.node, Message::Ping { seq: 1, view: view.to_le_bytes(), updates: Vec::new() });
            let asks =
                replies.iter().filter(|message| matches!(message, Message::SyncDigest { answer: true, .. })).count();
            check!(asks == usize::from(is_expected), differ, asks)?;
            let counted = self.server.stats().syncs - before;
            check!(counted == asks as u64, asks, counted)?;
            if is_expected {
                differ = 0;
                compared = Some(self.now);
            }
        }
        Ok(())
    }

    /// If gossip overstates a peer's incarnation and the peer does not outbid it, the peer's own record wins.
    fn check_own_record(&mut self, draw: &mut Draw) -> Checked {
        let peer = Arc::clone(&self.peer);
        let other = record(502, 1, 0).node;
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
            let shown = self.count_about(peer.node, &replies);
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
        self.check_disowned(3)?;

        // Gossip about the genuine boot is still accepted.
        let incarnation = Incarnation { refutations: 1, ..peer.incarnation };
        let denial = alive(Record { incarnation, ..Record::clone(&peer) });
        self.send(other, Message::Gossip { updates: vec![denial] });
        self.check_held(incarnation)
    }

    fn check_disowned(&self, expected: u64) -> Checked {
        let counted = self.server.stats().disowned;
        check!(counted == expected, expected, counted)
    }

    fn check_invalid(&mut self) -> Checked {
        let peer = self.peer.node;
        let news =
            |count: usize| Message::Gossip { updates: (0..count).map(|at| alive(record(700 + at, 1, 0))).collect() };
        let foreign = digest(&Arc::new(record(502, 1, 0)));
        for (message, expected) in [(news(UPDATES_MAX + 1), 1), (foreign, 2), (news(UPDATES_MAX), 2)] {
            self.send(peer, message);
            let counted = self.server.stats().invalid;
            check!(counted == expected, expected, counted)?;
        }
        let known = self.server.known();
        let expected = PEERS + 1 + UPDATES_MAX;
        check!(known == expected, known, expected)
    }

    fn check_held(&self, expected: Incarnation) -> Checked {
        let held = self.server.record(&self.peer.node).map(|record| record.incarnation);
        check!(held == Some(expected), held, expected)
    }
}

fn alive(record: Record) -> Update {
    Update::Full { record: Arc::new(record), standing: Standing::ALIVE }
}
