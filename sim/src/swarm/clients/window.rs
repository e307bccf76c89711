//! A reader that follows the first documents of an order, while the collection is listed and counted beside it.

use std::time::Duration;

use tokio::time::sleep;

use super::Client;
use super::feed::{FOLLOWS_FOR, parse};
use crate::blackbox::Request;
use crate::swarm::history::WindowSession;
use crate::swarm::history::marks::LIST;
use crate::swarm::scenario::Step;

const SIZE: usize = 2;
/// Between two requests beside the feed. It is ample time for the feed to deliver an update.
const PAUSE: Duration = Duration::from_millis(250);

/// `None` unless the feed has lasted, and the collection was unchanged and whole towards its end.
pub(super) async fn follow(client: &Client, step: &Step) -> Option<()> {
    let (node, collection, at) = (step.node, &step.collection, client.now());
    let (is_descending, is_filtered) = (step.at_ms % 4 < 2, step.at_ms % 8 < 4);
    let direction = if is_descending { "desc" } else { "asc" };
    let condition = if is_filtered { "&where=or(m1.neq.true,m2.eq.true)" } else { "" };
    let query = format!("collection={collection}&order=modified().{direction}&limit={SIZE}{condition}");
    let (request, path) = (Request::get(&format!("/api/changes?{query}")), format!("/api/documents/{collection}"));
    let listen = async { (request.listen(&client.site, node, FOLLOWS_FOR).await, client.now()) };
    let beside = async {
        sleep(3 * PAUSE).await;
        let before = client.get(node, &path).await.ok()?;
        sleep(PAUSE).await;
        let counted = client.get(node, &format!("{path}?count=true&limit=1&where={LIST}.not.is.null")).await.ok()?;
        Some((before, counted["count"].as_u64()?)).filter(|_| client.now() + PAUSE < at + FOLLOWS_FOR)
    };
    let ((stream, ended), beside) = tokio::join!(listen, beside);
    let (events, (mut page, count)) = (parse(&stream.filter(|_| ended >= at + FOLLOWS_FOR)?), beside?);
    let is_whole = page["next"].is_null() && page["damaged"].is_null() && page["incomplete"].is_null();
    (is_whole && client.get(node, &path).await.ok()? == page).then_some(())?;
    let (step, rows) = (step.clone(), page["data"].take());
    let session = WindowSession { step, at, size: SIZE, is_descending, is_filtered, events, rows, count };
    client.history.get().windows.push(session);
    Some(())
}
