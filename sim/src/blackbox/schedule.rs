//! Translates a scenario's faults into commands for machines, and records which writes each fault may lose.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use knot_engine::Instant;

use super::fencing::clone_pair;
use super::{Findings, Loss};
use crate::primitives::shared::Shared;
use crate::scenario::{FaultKind, RESTART_AFTER, Scenario};

/// `Crash`, `Halt` and `Stop` each put a hold on a machine. It starts when `Release` removes the last hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Command {
    /// A fault begins or ends. Precedes the fault's other commands; the level applies its own effects here.
    Fault {
        index: usize,
        on: bool,
    },
    Crash {
        node: usize,
        power: bool,
    },
    /// Kills the process so that its files can be swapped.
    Halt(usize),
    Stop(usize),
    Release(usize),
    BackUp(usize),
    Restore(usize),
    ReplaceDisk(usize),
    MountCopy {
        from: usize,
        to: usize,
    },
    UnmountCopy(usize),
    /// Ends all faults of the scenario's core. No fault begins or ends afterwards.
    Heal,
}

/// Simultaneous events are handled in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Due {
    End(usize),
    Begin(usize),
    Release(usize),
    Heal,
}

/// Bookkeeping is queued between commands, because commands take real time at level 3.
#[derive(Clone, Copy, Debug)]
enum Queued {
    Run(Command),
    /// The machine lost the writes acknowledged since then; `None` is now.
    Lose(usize, Option<Instant>),
    ReleaseAfter(usize, Duration),
}

#[derive(Debug)]
pub(crate) struct Schedule {
    scenario: Arc<Scenario>,
    findings: Shared<Findings>,
    /// A multiset: two faults may release the same machine at once.
    due: BTreeMap<(Instant, Due), u32>,
    queue: VecDeque<Queued>,
    /// When each active `Restore` or `Clone` fault took its copy.
    copied: BTreeMap<usize, Instant>,
    is_healed: bool,
}

impl Schedule {
    pub(crate) fn new(scenario: &Arc<Scenario>, findings: &Shared<Findings>) -> Self {
        let (due, queue, copied) = Default::default();
        let mut schedule =
            Self { scenario: scenario.clone(), findings: findings.clone(), due, queue, copied, is_healed: false };
        let at = |ms: u64| Instant::from_micros(ms.saturating_mul(1_000));
        for (index, fault) in scenario.faults.iter().enumerate() {
            for begins_ms in fault.begins_at_ms() {
                schedule.add(at(begins_ms), Due::Begin(index));
                if let Some(for_ms) = fault.for_ms {
                    schedule.add(at(begins_ms.saturating_add(for_ms)), Due::End(index));
                }
            }
        }
        if !scenario.core.is_empty() {
            schedule.add(at(scenario.quiet_at_ms), Due::Heal);
        }
        schedule
    }

    pub(crate) fn release_at(&mut self, at: Instant, node: usize) {
        self.add(at, Due::Release(node));
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.due.keys().next().map(|(at, _)| *at)
    }

    /// The next due command. The caller must complete it before polling again.
    pub(crate) fn poll_command(&mut self, now: Instant) -> Option<Command> {
        loop {
            match self.queue.pop_front() {
                Some(Queued::Run(command)) => return Some(command),
                Some(Queued::Lose(node, since)) => {
                    self.findings.get().lose(Loss { node, since: since.unwrap_or(now), until: now })
                }
                Some(Queued::ReleaseAfter(node, delay)) => self.release_at(now + delay, node),
                None => match self.pop_due(now)? {
                    Due::Begin(_) | Due::End(_) if self.is_healed => {}
                    Due::Begin(index) => return Some(self.on_fault(index, true, now)),
                    Due::End(index) => return Some(self.on_fault(index, false, now)),
                    Due::Release(node) => return Some(Command::Release(node)),
                    Due::Heal => {
                        self.is_healed = true;
                        return Some(Command::Heal);
                    }
                },
            }
        }
    }

    /// Fenced processes that no longer have a duplicate. They need a restart.
    pub(crate) fn left_fenced(&self) -> Vec<usize> {
        let duplicates = || self.copied.keys().filter_map(|index| clone_pair(&self.scenario.faults[*index])).flatten();
        self.findings.get().fenced_now.iter().copied().filter(|node| duplicates().all(|other| other != *node)).collect()
    }

    fn add(&mut self, at: Instant, due: Due) {
        *self.due.entry((at, due)).or_default() += 1;
    }

    fn pop_due(&mut self, now: Instant) -> Option<Due> {
        let mut first = self.due.first_entry().filter(|first| first.key().0 <= now)?;
        let (_, due) = *first.key();
        *first.get_mut() -= 1;
        if *first.get() == 0 {
            first.remove();
        }
        Some(due)
    }

    fn on_fault(&mut self, index: usize, on: bool, now: Instant) -> Command {
        use Command::{BackUp, Crash, Halt, MountCopy, Release, ReplaceDisk, Restore, Stop, UnmountCopy};
        use Queued::{Lose, ReleaseAfter, Run};

        let kind = &self.scenario.faults[index].kind;
        let copied = self.copied.remove(&index).or(Some(Instant::ZERO));
        if on && matches!(kind, FaultKind::Restore { .. } | FaultKind::Clone { .. }) {
            self.copied.insert(index, now);
        }
        self.queue.extend(match (kind, on) {
            (&FaultKind::Crash { node, power, .. }, true) => vec![Run(Crash { node, power })],
            (&FaultKind::Stop { node, .. }, true) => vec![Run(Stop(node))],
            (&FaultKind::DiskLost { node }, true) => {
                vec![Run(Crash { node, power: true }), Run(ReplaceDisk(node)), Lose(node, Some(Instant::ZERO))]
            }
            (FaultKind::Crash { node, .. } | FaultKind::Stop { node, .. } | FaultKind::DiskLost { node }, false) => {
                vec![Run(Release(*node))]
            }
            (&FaultKind::Restore { node, .. }, true) => vec![Run(BackUp(node))],
            (&FaultKind::Restore { node, down_ms }, false) => {
                let down = Duration::from_millis(down_ms);
                vec![Run(Halt(node)), Run(Restore(node)), Lose(node, copied), ReleaseAfter(node, down)]
            }
            // The empty loss marks a rollback: earlier writes are hidden until the copy is unmounted.
            (&FaultKind::Clone { node, to }, true) => {
                vec![Run(Halt(to)), Run(MountCopy { from: node, to }), Lose(to, None), ReleaseAfter(to, RESTART_AFTER)]
            }
            (&FaultKind::Clone { to, .. }, false) => {
                vec![Run(Halt(to)), Run(UnmountCopy(to)), Lose(to, copied), ReleaseAfter(to, RESTART_AFTER)]
            }
            _ => Vec::new(),
        });
        Command::Fault { index, on }
    }
}
