//! The replicated list of leaves: documents `knot.leaves/{user}.{node}`. The server of a leaf's session writes its
//! entry.
//!
//! The list also detects leaves that run on copies of one data folder, and so share a node id. A *run* is one start of
//! a leaf, and a *boot* one start of a server.
//!
//! - Run B connects, and finds the entry in use by run A. B's session takes a spare *slot*, `{user}.{node}.{n}`, and
//!   names A's session in the field `beside`.
//! - If A has crashed unnoticed and B is its restart, nothing more happens, and the list hides A.
//! - If A still sends requests, its session names B's in return. That proves to both that they are copies.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use knot_engine::Precondition;
use knot_engine::documents::Edit;
use knot_engine::membership::Status;
use knot_node::handle::ServerEngine;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::selection::Selection;
use crate::accounts::authentication::tokens::Tokens;
use crate::accounts::kind::{Index, Kind, Topic};
use crate::accounts::store::IndexedStore;
use crate::accounts::{AccountError, Caller, Directory, Permission, Refusal};
use crate::audit::AuditLog;
use crate::clock::Clock;
use crate::records;

/// The system collection that lists the cluster's leaves.
pub const LEAVES: &str = "knot.leaves";
pub(crate) const KINDS: &[Kind] =
    &[Kind { index: Index::ByKey, topics: &[Topic::new("leaves", &[])], ..Kind::new(LEAVES) }];

pub(super) const LEAVES_A_USER_MAX: usize = 64;
/// The most entries of one node id. Each has a *slot* below this number.
const COPIES_MAX: usize = 4;
/// The field with the patterns of the leaf's [`Selection`].
const COLLECTIONS: &str = "collections";
const SPACES_MAX: usize = 64;
const TEXT_CHARS_MAX: usize = 80;

/// A leaf's description of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The leaf's configured server name.
    pub name: String,
    /// The version of knot that the leaf runs.
    pub version: String,
    /// The spaces on the leaf. The cluster keeps the first 64.
    pub spaces: Vec<LeafSpace>,
}

/// A space on a leaf, as the leaf last reported it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LeafSpace {
    /// The space's name on the leaf.
    pub name: String,
    /// The name of its template; empty if the template was deleted.
    pub template: String,
    /// For example `starting`, `running`, `stopped` or `failed`.
    pub state: String,
}

/// Times are Unix milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Leaf {
    /// The leaf's node id. Leaves that run on copies of one data folder share it.
    pub id: String,
    /// The name that the leaf reports for itself.
    pub name: String,
    /// The version of knot that the leaf runs.
    pub version: String,
    /// The id of the user who owns the leaf's token.
    pub user_id: String,
    /// That user's current name.
    pub username: String,
    /// The id of the token that the leaf connects with.
    pub token_id: String,
    /// The name of that token when the leaf last connected.
    pub token_name: String,
    /// The name of the cluster server that the leaf last connected to.
    pub server: String,
    /// The leaf's IP address, as that server saw it.
    pub address: String,
    /// Whether the leaf has an open connection to a server that is alive.
    pub connected: bool,
    /// When the latest connection began.
    pub connected_at: i64,
    /// When the cluster last recorded contact with the leaf. The current time while it is connected.
    pub last_contact: i64,
    /// The spaces that the leaf last reported, at most 64.
    pub spaces: Vec<LeafSpace>,
}

impl Report {
    /// A copy within the limits on spaces and texts, and without control characters.
    pub(super) fn bounded(&self) -> Self {
        let space = |space: &LeafSpace| LeafSpace {
            name: clean(&space.name),
            template: clean(&space.template),
            state: clean(&space.state),
        };
        let spaces = self.spaces.iter().take(SPACES_MAX).map(space).collect();
        Self { name: clean(&self.name), version: clean(&self.version), spaces }
    }
}

impl Leaf {
    /// The key of this leaf's entry in a slot.
    fn key(&self, slot: usize) -> String {
        let key = format!("{}.{}", self.user_id, self.id);
        if slot == 0 { key } else { format!("{key}.{slot}") }
    }

    /// The entries of this node id, by slot.
    fn entries(&self, store: &IndexedStore) -> Vec<(usize, Value)> {
        let directory = store.directory();
        let entry = |slot| Some((slot, directory.documents(LEAVES).get(&self.key(slot))?.clone()));
        (0..COPIES_MAX).filter_map(entry).collect()
    }
}

/// One session's entry. It counts as connected until `ended` names the session, or its server stops.
#[derive(Debug)]
pub(super) struct RosterEntry {
    store: Arc<IndexedStore>,
    clock: Arc<Clock>,
    pub(super) leaf: Leaf,
    /// The session's id: `{server's boot}.{random}`.
    session: String,
    /// Identifies this start of the leaf. A leaf of release 4847fd2 sends none.
    run: Option<String>,
    collections: Arc<Selection>,
    slot: AtomicUsize,
}

/// What the list of leaves says about an open session.
pub(super) struct EntryStatus {
    /// Whether a copy of the leaf is running.
    pub(super) is_copied: bool,
    /// Whether the session must write its entry again.
    pub(super) is_outdated: bool,
}

impl RosterEntry {
    pub(super) fn new(
        store: &Arc<IndexedStore>,
        clock: &Arc<Clock>,
        leaf: Leaf,
        session: String,
        run: Option<&str>,
        collections: Arc<Selection>,
    ) -> Self {
        Self {
            store: store.clone(),
            clock: clock.clone(),
            leaf,
            session,
            run: run.map(clean),
            collections,
            slot: AtomicUsize::new(0),
        }
    }

    /// Writes this session's entry. Returns whether the leaf or its token is new.
    pub(super) async fn report(&self, report: Report) -> Result<bool, AccountError> {
        let last_contact = self.clock.now();
        let entries = self.leaf.entries(&self.store);
        let others = self.other_runs().await?;
        self.slot.store(self.choose_slot(&entries, &others), Ordering::Relaxed);

        let Report { name, version, spaces } = report;
        let mut value = json!(Leaf { name, version, spaces, last_contact, ..self.leaf.clone() });
        value["session"] = json!(self.session);
        value["run"] = json!(self.run);
        value[COLLECTIONS] = json!(self.collections.patterns());
        value["beside"] = others.iter().map(|(_, other)| other["session"].clone()).collect();
        let is_new = entries.iter().all(|(_, entry)| entry["token_id"] != self.leaf.token_id);

        for key in self.excess() {
            write(&self.store, &key, Edit::Delete).await.ok();
        }
        write(&self.store, &self.key(), Edit::Put(value)).await?;
        self.store.caught_up().await?;
        Ok(is_new)
    }

    /// The slot that this run already has, or else the first one that no other connected run uses.
    fn choose_slot(&self, entries: &[(usize, Value)], other_runs: &[(usize, Value)]) -> usize {
        if let Some(run) = self.run.as_deref()
            && let Some((slot, _)) = entries.iter().find(|(_, entry)| entry["run"].as_str() == Some(run))
        {
            return *slot;
        }
        (0..COPIES_MAX).find(|slot| other_runs.iter().all(|(taken, _)| taken != slot)).unwrap_or(0)
    }

    pub(super) async fn status(&self) -> Result<EntryStatus, AccountError> {
        let others = self.other_runs().await?;
        let session = json!(self.session);
        let copies: Vec<_> = others.iter().map(|(_, other)| other).filter(|other| is_beside(other, &session)).collect();
        let is_current =
            |own: &Value| own["session"] == session && copies.iter().all(|copy| is_beside(own, &copy["session"]));

        // A concurrent write on another server may have won. Copies without a run would overwrite each other forever.
        let is_outdated =
            self.run.is_some() && !self.store.directory().documents(LEAVES).get(&self.key()).is_some_and(is_current);
        Ok(EntryStatus { is_copied: !copies.is_empty(), is_outdated })
    }

    /// The connected entries of this node id that belong to other runs.
    async fn other_runs(&self) -> Result<Vec<(usize, Value)>, AccountError> {
        let Some(own_run) = self.run.as_deref() else { return Ok(Vec::new()) };
        let mut entries = self.leaf.entries(&self.store);
        entries.retain(|(_, entry)| entry["run"].as_str().is_some_and(|run| run != own_run));

        if !entries.is_empty() {
            let boots = live_boots(&self.store).await?;
            entries.retain(|(_, entry)| is_connected(entry, &boots));
        }
        Ok(entries)
    }

    fn key(&self) -> String {
        self.leaf.key(self.slot.load(Ordering::Relaxed))
    }

    pub(super) async fn note_contact(&self) {
        self.write_contact(None).await;
    }

    pub(super) async fn note_end(&self) {
        self.write_contact(Some(self.session.as_str())).await;
    }

    async fn write_contact(&self, ended_session: Option<&str>) {
        let patch = json!({"last_contact": self.clock.now(), "ended": ended_session});
        if self.owns_entry()
            && let Err(error) = write(&self.store, &self.key(), Edit::MergePatch(patch)).await
        {
            tracing::debug!(%error, "cannot update the list of leaves");
        }
    }

    /// Whether the entry is this session's. A later session of the same leaf may have taken it over.
    fn owns_entry(&self) -> bool {
        self.store.directory().documents(LEAVES).get(&self.key()).is_some_and(|entry| entry["session"] == self.session)
    }

    /// The keys of the user's entries beyond [`LEAVES_A_USER_MAX`]: those with the oldest contact, except for this one.
    fn excess(&self) -> Vec<String> {
        let directory = self.store.directory();
        let user = &self.leaf.user_id;
        let own = self.key();

        // `/` follows `.`, so the range has all keys of this user.
        let entries = directory.documents(LEAVES).range(format!("{user}.")..format!("{user}/"));
        let by_age: BTreeSet<_> = entries.map(|(key, value)| (value["last_contact"].as_i64(), key)).collect();
        let newest_first = by_age.into_iter().rev().map(|(_, key)| key);
        newest_first.filter(|key| **key != own).skip(LEAVES_A_USER_MAX - 1).cloned().collect()
    }
}

/// The patterns of the collections that leaves with a valid token sync.
pub(crate) fn synced_collections(directory: &Directory) -> BTreeSet<String> {
    let may_return = |entry: &&Value| {
        entry["token_id"].as_str().and_then(|id| directory.token(id)).is_some_and(|token| token.revoked_at.is_none())
    };
    let selections =
        directory.documents(LEAVES).values().filter(may_return).filter_map(|entry| entry[COLLECTIONS].as_array());
    selections.flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}

/// Lists and disconnects the leaves of the cluster.
#[derive(Debug)]
pub(super) struct Roster {
    store: Arc<IndexedStore>,
    clock: Arc<Clock>,
    audit: AuditLog,
    tokens: Arc<Tokens>,
}

impl Roster {
    pub(super) fn new(store: &Arc<IndexedStore>, clock: &Arc<Clock>, audit: &AuditLog, tokens: &Arc<Tokens>) -> Self {
        Self { store: store.clone(), clock: clock.clone(), audit: audit.clone(), tokens: tokens.clone() }
    }

    pub(super) async fn list(&self) -> Result<Vec<Leaf>, AccountError> {
        self.store.ready().await?;
        let boots = live_boots(&self.store).await?;

        let now = self.clock.now();
        let directory = self.store.directory();
        let entries = directory.documents(LEAVES).values();
        Ok(entries.filter_map(|entry| describe(&directory, entry, &boots, now)).collect())
    }

    /// Revokes a leaf's token and removes its entries. Copies of a leaf share its id, so this disconnects all of them.
    pub(super) async fn disconnect(&self, by: &Caller, id: &str) -> Result<(), AccountError> {
        let is_visible = |leaf: &Leaf| by.user() == Some(&leaf.user_id) || by.may(Permission::ManageUsers);
        let named: Vec<_> = self.list().await?.into_iter().filter(|leaf| leaf.id == id && is_visible(leaf)).collect();
        let leaf = named.iter().max_by_key(|leaf| leaf.last_contact).ok_or(Refusal::Unknown("leaf"))?;

        let copies = named.iter().filter(|copy| copy.user_id == leaf.user_id);
        for token_id in copies.map(|copy| copy.token_id.as_str()).collect::<BTreeSet<_>>() {
            self.tokens.revoke(by, token_id).await?;
        }

        let details = format!("disconnected the leaf {:?} of {}", leaf.name, leaf.username);
        self.audit.record(by, "leaf.disconnect", details, &[("leaf_id", id), ("token_id", &leaf.token_id)]).await;

        for (slot, _) in leaf.entries(&self.store) {
            write(&self.store, &leaf.key(slot), Edit::Delete).await?;
        }
        Ok(())
    }
}

/// The leaf that an entry stands for. Returns `None` if its token or user is gone, or another entry has replaced it.
fn describe(directory: &Directory, entry: &Value, boots: &BTreeSet<String>, now: i64) -> Option<Leaf> {
    let leaf: Leaf = records::read(entry);
    directory.token(&leaf.token_id)?;

    let entries = directory.documents(LEAVES);
    if (0..COPIES_MAX).filter_map(|slot| entries.get(&leaf.key(slot))).any(|other| is_replaced(entry, other, boots)) {
        return None;
    }

    let username = directory.username(directory.user(&leaf.user_id)?).into_owned();
    let connected = is_connected(entry, boots);
    Some(Leaf { username, connected, last_contact: if connected { now } else { leaf.last_contact }, ..leaf })
}

/// Whether `entry` is of an earlier run of the leaf behind `other`. Both have the same node id.
fn is_replaced(entry: &Value, other: &Value, boots: &BTreeSet<String>) -> bool {
    if !is_connected(entry, boots) {
        return is_connected(other, boots) || other["connected_at"].as_i64() > entry["connected_at"].as_i64();
    }

    // The entry's run may have crashed unnoticed, unless it has proved to be a copy or has another name.
    let is_unproven = is_beside(other, &entry["session"]) && !is_beside(entry, &other["session"]);
    is_unproven && is_connected(other, boots) && other["name"] == entry["name"]
}

/// The boot ids of the live servers.
async fn live_boots(store: &IndexedStore) -> Result<BTreeSet<String>, AccountError> {
    let boots = |engine: &ServerEngine, _| -> BTreeSet<String> {
        let alive = engine.members().filter(|member| member.status == Status::Alive);
        alive.map(|member| member.record.boot.to_string()).collect()
    };
    Ok(store.handle().query(boots).await?)
}

fn is_connected(entry: &Value, boots: &BTreeSet<String>) -> bool {
    let boot = entry["session"].as_str().and_then(|session| session.split_once('.'));
    boot.is_some_and(|(boot, _)| boots.contains(boot)) && entry["ended"] != entry["session"]
}

/// Whether the entry names `session` as another connected run of its node id.
fn is_beside(entry: &Value, session: &Value) -> bool {
    entry["beside"].as_array().is_some_and(|sessions| sessions.contains(session))
}

fn clean(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(TEXT_CHARS_MAX).collect()
}

async fn write(store: &IndexedStore, key: &str, edit: Edit) -> Result<(), AccountError> {
    Ok(store.edit(LEAVES, key, edit, Precondition::default()).await?)
}
