//! Draws the servers of a scenario and the network between them.
//!
//! A *hostile* server also sends forged changes. `chance(n)` is true `n` times in a thousand.

use super::zones;
use crate::draw::Draw;
use crate::scenario::envelope::LOSS_ENVELOPE;
use crate::scenario::{LinkSpec, NetworkSpec, NodeSpec, Spread};

const ZONES: [&str; 4] = ["au", "gb", "us", "za"];
const NODES_MIN: u64 = 3;
const NODES_MAX: u64 = 21;
/// The share of seeds in which servers may run a later version.
const UPGRADES_PER_MILLE: u64 = 100;
/// The share of seeds with a hostile server.
const HOSTILE_PER_MILLE: u64 = 100;

/// Draws the servers. Without a `count`, small clusters are the most likely.
pub(super) fn nodes(seed: u64, count: Option<usize>, quiet_at_ms: u64) -> Vec<NodeSpec> {
    let mut draw = Draw::new(seed, "nodes");
    let drawn_count = match draw.between(0, 100) {
        0..30 => NODES_MIN,
        30..70 => draw.between(4, 6),
        70..92 => draw.between(6, 9),
        _ => draw.between(9, NODES_MAX),
    };
    let count = count.unwrap_or(usize::try_from(drawn_count).unwrap_or(3));
    let zone_count = 2 + draw.index(3.min(count.saturating_sub(1)));
    let own_seed = draw.chance(250);

    let mut nodes = Vec::with_capacity(count);
    for index in 0..count {
        // The first servers get one zone each, so that no zone is empty.
        let zone = if index < zone_count { index } else { draw.index(zone_count) };
        let mut node = NodeSpec::new(&format!("n{index}"), ZONES[zone.min(ZONES.len() - 1)]);
        node.start_at_ms = draw.between(0, 400);
        node.own_seed = own_seed;
        nodes.push(node);
    }

    maybe_skew_clocks(seed, &mut nodes);
    maybe_mix_versions(seed, &mut nodes);
    maybe_make_one_hostile(seed, &mut nodes);

    // Sometimes a server joins a cluster that already has data.
    if draw.chance(200)
        && let Some(last) = nodes.last_mut()
    {
        last.start_at_ms = draw.between(0, quiet_at_ms);
    }
    nodes
}

fn maybe_skew_clocks(seed: u64, nodes: &mut [NodeSpec]) {
    let mut draw = Draw::new(seed, "clocks");
    if !draw.chance(250) {
        return;
    }

    for node in nodes.iter_mut() {
        node.clock_offset_s = clock_offset_s(&mut draw);
        node.clock_drift_ppm = i64::try_from(draw.between(0, 400)).unwrap_or_default() - 200;
    }

    // One clock drifts badly.
    let broken = draw.index(nodes.len());
    nodes[broken].clock_drift_ppm *= 150;
}

fn maybe_mix_versions(seed: u64, nodes: &mut [NodeSpec]) {
    let mut draw = Draw::new(seed, "versions");
    if draw.chance(UPGRADES_PER_MILLE) {
        for node in nodes {
            node.later_version = draw.chance(500);
        }
    }
}

fn maybe_make_one_hostile(seed: u64, nodes: &mut [NodeSpec]) {
    let mut draw = Draw::new(seed, "who is hostile");
    if draw.chance(HOSTILE_PER_MILLE) {
        let index = draw.index(nodes.len());
        nodes[index].hostile = true;
    }
}

/// Draws the error of a wall clock: a second, an hour, a decade or a century, in either direction.
pub(super) fn clock_offset_s(draw: &mut Draw) -> i64 {
    const SPANS_S: [i64; 4] = [1, 3_600, 10 * 365 * 86_400, 100 * 365 * 86_400];
    let span = *draw.pick(&SPANS_S);
    if draw.chance(500) { span } else { -span }
}

/// Draws a healthy network with one link for each pair of zones.
pub(super) fn network(seed: u64, nodes: &[NodeSpec]) -> NetworkSpec {
    let mut draw = Draw::new(seed, "network");
    let zones = zones(nodes);
    let mut links = Vec::new();
    for (index, one) in zones.iter().enumerate() {
        for other in &zones[..index] {
            links.push(LinkSpec::new(one, other, draw.between(4_000, 120_000)));
        }
    }

    let near_us = draw.between(80, 800);
    let jitter_percent = draw.between(1, 30);
    let loss_per_mille = *draw.pick(&[0, 0, 1, 10, LOSS_ENVELOPE]);
    let duplicate_per_mille = *draw.pick(&[0, 0, 5]);
    let reorder_per_mille = *draw.pick(&[0, 0, 10]);
    let spread = *draw.pick(&[Spread::Even, Spread::Even, Spread::Tail]);

    // Some links are asymmetric, and some have little bandwidth.
    for link in &mut links {
        if draw.chance(250) {
            link.back_us = Some(draw.between(4_000, 120_000));
        }
        if draw.chance(100) {
            link.bytes_per_s = Some(*draw.pick(&[125_000, 1_250_000]));
        }
    }

    NetworkSpec {
        near_us,
        jitter_percent,
        spread,
        loss_per_mille,
        duplicate_per_mille,
        reorder_per_mille,
        links,
        ..NetworkSpec::default()
    }
}
