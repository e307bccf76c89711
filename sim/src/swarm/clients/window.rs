//! A reader that follows the first documents of an order, while the collection is listed and counted beside it.
//!
//! A *mark* is the number of an edit. The edit leaves it in its document, so a value shows which edits it holds.

use std::time::Duration;

use knot_engine::Instant;
use serde_json::Value;
use tokio::time::sleep;

use super::feed::{FOLLOWS_FOR, parse};
use super::{Client, reads};
use crate::harness::{Heard, Request};
use crate::swarm::history::WindowSession;
use crate::swarm::history::marks::LIST;
use crate::swarm::scenario::Step;

/// The `limit` of the feed.
const SIZE: usize = 2;
/// The time between two requests beside the feed. It is ample for the feed to deliver an update.
const PAUSE: Duration = Duration::from_millis(250);

/// The collection, as the requests beside the feed have shown it.
struct Listing {
    asked_at: Instant,
    page: Value,
    /// The number of documents that have an array.
    count: u64,
}

/// Follows the feed, and records the session if the checker can tell what the reader must hold at its end.
pub(super) async fn follow(client: &Client, step: &Step) {
    let node = step.node;
    let collection = &step.collection;
    let at = client.now();
    let ends_at = at + FOLLOWS_FOR;

    // The step's time selects the query.
    let is_descending = step.at_ms % 4 < 2;
    let is_filtered = step.at_ms % 8 < 4;
    let direction = if is_descending { "desc" } else { "asc" };
    let condition = if is_filtered { "&where=or(m1.neq.true,m2.eq.true)" } else { "" };
    let query = format!("collection={collection}&order=modified().{direction}&limit={SIZE}{condition}");
    let request = Request::get(&format!("/api/changes?{query}"));

    let path = format!("/api/documents/{collection}");
    let results = tokio::join!(listen(client, node, &request, ends_at), list_and_count(client, node, &path, ends_at));
    let (Some(stream), Some(Listing { asked_at, mut page, count })) = results else { return };
    let awaits_replay = awaits_replay(client, step).await;
    if !is_whole_and_unchanged(client, node, &path, &page).await {
        return;
    }

    let events = parse(&stream.text);
    let has_later_events = stream.last_at >= asked_at;
    let rows = page["data"].take();
    let session = WindowSession {
        step: step.clone(),
        at,
        ended: client.now(),
        size: SIZE,
        is_descending,
        is_filtered,
        events,
        has_later_events,
        awaits_replay,
        rows,
        count,
    };
    client.history.lock().windows.push(session);
}

/// Returns the text of the feed, unless the connection has ended before `ends_at`.
async fn listen(client: &Client, node: usize, request: &Request, ends_at: Instant) -> Option<Heard> {
    let stream = request.listen(&client.site, node, FOLLOWS_FOR).await;
    if client.now() < ends_at {
        return None;
    }
    stream
}

/// Returns `None` if a request fails, or if the feed has too little time left to deliver the listed state.
async fn list_and_count(client: &Client, node: usize, path: &str, ends_at: Instant) -> Option<Listing> {
    sleep(3 * PAUSE).await;
    let asked_at = client.now();
    let page = client.get(node, path).await.ok()?;

    sleep(PAUSE).await;
    let counted = client.get(node, &format!("{path}?count=true&limit=1&where={LIST}.not.is.null")).await.ok()?;
    let count = counted["count"].as_u64()?;

    if client.now() + PAUSE >= ends_at {
        return None;
    }
    Some(Listing { asked_at, page, count })
}

async fn awaits_replay(client: &Client, step: &Step) -> bool {
    let listed = reads::listed(client, step.node, None).await.unwrap_or_default();
    listed.iter().any(|entry| entry.is_pending && entry.document.starts_with(&format!("global/{}/", step.collection)))
}

/// Whether the page has the whole collection, and a second list still equals it.
async fn is_whole_and_unchanged(client: &Client, node: usize, path: &str, page: &Value) -> bool {
    let is_whole = page["next"].is_null() && page["damaged"].is_null() && page["incomplete"].is_null();
    is_whole && client.get(node, path).await.is_ok_and(|again| again == *page)
}
