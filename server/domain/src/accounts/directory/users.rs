//! The index of users, with their names and e-mail addresses.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::accounts::names::Names;
use crate::accounts::session;
use crate::accounts::user::User;
use crate::records::fields::time;
use crate::records::is_deleted;
use crate::unicode::folded;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct UserIndex {
    by_id: BTreeMap<String, User>,
    /// The time of each deletion, by user id. The records of deleted users are never purged.
    deletions: BTreeMap<String, i64>,
    /// By user id, the ids of the decisions that have ended all of the user's sessions. No set is empty.
    logouts: BTreeMap<String, BTreeSet<String>>,
    names: Names,
    emails: Names,
}

impl UserIndex {
    pub(super) fn set(&mut self, id: &str, value: Option<&Value>) {
        match value.filter(|value| is_deleted(value)) {
            Some(value) => self.deletions.insert(id.to_owned(), time(value, "deleted_at").unwrap_or_default()),
            None => self.deletions.remove(id),
        };

        match value.map(session::logouts).filter(|logouts| !logouts.is_empty()) {
            Some(logouts) => self.logouts.insert(id.to_owned(), logouts),
            None => self.logouts.remove(id),
        };

        if let Some(old) = self.by_id.remove(id) {
            self.names.remove(&old.username, old.username_at, id);
            self.emails.remove(&old.email, old.email_at, id);
        }
        if let Some(user) = value.and_then(|value| User::read(id, value)) {
            self.names.insert(&user.username, user.username_at, id);
            self.emails.insert(&user.email, user.email_at, id);
            self.by_id.insert(id.to_owned(), user);
        }
    }

    pub(super) fn get(&self, id: &str) -> Option<&User> {
        self.by_id.get(id)
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = &User> {
        self.by_id.values()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub(super) fn deletions(&self) -> &BTreeMap<String, i64> {
        &self.deletions
    }

    pub(super) fn logouts(&self, id: &str) -> impl Iterator<Item = &String> {
        self.logouts.get(id).into_iter().flatten()
    }

    pub(super) fn names(&self) -> &Names {
        &self.names
    }

    pub(super) fn emails(&self) -> &Names {
        &self.emails
    }

    pub(super) fn effective_name<'a>(&self, user: &'a User) -> Cow<'a, str> {
        self.names.effective(&user.username, &user.id)
    }

    /// Finds a user by e-mail address or effective name.
    pub(super) fn find(&self, login: &str) -> Option<&User> {
        let holder = self.emails.holder(login).or_else(|| self.names.holder(login));
        if let Some(id) = holder {
            return self.get(id);
        }

        // The loser of a name conflict is called `{name}~{id prefix}`.
        let (name, id_prefix) = login.trim().rsplit_once('~')?;
        self.misnamed().find(|user| user.id.starts_with(id_prefix) && folded(&user.username) == folded(name))
    }

    /// The users that have lost a name conflict.
    pub(super) fn misnamed(&self) -> impl Iterator<Item = &User> {
        self.names.losers().filter_map(|id| self.get(id))
    }
}
