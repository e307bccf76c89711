//! What users see of a space besides its state: the reason, ports, last failure and coming stop.
//!
//! These come from the *report* of the server that runs the space, and from the *notes* that it stores beside the
//! report.

use std::sync::Arc;
use std::time::Duration;

use knot_spaces::auto_stop::StopCause;
use knot_spaces::notes::{Failure, PlannedStop, Published};
use knot_spaces::record::{Report, Shown, SpaceRecord, State, Wanted};

use super::access::is_web_port;
use super::index::{space_index, template_of};
use super::local::LocalServer;
use super::status::{coming_stop, lost_runtime, planned_stop};
use super::view::View;
use crate::accounts::Directory;
use crate::accounts::store::IndexedStore;
use crate::clock::Clock;
use crate::templates::Template;

/// The details of a [`View`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Condition {
    /// Why the space has this state: why it has failed, has stopped without a request, cannot be stopped or deleted,
    /// is unreachable although its server responds, or runs in a new container. Lower case, without a full stop.
    pub reason: Option<String>,
    /// The published ports of a running space.
    pub ports: Vec<OpenPort>,
    /// The latest failure, which remains after later starts. [`Failure::lines`] is empty unless the caller owns or
    /// manages the space.
    pub last_failure: Option<Failure>,
    /// The coming stop of a running space.
    pub auto_stop: Option<AutoStop>,
}

/// A port of a container that is reachable on its server, without a login.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct OpenPort {
    /// The label from the template's named ports; may be empty.
    pub name: String,
    /// The address, such as `knot1.example:32768`. A loopback address means that of the space's server.
    pub address: String,
    /// Set if the template's named ports call the service `http` or `https`.
    pub url: Option<String>,
    /// The port inside the container.
    pub container_port: u16,
    /// `tcp` or `udp`.
    pub protocol: String,
    /// Whether the port is open beyond the server's loopback.
    pub is_public: bool,
}

/// A stop that the limits of a space's template require.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AutoStop {
    /// Unix milliseconds. The server stops the space up to 5 s later.
    pub at: i64,
    /// The time until then.
    pub remaining: Duration,
    /// The limit that is reached first.
    pub cause: StopCause,
}

/// Explains the state of spaces.
pub(super) struct Conditions {
    store: Arc<IndexedStore>,
    clock: Arc<Clock>,
    local: Arc<LocalServer>,
}

impl Conditions {
    pub(super) fn new(store: &Arc<IndexedStore>, clock: &Arc<Clock>, local: &Arc<LocalServer>) -> Self {
        Self { store: store.clone(), clock: clock.clone(), local: local.clone() }
    }

    pub(super) fn describe(&self, view: &View) -> Condition {
        let directory = self.store.directory();
        Condition {
            reason: self.reason(&directory, view),
            ports: open_ports(&directory, view),
            last_failure: last_failure(&directory, view),
            auto_stop: self.coming_stop(&directory, &view.record),
        }
    }

    pub(super) fn auto_stop(&self, space_id: &str) -> Option<AutoStop> {
        let directory = self.store.directory();
        self.coming_stop(&directory, space_index(&directory).records().get(space_id)?)
    }

    /// The report of this start of a space, if it says that a container runs.
    pub(super) fn running_report(&self, space_id: &str, generation: u64) -> Option<Report> {
        let directory = self.store.directory();
        let known = space_index(&directory);
        let report = known.report(known.records().get(space_id)?)?;
        (report.generation == generation && report.state == State::Running).then(|| report.clone())
    }

    /// Why this run of a space ends, if a user or a limit of its template has asked for that.
    pub(super) fn why_stopped(&self, space_id: &str, generation: u64) -> Option<String> {
        let directory = self.store.directory();
        let record = space_index(&directory).records().get(space_id)?;
        if record.wanted != Wanted::Running || record.generation != generation {
            return Some("the space was stopped or restarted".to_owned());
        }

        let stop = planned_stop(&directory, record).filter(|stop| stop.is_due)?;
        Some(format!("the space was stopped because of {}", stop.cause.words()))
    }

    pub(super) fn has_any(&self) -> bool {
        let directory = self.store.directory();
        let known = space_index(&directory);
        known.stubs().next().is_some() || known.records().values().any(|record| record.wanted != Wanted::Deleted)
    }

    pub(super) fn count_assigned(&self) -> usize {
        let directory = self.store.directory();
        let records = space_index(&directory).records().values();
        records.filter(|record| record.node_id == self.local.node_id() && record.wanted != Wanted::Deleted).count()
    }

    pub(super) fn runtime_problem(&self) -> Option<String> {
        let directory = self.store.directory();
        let lost = lost_runtime(&self.local, &directory, self.local.node_id())?;

        let known = space_index(&directory);
        let assigned = known.records().values().filter(|record| record.node_id == self.local.node_id());
        let mut reports = assigned.filter_map(|record| known.report(record));
        let has_running_spaces = reports.any(|report| matches!(report.state, State::Running | State::Stopping));
        has_running_spaces.then_some(lost.reason)
    }

    fn reason(&self, directory: &Directory, view: &View) -> Option<String> {
        let record = &view.record;
        match &view.shown {
            Shown::Failed { error } => Some(error.clone()),
            Shown::Unreachable { .. } => {
                self.lost_runtime_reason(directory, record).or_else(|| silent_node(directory, record))
            }
            Shown::Deleting => self.lost_runtime_reason(directory, record).or_else(|| obstacle(directory, record)),
            Shown::Stopping => obstacle(directory, record).or_else(|| auto_stop_reason(directory, record)),
            Shown::Stopped => {
                let cause = || auto_stop_reason(directory, record).or_else(|| exit_reason(view));
                obstacle(directory, record).or_else(cause)
            }
            Shown::Starting => obstacle(directory, record),
            Shown::Running => replacement_reason(directory, view),
            Shown::Pending | Shown::Removed => None,
        }
    }

    fn lost_runtime_reason(&self, directory: &Directory, record: &SpaceRecord) -> Option<String> {
        let lost = lost_runtime(&self.local, directory, &record.node_id)?;
        Some(format!("its server cannot reach its container runtime: {}", lost.reason))
    }

    fn coming_stop(&self, directory: &Directory, record: &SpaceRecord) -> Option<AutoStop> {
        let PlannedStop { at, cause, .. } = coming_stop(directory, record)?;
        let remaining_ms = u64::try_from(at.saturating_sub(self.clock.now())).unwrap_or(0);
        Some(AutoStop { at, remaining: Duration::from_millis(remaining_ms), cause })
    }
}

/// What keeps the assigned server from starting, stopping or removing the space, if it has noted anything.
fn obstacle(directory: &Directory, record: &SpaceRecord) -> Option<String> {
    let notes = space_index(directory).notes(record)?;
    if notes.obstacle.is_empty() { None } else { Some(notes.obstacle.clone()) }
}

/// Which node of a scheduler does not respond, if the space is on such a node.
fn silent_node(directory: &Directory, record: &SpaceRecord) -> Option<String> {
    let is_silent = space_index(directory).node_silent_since(record).is_some();
    if is_silent { obstacle(directory, record) } else { None }
}

/// Why a scheduler has replaced the container since a user last started the space.
fn replacement_reason(directory: &Directory, view: &View) -> Option<String> {
    let notes = space_index(directory).notes(&view.record)?;
    if notes.replaced_in != view.report.as_ref()?.generation {
        return None;
    }
    Some(format!("it runs in a new container: {}", notes.last_failure.as_ref()?.reason))
}

fn auto_stop_reason(directory: &Directory, record: &SpaceRecord) -> Option<String> {
    let stop = planned_stop(directory, record).filter(|stop| stop.is_due)?;
    Some(format!("it was stopped because of {}", stop.cause.words()))
}

/// The reason for a space that has stopped although users want it to run.
fn exit_reason(view: &View) -> Option<String> {
    if view.record.wanted != Wanted::Running || view.report.is_none() {
        return None;
    }
    Some("its command ended with status 0: see its log; a shell needs `tty: true` in the template".to_owned())
}

/// The latest failure on any server.
fn last_failure(directory: &Directory, view: &View) -> Option<Failure> {
    let failures = space_index(directory).failures(&view.record.id).map(|(_, failure)| failure);
    let mut failure = failures.max_by_key(|failure| failure.generation)?.clone();

    // The lines are from the container's log, which a share alone does not open.
    if !view.may_change {
        failure.lines.clear();
    }
    Some(failure)
}

/// The published ports of a running space.
fn open_ports(directory: &Directory, view: &View) -> Vec<OpenPort> {
    let Some(notes) = space_index(directory).notes(&view.record) else { return Vec::new() };
    let describes_container = view.report.as_ref().is_some_and(|report| report.container_id == notes.ports_of);
    if view.shown != Shown::Running || !describes_container {
        return Vec::new();
    }

    let template = template_of(directory, &view.record);
    let host = if notes.host.is_empty() { &view.server } else { &notes.host };
    notes.ports.iter().map(|port| open_port(port, host, template)).collect()
}

fn open_port(port: &Published, host: &str, template: Option<&Template>) -> OpenPort {
    let ip = port.ip.parse::<std::net::IpAddr>().ok();
    let address = match ip {
        Some(ip) => std::net::SocketAddr::new(ip, port.port).to_string(),
        None => format!("{host}:{}", port.port),
    };

    let mut named = template.into_iter().flat_map(|template| &template.ports);
    let named = named.find(|named| named.port == port.container_port && port.protocol == "tcp");
    let web = named.filter(|named| is_web_port(named));
    OpenPort {
        name: named.map(|named| named.name.clone()).unwrap_or_default(),
        url: web.map(|named| format!("{}://{address}/", named.protocol)),
        address,
        container_port: port.container_port,
        protocol: port.protocol.clone(),
        is_public: !ip.is_some_and(|ip| ip.is_loopback()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::templates::Port;

    #[test]
    fn only_a_port_on_loopback_is_not_public() {
        let ports = vec![Port { name: "Web".to_owned(), port: 80, protocol: "https".to_owned() }];
        let template = Template { ports, ..Template::default() };
        for (ip, url, is_public) in [
            ("", "https://knot1.example:8080/", true),
            ("10.0.0.5", "https://10.0.0.5:8080/", true),
            ("::1", "https://[::1]:8080/", false),
        ] {
            let published = serde_json::json!({"container_port": 80, "protocol": "tcp", "ip": ip, "port": 8080});
            let open = open_port(&serde_json::from_value(published).unwrap(), "knot1.example", Some(&template));
            assert_eq!((open.name.as_str(), open.url.as_deref(), open.is_public), ("Web", Some(url), is_public));
        }
    }
}
