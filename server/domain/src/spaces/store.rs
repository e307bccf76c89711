//! Finds and writes the records of spaces, with their stubs and audit entries.
//!
//! A *resident* space has its record only in its zone. Other zones see its *stub*, a global record with the owner and
//! the zone.

use std::sync::Arc;

use knot_engine::documents::Scope;
use knot_node::handle::Stopped;
use knot_spaces::index::{SPACE_STUBS, Stub, with_outdated_stubs};
use knot_spaces::record::{SPACES, SpaceRecord, Wanted};
use serde_json::{Value, json};

use super::access::{Access, Found, find};
use super::index::space_index;
use super::local::LocalServer;
use super::servers::Servers;
use crate::accounts::rights::{self, GUESTS_ADMITTED_BY};
use crate::accounts::store::IndexedStore;
use crate::accounts::{AccountError, Caller, Refusal};
use crate::audit::{AuditEntry, AuditLog};
use crate::clock::Clock;
use crate::records::fields::text;
use crate::records::{self, is_deleted};

/// What operations, streams and the reconciliation loop have in common. Its writes check no permissions.
pub(super) struct SpaceStore {
    store: Arc<IndexedStore>,
    clock: Arc<Clock>,
    audit: AuditLog,
    local: Arc<LocalServer>,
}

impl SpaceStore {
    pub(super) fn new(
        store: &Arc<IndexedStore>,
        clock: &Arc<Clock>,
        audit: &AuditLog,
        local: &Arc<LocalServer>,
    ) -> Self {
        Self { store: store.clone(), clock: clock.clone(), audit: audit.clone(), local: local.clone() }
    }

    pub(super) async fn servers(&self) -> Result<Servers, Stopped> {
        Servers::load(self.store.handle(), &self.local).await
    }

    /// Fails unless the space exists, this server stores it, and the caller may see it.
    pub(super) async fn accessible(&self, by: &Caller, id: &str) -> Result<(SpaceRecord, Access), AccountError> {
        let found = find(by, &self.store.directory(), id)?;
        match found {
            Found::Here(record, _) if record.wanted == Wanted::Deleted => Err(Refusal::Unknown("space").into()),
            Found::Here(record, access) => Ok((*record, access)),
            Found::Away(stub) => {
                let urls = self.servers().await?.urls_in(&stub.zone);
                Err(AccountError::Elsewhere { zone: stub.zone, urls })
            }
        }
    }

    pub(super) async fn write(&self, record: &SpaceRecord) -> Result<(), AccountError> {
        self.patch(record, |settled| records::patch(settled, record)).await?;
        self.write_stub(record).await
    }

    /// Writes the merge patch that `change` computes from the space's document, if it returns one.
    pub(super) async fn patch(
        &self,
        record: &SpaceRecord,
        change: impl FnOnce(&Value) -> Option<Value>,
    ) -> Result<(), AccountError> {
        let stored = self.store.read_in(record.scope(), SPACES, &record.id).await?.unwrap_or_else(|| json!({}));
        let Some(patch) = change(&rights::settled(SPACES, &stored)) else { return Ok(()) };
        let patch = rights::deciding(&self.store, SPACES, &stored, patch).finish();
        Ok(self.store.merge_in(record.scope(), SPACES, &record.id, patch).await?)
    }

    /// Brings the global stub of a resident space in line with its record.
    pub(super) async fn write_stub(&self, record: &SpaceRecord) -> Result<(), AccountError> {
        if !record.resident {
            return Ok(());
        }
        if record.wanted != Wanted::Deleted {
            return Ok(self.store.save(Scope::Global, &record.id, &Stub::of(record)).await?);
        }

        if self.store.read(SPACE_STUBS, &record.id).await?.as_ref().is_some_and(is_deleted) {
            return Ok(());
        }
        Ok(self.store.merge(SPACE_STUBS, &record.id, json!({"deleted_at": self.clock.now()})).await?)
    }

    /// Rewrites outdated stubs. A record and its stub are two writes, so a crash or a merge can separate them.
    pub(super) async fn repair_stubs(&self) -> Result<(), AccountError> {
        let outdated: Vec<SpaceRecord> = with_outdated_stubs(space_index(&self.store.directory())).cloned().collect();
        for record in outdated {
            self.write_stub(&record).await?;
        }
        Ok(())
    }

    /// Stores whether the record's owner admits guests.
    pub(super) async fn write_guest_choice(&self, record: &SpaceRecord, admits: bool) -> Result<(), AccountError> {
        let wanted = if admits { record.user_id.as_str() } else { "" };
        self.patch(record, |_| Some(json!({GUESTS_ADMITTED_BY: wanted}))).await
    }

    /// Erases all audiences and own ports, so that a former owner's choices do not return with the space.
    pub(super) async fn close_web_ports(&self, record: &SpaceRecord) -> Result<(), AccountError> {
        for field in ["web_ports", "own_ports"] {
            self.patch(record, |settled| settled[field].is_object().then(|| json!({field: null}))).await?;
        }
        Ok(())
    }

    pub(super) async fn admits_guests(&self, record: &SpaceRecord) -> Result<bool, AccountError> {
        Ok(!record.user_id.is_empty() && self.admitted_by(record).await? == record.user_id)
    }

    async fn admitted_by(&self, record: &SpaceRecord) -> Result<String, AccountError> {
        let stored = self.store.read_in(record.scope(), SPACES, &record.id).await?;
        Ok(stored.map(|value| text(&rights::settled(SPACES, &value), GUESTS_ADMITTED_BY)).unwrap_or_default())
    }

    pub(super) async fn audit(&self, by: &Caller, event: &'static str, details: String, record: &SpaceRecord) {
        self.audit.record(by, event, disclosed(event, details, record), &[("space_id", &record.id)]).await;
    }

    /// Audits an action of the server itself. `when` is in Unix milliseconds.
    pub(super) async fn audit_system(
        &self,
        event: &str,
        when: i64,
        details: String,
        record: &SpaceRecord,
    ) -> Result<(), AccountError> {
        let details = disclosed(event, details, record);
        let entry = AuditEntry::system(&record.id, event, when, details, &[("space_id", &record.id)]);
        Ok(self.audit.record_system(&entry).await?)
    }
}

/// The audit log is global, so it omits details of resident spaces.
fn disclosed(event: &str, details: String, record: &SpaceRecord) -> String {
    if record.resident { format!("{event} of a space in {}", record.zone) } else { details }
}
