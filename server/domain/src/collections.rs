//! The settings of collections: their indexes, their schema, and the time to live of their documents.
//!
//! Settings belong to a collection's name, so they hold in the global scope and in every zone.
//!
//! Each collection with settings has a record in `knot.collections`. Writes look it up in the *directory*, the
//! in-memory index of records, which a task called the *follower* keeps current.

pub(crate) mod schemas;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use knot_engine::documents::{COLLECTION_BYTES_MAX, DocumentId, Edit, Scope, is_label};
use knot_engine::{Precondition, ReadError};
use knot_node::handle::{BusyWait, Handle, Stopped};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use self::schemas::{SCHEMA, SchemaCache};
use crate::accounts::caller::Caller;
use crate::accounts::collections::OWN_COLLECTIONS;
use crate::accounts::error::AccountError;
use crate::accounts::kind::{Index, Kind};
use crate::accounts::refusal::Refusal;
use crate::accounts::store::IndexedStore;
use crate::audit::AuditLog;
use crate::durations::parse_duration;
use crate::records::store::TypedRecord;

/// The system collection that holds the settings, by the name of their collection.
pub const COLLECTION_SETTINGS: &str = "knot.collections";
/// Indexes of one collection. Concurrent changes can declare more, and the first in order then count.
pub const INDEXES_MAX: usize = 8;
const FIELD_BYTES_MAX: usize = 256;
/// The most collections that can have settings.
const RECORDS_MAX: usize = 10_000;
const TTL_MIN: Duration = Duration::from_secs(1);
const TTL_MAX: Duration = Duration::from_secs(3_650 * 86_400);

pub(crate) const KINDS: &[Kind] = &[Kind { index: Index::ByKey, ..Kind::new(COLLECTION_SETTINGS) }];

/// The settings of one collection. The default has none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CollectionSettings {
    /// The indexed fields, as a query writes them.
    pub indexes: BTreeSet<String>,
    /// The time to live of a document that is created or replaced without one.
    pub ttl: Option<Duration>,
}

/// Reads and changes [`CollectionSettings`]. Clones are cheap.
#[derive(Clone, Debug)]
pub struct Collections {
    store: Arc<IndexedStore>,
    audit: AuditLog,
    /// Collections that had no record when they were first used. The follower reads each record that arrives later.
    unset: Arc<Mutex<BTreeSet<String>>>,
    schemas: Arc<SchemaCache>,
}

/// The stored form of [`CollectionSettings`]. The indexes are an object, so that concurrent declarations merge.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct SettingsRecord {
    indexes: BTreeMap<String, bool>,
    ttl_ms: Option<u64>,
}

/// Parses a time to live, such as `30s`. `never` gives `None`.
///
/// # Errors
/// With a sentence for the user, if the text is no duration or is out of range.
pub fn parse_ttl(text: &str) -> Result<Option<Duration>, String> {
    if text == "never" {
        return Ok(None);
    }
    match parse_duration(text) {
        Ok(ttl) if (TTL_MIN..=TTL_MAX).contains(&ttl) => Ok(Some(ttl)),
        Ok(_) | Err(_) => Err("write a duration from 1s to 3650d, such as 30s or 1h30m, or `never`".to_owned()),
    }
}

/// Whether the document holds the settings of a collection.
#[doc(hidden)]
#[must_use]
pub fn is_settings(id: &DocumentId) -> bool {
    *id.scope() == Scope::Global && id.collection() == COLLECTION_SETTINGS
}

impl Collections {
    pub(crate) fn new(store: &Arc<IndexedStore>, audit: &AuditLog) -> Self {
        Self { store: store.clone(), audit: audit.clone(), unset: Arc::default(), schemas: Arc::default() }
    }

    /// The settings as this server holds them now.
    pub async fn get(&self, name: &str) -> Result<CollectionSettings, Stopped> {
        self.store.caught_up().await?;
        Ok(self.store.directory().documents(COLLECTION_SETTINGS).get(name).map(settings_of).unwrap_or_default())
    }

    /// The indexed fields of each collection that has some.
    pub async fn indexes(&self) -> Result<BTreeMap<String, BTreeSet<String>>, Stopped> {
        self.store.caught_up().await?;
        let directory = self.store.directory();

        let mut indexes = BTreeMap::new();
        for (name, record) in directory.documents(COLLECTION_SETTINGS).iter() {
            let fields = settings_of(record).indexes;
            if !name.starts_with(OWN_COLLECTIONS) && !fields.is_empty() {
                indexes.insert(name.clone(), fields);
            }
        }
        Ok(indexes)
    }

    /// Whether the settings are unknown, because their record is damaged. Cheap enough for every write.
    #[doc(hidden)]
    pub async fn are_damaged(&self, name: &str) -> Result<bool, AccountError> {
        let is_unset = self.unset.lock().unwrap_or_else(PoisonError::into_inner).contains(name);
        if is_unset || self.store.directory().documents(COLLECTION_SETTINGS).contains_key(name) {
            return Ok(false);
        }
        Box::pin(self.find_damage(name)).await
    }

    /// The time to live of a document that is written without one. This is cheap enough for every write.
    pub(crate) async fn default_ttl(&self, name: &str) -> Result<Option<Duration>, Stopped> {
        self.setting(name, ttl_of).await
    }

    /// Reads one setting from the collection's record, without waiting for the latest changes of records.
    async fn setting<T>(&self, name: &str, read: impl FnOnce(&Value) -> Option<T>) -> Result<Option<T>, Stopped> {
        if !self.store.follower().has_loaded_all() {
            // Loading can take seconds, so only a collection with settings waits for it.
            let Ok(id) = DocumentId::new(Scope::Global, COLLECTION_SETTINGS, name) else { return Ok(None) };
            if self.store.handle().summary(id).await?.is_none() {
                return Ok(None);
            }
            self.store.ready().await?;
        }
        Ok(self.store.directory().documents(COLLECTION_SETTINGS).get(name).and_then(read))
    }

    /// Replaces the settings, and keeps the schema. The caller must be allowed to edit the whole collection.
    pub async fn put(&self, by: &Caller, name: &str, settings: CollectionSettings) -> Result<(), AccountError> {
        self.store.refuse_on_leaf()?;
        let (_lock, by) = &self.store.lock_for(by).await?;
        check(name, &settings)?;
        if !by.may_edit(name) {
            return Err(Refusal::Unknown("collection").into());
        }

        let has_record = self.store.directory().documents(COLLECTION_SETTINGS).contains_key(name);
        let is_damaged = self.find_damage(name).await?;
        if !has_record && !is_damaged && settings == CollectionSettings::default() {
            return Ok(());
        }
        self.check_room(name)?;

        let record = SettingsRecord {
            indexes: settings.indexes.into_iter().map(|field| (field, true)).collect(),
            ttl_ms: settings.ttl.and_then(|ttl| ttl.as_millis().try_into().ok()),
        };
        if is_damaged {
            // Only a whole value can replace a document that has lost changes.
            self.store.edit(COLLECTION_SETTINGS, name, Edit::Put(json!(record)), Precondition::default()).await?;
        } else {
            self.store.save(Scope::Global, name, &record).await?;
        }

        let details = format!("saved the settings of the collection {name}");
        self.audit.record(by, "collection.update", details, &[("collection", name)]).await;
        Ok(self.store.caught_up().await?)
    }

    /// Replaces the settings with those of a record from a backup; `None` resets them. Returns whether they differed.
    #[doc(hidden)]
    pub async fn restore(&self, by: &Caller, name: &str, record: Option<&Value>) -> Result<bool, AccountError> {
        // `ttl` is refused as a mistake for `ttl_ms`. Other unknown fields may come from a later release.
        if record.is_some_and(|record| SettingsRecord::deserialize(record).is_err() || record.get("ttl").is_some()) {
            return Err(Refusal::invalid("value", "settings have the object `indexes` and the number `ttl_ms`").into());
        }

        let saved = record.map(settings_of).unwrap_or_default();
        let schema = match record.and_then(|record| record.get(SCHEMA)) {
            None => None,
            Some(Value::String(text)) => Some(text.as_str()),
            Some(_) => return Err(Refusal::invalid("value", "`schema` is JSON in a string").into()),
        };

        let settings_differ = self.find_damage(name).await? || self.get(name).await? != saved;
        if settings_differ {
            self.put(by, name, saved).await?;
        }
        let schema_differs = self.save_schema(by, name, schema).await?;
        Ok(settings_differ || schema_differs)
    }

    /// Refuses a further record once [`RECORDS_MAX`] collections have settings.
    fn check_room(&self, name: &str) -> Result<(), Refusal> {
        let directory = self.store.directory();
        let all = directory.documents(COLLECTION_SETTINGS);
        if all.len() < RECORDS_MAX || all.contains_key(name) {
            return Ok(());
        }

        // A record remains after its settings are reset, and then does not count.
        if all.values().filter(|record| has_settings(record)).count() < RECORDS_MAX {
            return Ok(());
        }
        Err(Refusal::TooMany { kind: "collections with settings", max: RECORDS_MAX })
    }

    /// Whether the record is damaged. This reads the record itself, because the directory lacks a damaged one.
    async fn find_damage(&self, name: &str) -> Result<bool, AccountError> {
        let Ok(id) = DocumentId::new(Scope::Global, COLLECTION_SETTINGS, name) else { return Ok(false) };
        let handle = self.store.handle();

        // A damaged document can lose its name, so any damaged document may be this record.
        let queried = id.clone();
        let may_exist =
            handle.query(move |engine, _| engine.heads(&queried).is_some() || !engine.damaged(0, 1).is_empty());
        if !may_exist.await? {
            self.remember_unset(name);
            return Ok(false);
        }

        match Handle::read_waiting(BusyWait::Bounded, || handle.read(id.clone(), false)).await? {
            Err(ReadError::Unreadable) => return Ok(true),
            // A busy engine has said nothing about the record.
            Err(ReadError::Busy) => return Err(ReadError::Busy.into()),
            Err(ReadError::NotFound | ReadError::Gone { .. }) => self.remember_unset(name),
            // The record may have healed just now, so wait until the directory has it.
            Ok(_) if self.store.follower().has_loaded_all() => self.store.caught_up().await?,
            Ok(_) | Err(_) => {}
        }
        Ok(false)
    }

    fn remember_unset(&self, name: &str) {
        let mut unset = self.unset.lock().unwrap_or_else(PoisonError::into_inner);
        // The set is only a cache: a forgotten name costs one more lookup.
        if unset.len() >= RECORDS_MAX {
            unset.clear();
        }
        unset.insert(name.to_owned());
    }
}

impl TypedRecord for SettingsRecord {
    const COLLECTION: &'static str = COLLECTION_SETTINGS;
}

fn check(name: &str, CollectionSettings { indexes, ttl }: &CollectionSettings) -> Result<(), Refusal> {
    if !is_label(name, COLLECTION_BYTES_MAX) || name.starts_with(OWN_COLLECTIONS) {
        Err(Refusal::invalid("name", "only the collections of users have settings"))
    } else if indexes.len() > INDEXES_MAX {
        Err(Refusal::invalid("indexes", format!("a collection has at most {INDEXES_MAX} indexes")))
    } else if indexes.iter().any(|field| field.len() > FIELD_BYTES_MAX) {
        Err(Refusal::invalid("indexes", format!("the name of a field has at most {FIELD_BYTES_MAX} bytes")))
    } else if ttl.is_some_and(|ttl| !(TTL_MIN..=TTL_MAX).contains(&ttl)) {
        Err(Refusal::invalid("ttl", "choose a duration from 1s to 3650d"))
    } else {
        Ok(())
    }
}

fn has_settings(record: &Value) -> bool {
    record[SCHEMA].is_string() || settings_of(record) != CollectionSettings::default()
}

fn settings_of(record: &Value) -> CollectionSettings {
    let fields = record["indexes"].as_object().into_iter().flatten().map(|(field, _)| field.clone());
    CollectionSettings { indexes: fields.take(INDEXES_MAX).collect(), ttl: ttl_of(record) }
}

fn ttl_of(record: &Value) -> Option<Duration> {
    let ttl = Duration::from_millis(record["ttl_ms"].as_u64()?);
    (ttl >= TTL_MIN).then_some(ttl)
}

#[cfg(test)]
mod tests {
    use knot_engine::Wall;

    use super::*;
    use crate::accounts::{Accounts, PasswordCost, Passwords};

    #[tokio::test]
    async fn a_stopped_node_is_not_taken_for_missing_settings() {
        let (handle, commands, _) = Handle::new();
        drop(commands);
        let passwords = Passwords::new(PasswordCost { memory_kib: 8, passes: 1 }, true).unwrap();
        let accounts = Accounts::new(handle, passwords, Arc::new(|| Wall(0)), &[0; 32], "gb");
        let collections = Collections::new(accounts.store(), accounts.audit());

        assert!(collections.are_damaged("notes").await.is_err());
        assert!(collections.default_ttl("notes").await.is_err());
    }
}
