//! Turns a seed into a scenario. Machines, faults and requests come from separate random streams.

mod faults;
mod requests;

use super::scenario::{SET_UP_MS, Swarm, Workload};
use crate::draw::Draw;
use crate::scenario::{DocumentKind, FORMAT, NodeSpec, Scenario};
use crate::servers::LEAF_ZONE;

const QUIET_AT_MS: u64 = SET_UP_MS + 30_000;
const ZONES: [&str; 3] = ["gb", "us", "au"];
/// More servers than this use the broadcast tree.
const SMALL_MESH: usize = 4;

pub(crate) fn swarm(seed: u64) -> Swarm {
    let mut swarm = Swarm { stage: stage(seed), workload: Workload::default() };
    swarm.stage.faults = faults::faults(&swarm);
    swarm.workload = requests::workload(&swarm);
    swarm
}

/// The machines and their settings.
fn stage(seed: u64) -> Scenario {
    let mut draw = Draw::new(seed, "swarm stage");
    let (servers, leaves) = (*draw.pick(&[2, 2, 3, 3, 3, 3, 4, 5, 8]), *draw.pick(&[0, 0, 1, 2]));
    let zones = &ZONES[..=draw.index(ZONES.len())];
    let zone = |node: usize| if node < servers { zones[node % zones.len()] } else { LEAF_ZONE };
    let mut stage = Scenario {
        format: FORMAT,
        seed,
        document: DocumentKind::Automerge,
        sealed: true,
        hasty: true,
        loss_allowed: false,
        canary: false,
        quiet_at_ms: QUIET_AT_MS,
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
    let bounds = &mut stage.bounds;
    if draw.chance(650) {
        (bounds.history_ms, bounds.versions) = (Some(*draw.pick(&[1_000, 2_000])), Some(*draw.pick(&[1, 2, 5])));
        bounds.force_leave_after_ms = draw.chance(750).then_some(1_000);
    }
    if servers > SMALL_MESH && draw.chance(750) {
        bounds.full_mesh = SMALL_MESH;
    }
    if draw.chance(300) {
        bounds.window_bytes = 1_500;
    }
    if draw.chance(300) {
        (bounds.document_cache_bytes, bounds.log_cache_bytes) = (20_000, 20_000);
    }
    stage
}
