//! Cumulative running time, which a single wrong clock cannot inflate.
//!
//! Each server measures it monotonically and stores it every six hours in `knot.elapsed/{node}`. Downtime counts if a
//! majority of clocks confirms it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use knot_engine::documents::Scope;
use knot_node::handle::ServerEngine;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::clock::{Clock, millis};
use crate::records::error::RecordError;
use crate::records::fields::{flag, text, time};
use crate::records::store::RecordStore;

/// By server id: `{"ms", "shown", "agreed", "ages"}`: its running time, its clock, and the ages of its documents.
pub const ELAPSED: &str = "knot.elapsed";

/// Maximum downtime counted per restart of a standalone server.
const RESTART_MS: i64 = 24 * 3_600_000;
const SERVERS_MAX: usize = 16_384;

/// A server's running time at one moment.
#[derive(Clone, Debug)]
pub(crate) struct Count {
    pub(crate) node: Arc<str>,
    pub(crate) ms: i64,
}

/// The count that was last loaded or stored.
#[derive(Clone, Debug)]
struct Checkpoint {
    node: Arc<str>,
    ms: i64,
    at: Instant,
    /// Wall time at `at`.
    shown: i64,
    /// Whether a majority confirmed `shown`.
    agreed: bool,
    restarted: bool,
}

/// Counts this server's running time, and reads that of its peers.
#[derive(Debug)]
pub(crate) struct Elapsed {
    store: Arc<RecordStore>,
    clock: Arc<Clock>,
    checkpoint: Mutex<Option<Checkpoint>>,
}

impl Elapsed {
    pub(crate) fn new(store: &Arc<RecordStore>, clock: &Arc<Clock>) -> Self {
        Self { store: store.clone(), clock: clock.clone(), checkpoint: Mutex::default() }
    }

    /// `None` until the stored count is loaded.
    pub(crate) fn now(&self) -> Option<Count> {
        let Checkpoint { node, ms, at, .. } = self.checkpoint()?;
        Some(Count { node, ms: ms.saturating_add(millis(at.elapsed())) })
    }

    /// The first call loads the count. Later calls store it with `ages`.
    pub(crate) async fn advance(&self, ages: String) -> Result<(), RecordError> {
        let (shown, agreed) = (self.clock.now(), self.clock.is_agreed());
        let Some(count) = self.checkpoint() else {
            let node: Arc<str> = self.store.node_id().await?.into();
            let stored = self.store.read(ELAPSED, &node).await?;
            let (ms, shown, agreed) = match &stored {
                Some(stored) => {
                    let [ms, then] = ["ms", "shown"].map(|name| time(stored, name).unwrap_or_default());
                    (ms, then, flag(stored, "agreed"))
                }
                None => (0, shown, false),
            };
            self.set_checkpoint(Checkpoint {
                node,
                ms,
                at: Instant::now(),
                shown,
                agreed,
                restarted: stored.is_some(),
            });
            return Ok(());
        };
        let is_alone = |engine: &ServerEngine, _| engine.members().filter(|member| member.is_expected()).count() == 1;
        let more = if agreed && count.agreed {
            i64::MAX
        } else if count.restarted && self.store.handle().query(is_alone).await? {
            RESTART_MS
        } else {
            0
        };
        let at = Instant::now();
        let by_clock = shown.saturating_sub(count.shown);
        let ms = count.ms.saturating_add(passed(millis(at - count.at), by_clock, more));
        self.store
            .merge(ELAPSED, &count.node, json!({"ms": ms, "shown": shown, "agreed": agreed, "ages": ages}))
            .await?;
        self.set_checkpoint(Checkpoint { ms, at, shown, agreed, restarted: false, ..count });
        Ok(())
    }

    /// Milliseconds by member. Values of peers are up to six hours old.
    pub(crate) async fn by_server(&self) -> Result<BTreeMap<String, i64>, RecordError> {
        let query = |engine: &ServerEngine, _| {
            let stored = engine.list(&Scope::Global, ELAPSED, "", None, SERVERS_MAX);
            let members =
                engine.members().filter(|member| member.is_expected()).map(|member| member.record.node.to_string());
            let members: BTreeSet<String> = members.collect();
            let nodes = stored.iter().map(|summary| summary.id.key().to_owned());
            nodes.filter(|node| members.contains(node)).collect::<Vec<_>>()
        };
        let mut elapsed = BTreeMap::new();
        for node in self.store.handle().query(query).await? {
            let stored = self.store.read_intact(ELAPSED, &node).await?;
            elapsed.extend(stored.as_ref().and_then(|stored: &Value| time(stored, "ms")).map(|ms| (node, ms)));
        }
        elapsed.extend(self.now().map(|count| (count.node.to_string(), count.ms)));
        Ok(elapsed)
    }

    /// The milliseconds that a server last stored.
    pub(crate) async fn stored_by(&self, node: &str) -> Result<Option<i64>, RecordError> {
        Ok(self.store.read(ELAPSED, node).await?.and_then(|stored| time(&stored, "ms")))
    }

    /// The `ages` of the last [`Elapsed::advance`], also from an earlier run. Empty if there are none.
    pub(crate) async fn stored_ages(&self) -> Result<String, RecordError> {
        let stored = self.store.read_intact(ELAPSED, &self.store.node_id().await?).await?;
        Ok(text(&stored.unwrap_or_default(), "ages"))
    }

    fn checkpoint(&self) -> Option<Checkpoint> {
        self.checkpoint.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set_checkpoint(&self, checkpoint: Checkpoint) {
        *self.checkpoint.lock().unwrap_or_else(PoisonError::into_inner) = Some(checkpoint);
    }
}

/// Trusts the wall clock for at most `more` beyond the measured time.
fn passed(measured: i64, by_clock: i64, more: i64) -> i64 {
    by_clock.clamp(measured, measured.saturating_add(more))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::Fixture;

    const DAY: i64 = 24 * 3_600_000;

    #[test]
    fn a_clock_alone_adds_at_most_a_day_and_takes_nothing_away() {
        let hour = DAY / 24;
        assert_eq!(passed(hour, 15 * DAY, 0), hour);
        assert_eq!(passed(hour, 15 * DAY, RESTART_MS), hour + DAY);
        assert_eq!(passed(hour, 3 * hour, RESTART_MS), 3 * hour);
        assert_eq!(passed(hour, -50 * 365 * DAY, RESTART_MS), hour);
        assert_eq!(passed(hour, 15 * DAY, i64::MAX), 15 * DAY);
    }

    #[tokio::test]
    async fn a_restart_continues_the_count_and_adds_at_most_a_day() {
        let fixture = Fixture::start();
        let (store, node) = (fixture.records(), fixture.records().node_id().await.unwrap());
        let stopped_at = fixture.clock().now() - 30 * DAY;
        store.merge(ELAPSED, &node, json!({"ms": 5 * DAY, "shown": stopped_at})).await.unwrap();
        let elapsed = Elapsed::new(store, fixture.clock());
        assert!(elapsed.now().is_none());
        for days in [5, 6, 6] {
            elapsed.advance("marks".to_owned()).await.unwrap();
            assert_eq!(elapsed.stored_by(&node).await.unwrap().map(|ms| ms / DAY), Some(days));
        }
        assert_eq!(elapsed.by_server().await.unwrap()[&node] / DAY, 6);
        assert_eq!(elapsed.stored_ages().await.unwrap(), "marks");
    }
}
