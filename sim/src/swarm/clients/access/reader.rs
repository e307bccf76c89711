//! The readers that need several requests: one of a feed, and one of pages.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;

use super::{keys_in, requests};
use crate::harness::{Request, rows};
use crate::swarm::clients::{Client, feed, text};
use crate::swarm::history::FeedEvent;
use crate::swarm::history::access::{Call, CallResponse};
use crate::swarm::scenario::access::KEYS;

const FOLLOWS_FOR: Duration = Duration::from_millis(5_500);
/// A reader that disconnects does so at the first of these times, and resumes at the second.
const DISCONNECTED: [Duration; 2] = [Duration::from_millis(150), Duration::from_millis(3_600)];
const EDITED_AFTER: Duration = Duration::from_millis(4_600);
/// A server has sent an edit to its readers within this time.
const DELIVERED_WITHIN: Duration = Duration::from_millis(700);

/// Returns the keys that a reader of the feed holds in the end, if the feed is still open then.
pub(super) async fn follow(client: &Client, call: &Call, request: Request, desk: usize) -> Option<CallResponse> {
    let field = format!("edit{}", call.mark);
    let (events, is_edited) = tokio::join!(biased; listen(client, call, request), edit(client, call, desk, &field));

    let mut mirrored = BTreeMap::new();
    for event in events? {
        match event.name.as_str() {
            "reset" => mirrored.clear(),
            "change" => drop(mirrored.insert(text(&event.data["key"]), event.data)),
            _ => {}
        }
    }

    let access = &client.history.lock().access;
    let stale = mirrored.values().filter(|row| is_edited && row["value"][&field].is_null());
    let (keys, stale_keys) = (keys_in(access, mirrored.values()), keys_in(access, stale));
    Some(CallResponse { keys, stale_keys, ..CallResponse::new(client.now(), 200) })
}

/// Returns `None` if the server refuses a request, or ends the feed early.
async fn listen(client: &Client, call: &Call, mut request: Request) -> Option<Vec<FeedEvent>> {
    let mut events = Vec::new();
    if call.mark % 2 == 1 {
        let [disconnects, resumes] = DISCONNECTED;
        events = feed::parse(&request.listen(&client.site, call.node, disconnects).await?.text);
        request = request.with("last-event-id", events.iter().rev().find_map(|event| event.id.as_deref())?);
        sleep((call.sent + resumes).since(client.now())).await;
    }

    let ends = call.sent + FOLLOWS_FOR;
    let heard = request.listen(&client.site, call.node, ends.since(client.now())).await?;
    events.extend(feed::parse(&heard.text));
    (ends <= client.now()).then_some(events)
}

/// Sets a field in each document of the desk. Returns whether that has succeeded in time for the feed.
async fn edit(client: &Client, call: &Call, desk: usize, field: &str) -> bool {
    sleep(EDITED_AFTER).await;
    let request = requests::bulk(&client.history.lock().access, desk, &json!({ field: true }));
    let lines = text(&client.send(call.node, &request).await.unwrap_or_default());

    let stored = lines.lines().filter_map(|line| line.parse::<Value>().ok()).filter(|line| line["status"] == 200);
    stored.count() == KEYS.len() && client.now() + DELIVERED_WITHIN <= call.sent + FOLLOWS_FOR
}

/// Follows `next` from the first page. Returns `None` if a page is refused.
pub(super) async fn read_pages(client: &Client, call: &Call, first: Request) -> Option<CallResponse> {
    let mut all = Vec::new();
    let mut request = first.clone();
    for _ in 0..=KEYS.len() {
        let page = client.send(call.node, &request).await.ok()?;
        all.extend(rows(&page["data"]).cloned());
        let Some(next) = page["next"].as_str() else { break };
        request.path = format!("{}&after={next}", first.path);
    }

    let keys = keys_in(&client.history.lock().access, all.iter());
    Some(CallResponse { keys, ..CallResponse::new(client.now(), 200) })
}
