//! Applies changed records to the [`Directory`] as their kinds declare, and tells open streams when rights may have
//! changed.
//!
//! The directory is the in-memory index of records, and a [`Kind`] describes one system collection. A *stream* is a
//! long-lived reader, such as a change feed or the session of a leaf. `rights().note` makes the streams of one user, or
//! of all users, check their rights again.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use knot_engine::documents::{DocumentId, Scope};
use knot_node::handle::Handle;
use serde_json::Value;

use super::collections::{PASSWORDS, SHARES, TOKENS};
use super::directory::Directory;
use super::kind::{Kind, Kinds};
use super::share::Receiver;
use super::token::OWNER;
use crate::clock::Clock;
use crate::defects::{Defects, planted};
use crate::records::follower::{LoadPhase, RecordIndex};
use crate::records::store::RecordStore;

/// The longest time between two looks at the clock, which can jump.
const CLOCK_INTERVAL: Duration = Duration::from_secs(1);

/// The only writer of the [`Directory`].
#[derive(Debug)]
pub(crate) struct Indexer {
    kinds: Kinds,
    handle: Handle,
    own_scope: Scope,
    clock: Arc<Clock>,
    defects: Defects,
    directory: RwLock<Directory>,
    /// The ids of the users whose credentials have changed since maintenance last looked. The number of users bounds
    /// it.
    changed_passwords: Mutex<BTreeSet<String>>,
}

impl RecordIndex for Indexer {
    fn collections(&self, phase: LoadPhase) -> Vec<(Scope, &'static str)> {
        let is_deferred = phase == LoadPhase::Deferred;
        let kinds = || self.kinds.iter().filter(|kind| kind.is_indexed() && kind.is_deferred == is_deferred);

        let global = kinds().map(|kind| (Scope::Global, kind.collection));
        let zonal = kinds().filter(|kind| kind.is_zonal).map(|kind| (self.own_scope.clone(), kind.collection));
        global.chain(zonal).collect()
    }

    fn is_indexed(&self, id: &DocumentId) -> bool {
        self.kinds.get(id.collection()).is_some_and(|kind| kind.is_indexed_in(id.scope(), &self.own_scope))
    }

    fn apply(&self, id: &DocumentId, value: Option<Value>) {
        let Some(kind) = self.kinds.get(id.collection()) else { return };
        planted!(self.defects, NamesByArrival, let value = self.claimed_on_arrival(id.key(), value));
        planted!(self.defects, DeletedSpaceReturns, let value = undeleted_space(value));

        let shared_before = self.directory().shared_through(kind.collection, id.key());
        kind.apply(&mut self.directory_mut(), id.key(), value.as_ref());
        self.trigger_rights_check(kind, id.key(), value.as_ref());

        // A change of a share or of its giver also changes the rights of the receiver.
        let shared_after = self.directory().shared_through(kind.collection, id.key());
        for (receiver, _) in shared_before.symmetric_difference(&shared_after) {
            match receiver {
                Receiver::User(user) => self.handle.rights().note(Some(user)),
                // The directory does not list the users of a group, so all streams check their rights.
                Receiver::Group(_) => self.handle.rights().note(None),
            }
        }
    }

    fn on_unindexed_change(&self, id: &DocumentId) {
        if id.collection() == PASSWORDS {
            self.changed_passwords().insert(id.key().to_owned());
        }

        // A record of an indexed kind arrives here if it is in a scope that the directory ignores.
        if let Some(kind) = self.kinds.get(id.collection()).filter(|kind| !kind.is_indexed()) {
            self.trigger_rights_check(kind, id.key(), None);
        }
    }

    /// Only tokens and shares: other indexed records are marked as deleted, so they are never purged.
    fn purgeable(&self) -> Vec<DocumentId> {
        let directory = self.directory();
        let tokens = directory.tokens().map(|token| (TOKENS, &token.id));
        let names = tokens.chain(directory.shares().ids().map(|id| (SHARES, id)));
        names.filter_map(|(collection, key)| DocumentId::new(Scope::Global, collection, key).ok()).collect()
    }

    fn forget(&self, purged: &[DocumentId]) {
        for id in purged {
            if let Some(kind) = self.kinds.get(id.collection()) {
                kind.apply(&mut self.directory_mut(), id.key(), None);
            }
        }
        self.handle.rights().note(None);
    }
}

impl Indexer {
    pub(crate) fn new(kinds: Kinds, records: &RecordStore, clock: &Arc<Clock>, defects: &Defects) -> Self {
        Self {
            kinds,
            handle: records.handle().clone(),
            own_scope: Scope::Zone(records.zone().into()),
            clock: clock.clone(),
            defects: defects.clone(),
            directory: RwLock::default(),
            changed_passwords: Mutex::default(),
        }
    }

    /// Tells the directory the time, by which sign-ons lapse. It never ends.
    pub(super) async fn follow_clock(&self) {
        loop {
            let now = self.clock.now();
            if self.directory_mut().set_time(now) {
                self.handle.rights().note(None);
            }

            let next_lapse = self.directory().sign_ons().next_lapse();
            let until_lapse = next_lapse.map_or(Duration::MAX, |at| Duration::from_millis(at.abs_diff(now)));
            tokio::time::sleep(until_lapse.min(CLOCK_INTERVAL)).await;
        }
    }

    pub(super) fn directory(&self) -> RwLockReadGuard<'_, Directory> {
        self.directory.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn changed_passwords(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.changed_passwords.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes the open streams of the record's owner check their rights, or all streams if the owner is unknown.
    fn trigger_rights_check(&self, kind: &Kind, key: &str, value: Option<&Value>) {
        if !kind.affects_rights {
            return;
        }

        let mut owner = kind.owner.user(key, value);
        if owner.is_none() && kind.collection == TOKENS {
            // A token with grants names its user in another field.
            owner = value.and_then(|token| token[OWNER].as_str());
        }
        self.handle.rights().note(owner);
    }

    fn directory_mut(&self) -> RwLockWriteGuard<'_, Directory> {
        self.directory.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Planted bug: dates a user's name claim from the record's first arrival.
    fn claimed_on_arrival(&self, id: &str, mut value: Option<Value>) -> Option<Value> {
        if let Some(Value::Object(user)) = &mut value {
            let known = self.directory().user(id).map(|user| user.username_at);
            user.insert("username_at".to_owned(), known.unwrap_or_else(|| self.clock.now()).into());
        }
        value
    }
}

/// Planted bug: ignores the deletion of a space.
fn undeleted_space(mut value: Option<Value>) -> Option<Value> {
    if let Some(Value::Object(record)) = &mut value
        && record.contains_key("space_id")
    {
        record.remove("deleted_at");
    }
    value
}
