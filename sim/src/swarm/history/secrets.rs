//! Secrets, the rights that guard them, and where they were seen. A secret is the text `mark{number}z`.

use std::collections::BTreeSet;
use std::fmt;

use knot_engine::Instant;

use super::logins::FACTOR_KEY;
pub(crate) use crate::harness::site::Location;
use crate::swarm::scenario::{Grant, MARK_MAX};

/// The number of the secret that stands for any password hash, and for the key of a second factor.
pub(crate) const PASSWORD_HASH: u32 = MARK_MAX + 1;
/// The number of a note's *draft*, its first text, exceeds the note's own number by this.
pub(crate) const DRAFTS: u32 = 2 * (MARK_MAX + 1);

/// A unique text that a client has written, and that only its audience may receive.
#[derive(Debug)]
pub(crate) struct Secret {
    pub(crate) audience: Audience,
    /// When its write was sent.
    pub(crate) since: Instant,
    /// The time and the status of the response to its write.
    pub(crate) answered: Option<(Instant, u16)>,
    /// The writer, or `None` for the administrator.
    pub(crate) author: Option<Principal>,
}

/// The users that may see a secret.
#[derive(Debug)]
pub(crate) enum Audience {
    /// The users that may read this note. Its key names users by their numbers.
    Readers {
        collection: String,
        key: String,
        /// For an earlier text of the note: when that was replaced. A later share does not show it.
        replaced: Option<Instant>,
    },
    /// The user, while it is in its group.
    Team(usize),
    User(usize),
    Nobody,
}

/// A credential of the user with this number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Principal {
    Session(usize),
    Token(usize),
    Leaf { user: usize, node: usize },
}

/// The secrets that one search has found.
#[derive(Debug)]
pub(crate) struct Sighting {
    pub(crate) principal: Principal,
    pub(crate) node: usize,
    pub(crate) location: Location,
    /// The secrets left their server between `from` and `until`.
    pub(crate) from: Instant,
    pub(crate) until: Instant,
    pub(crate) secrets: BTreeSet<u32>,
}

/// One request that changes a user's rights.
#[derive(Debug)]
pub(crate) struct RightsChange {
    pub(crate) user: usize,
    pub(crate) setting: Setting,
    pub(crate) sent: Instant,
    /// When the request ended, with or without success. It is `None` until then.
    pub(crate) ended: Option<Instant>,
    /// When all servers had shown it.
    pub(crate) known: Option<Instant>,
}

/// One part of a user's rights. A setting replaces the previous one of the same variant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Setting {
    RoleGrants(Vec<Grant>),
    TokenGrants(Vec<Grant>),
    /// What the user's giver shares with it. In a prefix, `{user_id}` stands for the giver's id.
    Shares(Vec<Grant>),
    Permissions {
        reads: bool,
        edits: bool,
    },
    InGroup(bool),
    Active(bool),
    /// Whether the user has the first password.
    Password(bool),
    /// Whether the earlier sessions stay valid.
    Sessions(bool),
    /// Whether the tokens of the user's leaves are valid.
    LeafTokens(bool),
}

impl Principal {
    pub(crate) const fn user(self) -> usize {
        let (Self::Session(user) | Self::Token(user) | Self::Leaf { user, .. }) = self;
        user
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Session(user) => write!(f, "the session of user {user}"),
            Self::Token(user) => write!(f, "the token of user {user}"),
            Self::Leaf { user, .. } => write!(f, "the leaf of user {user}"),
        }
    }
}

impl Secret {
    /// Names the secret in the log and in a violation.
    pub(crate) fn name(&self, number: u32) -> String {
        match &self.audience {
            Audience::Readers { collection, key, .. } if number >= DRAFTS => format!("the draft of {collection}/{key}"),
            Audience::Readers { collection, key, .. } => format!("{collection}/{key}"),
            Audience::Team(user) => format!("{} (for the group of user {user})", text(number)),
            Audience::User(user) => format!("{} (for user {user})", text(number)),
            Audience::Nobody => format!("{} (for no user)", text(number)),
        }
    }
}

impl Setting {
    /// Whether it makes the user's leaves sign out.
    pub(crate) const fn signs_out(&self) -> bool {
        matches!(self, Self::Active(false) | Self::LeafTokens(false))
    }

    pub(crate) const fn forbids_reads(&self) -> bool {
        self.signs_out() || matches!(self, Self::Permissions { reads: false, .. })
    }

    pub(crate) const fn forbids_edits(&self) -> bool {
        self.signs_out() || matches!(self, Self::Permissions { edits: false, .. })
    }

    pub(crate) fn is_same_kind(&self, other: &Self) -> bool {
        std::mem::discriminant(self) == std::mem::discriminant(other)
    }
}

pub(crate) fn text(number: u32) -> String {
    format!("mark{number}z")
}

/// The numbers of all secrets in these bytes.
pub(crate) fn find(bytes: &[u8]) -> BTreeSet<u32> {
    let text = String::from_utf8_lossy(bytes);
    let mut numbers = BTreeSet::new();
    for rest in text.split("mark").skip(1) {
        if let Some((digits, _)) = rest.split_once('z')
            && let Ok(number) = digits.parse::<u32>()
        {
            numbers.insert(number);
        }
    }

    if text.contains("$argon2") || text.contains(FACTOR_KEY) {
        numbers.insert(PASSWORD_HASH);
    }
    numbers
}
