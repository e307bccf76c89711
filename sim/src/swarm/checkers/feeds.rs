//! A reader that applies every event of the feed, and resumes from the last id, ends with the collection's documents.

use std::collections::BTreeMap;

use super::{Promise, Verdicts};
use crate::swarm::history::{FeedSession, History};
use crate::swarm::scenario::{COLLECTIONS, Swarm};

/// By key.
type Etags<'a> = BTreeMap<&'a str, &'a str>;

pub(super) fn check(_: &Swarm, history: &History, verdicts: &mut Verdicts) {
    let Some(end) = history.settled() else { return };
    for collection in COLLECTIONS {
        let sessions = || history.feeds.iter().filter(|session| session.collection == collection);
        let Some(last) = sessions().next_back() else { continue };
        let mirrored = sessions().fold(Etags::new(), apply);
        let documents = end.documents.iter().filter(|(it, _)| it.zone.is_none() && it.collection == collection);
        let stored: Etags<'_> = documents.map(|(target, state)| (target.key.as_str(), state.etag.as_str())).collect();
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

fn apply<'a>(mut etags: Etags<'a>, session: &'a FeedSession) -> Etags<'a> {
    for event in &session.events {
        let text = |field: &str| event.data[field].as_str().unwrap_or_default();
        match event.name.as_str() {
            "reset" if event.id.is_some() => etags.clear(),
            "change" if text("scope") != "global" => {}
            "change" if event.data["deleted"] == true => drop(etags.remove(text("key"))),
            "change" => drop(etags.insert(text("key"), text("etag"))),
            _ => {}
        }
    }
    etags
}
