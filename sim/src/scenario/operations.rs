//! Draws the operations of the built-in workload.
//!
//! The workload has up to four parts: steady requests on a few keys, a bulk load of new documents, read-modify-write
//! patches, and the edits of [`boards`], which are small documents with arrays and counters.

pub(super) mod boards;

use std::ops::Range;

use super::{Action, DocumentKind, GROWING, LARGE, LISTS, NodeSpec, Operation, Target, zone_mark, zones};
use crate::draw::Draw;

/// The collection of a bulk load.
pub(crate) const BULK: &str = "bulk";
/// Leaves time for the servers to join.
pub(crate) const BEGIN_MS: u64 = 800;
/// Documents in a small bulk load.
const BULK_MIN: u64 = 200;
const BULK_MAX: u64 = 500;

/// The share of seeds with rare requests.
const SPARSE_PER_MILLE: u64 = 120;
/// The mean gap between two requests of those seeds.
const SPARSE_US: u64 = 1_500_000;

/// Ordinary requests per group of patches.
const PATCH_ONE_IN: u64 = 24;
/// How often a new document for patches appears.
const PATCHED_AGE_US: u64 = 1_500_000;
/// The share of patches on maximum-size documents.
const PATCHED_LARGE_PER_MILLE: u64 = 8;

/// The share of seeds with a bulk load, and the share of those loads that are large.
const BULK_PER_MILLE: u64 = 250;
const BULK_LARGE_PER_MILLE: u64 = 60;
/// The share of ordinary requests, and of patches, whose document belongs to a zone.
const IN_ZONE_PER_MILLE: u64 = 350;
const PATCHED_IN_ZONE_PER_MILLE: u64 = 250;
/// The share of ordinary requests for documents that only gain fields.
const GROW_ONLY_PER_MILLE: u64 = 500;
/// The share of ordinary requests whose keys change every [`KEY_ROTATION_US`].
const ROTATING_KEY_PER_MILLE: u64 = 400;
const KEY_ROTATION_US: u64 = 4_000_000;
/// The share of writes that wait for replicas.
const WAITS_PER_MILLE: u64 = 150;
/// The share of requests that ignore their document's zone when they pick a server.
const ANY_SERVER_PER_MILLE: u64 = 20;
/// The concurrent requests of a burst start within this time.
const BURST_US: u64 = 3_000;

/// The size of a bulk load.
#[derive(Clone, Copy, Debug)]
pub(crate) enum BulkLoad {
    /// A few hundred documents.
    Small,
    /// Usually a few hundred documents, but occasionally this many, so that a repair must split a range again.
    SometimesLarge(u64),
    /// This many documents, on server 0 and at the start. Unlike the other kinds, this load is never skipped.
    AtStart(u64),
}

/// Draws the operations of a run, in time order. `bulk` is the kind of bulk load that the run may have.
#[must_use]
pub(crate) fn generate(
    seed: u64,
    document: DocumentKind,
    nodes: &[NodeSpec],
    time_ms: Range<u64>,
    bulk: Option<BulkLoad>,
) -> Vec<Operation> {
    let draw = Draw::new(seed, "workload");
    let sparse = Draw::new(seed, "sparse").chance(SPARSE_PER_MILLE);
    let mut generator = Generator { draw, document, nodes, zones: zones(nodes), sparse, operations: Vec::new() };
    let begin_us = time_ms.start * 1_000;
    let until_us = time_ms.end * 1_000;

    let gap_us = generator.add_steady(begin_us, until_us);
    let wants_bulk_load = generator.draw.chance(BULK_PER_MILLE);
    if let Some(bulk) = bulk
        && (wants_bulk_load || matches!(bulk, BulkLoad::AtStart(_)))
    {
        generator.add_bulk_load(begin_us, until_us, bulk);
    }
    if !sparse {
        generator.draw = Draw::new(seed, "patches");
        generator.add_patches(begin_us, until_us, PATCH_ONE_IN * gap_us);
    }

    let mut operations = generator.operations;
    operations.sort_by_key(|operation| operation.at_us);
    if document == DocumentKind::Automerge && !sparse {
        boards::add(seed, nodes.len(), time_ms, &mut operations);
    }
    operations
}

/// Collects the operations of one run.
struct Generator<'a> {
    draw: Draw,
    document: DocumentKind,
    nodes: &'a [NodeSpec],
    zones: Vec<&'a str>,
    /// Lets the cluster go idle between writes, to expose lost wakeups.
    sparse: bool,
    operations: Vec<Operation>,
}

impl Generator<'_> {
    /// Adds requests at a steady rate, and returns the mean gap between them in microseconds.
    fn add_steady(&mut self, begin_us: u64, until_us: u64) -> u64 {
        let busy_us = *self.draw.pick(&[20_000, 60_000, 150_000]);
        let gap_us = if self.sparse { SPARSE_US } else { busy_us };
        let keys = 2 + self.draw.index(5);

        let mut at_us = begin_us;
        while at_us < until_us {
            let target = self.target(keys, at_us);
            match self.draw.between(0, 10) {
                0 => self.add_burst(at_us, &target),
                _ => self.add_single(at_us, target),
            }
            at_us += self.draw.between(1_000, 2 * gap_us);
        }
        gap_us
    }

    fn add_single(&mut self, at_us: u64, target: Target) {
        let node = self.server_for(&target);
        let action = self.action(&target);
        self.push(at_us, node, target, action);
    }

    /// Adds concurrent requests for one document.
    fn add_burst(&mut self, at_us: u64, target: &Target) {
        for _ in 0..self.draw.between(2, 5) {
            let node = self.server_for(target);
            let action = self.action(target);
            let at_us = at_us + self.draw.between(0, BURST_US);
            self.push(at_us, node, target.clone(), action);
        }
    }

    /// Adds many new documents, which one server creates in quick succession.
    fn add_bulk_load(&mut self, begin_us: u64, until_us: u64, bulk: BulkLoad) {
        let mut node = self.draw.index(self.nodes.len());
        let mut at_us = self.draw.between(begin_us, until_us.max(begin_us + 1));
        let small_count = self.draw.between(BULK_MIN, BULK_MAX);

        let large_count = match bulk {
            BulkLoad::AtStart(count) => {
                node = 0;
                at_us = begin_us;
                Some(count)
            }
            BulkLoad::SometimesLarge(count) if self.draw.chance(BULK_LARGE_PER_MILLE) => Some(count),
            BulkLoad::SometimesLarge(_) | BulkLoad::Small => None,
        };
        let gap_max_us = if large_count.is_some() { 400 } else { 2_000 };

        for index in 0..large_count.unwrap_or(small_count) {
            let target = Target { zone: None, collection: BULK.to_owned(), key: format!("b{index}") };
            self.push(at_us, node, target, Action::Put);
            at_us += self.draw.between(10, gap_max_us);
        }
    }

    /// Adds read-modify-write requests, which are often concurrent.
    fn add_patches(&mut self, begin_us: u64, until_us: u64, every_us: u64) {
        let mut at_us = begin_us + self.draw.between(0, every_us);
        while at_us < until_us {
            let target = self.patch_target(at_us);
            let count = *self.draw.pick(&[1, 1, 1, 2, 2, 3]);
            for _ in 0..count {
                let node = self.server_for(&target);
                let at_us = at_us + self.draw.between(0, BURST_US);
                self.push(at_us, node, target.clone(), Action::Patch);
            }
            at_us += self.draw.between(1_000, 2 * every_us);
        }
    }

    /// Draws the document for a patch. There are few of them, so that edits collide.
    fn patch_target(&mut self, at_us: u64) -> Target {
        let zone = self.draw.chance(PATCHED_IN_ZONE_PER_MILLE).then(|| *self.draw.pick(&self.zones));
        let age = at_us / PATCHED_AGE_US;
        let key = match self.draw.between(0, 1_000) {
            0..PATCHED_LARGE_PER_MILLE => format!("{LARGE}{age}"),
            PATCHED_LARGE_PER_MILLE..500 => format!("l{age}"),
            _ => "l".to_owned(),
        };
        target_in(zone, LISTS, key)
    }

    /// Appends an operation with the next id. Some writes wait for replicas.
    fn push(&mut self, at_us: u64, node: usize, target: Target, action: Action) {
        let id = u32::try_from(self.operations.len()).unwrap_or(u32::MAX);
        let waits = action != Action::Read && self.draw.chance(WAITS_PER_MILLE);
        let replicas = if waits { 1 + self.draw.index(2) } else { 0 };
        self.operations.push(Operation { id, at_us, node, target, action, replicas });
    }

    fn target(&mut self, keys: usize, at_us: u64) -> Target {
        let zone = self.draw.chance(IN_ZONE_PER_MILLE).then(|| *self.draw.pick(&self.zones));
        let collection = if self.draw.chance(GROW_ONLY_PER_MILLE) { GROWING } else { "users" };

        // Rotate keys, so that documents are created throughout the run.
        let age = at_us / KEY_ROTATION_US;
        let key = if self.draw.chance(ROTATING_KEY_PER_MILLE) {
            format!("k{age}-{}", self.draw.index(keys))
        } else {
            format!("k{}", self.draw.index(keys))
        };
        target_in(zone, collection, key)
    }

    /// Draws the server for a request: usually a replica, but occasionally any server, which may have to refuse.
    fn server_for(&mut self, target: &Target) -> usize {
        let holders: Vec<usize> =
            (0..self.nodes.len()).filter(|&index| target.is_held_in(&self.nodes[index].zone)).collect();
        if holders.is_empty() || self.draw.chance(ANY_SERVER_PER_MILLE) {
            self.draw.index(self.nodes.len())
        } else {
            *self.draw.pick(&holders)
        }
    }

    fn action(&mut self, target: &Target) -> Action {
        let drawn = self.draw.between(0, 100);
        if target.only_grows() {
            return self.growing_action(drawn);
        }
        match drawn {
            0..30 => Action::Put,
            30..50 => Action::Merge,
            50..60 => Action::Create,
            60..88 => Action::Delete,
            _ => Action::Read,
        }
    }

    /// Maps a number below 100 to an action that removes nothing. Only Automerge merges below the top level.
    fn growing_action(&self, drawn: u64) -> Action {
        let merges_deeply = self.document == DocumentKind::Automerge;
        match drawn {
            0..35 if merges_deeply => Action::CreateNested,
            0..35 => Action::Create,
            35..75 if merges_deeply => Action::Nest,
            35..75 => Action::Merge,
            75..90 => Action::Increment,
            _ => Action::Read,
        }
    }
}

/// A document of `zone`, or a global one. The name of a zone's collection begins with its [`zone_mark`].
fn target_in(zone: Option<&str>, collection: &str, key: String) -> Target {
    let collection = match zone {
        Some(zone) => format!("{}{collection}", zone_mark(zone)),
        None => collection.to_owned(),
    };
    Target { zone: zone.map(str::to_owned), collection, key }
}
