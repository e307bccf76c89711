//! Baseline network conditions.

use serde::{Deserialize, Serialize};

/// The latencies and background fault rates of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NetworkSpec {
    /// One-way latency within a zone.
    pub near_us: u64,
    /// One-way latency between zones without an entry in `links`.
    pub far_us: u64,
    /// Extra latency, relative to the base.
    pub jitter_percent: u64,
    /// How the jitter is distributed.
    pub spread: Spread,
    /// The share of packets that are lost on every link.
    pub loss_per_mille: u64,
    /// The share of datagrams that arrive twice.
    pub duplicate_per_mille: u64,
    /// The share of datagrams that are delayed, so that later ones overtake them.
    pub reorder_per_mille: u64,
    /// Overrides for pairs of zones.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub links: Vec<LinkSpec>,
}

impl Default for NetworkSpec {
    fn default() -> Self {
        Self {
            near_us: 300,
            far_us: 40_000,
            jitter_percent: 5,
            spread: Spread::Even,
            loss_per_mille: 0,
            duplicate_per_mille: 0,
            reorder_per_mille: 0,
            links: Vec::new(),
        }
    }
}

impl NetworkSpec {
    /// Removes settings that void the timing bounds.
    pub(super) fn remove_noise(&mut self) {
        self.loss_per_mille = 0;
        self.reorder_per_mille = 0;
        self.spread = Spread::Even;
        for link in &mut self.links {
            link.loss_per_mille = 0;
            link.bytes_per_s = None;
        }
    }

    /// The loss on the worst link.
    #[must_use]
    pub fn loss_per_mille_most(&self) -> u64 {
        self.loss_per_mille + self.links.iter().map(|link| link.loss_per_mille).max().unwrap_or_default()
    }
}

/// The jitter distribution.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Spread {
    /// Uniform.
    #[default]
    Even,
    /// Exponential, with the jitter as its mean, capped at eight times that.
    Tail,
}

/// The network between two zones, or within one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LinkSpec {
    /// Name a zone twice for its internal network.
    pub between: [String; 2],
    /// The latency from the first zone to the second, without jitter.
    pub one_way_us: u64,
    /// The reverse latency, if different.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub back_us: Option<u64>,
    /// Added to the network's loss.
    #[serde(default)]
    pub loss_per_mille: u64,
    /// Bandwidth per server pair and direction; `None` is unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_per_s: Option<u64>,
}

impl LinkSpec {
    /// A symmetric, lossless link.
    #[must_use]
    pub fn new(one: &str, other: &str, one_way_us: u64) -> Self {
        Self {
            between: [one.to_owned(), other.to_owned()],
            one_way_us,
            back_us: None,
            loss_per_mille: 0,
            bytes_per_s: None,
        }
    }
}
