//! How concurrent changes of a right merge: the narrower wins. `docs/operate/revocation.md` has the laws.
//!
//! In a document, a set beats a concurrent removal, and the winner of two sets is arbitrary. So each write of a right
//! also stores a *decision*: a copy of the new value, under a key that no other write uses. It removes the decisions
//! about that right which it has seen. Two decisions thus remain only if they were concurrent:
//!
//! ```text
//! server A adds a role   {"roles": {"r": true}, "decisions": {"1a roles/r": true}}
//! server B removes it    {"roles": {},          "decisions": {"1b roles/r": false}}
//! merged                 {"roles": {"r": true}, "decisions": {"1a roles/r": true, "1b roles/r": false}}
//! settled                {"roles": {}, ...}
//! ```
//!
//! A reader *settles* the record: it narrows each such right to what all its decisions allow. No server writes that
//! result back, because its write would compete with a later grant.
//!
//! A single decision has no effect on the field. Earlier releases write only the field, and so can still grant a right.
//!
//! | Module | Job |
//! |---|---|
//! | `decisions` | the stored form of decisions |
//! | `right` | which fields are rights, and which of two values is narrower |
//!
//! [Passwords and factors](super::credential), [sessions](super::authentication::sessions) and [shares](super::share)
//! are not single fields. They store decisions in the same form, and read them by rules of their own.

mod decisions;
mod right;

use std::borrow::Cow;
use std::collections::BTreeSet;

use knot_engine::documents::apply_merge_patch;
use serde_json::{Value, json};

pub(crate) use self::decisions::{DecidingPatch, Decisions, without_decisions};
pub(crate) use self::right::GUESTS_ADMITTED_BY;
use self::right::Right;
pub(super) use self::right::{CLAIMS, has_rights};
use super::grant::Grants;
use super::role::SECOND_FACTOR;
use crate::defects::planted;
use crate::records::error::RecordError;
use crate::records::store::RecordStore;

/// The restrictions that a request names. A server records them even if they change nothing there, because it may not
/// have seen the grant yet.
#[derive(Clone, Debug, Default)]
#[doc(hidden)]
pub struct Restrictions {
    /// The restricted fields as a merge patch.
    patch: Value,
}

impl Restrictions {
    /// The ids of roles, groups and permissions are no longer than this.
    const ID_BYTES_MAX: usize = 32;
    /// No set of a record has more elements.
    const REMOVALS_MAX: usize = 256;

    /// Adds the removal of these ids from a set, such as `roles`.
    #[must_use]
    pub fn removing(mut self, set: &str, ids: &BTreeSet<String>) -> Self {
        for id in ids.iter().filter(|id| id.len() <= Self::ID_BYTES_MAX).take(Self::REMOVALS_MAX) {
            self.patch[set][id] = Value::Null;
        }
        self
    }

    #[must_use]
    pub fn removing_grants(mut self, grants: &Grants) -> Self {
        for grant in grants.iter().take(Self::REMOVALS_MAX) {
            self.patch["grants"][grant.to_string()] = Value::Null;
        }
        self
    }

    /// Adds those of the added grants that have a quota, which replaces any other.
    #[must_use]
    pub fn limiting_grants(mut self, added: &Grants) -> Self {
        for grant in added.iter().filter(|grant| grant.quota().is_limited()) {
            self.patch["grants"][grant.to_string()] = true.into();
        }
        self
    }

    #[must_use]
    pub fn requiring_factor(mut self, is_required: bool) -> Self {
        if is_required {
            self.patch["permissions"][SECOND_FACTOR] = true.into();
        }
        self
    }

    /// Adds the value of a field, if the request has one.
    #[must_use]
    pub fn setting(mut self, field: &str, value: Option<impl Into<Value>>) -> Self {
        if let Some(value) = value {
            self.patch[field] = value.into();
        }
        self
    }

    /// Extends the patch of what the request changes on this server.
    pub(super) fn added_to(self, changes: Option<Value>) -> Option<Value> {
        let mut patch = self.patch;
        let is_empty = patch.is_null();
        planted!(grants, UnseenGrantKept, let is_empty = true);
        if is_empty {
            return changes;
        }

        combine(&mut patch, changes.unwrap_or_else(|| json!({})));
        Some(patch)
    }
}

/// The record with each right narrowed to what its concurrent decisions allow.
pub(crate) fn settled<'a>(collection: &str, stored: &'a Value) -> Cow<'a, Value> {
    let mut record = Cow::Borrowed(stored);
    for (name, decisions) in Decisions::new(stored).concurrent() {
        let Some(right) = Right::new(collection, name) else { continue };
        let present = right.read(&record);
        let narrowest = right.settle(&present, decisions);
        planted!(grants, WiderWins, let narrowest = present.clone());

        if narrowest != present {
            let patch = right.patch(&record, &narrowest);
            apply_merge_patch(record.to_mut(), &patch);
        }
    }
    record
}

/// Adds a decision for each right that `patch` names. The patch describes a change of the settled record.
pub(crate) fn deciding<'a>(
    store: &RecordStore,
    collection: &str,
    stored: &'a Value,
    mut patch: Value,
) -> DecidingPatch<'a> {
    let mut wanted = settled(collection, stored).into_owned();
    apply_merge_patch(&mut wanted, &patch);

    // The new decisions end the narrowing, so the stored fields must not hold more than `wanted`.
    let rights = Right::named_by(collection, &patch);
    for right in rights.iter().filter(|right| right.has_several_fields()) {
        combine(&mut patch, right.patch(stored, &right.read(&wanted)));
    }

    let mut patch = DecidingPatch::new(stored, patch, &store.fresh_id());
    for right in &rights {
        patch.decide(right.name(), right.read(&wanted));
    }
    patch
}

/// The merge patch that adds the decisions of `other`, a version of the record that cannot be merged, as concurrent ones.
pub(crate) fn with_decisions_of(collection: &str, stored: &Value, other: &Value) -> Value {
    let known = Decisions::new(stored);
    let mut patch = json!({});
    for (name, decisions) in Decisions::new(other).iter() {
        let mut new = decisions.to_vec();
        new.retain(|decision| known.about(name).iter().all(|own| own.id != decision.id));
        for decision in &new {
            combine(&mut patch, decision.patch(name));
        }

        // A single decision has no effect on the field, so the field is narrowed too.
        if let Some(right) = Right::new(collection, name) {
            let present = right.read(stored);
            let narrowest = new.iter().fold(present.clone(), |value, decision| right.narrower(value, decision.value));
            if narrowest != present {
                combine(&mut patch, right.patch(stored, &narrowest));
            }
        }
    }
    patch
}

/// Reads a global record for [`write()`], and waits until the directory is at least as new.
pub(crate) async fn read(store: &RecordStore, collection: &str, key: Option<&str>) -> Result<Value, RecordError> {
    let Some(key) = key else { return Ok(json!({})) };
    let stored = match store.read(collection, key).await {
        // The directory then reports the record as unknown.
        Err(RecordError::InvalidKey) => None,
        stored => stored?,
    };
    store.caught_up().await?;
    Ok(stored.unwrap_or_else(|| json!({})))
}

/// Writes a patch of a global record, if there is one, together with its decisions.
///
/// Read `stored` before you compute the patch. A later read could take an unseen grant into the decisions.
pub(crate) async fn write(
    store: &RecordStore,
    collection: &str,
    key: &str,
    stored: &Value,
    patch: Option<Value>,
) -> Result<(), RecordError> {
    let Some(patch) = patch else { return Ok(()) };
    store.merge(collection, key, deciding(store, collection, stored, patch).finish()).await
}

/// Adds a second merge patch to the first. Unlike applying it, this keeps its nulls.
fn combine(patch: &mut Value, more: Value) {
    match (patch, more) {
        (Value::Object(fields), Value::Object(more)) => {
            for (name, value) in more {
                combine(fields.entry(name).or_insert(Value::Null), value);
            }
        }
        (patch, more) => *patch = more,
    }
}
