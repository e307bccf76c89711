//! Applying a listed edit brings back the acknowledged edits that only the list held, and removes its entry. It counts
//! nothing twice, keeps what was written after the listing, and takes nothing from a ledger unless it is a whole version.
//!
//! A *mark* is the number of an edit, which the edit leaves in its document. The documents called *ledgers* only grow.

use super::{Promise, Verdicts};
use crate::swarm::history::{Application, DocumentState, History, marks};
use crate::swarm::scenario::{JOBS, LEDGERS, Swarm};

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    for application in &history.applications {
        let Application { entry, after, .. } = application;
        let (Ok(state), Some(listed)) = (&after.state, &after.listed) else { continue };

        // Applying is a new write of the leaf. If the cluster refuses it too, the leaf lists it under a later number.
        let is_refused_again = after.is_on_leaf && listed.iter().any(|other| other.number > entry.number);
        let problem = if listed.iter().any(|other| other.number == entry.number) {
            Some("its entry stays".to_owned())
        } else {
            wrong_value(swarm, history, application, state)
        };

        let what = format!("after applying {} of {}, {problem:?}", entry.number, entry.document);
        let excuse = is_refused_again.then_some("the cluster has refused it again");
        verdicts.judge(Promise::Applied, problem.is_none(), excuse, after.answered, after.node, &what);
    }
}

fn wrong_value(swarm: &Swarm, history: &History, application: &Application, after: &DocumentState) -> Option<String> {
    let Application { entry, before, has_later_write, .. } = application;
    if *has_later_write && after.value[marks::LATER] != true {
        return Some("a write from after the listing is gone".to_owned());
    }

    // A leaf repeats its increments and appended elements. An entry of late edits sets its total and its array instead.
    let repeats_edits = swarm.is_leaf(entry.node) && !swarm.trims() && history.losses.is_empty();
    for write in history.writes.iter().filter(|write| entry.has_same_document(&write.step)) {
        let step = &write.step;
        let field = marks::field(step.mark);
        let is_own = step.node == entry.node && write.acknowledged().is_some() && !history.is_deleted(step);

        let is_restored = is_own && entry.value[&field] == true && [LEDGERS, JOBS].contains(&step.collection.as_str());
        let must_stay = before.value[&field] == true || (repeats_edits && before.marks.contains_key(&step.mark));
        let is_kept = step.collection == LEDGERS && !entry.is_whole && must_stay;
        if (is_restored || is_kept) && !after.shows(step.mark) {
            return Some(format!("the mark {} is missing", step.mark));
        }

        // Applying does not deduplicate, so an edit may count twice if a retry has reached the cluster.
        let is_single = history.attempts_of(step).count() == 1;
        let times = |state: &DocumentState| state.marks.get(&step.mark).copied().unwrap_or_default();
        if step.collection == LEDGERS && is_single && times(after) > times(before).max(1) {
            return Some(format!("the mark {} counts twice", step.mark));
        }
    }
    None
}
