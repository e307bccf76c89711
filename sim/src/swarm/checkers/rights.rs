//! Users and leaves get only the secrets that their rights, grants and shares allow. They write only where they may,
//! and in the end have all that they may read.
//!
//! This file compares what the clients have seen with the answers of the [`Oracle`].
//!
//! The documents called *notes* hold secrets that rights protect.

mod oracle;

use knot_engine::Instant;

use self::oracle::{Access, Oracle, When};
use super::{LOST_DISK, Promise, Verdicts, may_drop_data};
use crate::swarm::history::secrets::{self, Location, Principal, Secret, Sighting};
use crate::swarm::history::{FinalState, History};
use crate::swarm::scenario::{Swarm, Verb};

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    for sighting in &history.sightings {
        check_no_leak(swarm, history, sighting, verdicts);
    }

    let Some(end) = history.settled() else { return };
    for sighting in history.sightings.iter().filter(|sighting| sighting.location == Location::Lists) {
        check_complete(swarm, history, end, sighting, verdicts);
    }
    check_writers(swarm, history, end, verdicts);
    check_notes_kept(swarm, history, end, verdicts);
}

/// Checks that a search has found only secrets that the user may read. It reports only the first leak, because one is
/// enough to replay and a bug leaks hundreds.
fn check_no_leak(swarm: &Swarm, history: &History, sighting: &Sighting, verdicts: &mut Verdicts) {
    let Sighting { principal, node, location, from, until, .. } = *sighting;
    for number in &sighting.secrets {
        let Some(secret) = history.secrets.get(number) else { continue };
        let when = match location {
            Location::Lists | Location::Disk => When::AtEnd,
            Location::Response | Location::Memory | Location::Received | Location::Committed => {
                When::Within { from: from.max(secret.since), until }
            }
        };

        let may_read = Oracle::new(swarm, history, when).allows(principal, &secret.audience, Access::Read);
        if !may_read && !may_keep(swarm, history, sighting, *number, secret) {
            let what = format!("{} is in {} of {principal}", secret.name(*number), location.name());
            return verdicts.breach(Promise::Readers, until, node, &what);
        }
    }
    verdicts.hold(Promise::Readers);
}

/// Whether a secret may remain without the right to read it. A leaf keeps its own refused writes, and what it lists
/// with them.
fn may_keep(swarm: &Swarm, history: &History, sighting: &Sighting, number: u32, secret: &Secret) -> bool {
    if secret.author == Some(sighting.principal) && sighting.location != Location::Response {
        return true;
    }

    // The search cannot tell a leaked hash from the one that a leaf stores for offline logins.
    if number == secrets::PASSWORD_HASH && matches!(sighting.location, Location::Committed | Location::Disk) {
        return swarm.has_step(|verb| verb == Verb::LogInToLeaf);
    }

    if matches!(sighting.location, Location::Disk | Location::Lists) && history.may_stay_offline(swarm, sighting.node) {
        return true;
    }

    let Some(end) = history.settled() else { return false };
    let mut entries = end.listed.iter().filter(|entry| entry.node == sighting.node);
    sighting.location == Location::Disk && entries.any(|entry| entry.document.contains(&secrets::text(number)))
}

/// Checks that the final lists of one credential have every note that it may read.
fn check_complete(swarm: &Swarm, history: &History, end: &FinalState, sighting: &Sighting, verdicts: &mut Verdicts) {
    let oracle = Oracle::new(swarm, history, When::AtEnd);
    for number in end.notes.difference(&sighting.secrets) {
        let Some(secret) = history.secrets.get(number) else { continue };
        if oracle.allows(sighting.principal, &secret.audience, Access::Read) {
            let what = format!("{} lacks {}", sighting.principal, secret.name(*number));
            return verdicts.breach(Promise::Granted, end.at, sighting.node, &what);
        }
    }
    verdicts.hold(Promise::Granted);
}

/// Checks that the author of each note in the cluster had the right to write it.
fn check_writers(swarm: &Swarm, history: &History, end: &FinalState, verdicts: &mut Verdicts) {
    for number in &end.notes {
        let Some(secret) = history.secrets.get(number) else { continue };
        let Some(author) = secret.author else { continue };

        // A leaf sends its write at some time after its response, and before a server first shows it.
        let until = match secret.answered {
            Some((at, _)) if !matches!(author, Principal::Leaf { .. }) => at,
            Some(_) | None => first_shown(history, *number).unwrap_or(end.at),
        };

        let oracle = Oracle::new(swarm, history, When::Within { from: secret.since, until });
        if oracle.allows(author, &secret.audience, Access::Write) {
            verdicts.hold(Promise::Writers);
        } else {
            let what = format!("{author} has written {} without the right", secret.name(*number));
            verdicts.breach(Promise::Writers, end.at, 0, &what);
        }
    }
}

/// When a response of a server first had the secret.
fn first_shown(history: &History, number: u32) -> Option<Instant> {
    let responses = history.sightings.iter().filter(|sighting| sighting.location == Location::Response);
    responses.filter(|sighting| sighting.secrets.contains(&number)).map(|sighting| sighting.until).min()
}

/// Checks that each acknowledged note is in the cluster, or is listed for a cause.
fn check_notes_kept(swarm: &Swarm, history: &History, end: &FinalState, verdicts: &mut Verdicts) {
    for step in swarm.steps.iter().filter(|step| step.action == Verb::Note) {
        let Some(secret) = history.secrets.get(&step.mark) else { continue };
        let Some((answered, 200..300)) = secret.answered else { continue };

        // A leaf forgets what it has sent once its user may no longer read it, so it cannot make up for a server's loss.
        let may_be_lost = history.losses.iter().any(|loss| {
            let may_be_only_copy = swarm.is_leaf(step.node) && !swarm.is_leaf(loss.node) && secret.since <= loss.until;
            may_be_only_copy || loss.overlaps(step.node, secret.since, answered)
        });
        // A user's grants cover only some notes, so with grants a leaf always has a cause.
        let mut entries = end.listed.iter().filter(|entry| entry.document.contains(&secrets::text(step.mark)));
        let is_listed = entries.any(|entry| swarm.settings.grants || may_drop_data(swarm, history, entry.node, end.at));

        let what = format!("{} is neither visible nor listed for a cause", secret.name(step.mark));
        let is_kept = end.notes.contains(&step.mark) || is_listed || history.may_stay_offline(swarm, step.node);
        verdicts.judge(Promise::Kept, is_kept, may_be_lost.then_some(LOST_DISK), end.at, step.node, &what);
    }
}
