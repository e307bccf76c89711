//! Records the use of API tokens, and removes them after two weeks without use.
//!
//! Wall clocks may be wrong, so the two weeks are measured in the *running time* of one server: how long it has run,
//! summed over its restarts. `knot.uses/{token}` holds the last use, and a [`Stopwatch`] that names this server and its
//! running time at the use. That server is said to *watch* the token.
//!
//! A removal records the last known use. If a partitioned server later delivers a newer use, the token is restored.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, Mutex, PoisonError};

use knot_engine::ReadError;
use knot_engine::documents::Scope;
use serde_json::{Value, json};

use crate::accounts::collections::{TOKENS, USES};
use crate::accounts::error::AccountError;
use crate::accounts::rights;
use crate::accounts::store::IndexedStore;
use crate::accounts::token::{Token, UNUSED};
use crate::audit::{AuditEntry, AuditLog};
use crate::clock::Clock;
use crate::elapsed::{Elapsed, RunningTime};
use crate::records::error::RecordError;
use crate::records::fields::{text, time};

/// How long a token may stay unused: two weeks, and an hour because uses are recorded once an hour.
const UNUSED_MS: i64 = (14 * 24 + 1) * HOUR_MS;
const HOUR_MS: i64 = 3_600_000;
/// Beyond this, a use may be written more than once an hour.
const RECENT_USES_MAX: usize = 100_000;

/// The most tokens for which one sweep writes.
const WRITES_MAX: usize = 10_000;

/// Tokens already recorded in the current hour.
#[derive(Debug, Default)]
struct RecentUses(Mutex<HourOfUses>);

#[derive(Debug, Default)]
struct HourOfUses {
    /// The hour of running time.
    hour: i64,
    tokens: HashSet<String>,
}

impl RecentUses {
    /// Notes a use, and returns whether it may be the token's first one in this hour.
    fn is_first(&self, token: &str, hour: i64) -> bool {
        let mut recent = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if recent.hour != hour {
            *recent = HourOfUses { hour, tokens: HashSet::new() };
        }
        recent.tokens.len() >= RECENT_USES_MAX || recent.tokens.insert(token.to_owned())
    }
}

/// A server's running time at a use. Stored as one string, so that concurrent edits cannot mix two.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Stopwatch {
    node: String,
    elapsed_ms: i64,
    /// The [`LastUse::at`] to which this stopwatch belongs.
    used_at: Option<i64>,
}

impl fmt::Display for Stopwatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.node, self.elapsed_ms, self.used_at.unwrap_or_default())
    }
}

impl FromStr for Stopwatch {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let mut parts = text.split(' ');
        let node = parts.next().ok_or(())?;
        let elapsed_ms: i64 = parts.next().and_then(|part| part.parse().ok()).ok_or(())?;
        let used_at: i64 = parts.next().and_then(|part| part.parse().ok()).ok_or(())?;
        if parts.next().is_some() {
            return Err(());
        }

        // Zero stands for a token that was never used.
        Ok(Self { node: node.to_owned(), elapsed_ms, used_at: (used_at != 0).then_some(used_at) })
    }
}

/// A token's record in `knot.uses`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct LastUse {
    /// Unix milliseconds, rounded down to the hour.
    at: Option<i64>,
    watch: Option<Stopwatch>,
}

impl LastUse {
    fn read(value: Option<&Value>) -> Self {
        let Some(value) = value else { return Self::default() };
        let at = time(value, "at").filter(|at| *at != 0);
        // Older versions update `at` alone, which leaves the stopwatch of an earlier use behind.
        let watch = text(value, "watch").parse().ok().filter(|watch: &Stopwatch| watch.used_at == at);
        Self { at, watch }
    }

    /// How long the token has been unused, given the running time of each member. `None` if no member watches the
    /// token.
    fn unused_ms(&self, elapsed: &BTreeMap<String, i64>) -> Option<i64> {
        let watch = self.watch.as_ref()?;
        // A restore can rewind running time.
        elapsed.get(&watch.node).map(|now| now.saturating_sub(watch.elapsed_ms).max(0))
    }

    /// Whether a use in this hour is already recorded.
    fn covers(&self, running: &RunningTime, now: i64) -> bool {
        let hour = |ms: i64| ms.div_euclid(HOUR_MS);
        match &self.watch {
            Some(watch) if *watch.node == *running.node => hour(watch.elapsed_ms) == hour(running.ms),
            // The running times of two servers are unrelated, so compare wall times.
            Some(_) => self.at.map(hour) == Some(hour(now)),
            None => false,
        }
    }
}

/// The next check of each token, in running time.
pub(crate) type NextChecks = HashMap<String, i64>;

/// A token with its last use.
pub(crate) struct StoredToken {
    pub(crate) token: Token,
    pub(crate) value: Value,
    last: LastUse,
    /// A late use has undone the removal.
    is_restored: bool,
}

/// Owns `knot.uses`, and the field of a token that marks it as unused.
#[derive(Debug)]
pub(crate) struct TokenUses {
    store: Arc<IndexedStore>,
    clock: Arc<Clock>,
    audit: AuditLog,
    elapsed: Arc<Elapsed>,
    recent: RecentUses,
}

impl TokenUses {
    pub(crate) fn new(store: &Arc<IndexedStore>, clock: &Arc<Clock>, audit: &AuditLog, elapsed: &Arc<Elapsed>) -> Self {
        Self {
            store: store.clone(),
            clock: clock.clone(),
            audit: audit.clone(),
            elapsed: elapsed.clone(),
            recent: RecentUses::default(),
        }
    }

    /// Reads a token, even a revoked or removed one. If a late use has undone its removal, it reads as not removed.
    pub(crate) async fn stored_token(&self, id: &str) -> Result<Option<StoredToken>, AccountError> {
        let Some(stored) = self.store.read(TOKENS, id).await? else { return Ok(None) };
        let mut value = rights::settled(TOKENS, &stored).into_owned();
        let last = LastUse::read(self.store.read_intact(USES, id).await?.as_ref());

        // A removal holds the last use that was known then. Another use undoes it, unless that is also too old.
        let has_late_use = time(&value, UNUSED).is_some_and(|known| last.at.is_some_and(|at| at != known));
        let is_restored = has_late_use && !self.is_unused(&last).await?;
        if is_restored && let Some(fields) = value.as_object_mut() {
            fields.remove(UNUSED);
        }
        Ok(Some(StoredToken { token: Token::read(id, &value), value, last, is_restored }))
    }

    /// When the token was last used, in Unix milliseconds rounded down to the hour.
    pub(crate) async fn last(&self, token: &str) -> Result<Option<i64>, AccountError> {
        Ok(self.store.read_intact(USES, token).await?.and_then(|value| time(&value, "at")))
    }

    /// Records a use of the token, unless one is already recorded for this hour.
    pub(crate) async fn record(&self, stored: &StoredToken) -> Result<(), AccountError> {
        let id = &stored.token.id;
        let last = &stored.last;
        let now = self.clock.now();
        if stored.is_restored {
            self.store.merge(TOKENS, id, json!({UNUSED: null})).await?;
        }

        let at = now.div_euclid(HOUR_MS) * HOUR_MS;
        let Some(running) = self.elapsed.now() else {
            // Running time is not loaded yet. A later sweep adds the stopwatch.
            if last.at != Some(at) {
                self.store.merge(USES, id, json!({"at": at})).await?;
            }
            return Ok(());
        };

        if last.covers(&running, now) || !self.recent.is_first(id, running.ms.div_euclid(HOUR_MS)) {
            return Ok(());
        }
        let watch = Stopwatch { node: running.node.to_string(), elapsed_ms: running.ms, used_at: Some(at) };
        Ok(self.store.merge(USES, id, json!({"at": at, "watch": watch.to_string()})).await?)
    }

    /// Removes the unused tokens. Also starts watching unwatched tokens.
    pub(crate) async fn sweep(&self, next_checks: &mut NextChecks) -> Result<(), AccountError> {
        let Some(running) = self.elapsed.now() else { return Ok(()) };
        // A peer may hold a later use.
        if !self.store.handle().completeness(Scope::Global).await?.is_current() {
            return Ok(());
        }

        let elapsed = self.elapsed.by_server().await?;
        let tokens: Vec<String> = self.store.directory().tokens().map(|token| token.id.clone()).collect();
        let mut scheduled = NextChecks::with_capacity(tokens.len());
        let mut writes = 0;

        // The next sweep checks every token that this one does not schedule.
        for id in tokens {
            if let Some(&next_check) = next_checks.get(&id)
                && next_check > running.ms
            {
                scheduled.insert(id, next_check);
                continue;
            }

            let last = match self.store.read(USES, &id).await {
                // A damaged record may hide a recent use.
                Err(RecordError::Read(ReadError::Unreadable)) => continue,
                value => LastUse::read(value?.as_ref()),
            };
            let unused_ms = last.unused_ms(&elapsed);
            if let Some(unused_ms) = unused_ms
                && unused_ms < UNUSED_MS
            {
                scheduled.insert(id, running.ms.saturating_add(UNUSED_MS - unused_ms));
                continue;
            }

            if writes == WRITES_MAX {
                continue;
            }
            writes += 1;
            if unused_ms.is_some() {
                self.remove(&id, &last).await?;
            } else {
                self.start_stopwatch(&id, &last, &running).await?;
                scheduled.insert(id, running.ms.saturating_add(UNUSED_MS));
            }
        }

        *next_checks = scheduled;
        Ok(())
    }

    /// Starts the two weeks of a token that no member watches.
    async fn start_stopwatch(&self, id: &str, last: &LastUse, running: &RunningTime) -> Result<(), RecordError> {
        let watch = Stopwatch { node: running.node.to_string(), elapsed_ms: running.ms, used_at: last.at };
        self.store.merge(USES, id, json!({"watch": watch.to_string()})).await
    }

    /// Whether the watching server is known to have run for two weeks since this use.
    async fn is_unused(&self, last: &LastUse) -> Result<bool, AccountError> {
        let Some(watch) = &last.watch else { return Ok(false) };
        let Some(running_ms) = self.elapsed.stored_by(&watch.node).await? else { return Ok(false) };
        Ok(running_ms.saturating_sub(watch.elapsed_ms) >= UNUSED_MS)
    }

    /// Marks the token as unused. Unlike a revocation, a late use can undo this.
    async fn remove(&self, id: &str, last: &LastUse) -> Result<(), AccountError> {
        let Some(token) = self.store.directory().token(id).cloned() else { return Ok(()) };
        let now = self.clock.now();
        self.store.merge(TOKENS, id, json!({UNUSED: last.at.unwrap_or_default()})).await?;

        let details = format!("removed the token {:?}, which was not used for two weeks", token.name);
        let expired = AuditEntry::system(&format!("unused-{id}"), "token.expire", now, details, &[("token_id", id)]);
        Ok(self.audit.record_system(&AuditEntry { zone: self.store.zone().to_owned(), ..expired }).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: i64 = 1_800_000_000_000;

    fn used(at: i64, watch: &str) -> LastUse {
        LastUse::read(Some(&json!({"at": at, "watch": watch})))
    }

    fn elapsed(ms: i64) -> BTreeMap<String, i64> {
        [("n1".to_owned(), ms)].into()
    }

    #[test]
    fn a_token_is_unused_for_as_long_as_its_server_has_run_since() {
        let last = used(AT, &format!("n1 5000 {AT}"));
        assert_eq!(last.unused_ms(&elapsed(5_000 + UNUSED_MS)), Some(UNUSED_MS));
        assert_eq!(last.unused_ms(&elapsed(4_000)), Some(0), "the server has forgotten some of its time");
        assert_eq!(last.unused_ms(&[("n2".to_owned(), 9_000)].into()), None, "the server is no member any more");
    }

    #[test]
    fn dates_of_wrong_clocks_decide_nothing() {
        for at in [0, -AT, 4_070_908_800_000, i64::MAX] {
            let last = used(at, &format!("n1 5000 {at}"));
            assert_eq!(last.unused_ms(&elapsed(6_000)), Some(1_000), "{at}");
        }
    }

    #[test]
    fn uses_from_older_versions_need_a_new_watch() {
        assert_eq!(used(AT + HOUR_MS, &format!("n1 5000 {AT}")).unused_ms(&elapsed(UNUSED_MS)), None);
        for odd in ["", "n1", "n1 x 0", "n1 1 2 3"] {
            assert_eq!(used(AT, odd).watch, None, "{odd}");
        }
        let watch = Stopwatch { node: "n1".to_owned(), elapsed_ms: 7, used_at: None };
        assert_eq!(watch.to_string().parse(), Ok(watch));
    }

    #[test]
    fn the_first_use_in_an_hour_is_noted() {
        let recent_uses = RecentUses::default();
        assert!(
            recent_uses.is_first("t", 1)
                && !recent_uses.is_first("t", 1)
                && recent_uses.is_first("u", 1)
                && recent_uses.is_first("t", 2)
        );
    }
}
