//! The index of unrevoked API tokens.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::accounts::grant::Grants;
use crate::accounts::token::Token;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct TokenIndex {
    by_id: BTreeMap<String, Token>,
    /// The ids of the tokens, by user id. No set is empty.
    by_user: BTreeMap<String, BTreeSet<String>>,
    /// By token id, for the tokens that grants restrict.
    grants: BTreeMap<String, Grants>,
}

impl TokenIndex {
    pub(super) fn set(&mut self, id: &str, value: Option<&Value>) {
        self.remove(id);

        let Some(value) = value else { return };
        let token = Token::read(id, value);
        if token.revoked_at.is_some() {
            return;
        }

        if let Some(grants) = Token::grants(value) {
            self.grants.insert(id.to_owned(), grants);
        }
        self.by_user.entry(token.user.clone()).or_default().insert(id.to_owned());
        self.by_id.insert(id.to_owned(), token);
    }

    pub(super) fn get(&self, id: &str) -> Option<&Token> {
        self.by_id.get(id)
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = &Token> {
        self.by_id.values()
    }

    pub(super) fn of_user(&self, user: &str) -> impl Iterator<Item = &Token> {
        self.by_user.get(user).into_iter().flatten().filter_map(|id| self.get(id))
    }

    pub(super) fn grants(&self, id: &str) -> Option<&Grants> {
        self.grants.get(id)
    }

    fn remove(&mut self, id: &str) {
        self.grants.remove(id);
        if let Some(old) = self.by_id.remove(id)
            && let Some(tokens) = self.by_user.get_mut(&old.user)
        {
            tokens.remove(id);
            if tokens.is_empty() {
                self.by_user.remove(&old.user);
            }
        }
    }
}
