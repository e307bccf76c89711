//! After the faults: waits until all machines agree, and reads the final state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knot_engine::Instant;
use serde_json::Value;
use tokio::task::JoinSet;

use super::{Client, collection_path, feed, logins, operator, reads, rights, secrets, text};
use crate::blackbox::joined;
use crate::scenario::Target;
use crate::swarm::history::secrets::Setting;
use crate::swarm::history::{End, Look, State};
use crate::swarm::scenario::{BOARDS, COLLECTIONS, LEASE_TTL_MAX_S, LEASES, LEDGERS, NOTES, Verb, View};

/// Covers a leaf's longest backoff, and its wait before it concludes that the cluster has lost changes.
const SETTLES_WITHIN: Duration = Duration::from_secs(150);
const POLL_INTERVAL: Duration = Duration::from_millis(1_500);
const FEED_TRIES: u32 = 5;
/// Of the writes that gave a causal token, one in this many is tried.
const TOKEN_SAMPLE: usize = 3;

/// A machine that is not done, and why.
type Gap = (usize, String);
type Etags = BTreeMap<Target, String>;

pub(super) async fn audit(client: &Client) -> Result<End, Gap> {
    let (deadline, mut previous, mut since) = (client.now() + SETTLES_WITHIN, None, client.now());
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        // A replay can still follow the first agreement.
        let gap = match prepare(client, &mut since).await.and(agreed(client, since).await) {
            Ok(etags) if previous.as_ref() == Some(&etags) => match read_end(client, &etags, since).await {
                Ok(end) => return Ok(end),
                Err(gap) => gap,
            },
            Ok(etags) => {
                previous = Some(etags);
                (0, "the documents keep changing".to_owned())
            }
            Err(gap) => {
                previous = None;
                gap
            }
        };
        if client.now() >= deadline {
            return Err(gap);
        }
    }
}

/// Does what the manual leaves to the operator. `since` is when that was last needed.
async fn prepare(client: &Client, since: &mut Instant) -> Result<(), Gap> {
    let has_acted = operator::tidy_up(client).await | rights::repeat_lost(client).await;
    if has_acted {
        *since = client.now();
        return Err((0, "the operator keeps repeating its work".to_owned()));
    }
    Ok(())
}

async fn agreed(client: &Client, since: Instant) -> Result<Etags, Gap> {
    let mut agreed: BTreeMap<(Option<String>, &str), (usize, Etags)> = BTreeMap::new();
    for node in client.swarm.machines() {
        let on_node = |why| (node, why);
        is_idle(client, node, since).await.map_err(on_node)?;
        if !may_read(client, node) {
            continue;
        }
        let own_zone = (!client.swarm.is_leaf(node)).then(|| Some(client.swarm.stage.nodes[node].zone.clone()));
        let own = client.swarm.settings.collections.iter().map(String::as_str);
        let mut parts = vec![(None, COLLECTIONS.into_iter().chain(own).collect::<Vec<_>>())];
        parts.extend(own_zone.map(|zone| (zone, vec![LEDGERS])));
        // Grants decide which notes a leaf holds.
        let has_notes = !client.swarm.is_leaf(node) && client.swarm.has_step(|verb| verb == Verb::Note);
        parts.extend(has_notes.then(|| (None, NOTES.to_vec())));
        for (zone, collections) in parts {
            let held = etags(client, node, zone.as_deref(), &collections).await.map_err(on_node)?;
            let (first, known) = agreed.entry((zone, collections[0])).or_insert_with(|| (node, held.clone()));
            if let Some(target) = held.keys().chain(known.keys()).find(|it| held.get(*it) != known.get(*it)) {
                let (name, here, there) = (target.id(), held.get(target), known.get(target));
                return Err((node, format!("{name} has the etag {here:?}, and {there:?} on n{first}")));
            }
        }
    }
    Ok(agreed.into_values().flat_map(|(_, etags)| etags).collect())
}

/// Whether the machine's user is active, and has a right to read.
fn final_rights(client: &Client, node: usize) -> (bool, bool) {
    let (Some(user), history) = (client.swarm.owner(node), client.history.get()) else { return (true, true) };
    let is_last = |setting: Setting| history.last_setting(user, &setting) == Some(&setting);
    (!is_last(Setting::Active(false)), !is_last(Setting::Permissions { reads: false, edits: false }))
}

fn may_read(client: &Client, node: usize) -> bool {
    final_rights(client, node) == (true, true)
}

async fn is_idle(client: &Client, node: usize, since: Instant) -> Result<(), String> {
    if client.swarm.is_leaf(node) {
        let status = client.get(node, "/api/leaf").await?;
        // A leaf may not have noticed yet that its connection is dead.
        let is_recent = |ago_ms| Duration::from_millis(ago_ms) + POLL_INTERVAL < client.now().since(since);
        let is_recent =
            !client.swarm.has_step(Verb::concerns_secrets) || status["agreed_ms_ago"].as_u64().is_some_and(is_recent);
        let is_done = match final_rights(client, node) {
            (true, true) => status["synced"] == true && is_recent,
            (true, false) => {
                status["waiting"] == 0 && status["problem"]["code"] == "unreadable" && status["connected"] == true
            }
            // A leaf that has never signed in cannot sign out.
            (false, _) => {
                status["state"] == "signed_out"
                    || status["problem"]["code"] == "user_inactive" && status["fetched"] == false
            }
        };
        return if is_done { Ok(()) } else { Err(format!("the leaf's status is {status}")) };
    }
    let entries = reads::unplaced(client, node).await?;
    entries
        .iter()
        .find(|entry| entry["reason"] == "pending")
        .map_or(Ok(()), |it| Err(format!("{it} awaits its replay")))
}

async fn etags(client: &Client, node: usize, zone: Option<&str>, collections: &[&str]) -> Result<Etags, String> {
    let mut etags = Etags::new();
    for &collection in collections {
        for row in client.pages(node, &format!("{}?values=false", collection_path(zone, collection))).await? {
            let (zone, collection) = (zone.map(str::to_owned), collection.to_owned());
            etags.insert(Target { zone, collection, key: text(&row["key"]) }, text(&row["etag"]));
        }
    }
    Ok(etags)
}

/// Fails if a lease is still running, or if the machines leave their agreement meanwhile.
async fn read_end(client: &Client, etags: &Etags, since: Instant) -> Result<End, Gap> {
    compare_deleted(client, etags).await?;
    Box::pin(logins::compare(client)).await?;
    let (at, mut documents, mut listed) = (client.now(), BTreeMap::new(), Vec::new());
    for target in etags.keys().filter(|target| COLLECTIONS.contains(&target.collection.as_str())) {
        let node = client.swarm.holders(target)[0];
        let state = reads::state(client, node, &reads::request_for(target)).await;
        let state = state.map_err(|why| (node, format!("{}: {why}", target.id())))?;
        if target.collection == LEASES && state.expires_in_s.is_some_and(|left_s| left_s <= LEASE_TTL_MAX_S) {
            return Err((node, format!("{} does not expire", target.id())));
        }
        documents.insert(target.clone(), state);
    }
    for node in client.swarm.machines() {
        listed.extend(reads::listed(client, node, None).await.map_err(|why| (node, why))?);
    }
    finish_feeds(client).await?;
    let token_reads = read_with_tokens(client).await;
    let conflicted = conflicted(client).await?;
    let sightings = secrets::search_at_end(client).await?;
    if agreed(client, since).await? != *etags {
        return Err((0, "the documents keep changing".to_owned()));
    }
    client.history.get().sightings.extend(sightings);
    let notes = etags.keys().filter(|target| NOTES.contains(&target.collection.as_str()));
    let notes = notes.flat_map(|note| secrets::in_key(&note.key)).collect();
    Ok(End { at, documents, listed, conflicted, notes, token_reads })
}

/// Lists omit deleted documents, so servers that each lack the other's delete have equal lists.
async fn compare_deleted(client: &Client, live: &Etags) -> Result<(), Gap> {
    let written: BTreeSet<Target> = client.history.get().writes.iter().map(|write| write.step.target()).collect();
    for target in written.iter().filter(|target| !live.contains_key(target)) {
        let (request, mut first) = (reads::request_for(target), None);
        for node in client.swarm.holders(target) {
            let Ok(State { etag, .. }) = reads::state(client, node, &request).await else { continue };
            let (other, known) = first.get_or_insert_with(|| (node, etag.clone()));
            if etag != *known {
                return Err((
                    node,
                    format!("the deleted {} has the etag {etag:?}, and {known:?} on n{other}", target.id()),
                ));
            }
        }
    }
    Ok(())
}

async fn conflicted(client: &Client) -> Result<Option<BTreeMap<String, Value>>, Gap> {
    let (Some(node), true) = (client.swarm.servers().next(), client.swarm.settings.earlier.is_empty()) else {
        return Ok(None);
    };
    let rows = client.pages(node, &format!("/api/documents/{BOARDS}?conflicts=true&limit=2")).await;
    let rows = rows.map_err(|why| (node, why))?.into_iter();
    Ok(Some(rows.map(|mut row| (text(&row["key"]), row["conflicts"].take())).collect()))
}

/// Each reader stays with its last machine, if that may still read.
async fn finish_feeds(client: &Client) -> Result<(), Gap> {
    let readers: BTreeMap<(String, View), usize> =
        client.history.get().feeds.iter().map(|it| ((it.collection.clone(), it.view), it.node)).collect();
    'readers: for ((collection, view), node) in readers {
        let node = Some(node).filter(|node| may_read(client, *node)).or(client.swarm.servers().next()).unwrap_or(node);
        for _ in 0..FEED_TRIES {
            if feed::follow(client, node, &collection, view).await {
                continue 'readers;
            }
        }
        return Err((node, format!("the feed of {collection} does not end its snapshot")));
    }
    Ok(())
}

/// Tries a sample, and the last write of each server to each document. The servers take turns.
async fn read_with_tokens(client: &Client) -> Vec<(usize, Look)> {
    let (mut requests, mut tried) = (JoinSet::new(), BTreeSet::new());
    for (index, write) in client.history.get().writes.iter().enumerate().rev() {
        let Some(token) = write.acknowledged().and_then(|reply| reply.token.as_ref()) else { continue };
        let (target, author) = (write.step.target(), write.step.node);
        if client.swarm.is_leaf(author) || !tried.insert((target.clone(), author)) && index % TOKEN_SAMPLE != 0 {
            continue;
        }
        let (client, holders) = (client.clone(), client.swarm.holders(&target));
        let (node, request) = (holders[requests.len() % holders.len()], reads::request_for(&target));
        let request = request.with("knot-causal", token);
        requests.spawn(async move { (index, reads::look(&client, node, &target, &request).await) });
    }
    let mut looks = Vec::new();
    while let Some(request) = requests.join_next().await {
        looks.push(joined(request));
    }
    looks
}
