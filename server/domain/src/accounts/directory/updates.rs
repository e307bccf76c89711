//! Passes each changed record to its index in the [`Directory`].
//!
//! Each `set_*` method takes a document's current value, or `None` if the document is gone. It replaces all that the
//! earlier value had contributed, so the result does not depend on the order in which changes arrive.

use knot_spaces::index::Known;
use knot_spaces::templates::{Template, TemplateVariable};
use serde_json::Value;

use super::Directory;
use crate::records::fields::time;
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

    pub(crate) fn set_variable(&mut self, id: &str, value: Option<&Value>) {
        match value.filter(|value| !is_deleted(value)).map(TemplateVariable::read) {
            Some(variable) => self.variables.insert(id.to_owned(), TemplateVariable { id: id.to_owned(), ..variable }),
            None => self.variables.remove(id),
        };
    }

    pub(crate) fn set_template(&mut self, id: &str, value: Option<&Value>) {
        if let Some((old, since)) = self.templates.remove(id) {
            self.template_names.remove(&old.name, since, id);
        }

        if let Some(value) = value.filter(|value| !is_deleted(value)) {
            let template = Template { id: id.to_owned(), ..Template::read(value) };
            // A name without a time loses every conflict.
            let since = time(value, "name_at").unwrap_or(i64::MAX);
            self.template_names.insert(&template.name, since, id);
            self.templates.insert(id.to_owned(), (template, since));
        }
    }

    pub(crate) fn spaces_mut(&mut self) -> &mut Known {
        &mut self.spaces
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
