//! Stores the table of runs, and begins this node's run from what an earlier one has stored.

use serde::{Deserialize, Serialize};

use super::contact::Origin;
use super::run::{FIRST_INCARNATION, Run, Writes, first_run, uncounted};
use super::table::Table;
use crate::documents::Document;
use crate::engine::context::Context;
use crate::engine::releases;
use crate::identity::Incarnation;
use crate::replication::{CountRows, Newcomer};
use crate::time::{Instant, Wall};
use crate::wire::counts::{
    Count, Entry, Finality, Numbering, PREDECESSORS_MAX, Predecessor, Ranges, RunTag, Statement,
};

/// More than any run has written. The first tables of its peers tell a node how many can matter.
const UNNUMBERED_AFTER_UPGRADE: u64 = 1 << 48;

/// The row `runs`.
#[derive(Serialize, Deserialize)]
struct Row {
    /// The index position at which the row was written.
    sequence: u64,
    /// The run that has written it.
    own: RunTag,
    runs: Vec<StoredRun>,
    /// See [`Table::unnumbered`].
    unnumbered: [u64; 2],
    /// How many changes of others the run had stored by then.
    received: [u64; 2],
    origin: Origin,
    /// See [`Table::has_met_cluster`].
    has_met_cluster: bool,
}

impl Row {
    /// The changes without numbers at the end of the run. The row has no numbers of those that have arrived after it.
    fn unnumbered_at_end(&self, rows: &CountRows) -> [u64; 2] {
        let later = |scope: usize| rows.received()[scope].saturating_sub(self.received[scope]);
        [0, 1].map(|scope| self.unnumbered[scope].saturating_add(later(scope)))
    }
}

#[derive(Serialize, Deserialize)]
struct StoredRun {
    entry: Entry,
    first_lacked: [Option<(u64, Wall)>; 2],
}

pub(super) fn save(cx: &mut Context<'_, impl Document>, table: &Table, origin: Origin, now: Instant) {
    let store = |run: &Run| StoredRun {
        entry: run.to_entry(now),
        first_lacked: run.writes.each_ref().map(Writes::first_lacked),
    };
    let row = Row {
        sequence: cx.replica.index().sequence(),
        own: table.own_tag(),
        runs: table.iter().map(store).collect(),
        unnumbered: [0, 1].map(|scope| table.unnumbered(scope)),
        received: table.received(),
        origin,
        has_met_cluster: table.has_met_cluster(),
    };
    cx.replica.count_writes([0; 2]);
    cx.replica.save_runs(&row);
}

/// Builds the table with which this node starts, and stores it.
pub(super) fn begin_run(cx: &mut Context<'_, impl Document>, rows: &CountRows, now: Instant) -> (Table, Origin) {
    let row = rows.table::<Row>().filter(|row| row.runs.iter().all(|run| run.entry.is_valid()));
    let has_table = row.is_some();
    let has_started_before = cx.membership.me().record.incarnation.starts > FIRST_INCARNATION.starts;
    let is_new = cx.replica.newcomer().map_or(!has_started_before, |newcomer| newcomer == Newcomer::New);
    let origin = row.as_ref().map_or(if is_new { Origin::Unknown } else { Origin::Cluster }, |row| row.origin);
    let has_peers = cx.membership.expected_peers().next().is_some();
    let was_isolated = has_peers && row.as_ref().is_some_and(|row| !row.has_met_cluster);
    let mut runs = Vec::new();
    let mut previous = None;
    let mut unnumbered = [0; 2];
    if let Some(mut row) = row {
        // Under another id, the data is a copy of some other member's.
        let own = row.runs.iter_mut().map(|run| &mut run.entry).find(|entry| entry.statement.run == row.own);
        if let Some(entry) = own.filter(|entry| entry.statement.node == cx.node) {
            end_previous_run(entry, row.sequence, rows);
            previous = Some(entry.statement.clone());
        }
        unnumbered = row.unnumbered_at_end(rows);
        runs = row.runs;
    }

    // An earlier release may also have run since the table was stored.
    if !has_table || rows.has_replaced_rows() {
        let entries = releases::rows::read(rows, cx.membership);
        runs.extend(entries.into_iter().map(|entry| StoredRun { entry, first_lacked: [None; 2] }));
    }

    let own = own_run(cx, previous.as_ref(), was_isolated, rows, now);
    cx.replica.count_writes([own.count(0), own.count(1)]);
    let mut table = Table::new(own);
    for run in runs {
        restore(&mut table, run, rows.lost_until.is_none(), now);
    }
    if let Some(forgotten) = forgotten_run(cx, previous.as_ref(), rows) {
        table.merge(&forgotten, [0; 2], now);
    }

    // An earlier release has stored all changes without their numbers.
    let is_upgraded = previous.as_ref().map_or(has_started_before, |previous| has_run_since(cx, previous));
    if rows.lost_until.is_none() && cx.replica.newcomer().is_none() {
        table.add_unnumbered(if is_upgraded { [UNNUMBERED_AFTER_UPGRADE; 2] } else { unnumbered });
    }

    cx.replica.remove_replaced_rows(rows);
    save(cx, &table, origin, now);
    (table, origin)
}

/// Gives the previous run its last counts, and closes them unless lost commits may have raised them.
fn end_previous_run(entry: &mut Entry, saved_at: u64, rows: &CountRows) {
    for (scope, written) in rows.written().unwrap_or_default().into_iter().enumerate() {
        let count = &mut entry.statement.counts[scope];
        count.writes = count.writes.max(written);
        entry.held[scope] = Ranges::up_to(count.writes);
    }
    if rows.lost_until.is_none_or(|lost_until| lost_until < saved_at) {
        entry.statement.finality = Finality::Final;
    }
}

/// This node's new run, which holds all of its own writes. The previous run `was_isolated` if it never met its cluster.
fn own_run(
    cx: &Context<'_, impl Document>,
    previous: Option<&Statement>,
    was_isolated: bool,
    rows: &CountRows,
    now: Instant,
) -> Run {
    let record = &cx.membership.me().record;
    let mut own = Statement { incarnation: record.incarnation, ..first_run(record) };

    let intact = previous.filter(|_| rows.lost_until.is_none());
    if let Some(previous) = intact
        && previous.zone == own.zone
    {
        continue_run(&mut own, previous, was_isolated);
    }

    // Data that no run has counted, such as that of a backup or of an earlier release, is one more write.
    let is_all_counted = intact.is_some_and(|previous| !has_run_since(cx, previous)) && rows.written().is_some();
    for (count, scope) in own.counts.iter_mut().zip(cx.scopes) {
        count.writes += u64::from(!is_all_counted && cx.replica.index().root(scope).count > 0);
    }

    let counts = own.counts.map(|count| count.writes);
    let mut run = Run::new(own, counts, now);
    for (writes, count) in run.writes.iter_mut().zip(counts) {
        writes.held = Ranges::up_to(count);
    }
    run
}

/// Lets a new run go on from the counts of the previous one.
fn continue_run(own: &mut Statement, previous: &Statement, was_isolated: bool) {
    let Numbering::Counted { lineage, from: started_at } = previous.numbering else { return };
    let ended_at = previous.counts.map(|count| count.writes);
    own.counts = previous.counts;
    own.written_at = previous.written_at;

    // The first run of a disk cannot have had an older copy.
    let may_hide_lost_run = was_isolated && previous.run != lineage && ended_at != started_at;
    if !may_hide_lost_run {
        own.numbering = Numbering::Counted { lineage, from: ended_at };
        return;
    }

    // If the previous run had an older copy of the data, its writes may have raised the counts past those of the lost
    // run, which the new run would then seem to continue. So the new run states where its predecessor has started.
    own.numbering = Numbering::Counted { lineage, from: started_at };
    own.predecessors.clone_from(&previous.predecessors);
    own.predecessors.push(Predecessor { run: previous.run, counts: ended_at });
    // A peer that has last heard of the dropped run takes its writes for lost. That errs towards a warning.
    if own.predecessors.len() > PREDECESSORS_MAX {
        own.predecessors.remove(0);
    }
}

/// A store that has lost commits no longer `holds` any write for certain, because it cannot tell which are gone.
fn restore(table: &mut Table, StoredRun { entry, first_lacked }: StoredRun, holds: bool, now: Instant) {
    let Entry { statement, held, .. } = entry;
    table.merge(&statement, statement.counts.map(|count| count.writes), now);

    let Some(run) = table.get_mut(statement.run) else { return };
    run.was_stored = true;
    for ((writes, held), first_lacked) in run.writes.iter_mut().zip(held).zip(first_lacked) {
        writes.held = if holds { held } else { Ranges::default() };
        writes.lacked = first_lacked.into_iter().collect();
    }
}

/// The last run before this one, if the lost commits held all that was stored about it. The count of starts survives.
fn forgotten_run(cx: &Context<'_, impl Document>, previous: Option<&Statement>, rows: &CountRows) -> Option<Statement> {
    let previous = previous?;
    if rows.lost_until.is_none() || !has_run_since(cx, previous) {
        return None;
    }

    let starts = cx.membership.me().record.incarnation.starts - 1;
    let run = uncounted(cx.node, previous.zone, Incarnation { starts, refutations: u32::MAX }, Finality::Open);
    Some(Statement { numbering: Numbering::Forgotten, counts: [Count::default(); 2], ..run })
}

/// Whether this node has had another run between that one and the present one.
fn has_run_since(cx: &Context<'_, impl Document>, run: &Statement) -> bool {
    run.incarnation.starts.saturating_add(1) < cx.membership.me().record.incarnation.starts
}
