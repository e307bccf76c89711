//! Evidence other than silence: refused connections, gossip, mass suspicion and operator commands.
//!
//! An *accusation* is a peer's gossip that a member has left a probe unanswered, or has refused a connection.
//!
//! Each seed runs one check on one real server among scripted peers. Its `silent` peers answer nothing, and its `ended`
//! peer refuses connections. It records the server's pending dials in `tries`, and each change of a member's status in
//! `changes`. Chances are per mille.

use std::sync::Arc;
use std::time::Duration;

use knot_engine::membership::{
    Accusation, Action, Closed, Config, Evidence, Message, Record, Standing, Status, Update, Via,
};
use knot_engine::{Boot, Incarnation, NodeId};

use super::probes::ProbedPeers;
use super::table::record;
use crate::components::{Checked, check};
use crate::draw::Draw;

/// Allows for an acknowledgement that was still in flight.
const NOTICED_WITHIN: Duration = Duration::from_millis(1_500);
/// The number of peers in most checks.
const FEW_PEERS: usize = 6;
/// These are too many peers for a full mesh.
const MANY_PEERS: usize = 40;
/// The number of members that are accused at once in the check of mass suspicion.
const SUSPECTS: usize = 5;
/// With this many peers, those suspects are exactly a fifth. With one peer less, they suggest a network failure.
const PEERS_AT_THRESHOLD: usize = 5 * SUSPECTS;
/// The most accusers that the evidence of a failure names.
const ACCUSERS_MAX: usize = 16;
/// A probe times out after this many round trips, within the configured bounds.
const TIMEOUT_ROUND_TRIPS: u32 = 4;

/// What an accuser has observed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Symptom {
    Unanswered,
    Refused,
}

pub(super) fn run(draw: &mut Draw) -> Checked {
    match draw.index(9) {
        0 => check_mass_suspicion(draw),
        1 => check_reported_refusals(draw),
        2 => check_operator(draw),
        5 => check_late_refusal(draw),
        6 => check_stranger(draw),
        7 => check_reported_failure(draw),
        8 => check_accusers(draw),
        _ => check_refusal(draw),
    }
}

/// One refused connection makes a member suspect. A second server's refusal fails it immediately.
fn check_refusal(draw: &mut Draw) -> Checked {
    let (mut cluster, ended, others) = cluster(draw, FEW_PEERS);
    cluster.silent.insert(ended);
    cluster.ended = Some(ended);
    cluster.server.on_session_closed(ended, Closed::Reset, cluster.now);
    cluster.run_for(NOTICED_WITHIN);
    let me = cluster.server.me().record.node;
    check_evidence(&cluster, ended, Status::Suspect, [me], &[])?;

    // An unanswered probe is not a second refusal.
    cluster.run_for(Duration::from_millis(draw.between(0, 1_000)));
    accuse(&mut cluster, ended, others[0], Symptom::Unanswered);
    cluster.run_for(Duration::from_millis(draw.between(0, 1_000)));
    check!(cluster.changes.len() == 1, ended, cluster.changes)?;

    if draw.chance(300) {
        // A later message proves that the process is running.
        cluster.server.handle_message(ended, Via::Datagram, Message::Nack { seq: 1 }, cluster.now);
        accuse(&mut cluster, ended, others[1], Symptom::Refused);
        cluster.run_for(Duration::ZERO);
        let report = &cluster.changes;
        return check!(report.len() == 1, ended, report);
    }
    accuse(&mut cluster, ended, others[1], Symptom::Refused);
    cluster.run_for(Duration::ZERO);
    check_evidence(&cluster, ended, Status::Failed, [me, others[1]], &others[..1])
}

/// A delayed refusal does not count against the member's next boot.
fn check_late_refusal(draw: &mut Draw) -> Checked {
    let (mut cluster, ended, _) = cluster(draw, FEW_PEERS);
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

/// The evidence names a bounded number of accusers, however many there are.
fn check_accusers(draw: &mut Draw) -> Checked {
    let (mut cluster, accused, others) = cluster(draw, ACCUSERS_MAX + 4);
    cluster.silent.insert(accused);
    for accuser in &others {
        accuse(&mut cluster, accused, *accuser, Symptom::Unanswered);
    }
    cluster.run_for(Duration::from_secs(30));
    let actual = cluster.evidence.as_ref().and_then(Evidence::accusation).map_or(0, |actual| actual.unanswered.len());
    check!(actual == ACCUSERS_MAX, others.len(), accused, actual)
}

/// A silent member known only from gossip is suspected only in a large cluster, where few pairs have sessions.
fn check_stranger(draw: &mut Draw) -> Checked {
    let is_large = draw.chance(500);
    let (mut cluster, _, others) = cluster(draw, if is_large { MANY_PEERS } else { FEW_PEERS });
    let record = Arc::new(record(900, 1, 0));
    let stranger = record.node;
    cluster.silent.insert(stranger);
    let updates = vec![Update::Full { record, standing: Standing::ALIVE }];
    cluster.server.handle_message(others[0], Via::Stream, Message::Gossip { updates }, cluster.now);

    let introduced_at = cluster.now;
    while !cluster.pings().any(|(_, to)| to == stranger) {
        cluster.run_for(cluster.config.probe_interval);
    }
    cluster.run_for(cluster.config.probe_timeout_max * 3);
    if !is_large && cluster.now.since(introduced_at) >= cluster.config.connect_timeout {
        // The dial has timed out too, which justifies a suspicion.
        return Ok(());
    }

    let is_accused = cluster.changes.iter().any(|(_, node, to)| (*node, *to) == (stranger, Status::Suspect));
    check!(is_accused == is_large, others.len(), stranger, is_accused)
}

/// If gossip fails a member that was just heard from, the server suspects it and probes it first.
fn check_reported_failure(draw: &mut Draw) -> Checked {
    let (mut cluster, accused, others) = cluster(draw, FEW_PEERS);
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

    // The member stays suspect while that probe may still be answered, and then fails only if it is silent.
    let Config { probe_timeout_min, probe_timeout_max, suspicion_min, .. } = cluster.config;
    let round_trip = cluster.peers[&accused];
    let timeout = (round_trip * TIMEOUT_ROUND_TRIPS).clamp(probe_timeout_min, probe_timeout_max);
    cluster.run_for(timeout - Duration::from_millis(1));
    check!(cluster.changes.len() == 1, accused, cluster.changes)?;
    cluster.run_for(suspicion_min / 2);
    let has_failed = cluster.changes.last().is_some_and(|(.., to)| *to == Status::Failed);
    check!(has_failed == is_silent, accused, is_silent, cluster.changes)
}

/// Refusals reported by peers do not fail a member that answers here.
fn check_reported_refusals(draw: &mut Draw) -> Checked {
    let (mut cluster, accused, others) = cluster(draw, FEW_PEERS);
    accuse(&mut cluster, accused, others[0], Symptom::Refused);
    accuse(&mut cluster, accused, others[1], Symptom::Refused);
    cluster.run_for(cluster.config.suspicion_min / 2);
    check_evidence(&cluster, accused, Status::Suspect, [others[0]], &[])
}

/// If more than a fifth of a zone is suspect, failures are delayed.
fn check_mass_suspicion(draw: &mut Draw) -> Checked {
    let peers = PEERS_AT_THRESHOLD - draw.index(2);
    let (mut cluster, first, others) = cluster(draw, peers);
    let accused: Vec<NodeId> = others.iter().copied().take(SUSPECTS - 1).chain([first]).collect();
    let accuser = others[SUSPECTS];
    cluster.silent.extend(&accused);
    for accused in &accused {
        accuse(&mut cluster, *accused, accuser, Symptom::Unanswered);
    }

    let accused_at = cluster.now;
    let longest_suspicion = cluster.config.suspicion_min * 2 * cluster.config.suspicion_max_factor;
    cluster.run_for(longest_suspicion + cluster.config.cut_off_hold);

    // A server that seems to be partitioned defers failures for `cut_off_hold`.
    let failed = cluster.changes.iter().find(|(.., to)| *to == Status::Failed).map(|(at, ..)| at.since(accused_at));
    let is_deferred = failed.is_none_or(|after| after >= cluster.config.cut_off_hold);
    check!(is_deferred == (peers < PEERS_AT_THRESHOLD), peers, failed)
}

/// Force-leave and eviction are reported as such.
fn check_operator(draw: &mut Draw) -> Checked {
    let (ProbedPeers { mut server, now, .. }, member, _) = cluster(draw, FEW_PEERS);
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
fn cluster(draw: &mut Draw, peers: usize) -> (ProbedPeers, NodeId, Vec<NodeId>) {
    let mut cluster = ProbedPeers::new(draw, peers);
    cluster.run_for(Duration::from_secs(5));
    cluster.changes.clear();
    let one = cluster.any(draw);
    let others = cluster.peers.keys().copied().filter(|peer| *peer != one).collect();
    (cluster, one, others)
}

fn accuse(cluster: &mut ProbedPeers, accused: NodeId, accuser: NodeId, symptom: Symptom) {
    let updates = cluster.accusation(accused, accuser, symptom == Symptom::Refused).into_iter().collect();
    cluster.server.handle_message(accuser, Via::Stream, Message::Gossip { updates }, cluster.now);
}

/// Checks that the last change gave the member `of` this `status`. Its evidence must name exactly the servers that were
/// `refused`, and those whose probes went `unanswered`.
fn check_evidence<const REFUSED: usize>(
    cluster: &ProbedPeers,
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
