//! The table of runs: usually one for each member that has written or has restarted.
//!
//! A run goes on from the counts of the previous run on its disk, and so replaces that entry. A member keeps a second
//! entry only if it has changed its zone, or has started from an older or damaged copy of its data.

use std::collections::{BTreeMap, BTreeSet};

use super::run::{FIRST_INCARNATION, News, Run, first_run, reuses_numbers, shared_counts, supersedes};
use crate::engine::context::ZONE_SCOPE;
use crate::identity::NodeId;
use crate::membership::{MEMBERS_MAX, Membership};
use crate::time::Instant;
use crate::wire::counts::{Ranges, RunTag, Statement, WriteNumber, ZoneHash};

/// The table keeps no more runs of retired members.
const RETIRED_MAX: usize = 256;
/// The table ignores further runs.
pub(super) const RUNS_MAX: usize = 2 * MEMBERS_MAX;

#[derive(Debug)]
pub(super) struct Table {
    runs: BTreeMap<RunTag, Run>,
    by_member: BTreeSet<(NodeId, RunTag)>,
    /// This node's present run. It is always in the table.
    own: RunTag,
    own_zone: ZoneHash,
    /// The other runs whose counts have risen last.
    latest: [RunTag; 2],
    /// For each scope: the changes of others that this node has stored, less the numbers that it has come to hold.
    /// A repair brings changes before their numbers, so this many of the missing writes may be here already.
    unnumbered: [i64; 2],
    /// For each scope: the changes of others that this node has stored in its present run.
    received: [u64; 2],
    /// This node has been informed in its present run, so the table shows whether that run reuses numbers.
    has_met_cluster: bool,
    /// Some member told no counts at the last review.
    pub(super) was_mixed: bool,
    /// When the last member that told no counts was upgraded or retired.
    pub(super) upgraded_at: Option<Instant>,
    pub(super) pending: Pending,
}

/// The work that the changes to the table call for.
#[derive(Debug, Default)]
pub(super) struct Pending {
    pub(super) review: bool,
    pub(super) save: bool,
    /// The runs with news for all nodes.
    pub(super) untold: BTreeSet<RunTag>,
}

impl Table {
    pub(super) fn new(own: Run) -> Self {
        let Statement { node, run, zone, .. } = own.statement;
        Self {
            runs: [(run, own)].into(),
            by_member: [(node, run)].into(),
            own: run,
            own_zone: zone,
            latest: [run; 2],
            unnumbered: [0; 2],
            received: [0; 2],
            has_met_cluster: false,
            was_mixed: false,
            upgraded_at: None,
            pending: Pending::default(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.runs.len()
    }

    pub(super) const fn own_tag(&self) -> RunTag {
        self.own
    }

    pub(super) fn own(&self) -> &Run {
        &self.runs[&self.own]
    }

    pub(super) fn own_mut(&mut self) -> &mut Run {
        self.runs.get_mut(&self.own).expect("the table keeps this node's run")
    }

    pub(super) fn get(&self, tag: RunTag) -> Option<&Run> {
        self.runs.get(&tag)
    }

    pub(super) fn get_mut(&mut self, tag: RunTag) -> Option<&mut Run> {
        self.runs.get_mut(&tag)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Run> {
        self.runs.values()
    }

    /// All runs but this node's present one.
    pub(super) fn others(&self) -> impl Iterator<Item = &Run> {
        self.iter().filter(|run| run.statement.run != self.own)
    }

    /// Up to two other runs, whose counts have risen last.
    pub(super) fn latest(&self) -> impl Iterator<Item = &Run> {
        self.latest.iter().filter(|tag| **tag != self.own).filter_map(|tag| self.get(*tag))
    }

    pub(super) fn of_member(&self, node: NodeId) -> impl Iterator<Item = &Run> {
        let tags = self.by_member.range((node, RunTag([0; 8]))..=(node, RunTag([u8::MAX; 8])));
        tags.map(|(_, tag)| &self.runs[tag])
    }

    /// Whether this node replicates the scope with that index of a run.
    pub(super) fn replicates(&self, run: &Statement, scope: usize) -> bool {
        scope != ZONE_SCOPE || run.zone == self.own_zone
    }

    /// The counted runs of which this node lacks writes that are due at that time.
    pub(super) fn lacking(&self, at: Instant) -> impl Iterator<Item = &Run> {
        let lacks = move |run: &Run, scope| self.replicates(&run.statement, scope) && run.lacks_due(scope, at);
        self.others().filter(move |run| !run.is_uncounted() && (lacks(run, 0) || lacks(run, ZONE_SCOPE)))
    }

    /// The counted runs of which this node lacks any write to a scope that it replicates.
    pub(super) fn lacking_any(&self, scope: usize) -> impl Iterator<Item = &Run> {
        let replicated = self.others().filter(move |run| self.replicates(&run.statement, scope));
        replicated.filter(move |run| !run.is_uncounted() && run.lacks_any(scope))
    }

    /// How many of the missing writes to a scope this node may hold without their numbers.
    pub(super) fn unnumbered(&self, scope: usize) -> u64 {
        u64::try_from(self.unnumbered[scope]).unwrap_or(0)
    }

    /// How many of a run's missing writes to a scope this node probably holds under the numbers of an earlier run.
    ///
    /// A run on an older copy of a disk begins with the first writes of the lost run. Only a proof makes them held,
    /// because the disk may have been replaced before, so that equal numbers name different writes.
    pub(super) fn count_copied(&self, run: &Run, scope: usize) -> u64 {
        // A run that has inherited or proved its first numbers is no longer in doubt.
        let held = &run.writes[scope].held;
        if held.prefix() > 0 {
            return 0;
        }

        let mut copied = 0;
        for earlier in self.of_member(run.statement.node) {
            if let Some(shared) = shared_counts(&run.statement, &earlier.statement) {
                copied = copied.max(shared[scope].min(earlier.writes[scope].held.prefix()));
            }
        }
        held.count_missing(copied)
    }

    pub(super) const fn received(&self) -> [u64; 2] {
        self.received
    }

    /// Notes the number of other nodes' changes that have become durable, for each scope.
    pub(super) fn note_received(&mut self, counts: [u64; 2]) {
        for (received, count) in self.received.iter_mut().zip(counts) {
            *received += count;
        }
        self.add_unnumbered(counts);
    }

    pub(super) fn add_unnumbered(&mut self, counts: [u64; 2]) {
        for (unnumbered, count) in self.unnumbered.iter_mut().zip(counts) {
            *unnumbered = unnumbered.saturating_add_unsigned(count);
        }
        self.pending.save = true;
    }

    pub(super) const fn has_met_cluster(&self) -> bool {
        self.has_met_cluster
    }

    /// Notes that the table has all that the cluster knows.
    pub(super) fn note_informed(&mut self) {
        self.pending.save |= !std::mem::replace(&mut self.has_met_cluster, true);

        // No missing write explains the other unnumbered changes. Changes and writes do not always match: a base
        // replaces many changes, one write stands for all of a backup, and healing fetches changes again.
        for scope in [0, ZONE_SCOPE] {
            let missing: u64 = self.lacking_any(scope).map(|run| run.count_missing(scope)).sum();
            self.unnumbered[scope] = self.unnumbered(scope).min(missing).cast_signed();
        }
    }

    /// Notes what has changed in a run.
    pub(super) fn note(&mut self, tag: RunTag, news: News) {
        if news == News::Nothing {
            return;
        }
        if news == News::State {
            self.pending.untold.insert(tag);
        }
        self.note_latest(tag);
        self.pending.review = true;
        self.pending.save = true;
    }

    /// Takes a statement that no peer has sent as an entry. All of its writes are due.
    pub(super) fn learn(&mut self, statement: &Statement, now: Instant) {
        let news = self.merge(statement, statement.counts.map(|count| count.writes), now);
        self.note(statement.run, news);
    }

    /// Raises the count of a run to one of its writes.
    pub(super) fn hear(&mut self, membership: &Membership, scope: usize, write: WriteNumber, now: Instant) {
        if self.get(write.run).is_none() {
            let mut first_runs =
                membership.expected_peers().filter(|it| it.incarnation.starts == FIRST_INCARNATION.starts);
            if let Some(record) = first_runs.find(|record| RunTag::of_boot(record.boot) == write.run) {
                self.merge(&first_run(record), [0; 2], now);
            }
        }

        let Some(run) = self.runs.get_mut(&write.run).filter(|_| write.run != self.own) else { return };
        if run.count(scope) >= write.number {
            return;
        }
        run.hear(scope, write.number, membership.wall(now), now);

        self.note_latest(write.run);
        self.pending.save = true;
    }

    /// Notes that a push with the writes from `first` to the number `last` is durable.
    pub(super) fn hold_pushed(&mut self, scope: usize, first: WriteNumber, last: u64) {
        if !self.is_replicated(first.run, scope) {
            self.pending.review = true;
            return;
        }

        let is_in_order =
            |run: &Run| run.writes[scope].held.prefix() >= last && run.statement.counts[scope].given_up == 0;
        if !self.add_held(first.run, scope, |held| held.insert(first.number, last)).is_some_and(is_in_order) {
            self.pending.review = true;
        }
    }

    /// Notes that this node is proved to hold these writes of a run.
    pub(super) fn hold_proved(&mut self, tag: RunTag, scope: usize, proved: &Ranges) {
        self.add_held(tag, scope, |held| held.extend(proved));
        self.pending.review = true;
    }

    /// Stops waiting for the writes of a run to a scope that this node lacks.
    pub(super) fn give_up(&mut self, tag: RunTag, scope: usize) {
        let is_replicated = self.is_replicated(tag, scope);
        if let Some(run) = self.runs.get_mut(&tag) {
            run.give_up(scope, is_replicated);
            self.note(tag, News::State);
        }
    }

    /// Raises the counts that were given up to what this node holds.
    pub(super) fn reclaim(&mut self) {
        let mut raised = Vec::new();
        for (tag, run) in &mut self.runs {
            let is_zone_raised = run.statement.zone == self.own_zone && run.reclaim(ZONE_SCOPE);
            if run.reclaim(0) || is_zone_raised {
                raised.push(*tag);
            }
        }
        for tag in raised {
            self.note(tag, News::State);
        }
    }

    /// Takes a statement about another run than this node's present one.
    pub(super) fn merge(&mut self, statement: &Statement, due: [u64; 2], now: Instant) -> News {
        if statement.run == self.own {
            return News::Nothing;
        }

        let news = match self.runs.get_mut(&statement.run) {
            Some(run) => run.merge(statement, due, now),
            None => self.insert(statement, due, now),
        };
        if news != News::Nothing {
            self.drop_superseded(statement.node);
        }
        news
    }

    /// Drops the member's runs that a later one continues, which inherits what this node holds of them.
    pub(super) fn drop_superseded(&mut self, node: NodeId) {
        let own = self.own;
        let statements: Vec<Statement> = self.of_member(node).map(|run| run.statement.clone()).collect();
        for earlier in statements.iter().filter(|earlier| earlier.run != own) {
            if statements.iter().any(|later| reuses_numbers(later, earlier)) {
                // The mark lasts, because the counts of still later runs may pass those of this one.
                self.runs.entry(earlier.run).and_modify(|run| run.statement.is_rolled_back = true);
                self.hold_copied_writes(earlier);
            } else if let Some(later) = statements.iter().find(|later| supersedes(later, earlier)) {
                self.pass_on(earlier, later.run);
            }
        }
    }

    /// Drops the retired runs beyond the limit, those with the fewest writes first. Returns for each scope whether this
    /// node holds writes that no run counts any more.
    pub(super) fn drop_retired(&mut self) -> [bool; 2] {
        let retired = self.others().filter(|run| run.is_given_up());
        let mut retired: Vec<_> = retired.map(|run| (run.count(0) + run.count(1), run.statement.run)).collect();
        retired.sort_unstable();

        let mut holds_uncounted = [false; 2];
        for (_, tag) in retired.into_iter().rev().skip(RETIRED_MAX) {
            let Some(run) = self.remove(tag) else { continue };
            for (scope, holds) in holds_uncounted.iter_mut().enumerate() {
                *holds |= self.replicates(&run.statement, scope) && run.writes[scope].held.prefix() > 0;
            }
        }
        holds_uncounted
    }

    /// Returns the run, unless it is unknown or this node's present one.
    fn add_held(&mut self, tag: RunTag, scope: usize, add: impl FnOnce(&mut Ranges)) -> Option<&Run> {
        let run = self.runs.get_mut(&tag).filter(|_| tag != self.own)?;
        let held = &mut run.writes[scope].held;
        let before = held.count();
        add(held);

        let unnumbered = &mut self.unnumbered[scope];
        *unnumbered = unnumbered.saturating_add_unsigned(before).saturating_sub_unsigned(held.count());
        self.pending.save = true;
        Some(run)
    }

    fn is_replicated(&self, tag: RunTag, scope: usize) -> bool {
        self.get(tag).is_some_and(|run| self.replicates(&run.statement, scope))
    }

    fn note_latest(&mut self, tag: RunTag) {
        if self.latest[0] != tag && tag != self.own {
            self.latest = [tag, self.latest[0]];
        }
    }

    fn insert(&mut self, statement: &Statement, due: [u64; 2], now: Instant) -> News {
        let is_superseded = self.of_member(statement.node).any(|later| supersedes(&later.statement, statement));
        if is_superseded || self.runs.len() >= RUNS_MAX {
            return News::Nothing;
        }

        let run = Run::new(statement.clone(), due, now);
        let news = if run.is_open_first_run() { News::Writes } else { News::State };
        self.runs.insert(statement.run, run);
        self.by_member.insert((statement.node, statement.run));
        news
    }

    /// If this node's present run has started from an older copy, it holds the writes of the lost run up to that copy.
    /// An earlier run of this node has noted that already for a run that it has stored.
    fn hold_copied_writes(&mut self, lost: &Statement) {
        let own = self.own().statement.clone();
        if let Some(shared) = shared_counts(&own, lost)
            && reuses_numbers(&own, lost)
            && let Some(run) = self.runs.get_mut(&lost.run).filter(|run| !run.was_stored)
        {
            for ((writes, copied), count) in run.writes.iter_mut().zip(shared).zip(lost.counts) {
                writes.held.insert(1, copied.min(count.writes));
            }
        }
    }

    fn pass_on(&mut self, earlier: &Statement, later: RunTag) {
        let Some(earlier) = self.remove(earlier.run) else { return };
        // The one write of an uncounted run is not the first write of any other.
        if earlier.is_uncounted() {
            return;
        }
        let Some(later) = self.runs.get_mut(&later) else { return };
        for (heir, writes) in later.writes.iter_mut().zip(earlier.writes) {
            heir.held.extend(&writes.held);
            heir.lacked.splice(..0, writes.first_lacked());
        }
    }

    fn remove(&mut self, tag: RunTag) -> Option<Run> {
        let run = self.runs.remove(&tag)?;
        self.by_member.remove(&(run.statement.node, tag));
        Some(run)
    }
}
