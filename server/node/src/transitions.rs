//! Member status history, as observed since startup.
//!
//! Each change comes with its *evidence*, the reason for which the engine has made it. The *witnesses* are the members
//! that the evidence names, such as those whose probes went unanswered.
//!
//! The same shared state tells the API how a request to retire this server has ended.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use knot_engine::membership::{Accusation, Evidence, Status};
use knot_engine::{MemberChange, NodeId, Wall};
use tokio::sync::watch;

const PER_MEMBER_MAX: usize = 64;
const TOTAL_MAX: usize = 1_024;

/// What a retiring server tells the clients and leaves that it turns away.
#[doc(hidden)]
pub const LEAVING: &str = "the server is leaving the cluster";

/// A change of one member's status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transition {
    /// The member's id.
    pub node: NodeId,
    /// Its server name at that time.
    pub name: String,
    /// Its zone at that time.
    pub zone: String,
    /// The previous status, or `None` for a new member.
    pub from: Option<Status>,
    /// The new status.
    pub to: Status,
    /// When this server noticed, by its own clock.
    pub at: Wall,
    /// The reason for the change.
    pub evidence: Evidence,
    /// The names that the witnesses in `evidence` had at that time.
    names: BTreeMap<NodeId, String>,
}

impl Transition {
    fn new(change: MemberChange, at: Wall, name_of: impl Fn(NodeId) -> Option<String>) -> Self {
        let MemberChange { node, name, zone, from, to, evidence, at: _ } = change;
        let names = evidence.witnesses().filter_map(|witness| Some((witness, name_of(witness)?))).collect();
        Self { node, name, zone, from, to, at, evidence, names }
    }

    /// A witness's name at the time, else its id.
    #[must_use]
    pub fn name_of(&self, node: &NodeId) -> String {
        self.names.get(node).cloned().unwrap_or_else(|| node.to_string())
    }

    /// The evidence, in words.
    #[must_use]
    pub fn why(&self) -> String {
        let why = match &self.evidence {
            Evidence::Met => "met".to_owned(),
            Evidence::HeardAgain => "known from the previous run, and seen again".to_owned(),
            Evidence::Started => "restarted".to_owned(),
            Evidence::Denied if self.from == Some(Status::Left) => "rejoined".to_owned(),
            Evidence::Denied => "refuted the suspicion".to_owned(),
            Evidence::Accused(accusation) => self.describe(accusation),
            Evidence::Unheard => "known from the previous run, and not seen since".to_owned(),
            Evidence::Goodbye => "left gracefully".to_owned(),
            Evidence::TakenOut { by } => format!("removed by {}", self.name_of(by)),
            Evidence::ShutOut => "evicted".to_owned(),
        };

        let is_old_news = self.from.is_none() && self.to != Status::Alive;
        if is_old_news { format!("first seen in this state: {why}") } else { why }
    }

    /// Words an accusation, such as "did not answer n2 and n3; last heard here 3.2 s before".
    fn describe(&self, accusation: &Accusation) -> String {
        let Accusation { by, refused, unanswered, unheard_for } = accusation;
        let mut clauses = Vec::new();
        if !refused.is_empty() {
            clauses.push(format!("its host refused {}", self.names_of(refused)));
        }
        if !unanswered.is_empty() {
            clauses.push(format!("did not answer {}", self.names_of(unanswered)));
        }

        match by {
            // An earlier clause has named the reporter already.
            Some(by) if refused.contains(by) || unanswered.contains(by) => {}
            Some(by) => clauses.push(format!("reported by {}", self.name_of(by))),
            None => clauses.push("reporter unknown".to_owned()),
        }

        if let Some(duration) = unheard_for {
            clauses.push(format!("last heard here {} before", format_duration(*duration)));
        }
        clauses.join("; ")
    }

    fn names_of(&self, nodes: &[NodeId]) -> String {
        let names: Vec<String> = nodes.iter().map(|node| self.name_of(node)).collect();
        match names.split_last() {
            Some((last, [])) => last.clone(),
            Some((last, others)) => format!("{} and {last}", others.join(", ")),
            None => String::new(),
        }
    }
}

fn format_duration(duration: Duration) -> String {
    if duration < Duration::from_secs(100) {
        format!("{:.1} s", duration.as_secs_f64())
    } else {
        format!("{} s", duration.as_secs())
    }
}

/// Outcome of the last retirement request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Retirement {
    /// No retirement was requested, or one is in progress.
    #[default]
    Open,
    /// No peer had all the data in time.
    Refused,
    /// The server has retired from the cluster, and stops.
    Done,
    /// A shutdown has interrupted the retirement.
    Stopped,
}

/// How far a retiring server has turned its clients away.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum DrainPhase {
    /// The server is not retiring.
    #[default]
    Serving,
    /// Readiness checks fail, so that a load balancer sends no more requests.
    Unready,
    /// The server also refuses writes, because each one would restart its handover.
    RefusingWrites,
}

/// The recent status changes of all members. The driver writes them, and the API and the pages read them.
#[derive(Clone, Debug, Default)]
pub struct Transitions(Arc<History>);

#[derive(Debug, Default)]
struct History {
    /// The transitions, oldest first.
    kept: Mutex<VecDeque<Transition>>,
    /// How many transitions there have been, including those that are no longer kept.
    count: watch::Sender<u64>,
    retirement: watch::Sender<Retirement>,
    drain_phase: watch::Sender<DrainPhase>,
}

impl Transitions {
    /// Returns the transitions that satisfy `wanted`, newest first.
    #[must_use]
    pub fn pick(&self, wanted: impl Fn(&Transition) -> bool) -> Vec<Transition> {
        self.kept().iter().rev().filter(|transition| wanted(transition)).cloned().collect()
    }

    /// Returns the transitions of one member, newest first.
    #[must_use]
    pub fn of(&self, node: NodeId) -> Vec<Transition> {
        self.pick(|transition| transition.node == node)
    }

    /// Watches the number of transitions.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.0.count.subscribe()
    }

    /// Watches the outcome of retirement requests. The current outcome counts as seen.
    #[must_use]
    pub fn watch_retirement(&self) -> watch::Receiver<Retirement> {
        let mut retirement = self.0.retirement.subscribe();
        retirement.mark_unchanged();
        retirement
    }

    /// Whether this server is handing its data over in order to retire.
    #[doc(hidden)]
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        *self.0.drain_phase.borrow() != DrainPhase::Serving
    }

    /// Fails with the reason once a retiring server takes no further writes.
    #[doc(hidden)]
    pub fn ensure_takes_writes(&self) -> Result<(), &'static str> {
        match *self.0.drain_phase.borrow() {
            DrainPhase::Serving | DrainPhase::Unready => Ok(()),
            DrainPhase::RefusingWrites => Err(LEAVING),
        }
    }

    pub(crate) fn set_drain_phase(&self, phase: DrainPhase) {
        self.0.drain_phase.send_replace(phase);
    }

    pub(crate) fn set_retirement(&self, retirement: Retirement) {
        self.0.retirement.send_replace(retirement);
    }

    /// Records a change and returns its explanation.
    pub(crate) fn record(&self, change: MemberChange, at: Wall, name_of: impl Fn(NodeId) -> Option<String>) -> String {
        let transition = Transition::new(change, at, name_of);
        let why = transition.why();

        self.keep(transition);
        self.0.count.send_modify(|count| *count += 1);
        why
    }

    /// Appends a transition. A member that flaps displaces its own oldest transition, not another member's.
    fn keep(&self, transition: Transition) {
        let mut kept = self.kept();
        let of_member = kept.iter().filter(|other| other.node == transition.node).count();

        if of_member >= PER_MEMBER_MAX
            && let Some(oldest) = kept.iter().position(|other| other.node == transition.node)
        {
            kept.remove(oldest);
        } else if kept.len() >= TOTAL_MAX {
            kept.pop_front();
        }
        kept.push_back(transition);
    }

    fn kept(&self) -> MutexGuard<'_, VecDeque<Transition>> {
        self.0.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use knot_engine::Instant;

    use super::*;

    fn node(number: u16) -> NodeId {
        NodeId((1_u128 << 64 | u128::from(number)).to_be_bytes())
    }

    fn change(number: u16, to: Status, evidence: Evidence) -> MemberChange {
        let (name, zone) = (format!("n{number}"), "fra".to_owned());
        MemberChange { node: node(number), name, zone, from: None, to, evidence, at: Instant::ZERO }
    }

    fn named(id: NodeId) -> Option<String> {
        (1..5).find(|number| node(*number) == id).map(|number| format!("n{number}"))
    }

    #[test]
    fn history_is_bounded_and_newest_first() {
        let transitions = Transitions::default();
        let watched = transitions.watch();
        transitions.record(change(1, Status::Alive, Evidence::Met), Wall(1), named);
        transitions.record(change(2, Status::Alive, Evidence::Met), Wall(2), named);
        transitions.record(change(1, Status::Left, Evidence::Goodbye), Wall(3), named);
        let seen: Vec<_> = transitions.of(node(1)).iter().map(|one| (one.to, one.at)).collect();
        assert_eq!(seen, [(Status::Left, Wall(3)), (Status::Alive, Wall(1))]);
        assert_eq!(*watched.borrow(), 3);
        for at in 0..2_000 {
            transitions.record(change(3, Status::Alive, Evidence::Denied), Wall(at), named);
        }
        let of_three: Vec<_> = transitions.of(node(3)).iter().map(|one| one.at.0).collect();
        assert_eq!(of_three, (1_936..2_000).rev().collect::<Vec<_>>());
        assert_eq!(transitions.of(node(1)).len(), 2, "one that comes and goes does not push out others");
        for number in 10..2_010 {
            transitions.record(change(number, Status::Alive, Evidence::Met), Wall(0), named);
        }
        assert_eq!(transitions.pick(|_| true).len(), TOTAL_MAX);
        assert!(transitions.of(node(1)).is_empty());
    }

    #[test]
    fn evidence_is_described() {
        let step = |from, to, evidence| {
            let change = MemberChange { from, ..change(1, to, evidence) };
            Transition::new(change, Wall(0), named).why()
        };
        let accused = |by: Option<u16>, refused: &[u16], unanswered: &[u16], unheard_for| {
            let [refused, unanswered] =
                [refused, unanswered].map(|numbers| numbers.iter().map(|number| node(*number)).collect());
            let accusation = Accusation { by: by.map(node), refused, unanswered, unheard_for };
            step(Some(Status::Suspect), Status::Failed, Evidence::Accused(accusation))
        };
        assert_eq!(
            accused(Some(2), &[], &[2, 3, 4], Some(Duration::from_millis(3_240))),
            "did not answer n2, n3 and n4; last heard here 3.2 s before",
        );
        assert_eq!(accused(Some(2), &[2, 3], &[4], None), "its host refused n2 and n3; did not answer n4");
        assert_eq!(accused(Some(1), &[], &[3], None), "did not answer n3; reported by n1");
        assert_eq!(accused(Some(9), &[], &[9], None), format!("did not answer {}", node(9)));
        assert_eq!(
            accused(None, &[], &[], Some(Duration::from_secs(200))),
            "reporter unknown; last heard here 200 s before",
        );
        assert_eq!(step(Some(Status::Alive), Status::Left, Evidence::TakenOut { by: node(3) }), "removed by n3");
        assert_eq!(step(None, Status::Left, Evidence::Goodbye), "first seen in this state: left gracefully");
        assert_eq!(step(Some(Status::Left), Status::Alive, Evidence::Denied), "rejoined");
    }
}
