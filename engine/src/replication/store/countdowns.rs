//! Derives when a document expires from its heads. `docs/decisions/expiry.md` states the laws.
//!
//! A node that stores a change with a lifetime starts a *countdown* for it in its own uptime. A document's deadline is
//! the end of the last countdown of its heads, leaving out quarantined changes.
//!
//! A patch without a TTL repeats the deadline that its author knew. A concurrent change that has set or removed the
//! deadline overrules such an edit, whose countdown then does not count.
//!
//! An edit also wins against a concurrent delete, and so revives the document. The delete stays a head, and can then
//! carry the deadline of its branch. For example, B patches a document that has a minute left:
//!
//! | Meanwhile, A | After the merge, the document has |
//! |---|---|
//! | patches it too | the same minute |
//! | sets a TTL of an hour | that hour, because B's patch is overruled |
//! | sets that TTL, and a client deletes the document | a new hour, counted for the delete |

use serde::{Deserialize, Serialize};

use crate::documents::{DeadlineEffect, Lifetime, Log};
use crate::identity::ChangeHash;
use crate::time::Wall;

/// The lifetime of one change, as this node counts it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Countdown {
    change: ChangeHash,
    /// The start of the hash of the change that has set the deadline. Changes that repeat the deadline name it in
    /// [`Lifetime::keeps`], and so share an origin.
    origin: u64,
    /// This node's uptime when it stored the first change of that origin. The author wrote it no later.
    started_ms: u64,
    /// The length of the countdown.
    ttl_ms: u64,
    /// The requested time to live. It exceeds `ttl_ms` if the change has kept an earlier deadline.
    full_ms: u64,
    /// The deadline by the author's wall clock, if most members agreed with that clock.
    ends_ms: Option<i64>,
}

/// The countdowns of a document's live heads. Never empty, except for [`Countdowns::EXPIRED`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Countdowns {
    countdowns: Vec<Countdown>,
    /// False while a concurrent edit has removed the deadline.
    is_running: bool,
}

/// When the last countdown of a document ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Deadline {
    /// The deadline in this node's uptime.
    pub(crate) due_ms: u64,
    /// The deadline by the members' clocks. `None` unless every countdown has such an end.
    pub(crate) ends: Option<Wall>,
    /// The longest time to live that was requested: the greatest `full_ms` of the countdowns.
    pub(crate) full_ms: u64,
    /// The origin of the countdowns. If they have several, their sum serves as the id of the combined deadline.
    pub(crate) origin: u64,
}

impl Countdown {
    pub(crate) fn new(change: ChangeHash, Lifetime { ttl_ms, full_ms, keeps, ends }: Lifetime, uptime_ms: u64) -> Self {
        let origin = keeps.unwrap_or_else(|| u64::from_be_bytes(change.0.first_chunk().copied().unwrap_or_default()));
        Self { change, origin, started_ms: uptime_ms, ttl_ms, full_ms, ends_ms: ends.map(|ends| ends.0) }
    }

    /// Shortens the countdown so that it ends no later than `running`. The travel time of a change that only repeats a
    /// deadline must not postpone it.
    pub(crate) fn within(self, running: Option<Deadline>) -> Self {
        let Some(running) = running else { return self };
        Self { ttl_ms: running.left_ms(self.started_ms).min(self.ttl_ms), ..self }
    }

    /// The deadline that this countdown alone would give.
    fn deadline(&self) -> Deadline {
        Deadline {
            due_ms: self.started_ms.saturating_add(self.ttl_ms),
            ends: self.ends_ms.map(Wall),
            full_ms: self.full_ms,
            origin: self.origin,
        }
    }
}

impl Countdowns {
    /// The special value by which a stored record says that a deadline, not a client, has deleted the document.
    pub(crate) const EXPIRED: Self = Self { countdowns: Vec::new(), is_running: false };

    /// The countdowns of a document that consists of the one change with this countdown.
    pub(crate) fn from_creation(countdown: Countdown) -> Box<Self> {
        Box::new(Self { countdowns: vec![countdown], is_running: true })
    }

    /// Selects the countdowns of the live heads of `log`, from `known` or else from `new`.
    ///
    /// A deadline that has to start again does so at `uptime_ms`. Without an uptime, it gets no countdown.
    pub(crate) fn from_log(
        log: &Log,
        known: Option<&Self>,
        new: &[Countdown],
        uptime_ms: Option<u64>,
    ) -> Option<Box<Self>> {
        if known.is_none() && new.is_empty() && !log.is_revived() {
            return None;
        }

        let (deletes, edits): (Vec<_>, Vec<_>) = log.live_heads().into_iter().partition(|head| log.is_delete(head));
        let known = known.map(|known| known.countdowns.as_slice()).unwrap_or_default();
        CountdownSelection { log, edits, deletes, known, new, uptime_ms }.select().map(Box::new)
    }

    /// `None` if the document does not expire.
    pub(crate) fn deadline(&self) -> Option<Deadline> {
        if !self.is_running {
            return None;
        }
        self.countdowns.iter().map(Countdown::deadline).reduce(Deadline::later)
    }

    /// The changes that a trim must keep, because a peer that receives a base snapshot learns their lifetimes only from
    /// them.
    pub(crate) fn changes(&self) -> impl Iterator<Item = ChangeHash> {
        self.countdowns.iter().map(|countdown| countdown.change)
    }

    /// The uptime at the start of each countdown.
    pub(crate) fn starts_ms(&self) -> impl Iterator<Item = u64> {
        self.countdowns.iter().map(|countdown| countdown.started_ms)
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
            full_ms: self.full_ms.max(other.full_ms),
            origin: if self.origin == other.origin { self.origin } else { self.origin.wrapping_add(other.origin) },
        }
    }
}

/// The inputs of [`Countdowns::from_log`].
struct CountdownSelection<'a> {
    log: &'a Log,
    /// The live heads that are not deletes.
    edits: Vec<ChangeHash>,
    /// The other live heads.
    deletes: Vec<ChangeHash>,
    /// The countdowns of the document's previous record.
    known: &'a [Countdown],
    /// The countdowns of the changes that have been added since.
    new: &'a [Countdown],
    uptime_ms: Option<u64>,
}

impl CountdownSelection<'_> {
    fn select(&self) -> Option<Countdowns> {
        // Sort the standing edits: each has a countdown, has lost it (`lapsed`), or has no deadline (`untimed`).
        let mut countdowns = Vec::new();
        let mut lapsed = Vec::new();
        let mut untimed = Vec::new();
        for head in self.edits.iter().filter(|head| self.is_standing(head)) {
            if let Some(countdown) = self.countdown_of(head) {
                countdowns.push(countdown);
            } else if let Some(left_s) = self.log.continued_s(head) {
                // The edit repeats a deadline that had `left_s` to go. An earlier selection dropped its countdown as
                // overruled, but none of the current heads overrules it.
                lapsed.push((head, left_s));
            } else {
                untimed.push(*head);
            }
        }

        // If no edit has a countdown, use those of concurrent deletes. Failing that, restart the lapsed ones.
        if countdowns.is_empty() && !self.edits.is_empty() {
            countdowns.extend(self.deletes.iter().filter_map(|delete| self.countdown_from_delete(delete)));
        }
        if countdowns.is_empty() {
            countdowns.extend(lapsed.into_iter().filter_map(|(head, left_s)| self.restart(head, left_s)));
        }
        if countdowns.is_empty() {
            return None;
        }

        // An untimed edit stops the countdowns only if its branch has removed the deadline concurrently with them.
        let timed: Vec<ChangeHash> = countdowns.iter().map(|countdown| countdown.change).collect();
        let is_running = untimed.is_empty() || !self.log.removes_deadline(&timed, &untimed);
        Some(Countdowns { countdowns, is_running })
    }

    /// Whether no other head overrules this edit.
    fn is_standing(&self, edit: &ChangeHash) -> bool {
        self.edits.iter().all(|other| self.log.overruling(edit, other).is_none())
            && self.deletes.iter().all(|delete| self.overruling_ttl_s(edit, delete).is_none())
    }

    /// The time to live that was set before `delete`, if it overrules `edit`.
    fn overruling_ttl_s(&self, edit: &ChangeHash, delete: &ChangeHash) -> Option<u32> {
        match self.log.overruling(edit, delete)? {
            DeadlineEffect::Sets(ttl_s) => Some(ttl_s),
            // Earlier releases name the editor of a delete with a change that looks as if it removed the deadline.
            DeadlineEffect::Removes => None,
            DeadlineEffect::Continues(_) | DeadlineEffect::Keeps | DeadlineEffect::Expires => None,
        }
    }

    /// The countdown of a head. A change that keeps a deadline continues the first countdown of the same origin,
    /// because a countdown of its own would add the change's travel time.
    fn countdown_of(&self, head: &ChangeHash) -> Option<Countdown> {
        let own = self.candidates().find(|countdown| countdown.change == *head)?;
        let first = self.candidates().find(|countdown| countdown.origin == own.origin)?;
        Some(Countdown { change: *head, ..*first })
    }

    fn candidates(&self) -> impl Iterator<Item = &Countdown> {
        self.known.iter().chain(self.new)
    }

    /// The countdown that a revived document gets from the delete that has lost.
    ///
    /// After an expiry, it has already ended: an edit without a TTL is no renewal, so the document must expire again.
    /// After a client's delete, a TTL that the edit has not seen starts again.
    fn countdown_from_delete(&self, delete: &ChangeHash) -> Option<Countdown> {
        if self.log.is_expiry(delete) {
            return Some(Countdown::new(*delete, Lifetime::ENDED, 0));
        }
        let ttl_s = self.edits.iter().find_map(|edit| self.overruling_ttl_s(edit, delete))?;
        self.countdown_of(delete).or_else(|| self.restart(delete, ttl_s))
    }

    /// A countdown that starts now.
    fn restart(&self, change: &ChangeHash, ttl_s: u32) -> Option<Countdown> {
        let ttl_ms = u64::from(ttl_s) * 1_000;
        let lifetime = Lifetime { ttl_ms, full_ms: ttl_ms, keeps: None, ends: None };
        Some(Countdown::new(*change, lifetime, self.uptime_ms?))
    }
}
