//! A reader that applies every event of the feed, and resumes from the last id, ends with the documents that it asked
//! for. The feed tells an expiry from a delete.

use std::collections::{BTreeMap, BTreeSet};

use super::{Promise, Verdicts};
use crate::swarm::history::{FeedSession, History, State};
use crate::swarm::scenario::{LEASES, Swarm, View};

/// By key.
type Etags<'a> = BTreeMap<&'a str, &'a str>;

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    for session in history.feeds.iter().filter(|_| swarm.settings.earlier.is_empty()) {
        check_expiries(swarm, history, session, verdicts);
    }
    let Some(end) = history.settled() else { return };
    let readers: BTreeSet<(&str, View)> = history.feeds.iter().map(|it| (it.collection.as_str(), it.view)).collect();
    for (collection, view) in readers {
        let sessions = || history.feeds.iter().filter(|it| it.collection == collection && it.view == view);
        let Some(last) = sessions().next_back() else { continue };
        let mirrored = sessions().fold(Etags::new(), apply);
        let documents = end.documents.iter().filter(|(it, _)| it.zone.is_none() && it.collection == collection);
        let asked = documents.filter(|(_, state)| is_asked(view, state));
        let stored: Etags<'_> = asked.map(|(target, state)| (target.key.as_str(), state.etag.as_str())).collect();
        match mirrored.keys().chain(stored.keys()).find(|key| mirrored.get(*key) != stored.get(*key)) {
            None => verdicts.hold(Promise::Feeds),
            Some(key) => {
                let (mirrored, stored) = (mirrored.get(key), stored.get(key));
                let what = format!("the reader has global/{collection}/{key} as {mirrored:?} instead of {stored:?}");
                verdicts.breach(Promise::Feeds, last.at, last.node, &what);
            }
        }
    }
}

fn is_asked(view: View, state: &State) -> bool {
    match view {
        View::Matching => state.value["m2"] == true,
        View::Conflicts => state.has_conflicts(),
        View::All | View::Feed | View::One => true,
    }
}

fn apply<'a>(mut etags: Etags<'a>, session: &'a FeedSession) -> Etags<'a> {
    for event in &session.events {
        let text = |field: &str| event.data[field].as_str().unwrap_or_default();
        match event.name.as_str() {
            "reset" if event.id.is_some() => etags.clear(),
            "change" | "leave" if text("scope") != "global" => {}
            "change" if event.data["deleted"] != true => drop(etags.insert(text("key"), text("etag"))),
            "change" | "leave" => drop(etags.remove(text("key"))),
            _ => {}
        }
    }
    etags
}

/// Only leases expire, and no client deletes them.
fn check_expiries(swarm: &Swarm, history: &History, session: &FeedSession, verdicts: &mut Verdicts) {
    let is_lease = session.collection == LEASES;
    // A machine also reports a document that it drops because of a purge, a restore or a lost right.
    let may_drop = swarm.trims() || !history.losses.is_empty() || swarm.users().any(|it| history.has_restricted(it));
    for event in session.events.iter().filter(|event| event.data["deleted"] == true) {
        if (event.data["expired"] == true) == is_lease {
            verdicts.hold(Promise::Expiries);
        } else if is_lease && may_drop {
            verdicts.excuse(Promise::Expiries, "the machine may have dropped the document");
        } else {
            let what =
                format!("the feed reports {} as {}", if is_lease { "an expiry" } else { "a delete" }, event.data);
            verdicts.breach(Promise::Expiries, session.at, session.node, &what);
        }
    }
}
