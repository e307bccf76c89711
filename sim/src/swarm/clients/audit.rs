//! After the faults: waits until all machines agree, and reads the final state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::task::JoinSet;

use super::{Client, collection_path, feed, reads, text};
use crate::scenario::Target;
use crate::servers::{Transport, joined};
use crate::swarm::history::{End, Look};
use crate::swarm::scenario::{COLLECTIONS, LEASES, LEDGERS};

/// Covers a leaf's longest backoff, and its wait before it concludes that the cluster has lost changes.
const SETTLES_WITHIN: Duration = Duration::from_secs(150);
const POLL_INTERVAL: Duration = Duration::from_millis(1_500);
const FEED_TRIES: u32 = 5;
/// Of the writes that gave a causal token, one in this many is tried.
const TOKEN_SAMPLE: usize = 3;

/// A machine that is not done, and why.
type Gap = (usize, String);
type Etags = BTreeMap<Target, String>;

pub(super) async fn audit<R: Transport>(client: &Client<R>) -> Result<End, Gap> {
    let (deadline, mut previous) = (client.now() + SETTLES_WITHIN, None);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        // A replay can still follow the first agreement.
        let gap = match agreed(client).await {
            Ok(etags) if previous.as_ref() == Some(&etags) => match read_end(client, &etags).await {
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

async fn agreed<R: Transport>(client: &Client<R>) -> Result<Etags, Gap> {
    let mut agreed: BTreeMap<Option<String>, (usize, Etags)> = BTreeMap::new();
    for node in client.swarm.machines() {
        let on_node = |why| (node, why);
        is_idle(client, node).await.map_err(on_node)?;
        let own_zone = (!client.swarm.is_leaf(node)).then(|| Some(client.swarm.stage.nodes[node].zone.clone()));
        for zone in [None].into_iter().chain(own_zone) {
            let held = etags(client, node, zone.as_deref()).await.map_err(on_node)?;
            let (first, known) = agreed.entry(zone).or_insert_with(|| (node, held.clone()));
            if let Some(target) = held.keys().chain(known.keys()).find(|it| held.get(*it) != known.get(*it)) {
                let (name, here, there) = (target.id(), held.get(target), known.get(target));
                return Err((node, format!("{name} has the etag {here:?}, and {there:?} on n{first}")));
            }
        }
    }
    let etags: Etags = agreed.into_values().flat_map(|(_, etags)| etags).collect();
    match etags.keys().find(|target| target.collection == LEASES) {
        Some(lease) => Err((0, format!("{} does not expire", lease.id()))),
        None => Ok(etags),
    }
}

async fn is_idle<R: Transport>(client: &Client<R>, node: usize) -> Result<(), String> {
    if client.swarm.is_leaf(node) {
        let status = client.get(node, "/api/leaf").await?;
        return if status["synced"] == true { Ok(()) } else { Err(format!("the leaf's status is {status}")) };
    }
    let entries = client.pages(node, "/api/cluster/unplaced?").await?;
    entries
        .iter()
        .find(|entry| entry["reason"] == "pending")
        .map_or(Ok(()), |it| Err(format!("{it} awaits its replay")))
}

async fn etags<R: Transport>(client: &Client<R>, node: usize, zone: Option<&str>) -> Result<Etags, String> {
    let mut etags = Etags::new();
    for collection in COLLECTIONS.into_iter().filter(|collection| zone.is_none() || *collection == LEDGERS) {
        for row in client.pages(node, &format!("{}?values=false", collection_path(zone, collection))).await? {
            let (zone, collection) = (zone.map(str::to_owned), collection.to_owned());
            etags.insert(Target { zone, collection, key: text(&row["key"]) }, text(&row["etag"]));
        }
    }
    Ok(etags)
}

/// Fails if the machines leave their agreement meanwhile.
async fn read_end<R: Transport>(client: &Client<R>, etags: &Etags) -> Result<End, Gap> {
    let (at, mut documents, mut listed) = (client.now(), BTreeMap::new(), Vec::new());
    for target in etags.keys() {
        let node = client.swarm.holders(target)[0];
        let state = reads::state(client, node, &reads::request_for(target)).await;
        documents.insert(target.clone(), state.map_err(|why| (node, format!("{}: {why}", target.id())))?);
    }
    for node in client.swarm.machines() {
        listed.extend(reads::listed(client, node, None).await.map_err(|why| (node, why))?);
    }
    finish_feeds(client).await?;
    let token_reads = read_with_tokens(client).await;
    if agreed(client).await? != *etags {
        return Err((0, "the documents keep changing".to_owned()));
    }
    Ok(End { at, documents, listed, token_reads })
}

/// Each reader stays with its last machine.
async fn finish_feeds<R: Transport>(client: &Client<R>) -> Result<(), Gap> {
    let readers: BTreeMap<String, usize> =
        client.history.get().feeds.iter().map(|session| (session.collection.clone(), session.node)).collect();
    'readers: for (collection, node) in readers {
        for _ in 0..FEED_TRIES {
            if feed::follow(client, node, &collection).await {
                continue 'readers;
            }
        }
        return Err((node, format!("the feed of {collection} does not end its snapshot")));
    }
    Ok(())
}

/// Tries a sample, and the last write of each server to each document. The servers take turns.
async fn read_with_tokens<R: Transport>(client: &Client<R>) -> Vec<(usize, Look)> {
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
