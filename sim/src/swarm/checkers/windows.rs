//! A reader of a feed with `limit` never holds more documents, and holds the first ones once writes pause. A count
//! equals the matches in a list.
//!
//! A *window* is the first documents by their time of modification. Each session has followed one. While writes paused,
//! it also listed the whole collection into `rows`, and had the server count the documents with the field `LIST`.
//!
//! The documents called *ledgers* only grow, and no client deletes them.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{LOST_RIGHT, Promise, Verdicts};
use crate::harness::rows;
use crate::swarm::history::marks::LIST;
use crate::swarm::history::{History, WindowSession};
use crate::swarm::scenario::{LEDGERS, Swarm};

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    for session in &history.windows {
        // Between two equal lists, a leaf can drop its documents and fetch them again, or take a refused edit back.
        let owner = swarm.owner(session.step.node);
        if owner.is_some_and(|user| history.has_restricted_between(user, session.at, session.ended)) {
            verdicts.excuse(Promise::Feeds, LOST_RIGHT);
            continue;
        }

        check_window(session, verdicts);
        check_count(session, verdicts);
    }
}

fn check_window(session: &WindowSession, verdicts: &mut Verdicts) {
    let WindowSession { step, at, .. } = session;
    let held = held_by_reader(session);
    let first = first_in_list(session);

    // The lists are equal although a document was created and deleted between them. The reader may have stopped before
    // the delete reached it.
    let is_unlisted = |key: &str| rows(&session.rows).all(|row| row["key"] != key);
    let is_short_lived = session.has_later_events && held.iter().flatten().any(|(key, _)| is_unlisted(key));
    let excuse = if is_short_lived {
        Some("a document existed only between two lists")
    } else {
        session.awaits_replay.then_some("the feed can wait for a replay")
    };

    let what = format!("the first of {} are {first:?}, and their reader has {held:?}", step.collection);
    verdicts.judge(Promise::Feeds, held.as_ref() == Some(&first), excuse, *at, step.node, &what);
}

fn check_count(session: &WindowSession, verdicts: &mut Verdicts) {
    let WindowSession { step, at, count, .. } = session;
    let listed = rows(&session.rows).filter(|row| !row["value"][LIST].is_null()).count() as u64;
    if listed == *count {
        verdicts.hold(Promise::Queries);
    } else if step.collection == LEDGERS {
        // In other collections, a document can be created and deleted around the count, so that no list shows it.
        let what = format!("{count} ledgers are counted, and {listed} listed");
        verdicts.breach(Promise::Queries, *at, step.node, &what);
    }
}

/// The keys and etags that the reader holds after all events, in the order of their ranks. Returns `None` if it has
/// ever held more than its limit.
fn held_by_reader(session: &WindowSession) -> Option<Vec<(&str, &str)>> {
    let mut held = BTreeMap::new();
    for event in &session.events {
        let key = text(&event.data, "key");
        let data = &event.data;
        match event.name.as_str() {
            "reset" => held.clear(),
            "change" if data["deleted"] != true => drop(held.insert(key, (text(data, "rank"), text(data, "etag")))),
            "change" | "leave" => drop(held.remove(key)),
            _ => {}
        }
        if held.len() > session.size {
            return None;
        }
    }

    let ranked: BTreeMap<&str, (&str, &str)> =
        held.into_iter().map(|(key, (rank, etag))| (rank, (key, etag))).collect();
    Some(ranked.into_values().collect())
}

/// The keys and etags that the reader should hold, computed from the list of the whole collection.
fn first_in_list(session: &WindowSession) -> Vec<(&str, &str)> {
    // A filtered reader follows the feed with `where=or(m1.neq.true,m2.eq.true)`.
    let matches = |row: &&Value| !session.is_filtered || row["value"]["m1"] != true || row["value"]["m2"] == true;
    let mut found: Vec<&Value> = rows(&session.rows).filter(matches).collect();
    found.sort_by(|one, other| {
        let order = text(one, "modified").cmp(text(other, "modified"));
        if session.is_descending { order.reverse() } else { order }
    });
    found.into_iter().take(session.size).map(|row| (text(row, "key"), text(row, "etag"))).collect()
}

fn text<'a>(object: &'a Value, field: &str) -> &'a str {
    object[field].as_str().unwrap_or_default()
}
