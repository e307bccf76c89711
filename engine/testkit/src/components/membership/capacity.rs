//! A full member table evicts gossiped entries for connected members. Servers in one process can share records.

use std::sync::Arc;

use knot_engine::membership::{
    Action, Config, MEMBERS_MAX, Membership, Message, Record, Records, Standing, Update, Via,
};
use knot_engine::{Faults, Limits, Random};

use super::table::{BEGIN, connect, record};
use crate::components::{Checked, check};
use crate::draw::Draw;
use crate::node::{TestNode, ZONE};

/// Each of the two slow checks runs for one seed in this many.
const SLOW_CHECK_ONE_IN: u64 = 32;
const SWEEP_PER_MILLE: u64 = 100;
const UPDATES_PER_MESSAGE: usize = 4_096;
/// The most *strangers*, or sessions without a member record, that a server tracks.
const STRANGERS_MAX: usize = 1_024;
/// Enough to trigger a sweep of unused records.
const SWEEP_RECORDS: usize = 1_030;
/// The number of the member that sends all gossip.
const GOSSIPER: usize = 200;

pub(super) fn run(draw: &mut Draw, seed: u64) -> Checked {
    // Configurations are equal only if they use the same set of records.
    let config = Config { records: Records::shared(), ..Config::default() };
    let is_shared = config == config.clone() && config != Config::default();
    check!(is_shared)?;
    let [mut one, mut other] = [100, 101].map(|number| {
        let random = Random::new(&draw.bytes(), "membership");
        Membership::new(config.clone(), member_record(number), random, Faults::default(), BEGIN)
    });

    // Two servers that learn of the same member keep one copy of its record.
    let first = 2_000;
    let shared = if draw.chance(SWEEP_PER_MILLE) { SWEEP_RECORDS } else { 1 };
    for server in [&mut one, &mut other] {
        gossip(server, first..first + shared);
    }
    let node = member_record(first).node;
    let [here, there] = [&one, &other].map(|server| server.member(&node).map(|member| member.record));
    let is_kept_once = here.zip(there).is_some_and(|(here, there)| Arc::ptr_eq(&here, &there));
    check!(is_kept_once)?;

    match seed % SLOW_CHECK_ONE_IN {
        5 => check_full(&mut one),
        13 => check_strangers(draw),
        _ => Ok(()),
    }
}

/// The server tracks a limited number of sessions without a member record.
fn check_strangers(draw: &mut Draw) -> Checked {
    let mut server = TestNode::shuffled(draw, Limits::default());
    for _ in 0..STRANGERS_MAX + 3 {
        let (identity, _) = server.new_peer(ZONE);
        server.accept(identity);
    }
    server.settle();
    let known = server.depth("strangers");
    check!(known == Some(STRANGERS_MAX), known)
}

/// A full table ignores further gossip, but drops one gossiped entry for a member that connects.
fn check_full(server: &mut Membership) -> Checked {
    let connected = Arc::new(member_record(GOSSIPER));
    connect(server, &connected);
    let first = 10_000;
    // `known` counts the server itself, which takes no room. Each earlier peer keeps one gossiped member out.
    let earlier_peers = server.known() - 1;
    gossip(server, first..first + MEMBERS_MAX);
    let known = server.known();
    let left_out = server.stats().table_full;
    check!(left_out == earlier_peers as u64, left_out, earlier_peers)?;
    check!(known == MEMBERS_MAX + 1, known)?;
    while server.poll_action().is_some() {}

    let newcomer = Arc::new(member_record(300));
    connect(server, &newcomer);
    let shown = [&connected, &newcomer].map(|record| server.member(&record.node).is_some());
    check!(shown == [true; 2], shown)?;
    let gone =
        std::iter::from_fn(|| server.poll_action()).filter(|action| matches!(action, Action::Reaped { .. })).count();
    let known = server.known();
    check!((gone, known) == (1, MEMBERS_MAX + 1), gone, known)?;
    let left_out = server.stats().table_full;
    check!(left_out == earlier_peers as u64 + 1, left_out)
}

/// The record of a member at its first start. Any distinct numbers give distinct members.
fn member_record(number: usize) -> Record {
    record(number, 1, 0)
}

/// Tells the server that these members are alive.
fn gossip(server: &mut Membership, numbers: std::ops::Range<usize>) {
    let update = |number| Update::Full { record: Arc::new(member_record(number)), standing: Standing::ALIVE };
    let updates: Vec<Update> = numbers.map(update).collect();
    for updates in updates.chunks(UPDATES_PER_MESSAGE) {
        let message = Message::Sync { mask: 0, answer: false, updates: updates.to_vec() };
        server.handle_message(member_record(GOSSIPER).node, Via::Stream, message, BEGIN);
    }
}
