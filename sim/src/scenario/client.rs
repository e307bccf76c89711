//! Periodic clients, so that scenario files need not list every request.

use serde::{Deserialize, Serialize};

use super::{Action, Operation, Scenario, Target, is_default};
use crate::draw::Draw;

/// A client that sends random requests at a steady rate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClientSpec {
    /// Servers to pick from; empty for all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<usize>,
    /// When it begins. The first request follows one interval later.
    #[serde(default)]
    pub from_ms: u64,
    /// Defaults to `quiet_at_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until_ms: Option<u64>,
    /// The mean interval, with 50 % jitter.
    pub every_ms: u64,
    /// Actions to pick from.
    #[serde(default = "usual_actions")]
    pub actions: Vec<Action>,
    /// `None` for global documents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// The collection of all its documents; `users` by default.
    #[serde(default = "usual_collection")]
    pub collection: String,
    /// The number of distinct documents.
    #[serde(default = "usual_keys")]
    pub keys: u64,
    /// The minimum key length.
    #[serde(default, skip_serializing_if = "is_default")]
    pub key_bytes: usize,
    /// Peers that must confirm each write.
    #[serde(default)]
    pub replicas: usize,
}

fn usual_actions() -> Vec<Action> {
    vec![Action::Put, Action::Merge, Action::Read]
}

fn usual_collection() -> String {
    "users".to_owned()
}

const fn usual_keys() -> u64 {
    10
}

impl Scenario {
    /// Replaces the clients with their operations.
    #[must_use]
    pub fn expanded(mut self) -> Self {
        for (index, client) in std::mem::take(&mut self.clients).into_iter().enumerate() {
            let first_id = self.operations.iter().map(|operation| operation.id + 1).max().unwrap_or_default();
            let draw = Draw::new(self.seed, &format!("client {index}"));
            let operations = client.operations(draw, self.nodes.len(), self.quiet_at_ms, first_id);
            self.operations.extend(operations);
        }
        self.operations.sort_by_key(|operation| operation.at_us);
        self
    }
}

impl ClientSpec {
    /// Draws this client's requests, and numbers them from `first_id`.
    fn operations(&self, mut draw: Draw, node_count: usize, quiet_at_ms: u64, first_id: u32) -> Vec<Operation> {
        let all: Vec<usize> = (0..node_count).collect();
        let nodes = if self.nodes.is_empty() { &all } else { &self.nodes };
        let until_us = self.until_ms.unwrap_or(quiet_at_ms) * 1_000;
        let gap_us = self.every_ms * 1_000;

        let mut at_us = self.from_ms * 1_000;
        let mut operations = Vec::new();
        for id in first_id.. {
            at_us += draw.between(gap_us / 2, gap_us + gap_us / 2 + 1);
            if at_us >= until_us {
                break;
            }

            let key_number = draw.between(0, self.keys.max(1));
            let digits = self.key_bytes.saturating_sub(1);
            let key = format!("k{key_number:0>digits$}");
            operations.push(Operation {
                id,
                at_us,
                node: *draw.pick(nodes),
                action: *draw.pick(&self.actions),
                replicas: self.replicas,
                target: Target { zone: self.zone.clone(), collection: self.collection.clone(), key },
            });
        }
        operations
    }
}
