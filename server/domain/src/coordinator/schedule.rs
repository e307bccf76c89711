//! Runs each task while this server is its coordinator.
//!
//! Each server publishes an *offer*, which names the tasks in its configuration. A task's coordinator is the live
//! server whose offer has the highest [`Rank`] for it, and among those the one with the lowest id.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use knot_engine::documents::Scope;
use knot_node::handle::{ServerEngine, Stopped};
use knot_node::net::BoxedFuture;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::offer::{Offer, Offers, Rank, live_members};
use super::run::{Run, TASKS};
use crate::accounts::AccountError;
use crate::clock::Clock;
use crate::records::store::RecordStore;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// How long a server without connected peers waits before it runs tasks. A missing member must not block them for ever.
const ALONE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a server with connected peers waits to catch up with them.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// How long a server waits for the offer of a member that may take precedence. The earliest release publishes none.
const OFFER_TIMEOUT: Duration = Duration::from_secs(30);

/// Periodic work that one server does for the cluster or for a zone. Partitioned servers can each run it, so a second
/// run must do no harm.
pub trait Task: Send + Sync {
    /// Identifies the task across servers and releases, and keys the record of its last run.
    fn name(&self) -> &'static str;

    /// Whether each zone has its own coordinator.
    fn is_zonal(&self) -> bool {
        false
    }

    /// Whether servers cannot become ready without the task. A server that is not allowed to coordinate then runs it
    /// while no other can, or only it is [preferred](Task::is_preferred).
    #[doc(hidden)]
    fn is_essential(&self) -> bool {
        false
    }

    /// The pause between calls of [`Task::run`].
    fn interval(&self) -> Duration;

    /// The pause after a call that has failed.
    #[doc(hidden)]
    fn retry_interval(&self) -> Duration {
        self.interval().min(RETRY_INTERVAL_MAX)
    }

    /// Whether this server has something for the task that others may lack. It then takes precedence over those,
    /// until it stops.
    #[doc(hidden)]
    fn is_preferred(&self) -> bool {
        false
    }

    /// What the next run must know, on whichever server. It is recorded with each [`Run`], and is not a JSON object.
    #[doc(hidden)]
    fn memory(&self) -> serde_json::Value {
        serde_json::Value::Null
    }

    /// Returns the outcome to record, or `None` if nothing was due.
    fn run(&self, last: Option<Run>) -> BoxedFuture<'_, Result<Option<String>, String>>;
}

/// Offers `tasks` and returns the future that runs them.
pub(crate) fn offer_and_run(
    store: &Arc<RecordStore>,
    clock: &Arc<Clock>,
    offers: &Arc<Offers>,
    is_allowed: bool,
    tasks: Vec<Arc<dyn Task>>,
) -> impl Future<Output = ()> + Send + use<> {
    let mut offer = Offer::new(is_allowed);
    let mut schedules = Vec::new();
    for task in tasks {
        let key = task_key(task.as_ref(), store.zone());
        offer.tasks.push(key.clone());
        if task.is_essential() {
            offer.essential.push(key.clone());
        }
        if task.is_preferred() {
            offer.preferred.push(key.clone());
        }

        if offer.rank(&key).is_some() {
            let schedule = Schedule {
                store: store.clone(),
                clock: clock.clone(),
                offers: offers.clone(),
                task,
                key,
                undecided_since: None,
            };
            schedules.push(schedule.run());
        }
    }
    offers.set_own(offer);

    async move {
        JoinSet::from_iter(schedules).join_all().await;
    }
}

/// The key that names the task in offers and in [`TASKS`].
fn task_key(task: &dyn Task, zone: &str) -> String {
    if task.is_zonal() { format!("{}/{zone}", task.name()) } else { task.name().to_owned() }
}

/// The loop that runs one task on this server.
struct Schedule {
    store: Arc<RecordStore>,
    clock: Arc<Clock>,
    offers: Arc<Offers>,
    task: Arc<dyn Task>,
    key: String,
    /// Since when the choice of the coordinator has waited for an offer.
    undecided_since: Option<Instant>,
}

impl Schedule {
    async fn run(mut self) {
        if self.wait_until_ready().await.is_err() {
            return;
        }

        loop {
            let pause = match self.run_if_chosen().await {
                Ok(pause) => pause,
                Err(AccountError::Stopped) => return,
                Err(error) => {
                    tracing::warn!(%error, task = self.key, "cannot read or record the task's last run; will retry");
                    RETRY_INTERVAL_MAX
                }
            };
            sleep(pause).await;
        }
    }

    /// Waits until this server may write, and has either caught up with its peers or waited long enough for that.
    async fn wait_until_ready(&self) -> Result<(), Stopped> {
        let started = Instant::now();
        loop {
            sleep(POLL_INTERVAL).await;

            let waited = started.elapsed();
            let is_ready = move |engine: &ServerEngine, now| {
                let timeout = if engine.streams() == 0 { ALONE_TIMEOUT } else { CATCH_UP_TIMEOUT };
                may_write(engine, now) && (waited >= timeout || !engine.expects_writes(now))
            };
            if self.store.handle().query(is_ready).await? {
                return Ok(());
            }
        }
    }

    /// Runs the task once if this server is its coordinator, and records the outcome. Returns the pause until the next
    /// call.
    async fn run_if_chosen(&mut self) -> Result<Duration, AccountError> {
        let Some(server) = self.own_name_if_chosen().await? else { return Ok(POLL_INTERVAL) };
        let last: Option<Run> = self.store.load(&self.key).await?;
        let had_failed = last.as_ref().is_some_and(|last| last.failed);
        let last_success = last.as_ref().and_then(Run::last_success);

        let at = self.clock.now();
        let interval = self.task.interval();
        let (failed, outcome) = match self.task.run(last).await {
            // A run without work is recorded only to clear an earlier failure.
            Ok(None) if !had_failed => return Ok(interval),
            Ok(outcome) => (false, outcome.unwrap_or_else(|| "nothing to do".to_owned())),
            Err(error) => (true, error),
        };

        if failed {
            tracing::error!(task = self.key, "the task failed: {outcome}");
        } else {
            tracing::info!(task = self.key, "{outcome}");
        }

        let succeeded_at = if failed { last_success } else { None };
        let run = Run { at, server, failed, outcome, succeeded_at, memory: self.task.memory() };
        self.store.merge(TASKS, &self.key, json!(run)).await?;
        Ok(if failed { self.task.retry_interval() } else { interval })
    }

    /// Returns this server's name, unless another live member takes precedence, or has yet to publish its offer.
    async fn own_name_if_chosen(&mut self) -> Result<Option<String>, AccountError> {
        let query = |engine: &ServerEngine, _| (engine.me().record.clone(), live_members(engine));
        let (me, members) = self.store.handle().query(query).await?;
        if members.iter().all(|member| member.node != me.node) {
            return Ok(None);
        }

        if self.task.is_preferred() {
            self.offers.prefer(&self.key);
        }
        let rank = self.offers.own().and_then(|offer| offer.rank(&self.key));

        // The first run of an essential task can be final, so it must not precede the offer of a better server.
        let awaits_all = self.task.is_essential() && rank != Some(Rank::HIGHEST);
        let undecided_since = self.undecided_since.take().unwrap_or_else(Instant::now);
        for member in members.iter().filter(|member| member.node != me.node) {
            if self.task.is_zonal() && member.zone != me.zone {
                continue;
            }

            match self.offers.published_by(member).await? {
                Some(offer) if (offer.rank(&self.key), Reverse(member.node)) > (rank, Reverse(me.node)) => {
                    return Ok(None);
                }
                // Otherwise all servers that start together would run the task.
                None if member.node < me.node || awaits_all => self.undecided_since = Some(undecided_since),
                Some(_) | None => {}
            }
        }

        let is_undecided = self.undecided_since.is_some_and(|since| since.elapsed() < OFFER_TIMEOUT);
        Ok(if is_undecided { None } else { Some(me.name.clone()) })
    }
}

/// Whether a task may write yet. A new member must not write before it has met its cluster, because it can adopt the
/// cluster's identity only while it is empty. A server that founds a cluster alone stays empty until something writes.
pub(crate) fn may_write(engine: &ServerEngine, now: knot_engine::Instant) -> bool {
    engine.key_ids().is_empty() || engine.sequence() > 0 || engine.completeness(&Scope::Global, now).has_met_cluster()
}
