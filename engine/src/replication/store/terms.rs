//! What a record knows about the lifetimes of its heads. `docs/decisions/expiry.md` states the laws.

use serde::{Deserialize, Serialize};

use crate::documents::{DeadlineEffect, Lifetime, Log};
use crate::identity::ChangeHash;
use crate::time::Wall;

/// The lifetime of one change, as this node counts it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Term {
    change: ChangeHash,
    /// Names the change that has set the deadline, as [`Lifetime::keeps`] does.
    origin: u64,
    /// This node's uptime when it stored the first change of that origin. The author wrote it no later.
    started_ms: u64,
    ttl_ms: u64,
    full_ms: u64,
    ends_ms: Option<i64>,
}

/// The terms of a document's live heads. Never empty, except for [`Terms::EXPIRED`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Terms {
    terms: Vec<Term>,
    /// False while a concurrent edit has removed the deadline.
    is_running: bool,
}

/// When the last term of a document ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Deadline {
    /// In this node's uptime.
    pub(crate) due_ms: u64,
    /// By the members' clocks. `None` unless every term has such an end.
    pub(crate) ends: Option<Wall>,
    /// The longest time to live that was requested.
    pub(crate) ttl_ms: u64,
    /// The origin of the terms. The sum of several names the latest of their deadlines, whichever that is.
    pub(crate) origin: u64,
}

impl Term {
    pub(crate) fn new(change: ChangeHash, Lifetime { ttl_ms, full_ms, keeps, ends }: Lifetime, uptime_ms: u64) -> Self {
        let origin = keeps.unwrap_or_else(|| u64::from_be_bytes(change.0.first_chunk().copied().unwrap_or_default()));
        Self { change, origin, started_ms: uptime_ms, ttl_ms, full_ms, ends_ms: ends.map(|ends| ends.0) }
    }

    /// For a change that only repeats a deadline: its travel time must not postpone the one that is running.
    pub(crate) fn within(self, running: Option<Deadline>) -> Self {
        Self { ttl_ms: running.map_or(self.ttl_ms, |it| it.left_ms(self.started_ms).min(self.ttl_ms)), ..self }
    }
}

impl Terms {
    /// How a stored record says that its tombstone is an expiry.
    pub(crate) const EXPIRED: Self = Self { terms: Vec::new(), is_running: false };

    /// Selects the terms of the live heads of `log`, from `known` or else from `new`.
    ///
    /// A change that keeps a deadline continues the running term. A term of its own would add the change's travel time.
    ///
    /// An edit that only keeps a deadline gives way to a concurrent change that has set or removed it. If such edits
    /// revive a document, an expiry counts as a term that has ended, and a deadline that a client has deleted starts
    /// again at `uptime_ms`.
    ///
    /// An edit that has given way loses its term. It stands again if its rival is deleted, and still removes no deadline.
    pub(crate) fn of(log: &Log, known: Option<&Self>, new: &[Term], uptime_ms: Option<u64>) -> Option<Box<Self>> {
        if known.is_none() && new.is_empty() && !log.is_revived() {
            return None;
        }
        let (deletes, edits): (Vec<ChangeHash>, Vec<_>) =
            log.live_heads().into_iter().partition(|it| log.is_delete(it));
        let candidates = || known.into_iter().flat_map(|known| &known.terms).chain(new);
        let term_of = |head: &ChangeHash| {
            let own = candidates().find(|term| term.change == *head)?;
            candidates().find(|term| term.origin == own.origin).map(|first| Term { change: *head, ..*first })
        };
        // Earlier releases name the editor of a delete with a change that looks as if it removed the deadline.
        let deleted_ttl_s = |head, delete| match log.overruling(head, delete)? {
            DeadlineEffect::Sets(ttl_s) => Some(u64::from(ttl_s)),
            DeadlineEffect::Removes
            | DeadlineEffect::Continues(_)
            | DeadlineEffect::Keeps
            | DeadlineEffect::Expires => None,
        };
        let stands = |head| {
            edits.iter().all(|other| log.overruling(head, other).is_none())
                && deletes.iter().all(|delete| deleted_ttl_s(head, delete).is_none())
        };
        let standing: Vec<ChangeHash> = edits.iter().filter(|head| stands(*head)).copied().collect();
        let mut terms: Vec<Term> = standing.iter().filter_map(term_of).collect();
        let (lapsed, others): (Vec<ChangeHash>, Vec<_>) =
            standing.into_iter().filter(|head| term_of(head).is_none()).partition(|it| log.continued_s(it).is_some());
        let restarted = |change: &ChangeHash, ttl_s: u64| {
            let lifetime = Lifetime { ttl_ms: ttl_s * 1_000, full_ms: ttl_s * 1_000, keeps: None, ends: None };
            Some(Term::new(*change, lifetime, uptime_ms?))
        };
        if terms.is_empty() && !edits.is_empty() {
            terms.extend(deletes.iter().filter_map(|delete| {
                if log.is_expiry(delete) {
                    return Some(Term::new(*delete, Lifetime::ENDED, 0));
                }
                let ttl_s = edits.iter().find_map(|head| deleted_ttl_s(head, delete))?;
                term_of(delete).or_else(|| restarted(delete, ttl_s))
            }));
        }
        if terms.is_empty() {
            terms.extend(lapsed.iter().filter_map(|head| restarted(head, log.continued_s(head)?.into())));
        }
        let timed: Vec<ChangeHash> = terms.iter().map(|term| term.change).collect();
        let is_running = || others.is_empty() || !log.removes_deadline(&timed, &others);
        (!terms.is_empty()).then(|| Box::new(Self { is_running: is_running(), terms }))
    }

    /// `None` if the document does not expire.
    pub(crate) fn deadline(&self) -> Option<Deadline> {
        let single = |term: &Term| Deadline {
            due_ms: term.started_ms.saturating_add(term.ttl_ms),
            ends: term.ends_ms.map(Wall),
            ttl_ms: term.full_ms,
            origin: term.origin,
        };
        let later = |one: Deadline, two: Deadline| Deadline {
            due_ms: one.due_ms.max(two.due_ms),
            ends: one.ends.zip(two.ends).map(|(one, two)| one.max(two)),
            ttl_ms: one.ttl_ms.max(two.ttl_ms),
            origin: if one.origin == two.origin { one.origin } else { one.origin.wrapping_add(two.origin) },
        };
        self.terms.iter().map(single).reduce(later).filter(|_| self.is_running)
    }

    /// The changes that a trim must keep, because a peer that receives a base learns their lifetimes only from them.
    pub(crate) fn changes(&self) -> impl Iterator<Item = ChangeHash> {
        self.terms.iter().map(|term| term.change)
    }

    /// The uptime at the start of each term.
    pub(crate) fn starts_ms(&self) -> impl Iterator<Item = u64> {
        self.terms.iter().map(|term| term.started_ms)
    }
}

impl Deadline {
    pub(crate) const fn left_ms(self, uptime_ms: u64) -> u64 {
        self.due_ms.saturating_sub(uptime_ms)
    }
}
