//! After the faults: waits until all machines agree, and reads the final state.
//!
//! The machines *agree* if none has work left, and each lists the same etags as the others that hold its documents. The
//! audit needs the same agreement in two polls, and once more after it has read the final state.
//!
//! Each workload has its own documents: *ledgers* only grow; *boards* get concurrent edits of an array and a title;
//! *leases* expire unless a client renews them; *notes* hold secrets that rights protect.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knot_engine::Instant;
use serde_json::Value;
use tokio::task::JoinSet;

use super::{Client, collection_path, feed, logins, operator, reads, rights, secrets, text};
use crate::harness::{give_up_lost_writes, joined, rows};
use crate::scenario::Target;
use crate::swarm::history::secrets::Setting;
use crate::swarm::history::{DocumentState, FinalState, Lag, Lookup, NotInSync};
use crate::swarm::scenario::{BOARDS, COLLECTIONS, LEASE_TTL_MAX_S, LEASES, LEDGERS, NOTES, Swarm, Verb, View};

/// The audit gives up after this time. A checker judges whether an earlier agreement has come in time.
const SETTLES_WITHIN: Duration = Duration::from_secs(150);
const POLL_INTERVAL: Duration = Duration::from_millis(1_500);
/// A server repeats the revocations of a record's listed version in its next round of maintenance.
const REVOCATIONS_REPEATED_WITHIN: Duration = Duration::from_secs(6);
const FEED_TRIES: u32 = 5;
/// Of the writes that gave a causal token, one in this many is tried.
const TOKEN_SAMPLE: usize = 3;

type Etags = BTreeMap<Target, String>;

/// Returns the final state, or the last reason why the machines were not in sync.
pub(super) async fn audit(client: &Client) -> Result<FinalState, NotInSync> {
    let deadline = client.now() + SETTLES_WITHIN;
    let mut previous: Option<Etags> = None;
    let mut repaired_at = client.now();
    let mut poll = 0;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        poll += 1;
        let repairs = repair(client, &mut repaired_at).await;
        let agreement = agreed(client, repaired_at).await;
        // The operator's work gives the machines new work.
        if let (Ok(()), Err(NotInSync { node, why })) = (&repairs, &agreement) {
            client.history.lock().lags.push(Lag { poll, at: client.now(), node: *node, why: why.clone() });
        }

        let problem = match repairs.and(agreement) {
            Ok(etags) if previous.as_ref() == Some(&etags) => match read_final_state(client, &etags, repaired_at).await
            {
                Ok(end) => return Ok(end),
                Err(problem) => problem,
            },
            // A replay can still follow the first agreement.
            Ok(etags) => {
                previous = Some(etags);
                still_changing()
            }
            Err(problem) => {
                previous = None;
                problem
            }
        };

        if client.now() >= deadline {
            return Err(with_busy_leaves(client, problem, repaired_at).await);
        }
    }
}

/// Adds the leaves that still have work to a server's problem. Servers seem to differ while a leaf sends them changes.
async fn with_busy_leaves(client: &Client, mut problem: NotInSync, repaired_at: Instant) -> NotInSync {
    if client.swarm.is_leaf(problem.node) {
        return problem;
    }
    for leaf in client.swarm.leaves() {
        if let Err(why) = check_idle(client, leaf, repaired_at).await {
            problem.why = format!("{}; n{leaf} is not idle: {why}", problem.why);
        }
    }
    problem
}

fn still_changing() -> NotInSync {
    NotInSync { node: 0, why: "the documents keep changing".to_owned() }
}

/// Does what the manual leaves to the operator. If anything was needed, it updates `repaired_at` and fails.
async fn repair(client: &Client, repaired_at: &mut Instant) -> Result<(), NotInSync> {
    for node in servers_with_losses(&client.swarm) {
        give_up_lost_writes(&client.site, node).await;
    }

    let has_tidied = operator::tidy_up(client).await;
    let has_repeated = rights::repeat_lost(client).await;
    if has_tidied || has_repeated {
        *repaired_at = client.now();
        return Err(NotInSync { node: 0, why: "the operator keeps repeating its work".to_owned() });
    }
    Ok(())
}

/// The servers whose disks may have lost counted writes. Until those are given up, a leaf that holds one keeps it.
fn servers_with_losses(swarm: &Swarm) -> BTreeSet<usize> {
    let faults = swarm.scenario.faults.iter().filter(|fault| fault.may_lose_data());
    let restores = swarm.steps.iter().filter(|step| step.action == Verb::RestoreDisk);
    let machines = faults.flat_map(|fault| fault.kind.nodes()).chain(restores.map(|step| step.node));
    machines.filter(|node| !swarm.is_leaf(*node)).collect()
}

/// Returns the etags of all documents, if the machines agree on them.
async fn agreed(client: &Client, repaired_at: Instant) -> Result<Etags, NotInSync> {
    // The first machine that holds a group, with its etags.
    let mut references: BTreeMap<CollectionGroup<'_>, (usize, Etags)> = BTreeMap::new();
    for node in client.swarm.machines() {
        check_idle(client, node, repaired_at).await.map_err(|why| NotInSync { node, why })?;
        if !may_read(client, node) {
            check_emptied(client, node).await.map_err(|why| NotInSync { node, why })?;
            continue;
        }

        for group in groups_held_by(client, node) {
            let held =
                etags(client, node, group.zone, &group.collections).await.map_err(|why| NotInSync { node, why })?;
            let (first, known) = references.entry(group).or_insert_with(|| (node, held.clone()));
            compare_etags(&held, known, *first).map_err(|why| NotInSync { node, why })?;
        }
    }
    Ok(references.into_values().flat_map(|(_, etags)| etags).collect())
}

/// Fails if a leaf lists a document, although its user may not read any.
async fn check_emptied(client: &Client, leaf: usize) -> Result<(), String> {
    if client.history.lock().may_stay_offline(&client.swarm, leaf) {
        return Ok(());
    }

    let listed = etags(client, leaf, None, &COLLECTIONS).await.unwrap_or_default();

    let user = client.swarm.owner(leaf).expect("only a leaf can lack the right to read");
    let history = client.history.lock();
    match listed.keys().find(|target| !history.is_created_while_emptying(leaf, user, target)) {
        Some(target) => Err(format!("the leaf still lists {}", target.id())),
        None => Ok(()),
    }
}

/// Collections that the same machines hold.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CollectionGroup<'a> {
    zone: Option<&'a str>,
    collections: Vec<&'a str>,
}

fn groups_held_by(client: &Client, node: usize) -> Vec<CollectionGroup<'_>> {
    let swarm = &client.swarm;
    let own = swarm.settings.collections.iter().map(String::as_str);
    let mut groups = vec![CollectionGroup { zone: None, collections: COLLECTIONS.into_iter().chain(own).collect() }];

    // A leaf holds no documents of a zone, and only the notes that its grants allow.
    if !swarm.is_leaf(node) {
        groups
            .push(CollectionGroup { zone: Some(swarm.scenario.nodes[node].zone.as_str()), collections: vec![LEDGERS] });
        if swarm.has_step(|verb| verb == Verb::Note) {
            groups.push(CollectionGroup { zone: None, collections: NOTES.to_vec() });
        }
    }
    groups
}

/// Fails unless `held` equals `known`, which the machine `first` has listed.
fn compare_etags(held: &Etags, known: &Etags, first: usize) -> Result<(), String> {
    for target in held.keys().chain(known.keys()) {
        let here = held.get(target);
        let there = known.get(target);
        if here != there {
            let name = target.id();
            return Err(format!("{name} has the etag {here:?}, and {there:?} on n{first}"));
        }
    }
    Ok(())
}

/// What the user of a leaf may do after the last change of its rights.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FinalRights {
    MayRead,
    MayNotRead,
    /// The user is deactivated, or the leaf's token is revoked.
    SignedOut,
}

/// A server has no user, and may read everything.
fn final_rights(client: &Client, node: usize) -> FinalRights {
    let Some(user) = client.swarm.owner(node) else { return FinalRights::MayRead };
    let history = client.history.lock();
    let is_last = |setting: Setting| history.last_setting(user, &setting) == Some(&setting);

    if history.is_locked_out(user) {
        FinalRights::SignedOut
    } else if is_last(Setting::Permissions { reads: false, edits: false }) {
        FinalRights::MayNotRead
    } else {
        FinalRights::MayRead
    }
}

fn may_read(client: &Client, node: usize) -> bool {
    final_rights(client, node) == FinalRights::MayRead
}

/// Fails while a leaf is still syncing, or a server has an edit to replay.
async fn check_idle(client: &Client, node: usize, repaired_at: Instant) -> Result<(), String> {
    if client.swarm.is_leaf(node) {
        let status = client.get(node, "/api/leaf").await?;
        if !is_leaf_idle(client, node, &status, repaired_at) {
            return Err(format!("the leaf's status is {status}"));
        }
    } else {
        let entries = reads::unplaced(client, node).await?;
        if let Some(entry) = entries.iter().find(|entry| entry["reason"] == "pending") {
            return Err(format!("{entry} awaits its replay"));
        }
    }
    Ok(())
}

/// Whether the leaf has reached the status that its user's final rights call for.
fn is_leaf_idle(client: &Client, leaf: usize, status: &Value, repaired_at: Instant) -> bool {
    let problem = &status["problem"]["code"];
    match final_rights(client, leaf) {
        FinalRights::MayRead => status["synced"] == true && is_status_recent(client, status, repaired_at),
        FinalRights::MayNotRead => status["waiting"] == 0 && *problem == "unreadable" && status["connected"] == true,
        // A leaf that has never signed in with its present token cannot sign out.
        FinalRights::SignedOut => {
            let is_refused =
                matches!(problem.as_str(), Some("user_inactive" | "token_revoked" | "token_deleted" | "token_unknown"));
            let may_stay_offline = client.history.lock().may_stay_offline(&client.swarm, leaf);
            status["state"] == "signed_out" || (is_refused && (status["fetched"] == false || may_stay_offline))
        }
    }
}

/// A leaf may not have noticed yet that its connection is dead. In a run with secrets, it must therefore have agreed
/// with its server after the last repair.
fn is_status_recent(client: &Client, status: &Value, repaired_at: Instant) -> bool {
    if !client.swarm.has_step(Verb::concerns_secrets) {
        return true;
    }
    let Some(ago_ms) = status["agreed_ms_ago"].as_u64() else { return false };
    Duration::from_millis(ago_ms) + POLL_INTERVAL < client.now().since(repaired_at)
}

/// Lists the documents of these collections on one machine.
async fn etags(client: &Client, node: usize, zone: Option<&str>, collections: &[&str]) -> Result<Etags, String> {
    let mut etags = Etags::new();
    for &collection in collections {
        for row in client.pages(node, &format!("{}?values=false", collection_path(zone, collection))).await? {
            let zone = zone.map(str::to_owned);
            let collection = collection.to_owned();
            etags.insert(Target { zone, collection, key: text(&row["key"]) }, text(&row["etag"]));
        }
    }
    Ok(etags)
}

/// Reads the final state. Fails if a lease is still running, or if the documents no longer have these etags afterwards.
async fn read_final_state(client: &Client, etags: &Etags, repaired_at: Instant) -> Result<FinalState, NotInSync> {
    compare_deleted(client, etags).await?;
    compare_times(client).await?;
    Box::pin(logins::compare(client)).await?;
    check_complete(client).await?;

    let at = client.now();
    let documents = read_documents(client, etags).await?;
    let mut listed = Vec::new();
    for node in client.swarm.machines() {
        listed.extend(reads::listed(client, node, None).await.map_err(|why| NotInSync { node, why })?);
    }

    if listed.iter().any(|entry| entry.document.contains("/knot.")) {
        tokio::time::sleep(REVOCATIONS_REPEATED_WITHIN).await;
    }
    finish_feeds(client).await?;
    let token_reads = read_with_tokens(client).await;
    let conflicted = conflicted(client).await?;
    let sightings = secrets::search_at_end(client).await?;

    // These reads describe one state only if nothing has changed meanwhile.
    if agreed(client, repaired_at).await? != *etags {
        return Err(still_changing());
    }

    client.history.lock().sightings.extend(sightings);
    let notes = etags.keys().filter(|target| NOTES.contains(&target.collection.as_str()));
    let notes = notes.flat_map(|note| secrets::in_key(&note.key)).collect();
    Ok(FinalState { at, documents, listed, conflicted, notes, token_reads })
}

/// Fails while a server doubts that it holds everything, although all servers hold the same, or counts one as retired.
async fn check_complete(client: &Client) -> Result<(), NotInSync> {
    for node in client.swarm.servers() {
        // The first release has no such route.
        let Ok(status) = client.get(node, "/api/cluster/sync").await else { continue };
        if let Some(scope) = rows(&status["completeness"]).find(|scope| scope["state"] != "complete") {
            if client.findings.lock().losses().iter().any(|loss| !client.swarm.is_leaf(loss.node)) {
                give_up_lost_writes(&client.site, node).await;
            }
            return Err(NotInSync { node, why: format!("it holds what all others hold, but says {scope}") });
        }
        if rows(&status["peers"]).count() + 1 < client.swarm.servers().count() {
            return Err(NotInSync { node, why: format!("its only peers are {}", status["peers"]) });
        }
    }
    Ok(())
}

/// Reads each ledger, job, board and lease on one server. Fails if a lease has yet to expire.
async fn read_documents(client: &Client, etags: &Etags) -> Result<BTreeMap<Target, DocumentState>, NotInSync> {
    let mut documents = BTreeMap::new();
    for target in etags.keys().filter(|target| COLLECTIONS.contains(&target.collection.as_str())) {
        let node = client.swarm.holders(target)[0];
        let state = reads::state(client, node, &reads::request_for(target)).await;
        let state = state.map_err(|why| NotInSync { node, why: format!("{}: {why}", target.id()) })?;

        if target.collection == LEASES && state.expires_in_s.is_some_and(|left_s| left_s <= LEASE_TTL_MAX_S) {
            return Err(NotInSync { node, why: format!("{} does not expire", target.id()) });
        }
        documents.insert(target.clone(), state);
    }
    Ok(documents)
}

/// Compares the tombstones of the servers. Lists omit deleted documents, so servers that each lack the other's delete
/// have equal lists.
async fn compare_deleted(client: &Client, live: &Etags) -> Result<(), NotInSync> {
    let written: BTreeSet<Target> = client.history.lock().writes.iter().map(|write| write.step.target()).collect();
    for target in written.iter().filter(|target| !live.contains_key(target)) {
        let request = reads::request_for(target);
        let mut first = None;
        for node in client.swarm.holders(target) {
            let Ok(DocumentState { etag, .. }) = reads::state(client, node, &request).await else { continue };
            let (other, known) = first.get_or_insert_with(|| (node, etag.clone()));
            if etag != *known {
                let why = format!("the deleted {} has the etag {etag:?}, and {known:?} on n{other}", target.id());
                return Err(NotInSync { node, why });
            }
        }

        // A leaf need not hold a tombstone, but it must know that the document is gone.
        for node in client.swarm.leaves().filter(|leaf| target.zone.is_none() && may_read(client, *leaf)) {
            // A damaged document stays so until the user dismisses it, if the cluster has purged its copy.
            if client.findings.lock().losses().iter().any(|loss| loss.node == node && loss.concerns(target)) {
                continue;
            }

            let state = reads::state(client, node, &request).await;
            state.map_err(|why| NotInSync { node, why: format!("the deleted {} gets {why}", target.id()) })?;
        }
    }
    Ok(())
}

/// Checks that all servers give one version of a document the same `modified`.
async fn compare_times(client: &Client) -> Result<(), NotInSync> {
    // Earlier releases take it from the change that has arrived last.
    if client.swarm.has_earlier_release() {
        return Ok(());
    }

    let mut by_etag = BTreeMap::new();
    for collection in [BOARDS, LEDGERS] {
        for node in client.swarm.holders(&Target { zone: None, collection: collection.to_owned(), key: String::new() })
        {
            let rows = client.pages(node, &format!("{}?values=false", collection_path(None, collection))).await;
            for row in rows.map_err(|why| NotInSync { node, why })? {
                let modified = text(&row["modified"]);
                let (other, known) = by_etag.entry(text(&row["etag"])).or_insert_with(|| (node, modified.clone()));
                if modified != *known {
                    let why =
                        format!("{collection}/{} was modified at {modified}, and at {known} on n{other}", row["key"]);
                    return Err(NotInSync { node, why });
                }
            }
        }
    }
    Ok(())
}

/// Lists the conflicts of all boards, by key. Returns `None` if an earlier release may lack that list.
async fn conflicted(client: &Client) -> Result<Option<BTreeMap<String, Value>>, NotInSync> {
    if client.swarm.has_earlier_release() {
        return Ok(None);
    }

    let node = client.swarm.first_server();
    let rows = client.pages(node, &format!("/api/documents/{BOARDS}?conflicts=true&limit=2")).await;
    let rows = rows.map_err(|why| NotInSync { node, why })?.into_iter();
    Ok(Some(rows.map(|mut row| (text(&row["key"]), row["conflicts"].take())).collect()))
}

/// Lets each reader of a feed catch up. It stays with its last machine, if that may still read.
async fn finish_feeds(client: &Client) -> Result<(), NotInSync> {
    let mut last_machines: BTreeMap<(String, View), usize> = BTreeMap::new();
    for session in &client.history.lock().feeds {
        last_machines.insert((session.collection.clone(), session.view), session.node);
    }

    for ((collection, view), last) in last_machines {
        let node = if may_read(client, last) { last } else { client.swarm.first_server() };
        finish_feed(client, node, &collection, view).await?;
    }
    Ok(())
}

async fn finish_feed(client: &Client, node: usize, collection: &str, view: View) -> Result<(), NotInSync> {
    for _ in 0..FEED_TRIES {
        if feed::follow(client, node, collection, view, feed::FOLLOWS_FOR).await {
            return Ok(());
        }
    }
    Err(NotInSync { node, why: format!("the feed of {collection} does not end its snapshot") })
}

/// Reads with the causal tokens of a sample of the writes, and of each server's last write to each document. Returns
/// each result with the index of its write.
async fn read_with_tokens(client: &Client) -> Vec<(usize, Lookup)> {
    let mut requests = JoinSet::new();
    let mut tried = BTreeSet::new();
    for (index, write) in client.history.lock().writes.iter().enumerate().rev() {
        let Some(token) = write.acknowledged().and_then(|reply| reply.token.as_ref()) else { continue };
        if client.swarm.is_leaf(write.step.node) {
            continue;
        }

        let target = write.step.target();
        let is_last_of_server = tried.insert((target.clone(), write.step.node));
        if !is_last_of_server && index % TOKEN_SAMPLE != 0 {
            continue;
        }

        // The servers take turns.
        let holders = client.swarm.holders(&target);
        let node = holders[requests.len() % holders.len()];
        let request = reads::request_for(&target).with("knot-causal", token);
        let client = client.clone();
        requests.spawn(async move { (index, reads::lookup(&client, node, &target, &request).await) });
    }

    let mut lookups = Vec::new();
    while let Some(request) = requests.join_next().await {
        lookups.push(joined(request));
    }
    lookups
}
