//! The member table follows from the updates received, and two tables agree after a sync. No timers fire.
//!
//! Two servers receive random gossip and force-leaves about members that exist only in that gossip. After each step, a
//! server's table must equal a model. Then the two sync their tables, and finally one restarts.
//!
//! A member is *live* while it is alive or suspect, and *gone* once it has failed or left. An update is *expired* if
//! its member has been gone for the whole retention. A server then *forgets* the member, and ignores further reports
//! that this version of it is gone.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use knot_engine::membership::{
    Action, BUCKETS, Closed, Config, ForceLeaveError, Membership, Message, Record, Route, Standing, Status, Update, Via,
};
use knot_engine::{Address, Boot, Faults, Incarnation, Instant, NodeId, Random};

use crate::components::{Checked, check};
use crate::draw::Draw;

/// Each node has a number, from which its id and record derive. The subjects of the gossip have those below this.
const MEMBERS: usize = 9;
/// The numbers of the two servers under test.
const SERVERS: [usize; 2] = [100, 101];
/// The lowest number of the nodes that send the gossip. They are in no table.
const FIRST_SENDER: usize = 200;
const STEPS: usize = 60;
const ABOUT_SELF_PER_MILLE: u64 = 60;
const EXPIRED_PER_MILLE: u64 = 80;
const FORCE_LEAVE_PER_MILLE: u64 = 50;
const ZONES: [&str; 2] = ["au", "gb"];
/// Late enough to subtract any age from.
pub(super) const BEGIN: Instant = Instant::from_micros(1_000_000_000_000);

type Version = (Incarnation, Boot);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Entry {
    record: Arc<Record>,
    status: Status,
    retired: bool,
    since: Instant,
}

/// The state machine under test, beside the model of its table.
struct Server {
    machine: Membership,
    /// The incarnation that the model expects the server itself to have.
    incarnation: Incarnation,
    model: BTreeMap<NodeId, Entry>,
    forgotten: Vec<(NodeId, Version)>,
    /// The last status emitted for each member.
    reported: BTreeMap<NodeId, Status>,
}

pub(super) fn run(draw: &mut Draw) -> Checked {
    let mut now = BEGIN;
    let mut servers = SERVERS.map(|number| Server::new(draw, record(number, 1, 0), now));
    for _ in 0..STEPS {
        now = now + Duration::from_millis(draw.between(0, 4_000));
        let at = draw.index(2);
        if draw.chance(FORCE_LEAVE_PER_MILLE) {
            servers[at].force_leave_random(draw, now)?;
        } else {
            servers[at].gossip(draw, now)?;
        }
        servers[at].check(now)?;
    }
    check_sync(&mut servers, now)?;

    check_restart(draw, servers, now)
}

/// A restarted server restores its table, suspects the members that were live, and agrees with its peer after a sync.
fn check_restart(draw: &mut Draw, servers: [Server; 2], now: Instant) -> Checked {
    let [first, mut other] = servers;
    let known = sorted(first.machine.persistent());
    // The start counter includes starts that were skipped to refute gossip.
    let start = 1 + usize::try_from(first.incarnation.starts).unwrap_or(0);
    let mut restarted = Server::new(draw, record(SERVERS[0], start, 0), now);
    restarted.machine.restore(known.clone(), now);
    let recalled = sorted(restarted.machine.persistent());
    check!(recalled == known, known, recalled)?;
    for (record, status, _) in known {
        let shown = restarted.machine.member(&record.node).map(|member| member.status);
        let expected = if is_live(status) { Status::Suspect } else { status };
        check!(shown == Some(expected), record.node, status, shown)?;
    }

    other.machine.on_session_closed(id_of(&restarted), Closed::Reset, now);
    exchange_messages([&mut restarted, &mut other], now);
    let views = [&restarted, &other].map(|server| server.machine.view_hash());
    check!(views[0] == views[1])
}

fn sorted<T: Ord>(mut list: Vec<T>) -> Vec<T> {
    list.sort_unstable();
    list
}

fn id_of(server: &Server) -> NodeId {
    server.machine.me().record.node
}

impl Server {
    fn new(draw: &mut Draw, me: Record, now: Instant) -> Self {
        let incarnation = me.incarnation;
        let random = Random::new(&draw.bytes(), "membership");
        let machine = Membership::new(Config::default(), me, random, Faults::default(), now);
        Self { machine, incarnation, model: BTreeMap::new(), forgotten: Vec::new(), reported: BTreeMap::new() }
    }

    /// Delivers random updates, as gossip or on a ping. The answer to a ping must show the hash of the updated table.
    fn gossip(&mut self, draw: &mut Draw, now: Instant) -> Checked {
        let from = node(FIRST_SENDER + draw.index(3));
        let mut updates = Vec::new();
        for _ in 0..1 + draw.index(2) {
            let update = self.random_update(draw);
            self.apply_to_model(&update, now);
            updates.push(update);
        }
        if draw.chance(500) {
            self.machine.handle_message(from, Via::Stream, Message::Gossip { updates }, now);
            return Ok(());
        }

        let seq = u32::try_from(draw.index(1_000)).unwrap_or(0);
        self.machine.handle_message(from, Via::Stream, Message::Ping { seq, view: [0; 8], updates }, now);
        let view = self.machine.view_hash().to_le_bytes();
        let answers = |action: &Action| {
            matches!(action, Action::Send { to, message: Message::Ack { seq: of, view: shown, .. }, .. }
                if *to == from && *of == seq && *shown == view)
        };
        let actions = self.take_actions();
        check!(actions.iter().any(answers), actions)
    }

    fn force_leave_random(&mut self, draw: &mut Draw, now: Instant) -> Checked {
        let subject = node(draw.index(MEMBERS));
        let force = draw.chance(500);
        let expected = match self.model.get_mut(&subject) {
            None => Err(ForceLeaveError::Unknown),
            Some(held) if is_live(held.status) && !force => Err(ForceLeaveError::Alive),
            Some(held) => {
                held.since = if held.status == Status::Left { held.since } else { now };
                held.status = Status::Left;
                held.retired = true;
                Ok(())
            }
        };
        let reported = self.machine.force_leave(&subject, force, now);
        check!(reported == expected, subject, reported, expected)?;
        let itself = self.machine.force_leave(&id_of(self), force, now);
        check!(itself == Err(ForceLeaveError::Myself), itself)
    }

    fn random_update(&self, draw: &mut Draw) -> Update {
        if draw.chance(ABOUT_SELF_PER_MILLE) {
            return self.random_update_about_self(draw);
        }

        let start = 1 + draw.index(2);
        let record = Arc::new(record(draw.index(MEMBERS), start, u32::try_from(draw.index(3)).unwrap_or(0)));
        let status = *draw.pick(&[Status::Alive, Status::Alive, Status::Suspect, Status::Failed, Status::Left]);
        let config = Config::default();
        let (retention, retired) = match status {
            Status::Alive | Status::Suspect => (None, false),
            Status::Failed => (Some(config.failed_retention), false),
            Status::Left => (Some(config.left_retention), draw.chance(400)),
        };

        // An expired update that supersedes an entry would need a timer to remove it, so avoid that case.
        let may_be_superseded = |held: &Entry| held.version() != version(&record) || is_live(held.status);
        let may_supersede = self.model.get(&record.node).is_some_and(may_be_superseded);
        let age_s = match retention {
            Some(retention) if !may_supersede && draw.chance(EXPIRED_PER_MILLE) => retention.as_secs(),
            Some(retention) => *draw.pick(&[0, 7, retention.as_secs() / 2]),
            None => 0,
        };

        let accuser = draw.chance(500).then(|| node(FIRST_SENDER));
        let age_s = u32::try_from(age_s).unwrap_or(0);
        let standing = Standing { status, retired, refused: false, accuser, age_s };
        if draw.chance(700) {
            return Update::Full { record, standing };
        }
        Update::Brief { node: record.node, boot: record.boot, incarnation: record.incarnation, standing }
    }

    fn random_update_about_self(&self, draw: &mut Draw) -> Update {
        let Incarnation { starts, refutations } = self.incarnation;
        let refutations = *draw.pick(&[refutations, refutations.saturating_add(3), u32::MAX]);
        let me = Record::clone(&self.machine.me().record);
        let record = Arc::new(Record { incarnation: Incarnation { starts, refutations }, ..me });
        let status = *draw.pick(&[Status::Alive, Status::Suspect, Status::Failed]);
        Update::Full { record, standing: Standing { status, ..Standing::ALIVE } }
    }

    /// A server outbids gossip that accuses its current incarnation, or that claims a later one.
    fn refute_in_model(&mut self, incarnation: Incarnation, status: Status) {
        let accused = status != Status::Alive;
        if incarnation > self.incarnation || accused && incarnation == self.incarnation {
            self.incarnation = match incarnation.refutations.checked_add(1) {
                Some(refutations) => Incarnation { refutations, ..incarnation },
                None => Incarnation { starts: incarnation.starts + 1, refutations: 0 },
            };
        }
    }

    /// Predicts the effect of `update` on the member table.
    fn apply_to_model(&mut self, update: &Update, now: Instant) {
        let standing = update.standing();
        let (incarnation, boot) = update.version();
        if update.node() == self.machine.me().record.node {
            self.refute_in_model(incarnation, standing.status);
            return;
        }

        // A brief update applies only to a known record from the same start of the member.
        let held = self.model.get(&update.node());
        let record = match update {
            Update::Full { record, .. } => Arc::clone(record),
            Update::Brief { .. } => {
                let same =
                    |held: &&Entry| held.record.boot == boot && held.record.incarnation.starts == incarnation.starts;
                let Some(held) = held.filter(same) else { return };
                Arc::new(Record { incarnation, ..Record::clone(&held.record) })
            }
        };

        // A later version wins. Within one version, the worse status wins.
        let is_expired = is_expired(standing);
        if let Some(held) = held {
            let old = held.version();
            let new = version(&record);
            if is_expired && is_gone(held.status) && old == new {
                self.forget(update.node());
                return;
            }
            let is_worse = (standing.status, standing.retired) > (held.status, held.retired);
            if new < old || new == old && !is_worse {
                return;
            }
        } else if is_expired || (is_gone(standing.status) && self.has_forgotten(update)) {
            return;
        }

        let ago = Duration::from_secs(u64::from(standing.age_s));
        let since = match held {
            Some(held) if held.status == standing.status => held.since,
            _ => Instant::from_micros(now.as_micros() - u64::try_from(ago.as_micros()).unwrap_or(0)),
        };
        let entry = Entry { record, status: standing.status, retired: standing.retired, since };
        self.model.insert(update.node(), entry);
    }

    fn forget(&mut self, node: NodeId) {
        if let Some(held) = self.model.remove(&node) {
            self.forgotten.push((node, held.version()));
        }
    }

    fn has_forgotten(&self, update: &Update) -> bool {
        let is_same = |(node, version): &(NodeId, Version)| *node == update.node() && *version >= update.version();
        !self.model.contains_key(&update.node()) && self.forgotten.iter().any(is_same)
    }

    /// The whole model, as the updates that a sync would send.
    fn model_as_updates(&self, now: Instant) -> Vec<Update> {
        let as_update = |entry: &Entry| {
            let age_s =
                if is_gone(entry.status) { u32::try_from(now.since(entry.since).as_secs()).unwrap_or(0) } else { 0 };
            let standing = Standing { status: entry.status, retired: entry.retired, age_s, ..Standing::ALIVE };
            Update::Full { record: Arc::clone(&entry.record), standing }
        };
        self.model.values().map(as_update).collect()
    }

    /// Takes the machine's actions, and notes the statuses that they report.
    fn take_actions(&mut self) -> Vec<Action> {
        let actions: Vec<Action> = std::iter::from_fn(|| self.machine.poll_action()).collect();
        for action in &actions {
            if let Action::Changed { node, to, .. } = action {
                self.reported.insert(*node, *to);
            } else if let Action::Reaped { record, .. } = action {
                self.reported.remove(&record.node);
            }
        }
        actions
    }

    /// Compares the table, the reported statuses and the counts by zone with the model.
    fn check(&mut self, now: Instant) -> Checked {
        self.take_actions();
        let me = &self.machine.me().record;
        check!(me.incarnation == self.incarnation, me.incarnation, self.incarnation)?;

        // The first member is the server itself.
        let members = self.machine.members().skip(1).map(|member| {
            let entry =
                Entry { record: member.record, status: member.status, retired: !member.durable, since: member.since };
            (entry.record.node, entry)
        });
        let members: BTreeMap<NodeId, Entry> = members.collect();
        check!(members == self.model, now, members, self.model)?;
        let statuses: BTreeMap<NodeId, Status> = members.iter().map(|(node, entry)| (*node, entry.status)).collect();
        check!(self.reported == statuses, self.reported, statuses)?;

        let live = |entry: &&Entry| is_live(entry.status);
        let mut zones: BTreeMap<&str, usize> = BTreeMap::new();
        for entry in members.values().filter(live) {
            *zones.entry(&entry.record.zone).or_default() += 1;
        }
        let counted: BTreeMap<&str, usize> = self.machine.zones().collect();
        check!(counted == zones, counted, zones)
    }
}

/// After a sync, both tables have the same hash, and each equals its model.
fn check_sync(servers: &mut [Server; 2], now: Instant) -> Checked {
    // In the model, each server applies the other's entries. A gone member that one has forgotten, the other forgets
    // too.
    let received = [servers[1].model_as_updates(now), servers[0].model_as_updates(now)];
    for (at, updates) in received.into_iter().enumerate() {
        for update in updates {
            if is_gone(update.standing().status) && servers[at].has_forgotten(&update) {
                servers[1 - at].forget(update.node());
            } else {
                servers[at].apply_to_model(&update, now);
            }
        }
    }

    let [one, other] = servers;
    exchange_messages([&mut *one, &mut *other], now);
    let hashes = [&*one, &*other].map(|server| server.machine.view_hash());
    check!(hashes[0] == hashes[1])?;

    for (server, peer) in [(&*one, &*other), (&*other, &*one)] {
        // A sync does not distinguish alive from suspect.
        let shown = |node: &NodeId| {
            let member = server.machine.member(node)?;
            Some((version(&member.record), member.status.max(Status::Suspect), !member.durable))
        };
        let expected = |entry: &Entry| Some((entry.version(), entry.status.max(Status::Suspect), entry.retired));
        if let Some((node, entry)) = server.model.iter().find(|(node, entry)| shown(node) != expected(entry)) {
            return Err(format!("after a sync, {node} is {:?}, expected {:?}", shown(node), expected(entry)));
        }
        check!(server.machine.is_alive(&id_of(peer)))?;
        // The model has neither the server itself nor its peer.
        let known = server.machine.known();
        check!(known == server.model.len() + 2, known, server.model)?;
    }
    Ok(())
}

/// Connects two servers, and forwards their stream messages until both are silent.
fn exchange_messages(servers: [&mut Server; 2], now: Instant) {
    let ids = [0, 1].map(|at: usize| id_of(servers[at]));
    for at in [0, 1] {
        servers[at].machine.on_session_opened(ids[1 - at], Route::Accepted, now);
    }
    loop {
        let mut is_silent = true;
        for at in [0, 1] {
            for action in servers[at].take_actions() {
                if let Action::Send { to, via: Via::Stream, message } = action
                    && to == ids[1 - at]
                {
                    is_silent = false;
                    servers[1 - at].machine.handle_message(ids[at], Via::Stream, message, now);
                }
            }
        }
        if is_silent {
            return;
        }
    }
}

impl Entry {
    fn version(&self) -> Version {
        version(&self.record)
    }
}

fn version(record: &Record) -> Version {
    (record.incarnation, record.boot)
}

fn is_live(status: Status) -> bool {
    status <= Status::Suspect
}

fn is_gone(status: Status) -> bool {
    !is_live(status)
}

fn is_expired(standing: &Standing) -> bool {
    let config = Config::default();
    let age = Duration::from_secs(u64::from(standing.age_s));
    match standing.status {
        Status::Alive | Status::Suspect => false,
        Status::Failed => age >= config.failed_retention,
        Status::Left => age >= config.left_retention,
    }
}

fn node(number: usize) -> NodeId {
    let hash = blake3::hash(&number.to_le_bytes());
    NodeId(*hash.as_bytes().first_chunk().expect("a hash is longer than an id"))
}

/// Opens a session from `subject`, which introduces itself.
pub(super) fn connect(server: &mut Membership, subject: &Arc<Record>) {
    server.on_session_opened(subject.node, Route::Accepted, BEGIN);
    server.handle_message(subject.node, Via::Stream, digest(subject), BEGIN);
}

pub(super) fn digest(subject: &Arc<Record>) -> Message {
    Message::SyncDigest { record: Arc::clone(subject), answer: false, buckets: vec![0; BUCKETS] }
}

/// The record of the node with this number, in its `start`th run.
pub(super) fn record(number: usize, start: usize, refutations: u32) -> Record {
    let name = format!("n{number}");
    Record {
        node: node(number),
        boot: Boot(node(1_000 * start + number).0),
        incarnation: Incarnation { starts: u32::try_from(start).unwrap_or(0), refutations },
        zone: ZONES[number % ZONES.len()].to_owned(),
        addresses: vec![Address(format!("{name}.start-{start}:7000").into())],
        version: "1".to_owned(),
        url: String::new(),
        name,
    }
}
