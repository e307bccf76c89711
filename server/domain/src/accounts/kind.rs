//! The declaration of a kind of replicated record.

use knot_engine::documents::Scope;
use serde_json::Value;

use super::directory::Directory;
use super::permission::{Permission, Permissions};
use super::rights;

/// How the server treats one system collection.
#[derive(Clone, Copy, Debug)]
pub struct Kind {
    /// The name of the collection, which starts with `knot.`.
    pub collection: &'static str,
    /// Whether records may live in a zone's scope as well as the global one.
    pub is_zonal: bool,
    /// The permission that is required to read the raw documents. `None` denies even the admin token.
    pub read: Option<Permission>,
    /// Whether and how the [`Directory`] holds the records.
    pub index: Index,
    /// Whether the index loads only after the server is ready, which suits large collections.
    pub is_deferred: bool,
    /// The pages that refresh when a record changes.
    pub topics: &'static [Topic],
    /// Where a record names its user, for personal topics and for `affects_rights`.
    pub owner: OwnedBy,
    /// Whether a change reauthorizes the owner's open streams, or all streams if there is no owner.
    pub affects_rights: bool,
}

impl Kind {
    /// A global, unindexed kind that cluster managers may read.
    #[must_use]
    pub const fn new(collection: &'static str) -> Self {
        Self {
            collection,
            is_zonal: false,
            read: Some(Permission::ManageCluster),
            index: Index::None,
            is_deferred: false,
            topics: &[],
            owner: OwnedBy::None,
            affects_rights: false,
        }
    }

    /// Whether a change of `key` refreshes the pages of `topic` for `user`.
    #[must_use]
    pub fn notifies(&self, topic: &Topic, key: &str, user: Option<&str>) -> bool {
        if !self.topics.contains(topic) {
            return false;
        }

        let is_only_for_owner = topic.is_personal && matches!(self.owner, OwnedBy::Key | OwnedBy::KeyPrefix);
        if !is_only_for_owner {
            return true;
        }
        user.is_some() && self.owner.user(key, None) == user
    }

    pub(crate) fn is_indexed(&self) -> bool {
        !matches!(self.index, Index::None)
    }

    pub(crate) fn is_indexed_in(&self, scope: &Scope, own_zone: &Scope) -> bool {
        self.is_indexed() && (*scope == Scope::Global || (self.is_zonal && scope == own_zone))
    }

    pub(crate) fn apply(&self, directory: &mut Directory, key: &str, value: Option<&Value>) {
        let settled = value.map(|value| rights::settled(self.collection, value));
        let value = settled.as_deref();
        match self.index {
            Index::None => {}
            Index::ByKey => directory.set_document(self.collection, key, value),
            Index::Custom(apply) => apply(directory, key, value),
        }
    }
}

/// How the [`Directory`] keeps a kind in memory. Delete indexed records by setting `deleted_at`: a lagging directory
/// can miss a purged tombstone.
#[derive(Clone, Copy, Debug)]
pub enum Index {
    /// The records are not kept in memory.
    None,
    /// Available through [`Directory::documents`].
    ByKey,
    /// Receives the key and current value of each changed document.
    Custom(fn(&mut Directory, &str, Option<&Value>)),
}

/// Where a record names its user.
#[derive(Clone, Copy, Debug)]
pub enum OwnedBy {
    /// The records belong to no user.
    None,
    /// The key is the user's id.
    Key,
    /// The key up to its first dot is the user's id.
    KeyPrefix,
    /// This field holds the user's id. It works only for indexed kinds.
    Field(&'static str),
}

impl OwnedBy {
    pub(crate) fn user<'a>(self, key: &'a str, value: Option<&'a Value>) -> Option<&'a str> {
        match self {
            Self::None => None,
            Self::Key => Some(key),
            Self::KeyPrefix => key.split_once('.').map(|(user, _)| user),
            Self::Field(name) => value?.get(name)?.as_str(),
        }
    }
}

/// A page's subscription: `/live?watch={name}`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Topic {
    /// The value of `watch`.
    pub name: &'static str,
    /// A viewer needs one of these to get events. An open page closes when its viewer loses all of them.
    pub permissions: &'static [Permission],
    /// Ignore records if their key names another user. Applies only to `Key` and `KeyPrefix`.
    pub is_personal: bool,
}

impl Topic {
    /// A topic that is not personal.
    #[must_use]
    pub const fn new(name: &'static str, permissions: &'static [Permission]) -> Self {
        Self { name, permissions, is_personal: false }
    }

    /// Whether `granted` includes one of the permissions. A topic without permissions is open to every viewer.
    #[must_use]
    pub fn is_open_to(&self, granted: Permissions) -> bool {
        self.permissions.is_empty() || self.permissions.iter().any(|permission| granted.has(*permission))
    }
}

/// The kinds that each module declares, in loading order.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Kinds(pub(crate) &'static [&'static [Kind]]);

impl Kinds {
    pub(crate) fn iter(self) -> impl Iterator<Item = &'static Kind> {
        self.0.iter().copied().flatten()
    }

    pub(crate) fn get(self, collection: &str) -> Option<&'static Kind> {
        self.iter().find(|kind| kind.collection == collection)
    }
}
