//! Records the use of tokens, and removes them after two weeks without use.
//!
//! `knot.uses/{token}` holds the last use and a [`Watch`]. The two weeks are measured in that server's running time,
//! because wall clocks may be wrong.
//!
//! A removal records the last known use. If a partitioned server later delivers a newer use, the token is restored.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, Mutex, PoisonError};

use knot_engine::ReadError;
use serde_json::{Value, json};

use crate::accounts::collections::{TOKENS, USES};
use crate::accounts::error::AccountError;
use crate::accounts::store::IndexedStore;
use crate::accounts::token::{Token, UNUSED};
use crate::audit::{AuditEntry, AuditLog};
use crate::clock::Clock;
use crate::elapsed::{Count, Elapsed};
use crate::records::error::RecordError;
use crate::records::fields::{text, time};

/// Includes an hour for rounding.
const UNUSED_MS: i64 = (14 * 24 + 1) * HOUR_MS;
const HOUR_MS: i64 = 3_600_000;
/// Beyond this, a use may be written more than once an hour.
const RECENT_USES_MAX: usize = 100_000;

/// Per sweep.
const WRITES_MAX: usize = 10_000;

/// Tokens already recorded in the current hour.
#[derive(Debug, Default)]
struct RecentUses(Mutex<(i64, HashSet<String>)>);

impl RecentUses {
    fn is_first(&self, token: &str, hour: i64) -> bool {
        let mut recent_uses = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if recent_uses.0 != hour {
            *recent_uses = (hour, HashSet::new());
        }
        recent_uses.1.len() >= RECENT_USES_MAX || recent_uses.1.insert(token.to_owned())
    }
}

/// A server's running time at a use. Stored as one string, so that concurrent edits cannot mix two.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Watch {
    node: String,
    elapsed_ms: i64,
    /// The matching [`Use::at`], which older versions update alone.
    of: Option<i64>,
}

impl fmt::Display for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.node, self.elapsed_ms, self.of.unwrap_or_default())
    }
}

impl FromStr for Watch {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let mut parts = text.split(' ');
        let (Some(node), Some(elapsed), Some(of), None) = (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(());
        };
        let number = |text: &str| text.parse::<i64>().map_err(|_| ());
        Ok(Self { node: node.to_owned(), elapsed_ms: number(elapsed)?, of: Some(number(of)?).filter(|of| *of != 0) })
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Use {
    /// Unix milliseconds, rounded down to the hour.
    at: Option<i64>,
    watch: Option<Watch>,
}

impl Use {
    fn read(value: Option<&Value>) -> Self {
        let Some(value) = value else { return Self::default() };
        let at = time(value, "at").filter(|at| *at != 0);
        Self { at, watch: text(value, "watch").parse().ok().filter(|watch: &Watch| watch.of == at) }
    }

    /// `None` if no member watches the token.
    fn unused_ms(&self, elapsed: &BTreeMap<String, i64>) -> Option<i64> {
        let watch = self.watch.as_ref()?;
        // A restore can rewind running time.
        elapsed.get(&watch.node).map(|now| now.saturating_sub(watch.elapsed_ms).max(0))
    }

    /// Whether a use in this hour is already recorded.
    fn covers(&self, count: &Count, now: i64) -> bool {
        let hour = |ms: i64| ms.div_euclid(HOUR_MS);
        match &self.watch {
            Some(watch) if *watch.node == *count.node => hour(watch.elapsed_ms) == hour(count.ms),
            Some(_) => self.at.map(hour) == Some(hour(now)),
            None => false,
        }
    }
}

/// The next check of each token, in running time.
pub(crate) type Due = HashMap<String, i64>;

/// A token with its last use.
pub(crate) struct StoredToken {
    pub(crate) token: Token,
    pub(crate) value: Value,
    last: Use,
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

    /// Includes removed tokens.
    pub(crate) async fn stored_token(&self, id: &str) -> Result<Option<StoredToken>, AccountError> {
        let Some(mut value) = self.store.read(TOKENS, id).await? else { return Ok(None) };
        let last = Use::read(self.store.read_intact(USES, id).await?.as_ref());
        let is_known = |known: i64| last.at.is_none_or(|at| at == known);
        let is_restored = time(&value, UNUSED).is_some_and(|known| !is_known(known)) && !self.is_unused(&last).await?;
        if is_restored && let Some(fields) = value.as_object_mut() {
            fields.remove(UNUSED);
        }
        Ok(Some(StoredToken { token: Token::read(id, &value), value, last, is_restored }))
    }

    /// Unix milliseconds, rounded down to the hour.
    pub(crate) async fn last(&self, token: &str) -> Result<Option<i64>, AccountError> {
        Ok(self.store.read_intact(USES, token).await?.and_then(|value| time(&value, "at")))
    }

    pub(crate) async fn record(&self, stored: &StoredToken) -> Result<(), AccountError> {
        let (id, last, now) = (&stored.token.id, &stored.last, self.clock.now());
        if stored.is_restored {
            self.store.merge(TOKENS, id, json!({UNUSED: null})).await?;
        }
        let at = now.div_euclid(HOUR_MS) * HOUR_MS;
        let Some(count) = self.elapsed.now() else {
            // Running time is not loaded yet. A later sweep adds the watch.
            return if last.at == Some(at) {
                Ok(())
            } else {
                Ok(self.store.merge(USES, id, json!({"at": at})).await?)
            };
        };
        if last.covers(&count, now) || !self.recent.is_first(id, count.ms.div_euclid(HOUR_MS)) {
            return Ok(());
        }
        let watch = Watch { node: count.node.to_string(), elapsed_ms: count.ms, of: Some(at) };
        Ok(self.store.merge(USES, id, json!({"at": at, "watch": watch.to_string()})).await?)
    }

    /// Removes the unused tokens. Also starts watching unwatched tokens.
    pub(crate) async fn sweep(&self, due: &mut Due) -> Result<(), AccountError> {
        let Some(count) = self.elapsed.now() else { return Ok(()) };
        // A peer may hold a later use.
        if !self.store.handle().query(|engine, _| engine.lacks_nothing() && !engine.is_joining()).await? {
            return Ok(());
        }
        let elapsed = self.elapsed.by_server().await?;
        let tokens: Vec<String> = self.store.directory().tokens().map(|token| token.id.clone()).collect();
        let (mut later, mut writes) = (Due::with_capacity(tokens.len()), 0);
        for id in tokens {
            if let Some(at) = due.get(&id).filter(|at| **at > count.ms) {
                later.insert(id, *at);
                continue;
            }
            let last = match self.store.read(USES, &id).await {
                Err(RecordError::Read(ReadError::Unreadable)) => continue,
                value => Use::read(value?.as_ref()),
            };
            let unused_ms = match last.unused_ms(&elapsed) {
                Some(unused_ms) if unused_ms < UNUSED_MS => unused_ms,
                Some(_) | None if writes == WRITES_MAX => continue,
                Some(_) => {
                    writes += 1;
                    self.remove(&id, &last).await?;
                    continue;
                }
                None => {
                    writes += 1;
                    let watch = Watch { node: count.node.to_string(), elapsed_ms: count.ms, of: last.at };
                    self.store.merge(USES, &id, json!({"watch": watch.to_string()})).await?;
                    0
                }
            };
            later.insert(id, count.ms.saturating_add(UNUSED_MS - unused_ms));
        }
        *due = later;
        Ok(())
    }

    async fn is_unused(&self, last: &Use) -> Result<bool, AccountError> {
        let Some(watch) = &last.watch else { return Ok(false) };
        let elapsed = self.elapsed.stored_by(&watch.node).await?.map(|ms| (watch.node.clone(), ms));
        Ok(last.unused_ms(&elapsed.into_iter().collect()) >= Some(UNUSED_MS))
    }

    async fn remove(&self, id: &str, last: &Use) -> Result<(), AccountError> {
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

    fn used(at: i64, watch: &str) -> Use {
        Use::read(Some(&json!({"at": at, "watch": watch})))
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
        let watch = Watch { node: "n1".to_owned(), elapsed_ms: 7, of: None };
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
