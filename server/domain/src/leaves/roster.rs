//! The replicated list of leaves: documents `knot.leaves/{user}.{node}`.

use std::collections::BTreeSet;

use knot_engine::EditRequest;
use knot_engine::documents::{DocumentId, Edit, Scope};
use knot_engine::membership::Status;
use knot_node::handle::ServerEngine;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::accounts::{AccountError, Accounts, Caller, Permission, Refusal};
use crate::records;
use crate::records::kind::{Index, Kind, Topic};

pub const LEAVES: &str = "knot.leaves";
pub(crate) const KINDS: &[Kind] =
    &[Kind { index: Index::ByKey, topics: &[Topic::new("leaves", &[])], ..Kind::new(LEAVES) }];

pub(super) const LEAVES_A_USER_MAX: usize = 64;
const SPACES_MAX: usize = 64;
const TEXT_CHARS_MAX: usize = 80;

/// A leaf's description of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub name: String,
    pub version: String,
    pub spaces: Vec<LeafSpace>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LeafSpace {
    pub name: String,
    pub template: String,
    pub state: String,
}

/// Times are Unix milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Leaf {
    pub id: String,
    pub name: String,
    pub version: String,
    pub user_id: String,
    pub username: String,
    pub token_id: String,
    pub token_name: String,
    pub server: String,
    pub address: String,
    pub connected: bool,
    pub connected_at: i64,
    pub last_contact: i64,
    pub spaces: Vec<LeafSpace>,
}

impl Report {
    pub(super) fn bounded(&self) -> Self {
        let clean = |text: &str| text.chars().filter(|c| !c.is_control()).take(TEXT_CHARS_MAX).collect::<String>();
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
    fn key(&self) -> String {
        format!("{}.{}", self.user_id, self.id)
    }
}

/// One session's entry. It counts as connected until `ended` names the session, or the server's run ends.
#[derive(Debug)]
pub(super) struct Listing {
    pub(super) leaf: Leaf,
    /// `{server's boot}.{random}`.
    pub(super) session: String,
}

impl Listing {
    /// Returns whether the leaf or its token is new.
    pub(super) async fn report(&self, accounts: &Accounts, report: Report) -> Result<bool, AccountError> {
        let (Report { name, version, spaces }, last_contact) = (report, accounts.now());
        let mut value = json!(Leaf { name, version, spaces, last_contact, ..self.leaf.clone() });
        value["session"] = self.session.as_str().into();
        let is_new = !self.has(accounts, "token_id", &self.leaf.token_id);
        for key in self.excess(accounts) {
            write(accounts, &key, Edit::Delete).await.ok();
        }
        write(accounts, &self.leaf.key(), Edit::Put(value)).await?;
        accounts.caught_up().await?;
        Ok(is_new)
    }

    pub(super) async fn note_contact(&self, accounts: &Accounts, has_ended: bool) {
        let patch = json!({"last_contact": accounts.now(), "ended": has_ended.then_some(&self.session)});
        if self.has(accounts, "session", &self.session)
            && let Err(error) = write(accounts, &self.leaf.key(), Edit::MergePatch(patch)).await
        {
            tracing::debug!(%error, "cannot update the list of leaves");
        }
    }

    fn has(&self, accounts: &Accounts, field: &str, text: &str) -> bool {
        accounts.directory().documents(LEAVES).get(&self.leaf.key()).is_some_and(|value| value[field] == text)
    }

    fn excess(&self, accounts: &Accounts) -> Vec<String> {
        let (directory, user, own) = (accounts.directory(), &self.leaf.user_id, self.leaf.key());
        let entries = directory.documents(LEAVES).range(format!("{user}.")..format!("{user}/"));
        let by_age: BTreeSet<_> = entries.map(|(key, value)| (value["last_contact"].as_i64(), key)).collect();
        by_age
            .into_iter()
            .rev()
            .map(|(_, key)| key)
            .filter(|key| **key != own)
            .skip(LEAVES_A_USER_MAX - 1)
            .cloned()
            .collect()
    }
}

pub(super) async fn list(accounts: &Accounts) -> Result<Vec<Leaf>, AccountError> {
    accounts.ready().await?;
    let running = |engine: &mut ServerEngine, _| -> BTreeSet<String> {
        let alive = engine.members().filter(|member| member.status == Status::Alive);
        alive.map(|member| member.record.boot.to_string()).collect()
    };
    let running = accounts.handle().look(running).await?;
    let (now, directory) = (accounts.now(), accounts.directory());
    let read = |value: &Value| {
        let leaf: Leaf = records::read(value);
        directory.token(&leaf.token_id)?;
        let username = directory.username(directory.user(&leaf.user_id)?).into_owned();
        let (boot, _) = value["session"].as_str()?.split_once('.')?;
        let connected = running.contains(boot) && value["ended"] != value["session"];
        Some(Leaf { username, connected, last_contact: if connected { now } else { leaf.last_contact }, ..leaf })
    };
    Ok(directory.documents(LEAVES).values().filter_map(read).collect())
}

pub(super) async fn disconnect(accounts: &Accounts, by: &Caller, id: &str) -> Result<(), AccountError> {
    let is_visible = |leaf: &Leaf| by.user() == Some(&leaf.user_id) || by.may(Permission::ManageUsers);
    let named = list(accounts).await?.into_iter().filter(|leaf| leaf.id == id && is_visible(leaf));
    let leaf = named.max_by_key(|leaf| leaf.last_contact).ok_or(Refusal::Unknown("leaf"))?;
    accounts.revoke_token(by, &leaf.token_id).await?;
    let details = format!("disconnected the leaf {:?} of {}", leaf.name, leaf.username);
    accounts.note_about(by, "leaf.disconnect", details, [("leaf_id", id), ("token_id", &leaf.token_id)]).await;
    write(accounts, &leaf.key(), Edit::Delete).await
}

async fn write(accounts: &Accounts, key: &str, edit: Edit) -> Result<(), AccountError> {
    let id = DocumentId::new(Scope::Global, LEAVES, key).map_err(|_| Refusal::Unknown("leaf"))?;
    accounts.handle().edit(EditRequest::new(id, edit)).await??;
    Ok(())
}
