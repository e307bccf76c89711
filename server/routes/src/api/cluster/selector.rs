//! Finds the member that a request names.
//!
//! Ids are unique, but names repeat when a server rejoins after losing its data. Among members of one name, the status
//! decides. For example, `db1` loses its disk and rejoins under a new id. A request to remove `db1` then selects the
//! failed member, and spares its live successor.
//!
//! The *member table* is the engine's list of members. `departures` separately remembers the servers that are down and
//! expected to return, even after that table has forgotten them.

use std::cmp::Reverse;

use knot_engine::NodeId;
use knot_engine::membership::{Member, Status};
use knot_node::handle::ServerEngine;

use crate::api::error::MemberError;

/// How a request names a member.
#[derive(Debug)]
pub enum MemberSelector {
    Name(String),
    Id(NodeId),
}

impl MemberSelector {
    /// Requires exactly one of a name and a valid id.
    pub(in crate::api) fn new(name: Option<String>, id: Option<String>) -> Option<Self> {
        match (name, id) {
            (Some(name), None) => Some(Self::Name(name)),
            (None, Some(id)) => id.parse().ok().map(Self::Id),
            (Some(_), Some(_)) | (None, None) => None,
        }
    }

    pub(in crate::api) fn matches(&self, node: &NodeId, name: &str) -> bool {
        match self {
            Self::Name(wanted) => wanted == name,
            Self::Id(wanted) => wanted == node,
        }
    }
}

/// Returns the id and name of a member, preferring failed, then live, then left members. Evictions and the history
/// of a member's status use this order.
pub fn find(engine: &ServerEngine, selector: &MemberSelector) -> Result<(NodeId, String), MemberError> {
    best_match(engine, selector, |member| match member.status {
        Status::Failed => 0,
        Status::Alive | Status::Suspect => 1,
        Status::Left => 2,
    })
}

/// Finds the member that `force-leave` retires. Unlike [`find`], it looks first for a server that is down and expected
/// to return, because that server blocks trimming. The order of preference is:
///
/// 1. such a server in the member table, a failed one before one that has left;
/// 2. the latest such server that the table has forgotten;
/// 3. any other member, a live one before one that has left for good. Only `force` retires a live one.
///
/// A tie in the table is an error, even if a forgotten server matches.
pub(super) fn find_gone(engine: &ServerEngine, selector: &MemberSelector) -> Result<(NodeId, String), MemberError> {
    let in_table = best_match(engine, selector, |member| match member.status {
        Status::Failed => 0,
        Status::Left if member.is_expected() => 1,
        Status::Alive | Status::Suspect => 2,
        Status::Left => 3,
    });
    let table_decides = match &in_table {
        Ok((node, _)) => is_down_and_expected(engine, node),
        Err(error) => matches!(error, MemberError::Ambiguous(_)),
    };
    if table_decides {
        return in_table;
    }

    let latest_forgotten = engine
        .departures()
        .missing()
        .filter(|missing| selector.matches(&missing.record.node, &missing.record.name))
        .filter(|missing| engine.member(&missing.record.node).is_none())
        .min_by_key(|missing| Reverse(missing.since));
    match latest_forgotten {
        Some(missing) => Ok((missing.record.node, missing.record.name.clone())),
        None => in_table,
    }
}

fn is_down_and_expected(engine: &ServerEngine, node: &NodeId) -> bool {
    engine
        .member(node)
        .is_some_and(|member| matches!(member.status, Status::Failed | Status::Left) && member.is_expected())
}

/// Picks the matching member with the lowest rank. A tie is an error.
fn best_match(
    engine: &ServerEngine,
    selector: &MemberSelector,
    rank: impl Fn(&Member) -> u8,
) -> Result<(NodeId, String), MemberError> {
    let matching: Vec<Member> =
        engine.members().filter(|member| selector.matches(&member.record.node, &member.record.name)).collect();
    let best_rank = matching.iter().map(&rank).min();
    let best: Vec<&Member> = matching.iter().filter(|member| Some(rank(member)) == best_rank).collect();

    match &best[..] {
        [] => Err(MemberError::Unknown),
        [member] => Ok((member.record.node, member.record.name.clone())),
        several => Err(MemberError::Ambiguous(several.iter().map(|member| member.record.node.to_string()).collect())),
    }
}
