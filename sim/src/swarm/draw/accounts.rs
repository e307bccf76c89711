//! The workload of secrets, and of the rights and grants that guard them.

use super::requests::Requests;
use crate::draw::Draw;
use crate::swarm::scenario::{Credential, Grant, NOTES, Right, SET_UP_MS, Step, Verb, View};

const PATTERNS: [&str; 6] = ["todos", "todos", "app.a", "app.*", "app*", "*"];
const PREFIXES: [&str; 6] = ["{user_id}:", "{user_id}:", "team:", "team:a", "pub", ""];

/// Draws writes and reads of notes without regard to permissions, so servers must refuse many of them.
pub(super) fn add_notes(requests: &mut Requests<'_>) {
    let (users, mut written) = (requests.swarm.users().count(), Vec::new());
    for at_ms in requests.times(350) {
        let (mark, server, draw) = (requests.next_secret(), requests.server(), &mut requests.draw);
        let (user, owner) = (draw.index(users), format!("u{}:", draw.index(users)));
        let key = format!("{}mark{mark}z", draw.pick(&[&*owner, &owner, "team:a", "team:b", "pub", "x"]));
        let by = *draw.pick(&[Credential::Admin, Credential::Admin, Credential::Token, Credential::Session]);
        let (node, collection) = (draw.index(requests.swarm.machines().end), NOTES[draw.index(NOTES.len())].to_owned());
        if draw.chance(100) {
            requests.add_plain(Step { mark, user, ..Step::new(at_ms, server, Verb::Brief) });
            continue;
        }
        written.push(Step { collection, key, mark, by, user, ..Step::new(at_ms, node, Verb::Note) });
        let Step { collection, key, .. } = draw.pick(&written).clone();
        let (by, user) = (*draw.pick(&[Credential::Token, Credential::Session]), draw.index(users));
        let view = *draw.pick(&[View::All, View::Matching, View::Feed, View::One, View::One]);
        requests.add_plain(Step { collection, key, by, user, view, ..Step::new(at_ms + 100, server, Verb::Peek) });
    }
    written.into_iter().for_each(|note| requests.add_plain(note));
}

/// Changes the rights at any time.
pub(super) fn add_changes(requests: &mut Requests<'_>) {
    let times = requests.times(8_000);
    add_changes_at(requests, &times[1..]);
}

/// Each user gets first grants. At each time, it gets others, or it may lose or regain a right.
pub(super) fn add_changes_at(requests: &mut Requests<'_>, times: &[u64]) {
    for user in requests.swarm.users() {
        let mut lost = None;
        if requests.swarm.settings.grants {
            [Verb::Grant, Verb::GrantTokens].into_iter().for_each(|verb| add_grant(requests, (SET_UP_MS, user), verb));
        }
        for &at_ms in times {
            let (node, draw) = (requests.server(), &mut requests.draw);
            let change = |verb, right| Step { user, right: Some(right), ..Step::new(at_ms, node, verb) };
            if requests.swarm.settings.grants {
                let verb = *draw.pick(&[Verb::Grant, Verb::GrantTokens]);
                add_grant(requests, (at_ms, user), verb);
            } else if let Some(right) = lost.take_if(|_| draw.chance(500)) {
                requests.add_plain(change(Verb::Return, right));
            } else if lost.is_none() {
                lost = [Right::Group, Right::Edit, Right::Read, Right::Account].get(draw.index(6)).copied();
                lost.take_if(|right| {
                    *right == Right::Account && requests.swarm.has_step(|it| it == Verb::RestoreCluster)
                });
                lost.into_iter().for_each(|right| requests.add_plain(change(Verb::Withdraw, right)));
            }
        }
    }
}

fn add_grant(requests: &mut Requests<'_>, (at_ms, user): (u64, usize), verb: Verb) {
    let (node, draw) = (requests.server(), &mut requests.draw);
    let grants = (0..if draw.chance(100) { 0 } else { 2 + draw.index(3) }).map(|_| grant(draw)).collect();
    requests.add_plain(Step { user, grants, ..Step::new(at_ms, node, verb) });
}

fn grant(draw: &mut Draw) -> Grant {
    let (pattern, prefix) = (PATTERNS[draw.index(PATTERNS.len())], PREFIXES[draw.index(PREFIXES.len())]);
    Grant { writes: draw.chance(600), pattern: pattern.to_owned(), prefix: prefix.to_owned() }
}
