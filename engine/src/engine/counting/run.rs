//! What this node has heard of one run of a member, and which of its writes it holds.

use std::time::Duration;

use crate::identity::{Incarnation, NodeId};
use crate::membership::Record;
use crate::time::{Instant, Wall};
use crate::wire::counts::{Count, Entry, Finality, Numbering, Ranges, RunTag, Statement, ZoneHash};

/// A complete node may lack a write for this long after some node has first heard of it.
pub(super) const LAG_MAX: Duration = Duration::from_secs(3);
/// The same once the write's run has ended.
const CLOSED_LAG_MAX: Duration = Duration::from_millis(500);
/// A node notes the time of a missing write this often, and drops every other note beyond this many.
const LACKED_STEP_MS: i64 = 1_000;
const LACKED_MAX: usize = 32;
/// The writes of this interval become due together.
const DUE_STEP: Duration = Duration::from_millis(250);
/// The incarnation with which a new member starts.
pub(super) const FIRST_INCARNATION: Incarnation = Incarnation { starts: 1, refutations: 0 };

#[derive(Debug)]
pub(super) struct Run {
    pub(super) statement: Statement,
    /// One for the global scope, and one for that of the run's zone.
    pub(super) writes: [Writes; 2],
    /// This node's last contact with the run. It is set only once the run has ended.
    pub(super) last_seen: Option<Instant>,
    /// This node has read the run from its disk.
    pub(super) was_stored: bool,
}

/// The writes of a run to one scope.
#[derive(Debug, Default)]
pub(super) struct Writes {
    pub(super) held: Ranges,
    /// So many are older than [`LAG_MAX`], not counting `recent`.
    due: u64,
    /// Higher counts, each with the time at which it becomes due.
    recent: Vec<(u64, Instant)>,
    /// Some counts that `held` had not reached when this node heard of them, each with the time of that write.
    pub(super) lacked: Vec<(u64, Wall)>,
}

/// How much a merge has added.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum News {
    Nothing,
    /// Only more writes of a run that goes on. Pushes tell the other nodes the same.
    Writes,
    /// Anything else. All nodes must hear it.
    State,
}

/// A run that has told no counts.
pub(in crate::engine) fn uncounted(
    node: NodeId,
    zone: ZoneHash,
    incarnation: Incarnation,
    finality: Finality,
) -> Statement {
    // Every node derives the same tag.
    let name = postcard::to_vec(&(node, zone, incarnation)).unwrap_or_default();
    let run = RunTag(blake3::hash(&name).as_bytes().first_chunk().copied().unwrap_or_default());
    Statement {
        node,
        run,
        zone,
        numbering: Numbering::Uncounted,
        predecessors: Vec::new(),
        incarnation,
        finality,
        counts: [Count { given_up: 0, writes: 1 }; 2],
        is_rolled_back: false,
        written_at: None,
    }
}

/// What the first run of a member would state at its start. It need not say so, which keeps a table small.
pub(super) fn first_run(record: &Record) -> Statement {
    let run = RunTag::of_boot(record.boot);
    Statement {
        node: record.node,
        run,
        zone: ZoneHash::new(&record.zone),
        numbering: Numbering::Counted { lineage: run, from: [0; 2] },
        predecessors: Vec::new(),
        incarnation: FIRST_INCARNATION,
        finality: Finality::Open,
        counts: [Count::default(); 2],
        is_rolled_back: false,
        written_at: None,
    }
}

impl Writes {
    /// A count that this node has not reached, and the time of that write. The first missing write is no younger.
    pub(super) fn first_lacked(&self) -> Option<(u64, Wall)> {
        self.lacked.iter().copied().find(|(count, _)| *count > self.held.prefix())
    }

    fn note_lacked(&mut self, count: u64, at: Wall) {
        let held = self.held.prefix();
        self.lacked.retain(|(lacked, _)| *lacked > held);

        let is_later =
            |(last, Wall(last_ms)): (u64, Wall)| count > last && at.0.saturating_sub(last_ms) >= LACKED_STEP_MS;
        if count > held && self.lacked.last().copied().is_none_or(is_later) {
            self.lacked.push((count, at));
        }
        if self.lacked.len() > LACKED_MAX {
            self.lacked = self.lacked.iter().copied().step_by(2).collect();
        }
    }
}

impl Run {
    pub(super) fn new(statement: Statement, due: [u64; 2], now: Instant) -> Self {
        let mut run = Self { statement, writes: Default::default(), last_seen: None, was_stored: false };
        run.note_counts(due, now);
        run
    }

    /// The count of writes to a scope.
    pub(super) const fn count(&self, scope: usize) -> u64 {
        self.statement.counts[scope].writes
    }

    pub(super) fn is_closed(&self) -> bool {
        self.statement.finality != Finality::Open
    }

    pub(super) fn is_uncounted(&self) -> bool {
        self.statement.numbering == Numbering::Uncounted
    }

    pub(super) fn is_given_up(&self) -> bool {
        self.statement.counts.iter().all(|count| count.given_up > 0)
    }

    /// Whether all nodes assume this statement without hearing it.
    pub(super) fn is_assumed(&self) -> bool {
        self.is_open_first_run() && self.statement.counts == [Count::default(); 2]
    }

    /// Whether this is the first run of its member, and nothing but writes has happened in it.
    pub(super) fn is_open_first_run(&self) -> bool {
        self.statement.incarnation == FIRST_INCARNATION && !self.is_closed() && !self.is_uncounted()
    }

    /// Whether this run has gone on from the counts of an earlier one, and has started after that incarnation.
    pub(super) fn continues_after(&self, incarnation: Incarnation) -> bool {
        let Statement { run, numbering, .. } = self.statement;
        let continues = matches!(numbering, Numbering::Counted { lineage, .. } if lineage != run);
        continues && self.statement.incarnation.starts > incarnation.starts
    }

    pub(super) fn count_missing(&self, scope: usize) -> u64 {
        self.writes[scope].held.count_missing(self.count(scope))
    }

    /// Whether this node lacks any write to the scope, even one that is still on its way.
    pub(super) fn lacks_any(&self, scope: usize) -> bool {
        self.writes[scope].held.prefix() < self.count(scope)
    }

    /// Whether this node lacks a write to the scope that is older than [`LAG_MAX`].
    pub(super) fn lacks_due(&self, scope: usize, now: Instant) -> bool {
        self.writes[scope].held.prefix() < self.due(scope, now)
    }

    pub(super) fn count_missing_due(&self, scope: usize, now: Instant) -> u64 {
        self.writes[scope].held.count_missing(self.due(scope, now))
    }

    pub(super) fn to_entry(&self, now: Instant) -> Entry {
        let held = self.writes.each_ref().map(|writes| writes.held.clone());
        Entry { statement: self.statement.clone(), due: [0, 1].map(|scope| self.due(scope, now)), held }
    }

    /// Takes another node's statement about this run. `due` of its writes are older than [`LAG_MAX`].
    pub(super) fn merge(&mut self, theirs: &Statement, due: [u64; 2], now: Instant) -> News {
        let before = self.statement.clone();
        let ours = &mut self.statement;
        for (our, their) in ours.counts.iter_mut().zip(theirs.counts) {
            let (_, later) = (before.incarnation, *our).max((theirs.incarnation, their));
            *our = if later.given_up > 0 { later } else { Count { writes: our.writes.max(their.writes), ..later } };
        }
        (ours.incarnation, ours.finality) =
            (ours.incarnation, ours.finality).max((theirs.incarnation, theirs.finality));
        ours.is_rolled_back |= theirs.is_rolled_back;
        ours.written_at = ours.written_at.max(theirs.written_at);
        self.note_counts(due, now);

        let after = &self.statement;
        let state =
            |it: &Statement| (it.incarnation, it.finality, it.is_rolled_back, it.counts.map(|count| count.given_up));
        if state(after) != state(&before) {
            News::State
        } else if after.counts == before.counts {
            News::Nothing
        } else if self.is_closed() {
            News::State
        } else {
            News::Writes
        }
    }

    /// Raises a count to a write of which this node has just heard.
    pub(super) fn hear(&mut self, scope: usize, number: u64, wall: Option<Wall>, now: Instant) {
        // What was given up rises only by what some node holds.
        let count = &mut self.statement.counts[scope];
        if count.writes < number && count.given_up == 0 {
            count.writes = number;
            self.statement.written_at = self.statement.written_at.max(wall);
            self.note_counts([0; 2], now);
        }
    }

    /// Stops waiting for the writes to a scope that this node lacks. Other nodes raise the count to what they hold.
    pub(super) fn give_up(&mut self, scope: usize, is_replicated: bool) {
        let count = &mut self.statement.counts[scope];
        let writes = if is_replicated { self.writes[scope].held.prefix() } else { 0 };
        *count = Count { given_up: count.given_up.saturating_add(1), writes };
        self.statement.finality = self.statement.finality.max(Finality::Silent);
    }

    /// Raises a count that was given up to what this node holds. Returns whether it was lower.
    pub(super) fn reclaim(&mut self, scope: usize) -> bool {
        let held = self.writes[scope].held.prefix();
        let count = &mut self.statement.counts[scope];
        let is_lower = count.given_up > 0 && count.writes < held;
        if is_lower {
            count.writes = held;
            self.writes[scope].due = held;
        }
        is_lower
    }

    fn due(&self, scope: usize, now: Instant) -> u64 {
        let Writes { due, recent, .. } = &self.writes[scope];
        let ripe = recent.iter().filter(|(_, at)| *at <= now).map(|(count, _)| *count);
        ripe.fold(*due, u64::max).min(self.count(scope))
    }

    /// Starts the time after which the present counts are due.
    fn note_counts(&mut self, due: [u64; 2], now: Instant) {
        for (scope, their_due) in due.into_iter().enumerate() {
            let count = self.count(scope);
            let due = self.due(scope, now).max(their_due.min(count));
            let writes = &mut self.writes[scope];
            writes.due = due;
            writes.recent.retain(|(recent, _)| *recent > due);

            match writes.recent.last_mut() {
                Some((last, _)) if *last >= count => {}
                Some((last, at)) if now + LAG_MAX < *at + DUE_STEP => *last = count,
                Some(_) | None if count > due => writes.recent.push((count, now + LAG_MAX)),
                Some(_) | None => {}
            }

            // No write of an ended run is still on its way for long.
            if self.statement.finality != Finality::Open {
                for (_, at) in &mut writes.recent {
                    *at = (now + CLOSED_LAG_MAX).min(*at);
                }
            }
            if let Some(at) = self.statement.written_at {
                writes.note_lacked(count, at);
            }
        }
    }
}

/// Whether a later run of a member makes the entry of an earlier one needless.
pub(super) fn supersedes(later: &Statement, earlier: &Statement) -> bool {
    if later.zone != earlier.zone {
        return false;
    }

    let starts = later.incarnation.starts.cmp(&earlier.incarnation.starts);
    match (later.numbering, earlier.numbering) {
        // The counts of the later run include those of the earlier one.
        (Numbering::Counted { .. }, Numbering::Counted { .. }) => {
            follows(later, earlier) && !earlier.is_rolled_back && !reuses_numbers(later, earlier)
        }
        // A run that begins to count has one write for all that its disk holds.
        (Numbering::Counted { .. }, Numbering::Uncounted) => starts.is_ge(),
        (Numbering::Uncounted, Numbering::Uncounted) => later.incarnation > earlier.incarnation,
        // Both describe the same run.
        (Numbering::Counted { .. }, Numbering::Forgotten) => starts.is_eq(),
        (Numbering::Uncounted | Numbering::Forgotten, _) => false,
    }
}

/// Whether a later run on the same disk has started below the counts of an earlier one.
pub(super) fn reuses_numbers(later: &Statement, earlier: &Statement) -> bool {
    let Some(shared) = shared_counts(later, earlier) else { return false };
    shared.iter().zip(earlier.counts).any(|(shared, count)| *shared < count.writes)
}

/// The counts up to which the numbers of two runs name the same writes. `None` unless one follows the other.
pub(super) fn shared_counts(later: &Statement, earlier: &Statement) -> Option<[u64; 2]> {
    let Numbering::Counted { from, .. } = later.numbering else { return None };
    if !follows(later, earlier) {
        return None;
    }
    let predecessor = later.predecessors.iter().find(|predecessor| predecessor.run == earlier.run);
    Some(predecessor.map_or(from, |predecessor| predecessor.counts))
}

/// Whether both runs have used the same disk or copies of it, in this order.
///
/// A run on an older copy repeats the number of an earlier start. As in the membership protocol, either its boot is the
/// higher one, or its refutation puts it after that start.
fn follows(later: &Statement, earlier: &Statement) -> bool {
    let lineage =
        |run: &Statement| if let Numbering::Counted { lineage, .. } = run.numbering { Some(lineage) } else { None };
    let is_later = (later.incarnation, later.run) > (earlier.incarnation, earlier.run);
    lineage(later).is_some() && lineage(later) == lineage(earlier) && is_later
}
