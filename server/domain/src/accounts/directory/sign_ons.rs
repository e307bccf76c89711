//! The users of single sign-on: which *identity* logs in to which account, and whose sign-on has lapsed.
//!
//! An identity is a hash of an issuer and a subject. Its account has the identity as its id, unless another account is
//! *linked* to it.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::accounts::credential::Credential;
use crate::accounts::user::{CONFIRMED_UNTIL, IDENTITY, SIGN_ON_NAME, SUBJECT};
use crate::records::fields::{text, time};

#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::accounts) struct SignOns {
    by_user: BTreeMap<String, LastSignOn>,
    /// Each `confirmed_until` with its user.
    lapses: BTreeSet<(i64, String)>,
    /// The time as of the last [`SignOns::set_time`], in Unix milliseconds.
    now_ms: i64,
    /// The identity of each linked user, even of a deleted one.
    links: BTreeMap<String, String>,
    /// The same pairs, with the identity first.
    linked_users: BTreeSet<(String, String)>,
}

/// What the last login of a user has recorded.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::accounts) struct LastSignOn {
    pub(in crate::accounts) confirmed_until: i64,
    pub(super) name: String,
    pub(super) subject: String,
}

impl SignOns {
    pub(super) fn set(&mut self, id: &str, user: Option<&Value>) {
        if let Some(old) = self.by_user.remove(id) {
            self.lapses.remove(&(old.confirmed_until, id.to_owned()));
        }
        if let Some(old) = self.links.remove(id) {
            self.linked_users.remove(&(old, id.to_owned()));
        }

        let Some(user) = user else { return };
        if user.get(SUBJECT).is_some() {
            let confirmed_until = time(user, CONFIRMED_UNTIL).unwrap_or_default();
            let last = LastSignOn { confirmed_until, name: text(user, SIGN_ON_NAME), subject: text(user, SUBJECT) };
            self.by_user.insert(id.to_owned(), last);
            self.lapses.insert((confirmed_until, id.to_owned()));
        }
        if let Some(identity) = user[IDENTITY].as_str() {
            self.links.insert(id.to_owned(), identity.to_owned());
            self.linked_users.insert((identity.to_owned(), id.to_owned()));
        }
    }

    /// Returns whether that has changed which sign-ons have lapsed. A corrected clock can also move back.
    pub(in crate::accounts) fn set_time(&mut self, now_ms: i64) -> bool {
        let before = self.next_lapse();
        self.now_ms = now_ms;
        self.next_lapse() != before
    }

    pub(in crate::accounts) fn next_lapse(&self) -> Option<i64> {
        self.lapses.range((self.now_ms.saturating_add(1), String::new())..).next().map(|(until, _)| *until)
    }

    pub(in crate::accounts) fn get(&self, user: &str) -> Option<&LastSignOn> {
        self.by_user.get(user)
    }

    /// Whether the provider no longer vouches for this account.
    pub(super) fn has_lapsed(&self, user: &str) -> bool {
        self.get(user).is_some_and(|last| last.confirmed_until <= self.now_ms || self.is_displaced(user))
    }

    /// Whether another account was linked to the user's identity concurrently. A block of that one must not miss this.
    fn is_displaced(&self, user: &str) -> bool {
        match self.links.get(user) {
            Some(identity) => self.accounts_of(identity).iter().any(|other| other != user && self.get(other).is_some()),
            None => self.accounts_of(user) != [user],
        }
    }

    /// A link erases the password. If the user has one, it was set concurrently, perhaps to lock out the link's author.
    pub(in crate::accounts) fn is_link_disputed(&self, user: &str, credential: &Credential) -> bool {
        self.links.contains_key(user) && credential.hash().is_some()
    }

    /// The ids of the accounts to which this identity belongs, whether or not they exist.
    pub(in crate::accounts) fn accounts_of(&self, identity: &str) -> Vec<String> {
        let from_first = self.linked_users.range((identity.to_owned(), String::new())..);
        let linked: Vec<String> =
            from_first.take_while(|(other, _)| other == identity).map(|(_, user)| user.clone()).collect();

        // The account that the identity has created may since be linked to another one.
        if linked.is_empty() && !self.links.contains_key(identity) { vec![identity.to_owned()] } else { linked }
    }
}
