//! A reader of a feed with `limit` never holds more documents, and holds the first ones once writes pause. A count
//! equals the matches in a list.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{Promise, Verdicts};
use crate::blackbox::rows;
use crate::swarm::history::marks::LIST;
use crate::swarm::history::{History, WindowSession};
use crate::swarm::scenario::{LEDGERS, Swarm};

pub(super) fn check(_: &Swarm, history: &History, verdicts: &mut Verdicts) {
    for session @ WindowSession { step, at, count, .. } in &history.windows {
        let (held, first) = (held(session), first(session));
        if held.as_ref() == Some(&first) {
            verdicts.hold(Promise::Feeds);
        } else {
            let what = format!("the first of {} are {first:?}, and their reader has {held:?}", step.collection);
            verdicts.breach(Promise::Feeds, *at, step.node, &what);
        }
        // Other documents can be created and deleted between the two lists.
        let listed = rows(&session.rows).filter(|row| !row["value"][LIST].is_null()).count() as u64;
        if listed == *count {
            verdicts.hold(Promise::Queries);
        } else if step.collection == LEDGERS {
            verdicts.breach(
                Promise::Queries,
                *at,
                step.node,
                &format!("{count} ledgers are counted, and {listed} listed"),
            );
        }
    }
}

/// Keys and etags in the order of their ranks. `None` if there were too many at some time.
fn held(session: &WindowSession) -> Option<Vec<(&str, &str)>> {
    let mut held = BTreeMap::new();
    for event in &session.events {
        let (key, data) = (text(&event.data, "key"), &event.data);
        match event.name.as_str() {
            "reset" => held.clear(),
            "change" if data["deleted"] != true => drop(held.insert(key, (text(data, "rank"), text(data, "etag")))),
            "change" | "leave" => drop(held.remove(key)),
            _ => {}
        }
        (held.len() <= session.size).then_some(())?;
    }
    let ranked: BTreeMap<&str, (&str, &str)> =
        held.into_iter().map(|(key, (rank, etag))| (rank, (key, etag))).collect();
    Some(ranked.into_values().collect())
}

fn first(session: &WindowSession) -> Vec<(&str, &str)> {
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
