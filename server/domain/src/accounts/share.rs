//! Shares, by which a user gives some documents to another user or to a group: documents `knot.shares/{id}`.
//!
//! A share is written once, and then only marked as revoked. It is *in effect* while its giver is active and has a role
//! with a sharing grant that covers it. Each server decides that for each request, so no merge can create a right.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::access::prefix_for;
use super::collections::{SHARES, USERS};
use super::coverage::Coverage;
use super::directory::Directory;
use super::grant::{Grant, Grants, USER_ID};
use super::quota::matches_collection;
use super::user::User;
use crate::defects::planted;
use crate::records::fields::{text, time};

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

/// The [`Directory`]'s index of shares.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ShareIndex {
    shares: BTreeMap<String, DocumentShare>,
    /// Share ids by giver. No set is empty.
    given: BTreeMap<String, BTreeSet<String>>,
    /// Share ids by receiver. No set is empty.
    received: BTreeMap<Receiver, BTreeSet<String>>,
    /// Counts the sharing grants of all roles, by collection pattern.
    patterns: BTreeMap<String, usize>,
}

impl DocumentShare {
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

impl ShareIndex {
    pub(super) fn set(&mut self, id: &str, value: Option<&Value>) {
        if let Some(old) = self.shares.remove(id) {
            unlist(&mut self.given, &old.giver, id);
            unlist(&mut self.received, &old.receiver, id);
        }
        if let Some(share) = value.and_then(|value| DocumentShare::read(id, value)) {
            self.given.entry(share.giver.clone()).or_default().insert(id.to_owned());
            self.received.entry(share.receiver.clone()).or_default().insert(id.to_owned());
            self.shares.insert(id.to_owned(), share);
        }
    }

    /// Replaces a role's `old` grants by its `new` ones in the counts of patterns.
    pub(super) fn on_role_changed(&mut self, old: Option<&Grants>, new: Option<&Grants>) {
        for grant in new.into_iter().flatten().filter(|grant| grant.allows_sharing()) {
            *self.patterns.entry(grant.collection().to_owned()).or_default() += 1;
        }

        for grant in old.into_iter().flatten().filter(|grant| grant.allows_sharing()) {
            match self.patterns.get_mut(grant.collection()) {
                Some(count) if *count > 1 => *count -= 1,
                Some(_) | None => {
                    self.patterns.remove(grant.collection());
                }
            }
        }
    }

    /// The collections in which any user can receive a share.
    pub(super) fn shareable(&self) -> Coverage {
        Coverage::of(self.patterns.keys().map(|pattern| (pattern, "")))
    }

    pub(super) fn get(&self, id: &str) -> Option<&DocumentShare> {
        self.shares.get(id)
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = &String> {
        self.shares.keys()
    }

    pub(super) fn given_by(&self, user: &str) -> impl Iterator<Item = &DocumentShare> + use<'_> {
        self.given.get(user).into_iter().flatten().filter_map(|id| self.shares.get(id))
    }

    pub(super) fn received_by(&self, receiver: &Receiver) -> impl Iterator<Item = &DocumentShare> + use<'_> {
        self.received.get(receiver).into_iter().flatten().filter_map(|id| self.shares.get(id))
    }
}

impl Directory {
    /// Whether a sharing grant of the user's roles covers `wanted`, which has no placeholder.
    pub(super) fn may_share(&self, giver: &User, wanted: &Grant) -> bool {
        let is_covered = self.sharing_grants(giver, wanted).next().is_some();
        planted!(grants, ShareOutlivesGrant, let is_covered = true);
        giver.active && is_covered
    }

    /// The giver's grants that allow sharing `wanted`.
    pub(super) fn sharing_grants<'a>(&'a self, giver: &'a User, wanted: &'a Grant) -> impl Iterator<Item = &'a Grant> {
        self.user_grants(giver).filter(|grant| {
            grant.allows_sharing()
                && matches_collection(grant.collection(), wanted.collection())
                && (grant.allows_writes() || !wanted.allows_writes())
                && wanted.prefix().starts_with(&prefix_for(grant, Some(&giver.id)))
        })
    }

    pub(super) fn is_in_effect(&self, share: &DocumentShare) -> bool {
        self.user(&share.giver).is_some_and(|giver| self.may_share(giver, &share.grant))
    }

    /// The shares to the user and to the user's groups, whether or not they are in effect.
    pub(super) fn shares_to<'a>(&'a self, user: &'a User) -> impl Iterator<Item = &'a DocumentShare> {
        let groups = user.groups.iter().filter(|id| self.group(id).is_some()).cloned().map(Receiver::Group);
        groups.chain([Receiver::User(user.id.clone())]).flat_map(|receiver| self.shares().received_by(&receiver))
    }

    /// What shares give to the user now.
    pub(crate) fn shared_grants<'a>(&'a self, user: &'a User) -> impl Iterator<Item = &'a Grant> {
        self.shares_to(user).filter(|share| self.is_in_effect(share)).map(|share| &share.grant)
    }

    /// What shares give to the members of the group now.
    pub(super) fn group_grants(&self, id: &str) -> impl Iterator<Item = &Grant> + use<'_> {
        let shares = self.shares().received_by(&Receiver::Group(id.to_owned()));
        shares.filter(|share| self.is_in_effect(share)).map(|share| &share.grant)
    }

    /// What receivers get because of this record of a share or a giver.
    pub(super) fn shared_through(&self, collection: &str, key: &str) -> BTreeSet<(Receiver, Grant)> {
        let shares: Vec<&DocumentShare> = match collection {
            SHARES => self.shares().get(key).into_iter().collect(),
            USERS => self.shares().given_by(key).collect(),
            _ => Vec::new(),
        };
        let shares = shares.into_iter().filter(|share| self.is_in_effect(share));
        shares.map(|share| (share.receiver.clone(), share.grant.clone())).collect()
    }
}

/// Whether the grant has the form that [`DocumentShare::grant`] describes, and no quota of its own.
fn is_valid_in_share(grant: &Grant) -> bool {
    !grant.allows_sharing()
        && !grant.quota().is_limited()
        && !grant.collection().ends_with('*')
        && !grant.prefix().contains(USER_ID)
}

/// Removes a share id from the owner's set, and the set once it is empty.
fn unlist<K: Ord>(lists: &mut BTreeMap<K, BTreeSet<String>>, owner: &K, id: &str) {
    let Some(ids) = lists.get_mut(owner) else { return };
    ids.remove(id);
    if ids.is_empty() {
        lists.remove(owner);
    }
}
