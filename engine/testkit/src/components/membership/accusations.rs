//! Evidence other than silence: refused connections, gossip, mass suspicion and operator commands.

use std::sync::Arc;
use std::time::Duration;

use knot_engine::membership::{
    Accusation, Action, Closed, Config, Evidence, Message, Record, Standing, Status, Update, Via,
};
use knot_engine::{Boot, Incarnation, NodeId};

use super::probes::Cluster;
use super::table::record;
use crate::components::{Checked, check};
use crate::draw::Draw;

/// Allows for an acknowledgement that was still in flight.
const NOTICED_WITHIN: Duration = Duration::from_millis(1_500);
const OTHERS: usize = 25;
/// More simultaneous suspects than this suggest a network failure.
const FIFTH: usize = 5;
const ACCUSERS: usize = 16;
/// Too many for a full mesh.
const LARGE: u32 = 40;

pub(super) fn run(draw: &mut Draw) -> Checked {
    match draw.index(9) {
        8 => check_accusers(draw),
        7 => check_contest(draw),
        6 => check_stranger(draw),
        5 => check_late_refusal(draw),
        0 => check_mass_suspicion(draw),
        1 => check_reported_refusals(draw),
        2 => check_operator(draw),
        _ => check_refusal(draw),
    }
}

/// One refused connection makes a member suspect. A second server's refusal fails it immediately.
fn check_refusal(draw: &mut Draw) -> Checked {
    let (mut cluster, ended, others) = cluster(draw, 6);
    cluster.silent.insert(ended);
    cluster.ended = Some(ended);
    cluster.server.on_session_closed(ended, Closed::Reset, cluster.now);
    cluster.run_for(NOTICED_WITHIN);
    let me = cluster.server.me().record.node;
    check_evidence(&cluster, ended, Status::Suspect, [me], &[])?;

    // An unanswered probe is not a second refusal.
    cluster.run_for(Duration::from_millis(draw.between(0, 1_000)));
    accuse(&mut cluster, ended, others[0], false);
    cluster.run_for(Duration::from_millis(draw.between(0, 1_000)));
    check!(cluster.changes.len() == 1, ended, cluster.changes)?;
    if draw.chance(300) {
        // A later message proves that the process is running.
        cluster.server.handle_message(ended, Via::Datagram, Message::Nack { seq: 1 }, cluster.now);
        accuse(&mut cluster, ended, others[1], true);
        cluster.run_for(Duration::ZERO);
        let report = &cluster.changes;
        return check!(report.len() == 1, ended, report);
    }
    accuse(&mut cluster, ended, others[1], true);
    cluster.run_for(Duration::ZERO);
    check_evidence(&cluster, ended, Status::Failed, [me, others[1]], &others[..1])
}

/// A delayed refusal does not count against the member's next boot.
fn check_late_refusal(draw: &mut Draw) -> Checked {
    let (mut cluster, ended, _) = cluster(draw, 6);
    cluster.silent.insert(ended);
    cluster.server.on_session_closed(ended, Closed::Reset, cluster.now);
    cluster.run_for(Duration::from_millis(draw.between(0, 300)));
    let (_, address) = cluster.tries.pop().ok_or("no redial after a reset")?;
    let restarts = draw.chance(500);
    if restarts {
        let known = cluster.server.record(&ended).ok_or("unknown member")?;
        let incarnation = Incarnation { starts: known.incarnation.starts + 1, refutations: 0 };
        let record = Arc::new(Record { boot: Boot([9; 16]), incarnation, ..Record::clone(known) });
        let updates = vec![Update::Full { record, standing: Standing::ALIVE }];
        cluster.server.handle_message(cluster.any(draw), Via::Stream, Message::Gossip { updates }, cluster.now);
    }
    cluster.server.on_connect_failed(&address, Closed::Refused, cluster.now);
    cluster.run_for(NOTICED_WITHIN);
    let (_, refused) = cluster.server.accusation(&ended);
    check!(refused != restarts, ended, restarts, refused)
}

fn check_accusers(draw: &mut Draw) -> Checked {
    let (mut cluster, accused, others) = cluster(draw, ACCUSERS + 4);
    cluster.silent.insert(accused);
    for accuser in &others {
        accuse(&mut cluster, accused, *accuser, false);
    }
    cluster.run_for(Duration::from_secs(30));
    let actual = cluster.evidence.as_ref().and_then(Evidence::accusation).map_or(0, |actual| actual.unanswered.len());
    check!(actual == ACCUSERS, others.len(), accused, actual)
}

/// A silent member known only from gossip is suspected only in a large cluster, where few pairs have sessions.
fn check_stranger(draw: &mut Draw) -> Checked {
    let is_large = draw.chance(500);
    let (mut cluster, _, others) = cluster(draw, if is_large { LARGE as usize } else { 6 });
    let record = Arc::new(record(900, 1, 0));
    let stranger = record.node;
    cluster.silent.insert(stranger);
    let updates = vec![Update::Full { record, standing: Standing::ALIVE }];
    cluster.server.handle_message(others[0], Via::Stream, Message::Gossip { updates }, cluster.now);
    let actual = cluster.now;
    while !cluster.pings().any(|(_, to)| to == stranger) {
        cluster.run_for(cluster.config.probe_interval);
    }
    cluster.run_for(cluster.config.probe_timeout_max * 3);
    if !is_large && cluster.now.since(actual) >= cluster.config.connect_timeout {
        // The dial has timed out too, which justifies a suspicion.
        return Ok(());
    }
    let is_accused = cluster.changes.iter().any(|(_, node, to)| (*node, *to) == (stranger, Status::Suspect));
    check!(is_accused == is_large, others.len(), stranger, is_accused)
}

/// If gossip fails a member that was just heard from, the server suspects it and probes it first.
fn check_contest(draw: &mut Draw) -> Checked {
    let (mut cluster, accused, others) = cluster(draw, 6);
    cluster.server.on_datagram_verified(accused, cluster.now);
    let is_silent = draw.chance(500);
    if is_silent {
        cluster.silent.insert(accused);
    }
    // Deliver the messages in flight.
    cluster.run_for(Duration::from_millis(200));
    let record = cluster.server.record(&accused).ok_or("unknown member")?;
    let standing = Standing { status: Status::Failed, accuser: Some(others[0]), ..Standing::ALIVE };
    let report = Update::Brief { node: accused, boot: record.boot, incarnation: record.incarnation, standing };
    cluster.server.handle_message(others[0], Via::Stream, Message::Gossip { updates: vec![report] }, cluster.now);
    cluster.run_for(Duration::ZERO);
    check_evidence(&cluster, accused, Status::Suspect, [], &others[..1])?;

    let Config { probe_timeout_min, probe_timeout_max, suspicion_min, .. } = cluster.config;
    let timeout = (cluster.peers[&accused] * 4).clamp(probe_timeout_min, probe_timeout_max);
    cluster.run_for(timeout - Duration::from_millis(1));
    check!(cluster.changes.len() == 1, accused, cluster.changes)?;
    cluster.run_for(suspicion_min / 2);
    let has_failed = cluster.changes.last().is_some_and(|(.., to)| *to == Status::Failed);
    check!(has_failed == is_silent, accused, is_silent, cluster.changes)
}

/// Refusals reported by peers do not fail a member that answers here.
fn check_reported_refusals(draw: &mut Draw) -> Checked {
    let (mut cluster, accused, others) = cluster(draw, 6);
    accuse(&mut cluster, accused, others[0], true);
    accuse(&mut cluster, accused, others[1], true);
    cluster.run_for(cluster.config.suspicion_min / 2);
    check_evidence(&cluster, accused, Status::Suspect, [others[0]], &[])
}

/// If more than a fifth of a zone is suspect, failures are delayed.
fn check_mass_suspicion(draw: &mut Draw) -> Checked {
    let peers = OTHERS - draw.index(2);
    let (mut cluster, first, others) = cluster(draw, peers);
    let accused: Vec<NodeId> = others.iter().copied().take(FIFTH - 1).chain([first]).collect();
    let accuser = others[FIFTH];
    cluster.silent.extend(&accused);
    for accused in &accused {
        accuse(&mut cluster, *accused, accuser, false);
    }
    let begins = cluster.now;
    let longest = cluster.config.suspicion_min * 2 * cluster.config.suspicion_max_factor;
    cluster.run_for(longest + cluster.config.cut_off_hold);
    let failed = cluster.changes.iter().find(|(.., to)| *to == Status::Failed).map(|(at, ..)| at.since(begins));
    let waits = failed.is_none_or(|after| after >= cluster.config.cut_off_hold);
    check!(waits == (peers < OTHERS), peers, failed)
}

/// Force-leave and eviction are reported as such.
fn check_operator(draw: &mut Draw) -> Checked {
    let (Cluster { mut server, now, .. }, member, _) = cluster(draw, 6);
    let expected = if draw.chance(500) {
        server.evict(member, now);
        Evidence::ShutOut
    } else {
        server.force_leave(&member, true, now).map_err(|error| format!("force-leave failed: {error}"))?;
        Evidence::TakenOut { by: server.me().record.node }
    };
    let actual = std::iter::from_fn(|| server.poll_action()).find_map(|action| {
        let Action::Changed { node, to: Status::Left, evidence, .. } = action else { return None };
        (node == member).then_some(evidence)
    });
    check!(actual.as_ref() == Some(&expected), expected, actual)
}

/// Returns a warmed-up cluster, one random peer, and the remaining peers.
fn cluster(draw: &mut Draw, peers: usize) -> (Cluster, NodeId, Vec<NodeId>) {
    let mut cluster = Cluster::new(draw, peers);
    cluster.run_for(Duration::from_secs(5));
    cluster.changes.clear();
    let one = cluster.any(draw);
    let others = cluster.peers.keys().copied().filter(|peer| *peer != one).collect();
    (cluster, one, others)
}

fn accuse(cluster: &mut Cluster, accused: NodeId, accuser: NodeId, refused: bool) {
    let updates = cluster.accusation(accused, accuser, refused).into_iter().collect();
    cluster.server.handle_message(accuser, Via::Stream, Message::Gossip { updates }, cluster.now);
}

/// Checks the last status change and its evidence.
fn check_evidence<const REFUSED: usize>(
    cluster: &Cluster,
    of: NodeId,
    status: Status,
    mut refused: [NodeId; REFUSED],
    unanswered: &[NodeId],
) -> Checked {
    refused.sort_unstable();
    let has_evidence = |actual: &Accusation| actual.refused == refused && actual.unanswered == unanswered;
    let actual = cluster.evidence.as_ref();
    let is_last = cluster.changes.last().is_some_and(|(_, node, to)| (*node, *to) == (of, status));
    check!(
        is_last && actual.and_then(Evidence::accusation).is_some_and(has_evidence),
        refused,
        of,
        unanswered,
        cluster.changes,
        actual
    )
}
