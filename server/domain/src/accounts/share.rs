//! Shares, by which a user gives some documents to another user or to a group: documents `knot.shares/{id}`.
//!
//! A share is written once, and then only marked as revoked. It is *in effect* while its giver may act and has a role
//! with a sharing grant that covers it. Each server decides that for each request, so no merge can create a right.
//!
//! The shares of the same documents between the same parties are one right, whose name is the start of their ids. A
//! revocation cannot mark a share that its server has not seen. So each creation and revocation also stores a
//! [decision](super::rights) in `knot.sharing/{giver}`, and no share gives more than the narrowest of these.

use serde_json::{Value, json};

use super::grant::{Grant, USER_ID};
use crate::records::fields::{text, time};

/// The digits of a share's id that name its right.
pub(super) const RIGHT_DIGITS: usize = 24;
/// The field with the id of the decision that has created a share. The shares of earlier releases lack it. Their
/// servers replace no decision when they share again, so no decision binds those shares.
pub(super) const DECISION: &str = "decision";
/// The value of a decision that revokes. The other values are `read` and `write`.
pub(super) const NO_ACCESS: &str = "none";

/// An unrevoked share.
#[derive(Clone, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub struct DocumentShare {
    pub id: String,
    /// The id of the user who shares the documents.
    pub giver: String,
    pub receiver: Receiver,
    /// It names one collection, has no placeholder, and does not allow sharing.
    pub grant: Grant,
    pub created_at: i64,
}

/// The user or group that receives a share, by id.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[doc(hidden)]
pub enum Receiver {
    User(String),
    Group(String),
}

impl DocumentShare {
    /// The name of its right: a hash of its parties and documents.
    pub(super) fn right(&self) -> String {
        let (kind, receiver) = self.receiver.kind_and_id();
        let parts = [&self.giver, kind, receiver, self.grant.collection(), self.grant.prefix()];
        blake3::hash(parts.join("\0").as_bytes()).to_hex()[..RIGHT_DIGITS].to_owned()
    }

    /// Reads a stored share. Returns `None` if it is revoked, or has a form that this release does not know.
    pub(super) fn read(id: &str, value: &Value) -> Option<Self> {
        if value.get("revoked_at").is_some() {
            return None;
        }

        let receiver = match (value["user"].as_str(), value["group"].as_str()) {
            (Some(user), None) => Receiver::User(user.to_owned()),
            (None, Some(group)) => Receiver::Group(group.to_owned()),
            (Some(_), Some(_)) | (None, None) => return None,
        };
        let grant = text(value, "grant").parse().ok().filter(is_valid_in_share)?;
        let created_at = time(value, "created_at").unwrap_or_default();
        Some(Self { id: id.to_owned(), giver: text(value, "giver"), receiver, grant, created_at })
    }

    pub(super) fn document(&self) -> Value {
        let (kind, receiver) = self.receiver.kind_and_id();
        json!({"giver": self.giver, kind: receiver, "grant": self.grant.to_string(), "created_at": self.created_at})
    }
}

impl Receiver {
    /// Returns `user` or `group`, and the id.
    pub fn kind_and_id(&self) -> (&'static str, &str) {
        match self {
            Self::User(id) => ("user", id),
            Self::Group(id) => ("group", id),
        }
    }
}

/// Whether the grant has the form that [`DocumentShare::grant`] describes, and no quota of its own.
fn is_valid_in_share(grant: &Grant) -> bool {
    !grant.allows_sharing()
        && !grant.quota().is_limited()
        && !grant.collection().ends_with('*')
        && !grant.prefix().contains(USER_ID)
}
