//! Grants, as roles and tokens store them.
//!
//! A record holds a set of the grants' text forms: `{"grants": {"write:todos/{user_id}:": true}}`. Each grant is thus
//! one value, and no merge can combine the parts of two into a wider one.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use knot_engine::documents::{COLLECTION_BYTES_MAX, is_label};
use serde_json::Value;

use super::collections::OWN_COLLECTIONS;
use super::quota::Quota;
use super::refusal::Refusal;
use crate::records::fields::{set, set_patch, set_value};
use crate::unicode::has_bidi_controls;

/// The most grants of one role or token. It limits each edit; concurrent edits can merge into more.
pub const GRANTS_MAX: usize = 64;
/// The longest prefix, counted before `{user_id}` is replaced.
pub const GRANT_PREFIX_BYTES_MAX: usize = 256;
/// In a prefix, this placeholder stands for the id of the user who has the grant.
pub(super) const USER_ID: &str = "{user_id}";
const FIELD: &str = "grants";
/// Follows the access in the text form. A release without shares cannot parse such a grant, and so denies it.
const SHARE: &str = "+share";

/// The right to read, or to read and write, the documents of a collection whose keys start with a prefix.
///
/// Its text form is `ACCESS:COLLECTION` or `ACCESS:COLLECTION/PREFIX`. `+share` after the access allows sharing, and
/// `+documents=100` and `+bytes=5MB` set a [`Quota`]. A release that lacks one of these denies the whole grant.
///
/// ```
/// let grant: knot_domain::accounts::Grant = "write:todos/{user_id}:".parse()?;
/// assert_eq!((grant.access(), grant.collection(), grant.prefix()), ("write", "todos", "{user_id}:"));
/// # Ok::<(), knot_domain::accounts::Refusal>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Grant {
    collection: String,
    prefix: String,
    allows_writes: bool,
    allows_sharing: bool,
    quota: Quota,
}

/// The grants of one role or token.
pub type Grants = BTreeSet<Grant>;

impl Grant {
    /// Validates the parts. `collection` may end in `*`, `prefix` may contain `{user_id}`, and `access` is `read` or
    /// `write`.
    pub fn new(collection: &str, prefix: &str, access: &str) -> Result<Self, Refusal> {
        check_collection(collection).map_err(|why| Refusal::invalid(FIELD, why))?;
        check_prefix(prefix).map_err(|why| Refusal::invalid(FIELD, why))?;
        let allows_writes = match access {
            "read" => false,
            "write" => true,
            _ => return Err(Refusal::invalid(FIELD, "access is `read` or `write`")),
        };

        Ok(Self {
            collection: collection.to_owned(),
            prefix: prefix.to_owned(),
            allows_writes,
            allows_sharing: false,
            quota: Quota::default(),
        })
    }

    /// Sets whether a user with this grant may share its documents.
    #[must_use]
    pub fn sharing(self, allows_sharing: bool) -> Self {
        Self { allows_sharing, ..self }
    }

    /// Whether a user with this grant may share its documents with other users.
    #[must_use]
    pub fn allows_sharing(&self) -> bool {
        self.allows_sharing
    }

    /// Limits the documents under this grant. Fails if it allows only reading.
    pub fn with_quota(self, quota: Quota) -> Result<Self, Refusal> {
        if quota.is_limited() && !self.allows_writes {
            return Err(Refusal::invalid(FIELD, "only a grant for writing can have a quota"));
        }
        Ok(Self { quota, ..self })
    }

    /// The same grant without limits.
    #[must_use]
    pub fn without_quota(self) -> Self {
        Self { quota: Quota::default(), ..self }
    }

    /// The limits of the documents under this grant.
    #[must_use]
    pub fn quota(&self) -> Quota {
        self.quota
    }

    /// A name, or the start of names followed by `*`.
    #[must_use]
    pub fn collection(&self) -> &str {
        &self.collection
    }

    /// The key prefix as written, with its placeholders. It is empty for all keys.
    #[must_use]
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    /// `read` or `write`.
    #[must_use]
    pub fn access(&self) -> &'static str {
        if self.allows_writes { "write" } else { "read" }
    }

    pub(super) fn read_only(self) -> Self {
        Self { allows_writes: false, ..self.without_quota() }
    }

    /// What both allow. They must be for the same documents.
    fn narrowed_to(&self, other: &Self) -> Self {
        let allows_sharing = self.allows_sharing && other.allows_sharing;
        let common = Self { allows_sharing, quota: self.quota.lowest(other.quota), ..self.clone() };
        if self.allows_writes && other.allows_writes { common } else { common.read_only() }
    }

    pub(super) fn allows_writes(&self) -> bool {
        self.allows_writes
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.prefix.is_empty() { "" } else { "/" };
        let share = if self.allows_sharing { SHARE } else { "" };
        write!(f, "{}{share}{}:{}{separator}{}", self.access(), self.quota, self.collection, self.prefix)
    }
}

impl FromStr for Grant {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        let malformed = || Refusal::invalid(FIELD, "write ACCESS:COLLECTION or ACCESS:COLLECTION/PREFIX");
        let (access, rest) = text.split_once(':').ok_or_else(malformed)?;
        let (collection, prefix) = rest.split_once('/').unwrap_or((rest, ""));

        let mut words = access.split('+');
        let grant = Self::new(collection, prefix, words.next().unwrap_or_default())?;
        let (share, limits): (Vec<&str>, Vec<&str>) = words.partition(|word| *word == &SHARE[1..]);
        grant.sharing(!share.is_empty()).with_quota(Quota::parse(limits.into_iter())?)
    }
}

/// The grants of a record. Those of a later release grant nothing here, and survive edits.
pub(super) fn read(record: &Value) -> Grants {
    let mut grants = Grants::new();
    for text in set(record, FIELD) {
        // A patch names a grant by its canonical text, so it could not remove a grant that is spelled otherwise.
        if let Ok(grant) = text.parse::<Grant>()
            && grant.to_string() == text
        {
            grants.insert(grant);
        }
    }
    grants
}

/// Adds the grants to a new record.
pub(crate) fn with_grants(mut record: Value, grants: &Grants) -> Value {
    if !grants.is_empty() {
        record[FIELD] = set_value(&texts(grants));
    }
    record
}

/// Extends a merge patch by the difference between two sets of grants.
pub(super) fn patch(patch: Option<Value>, old: &Grants, new: &Grants) -> Option<Value> {
    let Some(difference) = set_patch(&texts(old), &texts(new)) else { return patch };
    let mut patch = patch.unwrap_or_default();
    patch[FIELD] = difference;
    Some(patch)
}

/// What both sets allow. It compares only grants with the same collection and prefix.
pub(super) fn common(one: &Grants, other: &Grants) -> Grants {
    let mut common = Grants::new();
    for grant in one {
        let bounds = other.iter().filter(|bound| bound.collection == grant.collection && bound.prefix == grant.prefix);
        let narrowed: Grants = bounds.map(|bound| grant.narrowed_to(bound)).collect();
        if narrowed.contains(grant) {
            common.insert(grant.clone());
        } else {
            common.extend(narrowed);
        }
    }
    common
}

/// Enforces [`GRANTS_MAX`]. A record that a merge has taken over the limit can still lose grants.
pub(super) fn check_count(old: &Grants, new: &Grants) -> Result<(), Refusal> {
    if new.len() > GRANTS_MAX && !new.is_subset(old) {
        return Err(Refusal::invalid(FIELD, format!("at most {GRANTS_MAX}")));
    }
    Ok(())
}

/// Checks the new grants of a token. Such a token can only use documents, so it cannot share them.
pub(super) fn check_for_token(old: &Grants, new: &Grants) -> Result<(), Refusal> {
    if new.iter().any(Grant::allows_sharing) {
        return Err(Refusal::invalid(FIELD, "only the grant of a role can allow sharing"));
    }
    if new.iter().any(|grant| grant.quota.is_limited()) {
        return Err(Refusal::invalid(
            FIELD,
            "only the grant of a role can have a quota; it also binds the user's tokens",
        ));
    }
    check_count(old, new)
}

fn check_collection(collection: &str) -> Result<(), String> {
    let name = collection.strip_suffix('*').unwrap_or(collection);
    if collection != "*" && !is_label(name, COLLECTION_BYTES_MAX) {
        return Err("a collection is a name, or the start of a name followed by `*`".to_owned());
    }
    if collection.starts_with(OWN_COLLECTIONS) {
        return Err(format!("{collection} names system collections, which cannot be granted"));
    }
    Ok(())
}

fn check_prefix(prefix: &str) -> Result<(), String> {
    if prefix.len() > GRANT_PREFIX_BYTES_MAX || prefix.chars().any(char::is_control) || has_bidi_controls(prefix) {
        return Err(format!("a prefix has at most {GRANT_PREFIX_BYTES_MAX} bytes and no control characters"));
    }
    // A misspelled placeholder would give all users the same prefix.
    if prefix.split(USER_ID).any(|part| part.contains(['{', '}'])) {
        return Err(format!("the prefix {prefix:?} has braces, which are only allowed in {USER_ID}"));
    }
    if prefix.ends_with('*') {
        return Err(format!("the prefix {prefix:?} ends in `*`; omit it, since a prefix is not a pattern"));
    }
    Ok(())
}

fn texts(grants: &Grants) -> BTreeSet<String> {
    grants.iter().map(Grant::to_string).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_text_form_round_trips() {
        for text in ["read:*", "read+share:a", "write:app.*/a:b/c ", "read:todos/{user_id}/{user_id}"] {
            assert_eq!(text.parse::<Grant>().unwrap().to_string(), text);
        }
        for text in
            ["", "read", "read:", "own:a", "read:a*b", "read:knot.*", "read:a/{userid}", "read:a/b*", "read:a/\n"]
        {
            assert!(text.parse::<Grant>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn grants_of_a_later_release_grant_nothing_and_stay() {
        let old = read(&json!({"grants": {"read:a": true, "append:a": true, "read:a/{group}": true, "read:b": false}}));
        assert_eq!(texts(&old), ["read:a".to_owned()].into());
        assert_eq!(patch(None, &old, &Grants::new()), Some(json!({"grants": {"read:a": null}})));
    }
}
