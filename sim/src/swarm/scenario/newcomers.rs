//! The servers that meet their cluster with an empty disk: those that start late, and those that are replaced.

use super::{SET_UP_MS, Swarm, Verb};
use crate::harness::site::KeyStage;
use crate::scenario::{Fault, FaultKind};

impl Swarm {
    /// Whether the machine is a server that misses the setup.
    pub(crate) fn starts_late(&self, node: usize) -> bool {
        self.scenario.nodes[node].start_at_ms > 0
    }

    /// The crashes that the late starts amount to, for checkers that ask when a server was down.
    pub(crate) fn late_starts(&self) -> Vec<Fault> {
        let mut faults = Vec::new();
        for node in self.servers().filter(|node| !self.is_plain && self.starts_late(*node)) {
            let crash = FaultKind::Crash { node, power: true, moves: false };
            faults.push(Fault::new(0, Some(self.scenario.nodes[node].start_at_ms), crash));
        }
        faults
    }

    /// Whether the new cluster key may become a server's first. An empty server then founds a cluster of its own, and
    /// the manual asks for such servers to join one at a time.
    pub(crate) fn allows_promotion(&self) -> bool {
        let newcomers = self.servers().filter(|node| self.may_start_empty(*node)).count();
        newcomers <= 1 && !self.has_step(|verb| verb == Verb::RestoreCluster)
    }

    /// Whether the server can start with an empty disk after the setup.
    pub(crate) fn may_start_empty(&self, node: usize) -> bool {
        let is_damaged = |other: usize| self.scenario.faults.iter().any(|fault| fault.kind.damages() == Some(other));
        let is_emptied = |other: usize| self.starts_late(other) || self.replaces(other) || is_damaged(other);
        let copies_emptied =
            |fault: &Fault| matches!(fault.kind, FaultKind::Clone { node: from, to } if to == node && is_emptied(from));
        is_emptied(node) || self.scenario.faults.iter().any(copies_emptied)
    }

    /// Checks that the setup can do without the late servers, and that every empty server can join.
    pub(super) fn check_newcomers(&self) -> Result<(), String> {
        let nodes = &self.scenario.nodes;
        for node in self.machines().filter(|node| self.starts_late(*node)) {
            let name = &nodes[node].name;
            if self.is_leaf(node) || !(SET_UP_MS..=self.scenario.quiet_at_ms).contains(&nodes[node].start_at_ms) {
                return Err(format!("{name}: only a server takes start_at_ms, from {SET_UP_MS} to quiet_at_ms"));
            }

            let founders: Vec<usize> =
                self.servers().filter(|other| *other < node && !self.starts_late(*other)).collect();
            let first_of_zone = self.servers().find(|other| nodes[*other].zone == nodes[node].zone);
            if founders.len() < 2 || first_of_zone == Some(node) {
                return Err(format!(
                    "{name} starts late, so it must follow two servers that do not, and one of its zone"
                ));
            }
        }

        if self.has_step(|verb| verb.key_stage() >= Some(KeyStage::Promoted)) && !self.allows_promotion() {
            return Err("promote_key and remove_key allow only one server that is late, replaced or damaged".to_owned());
        }
        Ok(())
    }
}
