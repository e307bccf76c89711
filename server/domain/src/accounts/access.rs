//! Which documents a caller may read and write. `docs/develop/grants.md` states the laws.
//!
//! ```text
//! documents = (permissions ∪ grants of the roles ∪ shares in effect) ∩ scopes of the token ∩ grants of the token
//! ```
//!
//! A [`Caller`] alone never shows what a grant allows: its methods know only permissions, which cover whole
//! collections, and the caller behind a token with grants has no scope at all. Code that does not ask an [`Access`]
//! therefore denies.
//!
//! A [`Coverage`] is a set of documents. An [`Allowance`] is one right to write, together with the quota that limits
//! it.

use std::collections::BTreeSet;
use std::sync::Arc;

use knot_engine::Wall;
use knot_engine::documents::DocumentId;

use super::caller::Caller;
use super::collections::OWN_COLLECTIONS;
use super::coverage::{Coverage, KeySet};
use super::grant::{Grant, Grants, USER_ID};
use super::permission::{Permission, Permissions};
use super::quota::{Allowance, Area, Quota};
use super::refusal::Refusal;
use super::share::DocumentShare;
use super::token::TokenScope;
use crate::defects::planted;

/// A caller, and the documents that it may read and write at the time of its request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Access {
    caller: Caller,
    rights: DocumentRights,
    /// The token's scopes, which `caller` lacks if the token has grants.
    scopes: Option<Vec<TokenScope>>,
    has_grants: bool,
    /// The documents that a share could make readable.
    shareable: Coverage,
    /// Empty if no quota binds the caller.
    allowances: BTreeSet<Allowance>,
    /// `None` without shares.
    shared: Option<Arc<SharedDocuments>>,
}

/// Tells which documents a user has only through shares, and since when.
#[derive(Debug, PartialEq, Eq)]
struct SharedDocuments {
    /// The documents of each share, with its time in Unix milliseconds.
    shares: Vec<(Area, i64)>,
    /// What the user could read without them.
    own: Coverage,
}

/// The documents that one source of rights, or a combination of sources, allows.
#[derive(Clone, Debug, PartialEq, Eq)]
struct DocumentRights {
    readable: Coverage,
    writable: Coverage,
}

impl Access {
    /// Combines the caller's permissions and scopes with `grants`, which are those of the user's roles and shares.
    pub(super) fn new(caller: Caller, grants: &[&Grant], mut shareable: Coverage) -> Self {
        let has_grants = !grants.is_empty() || !shareable.is_empty();
        let mut rights = DocumentRights::new(caller.permissions, grants.iter().copied(), caller.user());

        if let Some(scopes) = &caller.limits {
            let in_scope = DocumentRights::from_scopes(scopes);
            rights = rights.intersection(&in_scope);
            shareable = shareable.intersection(&in_scope.readable);
        }

        Self {
            scopes: caller.limits.clone(),
            caller,
            rights,
            has_grants,
            shareable,
            allowances: BTreeSet::new(),
            shared: None,
        }
    }

    /// Adds the quotas of the user's grants. They do not bind a caller whose permission covers all documents.
    pub(super) fn limited_by(self, allowances: BTreeSet<Allowance>) -> Self {
        if self.caller.permissions.has(Permission::EditDocuments) { self } else { Self { allowances, ..self } }
    }

    /// Notes which documents come only from `shares`, and not from the user's `own` grants.
    pub(super) fn with_shares<'a>(
        mut self,
        own: impl Iterator<Item = &'a Grant> + Clone,
        shares: impl Iterator<Item = &'a DocumentShare>,
    ) -> Self {
        let shares: Vec<_> =
            shares.map(|share| (Area::from_grant(&share.grant, &share.giver), share.created_at)).collect();
        if !shares.is_empty() {
            let own = DocumentRights::new(self.caller.permissions, own, self.caller.user()).readable;
            self.shared = Some(Arc::new(SharedDocuments { shares, own }));
        }
        self
    }

    pub(crate) fn has_shares(&self) -> bool {
        self.shared.is_some()
    }

    /// If only shares give the document, the time of the earliest. The caller may not see what was removed until then.
    pub(crate) fn shared_at(&self, id: &DocumentId) -> Option<i64> {
        let SharedDocuments { shares, own } = self.shared.as_deref()?;
        if own.contains(id.collection(), id.key()) {
            return None;
        }
        shares.iter().filter(|(area, _)| area.contains(id)).map(|(_, at)| *at).min()
    }

    /// Whether only shares give the document, and a change at this time precedes them all.
    pub(crate) fn precedes_share(&self, id: &DocumentId, at: Wall) -> bool {
        self.shared_at(id).is_some_and(|shared_at| at.0 <= shared_at)
    }

    /// The quotas that apply to a write of this document. The write needs room under only one of them. The list is
    /// empty if a right without a quota covers the document.
    pub(crate) fn quotas_of(&self, id: &DocumentId) -> Vec<(Area, Quota)> {
        let mut quotas = Vec::new();
        for allowance in self.allowances.iter().filter(|allowance| allowance.writable.contains(id)) {
            if !allowance.quota.is_limited() {
                return Vec::new();
            }
            quotas.push((allowance.counted.clone(), allowance.quota));
        }
        quotas
    }

    /// The caller's areas in which this document counts.
    pub(crate) fn counted_areas(&self, id: &DocumentId) -> BTreeSet<&Area> {
        self.allowances.iter().map(|allowance| &allowance.counted).filter(|area| area.contains(id)).collect()
    }

    /// Narrows the access to the grants of a token, if it has any.
    pub(crate) fn within(self, token_grants: Option<&Grants>) -> Self {
        let Some(grants) = token_grants else { return self };
        let granted = DocumentRights::from_grants(grants.iter(), self.caller.user());
        let rights = self.rights.intersection(&granted);
        let shareable = self.shareable.intersection(&granted.readable);
        planted!(grants, TokenGrantsIgnored, let rights = self.rights.clone());

        // An empty list of scopes allows nothing, so code that sees only the `Caller` denies.
        let caller = Caller { limits: Some(Vec::new()), ..self.caller };
        Self { caller, rights, has_grants: true, shareable, ..self }
    }

    /// The identity, and its rights to everything but the documents of applications.
    #[must_use]
    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Whether a role or the token has grants, or the user can receive shares.
    #[must_use]
    pub fn has_grants(&self) -> bool {
        self.has_grants
    }

    /// Like [`Caller::is_within_limits`], for a request that applies the grants.
    #[must_use]
    pub fn is_within_scopes(&self, reads: bool, collection: Option<&str>) -> bool {
        self.scopes.as_ref().is_none_or(|scopes| scopes.iter().any(|scope| scope.allows(reads, collection)))
    }

    /// The readable documents outside the system collections.
    #[must_use]
    pub fn readable(&self) -> &Coverage {
        &self.rights.readable
    }

    /// Whether the caller is a user, and some role allows sharing.
    #[doc(hidden)]
    #[must_use]
    pub fn may_receive_shares(&self) -> bool {
        !self.shareable.is_empty()
    }

    /// Whether a list or feed of these keys can show the caller a document, now or after a share. Without a collection,
    /// any document counts.
    #[doc(hidden)]
    #[must_use]
    pub fn may_list(&self, collection: Option<&str>, prefix: &str) -> bool {
        [self.readable(), &self.shareable].into_iter().any(|documents| match collection {
            Some(name) => !documents.keys(name).intersection(&KeySet::starting_with(prefix)).is_empty(),
            None => !documents.is_empty(),
        })
    }

    /// The documents that the caller may create, change and delete.
    #[must_use]
    pub fn writable(&self) -> &Coverage {
        &self.rights.writable
    }

    /// The readable keys of any collection. A system collection is readable as a whole or not at all.
    #[must_use]
    pub fn readable_keys(&self, collection: &str) -> KeySet {
        if self.may_read_system(collection) { KeySet::starting_with("") } else { self.readable().keys(collection) }
    }

    /// Whether the caller may read the document and its conflicts. A share does not give all of its versions.
    #[must_use]
    pub fn may_read(&self, id: &DocumentId) -> bool {
        self.readable().contains(id.collection(), id.key()) || self.may_read_system(id.collection())
    }

    /// Whether the caller may create, change and delete the document.
    #[must_use]
    pub fn may_edit(&self, id: &DocumentId) -> bool {
        self.writable().contains(id.collection(), id.key())
    }

    fn may_read_system(&self, collection: &str) -> bool {
        collection.starts_with(OWN_COLLECTIONS) && self.caller.may_read(collection)
    }

    /// Fails unless the caller holds every document that the grants give to `user`, or to any user for `None`.
    pub(super) fn check_holds<'a>(
        &self,
        grants: impl IntoIterator<Item = &'a Grant>,
        user: Option<&str>,
    ) -> Result<(), Refusal> {
        for grant in grants {
            // A coverage that has a key also has every key that starts with it, so one test covers the whole prefix.
            let prefix = prefix_for(grant, user);
            let is_held = self.readable().contains(grant.collection(), &prefix)
                && (!grant.allows_writes() || self.writable().contains(grant.collection(), &prefix));
            if !is_held {
                return Err(Refusal::NotHeld(grant.clone()));
            }
        }
        Ok(())
    }
}

impl DocumentRights {
    fn new<'a>(permissions: Permissions, grants: impl Iterator<Item = &'a Grant> + Clone, user: Option<&str>) -> Self {
        let granted = Self::from_grants(grants, user);
        Self {
            readable: if permissions.has(Permission::ReadDocuments) { Coverage::all() } else { granted.readable },
            writable: if permissions.has(Permission::EditDocuments) { Coverage::all() } else { granted.writable },
        }
    }

    /// The documents that the grants give to the user with this id.
    fn from_grants<'a>(grants: impl Iterator<Item = &'a Grant> + Clone, user: Option<&str>) -> Self {
        // Only users have roles and tokens, so nothing is granted without one.
        if user.is_none() {
            return Self { readable: Coverage::default(), writable: Coverage::default() };
        }

        planted!(grants, UserIdIgnored, let user = None);
        let area = |grant: &'a Grant| (grant.collection(), prefix_for(grant, user));
        Self {
            readable: Coverage::of(grants.clone().map(area)),
            writable: Coverage::of(grants.filter(|grant| grant.allows_writes()).map(area)),
        }
    }

    fn from_scopes(scopes: &[TokenScope]) -> Self {
        let collections = scopes.iter().filter_map(|scope| match scope {
            TokenScope::Collection(name) => Some((name, "")),
            TokenScope::Read | TokenScope::Leaf | TokenScope::Nothing => None,
        });
        let writable = Coverage::of(collections);
        let readable = if scopes.contains(&TokenScope::Read) { Coverage::all() } else { writable.clone() };
        Self { readable, writable }
    }

    fn intersection(&self, other: &Self) -> Self {
        Self {
            readable: self.readable.intersection(&other.readable),
            writable: self.writable.intersection(&other.writable),
        }
    }
}

/// The grant's prefix for one user. For `None`, the prefix that includes those of all users.
pub(super) fn prefix_for(grant: &Grant, user: Option<&str>) -> String {
    match user {
        Some(user) => grant.prefix().replace(USER_ID, user),
        None => grant.prefix().split(USER_ID).next().unwrap_or_default().to_owned(),
    }
}
