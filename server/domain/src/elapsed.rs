//! Cumulative running time, which a single wrong clock cannot inflate.
//!
//! Each server measures it monotonically and stores it every six hours in `knot.elapsed/{node}`. Downtime counts if a
//! majority of clocks confirms it.
//!
//! Irreversible decisions, such as the expiry of an unused token, use this time. The record also carries `ages`, a text
//! in which maintenance stores how long documents have been unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use knot_engine::documents::Scope;
use knot_node::handle::ServerEngine;
use serde_json::json;
use tokio::time::Instant;

use crate::clock::{Clock, millis};
use crate::records::error::RecordError;
use crate::records::fields::{flag, text, time};
use crate::records::store::RecordStore;

/// By server id: `{"ms", "shown", "agreed", "ages"}`: its running time, its clock, and the ages of its documents.
pub const ELAPSED: &str = "knot.elapsed";

/// Maximum downtime counted per restart of a standalone server.
const STANDALONE_DOWNTIME_MS_MAX: i64 = 24 * 3_600_000;
const SERVERS_MAX: usize = 16_384;

/// A server's running time at one moment.
#[derive(Clone, Debug)]
pub(crate) struct RunningTime {
    pub(crate) node: Arc<str>,
    pub(crate) ms: i64,
}

/// The running time that was last loaded or stored.
#[derive(Clone, Debug)]
struct Checkpoint {
    node: Arc<str>,
    ms: i64,
    at: Instant,
    /// The wall time at which the running time was `ms`.
    wall_ms: i64,
    /// Whether a majority confirmed `wall_ms`.
    is_agreed: bool,
    /// Whether an earlier run stored it, so that the server was down since.
    is_from_earlier_run: bool,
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

    /// This server's running time, or `None` until the stored one is loaded.
    pub(crate) fn now(&self) -> Option<RunningTime> {
        let Checkpoint { node, ms, at, .. } = self.checkpoint()?;
        Some(RunningTime { node, ms: ms.saturating_add(millis(at.elapsed())) })
    }

    /// The first call loads the running time. Later calls store it with `ages`.
    pub(crate) async fn advance(&self, ages: String) -> Result<(), RecordError> {
        let wall_ms = self.clock.now();
        let is_agreed = self.clock.is_agreed();
        let Some(last) = self.checkpoint() else { return self.load(wall_ms).await };

        let downtime_ms_max = if is_agreed && last.is_agreed {
            // A majority has confirmed both ends of the interval.
            i64::MAX
        } else if last.is_from_earlier_run && self.store.handle().query(|engine, _| is_alone(engine)).await? {
            // A standalone server never has a majority.
            STANDALONE_DOWNTIME_MS_MAX
        } else {
            0
        };

        let at = Instant::now();
        let by_clock_ms = wall_ms.saturating_sub(last.wall_ms);
        let ms = last.ms.saturating_add(passed(millis(at - last.at), by_clock_ms, downtime_ms_max));

        let patch = json!({"ms": ms, "shown": wall_ms, "agreed": is_agreed, "ages": ages});
        self.store.merge(ELAPSED, &last.node, patch).await?;
        self.set_checkpoint(Checkpoint { node: last.node, ms, at, wall_ms, is_agreed, is_from_earlier_run: false });
        Ok(())
    }

    /// The running time of each member in milliseconds, by id. The values of peers are up to six hours old.
    pub(crate) async fn by_server(&self) -> Result<BTreeMap<String, i64>, RecordError> {
        let mut elapsed = BTreeMap::new();
        for node in self.store.handle().query(|engine, _| members_with_record(engine)).await? {
            let Some(stored) = self.store.read_intact(ELAPSED, &node).await? else { continue };
            if let Some(ms) = time(&stored, "ms") {
                elapsed.insert(node, ms);
            }
        }

        if let Some(own) = self.now() {
            elapsed.insert(own.node.to_string(), own.ms);
        }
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

    /// Continues the running time of the previous run, or starts it at zero.
    async fn load(&self, wall_ms: i64) -> Result<(), RecordError> {
        let node: Arc<str> = self.store.node_id().await?.into();
        let stored = self.store.read(ELAPSED, &node).await?;

        let at = Instant::now();
        let checkpoint = match stored {
            Some(stored) => Checkpoint {
                node,
                ms: time(&stored, "ms").unwrap_or_default(),
                at,
                wall_ms: time(&stored, "shown").unwrap_or_default(),
                is_agreed: flag(&stored, "agreed"),
                is_from_earlier_run: true,
            },
            None => Checkpoint { node, ms: 0, at, wall_ms, is_agreed: false, is_from_earlier_run: false },
        };
        self.set_checkpoint(checkpoint);
        Ok(())
    }

    fn checkpoint(&self) -> Option<Checkpoint> {
        self.checkpoint.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set_checkpoint(&self, checkpoint: Checkpoint) {
        *self.checkpoint.lock().unwrap_or_else(PoisonError::into_inner) = Some(checkpoint);
    }
}

/// The time that has passed. It trusts the wall clock for at most `downtime_ms_max` beyond the measured time.
fn passed(measured_ms: i64, by_clock_ms: i64, downtime_ms_max: i64) -> i64 {
    by_clock_ms.clamp(measured_ms, measured_ms.saturating_add(downtime_ms_max))
}

fn is_alone(engine: &ServerEngine) -> bool {
    engine.members().filter(|member| member.is_expected()).count() == 1
}

/// The ids of the expected members that have stored their running time.
fn members_with_record(engine: &ServerEngine) -> Vec<String> {
    let stored = engine.list(&Scope::Global, ELAPSED, "", None, SERVERS_MAX);
    let expected = engine.members().filter(|member| member.is_expected());
    let members: BTreeSet<String> = expected.map(|member| member.record.node.to_string()).collect();

    let nodes = stored.iter().map(|summary| summary.id.key().to_owned());
    nodes.filter(|node| members.contains(node)).collect()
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
        assert_eq!(passed(hour, 15 * DAY, STANDALONE_DOWNTIME_MS_MAX), hour + DAY);
        assert_eq!(passed(hour, 3 * hour, STANDALONE_DOWNTIME_MS_MAX), 3 * hour);
        assert_eq!(passed(hour, -50 * 365 * DAY, STANDALONE_DOWNTIME_MS_MAX), hour);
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
