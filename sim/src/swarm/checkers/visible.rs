//! What a machine has shown of a ledger stays visible there, and a leaf does not deny a ledger that it has yet to fetch.
//!
//! The documents called *ledgers* only grow. A *mark* is the number of an edit, which the edit leaves in its document.

use std::collections::BTreeMap;

use super::{Excuse, LATE, LOST_DISK, LOST_RIGHT, Promise, Verdicts, has_outsider, is_restricted_leaf};
use crate::scenario::Target;
use crate::swarm::history::{History, Lookup, Read};
use crate::swarm::scenario::{LEDGERS, NEW_LEDGER, Swarm};

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    let mut previous: BTreeMap<(usize, Target), &Lookup> = BTreeMap::new();
    for read in history.reads.iter().filter(|read| read.step.collection == LEDGERS && read.lookup.state.is_ok()) {
        if let Some(earlier) = previous.insert((read.lookup.node, read.step.target()), &read.lookup)
            && earlier.answered <= read.lookup.sent
        {
            check_still_shown(swarm, history, earlier, read, verdicts);
        }
        if read.lookup.is_on_leaf && !read.step.key.starts_with(NEW_LEDGER) {
            check_not_denied(swarm, history, read, verdicts);
        }
    }
}

fn check_still_shown(swarm: &Swarm, history: &History, earlier: &Lookup, read: &Read, verdicts: &mut Verdicts) {
    let lookup = &read.lookup;
    let Ok(state) = &earlier.state else { return };

    // A read that does not ask for conflicts can lack the elements of an array that has lost one.
    let mut fields = state.marks.keys().filter(|mark| state.value[format!("m{mark}")] == true);
    let lost = fields.find(|mark| !lookup.shows(**mark));
    let what =
        format!("{} has lost the mark {lost:?}, which it showed at {}", read.step.target().id(), earlier.answered);
    verdicts.judge(
        Promise::StaysVisible,
        lost.is_none(),
        excuse(swarm, history, read),
        lookup.answered,
        lookup.node,
        &what,
    );
}

/// The setup has created the ledger before the leaves were in sync.
fn check_not_denied(swarm: &Swarm, history: &History, read: &Read, verdicts: &mut Verdicts) {
    let lookup = &read.lookup;
    let exists = lookup.state.as_ref().is_ok_and(|state| state.exists());

    // A leaf with an empty disk must answer 503 until it has fetched the ledger.
    let has_damage = swarm.scenario.faults.iter().any(|fault| fault.kind.damages().is_some());
    let has_server_loss = history.losses.iter().any(|loss| !swarm.is_leaf(loss.node) && loss.until <= lookup.answered);
    let excuse = if has_damage || has_server_loss {
        Some(LOST_DISK)
    } else {
        // A leaf without the right to read says so.
        let may_lack_right =
            swarm.owner(lookup.node).is_some_and(|user| history.has_hidden_documents(user, lookup.answered));
        (may_lack_right && !read.is_denied_twice).then_some(LOST_RIGHT)
    };
    let what = format!("the leaf says that {} does not exist", read.step.target().id());
    verdicts.judge(Promise::StaysVisible, exists, excuse, lookup.answered, lookup.node, &what);
}

fn excuse(swarm: &Swarm, history: &History, read: &Read) -> Excuse {
    let lookup = &read.lookup;
    // A leaf also drops what its cluster has lost.
    let mut losses = history.losses_of(&read.step).filter(|loss| loss.until <= lookup.answered);
    if losses.any(|loss| loss.node == lookup.node || lookup.is_on_leaf) {
        return Some(LOST_DISK);
    }

    // The edit of an outsider or a leaf is missing until its replay, or is listed.
    if swarm.trims() && (lookup.is_on_leaf || has_outsider(swarm, history)) {
        return Some(LATE);
    }
    is_restricted_leaf(swarm, history, lookup.node, lookup.answered).then_some(LOST_RIGHT)
}
