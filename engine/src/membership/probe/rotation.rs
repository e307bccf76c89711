//! Chooses the target of each routine probe.
//!
//! A node watches the members of its own zone, and probes each once in a pass, in random order. A small zone has
//! too few members to watch itself, so members of other zones watch it too. Now and then a probe goes to any member.

use crate::faults::planted;
use crate::identity::NodeId;
use crate::membership::core::Core;
use crate::membership::entry::Entry;
use crate::membership::mesh::Mesh;
use crate::sometimes;

/// Smaller zones are also probed from outside.
const ZONE_MIN: usize = 3;
/// How many members should probe each member of a small zone.
const WATCHERS_MIN: usize = 3;
/// Every nth probe targets any zone.
const CROSS_EVERY: u64 = 10;

#[derive(Clone, Debug)]
pub(super) struct Rotation {
    /// The members still to probe in this pass, the next one last.
    remaining: Vec<NodeId>,
    /// Probe intervals since startup.
    intervals: u64,
}

impl Rotation {
    pub(super) const fn new() -> Self {
        Self { remaining: Vec::new(), intervals: 0 }
    }

    /// Call once in each probe interval.
    pub(super) fn next_target(&mut self, core: &mut Core) -> Option<NodeId> {
        self.intervals += 1;
        let is_cross_zone = self.intervals.is_multiple_of(CROSS_EVERY);
        if is_cross_zone { any_live(core) } else { self.next_in_pass(core) }
    }

    /// Adds a member to the current pass, at a random position, if this node may have to watch it. The test here is
    /// generous: `next_in_pass` applies the exact rule when the member's turn comes.
    pub(super) fn insert(&mut self, core: &mut Core, mesh: &Mesh, node: NodeId) {
        let zone = core.table.get(&node).map(|entry| &entry.record().zone);
        let mine = &core.me.record.zone;
        let watched = |zone: &String| zone == mine || is_small_zone(core, zone) || is_small_zone(core, mine);
        let may_watch = mesh.is_full() || zone.is_some_and(watched);

        if may_watch && !self.remaining.contains(&node) {
            let position = core.random.index(self.remaining.len() + 1);
            self.remaining.insert(position, node);
        }
    }

    /// Takes the next target of this pass. At the end of a pass, shuffles the members for a new one.
    fn next_in_pass(&mut self, core: &mut Core) -> Option<NodeId> {
        // Try the rest of this pass, and then one new pass.
        for _ in 0..2 {
            while let Some(node) = self.remaining.pop() {
                if core.table.get(&node).is_some_and(|entry| entry.is_live() && watches(core, entry)) {
                    return Some(node);
                }
            }

            let watched = core.table.iter().filter(|entry| entry.is_live() && watches(core, entry));
            let mut pass: Vec<_> = watched.map(Entry::node).collect();
            planted!(core.faults, RoundCutShort if pass.len() > 1, pass.pop());
            core.random.shuffle(&mut pass);
            self.remaining = pass;
        }
        None
    }
}

fn any_live(core: &mut Core) -> Option<NodeId> {
    let position = core.random.index(core.table.len());
    core.table.iter_from_position(position).find(|entry| entry.is_live()).map(Entry::node)
}

/// Whether this node probes `entry`. Members probe their own zone, and small zones probe each other.
///
/// If all small zones together have too few members, those also probe the large zones. In return, rendezvous hashing
/// chooses further watchers for each of them.
fn watches(core: &Core, entry: &Entry) -> bool {
    let own_zone = &core.me.record.zone;
    let its_zone = &entry.record().zone;
    if own_zone == its_zone {
        return true;
    }

    if is_small_zone(core, own_zone) {
        is_small_zone(core, its_zone) || members_in_small_zones(core) <= WATCHERS_MIN
    } else {
        is_small_zone(core, its_zone)
            && members_in_small_zones(core) <= WATCHERS_MIN
            && is_rendezvous_watcher(core, entry)
    }
}

/// Whether this node is among the [`WATCHERS_MIN`] live members with the lowest hash for `entry`.
fn is_rendezvous_watcher(core: &Core, entry: &Entry) -> bool {
    let weight = |prober: &NodeId| {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&entry.node().0).update(&prober.0);
        *hasher.finalize().as_bytes()
    };
    let own_weight = weight(&core.me.record.node);

    let others = core.table.iter().filter(|other| other.is_live() && other.node() != entry.node());
    let lighter = others.filter(|other| weight(&other.node()) < own_weight);
    lighter.take(WATCHERS_MIN).count() < WATCHERS_MIN
}

/// Counts the live members of all small zones, including this node.
fn members_in_small_zones(core: &Core) -> usize {
    let mine = &core.me.record.zone;
    sometimes!("watched across zones");
    let own = usize::from(is_small_zone(core, mine));
    own + core.table.zones().filter(|(zone, _)| is_small_zone(core, zone)).map(|(_, count)| count).sum::<usize>()
}

fn is_small_zone(core: &Core, zone: &str) -> bool {
    let own = usize::from(core.me.record.zone == zone);
    core.table.live_in(zone) + own < ZONE_MIN
}
