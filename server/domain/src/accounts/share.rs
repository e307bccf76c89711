//! Shares, by which a user gives some documents to another user or to a group: documents `knot.shares/{id}`.
//!
//! A share is written once, and then only marked as revoked. It is *in effect* while its giver may act and has a role
//! with a sharing grant that covers it. Each server decides that for each request, so no merge can create a right.
//!
//! The shares of the same documents between the same parties are one right, whose name is the start of their ids. A
//! revocation cannot mark a share that its server has not seen. So each creation and revocation also stores a
//! [decision](super::rights) in `knot.sharing/{giver}`, and no share gives more than the narrowest of these.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::access::prefix_for;
use super::collections::{SHARES, SHARING, USERS};
use super::coverage::Coverage;
use super::directory::Directory;
use super::grant::{Grant, Grants, USER_ID};
use super::quota::matches_collection;
use super::rights::Decisions;
use super::user::User;
use crate::defects::planted;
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

/// The [`Directory`]'s index of shares.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ShareIndex {
    /// The unrevoked records, by id.
    stored: BTreeMap<String, StoredShare>,
    /// By giver and right, the decisions that allow less than writing.
    bounds: BTreeMap<String, BTreeMap<String, Bound>>,
    /// What the bounds leave of the stored shares, by id.
    shares: BTreeMap<String, DocumentShare>,
    /// The ids of the stored shares that have lost to a concurrent revocation.
    overruled: BTreeSet<String>,
    /// The ids of the stored shares by giver. No set is empty.
    given: BTreeMap<String, BTreeSet<String>>,
    /// The ids of the stored shares by receiver. No set is empty.
    received: BTreeMap<Receiver, BTreeSet<String>>,
    /// Counts the sharing grants of all roles, by collection pattern.
    patterns: BTreeMap<String, usize>,
}

#[derive(Debug, PartialEq, Eq)]
struct StoredShare {
    share: DocumentShare,
    decision: Option<String>,
}

/// The narrowest of the decisions about one right.
#[derive(Debug, PartialEq, Eq)]
struct Bound {
    allows_reads: bool,
    /// The ids of all those decisions.
    decisions: Vec<String>,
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

impl ShareIndex {
    pub(super) fn set(&mut self, id: &str, value: Option<&Value>) {
        if let Some(StoredShare { share, .. }) = self.stored.remove(id) {
            unlist(&mut self.given, &share.giver, id);
            unlist(&mut self.received, &share.receiver, id);
        }

        if let Some(value) = value
            && let Some(share) = DocumentShare::read(id, value)
        {
            self.given.entry(share.giver.clone()).or_default().insert(id.to_owned());
            self.received.entry(share.receiver.clone()).or_default().insert(id.to_owned());
            let decision = value[DECISION].as_str().map(str::to_owned);
            self.stored.insert(id.to_owned(), StoredShare { share, decision });
        }
        self.apply_bound(id);
    }

    /// Takes the current value of `knot.sharing/{giver}`.
    pub(super) fn set_decisions(&mut self, giver: &str, value: Option<&Value>) {
        planted!(grants, WiderWins, let value = None);
        let mut bounds = BTreeMap::new();
        for (right, decisions) in Decisions::new(value.unwrap_or(&Value::Null)).iter() {
            if decisions.iter().any(|decision| decision.value != "write") {
                let allows_reads = decisions.iter().all(|decision| decision.value != NO_ACCESS);
                let decisions = decisions.iter().map(|decision| decision.id.to_owned()).collect();
                bounds.insert(right.to_owned(), Bound { allows_reads, decisions });
            }
        }

        self.bounds.insert(giver.to_owned(), bounds);
        for id in self.given.get(giver).cloned().unwrap_or_default() {
            self.apply_bound(&id);
        }
    }

    /// Computes what is left of one stored share.
    fn apply_bound(&mut self, id: &str) {
        self.shares.remove(id);
        self.overruled.remove(id);
        let Some(StoredShare { share, decision }) = self.stored.get(id) else { return };

        let mut share = share.clone();
        if let Some(decision) = decision
            && let Some(bound) = self.bounds.get(&share.giver).and_then(|bounds| bounds.get(id.get(..RIGHT_DIGITS)?))
        {
            if !bound.allows_reads {
                // Until the share's own decision has arrived, that may yet replace the revocation.
                if bound.decisions.contains(decision) {
                    self.overruled.insert(id.to_owned());
                }
                return;
            }
            share.grant = share.grant.read_only();
        }
        self.shares.insert(id.to_owned(), share);
    }

    /// The stored shares with the same parties and documents. Partitioned servers can create several.
    pub(super) fn copies_of(&self, share: &DocumentShare) -> Vec<DocumentShare> {
        let is_copy = |other: &&DocumentShare| {
            other.receiver == share.receiver
                && other.grant.collection() == share.grant.collection()
                && other.grant.prefix() == share.grant.prefix()
        };
        let given = self.given.get(&share.giver).into_iter().flatten().map(|id| &self.stored[id].share);
        given.filter(is_copy).cloned().collect()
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
        self.stored.keys()
    }

    pub(super) fn overruled(&self) -> &BTreeSet<String> {
        &self.overruled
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
        let may_act = self.may_act(giver);
        planted!(grants, LapseIgnored, let may_act = giver.active);
        may_act && is_covered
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

    pub(super) fn shares_in_effect<'a>(&'a self, user: &'a User) -> impl Iterator<Item = &'a DocumentShare> {
        self.shares_to(user).filter(|share| self.is_in_effect(share))
    }

    /// What shares give to the user now.
    pub(crate) fn shared_grants<'a>(&'a self, user: &'a User) -> impl Iterator<Item = &'a Grant> {
        self.shares_in_effect(user).map(|share| &share.grant)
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
            USERS | SHARING => self.shares().given_by(key).collect(),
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
