//! Beyond a full mesh, neighbour selection keeps the cluster connected with a small diameter.
//!
//! A server's *neighbours* are the members to which it keeps sessions. The check gives all servers of a random cluster
//! the same member table, and inspects the graph of their choices. It then tests when the first server dials others.
//!
//! A *view hash* is the digest of a member table, which each ping carries. A *sync* exchanges two tables over a
//! session. Chances are per mille.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knot_engine::membership::{
    Action, Closed, Config, Membership, Message, Record, Standing, Status, UPDATES_MAX, Update, Via,
};
use knot_engine::{Faults, NodeId, Random};

use super::table::{BEGIN, record};
use crate::components::{Checked, check};
use crate::draw::Draw;

/// A server picks up to this many neighbours in its own zone.
const NEIGHBOURS_IN_ZONE: usize = 3;
/// It picks up to this many more in any zone.
const NEIGHBOURS_ANYWHERE: usize = 2;
const HOPS_MAX: usize = 6;
/// A server picks its neighbours again within this time after a change of members.
const RESELECT_WITHIN: Duration = Duration::from_secs(1);
/// The most peers that remain when the cluster shrinks. They are few enough for a full mesh.
const REMAINING_MAX: usize = 10;

/// Seconds of differing view hashes before a sync.
const DIFFERS_FOR_S: u64 = 3;

/// The number of the first member, which must be even. A number determines the id and the zone.
const FIRST_NUMBER: usize = 900;
/// A number that no member has.
const STRANGER_NUMBER: usize = 2_000;

pub(super) fn run(draw: &mut Draw) -> Checked {
    let config = Config { full_mesh: 16, ..Config::default() };
    let count = 10 + draw.index(50);
    // Even numbers share a zone, which holds either two servers or half of them.
    let has_small_zone = draw.chance(300);
    let number = |at: usize| if has_small_zone && at > 2 { FIRST_NUMBER + 2 * at + 1 } else { FIRST_NUMBER + at };
    let members: Vec<Record> = (0..count).map(|at| record(number(at), 1, 0)).collect();
    let mut servers: Vec<Membership> = members.iter().map(|me| server_with(draw, &config, me, &members)).collect();

    let zone_of: BTreeMap<NodeId, &String> = members.iter().map(|member| (member.node, &member.zone)).collect();
    let picked: Vec<BTreeSet<NodeId>> =
        (0..count).map(|at| neighbours_of(&servers[at], members[at].node, &members)).collect();
    for (at, neighbours) in picked.iter().enumerate() {
        let of_zone = neighbours.iter().filter(|node| zone_of[node] == &members[at].zone).count();
        let is_expected = if count <= config.full_mesh {
            neighbours.len() == count - 1
        } else {
            (1..=NEIGHBOURS_IN_ZONE + NEIGHBOURS_ANYWHERE).contains(&neighbours.len()) && of_zone > 0
        };
        check!(is_expected, count, neighbours.len(), of_zone)?;
    }

    let hops = hops(&members, &picked);
    check!(hops.is_some_and(|hops| hops <= HOPS_MAX), count, hops)?;

    let non_neighbour = members[1..].iter().map(|member| member.node).find(|node| !picked[0].contains(node));
    if let Some(non_neighbour) = non_neighbour {
        check_view_sync(draw, &mut servers[0], non_neighbour)?;
    }
    if count > config.full_mesh { check_shrinks(draw, &mut servers[0], &members) } else { Ok(()) }
}

fn neighbours_of(server: &Membership, me: NodeId, members: &[Record]) -> BTreeSet<NodeId> {
    members.iter().map(|member| member.node).filter(|node| *node != me && server.is_neighbour(node)).collect()
}

/// After most members leave, the server dials exactly the remaining ones.
fn check_shrinks(draw: &mut Draw, server: &mut Membership, members: &[Record]) -> Checked {
    let (stay, leave) = members[1..].split_at(1 + draw.index(REMAINING_MAX));
    let standing = Standing { status: Status::Left, ..Standing::ALIVE };
    let mut now = BEGIN + RESELECT_WITHIN * 10;
    let sender = stay[0].node;
    for batch in leave.chunks(UPDATES_MAX) {
        let updates = batch.iter().map(|member| Update::Full { record: member.clone().into(), standing }).collect();
        server.handle_message(sender, Via::Stream, Message::Gossip { updates }, now);
    }
    while server.poll_action().is_some() {}

    let mut dialled = BTreeSet::new();
    let end = now + RESELECT_WITHIN * 3;
    while now <= end {
        server.handle_timeout(now);
        while let Some(action) = server.poll_action() {
            if let Action::Connect { address, peer } = action {
                dialled.extend(peer);
                server.on_connect_failed(&address, Closed::Timeout, now);
            }
        }
        now = server.poll_timeout().map_or(end, |(at, _)| at).max(now + Duration::from_millis(1));
    }

    let expected: BTreeSet<NodeId> = stay.iter().map(|member| member.node).collect();
    check!(dialled == expected, expected.len(), dialled.len())
}

/// Persistently differing view hashes trigger a sync, unless a matching one intervenes. `other` is no neighbour, so the
/// sync shows as a dial.
fn check_view_sync(draw: &mut Draw, server: &mut Membership, other: NodeId) -> Checked {
    let own_view = server.view_hash().to_le_bytes();
    let agrees_once = draw.chance(500);
    let hears_of_stranger = draw.chance(300);
    let is_probed = |action: Action| matches!(action, Action::Send { to, .. } if to == other);
    if std::iter::from_fn(|| server.poll_action()).any(is_probed) {
        // An unanswered probe would also cause a dial.
        return Ok(());
    }

    let at = |second: u64| BEGIN + RESELECT_WITHIN + Duration::from_secs(second);
    if hears_of_stranger {
        // After an update about an unknown member, a single mismatch suffices.
        let Record { node, boot, incarnation, .. } = record(STRANGER_NUMBER, 1, 0);
        let updates = vec![Update::Brief { node, boot, incarnation, standing: Standing::ALIVE }];
        server.handle_message(other, Via::Datagram, Message::Gossip { updates }, at(0));
    }

    let last_second = if hears_of_stranger { 0 } else { DIFFERS_FOR_S };
    let other_view = own_view.map(|byte| !byte);
    for second in 0..=last_second {
        let view = if agrees_once && second == 1 { own_view } else { other_view };
        server.handle_message(other, Via::Datagram, Message::Ping { seq: 1, view, updates: Vec::new() }, at(second));
    }
    server.handle_timeout(at(DIFFERS_FOR_S));

    let has_dialed = std::iter::from_fn(|| server.poll_action())
        .any(|action| matches!(action, Action::Connect { peer, .. } if peer == Some(other)));
    check!(has_dialed == (hears_of_stranger || !agrees_once), agrees_once, hears_of_stranger, has_dialed)
}

/// A server that has learnt of all `members` by gossip, and has picked its neighbours.
fn server_with(draw: &mut Draw, config: &Config, me: &Record, members: &[Record]) -> Membership {
    let random = Random::new(&draw.bytes(), "membership");
    let mut server = Membership::new(config.clone(), me.clone(), random, Faults::default(), BEGIN);
    let others: Vec<&Record> = members.iter().filter(|member| member.node != me.node).collect();
    for batch in others.chunks(UPDATES_MAX) {
        let alive_update =
            |member: &&Record| Update::Full { record: Record::clone(member).into(), standing: Standing::ALIVE };
        let updates = batch.iter().map(alive_update).collect();
        server.handle_message(batch[0].node, Via::Stream, Message::Gossip { updates }, BEGIN);
    }
    server.handle_timeout(BEGIN + RESELECT_WITHIN);
    server
}

/// Hops from the first server to the farthest, or `None` if the graph is disconnected.
fn hops(members: &[Record], picked: &[BTreeSet<NodeId>]) -> Option<usize> {
    let joined = |one: usize, other: usize| {
        picked[one].contains(&members[other].node) || picked[other].contains(&members[one].node)
    };
    let mut reached = BTreeSet::from([0]);
    for hops in 0..members.len() {
        if reached.len() == members.len() {
            return Some(hops);
        }
        let next = (0..members.len()).filter(|other| reached.iter().any(|one| joined(*one, *other)));
        reached = next.chain(reached.iter().copied()).collect();
    }
    None
}
