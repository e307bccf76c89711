//! What a record knows about the lifetimes of its heads. `docs/decisions/expiry.md` states the laws.
//!
//! A change can record a *lifetime*, which is a time to live. A node that stores the change starts a countdown for it
//! in its own uptime. That countdown is a *term*. A document's *deadline* is the end of the last term of its live
//! heads.
//!
//! An edit that only keeps a deadline is *overruled* by a concurrent change that has set or removed it. The other edits
//! are *standing*, and only their terms count.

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
    /// The length of the term. This field and the next two come from the [`Lifetime`].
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
    /// The deadline in this node's uptime.
    pub(crate) due_ms: u64,
    /// The deadline by the members' clocks. `None` unless every term has such an end.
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

    /// Shortens the term so that it ends no later than `running`. The travel time of a change that only repeats a
    /// deadline must not postpone it.
    pub(crate) fn within(self, running: Option<Deadline>) -> Self {
        let Some(running) = running else { return self };
        Self { ttl_ms: running.left_ms(self.started_ms).min(self.ttl_ms), ..self }
    }

    /// The deadline that this term alone would give.
    fn deadline(&self) -> Deadline {
        Deadline {
            due_ms: self.started_ms.saturating_add(self.ttl_ms),
            ends: self.ends_ms.map(Wall),
            ttl_ms: self.full_ms,
            origin: self.origin,
        }
    }
}

impl Terms {
    /// How a stored record says that its tombstone is an expiry.
    pub(crate) const EXPIRED: Self = Self { terms: Vec::new(), is_running: false };

    /// Selects the terms of the live heads of `log`, from `known` or else from `new`.
    ///
    /// A deadline that has to start again does so at `uptime_ms`. Without an uptime, it gets no term.
    pub(crate) fn from_log(log: &Log, known: Option<&Self>, new: &[Term], uptime_ms: Option<u64>) -> Option<Box<Self>> {
        if known.is_none() && new.is_empty() && !log.is_revived() {
            return None;
        }

        let (deletes, edits): (Vec<_>, Vec<_>) = log.live_heads().into_iter().partition(|head| log.is_delete(head));
        let known = known.map(|known| known.terms.as_slice()).unwrap_or_default();
        TermSelection { log, edits, deletes, known, new, uptime_ms }.select().map(Box::new)
    }

    /// `None` if the document does not expire.
    pub(crate) fn deadline(&self) -> Option<Deadline> {
        if !self.is_running {
            return None;
        }
        self.terms.iter().map(Term::deadline).reduce(Deadline::later)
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

    /// Combines two deadlines into one that passes when both have passed.
    fn later(self, other: Self) -> Self {
        Self {
            due_ms: self.due_ms.max(other.due_ms),
            ends: self.ends.zip(other.ends).map(|(one, two)| one.max(two)),
            ttl_ms: self.ttl_ms.max(other.ttl_ms),
            origin: if self.origin == other.origin { self.origin } else { self.origin.wrapping_add(other.origin) },
        }
    }
}

/// The inputs of [`Terms::from_log`].
struct TermSelection<'a> {
    log: &'a Log,
    /// The live heads that are not deletes.
    edits: Vec<ChangeHash>,
    /// The other live heads.
    deletes: Vec<ChangeHash>,
    /// The terms of the document's previous record.
    known: &'a [Term],
    /// The terms of the changes that have been added since.
    new: &'a [Term],
    uptime_ms: Option<u64>,
}

impl TermSelection<'_> {
    fn select(&self) -> Option<Terms> {
        let mut terms = Vec::new();
        let mut lapsed = Vec::new();
        let mut untimed = Vec::new();
        for head in self.edits.iter().filter(|head| self.is_standing(head)) {
            if let Some(term) = self.term_of(head) {
                terms.push(term);
            } else if let Some(left_s) = self.log.continued_s(head) {
                // The edit lost its term while it was overruled. It stands again, and still removes no deadline.
                lapsed.push((head, left_s));
            } else {
                untimed.push(*head);
            }
        }

        // If the edits have no terms, those of the deletes that they override count, or else their lapsed deadlines.
        if terms.is_empty() && !self.edits.is_empty() {
            terms.extend(self.deletes.iter().filter_map(|delete| self.term_of_overridden(delete)));
        }
        if terms.is_empty() {
            terms.extend(lapsed.into_iter().filter_map(|(head, left_s)| self.restart(head, left_s)));
        }
        if terms.is_empty() {
            return None;
        }

        let timed: Vec<ChangeHash> = terms.iter().map(|term| term.change).collect();
        let is_running = untimed.is_empty() || !self.log.removes_deadline(&timed, &untimed);
        Some(Terms { terms, is_running })
    }

    /// Whether no other head overrules this edit.
    fn is_standing(&self, edit: &ChangeHash) -> bool {
        self.edits.iter().all(|other| self.log.overruling(edit, other).is_none())
            && self.deletes.iter().all(|delete| self.unseen_ttl_s(edit, delete).is_none())
    }

    /// The time to live that was set before `delete`, if it overrules `edit`.
    fn unseen_ttl_s(&self, edit: &ChangeHash, delete: &ChangeHash) -> Option<u32> {
        match self.log.overruling(edit, delete)? {
            DeadlineEffect::Sets(ttl_s) => Some(ttl_s),
            // Earlier releases name the editor of a delete with a change that looks as if it removed the deadline.
            DeadlineEffect::Removes => None,
            DeadlineEffect::Continues(_) | DeadlineEffect::Keeps | DeadlineEffect::Expires => None,
        }
    }

    /// The term of a head. A change that keeps a deadline continues the first term of the same origin, because a term
    /// of its own would add the change's travel time.
    fn term_of(&self, head: &ChangeHash) -> Option<Term> {
        let own = self.candidates().find(|term| term.change == *head)?;
        let first = self.candidates().find(|term| term.origin == own.origin)?;
        Some(Term { change: *head, ..*first })
    }

    fn candidates(&self) -> impl Iterator<Item = &Term> {
        self.known.iter().chain(self.new)
    }

    /// The term that a revived document gets from a delete. An expiry counts as a term that has ended. A deadline that
    /// a client has deleted starts again.
    fn term_of_overridden(&self, delete: &ChangeHash) -> Option<Term> {
        if self.log.is_expiry(delete) {
            return Some(Term::new(*delete, Lifetime::ENDED, 0));
        }
        let ttl_s = self.edits.iter().find_map(|edit| self.unseen_ttl_s(edit, delete))?;
        self.term_of(delete).or_else(|| self.restart(delete, ttl_s))
    }

    /// A term that starts now.
    fn restart(&self, change: &ChangeHash, ttl_s: u32) -> Option<Term> {
        let ttl_ms = u64::from(ttl_s) * 1_000;
        let lifetime = Lifetime { ttl_ms, full_ms: ttl_ms, keeps: None, ends: None };
        Some(Term::new(*change, lifetime, self.uptime_ms?))
    }
}
