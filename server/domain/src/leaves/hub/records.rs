//! The system records that a user's leaf may hold. They travel as values: a history may contain former secrets.
//!
//! They are the user with roles and groups, the schemas of writable collections, and the [`FeatureRecords`] that the
//! user may see. Each has a *digest*, a hash of its name and value. The server tells the leaf their sum. If that
//! differs from its own, the leaf sends its digests, and gets the difference.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::Arc;

use knot_engine::knob;
use serde_json::{Value, json};

use crate::accounts::grant::with_grants;
use crate::accounts::{ADMINISTRATOR, Caller, Directory, GROUPS, Grant, Grants, Group, ROLES, Role, USERS, User};
use crate::collections::COLLECTION_SETTINGS;
use crate::collections::schemas::SCHEMA;
use crate::leaves::wire::{Record, Response, WANTS_SCHEMAS, WINDOW_BYTES};

/// A leaf gets its user's shares as the grants of a role with this id, because it has no records of their givers to
/// check them against.
const SHARES_ROLE: &str = "ffffffffffffffffffffffffffffffff";

/// Selects the records for the leaves of each user.
#[derive(Debug)]
pub(super) struct Records {
    feature: Box<dyn FeatureRecords>,
}

/// The records that a higher layer copies to leaves, such as templates.
pub(crate) trait FeatureRecords: Debug + Send + Sync {
    /// Adds the records that a leaf of this caller may hold.
    fn add_visible(&self, directory: &Directory, caller: &Caller, records: &mut Vec<Arc<Record>>);
}

impl Records {
    pub(super) fn new(feature: Box<dyn FeatureRecords>) -> Self {
        Self { feature }
    }

    /// All records that a leaf of this user may hold.
    pub(super) fn visible_to(&self, directory: &Directory, user: &str) -> Vec<Arc<Record>> {
        let Some(user) = directory.user(user).filter(|user| user.active) else { return Vec::new() };
        let caller = directory.caller(user, None, None);

        let mut records = schemas(directory, &caller);
        let schemas_digest = records.iter().map(|record| record.digest).reduce(u64::wrapping_add);
        add_account(directory, user, schemas_digest, &mut records);
        self.feature.add_visible(directory, &caller, &mut records);
        records
    }
}

/// The sum of the digests, by which a leaf notices that its records differ. Not every leaf holds schemas, so they count
/// only through the user's record.
pub(super) fn sum(records: &[Arc<Record>]) -> u64 {
    records.iter().filter(|record| !is_schema(record)).map(|record| record.digest).fold(0, u64::wrapping_add)
}

/// Answers a leaf that holds the records with these digests: which ones it lacks, and which ones it must remove.
pub(super) fn difference(records: &[Arc<Record>], held: Vec<u64>) -> Response {
    let mut stale = BTreeSet::from_iter(held);
    let wants_schemas = stale.remove(&WANTS_SCHEMAS);

    let mut missing = Vec::new();
    let mut bytes = 0;
    for record in records {
        if is_schema(record) && !wants_schemas {
            continue;
        }
        let is_held = stale.remove(&record.digest);
        if is_held {
            continue;
        }

        if bytes > knob!("leaf_window_bytes", WINDOW_BYTES) {
            // Which digests are stale is known only after the last record.
            return Response::Records { missing, stale: Vec::new(), has_more: true };
        }
        bytes += record.json.len();
        missing.push(Record::clone(record));
    }
    Response::Records { missing, stale: stale.into_iter().collect(), has_more: false }
}

/// Adds the user's roles, shares and groups, and then the user.
fn add_account(directory: &Directory, user: &User, schemas_digest: Option<u64>, records: &mut Vec<Arc<Record>>) {
    for role in user.roles.iter().filter(|id| *id != ADMINISTRATOR).filter_map(|id| directory.role(id)) {
        let role = Role { name: directory.role_name(&role).into_owned(), ..Role::clone(&role) };
        // A leaf neither shares documents nor counts quotas, and an earlier release would deny a grant with either.
        let plain = |grant: &Grant| grant.clone().sharing(false).without_quota();
        let grants = directory.role_grants(&role.id).iter().map(plain).collect();
        records.push(record(ROLES, &role.id, &with_grants(role.document(), &grants)));
    }

    let mut named = User { username: directory.username(user).into_owned(), ..user.clone() };
    let shared: Grants = directory.shared_grants(user).cloned().collect();
    if !shared.is_empty() {
        let role = Role { name: "Shared with you".to_owned(), name_at: i64::MAX, ..Role::default() };
        records.push(record(ROLES, SHARES_ROLE, &with_grants(role.document(), &shared)));
        named.roles.insert(SHARES_ROLE.to_owned());
    }

    for group in user.groups.iter().filter_map(|id| directory.group(id)) {
        let group = Group { name: directory.group_name(group).into_owned(), ..group.clone() };
        records.push(record(GROUPS, &group.id, &group.document()));
    }

    let mut document = named.document();
    if let Some(digest) = schemas_digest {
        document["schemas_digest"] = digest.to_string().into();
    }
    records.push(record(USERS, &user.id, &document));
}

/// The schemas of the collections in which the user may write, without their other settings.
fn schemas(directory: &Directory, caller: &Caller) -> Vec<Arc<Record>> {
    let access = LazyCell::new(|| directory.access(caller.clone()));
    let all = directory.documents(COLLECTION_SETTINGS).iter().filter(|(_, settings)| settings[SCHEMA].is_string());
    let writable = all.filter(|(name, _)| !access.writable().keys(name).is_empty());
    writable.map(|(name, settings)| record(COLLECTION_SETTINGS, name, &json!({ SCHEMA: settings[SCHEMA] }))).collect()
}

fn is_schema(record: &Record) -> bool {
    record.collection == COLLECTION_SETTINGS
}

/// Encodes a record with its digest.
pub(crate) fn record(collection: &str, key: &str, value: &Value) -> Arc<Record> {
    let json = value.to_string();
    let hash = blake3::hash(format!("{collection}/{key}/{json}").as_bytes());
    let digest = hash.as_bytes().first_chunk().copied().map_or(0, u64::from_le_bytes);
    Arc::new(Record { collection: collection.to_owned(), key: key.to_owned(), json, digest })
}
