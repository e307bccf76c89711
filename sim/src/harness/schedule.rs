//! Translates a scenario's faults into commands for machines, and records which writes each fault may lose.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use knot_engine::Instant;

use super::fencing::clone_pair;
use super::{Findings, Loss, at_ms};
use crate::models::triggers::Triggers;
use crate::primitives::shared::Shared;
use crate::scenario::{FaultKind, RESTART_AFTER, Scenario};

/// What a level must do to a machine.
///
/// `Crash`, `Halt` and `Stop` each put a *hold* on the machine, so that faults can overlap. The machine starts when
/// `Release` removes the last hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Command {
    /// A fault begins or ends. Precedes the fault's other commands; the level applies its own effects here.
    Fault {
        index: usize,
        on: bool,
    },
    /// Kills the process. With `power`, the whole machine loses power.
    Crash {
        node: usize,
        power: bool,
    },
    /// Kills the process so that its files can be swapped.
    Halt(usize),
    /// Asks the process to shut down.
    Stop(usize),
    Release(usize),
    /// Copies the machine's disk.
    BackUp(usize),
    /// Replaces the disk with its latest copy.
    Restore(usize),
    /// Gives the machine an empty disk and a new identity.
    ReplaceDisk(usize),
    /// Sets the disk of `to` aside, and gives that machine a copy of the disk of `from`.
    MountCopy {
        from: usize,
        to: usize,
    },
    /// Gives the machine its own disk back.
    UnmountCopy(usize),
    /// Ends all faults of the scenario's core. No fault begins or ends afterwards.
    Heal,
}

/// An event of the schedule. `Release` has a machine, and the others the index of a fault. Simultaneous events
/// happen in the order of the variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Due {
    Fire(usize),
    End(usize),
    Begin(usize),
    Release(usize),
    Heal,
}

/// One step of a fault's beginning or end. Bookkeeping waits in the queue too, because commands take real time at level
/// 3.
#[derive(Clone, Copy, Debug)]
enum Queued {
    Run(Command),
    /// Records that the machine has lost the writes that it has acknowledged since then.
    Lose(usize, Instant),
    /// Records a loss with an empty interval. The machine hides its earlier writes for now, but has not lost them.
    RollBack(usize),
    ReleaseAfter(usize, Duration),
}

/// The faults that have yet to begin or end. The level polls it for commands.
#[derive(Debug)]
pub(crate) struct Schedule {
    scenario: Arc<Scenario>,
    findings: Shared<Findings>,
    /// How often each event is due at each time. Two faults may release the same machine at once.
    due: BTreeMap<(Instant, Due), u32>,
    queue: VecDeque<Queued>,
    /// When each active `Restore` or `Clone` fault took its copy.
    copied: BTreeMap<usize, Instant>,
    triggers: Shared<Triggers>,
    is_healed: bool,
}

impl Schedule {
    pub(crate) fn new(scenario: &Arc<Scenario>, findings: &Shared<Findings>) -> Self {
        let mut schedule = Self {
            scenario: scenario.clone(),
            findings: findings.clone(),
            due: BTreeMap::new(),
            queue: VecDeque::new(),
            copied: BTreeMap::new(),
            triggers: Shared::default(),
            is_healed: false,
        };

        for (index, fault) in scenario.faults.iter().enumerate() {
            for begins_ms in fault.begins_at_ms() {
                schedule.add(at_ms(begins_ms), Due::Begin(index));
                if let Some(for_ms) = fault.for_ms {
                    schedule.add(at_ms(begins_ms.saturating_add(for_ms)), Due::End(index));
                }
            }
        }
        if !scenario.core.is_empty() {
            schedule.add(at_ms(scenario.quiet_at_ms), Due::Heal);
        }
        schedule
    }

    /// Lets these triggers delay their faults.
    pub(crate) fn with_triggers(self, triggers: &Shared<Triggers>) -> Self {
        Self { triggers: triggers.clone(), ..self }
    }

    pub(crate) fn release_at(&mut self, at: Instant, node: usize) {
        self.add(at, Due::Release(node));
    }

    /// When the next event is due.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.due.keys().next().map(|(at, _)| *at)
    }

    /// The next due command. The caller must complete it before polling again.
    pub(crate) fn poll_command(&mut self, now: Instant) -> Option<Command> {
        loop {
            match self.queue.pop_front() {
                Some(Queued::Run(command)) => return Some(command),
                Some(Queued::Lose(node, since)) => self.findings.lock().lose(Loss::new(node, since, now)),
                Some(Queued::RollBack(node)) => self.findings.lock().lose(Loss::new(node, now, now)),
                Some(Queued::ReleaseAfter(node, delay)) => self.release_at(now + delay, node),
                None => match self.pop_due(now)? {
                    Due::Begin(_) | Due::End(_) if self.is_healed => {}
                    Due::Begin(index) if self.triggers.lock().arm(index) => {}
                    Due::End(index) if self.triggers.lock().disarm(index) => {}
                    Due::Begin(index) | Due::Fire(index) => return Some(self.begin_fault(index, now)),
                    Due::End(index) => return Some(self.end_fault(index)),
                    Due::Release(node) => return Some(Command::Release(node)),
                    Due::Heal => {
                        self.is_healed = true;
                        self.triggers.lock().disarm_all();
                        return Some(Command::Heal);
                    }
                },
            }
        }
    }

    /// Fenced processes that no longer have a duplicate. They need a restart.
    pub(crate) fn fenced_without_duplicate(&self) -> Vec<usize> {
        let duplicates = || self.copied.keys().filter_map(|index| clone_pair(&self.scenario.faults[*index])).flatten();
        self.findings
            .lock()
            .fenced_now
            .iter()
            .copied()
            .filter(|node| duplicates().all(|other| other != *node))
            .collect()
    }

    fn add(&mut self, at: Instant, due: Due) {
        *self.due.entry((at, due)).or_default() += 1;
    }

    fn pop_due(&mut self, now: Instant) -> Option<Due> {
        if let Some(index) = self.triggers.lock().poll_fired() {
            return Some(Due::Fire(index));
        }

        let mut first = self.due.first_entry().filter(|first| first.key().0 <= now)?;
        let (_, due) = *first.key();
        *first.get_mut() -= 1;
        if *first.get() == 0 {
            first.remove();
        }
        Some(due)
    }

    /// Queues the steps with which a fault begins, and returns the command that precedes them.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the level applies the other faults by itself")]
    fn begin_fault(&mut self, index: usize, now: Instant) -> Command {
        use Command::{BackUp, Crash, Halt, MountCopy, ReplaceDisk, Stop};
        use Queued::{Lose, ReleaseAfter, RollBack, Run};

        let kind = &self.scenario.faults[index].kind;
        if matches!(kind, FaultKind::Restore { .. } | FaultKind::Clone { .. }) {
            self.copied.insert(index, now);
        }

        self.queue.extend(match *kind {
            FaultKind::Crash { node, power, .. } => vec![Run(Crash { node, power })],
            FaultKind::Stop { node, .. } => vec![Run(Stop(node))],
            FaultKind::DiskLost { node } => {
                vec![Run(Crash { node, power: true }), Run(ReplaceDisk(node)), Lose(node, Instant::ZERO)]
            }
            FaultKind::Restore { node, .. } => vec![Run(BackUp(node))],
            FaultKind::Clone { node, to } => {
                vec![Run(Halt(to)), Run(MountCopy { from: node, to }), RollBack(to), ReleaseAfter(to, RESTART_AFTER)]
            }
            _ => Vec::new(),
        });
        Command::Fault { index, on: true }
    }

    /// Queues the steps with which a fault ends, and returns the command that precedes them.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the level ends the other faults by itself")]
    fn end_fault(&mut self, index: usize) -> Command {
        use Command::{Halt, Release, Restore, UnmountCopy};
        use Queued::{Lose, ReleaseAfter, Run};

        let copied_at = self.copied.remove(&index).unwrap_or(Instant::ZERO);
        self.queue.extend(match self.scenario.faults[index].kind {
            FaultKind::Crash { node, .. } | FaultKind::Stop { node, .. } | FaultKind::DiskLost { node } => {
                vec![Run(Release(node))]
            }
            FaultKind::Restore { node, down_ms } => {
                let down = Duration::from_millis(down_ms);
                vec![Run(Halt(node)), Run(Restore(node)), Lose(node, copied_at), ReleaseAfter(node, down)]
            }
            FaultKind::Clone { to, .. } => {
                vec![Run(Halt(to)), Run(UnmountCopy(to)), Lose(to, copied_at), ReleaseAfter(to, RESTART_AFTER)]
            }
            _ => Vec::new(),
        });
        Command::Fault { index, on: false }
    }
}
