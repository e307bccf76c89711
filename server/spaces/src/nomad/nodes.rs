//! The machines of a Nomad cluster, and why one of them cannot run a space.

use serde::Deserialize;
use serde_json::Value;

use super::read::Allocation;
use super::{FORBIDDEN, Nomad};
use crate::runtime::{Call, RuntimeError};

/// What the token may know about the nodes.
#[derive(Debug)]
pub(super) struct Nodes {
    /// `None` if the token may not read nodes.
    listed: Option<Vec<Node>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Node {
    #[serde(rename = "ID")]
    id: String,
    name: String,
    status: String,
    drain: bool,
    scheduling_eligibility: String,
    node_resources: Value,
}

impl Nomad {
    pub(super) async fn nodes(&self) -> Result<Nodes, RuntimeError> {
        match self.ask("list nodes", Call::get("/v1/nodes?resources=true")).await {
            Err(RuntimeError::Refused { status: FORBIDDEN, .. }) => Ok(Nodes { listed: None }),
            listed => Ok(Nodes { listed: Some(listed?) }),
        }
    }
}

impl Nodes {
    /// Whether Nomad has lost contact with the node, or has forgotten it.
    pub(super) fn is_away(&self, node_id: &str) -> bool {
        self.listed.is_some() && self.find(node_id).is_none_or(Node::is_silent)
    }

    /// Why the node accepts no space, as words that follow "which".
    pub(super) fn problem(&self, node_id: &str) -> Option<&'static str> {
        self.listed.as_ref()?;
        match self.find(node_id) {
            None => Some("Nomad no longer knows"),
            Some(node) if node.is_silent() => Some("does not respond"),
            Some(node) if node.drain => Some("is being drained"),
            Some(node) if node.scheduling_eligibility == "ineligible" => Some("an operator has marked ineligible"),
            Some(_) => None,
        }
    }

    /// The node's name, or else its id.
    pub(super) fn name<'a>(&'a self, node_id: &'a str) -> &'a str {
        self.find(node_id).map_or(node_id, |node| &node.name)
    }

    pub(super) fn memory_mib(&self, node_id: &str) -> Option<u64> {
        self.find(node_id)?.node_resources["Memory"]["MemoryMB"].as_u64()
    }

    /// Marks as lost the allocations that should stop, but whose node cannot confirm that. Such a node ends them when
    /// it returns, so a stop need not wait for it.
    pub(super) fn write_off(&self, allocations: &mut [Allocation]) {
        for allocation in allocations.iter_mut().filter(|allocation| allocation.is_stopping()) {
            if allocation.is_silent() || self.is_away(&allocation.node_id) {
                allocation.mark_lost();
            }
        }
    }

    fn find(&self, node_id: &str) -> Option<&Node> {
        self.listed.iter().flatten().find(|node| node.id == node_id)
    }
}

impl Node {
    fn is_silent(&self) -> bool {
        matches!(self.status.as_str(), "down" | "disconnected")
    }
}
