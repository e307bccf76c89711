//! Waits for convergence, then reads all documents and all unplaced and refused edits.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::{Value, json};

use super::clients::{COLLECTIONS, in_conflict};
use super::ledger::State;
use super::{Cluster, LEAVES, MACHINES, SERVERS};
use crate::checker::Invariant;
use crate::l2::cluster::{is_success, text};
use crate::servers::Request;

/// Covers a leaf's longest backoff, and its wait before it concludes that the cluster has lost changes.
const SETTLES_WITHIN: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(1_500);
const UNPLACED: &str = "/api/cluster/unplaced";
const REFUSED: &str = "/api/leaf/refused";

/// Etags and values, by `COLLECTION/KEY`.
type Documents = BTreeMap<String, (String, Value)>;

/// Dismisses the listed edits. Returns `None` after reporting that the machines do not converge.
pub(super) async fn read_settled(cluster: &Cluster) -> Result<Option<State>, String> {
    let (deadline, mut previous) = (cluster.now() + SETTLES_WITHIN, None);
    let documents = loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        match agreed(cluster).await? {
            // A replay can still follow the first agreement.
            Ok(documents) if previous.as_ref() == Some(&documents) => break documents,
            Ok(documents) => previous = Some(documents),
            Err((node, detail)) if cluster.now() >= deadline => {
                cluster.violation(Invariant::Convergence, node, detail);
                return Ok(None);
            }
            Err(_) => previous = None,
        }
    };
    let mut conflicts = BTreeSet::new();
    for job in documents.keys().filter(|name| name.starts_with("jobs/")) {
        conflicts.extend(in_conflict(&cluster.get(0, &format!("/api/documents/{job}?conflicts=true")).await?));
    }
    let documents = documents.into_iter().map(|(name, (_, value))| (name, value)).collect();
    Ok(Some(State { documents, conflicts, listed: take_listed(cluster).await? }))
}

/// The documents of all machines, or a machine that is not done and why.
async fn agreed(cluster: &Cluster) -> Result<Result<Documents, (usize, String)>, String> {
    for leaf in LEAVES {
        let status = cluster.get(leaf, "/api/leaf").await?;
        if status["synced"] != true {
            return Ok(Err((leaf, format!("its status is {status}"))));
        }
    }
    for server in SERVERS {
        if let Some(entry) = cluster.pages(server, UNPLACED).await?.iter().find(|entry| entry["reason"] == "pending") {
            return Ok(Err((server, format!("{entry} waits for its replay"))));
        }
    }
    let first = documents(cluster, 0).await?;
    for node in MACHINES.skip(1) {
        let held = documents(cluster, node).await?;
        if let Some(name) = held.keys().chain(first.keys()).find(|name| held.get(*name) != first.get(*name)) {
            return Ok(Err((node, format!("{name} is {:?} instead of {:?}", held.get(name), first.get(name)))));
        }
    }
    Ok(Ok(first))
}

async fn documents(cluster: &Cluster, node: usize) -> Result<Documents, String> {
    let mut documents = Documents::new();
    for collection in COLLECTIONS {
        for row in cluster.pages(node, &format!("/api/documents/{collection}")).await? {
            documents.insert(format!("{collection}/{}", text(&row["key"])), (text(&row["etag"]), row["value"].clone()));
        }
    }
    Ok(documents)
}

async fn take_listed(cluster: &Cluster) -> Result<Vec<(String, Value)>, String> {
    let mut listed = Vec::new();
    for node in MACHINES {
        let list = if LEAVES.contains(&node) { REFUSED } else { UNPLACED };
        for mut entry in cluster.pages(node, list).await? {
            let path = format!("{list}/{}", entry["number"]);
            let name = if LEAVES.contains(&node) {
                format!("{}/{}", text(&entry["collection"]), text(&entry["key"]))
            } else {
                entry = cluster.get(node, &path).await?;
                text(&entry["document"]).trim_start_matches("global/").to_owned()
            };
            listed.push((name, entry["value"].take()));
            cluster.until(node, &Request::json("DELETE", &path, &json!({})), is_success).await?;
        }
    }
    Ok(listed)
}
