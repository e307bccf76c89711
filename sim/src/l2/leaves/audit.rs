//! Waits for convergence, then accounts for every write.

use std::collections::BTreeMap;
use std::time::Duration;

use knot_engine::Instant;
use serde_json::Value;

use super::canaries::memory;
use super::faults::{LEAVES, SERVERS};
use super::rights::{IN_DOCUMENT, IN_TEMPLATE, Right, User};
use super::writes::{Attempt, target};
use super::{Cluster, Sabotage};
use crate::checker::{Account, Invariant, written_fields};
use crate::l2::cluster::text;
use crate::scenario::Target;
use crate::servers::rows;

/// Covers a leaf's silence limit and its longest backoff.
const SETTLES_WITHIN: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct Totals {
    pub(super) account: Account,
    pub(super) refused: u64,
    pub(super) settled_at: Option<Instant>,
}

/// Etags and values.
type Documents = BTreeMap<Target, (String, Value)>;

pub(super) async fn audit(
    cluster: &Cluster,
    users: &[User],
    attempts: &[Attempt],
    purged: &[Target],
) -> Result<Totals, String> {
    let settled_at = settle(cluster, users).await?;
    let present = documents(cluster, 0).await?;
    let (listed, refused) = listed(cluster, users).await?;
    let losses = cluster.findings.get().losses().to_vec();
    let mut account = Account::default();
    for job in purged.iter().filter(|job| present.contains_key(job)) {
        cluster.violation(Invariant::DeletedStaysDeleted, 0, format!("{} was deleted and is back", job.id()));
    }
    for Attempt { id, node, target, deletes, asked, acknowledged } in attempts {
        let Some(at) = *acknowledged else { continue };
        let report = |invariant, what: &str| {
            cluster.violation(invariant, *node, format!("write {id} to {} at {at} {what}", target.id()));
        };
        let others = || attempts.iter().filter(|other| other.target == *target);
        let mut entries = listed.iter().filter(|(of, _)| *of == target.id().to_string()).map(|(_, value)| value);
        let is_shown = present.get(target).is_some_and(|(_, value)| written_fields(value).contains(id));
        let is_kept = if let Some(seen) = deletes {
            let is_revived = others().any(|other| other.deletes.is_none() && !seen.contains(&other.id));
            !present.contains_key(target) || is_revived || entries.any(Value::is_null)
        } else {
            let is_deleted = others().flat_map(|other| &other.deletes).any(|seen| seen.contains(id));
            is_shown || is_deleted || entries.any(|value| written_fields(value).contains(id))
        };
        let barred = users.iter().find(|user| user.leaf == *node && !user.has(Right::Edit)).and_then(|user| user.lost);
        if is_shown && barred.is_some_and(|(_, since)| since < *asked) {
            report(Invariant::NoPhantom, "reached the cluster without the right to edit");
        }
        account.acknowledged += 1;
        if is_kept {
            account.kept += 1;
        } else if losses.iter().any(|loss| loss.node == *node && loss.since <= at && *asked <= loss.until) {
            account.excused += 1;
        } else if settled_at.is_none() {
            account.never_read += 1;
        } else {
            account.lost += 1;
            let invariant =
                if deletes.is_some() { Invariant::DeletedStaysDeleted } else { Invariant::AcknowledgedKept };
            report(invariant, "is neither kept nor listed");
        }
    }
    for user in users {
        check_holdings(cluster, user).await?;
    }
    Ok(Totals { account, refused, settled_at })
}

async fn settle(cluster: &Cluster, users: &[User]) -> Result<Option<Instant>, String> {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some((node, detail)) = difference(cluster, users).await? else { return Ok(Some(cluster.now())) };
        if cluster.now() >= cluster.scenario.quiet_at() + SETTLES_WITHIN {
            cluster.violation(Invariant::Convergence, node, detail);
            return Ok(None);
        }
    }
}

async fn difference(cluster: &Cluster, users: &[User]) -> Result<Option<(usize, String)>, String> {
    let listed = cluster.get(0, "/api/leaves").await?;
    for user in users {
        let status = cluster.get(user.leaf, "/api/leaf").await?;
        // A leaf may not have noticed yet that its connection is dead.
        let is_connected = |leaf: &Value| leaf["name"] == format!("n{}", user.leaf) && leaf["connected"] == true;
        let is_done = if user.has(Right::Read) {
            status["synced"] == true && status["problem"].is_null()
        } else {
            status["synced"] == false && status["waiting"] == 0 && status["problem"]["code"] == "unreadable"
        };
        let is_idle = is_done && rows(&listed["data"]).any(is_connected);
        if if user.has(Right::Account) { !is_idle } else { status["state"] != "signed_out" } {
            return Ok(Some((user.leaf, format!("its status is {status}, and the cluster lists {listed}"))));
        }
    }
    let (first, nothing) = (documents(cluster, 0).await?, Documents::new());
    let leaves = users.iter().filter(|user| user.has(Right::Account)).map(|user| (user.leaf, user.has(Right::Read)));
    for (node, may_read) in SERVERS.skip(1).map(|server| (server, true)).chain(leaves) {
        let (held, wanted) = (documents(cluster, node).await?, if may_read { &first } else { &nothing });
        if let Some(target) = held.keys().chain(wanted.keys()).find(|target| held.get(target) != wanted.get(target)) {
            let [held, wanted] = [&held, wanted]
                .map(|side| side.get(target).map_or("absent".to_owned(), |(etag, value)| format!("{etag} {value}")));
            return Ok(Some((node, format!("{} is {held} instead of {wanted}", target.id()))));
        }
    }
    Ok(None)
}

async fn documents(cluster: &Cluster, node: usize) -> Result<Documents, String> {
    let mut documents = Documents::new();
    for collection in ["notes", "jobs"] {
        for row in cluster.pages(node, &format!("/api/documents/{collection}")).await? {
            documents.insert(target(collection, &text(&row["key"])), (text(&row["etag"]), row["value"].clone()));
        }
    }
    Ok(documents)
}

/// The values that are kept outside the cluster's documents, and how many of them are refused changes.
async fn listed(cluster: &Cluster, users: &[User]) -> Result<(Vec<(String, Value)>, u64), String> {
    let mut listed = Vec::new();
    for leaf in LEAVES.filter(|_| !cluster.has(Sabotage::RefusalsHidden)) {
        for entry in cluster.pages(leaf, "/api/leaf/refused").await? {
            listed.push((
                target(&text(&entry["collection"]), &text(&entry["key"])).id().to_string(),
                entry["value"].clone(),
            ));
        }
    }
    let refused = listed.len() as u64;
    for server in SERVERS {
        for entry in cluster.pages(server, "/api/cluster/unplaced").await? {
            let entry = cluster.get(server, &format!("/api/cluster/unplaced/{}", entry["number"])).await?;
            listed.push((text(&entry["document"]), entry["value"].clone()));
        }
    }
    // Writes on a signed-out leaf wait for its next token.
    for user in users.iter().filter(|user| !user.has(Right::Account)) {
        listed.extend(
            documents(cluster, user.leaf)
                .await?
                .into_iter()
                .map(|(target, (_, value))| (target.id().to_string(), value)),
        );
    }
    Ok((listed, refused))
}

async fn check_holdings(cluster: &Cluster, user: &User) -> Result<(), String> {
    let disk = cluster.laptops[&user.leaf].get().rows().ok_or(format!("n{} has no open store", user.leaf))?;
    for (place, bytes) in [("disk", disk), ("memory", memory(cluster, user.leaf).await)] {
        for (canary, right) in [(IN_DOCUMENT, Right::Read), (IN_TEMPLATE, Right::Group)] {
            let (invariant, what) = match (String::from_utf8_lossy(&bytes).contains(canary), user.has(right)) {
                (true, false) => (Invariant::ScopeEntitlement, "was not removed"),
                (false, true) => (Invariant::Convergence, "is missing"),
                _ => continue,
            };
            cluster.violation(invariant, user.leaf, format!("{canary} {what} from the leaf's {place}"));
        }
    }
    Ok(())
}
