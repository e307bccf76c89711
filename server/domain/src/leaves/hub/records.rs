//! The system records that a user's leaf may hold. They travel as values: a history may contain former secrets.
//!
//! They are the user with roles and groups, the templates and variables that the user may see, and the schemas of
//! writable collections. Each has a *digest*, a hash of its name and value. The server tells the leaf their sum. If
//! that differs from its own, the leaf sends its digests, and gets the difference.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use serde_json::{Value, json};

use crate::accounts::grant::with_grants;
use crate::accounts::{
    ADMINISTRATOR, Caller, Directory, GROUPS, Grant, Grants, Group, Permission, ROLES, Role, USERS, User,
};
use crate::collections::COLLECTION_SETTINGS;
use crate::collections::schemas::SCHEMA;
use crate::leaves::selection::ZONE;
use crate::leaves::wire::{Record, Response, WANTS_SCHEMAS, WINDOW_BYTES};
use crate::templates::definition::Rules;
use crate::templates::{TEMPLATE_VARIABLES, TEMPLATES, Template, names_in};
use crate::zones;
use knot_engine::knob;

/// A leaf gets its user's shares as the grants of a role with this id, because it has no records of their givers to
/// check them against.
const SHARES_ROLE: &str = "ffffffffffffffffffffffffffffffff";

/// Encodes each template once for all sessions.
#[derive(Debug, Default)]
pub(super) struct Records(Mutex<BTreeMap<String, EncodedTemplate>>);

/// The records of a template, and the `template`, `rules` and `name` from which they were encoded.
#[derive(Debug)]
struct EncodedTemplate {
    template: Template,
    rules: Rules,
    name: String,
    record: Arc<Record>,
    /// The record for users who do not manage templates. They can read whatever their leaf stores.
    without_secrets: Arc<Record>,
    /// The names of the variables that the template uses.
    variables: Vec<String>,
}

impl Records {
    /// All records that a leaf of this user may hold.
    pub(super) fn visible_to(&self, directory: &Directory, user: &str) -> Vec<Arc<Record>> {
        let Some(user) = directory.user(user).filter(|user| user.active) else { return Vec::new() };
        let caller = directory.caller(user, None, None);

        let mut records = schemas(directory, &caller);
        let schemas_digest = records.iter().map(|record| record.digest).reduce(u64::wrapping_add);
        add_account(directory, user, schemas_digest, &mut records);

        let mut cache = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        cache.retain(|id, encoded| encoded.is_current(directory, id));
        let mut used_variables = BTreeSet::new();
        for template in directory.templates() {
            if template.is_allowed_in(ZONE) && directory.may_see(&caller, template, ZONE) {
                let encoded = cache.entry(template.id.clone()).or_insert_with(|| encode(directory, template.clone()));
                records.push(encoded.record_for(&caller));
                used_variables.extend(encoded.variables.iter().cloned());
            }
        }

        add_variables(directory, &caller, &used_variables, &mut records);
        records
    }
}

impl EncodedTemplate {
    fn is_current(&self, directory: &Directory, id: &str) -> bool {
        let Some(now) = directory.template(id) else { return false };
        *now == self.template && directory.template_name(now) == self.name && directory.spaces().rules(id) == self.rules
    }

    fn record_for(&self, caller: &Caller) -> Arc<Record> {
        if caller.may(Permission::ManageTemplates) { self.record.clone() } else { self.without_secrets.clone() }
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

/// Adds the variables that may leave the cluster, if the caller manages variables or the caller's templates use them.
fn add_variables(directory: &Directory, caller: &Caller, used: &BTreeSet<String>, records: &mut Vec<Arc<Record>>) {
    let applying = || directory.variables().filter(|variable| zones::allows(&variable.zones, ZONE));
    // A space must not fall back to the global value that a protected zone variable overrides.
    let overriding = applying().filter(|variable| variable.protected && !variable.zones.is_empty());
    let overridden: BTreeSet<&str> = overriding.map(|variable| variable.name.as_str()).collect();

    for variable in applying().filter(|variable| !overridden.contains(variable.name.as_str())) {
        let may_leave_cluster = !(variable.protected || variable.restricted || variable.local);
        let is_visible = caller.may(Permission::ManageVariables) || used.contains(&variable.name);
        if may_leave_cluster && is_visible {
            records.push(record(TEMPLATE_VARIABLES, &variable.id, &json!(variable)));
        }
    }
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

fn encode(directory: &Directory, template: Template) -> EncodedTemplate {
    let named = directory.named_template(&template);
    let rules = directory.spaces().rules(&template.id);
    let names = [&template.job, &template.volumes].into_iter().flat_map(|text| names_in(text));
    let variables = names.filter_map(|name| name.strip_prefix("var.")).map(str::to_owned).collect();

    let record = template_record(&named, &rules);
    let public = named.clone().without_secrets();
    let without_secrets = if public == named { record.clone() } else { template_record(&public, &rules) };
    EncodedTemplate { record, without_secrets, name: named.name, variables, template, rules }
}

/// A template's record, which also has the fields of its rules.
fn template_record(template: &Template, rules: &Rules) -> Arc<Record> {
    let mut document = json!(template);
    if let Some(Value::Object(fields)) = crate::records::patch(&json!({}), rules) {
        for (name, value) in fields {
            document[name] = value;
        }
    }
    record(TEMPLATES, &template.id, &document)
}

fn record(collection: &str, key: &str, value: &Value) -> Arc<Record> {
    let json = value.to_string();
    let hash = blake3::hash(format!("{collection}/{key}/{json}").as_bytes());
    let digest = hash.as_bytes().first_chunk().copied().map_or(0, u64::from_le_bytes);
    Arc::new(Record { collection: collection.to_owned(), key: key.to_owned(), json, digest })
}
