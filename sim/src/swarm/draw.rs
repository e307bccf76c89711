//! Turns a seed into a [`Swarm`]: a scenario with machines and faults, settings, and the *steps* that clients and the
//! operator take. Machines, faults, absences and requests come from separate random streams.
//!
//! The order of the draws within a stream decides what each seed means. Chances are per mille, and an entry that a list
//! repeats has more weight.
//!
//! Each workload has its own documents: *ledgers* only grow; *jobs* are deleted and created again; *boards* get
//! concurrent edits of an array and a title; *leases* expire unless a client renews them; *notes* hold secrets that
//! rights protect; *shelves* have a schema and a quota.

pub(crate) mod absences;
mod access;
mod administration;
mod bases;
mod completeness;
mod credentials;
mod distance;
mod documents;
mod faults;
mod imports;
mod incidents;
mod keys;
mod large;
mod leases;
mod logins;
mod newcomers;
pub(crate) mod presets;
mod prices;
#[cfg(all(feature = "l3", target_os = "linux"))]
pub(crate) mod processes;
mod requests;
mod revocations;
mod rights;
mod shelves;

use self::requests::Requests;
use super::scenario::{SET_UP_MS, Settings, Step, Swarm};
use crate::draw::Draw;
use crate::scenario::{DocumentKind, FORMAT, LEAF_ZONE, NodeSpec, Scenario, Tuning};

/// When the requests and the faults end.
const QUIET_AT_MS: u64 = SET_UP_MS + 30_000;
const ZONES: [&str; 3] = ["gb", "us", "au"];
/// More servers than this use the broadcast tree.
const SMALL_MESH: usize = 4;

/// Which features and faults a campaign dwells on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Preset {
    /// Each seed draws its own subset of all features and faults.
    Mixed,
    /// Users with leaves lose and regain permissions.
    Leaves,
    /// The grants of users with leaves change twice.
    Grants,
    /// Machines stay away for longer than the retention.
    Away,
    /// Documents expire while one server after another has a fault.
    Expiry,
    /// Clients retry edits with idempotency keys across partitions.
    Retries,
    /// Rights change across partitions, and each credential keeps trying them.
    Access,
    /// A small cluster with few requests, whose faults and restores overlap in any order.
    Incidents,
}

impl Preset {
    #[cfg(test)]
    pub(crate) const ALL: [Self; 8] = [
        Self::Mixed,
        Self::Leaves,
        Self::Grants,
        Self::Away,
        Self::Expiry,
        Self::Retries,
        Self::Access,
        Self::Incidents,
    ];

    pub(crate) fn draw(self, seed: u64) -> Swarm {
        let mut swarm = match self {
            Self::Mixed => mixed(seed),
            Self::Leaves => presets::leaves(seed),
            Self::Grants => presets::grants(seed),
            Self::Away => presets::away(seed),
            Self::Expiry => presets::expiry(seed),
            Self::Retries => presets::retries(seed),
            Self::Access => presets::access(seed),
            Self::Incidents => incidents::draw(seed),
        };

        vary_engine_paths(&mut swarm.settings, seed);
        rights::add_shares(&mut swarm);
        bases::add(&mut swarm);

        swarm.steps.retain(|step| step.at_ms <= swarm.scenario.quiet_at_ms);
        swarm.steps.sort_by_key(|step| step.at_ms);
        swarm.scenario.faults.sort_by_key(|fault| fault.at_ms);
        swarm.tuning.draw_disk_options(&swarm.scenario);
        swarm
    }
}

/// Wraps a scenario without the table `[swarm]`, and draws the steps that `administrators` and `tenants` ask for.
pub(crate) fn plain(scenario: Scenario) -> Swarm {
    let mut swarm = Swarm {
        scenario: scenario.expanded(),
        tuning: Tuning::default(),
        settings: Settings::default(),
        steps: Vec::new(),
        is_plain: true,
    };

    // Such a scenario has no setup to wait for.
    let from_ms = 0;
    if swarm.scenario.administrators {
        administration::add_accounts(&mut swarm, from_ms);
    }
    if swarm.scenario.tenants {
        administration::add_spaces(&mut swarm, from_ms);
    }

    swarm.steps.sort_by_key(|step| step.at_ms);
    swarm
}

/// Makes some seeds take the paths of the engine that small documents on equal servers would miss.
fn vary_engine_paths(settings: &mut Settings, seed: u64) {
    // The replay of late edits pauses after each increment.
    settings.slice_increments = Draw::new(seed, "swarm slices").chance(500).then_some(1);

    let mut paths = Draw::new(seed, "swarm paths");
    // Some machines ignore the images of documents, and verify all changes in jobs.
    settings.mixed_forms = paths.chance(500);
    // The engine prepares every edit and read in the background, as for large documents.
    settings.all_prepared = paths.chance(300);
    // Some servers speak the wire version of earlier releases.
    settings.mixed_versions = paths.chance(300);
}

/// Draws the swarm of [`Preset::Mixed`].
fn mixed(seed: u64) -> Swarm {
    let draw = &mut Draw::new(seed, "swarm stage");
    let servers = *draw.pick(&[2, 2, 3, 3, 3, 3, 4, 5, 8]);
    let leaves = *draw.pick(&[0, 0, 1, 2]);
    let zones = &ZONES[..=draw.index(ZONES.len())];
    let mut swarm = machines(seed, Topology { servers, leaves, zones }, QUIET_AT_MS);

    lower_limits(&mut swarm, draw);
    if draw.chance(250) {
        swarm.settings.other_users = 1;
        swarm.settings.grants = draw.chance(500);
    }

    swarm.scenario.faults = faults::faults(&swarm);
    if draw.chance(250) {
        absences::add_one(&mut swarm, draw);
    }

    let steps = mixed_workloads(&swarm, draw);
    swarm.steps.extend(steps);
    swarm.settings.indexed = draw.chance(500);

    distance::add_zone_settings_and_faults(&mut swarm);
    shelves::add(&mut swarm);
    logins::add(&mut swarm);
    revocations::add(&mut swarm);
    administration::add(&mut swarm);
    faults::add_pauses(&mut swarm);
    completeness::add(&mut swarm);
    newcomers::add(&mut swarm);
    large::add(&mut swarm);
    imports::add(&mut swarm);
    prices::add(&mut swarm);
    credentials::add(&mut swarm);
    keys::add(&mut swarm);
    if Draw::new(seed, "swarm has access").chance(120) {
        access::add(&mut swarm);
    }
    swarm
}

/// Lowers some of the servers' limits, so that a short run reaches them.
fn lower_limits(swarm: &mut Swarm, draw: &mut Draw) {
    if draw.chance(650) {
        shorten_retention(swarm, draw);
        swarm.scenario.bounds.force_leave_after_ms = draw.chance(750).then_some(1_000);
    }

    let servers = swarm.servers().count();
    let bounds = &mut swarm.scenario.bounds;
    if servers > SMALL_MESH && draw.chance(750) {
        bounds.full_mesh = SMALL_MESH;
    }
    if draw.chance(300) {
        bounds.window_bytes = 1_500;
    }
    if draw.chance(300) {
        bounds.document_cache_bytes = 20_000;
        bounds.log_cache_bytes = 20_000;
    }

    // These nodes are a document's fields and elements.
    swarm.settings.nodes_max = draw.chance(150).then(|| *draw.pick(&[8, 8, 40]));
}

/// Draws the requests of a random subset of the workloads, of which at least one writes documents.
fn mixed_workloads(swarm: &Swarm, draw: &mut Draw) -> Vec<Step> {
    let has_jobs = draw.chance(500);
    let has_boards = draw.chance(400);
    let has_leases = draw.chance(450);
    let has_ledgers = draw.chance(650) || !(has_jobs || has_boards || has_leases);
    let has_feeds = draw.chance(500);

    let mut requests = Requests::new(swarm);
    if has_ledgers {
        documents::add_ledgers(&mut requests);
    }
    if has_jobs {
        documents::add_jobs(&mut requests);
    }
    if has_boards {
        documents::add_boards(&mut requests);
    }
    if has_leases {
        leases::add_leases(&mut requests);
    }
    if has_feeds {
        documents::add_feeds(&mut requests);
    }
    if swarm.settings.other_users > 0 {
        rights::add_notes(&mut requests);
        rights::add_changes(&mut requests);
    }
    requests.finish()
}

/// The machines of a drawn scenario.
struct Topology<'a> {
    servers: usize,
    leaves: usize,
    /// The servers belong to these zones in turn.
    zones: &'a [&'a str],
}

/// A swarm without faults or steps. The servers have the lowest numbers, and the leaves follow.
fn machines(seed: u64, topology: Topology<'_>, quiet_at_ms: u64) -> Swarm {
    let Topology { servers, leaves, zones } = topology;
    let zone = |node: usize| if node < servers { zones[node % zones.len()] } else { LEAF_ZONE };

    let scenario = Scenario {
        format: FORMAT,
        seed,
        document: DocumentKind::Automerge,
        // Datagrams are encrypted.
        sealed: true,
        // Membership timers run five times faster.
        hasty: true,
        loss_allowed: false,
        // A canary run would fail on purpose.
        canary: false,
        quiet_at_ms,
        core: Vec::new(),
        network: Default::default(),
        disk: Default::default(),
        bounds: Default::default(),
        promises: Default::default(),
        nodes: (0..servers + leaves).map(|node| NodeSpec::new(&format!("n{node}"), zone(node))).collect(),
        clients: Vec::new(),
        administrators: false,
        tenants: false,
        faults: Vec::new(),
        operations: Vec::new(),
    };
    Swarm { scenario, tuning: Tuning::default(), settings: Settings::default(), steps: Vec::new(), is_plain: false }
}

/// Lets the cluster trim and purge within the run.
fn shorten_retention(swarm: &mut Swarm, draw: &mut Draw) {
    let bounds = &mut swarm.scenario.bounds;
    bounds.history_ms = Some(*draw.pick(&[1_000, 2_000]));
    bounds.versions = Some(*draw.pick(&[1, 2, 5]));
}
