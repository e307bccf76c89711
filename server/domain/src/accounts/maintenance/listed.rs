//! Keeps the revocations of a record's version that is only listed.
//!
//! If both sides of a partition have trimmed a record, the engine cannot merge it. One side's version replaces the
//! other's, which becomes an unplaced edit. That version may hold a revocation, so its server writes everything in it
//! that can only restrict: its [decisions](crate::accounts::rights), and the marks of a deletion or a revocation.
//!
//! The trim has dropped which of those decisions the other side had seen. All therefore count as concurrent, and a right
//! that the other side had given again is withdrawn once more.

use std::sync::Arc;

use knot_engine::documents::Scope;
use knot_engine::{Unplaced, UnplacedReason};
use serde_json::{Value, json};

use crate::accounts::collections::{OWN_COLLECTIONS, PASSWORDS};
use crate::accounts::error::AccountError;
use crate::accounts::rights::{self, DecidingPatch, Decisions};
use crate::accounts::store::IndexedStore;

/// The fields that are set once, and end a record.
const FINAL_MARKS: [&str; 2] = ["deleted_at", "revoked_at"];
/// One round looks at this many unplaced edits.
const EDITS_PER_ROUND: usize = 1_024;

/// Goes through the unplaced edits of this server.
#[derive(Debug)]
pub(super) struct ListedVersions {
    store: Arc<IndexedStore>,
    /// The edits up to this number are done.
    done_until: u64,
}

impl ListedVersions {
    pub(super) fn new(store: &Arc<IndexedStore>) -> Self {
        Self { store: store.clone(), done_until: 0 }
    }

    pub(super) async fn keep_revocations(&mut self) -> Result<(), AccountError> {
        let mut after = self.done_until;
        let mut has_met_pending = false;
        for _ in 0..EDITS_PER_ROUND {
            let Some(edit) = self.store.handle().next_unplaced(after).await? else { break };
            after = edit.number;

            // A pending edit can still be listed, so the next round must see it again.
            has_met_pending |= edit.reason == UnplacedReason::Pending;
            if is_version_of_record(&edit) {
                self.restrict(&edit).await?;
            }
            if !has_met_pending {
                self.done_until = after;
            }
        }
        Ok(())
    }

    async fn restrict(&self, edit: &Unplaced) -> Result<(), AccountError> {
        let Some(listed) = &edit.value else { return Ok(()) };
        let (collection, key) = (edit.document.collection(), edit.document.key());

        let _lock = self.store.lock().await;
        let Some(stored) = self.store.read_intact(collection, key).await? else { return Ok(()) };
        if let Some(patch) = restrictions(collection, &stored, listed, &self.store.fresh_id()) {
            self.store.merge(collection, key, patch).await?;
        }
        Ok(())
    }
}

fn is_version_of_record(edit: &Unplaced) -> bool {
    let is_record = edit.document.collection().starts_with(OWN_COLLECTIONS) && *edit.document.scope() == Scope::Global;
    is_record && edit.reason == UnplacedReason::Conflict
}

/// The merge patch that restricts `stored` as `listed` does. `None` if there is nothing to write.
fn restrictions(collection: &str, stored: &Value, listed: &Value, random: &str) -> Option<Value> {
    // The record notes each version whose restrictions it has. After a restart, they would otherwise undo a later grant.
    let version = format!("listed/{:.16}", blake3::hash(listed.to_string().as_bytes()).to_hex());
    if !Decisions::new(stored).about(&version).is_empty() {
        return None;
    }

    let mut patch = rights::with_decisions_of(collection, stored, listed);
    for (field, value) in listed.as_object()? {
        // The decisions of a credential name its other fields. Only `hash` would admit a login by itself.
        let is_part_of_credential = collection == PASSWORDS && field != "hash" && !value.is_object();
        if stored.get(field).is_none() && (FINAL_MARKS.contains(&field.as_str()) || is_part_of_credential) {
            patch[field] = value.clone();
        }
    }
    if patch == json!({}) {
        return None;
    }

    let mut patch = DecidingPatch::new(stored, patch, random);
    patch.decide(&version, true);
    Some(patch.finish())
}

#[cfg(test)]
mod tests {
    use knot_engine::documents::apply_merge_patch;

    use super::*;
    use crate::accounts::collections::{ROLES, TOKENS, USERS};

    fn restricted(collection: &str, mut stored: Value, listed: &Value) -> Value {
        let patch = restrictions(collection, &stored, listed, "x").expect("there is a restriction");
        apply_merge_patch(&mut stored, &patch);
        stored
    }

    #[test]
    fn a_listed_version_revokes_and_gives_nothing() {
        let stored = json!({"roles": {"kept": true, "revoked": true}});
        let listed = json!({"roles": {"new": true}, "decisions": {"1a roles/revoked": false, "2a roles/new": true}});
        let user = restricted(USERS, stored, &listed);
        assert_eq!(rights::settled(USERS, &user)["roles"], json!({"kept": true}));

        assert_eq!(restricted(TOKENS, json!({"name": "ci"}), &json!({"revoked_at": 5}))["revoked_at"], 5);
        assert_eq!(restrictions(ROLES, &json!({"name": "a"}), &json!({"name": "b"}), "x"), None);
    }

    #[test]
    fn a_listed_version_does_not_undo_a_later_grant() {
        let listed = json!({"active": false, "decisions": {"1a active": false}});
        let mut user = restricted(USERS, json!({"active": true}), &listed);
        assert_eq!(user["active"], false);

        apply_merge_patch(&mut user, &json!({"active": true, "decisions": {"1a active": null, "3b active": true}}));
        assert_eq!(restrictions(USERS, &user, &listed, "y"), None);
    }
}
