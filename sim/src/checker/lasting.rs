//! History lasts: a server drops a change only after the retention, and only once every member holds it. The latest
//! `versions` changes of a document stay at any age.
//!
//! Each trim and purge is judged when it happens. Ages are in true time, from the first disk that got the change, so no
//! clock fault or restart can shorten them.
//!
//! A trim replaces a document's first rows with a *base*. A base that another disk has had before is a copy, and so is
//! the purge of a document that another server has purged. Only the first is a decision.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use knot_engine::{ChangeHash, Instant, NodeId, Retention, Table, Write};

use super::{Context, Facts, Invariant};
use crate::models::disk::Disk;
use crate::models::tap::{ChangeNo, Tap};
use crate::scenario::Scenario;

/// The key of a change's row is that of its document, followed by its position in the log.
const POSITION_BYTES: usize = 4;

/// What the servers have dropped so far.
#[derive(Debug)]
pub(crate) struct Lasting {
    retention: Retention,
    /// The true time in which the fastest clock counts the retention.
    age_min: Duration,
    /// When each change first reached a disk, by its number.
    stored_at: Vec<Instant>,
    /// The changes that each base replaces, by the rows of the base.
    bases: BTreeMap<Bytes, BTreeSet<ChangeNo>>,
    /// The changes that each server has got as part of a base.
    in_bases: BTreeMap<NodeId, BTreeSet<ChangeNo>>,
    /// The changes of all purged documents.
    purged: BTreeSet<ChangeNo>,
}

/// A decision of a server to drop changes.
#[derive(Debug)]
pub(crate) enum Dropped {
    Trimmed { changes: Vec<ChangeNo>, versions_left: usize },
    Purged { deletes: Vec<ChangeNo> },
}

impl Lasting {
    pub(super) fn new(retention: Retention, scenario: &Scenario) -> Self {
        let drift_ppm = scenario.nodes.iter().map(|node| node.clock_drift_ppm.unsigned_abs()).max().unwrap_or_default();
        let drift = retention.history / 1_000_000 * u32::try_from(drift_ppm).unwrap_or(u32::MAX);
        Self {
            // Servers count in whole milliseconds.
            age_min: retention.history.saturating_sub(drift + Duration::from_millis(1)),
            retention,
            stored_at: Vec::new(),
            bases: BTreeMap::new(),
            in_bases: BTreeMap::new(),
            purged: BTreeSet::new(),
        }
    }

    /// Reads a batch that `server` submits to its disk, and returns its trims. The tap must have read the batch.
    pub(crate) fn on_persist(
        &mut self,
        tap: &Tap,
        server: NodeId,
        disk: &Disk,
        writes: &[Write],
        now: Instant,
    ) -> Vec<Dropped> {
        self.stored_at.resize(tap.changes().count(), now);

        let mut trims = Vec::new();
        for (key, base) in bases_in(tap, writes) {
            if !self.bases.contains_key(base) {
                trims.push(self.on_trim(tap, disk, key, base));
            }
            self.in_bases.entry(server).or_default().extend(&self.bases[base]);
        }
        trims
    }

    /// Records a new base, whose last row has this key. The disk still has the rows that it replaces.
    fn on_trim(&mut self, tap: &Tap, disk: &Disk, last_key: &Bytes, base: &Bytes) -> Dropped {
        let mut changes = Vec::new();
        let mut in_old_base = BTreeSet::new();
        let mut versions_left = 0;
        for (key, row) in disk.rows_with_prefix(Table::Changes, document_of(last_key)) {
            match tap.number_of_row(row) {
                Some(_) if key > last_key => versions_left += 1,
                Some(number) => changes.push(number),
                None => in_old_base.extend(self.bases.get(row).into_iter().flatten()),
            }
        }

        self.bases.insert(base.clone(), in_old_base.into_iter().chain(changes.iter().copied()).collect());
        Dropped::Trimmed { changes, versions_left }
    }

    /// Records that a server has removed the tombstone with these heads. Returns `None` if it has followed a purge.
    pub(crate) fn on_purge(&mut self, tap: &Tap, heads: &[ChangeHash]) -> Option<Dropped> {
        let changes = tap.ancestry(heads);
        let is_first = changes.is_disjoint(&self.purged);
        self.purged.extend(changes);

        let deletes = heads.iter().filter_map(|head| tap.number_of(head)).collect();
        is_first.then_some(Dropped::Purged { deletes })
    }

    /// Whether the server has ever had the change, by itself or in a base.
    pub(super) fn has_reached(&self, facts: &Facts, server: NodeId, number: ChangeNo) -> bool {
        self.is_in_base(server, number) || facts.machines.ever_had(&facts.tap, number).contains(&server)
    }

    pub(super) fn is_in_base(&self, server: NodeId, number: ChangeNo) -> bool {
        self.in_bases.get(&server).is_some_and(|changes| changes.contains(&number))
    }

    pub(super) fn is_purged(&self, number: ChangeNo) -> bool {
        self.purged.contains(&number)
    }
}

/// The last row of each base among the writes, with its key.
fn bases_in<'a>(tap: &Tap, writes: &'a [Write]) -> Vec<(&'a Bytes, &'a Bytes)> {
    let mut by_document = BTreeMap::new();
    for write in writes.iter().filter(|write| write.table == Table::Changes) {
        if let Some(row) = &write.value
            && tap.number_of_row(row).is_none()
        {
            by_document.insert(document_of(&write.key), (&write.key, row));
        }
    }
    by_document.into_values().collect()
}

fn document_of(key: &[u8]) -> &[u8] {
    &key[..key.len().saturating_sub(POSITION_BYTES)]
}

/// Judges a trim or a purge by the server on `node`.
pub(crate) fn check_dropped(cx: &mut Context<'_>, node: usize, dropped: &Dropped) {
    if let Some(problem) = problem(cx, node, dropped) {
        cx.report(Invariant::HistoryBounded, node, || problem);
    }
}

fn problem(cx: &Context<'_>, node: usize, dropped: &Dropped) -> Option<String> {
    let lasting = &cx.facts.trimmed.as_ref()?.lasting;
    let (verb, changes) = match dropped {
        Dropped::Trimmed { versions_left, .. } if *versions_left < lasting.retention.versions as usize => {
            return Some(format!("a trim leaves {versions_left} of {} versions", lasting.retention.versions));
        }
        Dropped::Trimmed { changes, .. } => ("trims", changes),
        Dropped::Purged { deletes } => ("purges", deletes),
    };

    for &number in changes {
        let Some(write) = cx.facts.tap.change(number).write else { continue };
        let stored_at = *lasting.stored_at.get(number as usize)?;
        let age = cx.now.since(stored_at);
        if age < lasting.age_min {
            let retention = lasting.retention.history;
            return Some(format!("it {verb} {} after {age:?} of {retention:?}", cx.facts.describe(write)));
        }

        // A purge may overtake the last changes of its document, which a server may be trimming at that moment.
        if matches!(dropped, Dropped::Trimmed { .. }) && lasting.is_purged(number) {
            continue;
        }
        if let Some(other) = member_without(cx.facts, node, number, stored_at) {
            return Some(format!("it {verb} {}, which the member n{other} lacks", cx.facts.describe(write)));
        }
    }
    None
}

/// The machine of a member that must get the change before `node` drops it, and that has never had it.
fn member_without(facts: &Facts, node: usize, number: ChangeNo, stored_at: Instant) -> Option<usize> {
    let trimmed = facts.trimmed.as_ref()?;
    let target = &facts.ledger.get(facts.tap.change(number).write?)?.operation.target;

    // The others may have trimmed without this server, and then refuse its changes.
    if trimmed.awaited.is_given_up(facts.machines.server_on(node)) {
        return None;
    }

    (0..facts.zones.len()).find(|&other| {
        let member = facts.machines.server_on(other);
        target.is_held_in(&facts.zones[other])
            && trimmed.awaited.has_awaited(node, member, stored_at)
            && !trimmed.lasting.has_reached(facts, member, number)
    })
}
