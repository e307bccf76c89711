//! Which server runs on which machine. Replacements and copied disks change that during a run.
//!
//! A *machine* is an index in the scenario. A *server* is a node id, which belongs to a data folder.
//!
//! A disk is *detached* when its machine switches to another server. The [`Tap`] records stored changes by machine, so
//! this module takes over the record of such a disk.

use std::collections::{BTreeMap, BTreeSet};

use knot_engine::NodeId;

use crate::models::tap::{ChangeNo, Tap};

#[derive(Debug, Default)]
pub(crate) struct Machines {
    /// The id of each machine's own server.
    ids: Vec<NodeId>,
    by_id: BTreeMap<NodeId, usize>,
    /// Ids of replaced machines.
    former_ids: BTreeMap<NodeId, usize>,
    /// Machines that run a copy of another server's data folder.
    copies: BTreeMap<usize, NodeId>,
    /// The changes that detached disks ever held, by owner.
    detached: Vec<(NodeId, BTreeSet<ChangeNo>)>,
}

impl Machines {
    pub(crate) fn new(ids: Vec<NodeId>) -> Self {
        Self { by_id: ids.iter().copied().zip(0..).collect(), ids, ..Self::default() }
    }

    /// The machine of a current or former server.
    pub(crate) fn node_of(&self, id: NodeId) -> Option<usize> {
        self.present(id).or_else(|| self.former(id))
    }

    /// The machine of a server that has not been replaced.
    pub(crate) fn present(&self, id: NodeId) -> Option<usize> {
        self.by_id.get(&id).copied()
    }

    /// The machine on which a replaced server ran.
    pub(super) fn former(&self, id: NodeId) -> Option<usize> {
        self.former_ids.get(&id).copied()
    }

    /// Gives a machine an empty disk and a new id.
    pub(crate) fn replace(&mut self, tap: &mut Tap, node: usize, id: NodeId) {
        self.detach_disk(tap, node);
        let former = std::mem::replace(&mut self.ids[node], id);
        self.by_id.remove(&former);
        self.by_id.insert(id, node);
        self.former_ids.insert(former, node);
    }

    /// Switches a machine to a copy of another server, or back with `None`.
    pub(crate) fn set_copy(&mut self, tap: &mut Tap, machine: usize, copy: Option<NodeId>) {
        self.detach_disk(tap, machine);
        match copy {
            Some(id) => self.copies.insert(machine, id),
            None => self.copies.remove(&machine),
        };
    }

    /// The server that a machine runs now, which may be a copy.
    pub(super) fn server_on(&self, machine: usize) -> NodeId {
        self.copies.get(&machine).copied().unwrap_or(self.ids[machine])
    }

    /// The servers that ever had a change on disk.
    pub(super) fn ever_had(&self, tap: &Tap, number: ChangeNo) -> BTreeSet<NodeId> {
        let in_use = tap.nodes.iter().zip(0..).map(|(held, machine)| (self.server_on(machine), &held.ever_durable));
        let detached = self.detached.iter().map(|(id, held)| (*id, held));
        in_use.chain(detached).filter(|(_, held)| held.contains(&number)).map(|(id, _)| id).collect()
    }

    /// Whether any machine has been replaced.
    pub(crate) fn has_replaced(&self) -> bool {
        !self.former_ids.is_empty()
    }

    pub(crate) fn is_replaced(&self, node: usize) -> bool {
        self.former_ids.values().any(|former| *former == node)
    }

    /// Keeps a disk's changes attributed to its previous owner.
    fn detach_disk(&mut self, tap: &mut Tap, machine: usize) {
        let former = self.server_on(machine);
        self.detached.push((former, std::mem::take(&mut tap.nodes[machine].ever_durable)));
    }
}
