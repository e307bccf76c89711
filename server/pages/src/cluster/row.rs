//! One server as Cluster Info shows it, in the table of servers and on its own page.
//!
//! A row has two sources. The engine knows the server's membership and connection. The server's own *report* has its
//! uptime, size and container runtime. The methods that end in `_text` return an empty string for an unknown value.

use std::collections::BTreeMap;
use std::time::Duration;

use knot_domain::spaces::Place;
use knot_engine::documents::Scope;
use knot_engine::membership::{ClockOffset, Member};
use knot_engine::{InSync, Instant, NodeId};
use knot_node::handle::ServerEngine;
use knot_node::links::{Links, Pipe};
use knot_routes::api::cluster::via;
use knot_routes::api::member_status::{EVICTED, status_name};
use knot_routes::api::sync::sync_state;

use crate::moment::{format_duration, milliseconds};
use crate::size::format_bytes;

/// A server counts as out of sync after this time. A shorter divergence is normal replication lag.
const BEHIND_AFTER: Duration = Duration::from_secs(2);
/// A larger clock offset triggers a warning.
const CLOCK_OFFSET_MAX: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct ServerRow {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) zone: String,
    pub(super) state: &'static str,
    /// `stopped` or `retired`, if the server has left.
    pub(super) left_as: Option<&'static str>,
    /// The time since the state changed.
    pub(super) since: Option<Duration>,
    pub(super) address: String,
    /// The remote address of the session, which can differ from the advertised `address`.
    pub(super) observed: String,
    pub(super) via: String,
    pub(super) rtt: Option<Duration>,
    clock: Option<ClockOffset>,
    pub(super) version: String,
    pub(super) is_me: bool,
    pub(super) sync: Option<InSync>,
    /// The documents that both servers hold, if they are in sync.
    shared_documents: Option<u64>,
    is_in_own_zone: bool,
    /// How long the data has differed, once that is [`BEHIND_AFTER`] or more.
    pub(super) differs_for: Option<Duration>,
    /// The server's report, and the number of its spaces.
    pub(super) place: Place,
    /// The time of rendering, in Unix milliseconds.
    now: i64,
}

impl ServerRow {
    /// Fills in what the engine knows. [`Self::with_report`] adds the rest.
    pub(super) fn new(engine: &ServerEngine, member: &Member, links: &Links, now: Instant) -> Self {
        let record = &member.record;
        let is_me = record.node == engine.me().record.node;
        let state = if engine.evicted().contains(&record.node) { EVICTED } else { status_name(member.status) };
        let left_as = match state {
            "left" if member.is_expected() => Some("stopped"),
            "left" => Some("retired"),
            _ => None,
        };

        let sync = if state == "alive" { sync_state(engine, record.node, links) } else { None };
        let differs_for = match sync {
            Some(InSync::No { since }) if now.since(since) >= BEHIND_AFTER => Some(now.since(since)),
            Some(InSync::No { .. } | InSync::Yes) | None => None,
        };
        let is_in_sync = sync.is_some() && differs_for.is_none();

        Self {
            id: record.node.to_string(),
            name: record.name.clone(),
            zone: record.zone.clone(),
            state,
            left_as,
            since: Some(now.since(member.since)),
            address: record.addresses.first().map(ToString::to_string).unwrap_or_default(),
            observed: engine.stream_to(record.node).and_then(|session| links.address(session)).unwrap_or_default(),
            via: path_to(engine, member, links),
            rtt: member.rtt,
            clock: member.clock,
            version: record.version.clone(),
            is_me,
            sync,
            shared_documents: is_in_sync.then(|| count_shared_documents(engine, &record.zone)),
            is_in_own_zone: record.zone == engine.me().record.zone,
            differs_for,
            place: Place::default(),
            now: 0,
        }
    }

    /// An evicted server without a member record.
    pub(super) fn unknown_evicted(node: &NodeId) -> Self {
        Self { id: node.to_string(), state: EVICTED, ..Self::default() }
    }

    pub(super) fn with_report(self, places: &BTreeMap<String, Place>, now: i64) -> Self {
        let place = places.get(&self.id).cloned().unwrap_or_default();
        Self { place, now, ..self }
    }

    pub(super) fn has_departed(&self) -> bool {
        matches!(self.state, "left" | EVICTED)
    }

    pub(super) fn uptime_text(&self) -> String {
        match &self.place.facts {
            Some(facts) if self.state == "alive" => {
                format_duration(Duration::from_millis(self.now.abs_diff(facts.started_at)))
            }
            Some(_) | None => String::new(),
        }
    }

    pub(super) fn size_text(&self) -> String {
        self.place.facts.as_ref().map(|facts| format_bytes(facts.bytes)).unwrap_or_default()
    }

    /// A server that is in sync has the documents that this one counts now. Its own report can be minutes old.
    pub(super) fn documents_text(&self) -> String {
        let reported = || self.place.facts.as_ref().map(|facts| facts.documents);
        self.shared_documents.or_else(reported).map(|count| count.to_string()).unwrap_or_default()
    }

    /// Says if [`Self::documents_text`] counts only the global documents, or comes from an earlier report.
    pub(super) fn documents_note(&self) -> String {
        match self.shared_documents {
            Some(_) if self.is_in_own_zone => String::new(),
            Some(_) => "global".to_owned(),
            None => self.report_age(),
        }
    }

    pub(super) fn report_age(&self) -> String {
        let Some(facts) = &self.place.facts else { return String::new() };
        let age_ms = self.now.saturating_sub(facts.at).max(0).unsigned_abs();
        format!("{} ago", format_duration(Duration::from_millis(age_ms)))
    }

    pub(super) fn runtime_text(&self) -> String {
        self.place.facts.as_ref().map(|facts| facts.runtime.clone()).unwrap_or_default()
    }

    pub(super) fn since_text(&self) -> String {
        self.since.map(format_duration).unwrap_or_default()
    }

    pub(super) fn rtt_text(&self) -> String {
        self.rtt.map(milliseconds).unwrap_or_default()
    }

    /// The clock offset, or its error bound if that is larger.
    pub(super) fn clock_text(&self) -> String {
        let Some(ClockOffset { ahead_ms, within, .. }) = self.clock else {
            return String::new();
        };
        let offset = Duration::from_millis(ahead_ms.unsigned_abs());
        if offset <= within {
            return format!("± {}", milliseconds(within));
        }

        let offset = if offset < Duration::from_secs(1) { milliseconds(offset) } else { format_duration(offset) };
        format!("{offset} {}", if ahead_ms > 0 { "ahead" } else { "behind" })
    }

    pub(super) fn is_clock_off(&self) -> bool {
        let Some(clock) = self.clock else { return false };
        Duration::from_millis(clock.ahead_ms.unsigned_abs()) > CLOCK_OFFSET_MAX + clock.within
    }

    pub(super) fn sync_text(&self) -> String {
        if self.is_me || self.sync.is_none() {
            return String::new();
        }
        match self.differs_for {
            Some(duration) => format!("out of sync for {}", format_duration(duration)),
            None => "yes".to_owned(),
        }
    }
}

/// Counts the documents of the scopes that both this server and the servers of `zone` hold.
fn count_shared_documents(engine: &ServerEngine, zone: &str) -> u64 {
    let own_zone = &engine.me().record.zone;
    let is_shared = |scope: &Scope| scope.is_held_in(zone) && scope.is_held_in(own_zone);
    engine.scopes().iter().filter(|held| is_shared(&held.scope)).map(|held| held.documents).sum()
}

/// Names the transports to a member, and the server that carries the circuit if there is one.
pub(super) fn path_to(engine: &ServerEngine, member: &Member, links: &Links) -> String {
    let link = engine.stream_to(member.record.node).and_then(|session| links.get(session));
    let path = via(link.map(|link| link.pipe), member.datagrams).unwrap_or_default();
    match link.map(|link| link.pipe) {
        Some(Pipe::Circuit { carrier }) => {
            let carrier = engine.member(&carrier).map(|member| member.record.name.clone()).unwrap_or_default();
            format!("{path} through {carrier}")
        }
        Some(Pipe::Tcp | Pipe::WebSocket) | None => path.to_owned(),
    }
}
