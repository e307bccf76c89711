//! Passes each changed record to its index in the [`Directory`].
//!
//! Each `set_*` method takes a document's current value, or `None` if the document is gone. It replaces all that the
//! earlier value had contributed, so the result does not depend on the order in which changes arrive.

use serde_json::Value;

use super::{Directory, FeatureIndex};
use crate::records::is_deleted;

impl Directory {
    pub(crate) fn set_document(&mut self, collection: &'static str, key: &str, value: Option<&Value>) {
        let documents = self.documents.entry(collection).or_default();
        match value.filter(|value| !is_deleted(value)) {
            Some(value) => documents.insert(key.to_owned(), value.clone()),
            None => documents.remove(key),
        };
        if documents.is_empty() {
            self.documents.remove(collection);
        }
    }

    /// The index that a higher layer keeps here. That layer's kinds update it.
    pub(crate) fn feature_mut<T: FeatureIndex>(&mut self) -> &mut T {
        self.features.get_mut()
    }

    pub(in crate::accounts) fn set_user(&mut self, id: &str, value: Option<&Value>) {
        self.users.set(id, value);
        self.sign_ons.set(id, value);
    }

    pub(in crate::accounts) fn set_role(&mut self, id: &str, value: Option<&Value>) {
        let old_grants = self.roles.set(id, value);
        self.shares.on_role_changed(old_grants.as_ref(), self.roles.grants(id));
    }

    pub(in crate::accounts) fn set_group(&mut self, id: &str, value: Option<&Value>) {
        self.groups.set(id, value);
    }

    pub(in crate::accounts) fn set_share(&mut self, id: &str, value: Option<&Value>) {
        self.shares.set(id, value);
    }

    pub(in crate::accounts) fn set_sharing(&mut self, giver: &str, value: Option<&Value>) {
        self.shares.set_decisions(giver, value);
    }

    /// Returns whether that has changed which users may act.
    pub(in crate::accounts) fn set_time(&mut self, now_ms: i64) -> bool {
        self.sign_ons.set_time(now_ms)
    }

    pub(in crate::accounts) fn set_token(&mut self, id: &str, value: Option<&Value>) {
        self.tokens.set(id, value);
    }
}
