//! The requests of the users with a second factor or single sign-on, and of their managers.
//!
//! Here a step's *mark* is any number, which selects among the choices of its action.

use std::collections::{BTreeMap, BTreeSet};

use knot_engine::Instant;
use serde_json::Value;

use crate::swarm::scenario::{Step, Verb};

/// The key of every enrolment, in Base32. Their recovery codes tell enrolments apart.
pub(crate) const FACTOR_KEY: &str = "GEZDGNBVGY3TQOJQGEZDGNBVGY3TQOJQ";
pub(crate) const RECOVERY_CODES: usize = 10;
pub(crate) const ISSUER: &str = "http://provider.test";
pub(crate) const CLIENT_ID: &str = "knot";
/// Each value of the claim `groups` gives the role or group of that name.
pub(crate) const CLAIMS: [(&str, &str); 3] = [("role", "pilot"), ("role", "purser"), ("group", "crew")];

/// Identifies a user by the collection and the key of its steps.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Account {
    pub(crate) collection: String,
    pub(crate) key: String,
}

/// What the clients have recorded of second factors and single sign-on.
#[derive(Debug, Default)]
pub(crate) struct Logins {
    /// All requests, in the order of sending.
    pub(crate) attempts: Vec<Attempt>,
    /// The first id that a server has given to each user.
    pub(crate) ids: BTreeMap<Account, String>,
    /// The names of [`CLAIMS`], by id.
    pub(crate) names: BTreeMap<String, String>,
    /// What all servers show at the end: a user's factor, or a user of the provider. Null for an unknown user.
    pub(crate) agreed: BTreeMap<Account, Value>,
    /// The indexes of the sign-ons that were concurrent with no other.
    pub(crate) last: Vec<usize>,
}

/// One request to log in, to use a session or to change an account.
#[derive(Debug)]
pub(crate) struct Attempt {
    pub(crate) step: Step,
    pub(crate) sent: Instant,
    /// The recovery code or the session that it has presented.
    pub(crate) proof: Option<String>,
    /// The time and the status of the response. After a lost response or a server error it is `None`, and the request
    /// may take effect at any time.
    pub(crate) answered: Option<(Instant, u16)>,
    pub(crate) body: Value,
    /// After a sign-on: the names of the user's roles and groups, and when the server had shown them.
    pub(crate) memberships: Option<(Instant, BTreeSet<String>)>,
}

impl Logins {
    /// The attempts that concern the step's user.
    pub(crate) fn attempts_for<'a>(&'a self, step: &'a Step) -> impl Iterator<Item = &'a Attempt> {
        self.attempts.iter().filter(move |attempt| attempt.step.has_same_document(step))
    }

    /// The names of the roles and groups in a user's record. An unknown id stands for itself.
    pub(crate) fn memberships(&self, user: &Value) -> BTreeSet<String> {
        let ids = ["roles", "groups"].into_iter().filter_map(|field| user[field].as_array()).flatten();
        ids.filter_map(Value::as_str).map(|id| self.names.get(id).map_or(id, String::as_str).to_owned()).collect()
    }
}

impl Attempt {
    pub(crate) fn is_accepted(&self) -> bool {
        matches!(self.answered, Some((_, 200..300)))
    }

    /// Whether the attempt has this action, and the server has accepted it.
    pub(crate) fn has_done(&self, verb: Verb) -> bool {
        self.step.action == verb && self.is_accepted()
    }

    /// Whether this attempt had ended when `other` was sent.
    pub(crate) fn precedes(&self, other: &Self) -> bool {
        self.answered.is_some_and(|(at, _)| at <= other.sent && self.sent < other.sent)
    }

    /// The token of the session that the attempt has started.
    pub(crate) fn session(&self) -> Option<&str> {
        self.body["token"].as_str()
    }
}

/// The user that a step concerns.
pub(crate) fn account(step: &Step) -> Account {
    Account { collection: step.collection.clone(), key: step.key.clone() }
}

/// The names of the roles and groups that a sign-on claims. The lowest bits of its mark select them.
pub(crate) fn claims(step: &Step) -> BTreeSet<String> {
    let selected = CLAIMS.iter().enumerate().filter(|(bit, _)| step.mark & (1_u32 << *bit) != 0);
    selected.map(|(_, (_, name))| (*name).to_owned()).collect()
}
