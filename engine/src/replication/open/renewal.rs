//! Decides which lifetime a local edit records. `docs/decisions/expiry.md` states the laws.
//!
//! A *lifetime* is a time to live as a change stores it. For example, a PUT asks for 60 s, and a patch without a TTL
//! follows 20 s later. The patch records 40 s in `ttl_ms`, 60 s in `full_ms`, and the beginning of the PUT's hash in
//! `keeps`.
//!
//! [`countdowns`](crate::replication::store::countdowns) derives the document's deadline from its lifetimes.

use std::time::Duration;

use crate::documents::{Lifetime, Ttl};
use crate::replication::store::records::DocumentRecord;
use crate::time::Wall;

/// What an edit does to the deadline.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Renewal {
    /// A client's choice, and the present time if most members' clocks agree on it.
    Requested(Ttl, Option<Wall>),
    /// A replay, with the late edit's time to live in milliseconds, or `None` if it had no deadline. The later deadline
    /// counts, as for concurrent writes.
    AtLeast(Option<u64>),
}

/// What a [`Renewal`] means for one state of a document.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResolvedRenewal {
    /// The lifetime that the change records.
    pub(crate) lifetime: Option<Lifetime>,
    /// Whether the edit makes a change even if it alters no value.
    pub(crate) renews: bool,
}

impl Renewal {
    /// Whether the edit says nothing about the deadline.
    pub(crate) const fn is_silent(self) -> bool {
        matches!(self, Self::Requested(Ttl::Keep | Ttl::IfNew(_), _))
    }

    /// Applies the renewal to the document that `record` describes. A deleted document counts as new.
    pub(crate) fn resolve(self, record: Option<&DocumentRecord>, uptime_ms: u64) -> ResolvedRenewal {
        let live = record.filter(|record| !record.deleted);
        let has_countdowns = live.is_some_and(|record| record.countdowns.is_some());

        // The lifetime that repeats the present deadline, if there is one.
        let kept = live.and_then(DocumentRecord::deadline).map(|deadline| Lifetime {
            ttl_ms: deadline.left_ms(uptime_ms),
            full_ms: deadline.full_ms,
            keeps: Some(deadline.origin),
            ends: None,
        });

        let (mut lifetime, renews) = match self {
            Self::Requested(Ttl::For(ttl), _) => (Some(new_lifetime(milliseconds(ttl))), true),
            Self::Requested(Ttl::IfNew(ttl), _) if live.is_none() => (Some(new_lifetime(milliseconds(ttl))), false),
            Self::Requested(Ttl::Keep | Ttl::IfNew(_), _) => (kept, false),
            // Countdowns can exist without a deadline, while a concurrent removal of the TTL suspends them. They could
            // run again later, so it takes a change to end them too.
            Self::Requested(Ttl::Never, _) => (None, has_countdowns),
            // `Forever` differs from `Never` only in that it always makes a change.
            Self::Requested(Ttl::Forever, _) => (None, true),
            Self::AtLeast(late_ms) if live.is_none() => (late_ms.map(new_lifetime), false),
            Self::AtLeast(late_ms) if outlasts(late_ms, kept) => (late_ms.map(new_lifetime), true),
            Self::AtLeast(_) => (kept, false),
        };

        if let Self::Requested(_, Some(clock)) = self
            && let Some(lifetime) = &mut lifetime
        {
            lifetime.ends = Some(Wall(clock.0.saturating_add_unsigned(lifetime.ttl_ms)));
        }
        ResolvedRenewal { lifetime, renews }
    }
}

/// Whether a late edit's time to live ends after the document's. `None` means forever, for both.
fn outlasts(late_ms: Option<u64>, kept: Option<Lifetime>) -> bool {
    let Some(kept) = kept else { return false };
    late_ms.is_none_or(|late_ms| kept.ttl_ms < late_ms)
}

const fn new_lifetime(ttl_ms: u64) -> Lifetime {
    Lifetime { ttl_ms, full_ms: ttl_ms, keeps: None, ends: None }
}

fn milliseconds(ttl: Duration) -> u64 {
    u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)
}
