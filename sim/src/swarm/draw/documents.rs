//! The workloads of ledgers, jobs, boards and feeds. Chances are per mille, and `times(n)` draws the times of requests
//! that are about `n` ms apart.
//!
//! Each workload has its own documents: *ledgers* only grow; *jobs* are deleted and created again; *boards* get
//! concurrent edits of an array and a title.

use super::requests::{Requests, global};
use crate::scenario::Target;
use crate::swarm::scenario::{BOARDS, COLLECTIONS, JOBS, LEDGERS, SET_UP_MS, Step, Verb, View};

/// Adds a random subset of the kinds of writes to a few ledgers, with reads, queries and requests for the status.
pub(super) fn add_ledgers(requests: &mut Requests<'_>) {
    let draw = &mut requests.draw;
    let scenario = &requests.swarm.scenario;

    let mut verbs = vec![Verb::Set, Verb::Bulk, Verb::Increment, Verb::Append];
    draw.shuffle(&mut verbs);
    verbs.truncate(1 + draw.index(verbs.len()));
    if verbs.contains(&Verb::Append) {
        verbs.push(Verb::Query);
    }
    verbs.extend([Verb::Read].repeat(verbs.len().div_ceil(2)));

    let mut targets: Vec<Target> = (0..=draw.index(3)).map(|key| global(LEDGERS, key)).collect();
    // A zone may have only one server, and then nothing can heal its damaged documents.
    let is_damaged = scenario.faults.iter().any(|fault| fault.kind.damages().is_some());
    if !is_damaged && draw.chance(400) {
        targets.push(Target { zone: Some(scenario.nodes[0].zone.clone()), ..global(LEDGERS, 0) });
    }

    let times = requests.times(150);
    let status_times = requests.times(2_500);
    requests.add_mix(&verbs, &targets, times);
    requests.add_mix(&[Verb::Status], &targets[..1], status_times);
}

/// Creates and deletes jobs, and in most seeds also edits them.
pub(super) fn add_jobs(requests: &mut Requests<'_>) {
    let mut verbs = vec![Verb::Create, Verb::Delete];
    if requests.draw.chance(600) {
        verbs.push(Verb::Set);
    }

    let targets: Vec<Target> = (0..*requests.draw.pick(&[2, 8, 24])).map(|key| global(JOBS, key)).collect();
    let times = requests.times(250);
    requests.add_mix(&verbs, &targets, times);
}

/// Each board is busy for a few seconds. Some machines create it at once, and may not have heard of each other.
pub(super) fn add_boards(requests: &mut Requests<'_>) {
    let mut verbs = vec![Verb::Put, Verb::Remove, Verb::Move, Verb::Title, Verb::Increment];
    requests.draw.shuffle(&mut verbs);
    verbs.truncate(2 + requests.draw.index(verbs.len() - 1));
    verbs.extend([Verb::Append, Verb::Append, Verb::Read]);

    for (key, at_ms) in requests.times(4_000).into_iter().enumerate() {
        let targets = [global(BOARDS, key)];
        let lasts_ms = *requests.draw.pick(&[1_000, 4_000, 9_000]);
        let creations = vec![at_ms; 1 + requests.draw.index(3)];
        requests.add_mix(&[Verb::Create], &targets, creations);

        let times = requests.times_in(at_ms + 30..at_ms + lasts_ms, lasts_ms / 14);
        requests.add_mix(&verbs, &targets, times);
    }
}

/// Adds documents with so few edits that later ones rarely cover up a mistake. They are boards, and also jobs if the
/// cluster trims.
pub(super) fn add_brief_histories(requests: &mut Requests<'_>) {
    const DOCUMENTS: usize = 40;
    let period_ms = SET_UP_MS + 1_500..requests.swarm.scenario.quiet_at_ms;
    for key in 0..DOCUMENTS {
        let (collection, verbs) = if requests.swarm.trims() && requests.draw.chance(300) {
            (JOBS, vec![Verb::Create, Verb::Delete, Verb::Set])
        } else {
            let rare = *requests.draw.pick(&[Verb::Move, Verb::Title, Verb::Increment, Verb::Read]);
            (BOARDS, [[Verb::Append, Verb::Put, Verb::Remove].repeat(2), vec![rare]].concat())
        };

        let targets = [global(collection, key)];
        requests.add_mix(&[Verb::Create], &targets, vec![SET_UP_MS + 10 * key as u64]);

        let edits = 0..requests.draw.between(3, 11);
        let mut times: Vec<u64> = edits.map(|_| requests.draw.between(period_ms.start, period_ms.end)).collect();
        times.sort_unstable();
        requests.add_mix(&verbs, &targets, times);
    }
}

/// Adds one reader for each collection in use. It mostly stays with its machine, because a switch resets the feed.
pub(super) fn add_feeds(requests: &mut Requests<'_>) {
    for collection in COLLECTIONS {
        if !requests.has_used(collection) {
            continue;
        }

        let target = global(collection, 0);
        let selective = if collection == BOARDS { View::Conflicts } else { View::Matching };
        let mut node = requests.machine(&target);
        let view = *requests.draw.pick(&[View::All, View::All, selective]);

        for at_ms in requests.times(3_000) {
            if requests.draw.chance(100) {
                node = requests.machine(&target);
            }
            requests.add_plain(Step {
                collection: collection.to_owned(),
                view,
                ..Step::new(at_ms, node, Verb::Follow)
            });
        }
    }
}
