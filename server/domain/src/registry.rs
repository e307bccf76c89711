//! All kinds of replicated record, and the rules derived from them.
//!
//! To add a kind, declare a [`Kind`] in its own module (see `templates/kinds.rs`) and add a line to `KINDS`.
//! `Accounts::new` hands that list down to the directory's indexer.

use serde_json::Value;

use crate::accounts::caller::Caller;
use crate::accounts::collections::OWN_COLLECTIONS;
use crate::accounts::directory::Directory;
use crate::accounts::kind::{Kind, Kinds, Topic};
use crate::accounts::permission::Permission;

pub(crate) const KINDS: Kinds = Kinds(&[
    crate::accounts::kinds::KINDS,
    crate::collections::KINDS,
    crate::templates::kinds::KINDS,
    crate::spaces::kinds::KINDS,
    crate::leaves::roster::KINDS,
    crate::coordinator::run::KINDS,
]);

/// Every declared kind, in the order in which the directory loads them.
pub fn kinds() -> impl Iterator<Item = &'static Kind> {
    KINDS.iter()
}

/// Finds the kind of a collection. Returns `None` for user collections, and for system collections that declare no
/// kind.
#[must_use]
pub fn kind(collection: &str) -> Option<&'static Kind> {
    KINDS.get(collection)
}

/// Finds a topic that some kind notifies.
#[must_use]
pub fn topic(name: &str) -> Option<&'static Topic> {
    kinds().flat_map(|kind| kind.topics).find(|topic| topic.name == name)
}

impl Caller {
    /// Whether the caller may read raw documents of `collection`.
    #[must_use]
    pub fn may_read(&self, collection: &str) -> bool {
        let required = if collection.starts_with(OWN_COLLECTIONS) {
            kind(collection).map_or(Some(Permission::ManageCluster), |kind| kind.read)
        } else {
            Some(Permission::ReadDocuments)
        };

        // A kind without a read permission, such as passwords, is closed to every caller.
        required.is_some_and(|permission| self.may(permission)) && self.is_within_limits(true, Some(collection))
    }
}

impl Directory {
    /// Indexes a document's current value, or removes it for `None`.
    pub fn apply(&mut self, collection: &str, key: &str, value: Option<&Value>) {
        if let Some(kind) = kind(collection) {
            kind.apply(self, key, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::accounts::kind::Index;

    #[test]
    fn declarations_are_unambiguous() {
        for Kind { collection, topics, .. } in kinds() {
            assert!(collection.starts_with(OWN_COLLECTIONS), "{collection}");
            assert_eq!(kinds().filter(|other| other.collection == *collection).count(), 1, "{collection}");
            assert!(topics.iter().all(|declared| topic(declared.name) == Some(declared)), "{collection}");
        }
    }

    #[test]
    fn a_new_kind_needs_only_a_declaration() {
        const TOPIC: Topic = Topic::new("notes", &[Permission::ReadDocuments]);
        const NOTES: Kind = Kind { index: Index::ByKey, topics: &[TOPIC], ..Kind::new("knot.notes") };
        let (mut directory, note) = (Directory::default(), json!({"text": "hello"}));
        NOTES.apply(&mut directory, "a", Some(&note));
        assert_eq!(directory.documents(NOTES.collection).get("a"), Some(&note));
        assert!(NOTES.notifies(&TOPIC, "a", None));
        NOTES.apply(&mut directory, "a", Some(&json!({"deleted_at": 1})));
        assert_eq!(directory, Directory::default());
    }
}
