//! The in-memory index of spaces and their servers.
//!
//! The *record* of a space says what users want, and a *report* what one server has observed. The *notes* beside a
//! report hold the ports, the last failure and the planned auto-stop. A *generation* numbers one start of a space. A
//! *resident* space has its record only in its zone. Other zones see its *stub*, a global record with the owner and the
//! zone.

use std::collections::BTreeMap;

use knot_records::audience::Audience;
pub use knot_records::collections::SERVERS;
use knot_records::records;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::agent::Reports;
use super::choices::{Choices, OwnPort, Postponement};
use super::notes::{Failure, Notes};
use super::record::{Report, SPACE_STATES, SPACES, SpaceRecord, Wanted};
use crate::templates::{Platform, TEMPLATES, Template};

/// [`Stub`]s by space id.
pub const SPACE_STUBS: &str = "knot.space-stubs";
/// The field of a record in [`SERVERS`] by which other servers recognize that server's admin token.
#[doc(hidden)]
pub const ADMIN_TOKEN_DIGEST: &str = "admin_token_digest";

/// The globally replicated part of a zone-resident space.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Stub {
    /// The same id as in the zone's record.
    pub space_id: String,
    /// The owner, so that quotas count the space in every zone.
    pub user_id: String,
    /// The zone that stores the record.
    pub zone: String,
}

impl Stub {
    /// The stub that should exist for this record.
    #[must_use]
    pub fn of(record: &SpaceRecord) -> Self {
        Self { space_id: record.id.clone(), user_id: record.user_id.clone(), zone: record.zone.clone() }
    }
}

/// A server's self-description, written only by that server. Times are Unix milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Facts {
    /// When the server process began hosting.
    pub started_at: i64,
    /// One of [`Platform::NAMES`]; empty without a runtime.
    pub platform: String,
    /// The runtime's name and version, such as `Podman 4.3.1`.
    pub runtime: String,
    /// Why there is no runtime.
    pub missing: String,
    /// Live documents in all of its scopes. It republishes sizes after a change of a tenth, at most every ten minutes.
    pub documents: u64,
    /// The size of the files in its data directory.
    pub bytes: u64,
    /// When the server took these measurements.
    pub at: i64,
}

impl Facts {
    /// `None` without a runtime, or for a platform that this release does not know.
    #[must_use]
    pub fn platform(&self) -> Option<Platform> {
        Platform::named(&self.platform)
    }
}

/// The records, reports, stubs and server facts that this server holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Known {
    records: BTreeMap<String, SpaceRecord>,
    reports: Reports,
    /// The notes beside each report, by space id and then by server id.
    notes: BTreeMap<String, BTreeMap<String, Notes>>,
    deleted_templates: BTreeMap<String, Template>,
    /// The choices by space id. Defaults are omitted.
    choices: BTreeMap<String, Choices>,
    stubs: BTreeMap<String, Stub>,
    servers: BTreeMap<String, Facts>,
    /// By server id. Earlier releases publish none.
    admin_token_digests: BTreeMap<String, String>,
}

impl Known {
    /// Indexes a document's current value, or removes it for `None`.
    pub fn apply(&mut self, collection: &str, key: &str, value: Option<&Value>) {
        match collection {
            SPACES => self.set_record(key, value),
            SPACE_STATES => self.set_report(key, value),
            TEMPLATES => self.set_template(key, value),
            SPACE_STUBS => self.set_stub(key, value),
            SERVERS => self.set_server(key, value),
            _ => {}
        }
    }

    /// All records by space id, including those of deleted spaces.
    #[must_use]
    pub fn records(&self) -> &BTreeMap<String, SpaceRecord> {
        &self.records
    }

    fn set_record(&mut self, key: &str, value: Option<&Value>) {
        let record = value.map(|value| SpaceRecord { id: key.to_owned(), ..SpaceRecord::read(value) });
        set(&mut self.records, key, record);

        let choices = value.map(records::read::<Choices>);
        set(&mut self.choices, key, choices.filter(|choices| *choices != Choices::default()));
    }

    fn set_template(&mut self, key: &str, value: Option<&Value>) {
        let deleted = value.filter(|value| records::is_deleted(value)).map(Template::read);
        set(&mut self.deleted_templates, key, deleted.map(|template| Template { id: key.to_owned(), ..template }));
    }

    fn set_server(&mut self, key: &str, value: Option<&Value>) {
        set(&mut self.servers, key, value.map(records::read));

        let digest = value.and_then(|value| value[ADMIN_TOKEN_DIGEST].as_str());
        set(&mut self.admin_token_digests, key, digest.map(str::to_owned));
    }

    fn set_stub(&mut self, key: &str, value: Option<&Value>) {
        let stub = value.filter(|value| !records::is_deleted(value)).map(records::read::<Stub>);
        set(&mut self.stubs, key, stub.map(|stub| Stub { space_id: key.to_owned(), ..stub }));
    }

    fn set_report(&mut self, key: &str, value: Option<&Value>) {
        let Some((space_id, node_id)) = key.split_once('.') else { return };
        let report = value.map(|value| Report { node_id: node_id.to_owned(), ..Report::read(value) });
        set_nested(&mut self.reports, space_id, node_id, report);
        set_nested(&mut self.notes, space_id, node_id, value.map(Notes::read));
    }

    /// A deleted template, as it was last saved. Its spaces still use it.
    #[must_use]
    pub fn deleted_template(&self, id: &str) -> Option<&Template> {
        self.deleted_templates.get(id)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn audience(&self, record: &SpaceRecord, port: u16) -> Audience {
        self.choices.get(&record.id).and_then(|choices| choices.audience(record, port)).unwrap_or_default()
    }

    #[doc(hidden)]
    #[must_use]
    pub fn own_ports(&self, record: &SpaceRecord) -> Vec<OwnPort> {
        self.choices.get(&record.id).map(|choices| choices.own_ports(record)).unwrap_or_default()
    }

    #[doc(hidden)]
    #[must_use]
    pub fn admin_token_digest(&self, node_id: &str) -> Option<&str> {
        self.admin_token_digests.get(node_id).map(String::as_str)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn postponement(&self, record: &SpaceRecord) -> Option<Postponement> {
        self.choices.get(&record.id)?.postponement(record)
    }

    /// The notes of the assigned server.
    #[must_use]
    pub fn notes(&self, record: &SpaceRecord) -> Option<&Notes> {
        self.notes.get(&record.id)?.get(&record.node_id)
    }

    /// Since when the space's node has not responded to its scheduler, in Unix milliseconds.
    ///
    /// The report of such a space says "starting", although its container may run.
    #[doc(hidden)]
    #[must_use]
    pub fn node_silent_since(&self, record: &SpaceRecord) -> Option<i64> {
        self.notes(record).map(|notes| notes.silent_since).filter(|since| *since > 0)
    }

    /// The last failure on each server that has noted one, with the server's id.
    pub fn failures(&self, space_id: &str) -> impl Iterator<Item = (&str, &Failure)> {
        let notes = self.notes.get(space_id).into_iter().flatten();
        notes.filter_map(|(node_id, notes)| Some((node_id.as_str(), notes.last_failure.as_ref()?)))
    }

    /// Whether a container of the space may have run on any server.
    #[must_use]
    pub fn has_run(&self, space_id: &str) -> bool {
        let Some(reports) = self.reports.get(space_id) else { return false };
        let Some(notes) = self.notes.get(space_id) else { return false };
        reports.iter().any(|(node_id, report)| notes.get(node_id).is_none_or(|notes| notes.has_run(report)))
    }

    /// All reports, including those of servers that ran a space earlier.
    #[must_use]
    pub fn reports(&self) -> &Reports {
        &self.reports
    }

    /// The report of the assigned server.
    #[must_use]
    pub fn report(&self, record: &SpaceRecord) -> Option<&Report> {
        self.reports.get(&record.id)?.get(&record.node_id)
    }

    /// The highest generation that any server has reported for the space; 0 if none has.
    #[must_use]
    pub fn last_generation(&self, space_id: &str) -> u64 {
        let reports = self.reports.get(space_id).into_iter().flatten();
        reports.map(|(_, report)| report.generation).max().unwrap_or_default()
    }

    /// Whether a concurrent start reached a higher generation.
    #[must_use]
    pub fn is_overtaken(&self, record: &SpaceRecord) -> bool {
        self.last_generation(&record.id) > record.generation
    }

    /// Spaces resident in other zones.
    pub fn stubs(&self) -> impl Iterator<Item = &Stub> {
        self.stubs.values().filter(|stub| !self.records.contains_key(&stub.space_id))
    }

    /// Finds a space that is resident in another zone. `None` if this server holds its record.
    #[must_use]
    pub fn stub(&self, space_id: &str) -> Option<&Stub> {
        if self.records.contains_key(space_id) {
            return None;
        }
        self.stubs.get(space_id)
    }

    /// What the server with this id last published about itself.
    #[must_use]
    pub fn server(&self, node_id: &str) -> Option<&Facts> {
        self.servers.get(node_id)
    }
}

/// The resident spaces whose stub is missing or differs, or remains after the space was deleted.
pub fn with_outdated_stubs(known: &Known) -> impl Iterator<Item = &SpaceRecord> {
    known.records.values().filter(|record| record.resident).filter(|record| {
        let stub = known.stubs.get(&record.id);
        match record.wanted {
            Wanted::Deleted => stub.is_some(),
            Wanted::Running | Wanted::Stopped => stub != Some(&Stub::of(record)),
        }
    })
}

/// Calls [`set`] on an inner map, and removes that map once it is empty.
fn set_nested<T>(map: &mut BTreeMap<String, BTreeMap<String, T>>, outer: &str, inner: &str, value: Option<T>) {
    let values = map.entry(outer.to_owned()).or_default();
    set(values, inner, value);
    if values.is_empty() {
        map.remove(outer);
    }
}

/// Inserts the value, or removes the key for `None`.
fn set<T>(map: &mut BTreeMap<String, T>, key: &str, value: Option<T>) {
    match value {
        Some(value) => map.insert(key.to_owned(), value),
        None => map.remove(key),
    };
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_stub_is_seen_where_the_space_itself_is_not() {
        let mut known = Known::default();
        known.apply(SPACE_STUBS, "s1", Some(&json!({"user_id": "ann", "zone": "gb"})));
        assert_eq!(known.stub("s1").map(|stub| stub.zone.as_str()), Some("gb"));
        known.apply(SPACES, "s1", Some(&json!({"name": "web", "resident": true, "zone": "gb"})));
        assert_eq!((known.stub("s1"), known.stubs().count()), (None, 0));
        assert_eq!(known.records()["s1"].id, "s1");
        known.apply(SPACES, "s1", None);
        known.apply(SPACE_STUBS, "s1", Some(&json!({"user_id": "ann", "zone": "gb", "deleted_at": 7})));
        assert_eq!(known, Known::default());
    }

    #[test]
    fn a_stub_is_outdated_until_it_matches_its_space() {
        let mut known = Known::default();
        for (collection, value, outdated) in [
            (SPACES, json!({"user_id": "ann", "zone": "gb"}), 0),
            (SPACES, json!({"user_id": "ann", "zone": "gb", "resident": true}), 1),
            (SPACE_STUBS, json!({"user_id": "bob", "zone": "gb"}), 1),
            (SPACE_STUBS, json!({"user_id": "ann", "zone": "gb"}), 0),
            (SPACES, json!({"user_id": "ann", "zone": "gb", "resident": true, "deleted_at": 7}), 1),
            (SPACE_STUBS, json!({"deleted_at": 7}), 0),
        ] {
            known.apply(collection, "s1", Some(&value));
            assert_eq!(with_outdated_stubs(&known).count(), outdated, "{value}");
        }
    }

    #[test]
    fn server_facts_are_read_leniently() {
        let mut known = Known::default();
        known.apply(SERVERS, "n1", Some(&json!({"platform": "podman", "documents": "many", "started_at": 5})));
        known.apply(SERVERS, "n2", Some(&json!({"platform": "nomad"})));
        let server = known.server("n1").unwrap();
        assert_eq!((server.platform(), server.documents, server.started_at), (Some(Platform::Podman), 0, 5));
        assert_eq!(known.server("n2").unwrap().platform(), None);
    }
}
