//! What users have chosen for a space beyond its [`SpaceRecord`]: its own web ports, who opens the template's, and a
//! postponed stop.
//!
//! These are further fields of the record's document, which earlier releases keep without reading them. Each choice is
//! one string, so a merge picks one of two concurrent choices and never mixes their parts. A choice names the owner or
//! the start that it was made for, and counts for no other.

use std::collections::BTreeMap;

use knot_records::audience::Audience;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::record::SpaceRecord;

/// A stop can be postponed to at most this long from now.
pub const POSTPONEMENT_MS_MAX: i64 = 24 * 3_600_000;
/// How many web ports an owner can open beside those of the template.
pub const OWN_PORTS_MAX: usize = 16;

/// The merge patch that stores who may open a web port.
#[must_use]
pub fn audience_patch(audience: Audience, record: &SpaceRecord, port: u16) -> Value {
    json!({"web_ports": {port.to_string(): format!("{} {}", audience.name(), record.user_id)}})
}

/// A web port that the owner has opened, and that the template does not name. It is always private.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnPort {
    pub port: u16,
    /// Whether the application speaks TLS.
    pub has_tls: bool,
}

impl OwnPort {
    /// The merge patch that stores this choice.
    #[must_use]
    pub fn patch(self, record: &SpaceRecord) -> Value {
        let protocol = if self.has_tls { "https" } else { "http" };
        json!({"own_ports": {self.port.to_string(): format!("{protocol} {}", record.user_id)}})
    }

    /// The merge patch that closes the port.
    #[must_use]
    pub fn removal(self) -> Value {
        json!({"own_ports": {self.port.to_string(): null}})
    }
}

/// No auto-stop ends the run before a given time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Postponement {
    /// Unix milliseconds.
    pub until: i64,
    /// Only a user with Manage Spaces can run a space beyond its schedule.
    pub covers_schedule: bool,
}

impl Postponement {
    /// The merge patch that stores this choice.
    #[must_use]
    pub fn patch(self, record: &SpaceRecord) -> Value {
        json!({"postponed": format!("{} {} {}", record.generation, self.until, self.covers_schedule)})
    }
}

/// The choices as the record's document stores them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Choices {
    /// `AUDIENCE OWNER`, by port.
    web_ports: BTreeMap<String, String>,
    /// `PROTOCOL OWNER`, by port.
    own_ports: BTreeMap<String, String>,
    /// `GENERATION UNTIL COVERS_SCHEDULE`.
    postponed: String,
}

impl Choices {
    /// The audience that was chosen for a port. A choice of a former owner does not open the new owner's port.
    pub(crate) fn audience(&self, record: &SpaceRecord, port: u16) -> Option<Audience> {
        let (name, owner) = self.web_ports.get(&port.to_string())?.split_once(' ')?;
        if owner != record.user_id {
            return None;
        }
        Audience::named(name)
    }

    /// The ports that the record's owner has opened, in ascending order.
    pub(crate) fn own_ports(&self, record: &SpaceRecord) -> Vec<OwnPort> {
        let mut ports = Vec::new();
        for (port, choice) in &self.own_ports {
            if let Ok(port) = port.parse()
                && let Some((protocol, owner)) = choice.split_once(' ')
                && owner == record.user_id
            {
                ports.push(OwnPort { port, has_tls: protocol == "https" });
            }
        }
        ports.sort_by_key(|own| own.port);
        ports
    }

    /// The postponement that was chosen for the record's generation.
    pub(crate) fn postponement(&self, record: &SpaceRecord) -> Option<Postponement> {
        let choice = self.postponed.strip_prefix(&format!("{} ", record.generation))?;
        let (until, covers_schedule) = choice.split_once(' ')?;
        Some(Postponement { until: until.parse().ok()?, covers_schedule: covers_schedule.parse().ok()? })
    }
}
