//! The containers of all simulated machines. They outlive server processes.
//!
//! Each start of a space has a new *generation*.

use std::collections::{BTreeMap, BTreeSet};

use knot_server::spaces::agent::{Container, Here, Seen};
use knot_server::spaces::runtime::RuntimeError;

/// The container runtime of each machine.
#[derive(Debug, Default)]
pub(super) struct Runtimes {
    machines: BTreeMap<usize, MachineRuntime>,
    /// The number of containers that were created, from which they get their ids.
    created: u64,
}

/// What one machine's runtime holds.
#[derive(Debug, Default)]
struct MachineRuntime {
    containers: Vec<Seen>,
    /// The ids of the spaces that have volumes here.
    volumes: BTreeSet<String>,
}

impl Runtimes {
    /// Removes a container without telling the server. Returns whether there was one.
    pub(super) fn remove_externally(&mut self, space_id: &str, node: usize, generation: u64) -> bool {
        let Some(machine) = self.machines.get_mut(&node) else { return false };
        let before = machine.containers.len();
        machine.containers.retain(|seen| seen.space_id != space_id || seen.generation != generation);
        machine.containers.len() < before
    }

    /// The running generations of a space.
    pub(super) fn running(&self, node: usize, space_id: &str) -> Vec<u64> {
        let seen = self.machines.get(&node).into_iter().flat_map(|machine| &machine.containers);
        let runs = seen.filter(|seen| seen.space_id == space_id && seen.state == Container::Running);
        runs.map(|seen| seen.generation).collect()
    }

    /// Whether the machine has a container or a volume of the space.
    pub(super) fn has(&self, node: usize, space_id: &str) -> bool {
        self.machines.get(&node).is_some_and(|machine| {
            machine.volumes.contains(space_id) || machine.containers.iter().any(|seen| seen.space_id == space_id)
        })
    }

    pub(super) fn power_lost(&mut self, node: usize) {
        const KILLED: i64 = 137;
        for container in self.running_on(node) {
            container.state = Container::Exited(KILLED);
        }
    }

    /// Replaces the machine with an empty one.
    pub(super) fn replace(&mut self, node: usize) {
        self.machines.remove(&node);
    }

    pub(super) fn list(&self, node: usize) -> Here {
        let machine = self.machines.get(&node);
        Here {
            containers: machine.map(|machine| machine.containers.clone()).unwrap_or_default(),
            kept: machine.map(|machine| machine.volumes.clone()).unwrap_or_default(),
        }
    }

    /// Makes one running container exit. `choice` is any number, which selects the container.
    pub(super) fn exit_one(&mut self, node: usize, choice: usize, status: i64) {
        let mut running: Vec<&mut Seen> = self.running_on(node).collect();
        if let Some(index) = choice.checked_rem(running.len()) {
            running[index].state = Container::Exited(status);
        }
    }

    fn running_on(&mut self, node: usize) -> impl Iterator<Item = &mut Seen> {
        let containers = self.machines.get_mut(&node).into_iter().flat_map(|machine| &mut machine.containers);
        containers.filter(|seen| seen.state == Container::Running)
    }

    /// Starts a generation of a space in place of the older ones, and returns the id of its container.
    pub(super) fn start(
        &mut self,
        node: usize,
        space_id: &str,
        generation: u64,
        now_ms: i64,
    ) -> Result<String, RuntimeError> {
        let machine = self.machines.entry(node).or_default();
        let newest =
            machine.containers.iter().filter(|seen| seen.space_id == space_id).map(|seen| seen.generation).max();
        if let Some(here) = newest.filter(|newest| *newest > generation) {
            let space = space_id.to_owned();
            return Err(RuntimeError::Newer { space, asked: generation, here });
        }

        machine.volumes.insert(space_id.to_owned());
        machine.containers.retain(|seen| seen.space_id != space_id || seen.generation == generation);
        if let Some(seen) = machine.containers.iter_mut().find(|seen| seen.space_id == space_id) {
            seen.state = Container::Running;
            return Ok(seen.container_id.clone());
        }

        self.created += 1;
        let container_id = format!("c{}", self.created);
        machine.containers.push(Seen {
            space_id: space_id.to_owned(),
            generation,
            container_id: container_id.clone(),
            state: Container::Running,
            started_at: now_ms,
        });
        Ok(container_id)
    }

    pub(super) fn stop(&mut self, node: usize, space_id: &str) {
        for container in self.running_on(node).filter(|seen| seen.space_id == space_id) {
            container.state = Container::Exited(0);
        }
    }

    pub(super) fn remove(&mut self, node: usize, space_id: &str, with_volumes: bool) {
        let Some(machine) = self.machines.get_mut(&node) else { return };
        machine.containers.retain(|seen| seen.space_id != space_id);
        if with_volumes {
            machine.volumes.remove(space_id);
        }
    }
}
