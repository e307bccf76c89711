//! Draws the steps that test access control: users write and read secrets while their rights change.
//!
//! A *secret* is a numbered text, which the checkers search for in all that users and leaves receive. A step's `mark`
//! is that number.
//!
//! | Verb | What the step does |
//! |---|---|
//! | `Note` | writes a secret into a document, called a *note* |
//! | `Brief` | writes a secret into a group's template |
//! | `Peek` | tries to read a note or its collection |
//! | `Withdraw`, `Return` | takes a right from a user, and gives it back; in scenarios without grants |
//! | `Grant`, `GrantTokens` | replaces the grants of a user's role, or tokens; in scenarios with grants |
//! | `Share` | replaces what a user gets from its *giver*, the one other user that shares with it |
//!
//! `add_plain` adds a step without drawing request options. `chance(n)` is true `n` times in a thousand.

use std::ops::Range;

use super::requests::Requests;
use crate::draw::Draw;
use crate::swarm::scenario::{Credential, Grant, NOTES, Right, SET_UP_MS, Step, Swarm, Verb, View};

/// The mean time between two secrets.
const SECRET_INTERVAL_MS: u64 = 350;
/// The time from the write of a note to the next peek.
const PEEK_DELAY_MS: u64 = 100;
const LOGIN_TAKES_MS: u64 = 250;
/// The mean time between two changes of a user's rights.
const CHANGE_INTERVAL_MS: u64 = 8_000;

/// The collections and key prefixes of random grants. A repeated entry is drawn twice as often.
const GRANT_COLLECTIONS: [&str; 6] = ["todos", "todos", "app.a", "app.*", "app*", "*"];
const GRANT_PREFIXES: [&str; 6] = ["{user_id}:", "{user_id}:", "team:", "team:a", "pub", ""];

/// Draws writes and reads of notes without regard to permissions, so servers must refuse many of them.
pub(super) fn add_notes(requests: &mut Requests<'_>) {
    let mut notes = Vec::new();
    for at_ms in requests.times(SECRET_INTERVAL_MS) {
        let server = requests.server();
        let note = note(requests, at_ms);

        // One secret in ten goes into a template instead.
        if requests.draw.chance(100) {
            requests.add_plain(Step { mark: note.mark, user: note.user, ..Step::new(at_ms, server, Verb::Brief) });
        } else {
            notes.push(note);
            add_peek(requests, at_ms + PEEK_DELAY_MS, server, &notes);
        }
    }

    for note in notes {
        requests.add_plain(note);
    }
}

/// Draws the write of a new note. Its key has the secret, after a prefix that some grants cover.
fn note(requests: &mut Requests<'_>, at_ms: u64) -> Step {
    let mark = requests.next_secret();
    let users = requests.swarm.users().count();
    let draw = &mut requests.draw;

    let user = draw.index(users);
    let owner = format!("u{}:", draw.index(users));
    let prefix = *draw.pick(&[&*owner, &owner, "team:a", "team:b", "pub", "x"]);
    let secret = format!("mark{mark}z");
    let key = format!("{prefix}{secret}");
    let by = *draw.pick(&[Credential::Admin, Credential::Admin, Credential::Token, Credential::Session]);
    let node = draw.index(requests.swarm.machines().end);
    let collection = NOTES[draw.index(NOTES.len())].to_owned();
    Step { collection, key, mark, by, user, ..Step::new(at_ms, node, Verb::Note) }
}

/// Lets a random user try to read one of these notes, or its collection.
fn add_peek(requests: &mut Requests<'_>, at_ms: u64, server: usize, notes: &[Step]) {
    let draw = &mut requests.draw;
    let Step { collection, key, .. } = draw.pick(notes).clone();
    let by = *draw.pick(&[Credential::Token, Credential::Session]);
    let user = draw.index(requests.swarm.users().count());
    let view = *draw.pick(&[View::All, View::Matching, View::Feed, View::One, View::One]);
    requests.add_plain(Step { collection, key, by, user, view, ..Step::new(at_ms, server, Verb::Peek) });
}

/// Switches the access to one set of notes at the start of some periods, while mostly leaves write such notes.
pub(super) fn add_brief(requests: &mut Requests<'_>, periods_ms: &[Range<u64>]) {
    let usual = grant(&mut requests.draw);
    let users = requests.swarm.users().count();
    if users > 1 && requests.draw.chance(600) {
        switch_share(requests, periods_ms, &usual);
    } else {
        switch_grants(requests, periods_ms, &usual);
    }

    for period_ms in periods_ms {
        for _ in 0..3 {
            let at_ms = requests.draw.between(period_ms.start, period_ms.end);
            let mut note = note(requests, at_ms);
            let prefix = usual.prefix.replace("{user_id}", &format!("u{}", requests.draw.index(users)));
            note.key = format!("{prefix}mark{}z", note.mark);
            collection_of(&usual).clone_into(&mut note.collection);
            note.node = requests.swarm.leaves().find(|_| requests.draw.chance(500)).unwrap_or(note.node);

            let server = requests.server();
            add_peek(requests, at_ms + 5 * PEEK_DELAY_MS, server, std::slice::from_ref(&note));
            requests.add_plain(note);
        }
    }
}

/// Each user begins with all access.
fn switch_grants(requests: &mut Requests<'_>, periods_ms: &[Range<u64>], usual: &Grant) {
    for (number, period_ms) in periods_ms.iter().enumerate() {
        for (user, verb) in requests.swarm.users().flat_map(|user| [(user, Verb::Grant), (user, Verb::GrantTokens)]) {
            if number == 0 || requests.draw.chance(330) {
                let grants = if number == 0 { vec![writable(usual)] } else { any_access(&mut requests.draw, usual) };
                let server = requests.server();
                requests.add_plain(Step { user, grants, ..Step::new(period_ms.start, server, verb) });
            }
        }
    }
}

/// User 0 has the notes only while its giver shares them, which begins after the first periods.
fn switch_share(requests: &mut Requests<'_>, periods_ms: &[Range<u64>], usual: &Grant) {
    let server = requests.swarm.first_server();
    let giver = requests.swarm.giver_of(0);
    let all = Grant { prefix: String::new(), ..writable(usual) };
    let sharing = Grant { shares: true, ..writable(usual) };
    requests.add_plain(Step { grants: vec![all], ..Step::new(SET_UP_MS, server, Verb::GrantTokens) });
    requests.add_plain(Step { user: giver, grants: vec![sharing], ..Step::new(SET_UP_MS, server, Verb::Grant) });

    let shared = Grant { pattern: collection_of(usual).to_owned(), ..usual.clone() };
    for period_ms in &periods_ms[2..] {
        if requests.draw.chance(500) {
            let grants = any_access(&mut requests.draw, &shared);
            let server = requests.server();
            requests.add_plain(Step { grants, ..Step::new(period_ms.start, server, Verb::Share) });
        }
    }
}

/// Write access, read access or none.
fn any_access(draw: &mut Draw, grant: &Grant) -> Vec<Grant> {
    match draw.index(5) {
        0 | 1 => vec![writable(grant)],
        2 | 3 => vec![Grant { writes: false, ..grant.clone() }],
        _ => Vec::new(),
    }
}

fn writable(grant: &Grant) -> Grant {
    Grant { writes: true, ..grant.clone() }
}

/// One collection that the grant covers.
fn collection_of(grant: &Grant) -> &'static str {
    if grant.pattern == "todos" { "todos" } else { "app.a" }
}

/// Gives each period a note, and lets the user of each leaf log in there.
pub(super) fn add_notes_and_logins(requests: &mut Requests<'_>, periods_ms: &[Range<u64>]) {
    for period_ms in periods_ms {
        let at_ms = requests.draw.between(period_ms.start, period_ms.end);
        let note = note(requests, at_ms);
        requests.add_plain(note);

        for leaf in requests.swarm.leaves() {
            requests.add_plain(Step::new(period_ms.end - LOGIN_TAKES_MS, leaf, Verb::LogInToLeaf));
        }
    }
}

/// Changes the rights at random times after the setup.
pub(super) fn add_changes(requests: &mut Requests<'_>) {
    // The first of these times is the end of the setup itself.
    let times = requests.times(CHANGE_INTERVAL_MS);
    add_changes_at(requests, &times[1..]);
}

/// Changes the grants or the rights of each user at these times.
pub(super) fn add_changes_at(requests: &mut Requests<'_>, times: &[u64]) {
    for user in requests.swarm.users() {
        if requests.swarm.settings.grants {
            add_grant_changes(requests, user, times);
        } else {
            add_right_changes(requests, user, times);
        }
    }
}

/// Gives the user's role and tokens their first grants, and replaces one of the two at each time.
fn add_grant_changes(requests: &mut Requests<'_>, user: usize, times: &[u64]) {
    add_grant(requests, SET_UP_MS, user, Verb::Grant);
    add_grant(requests, SET_UP_MS, user, Verb::GrantTokens);

    for &at_ms in times {
        // The result is unused, but without this draw every seed would mean another scenario.
        requests.server();
        let verb = *requests.draw.pick(&[Verb::Grant, Verb::GrantTokens]);
        add_grant(requests, at_ms, user, verb);
    }
}

/// At each time, the user may lose a right or regain it. It lacks at most one right at a time.
fn add_right_changes(requests: &mut Requests<'_>, user: usize, times: &[u64]) {
    let mut lost: Option<Right> = None;
    for &at_ms in times {
        let node = requests.server();
        if lost.is_none() {
            lost = right_to_withdraw(requests);
            if lost.is_some() {
                requests.add_plain(Step { user, right: lost, ..Step::new(at_ms, node, Verb::Withdraw) });
            }
        } else if requests.draw.chance(500) {
            requests.add_plain(Step { user, right: lost.take(), ..Step::new(at_ms, node, Verb::Return) });
        }
    }
}

fn right_to_withdraw(requests: &mut Requests<'_>) -> Option<Right> {
    match requests.draw.index(6) {
        0 => Some(Right::Group),
        1 => Some(Right::Edit),
        2 => Some(Right::Read),
        // A scenario that restores the cluster may not deactivate a user.
        3 if !requests.swarm.has_step(|verb| verb == Verb::RestoreCluster) => Some(Right::Account),
        _ => None,
    }
}

/// Adds shares to three in four of the scenarios that have grants and several users.
///
/// After each change of its role's grants, a giver shares twice: soon, and again several seconds later, which is often
/// just before the next change. Most of those grants allow sharing, but the giver tries the others too.
pub(super) fn add_shares(swarm: &mut Swarm) {
    let draw = &mut Draw::new(swarm.scenario.seed, "swarm shares");
    let has_shares = swarm.has_step(|verb| verb == Verb::Share);
    if !swarm.settings.grants || swarm.users().count() < 2 || has_shares || draw.chance(250) {
        return;
    }

    let servers = swarm.servers().count();
    let mut steps = std::mem::take(&mut swarm.steps);
    let mut shares = Vec::new();
    for step in steps.iter_mut().filter(|step| step.action == Verb::Grant) {
        for grant in &mut step.grants {
            grant.shares = draw.chance(700);
        }

        let user = swarm.users().find(|user| swarm.giver_of(*user) == step.user).unwrap_or_default();
        for after_ms in [draw.between(300, 1_500), draw.between(3_000, 9_000)] {
            let grants = shares_from(draw, &step.grants);
            let node = draw.index(servers);
            shares.push(Step { user, grants, ..Step::new(step.at_ms + after_ms, node, Verb::Share) });
        }
    }

    steps.extend(shares);
    swarm.steps = steps;
}

/// Draws up to two shares from the giver's grants. No two have the same collection and prefix.
fn shares_from(draw: &mut Draw, grants: &[Grant]) -> Vec<Grant> {
    let mut shares: Vec<Grant> = Vec::new();
    for grant in grants.iter().take(draw.index(3)) {
        // A share names one collection.
        let pattern = collection_of(grant).to_owned();
        shares.retain(|other| other.pattern != pattern || other.prefix != grant.prefix);
        shares.push(Grant { writes: draw.chance(500), shares: false, pattern, prefix: grant.prefix.clone() });
    }
    shares
}

/// Adds a step that replaces the grants of the user's role or tokens with random ones.
fn add_grant(requests: &mut Requests<'_>, at_ms: u64, user: usize, verb: Verb) {
    let node = requests.server();
    let draw = &mut requests.draw;
    let count = if draw.chance(100) { 0 } else { 2 + draw.index(3) };
    let grants = (0..count).map(|_| grant(draw)).collect();
    requests.add_plain(Step { user, grants, ..Step::new(at_ms, node, verb) });
}

fn grant(draw: &mut Draw) -> Grant {
    let pattern = GRANT_COLLECTIONS[draw.index(GRANT_COLLECTIONS.len())];
    let prefix = GRANT_PREFIXES[draw.index(GRANT_PREFIXES.len())];
    Grant { writes: draw.chance(600), shares: false, pattern: pattern.to_owned(), prefix: prefix.to_owned() }
}
