//! A reader that applies every event of the feed, and resumes from the last id, ends with the documents that it asked
//! for. The feed tells an expiry from a delete.
//!
//! The documents called *leases* expire unless a client renews them.

use std::collections::{BTreeMap, BTreeSet};

use super::{Promise, Verdicts, may_drop_data};
use crate::swarm::history::{DocumentState, FeedSession, FinalState, History};
use crate::swarm::scenario::{LEASES, Swarm, View};

/// The etags of a collection's documents, by key.
type Etags<'a> = BTreeMap<&'a str, &'a str>;

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    if !swarm.has_earlier_release() {
        for session in &history.feeds {
            check_expiries(swarm, history, session, verdicts);
        }
    }

    let Some(end) = history.settled() else { return };
    let readers: BTreeSet<(&str, View)> =
        history.feeds.iter().map(|session| (session.collection.as_str(), session.view)).collect();
    for (collection, view) in readers {
        check_reader(history, end, collection, view, verdicts);
    }
}

/// Replays all sessions of one reader, and compares the result with the final state.
fn check_reader(history: &History, end: &FinalState, collection: &str, view: View, verdicts: &mut Verdicts) {
    let mut mirrored = Etags::new();
    let mut last = None;
    for session in history.feeds.iter().filter(|session| session.collection == collection && session.view == view) {
        apply(&mut mirrored, session);
        last = Some(session);
    }
    let Some(last) = last else { return };

    let mut stored = Etags::new();
    for (target, state) in &end.documents {
        if target.zone.is_none() && target.collection == collection && is_in_view(view, state) {
            stored.insert(target.key.as_str(), state.etag.as_str());
        }
    }

    match mirrored.keys().chain(stored.keys()).find(|key| mirrored.get(*key) != stored.get(*key)) {
        None => verdicts.hold(Promise::Feeds),
        Some(key) => {
            let mirrored = mirrored.get(key);
            let stored = stored.get(key);
            let what = format!("the reader has global/{collection}/{key} as {mirrored:?} instead of {stored:?}");
            verdicts.breach(Promise::Feeds, last.at, last.node, &what);
        }
    }
}

fn is_in_view(view: View, state: &DocumentState) -> bool {
    match view {
        // This reader follows the feed with `where=m2.eq.true`.
        View::Matching => state.value["m2"] == true,
        View::Conflicts => state.has_conflicts(),
        View::All | View::Feed | View::One => true,
    }
}

/// Applies the events of global documents, as a mirror does.
fn apply<'a>(etags: &mut Etags<'a>, session: &'a FeedSession) {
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
}

/// Checks that the feed reports exactly the deleted leases as expired. Only leases expire, and no client deletes them.
fn check_expiries(swarm: &Swarm, history: &History, session: &FeedSession, verdicts: &mut Verdicts) {
    let is_lease = session.collection == LEASES;
    // A machine also reports a document that it drops because of a purge, a restore or a lost right.
    let may_drop = may_drop_data(swarm, history, session.node, session.ended);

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
