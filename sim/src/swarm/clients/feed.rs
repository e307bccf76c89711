//! A reader of the change feed that resumes where it stopped.

use std::time::Duration;

use super::Client;
use crate::blackbox::Request;
use crate::swarm::history::{FeedEvent, FeedSession};
use crate::swarm::scenario::View;

pub(super) const FOLLOWS_FOR: Duration = Duration::from_millis(1_500);

/// Returns whether the reader has reached the end of the snapshot.
pub(super) async fn follow(client: &Client, node: usize, collection: &str, view: View) -> bool {
    let selection = match view {
        View::Matching => "&values=true&where=m2.eq.true",
        View::Conflicts => "&conflicts=true",
        View::All | View::Feed | View::One => "",
    };
    let mut request = Request::get(&format!("/api/changes?collection={collection}{selection}"));
    {
        let history = client.history.get();
        let sessions = history.feeds.iter().filter(|session| session.collection == collection && session.view == view);
        if let Some(id) = sessions.flat_map(|session| &session.events).rev().find_map(|event| event.id.as_ref()) {
            request = request.with("last-event-id", id);
        }
    }
    let at = client.now();
    let events = parse(&request.listen(&client.site, node, FOLLOWS_FOR).await.unwrap_or_default());
    let is_complete = events.iter().any(|event| event.name == "snapshot-end");
    client.history.get().feeds.push(FeedSession { collection: collection.to_owned(), view, node, at, events });
    is_complete
}

/// Leaves out an event that was cut off.
pub(super) fn parse(stream: &str) -> Vec<FeedEvent> {
    let event = |block: &str| {
        let field = |name: &str| block.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        let data = field("data").and_then(|data| data.parse().ok()).unwrap_or_default();
        Some(FeedEvent { name: field("event")?.to_owned(), id: field("id").map(str::to_owned), data })
    };
    stream.split_inclusive("\n\n").filter(|block| block.ends_with("\n\n")).filter_map(event).collect()
}
