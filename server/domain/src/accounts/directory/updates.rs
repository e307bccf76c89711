//! Applies changed records to the [`Directory`].
//!
//! Each `set_*` method takes a document's current value, or `None` if the document is gone. It replaces all that the
//! earlier value had contributed, so the result does not depend on the order in which changes arrive.

use knot_spaces::index::Known;
use knot_spaces::templates::{Template, TemplateVariable};
use serde_json::Value;

use super::Directory;
use crate::accounts::role::{ADMINISTRATOR, Group, Role};
use crate::accounts::token::Token;
use crate::accounts::user::User;
use crate::accounts::{grant, session};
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
        match value.filter(|value| is_deleted(value)) {
            Some(value) => self.deleted_users.insert(id.to_owned(), time(value, "deleted_at").unwrap_or_default()),
            None => self.deleted_users.remove(id),
        };

        self.sign_ons.set(id, value);
        match value.map(session::logouts).filter(|logouts| !logouts.is_empty()) {
            Some(logouts) => self.logouts.insert(id.to_owned(), logouts),
            None => self.logouts.remove(id),
        };

        if let Some(old) = self.users.remove(id) {
            self.usernames.remove(&old.username, old.username_at, id);
            self.emails.remove(&old.email, old.email_at, id);
        }
        if let Some(user) = value.and_then(|value| User::read(id, value)) {
            self.usernames.insert(&user.username, user.username_at, id);
            self.emails.insert(&user.email, user.email_at, id);
            self.users.insert(id.to_owned(), user);
        }
    }

    pub(in crate::accounts) fn set_role(&mut self, id: &str, value: Option<&Value>) {
        if let Some(old) = self.roles.remove(id) {
            self.role_names.remove(&old.name, old.name_at, id);
        }
        let old_grants = self.role_grants.remove(id);

        // A document cannot override the built-in role.
        if id != ADMINISTRATOR
            && let Some(value) = value
            && let Some(role) = Role::read(id, value)
        {
            self.role_names.insert(&role.name, role.name_at, id);
            self.roles.insert(id.to_owned(), role);
            let grants = grant::read(value);
            if !grants.is_empty() {
                self.role_grants.insert(id.to_owned(), grants);
            }
        }

        self.shares.on_role_changed(old_grants.as_ref(), self.role_grants.get(id));
        self.note_deletion(id, value);
    }

    pub(in crate::accounts) fn set_group(&mut self, id: &str, value: Option<&Value>) {
        self.note_deletion(id, value);

        let group = value.and_then(|value| Group::read(id, value));
        if let Some(old) = self.groups.remove(id) {
            self.group_names.remove(&old.name, old.name_at, id);
        }
        if let Some(group) = group {
            self.group_names.insert(&group.name, group.name_at, id);
            self.groups.insert(id.to_owned(), group);
        }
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
        self.remove_token(id);

        let Some(value) = value else { return };
        let token = Token::read(id, value);
        if token.revoked_at.is_some() {
            return;
        }

        if let Some(grants) = Token::grants(value) {
            self.token_grants.insert(id.to_owned(), grants);
        }
        self.tokens_of.entry(token.user.clone()).or_default().insert(id.to_owned());
        self.tokens.insert(id.to_owned(), token);
    }

    fn remove_token(&mut self, id: &str) {
        self.token_grants.remove(id);
        if let Some(old) = self.tokens.remove(id)
            && let Some(tokens) = self.tokens_of.get_mut(&old.user)
        {
            tokens.remove(id);
            if tokens.is_empty() {
                self.tokens_of.remove(&old.user);
            }
        }
    }

    /// Remembers whether the role or group with this id is deleted.
    fn note_deletion(&mut self, id: &str, value: Option<&Value>) {
        if value.is_some_and(is_deleted) {
            self.deleted_memberships.insert(id.to_owned());
        } else {
            self.deleted_memberships.remove(id);
        }
    }
}
