//! Writes secrets, and looks for them in everything that users and leaves get.
//!
//! A step's *mark* is the number of the secret that it writes.
//!
//! The documents called *notes* hold secrets that rights protect.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use knot_engine::Instant;
use serde_json::json;

use super::Client;
use super::feed::FOLLOWS_FOR;
use crate::harness::Request;
use crate::swarm::history::NotInSync;
use crate::swarm::history::secrets::{self, Audience, Location, Principal, Secret, Sighting};
use crate::swarm::scenario::{Credential, NOTES, Step, Verb, View};

const SEARCH_INTERVAL: Duration = Duration::from_secs(4);
/// Some feeds stay open for so long that a change of rights must take effect on them.
const STAYS_OPEN_FOR: Duration = Duration::from_secs(15);
const MEMORY_TIMEOUT: Duration = Duration::from_millis(200);
/// These routes show a leaf's directory and its document cache.
const MEMORY: [&str; 6] = ["users", "groups", "templates", "templatevars", "documents/todos", "leaf/refused"];

/// Writes a secret into a new note, or into the template of a user's group.
pub(super) async fn write(client: &Client, step: &Step) {
    if step.action == Verb::Note {
        write_note(client, step).await;
    } else {
        let text = secrets::text(step.mark);
        let path = format!("/api/templates/{}", client.user(step.user).template);
        let request = Request::json("PUT", &path, &json!({ "description": text }));
        add_secret(client, step.mark, Audience::Team(step.user), None);
        send_secret(client, step.node, step.mark, &request).await;
    }
}

/// If users share notes, the administrator first writes a draft, which the note's text then replaces.
async fn write_note(client: &Client, step: &Step) {
    let put = |number: u32| {
        let body = json!({ "text": secrets::text(number) });
        client.with_credential(step, Request::json("PUT", &path(client, step), &body))
    };
    let readers = || Audience::Readers { collection: step.collection.clone(), key: step.key.clone(), replaced: None };
    let author = principal(client, step);
    // The draft's key already shows this secret.
    add_secret(client, step.mark, readers(), author);

    let draft = secrets::DRAFTS + step.mark;
    if author.is_none() && client.swarm.has_step(|verb| verb == Verb::Share) {
        add_secret(client, draft, readers(), None);
        if !send_secret(client, step.node, draft, &put(draft)).await {
            return;
        }
    }

    if send_secret(client, step.node, step.mark, &put(step.mark)).await
        && let Some(Secret { audience: Audience::Readers { replaced, .. }, .. }) =
            client.history.lock().secrets.get_mut(&draft)
    {
        *replaced = Some(client.now());
    }
}

fn add_secret(client: &Client, number: u32, audience: Audience, author: Option<Principal>) {
    client.history.lock().secrets.insert(number, Secret { audience, since: client.now(), answered: None, author });
}

/// Records the response to the write of a secret. Returns whether it was acknowledged.
async fn send_secret(client: &Client, node: usize, number: u32, request: &Request) -> bool {
    let answered = client.ask(node, request).await.ok().map(|answer| (client.now(), answer.status));
    client.history.lock().secrets.entry(number).and_modify(|secret| secret.answered = answered);
    matches!(answered, Some((_, 200..300)))
}

/// Tries to read notes as a user, and records the secrets in the response.
pub(super) async fn peek(client: &Client, step: &Step) {
    let Some(principal) = principal(client, step) else { return };
    let from = client.now();

    let collection = &step.collection;
    let path = match step.view {
        View::All => format!("/api/documents/{collection}?order=text.desc&limit=20"),
        View::Matching => format!("/api/documents/{collection}?where=text.like.*1*&values=false"),
        View::Conflicts => format!("/api/documents/{collection}?conflicts=true"),
        // The step's time serves as a coin toss between the two feeds.
        View::Feed if step.at_ms.is_multiple_of(2) => "/api/changes".to_owned(),
        View::Feed => format!("/api/changes?collection={collection}&values=true"),
        View::One => path(client, step),
    };
    let request = client.with_credential(step, Request::get(&path));

    let received = match step.view {
        View::Feed => request.listen(&client.site, step.node, listens_for(client, step)).await.map(|heard| heard.text),
        View::All | View::Matching | View::Conflicts | View::One => {
            client.send(step.node, &request).await.ok().map(|body| body.to_string())
        }
    };

    let secrets = secrets::find(received.unwrap_or_default().as_bytes());
    let sighting =
        Sighting { principal, node: step.node, location: Location::Response, from, until: client.now(), secrets };
    client.history.lock().sightings.push(sighting);
}

/// How long a peek follows the feed. The step's time serves as a die.
fn listens_for(client: &Client, step: &Step) -> Duration {
    if !step.at_ms.is_multiple_of(3) {
        return FOLLOWS_FOR;
    }
    let left = Duration::from_millis(client.swarm.scenario.quiet_at_ms.saturating_sub(step.at_ms));
    left.clamp(FOLLOWS_FOR, STAYS_OPEN_FOR)
}

/// Searches the leaves regularly. It records a secret only the first time that it appears in a location of a leaf.
pub(super) async fn watch_leaves(client: &Client) -> Infallible {
    if !client.swarm.has_step(Verb::concerns_secrets) {
        std::future::pending::<Infallible>().await;
    }

    let mut known: BTreeMap<(Principal, Location), BTreeSet<u32>> = BTreeMap::new();
    loop {
        tokio::time::sleep(SEARCH_INTERVAL).await;
        for (node, principal) in leaves(client) {
            for location in [Location::Memory, Location::Received, Location::Committed] {
                let mut sighting = search(client, node, principal, location).await;
                sighting.secrets.retain(|secret| known.entry((principal, location)).or_default().insert(*secret));
                client.history.lock().sightings.push(sighting);
            }
        }
    }
}

/// Searches each leaf once more, and lists the notes with each credential.
pub(super) async fn search_at_end(client: &Client) -> Result<Vec<Sighting>, NotInSync> {
    let mut sightings = Vec::new();
    if !client.swarm.has_step(Verb::concerns_secrets) {
        return Ok(sightings);
    }

    for (node, principal) in leaves(client) {
        for location in [Location::Received, Location::Committed, Location::Disk] {
            sightings.push(search(client, node, principal, location).await);
        }
        sightings.push(list(client, node, principal, None).await?);
    }

    let servers: Vec<usize> = client.swarm.servers().collect();
    for number in client.swarm.users() {
        let node = servers[number % servers.len()];
        let user = client.user(number);
        sightings.push(list(client, node, Principal::Token(number), Some(&user.token)).await?);
        // A deactivation or a restore of the cluster ends a session, and only a run with grants has neither.
        if client.swarm.settings.grants {
            sightings.push(list(client, node, Principal::Session(number), Some(&user.session)).await?);
        }
    }
    Ok(sightings)
}

/// The secrets in the key of a note.
pub(super) fn in_key(key: &str) -> BTreeSet<u32> {
    secrets::find(key.as_bytes())
}

/// Lists all notes with `token`, or else with the admin token. A refusal counts as an empty list.
async fn list(client: &Client, node: usize, principal: Principal, token: Option<&str>) -> Result<Sighting, NotInSync> {
    let sent = client.now();
    let mut secrets = BTreeSet::new();
    for collection in NOTES {
        let mut request = Request::get(&format!("/api/documents/{collection}?values=false&limit=1000"));
        if let Some(token) = token {
            request = request.by(token);
        }
        let answer = client.ask(node, &request).await.map_err(|why| NotInSync { node, why })?;
        secrets.extend(secrets::find(answer.body["data"].to_string().as_bytes()));
    }
    Ok(Sighting { principal, node, location: Location::Lists, from: sent, until: client.now(), secrets })
}

/// Searches one location of a leaf for secrets.
async fn search(client: &Client, node: usize, principal: Principal, location: Location) -> Sighting {
    let mut bytes = client.site.search(node, location);
    if location == Location::Memory {
        for route in MEMORY {
            let request = Request::get(&format!("/api/{route}"));
            let Ok(Ok(answer)) = tokio::time::timeout(MEMORY_TIMEOUT, client.ask(node, &request)).await else { break };
            bytes.extend(answer.body.to_string().into_bytes());
        }
    }

    // A link can delay bytes for long, so they can have left their server at any earlier time.
    Sighting { principal, node, location, from: Instant::ZERO, until: client.now(), secrets: secrets::find(&bytes) }
}

fn leaves(client: &Client) -> impl Iterator<Item = (usize, Principal)> {
    client.swarm.leaves().filter_map(|node| Some((node, Principal::Leaf { user: client.swarm.owner(node)?, node })))
}

/// The credential that sends a step, or `None` for the admin token on a server.
fn principal(client: &Client, step: &Step) -> Option<Principal> {
    match (client.swarm.owner(step.node), step.by) {
        (Some(user), _) => Some(Principal::Leaf { user, node: step.node }),
        (None, Credential::Admin) => None,
        (None, Credential::Token) => Some(Principal::Token(step.user)),
        (None, Credential::Session) => Some(Principal::Session(step.user)),
    }
}

/// The path of the step's note. A prefix such as `u1:` becomes the id that the server has given to that user.
fn path(client: &Client, step: &Step) -> String {
    let mut key = step.key.clone();
    for user in client.swarm.users() {
        if let Some(rest) = step.key.strip_prefix(&format!("u{user}:")) {
            key = format!("{}:{rest}", client.user(user).id);
        }
    }
    format!("/api/documents/{}/{}", step.collection, key)
}
