//! A reader of the change feed that resumes where it stopped.

use std::time::Duration;

use super::Client;
use crate::harness::Request;
use crate::swarm::history::{FeedEvent, FeedSession, History};
use crate::swarm::scenario::View;

pub(super) const FOLLOWS_FOR: Duration = Duration::from_millis(1_500);

/// Follows the feed for a while, and records its events. Returns whether the reader has reached the end of the snapshot.
pub(super) async fn follow(client: &Client, node: usize, collection: &str, view: View, lasting: Duration) -> bool {
    let selection = match view {
        // The edit with the number 2 can set the field `m2`.
        View::Matching => "&values=true&where=m2.eq.true",
        View::Conflicts => "&conflicts=true",
        View::All | View::Feed | View::One => "",
    };
    let mut request = Request::get(&format!("/api/changes?collection={collection}{selection}"));
    if let Some(id) = last_event_id(&client.history.lock(), collection, view) {
        request = request.with("last-event-id", id);
    }

    let at = client.now();
    let heard = request.listen(&client.site, node, lasting).await;
    let events = heard.map(|heard| parse(&heard.text)).unwrap_or_default();
    let is_complete = events.iter().any(|event| event.name == "snapshot-end");
    let session = FeedSession { collection: collection.to_owned(), view, node, at, ended: client.now(), events };
    client.history.lock().feeds.push(session);
    is_complete
}

/// The id from which the reader of this collection and view resumes.
fn last_event_id<'a>(history: &'a History, collection: &str, view: View) -> Option<&'a str> {
    let sessions = history.feeds.iter().filter(|session| session.collection == collection && session.view == view);
    sessions.flat_map(|session| &session.events).rev().find_map(|event| event.id.as_deref())
}

/// Parses server-sent events. It skips a last event that has not arrived whole.
pub(super) fn parse(stream: &str) -> Vec<FeedEvent> {
    stream.split_inclusive("\n\n").filter(|block| block.ends_with("\n\n")).filter_map(parse_event).collect()
}

fn parse_event(block: &str) -> Option<FeedEvent> {
    let field = |name: &str| block.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    let data = field("data").and_then(|data| data.parse().ok()).unwrap_or_default();
    Some(FeedEvent { name: field("event")?.to_owned(), id: field("id").map(str::to_owned), data })
}
