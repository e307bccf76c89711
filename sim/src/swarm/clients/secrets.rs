//! Writes secrets, and looks for them in everything that users and leaves get.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use knot_engine::Instant;
use serde_json::json;

use super::Client;
use super::feed::FOLLOWS_FOR;
use crate::blackbox::Request;
use crate::swarm::history::secrets::{self, Audience, Holder, Place, Secret, Sighting};
use crate::swarm::scenario::{Credential, NOTES, Step, Verb, View};

const SEARCH_INTERVAL: Duration = Duration::from_secs(4);
const MEMORY_TIMEOUT: Duration = Duration::from_millis(200);
/// These routes show a leaf's directory and its document cache.
const MEMORY: [&str; 6] = ["users", "groups", "templates", "templatevars", "documents/todos", "leaf/refused"];

pub(super) async fn write(client: &Client, step: &Step) {
    let text = secrets::text(step.mark);
    let (audience, author, request) = if step.action == Verb::Note {
        let request = client.with_credential(step, Request::json("PUT", &path(client, step), &json!({ "text": text })));
        (
            Audience::Readers { collection: step.collection.clone(), key: step.key.clone() },
            holder(client, step),
            request,
        )
    } else {
        let path = format!("/api/templates/{}", client.user(step.user).template);
        (Audience::Team(step.user), None, Request::json("PUT", &path, &json!({ "description": text })))
    };
    client.history.get().secrets.insert(step.mark, Secret { audience, since: client.now(), answered: None, author });
    let answered = client.ask(step.node, &request).await.ok().map(|answer| (client.now(), answer.status));
    client.history.get().secrets.entry(step.mark).and_modify(|secret| secret.answered = answered);
}

pub(super) async fn peek(client: &Client, step: &Step) {
    let (Some(holder), collection, sent) = (holder(client, step), &step.collection, client.now()) else { return };
    let path = match step.view {
        View::All => format!("/api/documents/{collection}?order=text.desc&limit=20"),
        View::Matching => format!("/api/documents/{collection}?where=text.like.*1*&values=false"),
        View::Conflicts => format!("/api/documents/{collection}?conflicts=true"),
        View::Feed if step.at_ms.is_multiple_of(2) => "/api/changes".to_owned(),
        View::Feed => format!("/api/changes?collection={collection}&values=true"),
        View::One => path(client, step),
    };
    let request = client.with_credential(step, Request::get(&path));
    let received = match step.view {
        View::Feed => request.listen(&client.site, step.node, FOLLOWS_FOR).await,
        View::All | View::Matching | View::Conflicts | View::One => {
            client.send(step.node, &request).await.ok().map(|body| body.to_string())
        }
    };
    let (secrets, during) = (secrets::find(received.unwrap_or_default().as_bytes()), (sent, client.now()));
    client.history.get().sightings.push(Sighting { holder, node: step.node, place: Place::Response, during, secrets });
}

/// Records each secret the first time that it is in a place of a leaf.
pub(super) async fn watch_leaves(client: &Client) -> Infallible {
    let mut known: BTreeMap<(Holder, Place), BTreeSet<u32>> = BTreeMap::new();
    while client.swarm.has_step(Verb::concerns_secrets) {
        tokio::time::sleep(SEARCH_INTERVAL).await;
        for (node, holder) in leaves(client) {
            for place in [Place::Memory, Place::Received, Place::Committed] {
                let mut sighting = search(client, node, holder, place).await;
                sighting.secrets.retain(|secret| known.entry((holder, place)).or_default().insert(*secret));
                client.history.get().sightings.push(sighting);
            }
        }
    }
    std::future::pending().await
}

/// What each leaf holds, and which notes each credential lists.
pub(super) async fn search_at_end(client: &Client) -> Result<Vec<Sighting>, (usize, String)> {
    let (mut sightings, servers) = (Vec::new(), client.swarm.servers().collect::<Vec<_>>());
    if !client.swarm.has_step(Verb::concerns_secrets) {
        return Ok(sightings);
    }
    for (node, holder) in leaves(client) {
        for place in [Place::Received, Place::Committed, Place::Disk] {
            sightings.push(search(client, node, holder, place).await);
        }
        sightings.push(list(client, node, holder, None).await?);
    }
    for (number, node) in client.swarm.users().map(|user| (user, servers[user % servers.len()])) {
        let user = client.user(number);
        sightings.push(list(client, node, Holder::Token(number), Some(&user.token)).await?);
        // A deactivation or a restore ends a session.
        if client.swarm.settings.grants {
            sightings.push(list(client, node, Holder::Session(number), Some(&user.session)).await?);
        }
    }
    Ok(sightings)
}

pub(super) fn in_key(key: &str) -> BTreeSet<u32> {
    secrets::find(key.as_bytes())
}

/// A refusal lists nothing.
async fn list(client: &Client, node: usize, holder: Holder, token: Option<&str>) -> Result<Sighting, (usize, String)> {
    let (sent, mut secrets) = (client.now(), BTreeSet::new());
    for collection in NOTES {
        let request = Request::get(&format!("/api/documents/{collection}?values=false&limit=1000"));
        let answer =
            client.ask(node, &token.into_iter().fold(request, Request::by)).await.map_err(|why| (node, why))?;
        secrets.extend(secrets::find(answer.body["data"].to_string().as_bytes()));
    }
    Ok(Sighting { holder, node, place: Place::Lists, during: (sent, client.now()), secrets })
}

async fn search(client: &Client, node: usize, holder: Holder, place: Place) -> Sighting {
    let mut bytes = client.site.0.search(node, place);
    for route in MEMORY.into_iter().filter(|_| place == Place::Memory) {
        let request = Request::get(&format!("/api/{route}"));
        let Ok(Ok(answer)) = tokio::time::timeout(MEMORY_TIMEOUT, client.ask(node, &request)).await else { break };
        bytes.extend(answer.body.to_string().into_bytes());
    }
    // A link can hold bytes back for long.
    Sighting { holder, node, place, during: (Instant::ZERO, client.now()), secrets: secrets::find(&bytes) }
}

fn leaves(client: &Client) -> impl Iterator<Item = (usize, Holder)> {
    client.swarm.leaves().filter_map(|node| Some((node, Holder::Leaf { user: client.swarm.owner(node)?, node })))
}

fn holder(client: &Client, step: &Step) -> Option<Holder> {
    match (client.swarm.owner(step.node), step.by) {
        (Some(user), _) => Some(Holder::Leaf { user, node: step.node }),
        (None, Credential::Admin) => None,
        (None, Credential::Token) => Some(Holder::Token(step.user)),
        (None, Credential::Session) => Some(Holder::Session(step.user)),
    }
}

fn path(client: &Client, step: &Step) -> String {
    let with_id =
        |user| step.key.strip_prefix(&format!("u{user}:")).map(|rest| format!("{}:{rest}", client.user(user).id));
    format!(
        "/api/documents/{}/{}",
        step.collection,
        client.swarm.users().find_map(with_id).as_ref().unwrap_or(&step.key)
    )
}
