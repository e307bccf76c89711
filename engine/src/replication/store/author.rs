//! The identity under which a node writes changes.
//!
//! Every change names an *actor*: an id with which one run of one node writes one document. An actor numbers its
//! changes, and must never use a number twice. After discarding changes, a node therefore starts new actors, by raising
//! its `generation`.

use crate::documents::{Actor, DocumentId, Editor, Scope};
use crate::faults::{Faults, planted};
use crate::identity::{Boot, NodeId};

const SYSTEM_PREFIX: &str = "knot.";

/// This node in this run, as the author of changes.
#[derive(Debug)]
pub(crate) struct LocalAuthor {
    node: NodeId,
    boot: Boot,
    zone: String,
    role: NodeRole,
    generation: u32,
}

/// Whether the node is a member of a cluster, or a leaf that syncs with one.
#[derive(Debug)]
enum NodeRole {
    Member,
    /// A leaf, with the user whose token it holds.
    Leaf(Option<Editor>),
}

impl LocalAuthor {
    pub(crate) const fn new(node: NodeId, boot: Boot, zone: String) -> Self {
        Self { node, boot, zone, role: NodeRole::Member, generation: 0 }
    }

    pub(crate) const fn node(&self) -> NodeId {
        self.node
    }

    pub(crate) const fn boot(&self) -> &Boot {
        &self.boot
    }

    pub(crate) fn zone(&self) -> &str {
        &self.zone
    }

    /// The scopes that this node replicates.
    pub(crate) fn scopes(&self) -> [Scope; 2] {
        [Scope::Global, Scope::Zone(self.zone.as_str().into())]
    }

    /// Whether this node replicates the document's scope.
    pub(crate) fn holds(&self, id: &DocumentId) -> bool {
        id.scope().is_held_in(&self.zone)
    }

    /// Actors of an earlier generation are not used again.
    pub(crate) const fn generation(&self) -> u32 {
        self.generation
    }

    pub(super) fn renew_actors(&mut self) {
        self.generation += 1;
    }

    /// Derives the actor for a local edit from this run, the document's name and the generation.
    ///
    /// It serves a node that never purges. A node with a retention takes consecutive numbers as actors instead, so that
    /// a few ranges describe the purged ones.
    pub(crate) fn hashed_actor(&self, name: &DocumentId, faults: Faults) -> Actor {
        let boot = self.boot;
        planted!(faults, ActorReused, let boot = Boot([0; 16]));
        planted!(faults, ActorShared, let name = &without_key(name));
        Actor::new(self.node, &boot, name, self.generation)
    }

    pub(super) fn become_leaf(&mut self, editor: Option<Editor>) {
        self.role = NodeRole::Leaf(editor);
    }

    pub(crate) const fn is_leaf(&self) -> bool {
        matches!(self.role, NodeRole::Leaf(_))
    }

    /// Whether this node is a leaf that syncs the collection. Only the cluster trims and purges it.
    pub(crate) fn tracks(&self, collection: &str) -> bool {
        self.is_leaf() && !is_system(collection)
    }

    /// The editor to record in a change. The cluster accepts a leaf's changes only in the name of its user, whichever
    /// editor made the request.
    pub(crate) fn editor_of<'a>(&'a self, id: &DocumentId, requested: Option<&'a Editor>) -> Option<&'a Editor> {
        match &self.role {
            NodeRole::Leaf(Some(user)) if self.tracks(id.collection()) => Some(user),
            NodeRole::Leaf(_) | NodeRole::Member => requested,
        }
    }
}

/// Whether the collection holds the server's own records.
pub(crate) fn is_system(collection: &str) -> bool {
    collection.starts_with(SYSTEM_PREFIX)
}

/// Only for a planted bug.
fn without_key(id: &DocumentId) -> DocumentId {
    DocumentId::from_parts(id.scope().clone(), id.collection().into(), "".into())
}
