//! One request of a client, or one action of an operator.
//!
//! Each workload has its own documents: *ledgers* only grow; *jobs* are deleted and created again; *boards* get
//! concurrent edits of an array and a title; *leases* expire unless a client renews them; *notes* hold secrets that
//! rights protect; *shelves* have a schema and a quota.

use serde::{Deserialize, Serialize};

use super::access::AccessRequest;
use super::{
    ACCOUNTS, BOARDS, COLLECTIONS, CREDENTIALS, FACTORS, JOBS, LEASES, LEDGERS, NOTES, PRICES, RIGHTS, Revocable,
    SHELVES, SIGN_ONS, SPACES,
};
use crate::harness::site::KeyStage;
use crate::scenario::{Action, OPERATOR, Operation, Target, is_default};

/// One entry of `requests` in a scenario file. Most fields apply only to some actions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Step {
    pub(crate) at_ms: u64,
    pub(crate) node: usize,
    pub(crate) action: Verb,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) zone: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) collection: String,
    /// In a note's key, `u1:` stands for the id of user 1 and a colon.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) key: String,
    /// Identifies an edit within its document, or a secret within the run. Writes with one mark are attempts of one
    /// edit. In the other steps, the mark is any number, which selects among the choices of the action.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) mark: u32,
    /// The number of other servers that a write waits for.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) w: usize,
    /// Sends an idempotency key.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) keyed: bool,
    /// Edits the client's own copy of the document, and names that as its base.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) based: bool,
    /// Sends the causal token of this mark's latest acknowledged attempt, if that is valid on the machine.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) after: Option<u32>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) ttl_s: Option<u64>,
    /// The edit also writes a [large value](crate::swarm::history::large) of this size.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) bytes: usize,
    /// Steps `create` with the same number above 0 are the lines of one bulk write. It has the options of the first.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) import: u32,
    /// The operator applies the new keys with a restart instead of a reload.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) restart: bool,
    /// Sends `If-Match: *`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) conditional: bool,
    /// The credential of a request to a server. A leaf always acts as its own user.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) by: Credential,
    /// Index of the test user: the sender, or for `grant`, `grant_tokens`, `share`, `withdraw` and `return` the target.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) user: usize,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) view: View,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) right: Option<Right>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) grants: Vec<Grant>,
    /// For the action `access`: the mark of the step that has created its session or token. The default is the admin
    /// token.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) credential: Option<u32>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) access: Option<AccessRequest>,
}

/// What a step does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Verb {
    /// A merge patch of a new field.
    Set,
    /// Sets a new field through the route for bulk writes.
    Bulk,
    Increment,
    /// A JSON Patch that adds to the array.
    Append,
    /// A PUT with `If-None-Match: *`.
    Create,
    /// Reads the document, and deletes that state.
    Delete,
    /// Reads the document, and puts it back with one more element. A retry sends the same body, without a condition.
    Put,
    /// Reads the array, and removes one element.
    Remove,
    /// Reads the array, and moves one element to its start.
    Move,
    /// Reads the field `title`, and overwrites it.
    Title,
    /// A PUT with a time to live.
    Renew,
    /// A merge patch with a time to live, which also starts an expired lease again.
    Extend,
    /// An increment that starts an expired lease again, as a rate limit does.
    Count,
    #[default]
    Read,
    /// Looks for the document by the last element of its array.
    Query,
    /// Resumes the collection's feed for a moment, and for as many more milliseconds as the mark says.
    Follow,
    /// Asks a machine when it last agreed with its peers, and then reads the document there.
    Status,
    /// Asks how much of the document's history is trimmed.
    History,
    /// Writes a shelf, which its schema or quota may forbid.
    Stock,
    /// Replaces prices in one bulk write, and reads them back.
    Import,
    /// Sets up a second factor, or replaces it.
    Enrol,
    ResetFactor,
    SetPassword,
    /// Logs in with the password alone.
    LogIn,
    /// Logs in with the password alone, and then with a recovery code, which may be spent.
    Recover,
    /// Uses an earlier session.
    Resume,
    /// Logs in at the identity provider.
    SignOn,
    /// Deactivates a user of the identity provider.
    Block,
    DeleteUser,
    /// Creates a user with the role Admin, and retries until the faults end.
    CreateAdmin,
    CreateUser,
    /// Sets one field of a user.
    ChangeUser,
    /// Removes all roles of an administrator.
    Demote,
    /// Logs a user in, and creates an API token.
    CreateToken,
    UseToken,
    RevokeToken,
    /// Creates the owner and the template of all spaces, and retries until the faults end.
    PrepareSpaces,
    CreateSpace,
    StartSpace,
    StopSpace,
    DeleteSpace,
    /// Removes the container of a space that runs on the step's server, without telling that server.
    RemoveContainer,
    /// Chooses which users may reach a web port of a space.
    SetAudience,
    /// Writes a secret into a new document.
    Note,
    /// Writes a secret into the template of the user's group.
    Brief,
    /// Tries to read notes.
    Peek,
    /// Replaces the grants of the user's role.
    Grant,
    /// Replaces the grants of the user's tokens.
    GrantTokens,
    /// Replaces the shares that the user has from the next user, who is the first after the last.
    Share,
    /// Revokes a [`Right`] of the user.
    Withdraw,
    /// Restores a [`Right`] of the user.
    Return,
    /// Uses the user's last session on a leaf, and logs in there again with the first password.
    LogInToLeaf,
    /// Grants a [`Revocable`].
    Give,
    Revoke,
    /// Sends an [`AccessRequest`].
    Access,
    /// Writes a backup file.
    BackUp,
    /// Replaces the server with an empty one, and force-leaves the old member.
    Replace,
    /// Lets the server hand its data over and leave. If that succeeds, an empty server takes its place.
    Leave,
    /// Replaces the server with one that starts from the latest backup file, and force-leaves the old member.
    RestoreServer,
    /// Replaces all servers with a new cluster. The step's server starts from the latest backup file.
    RestoreCluster,
    CopyDisk,
    /// Starts the machine from the latest copy of its disk.
    RestoreDisk,
    ForceLeave,
    /// Gives the leaf a new token, and restarts it. With `ttl_s`, that token expires.
    Reconnect,
    /// Like `Reconnect`, but the leaf no longer syncs jobs, until its next reconnect.
    Deselect,
    /// Gives the server the new cluster key as its second.
    AddKey,
    /// Gives the server the new cluster key as its first.
    PromoteKey,
    /// Leaves the server only the new cluster key.
    RemoveKey,
    /// Writes a document, and soon afterwards looks for it on the other servers.
    Probe,
    /// Creates a token that expires after `ttl_s`, or else a session at the identity provider.
    Issue,
    /// Sends a request with that credential. On a leaf, it asks what the cluster has said of the leaf's token.
    Present,
    /// Keeps a feed open with that credential.
    Listen,
}

/// How a request authenticates: with the admin token, or with a user's API token or session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Credential {
    #[default]
    Admin,
    Token,
    Session,
}

/// Which documents a reader asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum View {
    #[default]
    All,
    /// The documents that match a condition, with their values, as a mirror holds them.
    Matching,
    Conflicts,
    /// For a peek: the feed instead of a list.
    Feed,
    /// For a peek: the note with the step's key.
    One,
}

/// What a user can lose and regain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Right {
    /// The membership of the user's group.
    Group,
    /// The permission to edit documents.
    Edit,
    /// The permissions to read and to edit documents.
    Read,
    /// All rights: the user is deactivated.
    Account,
    /// The first password: the administrator sets another.
    Password,
    /// The sessions that the user has at the moment.
    Sessions,
    /// The tokens of the user's leaves.
    LeafTokens,
}

/// Access to the documents whose collection matches `pattern` and whose key starts with `prefix`.
///
/// A file has `read PATTERN PREFIX` or `write PATTERN PREFIX`. The prefix may be missing, and `+share` may follow the
/// access.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct Grant {
    pub(crate) writes: bool,
    pub(crate) shares: bool,
    pub(crate) pattern: String,
    pub(crate) prefix: String,
}

impl Verb {
    pub(crate) const fn name(self) -> &'static str {
        self.describe().0
    }

    /// The collections that the action applies to. The list is empty if the action names no document.
    pub(crate) const fn collections(self) -> &'static [&'static str] {
        self.describe().1
    }

    /// Whether it edits a document of the [`COLLECTIONS`].
    pub(crate) const fn is_write(self) -> bool {
        self.leaves_mark() || matches!(self, Self::Delete | Self::Remove | Self::Move) || self.is_renewal()
    }

    /// Whether a value shows the mark of such a write.
    pub(crate) const fn leaves_mark(self) -> bool {
        self.takes_key() || matches!(self, Self::Bulk | Self::Title)
    }

    /// Whether the request can have an idempotency key.
    pub(crate) const fn takes_key(self) -> bool {
        matches!(self, Self::Set | Self::Increment | Self::Append | Self::Create | Self::Put | Self::Count)
    }

    /// Whether the request can name a base. It can then also have an idempotency key.
    pub(crate) const fn takes_base(self) -> bool {
        self.takes_condition() || matches!(self, Self::Put | Self::Remove | Self::Move | Self::Title | Self::Delete)
    }

    /// Whether the request can have `If-Match: *`.
    pub(crate) const fn takes_condition(self) -> bool {
        matches!(self, Self::Set | Self::Increment | Self::Append)
    }

    /// Whether the request can write a large value.
    pub(crate) const fn takes_bytes(self) -> bool {
        matches!(self, Self::Set | Self::Bulk | Self::Create)
    }

    /// The keys that the action gives to its server.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the rest change no key")]
    pub(crate) const fn key_stage(self) -> Option<KeyStage> {
        match self {
            Self::AddKey => Some(KeyStage::Added),
            Self::PromoteKey => Some(KeyStage::Promoted),
            Self::RemoveKey => Some(KeyStage::Removed),
            _ => None,
        }
    }

    pub(crate) const fn is_renewal(self) -> bool {
        matches!(self, Self::Renew | Self::Extend)
    }

    /// Whether it writes or guards a secret.
    pub(crate) const fn concerns_secrets(self) -> bool {
        matches!(self, Self::Note | Self::Brief | Self::Peek) || self.changes_rights()
    }

    pub(crate) const fn changes_rights(self) -> bool {
        matches!(self, Self::Grant | Self::GrantTokens | Self::Share | Self::Withdraw | Self::Return)
    }

    /// The action's name, and the collections that it applies to.
    const fn describe(self) -> (&'static str, &'static [&'static str]) {
        match self {
            Self::Set => ("set", &COLLECTIONS),
            Self::Bulk => ("bulk", &[LEDGERS]),
            Self::Increment => ("increment", &[LEDGERS, BOARDS, LEASES]),
            Self::Append => ("append", &[LEDGERS, BOARDS]),
            Self::Create => ("create", &[JOBS, BOARDS]),
            Self::Delete => ("delete", &[JOBS]),
            Self::Put => ("put", &[BOARDS]),
            Self::Remove => ("remove", &[BOARDS]),
            Self::Move => ("move", &[BOARDS]),
            Self::Title => ("title", &[BOARDS, LEASES]),
            Self::Renew => ("renew", &[LEASES]),
            Self::Extend => ("extend", &[LEASES]),
            Self::Count => ("count", &[LEASES]),
            Self::Read => ("read", &COLLECTIONS),
            Self::Query => ("query", &[LEDGERS]),
            Self::Follow => ("follow", &COLLECTIONS),
            Self::Status => ("status", &[LEDGERS]),
            Self::History => ("history", &[LEDGERS]),
            Self::Stock => ("stock", &[SHELVES]),
            Self::Import => ("import", &[PRICES]),
            Self::Enrol => ("enrol", &[FACTORS]),
            Self::ResetFactor => ("reset_factor", &[FACTORS]),
            Self::SetPassword => ("set_password", &[FACTORS]),
            Self::LogIn => ("log_in", &[FACTORS, RIGHTS]),
            Self::Recover => ("recover", &[FACTORS]),
            Self::Resume => ("resume", &[FACTORS, SIGN_ONS]),
            Self::SignOn => ("sign_on", &[SIGN_ONS]),
            Self::Block => ("block", &[SIGN_ONS]),
            Self::DeleteUser => ("delete_user", &[SIGN_ONS, ACCOUNTS]),
            Self::CreateAdmin => ("create_admin", &[ACCOUNTS]),
            Self::CreateUser => ("create_user", &[ACCOUNTS]),
            Self::ChangeUser => ("change_user", &[ACCOUNTS]),
            Self::Demote => ("demote", &[ACCOUNTS]),
            Self::CreateToken => ("create_token", &[ACCOUNTS]),
            Self::UseToken => ("use_token", &[ACCOUNTS]),
            Self::RevokeToken => ("revoke_token", &[ACCOUNTS]),
            Self::PrepareSpaces => ("prepare_spaces", &[SPACES]),
            Self::CreateSpace => ("create_space", &[SPACES]),
            Self::StartSpace => ("start_space", &[SPACES]),
            Self::StopSpace => ("stop_space", &[SPACES]),
            Self::DeleteSpace => ("delete_space", &[SPACES]),
            Self::RemoveContainer => ("remove_container", &[SPACES]),
            Self::SetAudience => ("set_audience", &[SPACES]),
            Self::Note => ("note", &NOTES),
            Self::Peek => ("peek", &NOTES),
            Self::Brief => ("brief", &[]),
            Self::Grant => ("grant", &[]),
            Self::GrantTokens => ("grant_tokens", &[]),
            Self::Share => ("share", &[]),
            Self::Withdraw => ("withdraw", &[]),
            Self::Return => ("return", &[]),
            Self::LogInToLeaf => ("log_in_to_leaf", &[]),
            Self::Give => ("give", &[RIGHTS]),
            Self::Revoke => ("revoke", &[RIGHTS]),
            Self::Access => ("access", &[]),
            Self::BackUp => ("back_up", &[]),
            Self::Replace => ("replace", &[]),
            Self::Leave => ("leave", &[]),
            Self::RestoreServer => ("restore_server", &[]),
            Self::RestoreCluster => ("restore_cluster", &[]),
            Self::CopyDisk => ("copy_disk", &[]),
            Self::RestoreDisk => ("restore_disk", &[]),
            Self::ForceLeave => ("force_leave", &[]),
            Self::Reconnect => ("reconnect", &[]),
            Self::Deselect => ("deselect", &[]),
            Self::AddKey => ("add_key", &[]),
            Self::PromoteKey => ("promote_key", &[]),
            Self::RemoveKey => ("remove_key", &[]),
            Self::Probe => ("probe", &[]),
            Self::Issue => ("issue", &[CREDENTIALS]),
            Self::Present => ("present", &[CREDENTIALS]),
            Self::Listen => ("listen", &[CREDENTIALS]),
        }
    }
}

impl Step {
    /// A step that names no document.
    pub(crate) fn new(at_ms: u64, node: usize, action: Verb) -> Self {
        Self { at_ms, node, action, ..Self::default() }
    }

    /// Directs the step at a document.
    pub(crate) fn on(self, target: &Target) -> Self {
        let Target { zone, collection, key } = target.clone();
        Self { zone, collection, key, ..self }
    }

    /// The step's document. A step that names none gets a placeholder, for the shrinker and the page.
    pub(crate) fn target(&self) -> Target {
        let collection = if self.collection.is_empty() { OPERATOR } else { self.collection.as_str() };
        let key = if self.key.is_empty() { self.action.name() } else { self.key.as_str() };
        Target { zone: self.zone.clone(), collection: collection.to_owned(), key: key.to_owned() }
    }

    /// Whether the step belongs to the workload of factors, of sign-ons or of revocations.
    pub(crate) fn concerns_logins(&self) -> bool {
        [FACTORS, SIGN_ONS, RIGHTS].contains(&self.collection.as_str())
    }

    pub(crate) fn revocable(&self) -> Option<Revocable> {
        if self.collection == RIGHTS { Revocable::from_name(&self.key) } else { None }
    }

    /// Whether the step begins a session that expires within the run.
    pub(crate) fn issues_session(&self) -> bool {
        self.action == Verb::Issue && self.ttl_s.is_none()
    }

    pub(crate) fn needs_provider(&self) -> bool {
        self.collection == SIGN_ONS
            || self.issues_session()
            || matches!(self.revocable(), Some(Revocable::SignOn | Revocable::Guard))
    }

    /// Whether the step belongs to the workload of accounts or to that of spaces.
    pub(crate) fn is_administration(&self) -> bool {
        [ACCOUNTS, SPACES].contains(&self.collection.as_str())
    }

    pub(crate) fn has_same_document(&self, other: &Self) -> bool {
        (&self.key, &self.collection, &self.zone) == (&other.key, &other.collection, &other.zone)
    }

    /// What the shrinker and the page know of a step.
    pub(crate) fn operation(&self, id: usize) -> Operation {
        let id = u32::try_from(id).expect("the number of requests is limited");
        let at_us = self.at_ms.saturating_mul(1_000);
        Operation { id, at_us, node: self.node, action: Action::Own, replicas: self.w, target: self.target() }
    }
}

impl Right {
    pub(crate) const fn can_return(self) -> bool {
        !matches!(self, Self::Sessions | Self::LeafTokens)
    }
}

impl Grant {
    pub(crate) const fn access(&self) -> &'static str {
        if self.writes { "write" } else { "read" }
    }
}

impl TryFrom<String> for Grant {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match text.split_whitespace().collect::<Vec<_>>()[..] {
            [access @ ("read" | "write" | "read+share" | "write+share"), pattern, ref prefix @ ..]
                if prefix.len() <= 1 =>
            {
                let writes = access.starts_with("write");
                let shares = access.ends_with("+share");
                Ok(Self { writes, shares, pattern: pattern.to_owned(), prefix: prefix.concat() })
            }
            _ => Err(format!("{text:?} is not a grant such as \"read todos team:\"")),
        }
    }
}

impl From<Grant> for String {
    fn from(grant: Grant) -> Self {
        let share = if grant.shares { "+share" } else { "" };
        format!("{}{share} {} {}", grant.access(), grant.pattern, grant.prefix).trim_end().to_owned()
    }
}
