//! Reads the rows `last-writes` and `moves`, in which release 0.1.3 has stored what it knew about completeness.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use super::reports::moved_run;
use crate::documents::Scope;
use crate::engine::context::scope_index;
use crate::engine::counting::uncounted;
use crate::identity::{Incarnation, NodeId};
use crate::membership::{Membership, Record};
use crate::replication::CountRows;
use crate::wire::counts::{Entry, Finality, Ranges, Statement, ZoneHash};

#[derive(Default, Deserialize)]
struct LastWritesRow {
    /// For each scope, the members that are down and whose writes are all here.
    held: BTreeMap<Scope, BTreeMap<NodeId, Incarnation>>,
    /// The members of which only peers have a record: those peers, the member's zone and its incarnation.
    rumours: BTreeMap<NodeId, (BTreeSet<NodeId>, u64, Incarnation)>,
}

#[derive(Default, Deserialize)]
struct MovesRow {
    _own_zone: Option<(NodeId, String)>,
    /// For a member and a zone that it has left: its last start there, and whether none of its writes is missing.
    known: BTreeMap<(NodeId, u64), (u32, bool)>,
}

/// The runs that those rows describe, with what this node holds of them.
pub(in crate::engine) fn read(rows: &CountRows, membership: &Membership) -> Vec<Entry> {
    let last_writes: LastWritesRow = rows.last_writes().unwrap_or_default();
    let moves: MovesRow = rows.moves().unwrap_or_default();

    // The stored members can be older than these rows, and still list a member as live.
    let is_down =
        |record: &Record| membership.departures().get(&record.node).is_some() || last_writes.holds_any(record);
    let missing = membership.expected_peers().filter(|record| is_down(record));
    let missing = missing.map(|record| (record.node, ZoneHash::new(&record.zone), record.incarnation));
    let rumoured = last_writes.rumours.iter().map(|(node, (_, zone, at))| (*node, ZoneHash(*zone), *at));

    let down = missing.chain(rumoured);
    let mut entries: Vec<Entry> = down.map(|(node, zone, at)| last_writes.entry_of(node, zone, at)).collect();
    for ((node, zone), (last_start, is_closed)) in moves.known {
        // A move that was closed in advance has not happened yet.
        let zone = ZoneHash(zone);
        if membership.expected_record(&node).is_some_and(|record| ZoneHash::new(&record.zone) != zone) {
            entries.push(without_writes(moved_run(node, zone, last_start, is_closed)));
        }
    }
    entries
}

impl LastWritesRow {
    fn holds_any(&self, record: &Record) -> bool {
        self.held.values().any(|members| members.get(&record.node) == Some(&record.incarnation))
    }

    fn entry_of(&self, node: NodeId, zone: ZoneHash, incarnation: Incarnation) -> Entry {
        let mut entry = without_writes(uncounted(node, zone, incarnation, Finality::Open));
        for (scope, _) in self.held.iter().filter(|(_, members)| members.get(&node) == Some(&incarnation)) {
            entry.statement.finality = Finality::Silent;
            entry.held[scope_index(scope)] = Ranges::up_to(1);
        }
        entry
    }
}

fn without_writes(statement: Statement) -> Entry {
    Entry { due: statement.counts.map(|count| count.writes), statement, held: Default::default() }
}
