//! What the servers have logged about each other.

use knot_engine::Instant;

use crate::scenario::NodeSpec;

/// One server has changed its status of another.
#[derive(Clone, Debug)]
pub(crate) struct MemberChange {
    pub(crate) at: Instant,
    pub(crate) observer: usize,
    pub(crate) member: usize,
    /// The member is now alive or suspect.
    pub(crate) is_live: bool,
    /// An operator or `retire_after` has removed it.
    pub(crate) is_force_left: bool,
}

impl MemberChange {
    /// Reads a line such as `n0 logs: member name="n1" from="alive" to="left" why="left gracefully"`.
    pub(crate) fn from_line(at: Instant, line: &str, nodes: &[NodeSpec]) -> Option<Self> {
        let (observer, fields) = line.split_once(" logs: member ")?;
        let field = |name: &str| fields.split_once(&format!("{name}=\""))?.1.split('"').next();
        let node = |name: &str| nodes.iter().position(|node| node.name == name);

        Some(Self {
            at,
            observer: node(observer)?,
            member: node(field("name")?)?,
            is_live: matches!(field(" to")?, "alive" | "suspect"),
            // If the observer had forgotten the member, the reason starts with "first seen in this state".
            is_force_left: field("why")?.contains("removed by"),
        })
    }
}
