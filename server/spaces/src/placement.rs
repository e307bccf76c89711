//! Deterministic placement of spaces on servers.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::record::{SpaceRecord, Wanted};
use crate::templates::{NOMAD, Platform, Template};

/// A server has no room for its owners' further spaces while it runs this many more spaces than another.
const IMBALANCE_MAX: u64 = 8;

/// A server that [`place`] considers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The lowest id wins among equal loads.
    pub node_id: String,
    /// The name by which requests and errors refer to the server.
    pub name: String,
    /// Only servers of the space's zone qualify.
    pub zone: String,
    /// Whether the server is alive or only suspected.
    pub is_alive: bool,
    /// `None` if the server cannot run containers, and [`Platform::Container`] if it hands them to Nomad.
    pub runtime: Option<Platform>,
    /// See [`loads`].
    pub load: u64,
}

/// The other spaces of each server, as they matter for placing one space.
#[derive(Debug, Default)]
#[doc(hidden)]
pub struct Occupancy(BTreeMap<String, SpaceCounts>);

#[derive(Clone, Copy, Debug, Default)]
struct SpaceCounts {
    /// Stopped spaces count too, because they will start where their volumes are.
    assigned: u64,
    running: u64,
    of_same_owner: u64,
    running_of_same_owner: u64,
}

impl Occupancy {
    /// Counts the spaces other than `placed`.
    pub fn new<'a>(placed: &SpaceRecord, records: impl IntoIterator<Item = &'a SpaceRecord>) -> Self {
        let mut by_server: BTreeMap<String, SpaceCounts> = BTreeMap::new();
        for record in records.into_iter().filter(|record| record.id != placed.id && record.wanted != Wanted::Deleted) {
            let is_running = record.wanted == Wanted::Running;
            let has_same_owner = record.user_id == placed.user_id;

            let counts = by_server.entry(record.node_id.clone()).or_default();
            counts.assigned += 1;
            counts.running += u64::from(is_running);
            counts.of_same_owner += u64::from(has_same_owner);
            counts.running_of_same_owner += u64::from(has_same_owner && is_running);
        }
        Self(by_server)
    }

    /// Prefers the server with the owner's other spaces, because only there can they reach each other.
    fn choose<'a>(&self, eligible: Vec<&'a Candidate>) -> Option<&'a Candidate> {
        let counts_of = |candidate: &Candidate| self.0.get(&candidate.node_id).copied().unwrap_or_default();
        let fewest_running = eligible.iter().map(|candidate| counts_of(candidate).running).min()?;

        eligible.into_iter().min_by_key(|&candidate| {
            let counts = counts_of(candidate);
            let has_room = counts.running < fewest_running + IMBALANCE_MAX;
            let own_spaces = if has_room { (counts.running_of_same_owner, counts.of_same_owner) } else { (0, 0) };
            (Reverse(own_spaces), candidate.load, counts.assigned, &candidate.node_id)
        })
    }
}

/// Why placement failed. Server lists are empty if the caller may not see them.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Unplaceable {
    /// The template does not allow the space's zone.
    #[error(
        "template {template} is not allowed in zone {zone}: choose another zone, or have its zones ({zones}) changed"
    )]
    Zone {
        /// The template's name.
        template: String,
        /// The space's zone.
        zone: String,
        /// The template's zone list, separated by commas.
        zones: String,
    },
    /// The template's platform is `manual`, or unknown to this release.
    #[error("spaces of template {template} are not started by a server: its platform is {platform}")]
    Platform {
        /// The template's name.
        template: String,
        /// The platform as the template spells it.
        platform: String,
    },
    /// The zone has no member.
    #[error("no server is in zone {zone}: start one there, or choose another zone")]
    NoServer {
        /// The space's zone.
        zone: String,
    },
    /// All servers of the zone are down.
    #[error("no server of zone {zone} answers{}", advice(servers, "start one of them, or choose another zone"))]
    NoneAlive {
        /// The space's zone.
        zone: String,
        /// Their names, separated by commas.
        servers: String,
    },
    /// No live server of the zone has the runtime that the template needs.
    #[error("no server of zone {zone} has {runtime}{}", advice(servers, "install it on one of them"))]
    NoRuntime {
        /// The space's zone.
        zone: String,
        /// What is needed, such as `Docker or Podman`.
        runtime: &'static str,
        /// The names of the live servers, separated by commas.
        servers: String,
    },
    /// The requested server is not eligible. Holds its name, and the names of the eligible servers.
    #[error("server {} cannot run this space: use automatic placement{}", .0, choice(.1))]
    NotThisOne(String, String),
    /// A server of the zone may have the runtime, but that has not answered.
    #[error("the container runtime in zone {zone} has not answered yet{why}: retry in a moment")]
    RuntimeSilent {
        /// The space's zone.
        zone: String,
        /// The server and its last error, in parentheses after a space.
        why: String,
    },
}

/// The end of an error. A caller that may not see the servers cannot follow `hint` either.
fn advice(servers: &str, hint: &str) -> String {
    match servers {
        "" => ": choose another zone, or ask an administrator".to_owned(),
        servers => format!(" ({servers}): {hint}"),
    }
}

fn choice(servers: &str) -> String {
    if servers.is_empty() { String::new() } else { format!(", or name one of {servers}") }
}

impl Unplaceable {
    /// Redacts server names.
    #[must_use]
    pub fn without_names(mut self) -> Self {
        match &mut self {
            Self::NoneAlive { servers, .. }
            | Self::NoRuntime { servers, .. }
            | Self::NotThisOne(_, servers)
            | Self::RuntimeSilent { why: servers, .. } => {
                servers.clear();
            }
            Self::Zone { .. } | Self::Platform { .. } | Self::NoServer { .. } => {}
        }
        self
    }
}

/// Picks the least loaded live server in `zone` with a suitable runtime; the lowest id breaks ties. `requested` selects
/// a server by id or name.
pub fn place<'a>(
    template: &Template,
    zone: &str,
    candidates: &'a [Candidate],
    requested: Option<&str>,
) -> Result<&'a Candidate, Unplaceable> {
    place_among(template, zone, candidates, requested, &Occupancy::default())
}

/// Like [`place`], but keeps the spaces of one owner together while their server has room.
#[doc(hidden)]
pub fn place_among<'a>(
    template: &Template,
    zone: &str,
    candidates: &'a [Candidate],
    requested: Option<&str>,
    occupancy: &Occupancy,
) -> Result<&'a Candidate, Unplaceable> {
    if !template.is_allowed_in(zone) {
        let zones = template.zones.join(", ");
        return Err(Unplaceable::Zone { template: template.name.clone(), zone: zone.to_owned(), zones });
    }
    let (runtime, suitable) = required_runtime(template)?;

    let in_zone: Vec<&Candidate> = candidates.iter().filter(|candidate| candidate.zone == zone).collect();
    if in_zone.is_empty() {
        return Err(Unplaceable::NoServer { zone: zone.to_owned() });
    }

    let alive: Vec<&Candidate> = in_zone.iter().copied().filter(|candidate| candidate.is_alive).collect();
    if alive.is_empty() {
        return Err(Unplaceable::NoneAlive { zone: zone.to_owned(), servers: names(&in_zone) });
    }

    let eligible: Vec<&Candidate> = alive
        .iter()
        .copied()
        .filter(|candidate| candidate.runtime.is_some_and(|platform| suitable.contains(&platform)))
        .collect();
    if eligible.is_empty() {
        return Err(Unplaceable::NoRuntime { zone: zone.to_owned(), runtime, servers: names(&alive) });
    }

    if let Some(requested) = requested {
        let chosen = eligible.iter().find(|candidate| candidate.node_id == requested || candidate.name == requested);
        return chosen.copied().ok_or_else(|| Unplaceable::NotThisOne(requested.to_owned(), names(&eligible)));
    }
    Ok(occupancy.choose(eligible).expect("one is eligible"))
}

/// What a template needs: its name in errors, and the values of [`Candidate::runtime`] that provide it.
fn required_runtime(template: &Template) -> Result<(&'static str, &'static [Platform]), Unplaceable> {
    let required: (_, &[Platform]) = match template.platform() {
        // Nomad runs a job with its Docker driver.
        Some(Platform::Docker) => ("Docker", &[Platform::Docker, Platform::Container]),
        Some(Platform::Podman) => ("Podman", &[Platform::Podman]),
        Some(Platform::Container) => ("Docker or Podman", &[Platform::Docker, Platform::Podman, Platform::Container]),
        None if template.platform == NOMAD => ("Nomad", &[Platform::Container]),
        Some(Platform::Manual) | None => {
            return Err(Unplaceable::Platform { template: template.name.clone(), platform: template.platform.clone() });
        }
    };
    Ok(required)
}

/// Load by server id: each space that should run counts one plus its template's compute units.
pub fn loads<'a>(
    records: impl IntoIterator<Item = &'a SpaceRecord>,
    compute_units: impl Fn(&str) -> u32,
) -> BTreeMap<&'a str, u64> {
    let mut loads = BTreeMap::new();
    for record in records.into_iter().filter(|record| record.wanted == Wanted::Running) {
        *loads.entry(record.node_id.as_str()).or_default() += 1 + u64::from(compute_units(&record.template_id));
    }
    loads
}

fn names(candidates: &[&Candidate]) -> String {
    let mut names: Vec<&str> = candidates.iter().map(|candidate| candidate.name.as_str()).collect();
    names.sort_unstable();
    names.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidate(name: &str, zone: &str, is_alive: bool, runtime: Option<Platform>, load: u64) -> Candidate {
        let (node_id, name, zone) = (format!("id-{name}"), name.to_owned(), zone.to_owned());
        Candidate { node_id, name, zone, is_alive, runtime, load }
    }

    fn template(platform: &str, zones: &[&str]) -> Template {
        let zones = zones.iter().map(|&zone| zone.to_owned()).collect();
        Template { name: "php".to_owned(), platform: platform.to_owned(), zones, ..Template::default() }
    }

    fn cluster() -> Vec<Candidate> {
        vec![
            candidate("d", "gb", true, Some(Platform::Docker), 4),
            candidate("c", "gb", true, Some(Platform::Podman), 2),
            candidate("b", "gb", true, Some(Platform::Podman), 2),
            candidate("a", "gb", false, Some(Platform::Podman), 0),
            candidate("e", "gb", true, None, 0),
            candidate("f", "us", true, None, 0),
            candidate("g", "de", false, Some(Platform::Docker), 0),
        ]
    }

    #[test]
    fn the_least_loaded_server_that_can_is_chosen_whatever_the_order() {
        for (platform, requested, chosen) in [
            ("container", None, "b"),
            ("podman", None, "b"),
            ("docker", None, "d"),
            ("container", Some("c"), "c"),
            ("container", Some("id-d"), "d"),
        ] {
            let mut candidates = cluster();
            for _ in 0..candidates.len() {
                candidates.rotate_left(1);
                let placed = place(&template(platform, &[]), "gb", &candidates, requested).unwrap();
                assert_eq!(placed.name, chosen, "{platform} {requested:?}");
            }
        }
    }

    #[test]
    fn the_spaces_of_an_owner_stay_together_while_there_is_room() {
        let mut records: Vec<SpaceRecord> = Vec::new();
        let mut start = |owner: &str, wanted: Wanted| {
            let mut candidates = ["a", "b"].map(|name| candidate(name, "gb", true, Some(Platform::Podman), 0));
            for candidate in &mut candidates {
                candidate.load = loads(&records, |_| 0).get(candidate.node_id.as_str()).copied().unwrap_or(0);
            }

            let id = records.len().to_string();
            let mut record = SpaceRecord { id, user_id: owner.to_owned(), wanted, ..SpaceRecord::default() };
            let occupancy = Occupancy::new(&record, &records);
            let chosen = place_among(&template("podman", &[]), "gb", &candidates, None, &occupancy).unwrap();
            record.node_id.clone_from(&chosen.node_id);
            records.push(record);
            chosen.name.clone()
        };

        assert_eq!([start("ann", Wanted::Stopped), start("bob", Wanted::Stopped)], ["a", "b"]);
        let servers: String = (0..10).map(|_| start("bob", Wanted::Running)).collect();
        assert_eq!(servers, "bbbbbbbbab");
    }

    #[test]
    fn load_counts_running_spaces() {
        let record = |node: &str, template: &str, wanted| {
            let (node_id, template_id) = (node.to_owned(), template.to_owned());
            SpaceRecord { node_id, template_id, wanted, ..SpaceRecord::default() }
        };
        let records = [
            record("n1", "small", Wanted::Running),
            record("n1", "large", Wanted::Running),
            record("n1", "large", Wanted::Stopped),
            record("n2", "large", Wanted::Running),
        ];
        let units = |template: &str| if template == "large" { 8 } else { 0 };
        assert_eq!(loads(&records, units), [("n1", 10), ("n2", 9)].into());
    }

    #[test]
    fn server_names_can_be_redacted() {
        for (platform, zone, requested, wording) in [
            ("podman", "de", None, "no server of zone de answers: choose another zone, or ask an administrator"),
            ("docker", "us", None, "no server of zone us has Docker: choose another zone, or ask an administrator"),
            ("podman", "gb", Some("a"), "server a cannot run this space: use automatic placement"),
        ] {
            let error = place(&template(platform, &[]), zone, &cluster(), requested).unwrap_err();
            assert_eq!(error.without_names().to_string(), wording);
        }
    }

    #[test]
    fn placement_errors_have_hints() {
        for (platform, zones, zone, requested, wording) in [
            ("podman", &["!gb"][..], "gb", None, "template php is not allowed in zone gb: choose another zone"),
            ("manual", &[], "gb", None, "spaces of template php are not started by a server: its platform is manual"),
            ("nomad", &[], "gb", None, "no server of zone gb has Nomad"),
            ("podman", &[], "fr", None, "no server is in zone fr: start one there"),
            ("podman", &[], "de", None, "no server of zone de answers (g): start one of them"),
            ("docker", &[], "us", None, "no server of zone us has Docker (f): install it"),
            ("container", &[], "us", None, "no server of zone us has Docker or Podman (f): install it"),
            (
                "podman",
                &[],
                "gb",
                Some("a"),
                "server a cannot run this space: use automatic placement, or name one of b, c",
            ),
        ] {
            let error = place(&template(platform, zones), zone, &cluster(), requested).unwrap_err().to_string();
            assert!(error.starts_with(wording), "{wording}\n{error}");
        }
    }
}
