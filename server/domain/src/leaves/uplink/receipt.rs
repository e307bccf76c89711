//! Lets a write on a leaf wait until the cluster holds it. Its [`Receipt`] is unrelated to the receipts of retries.
//!
//! A change is *unsent* until a cluster server has confirmed it. The wait looks at the document each time that the
//! cluster confirms or refuses changes. It ends once nothing is unsent, or once two pushes of the document have been
//! confirmed: the first may have begun before the write, but the second cannot.

use std::sync::Arc;

use knot_engine::ChangeHash;
use knot_engine::documents::DocumentId;
use knot_node::handle::{ServerEngine, Stopped};
use tokio::time::{Instant, timeout_at};

use super::Uplink;

/// Tells when the cluster holds a write. Take it before the write, and wait with it afterwards.
#[derive(Debug)]
pub struct Receipt {
    uplink: Arc<Uplink>,
    last_refused: u64,
}

/// What the engine knows about a document's unsent changes at one moment.
struct Observation {
    at: knot_engine::Instant,
    /// The heads before the first unsent change. `None` if no change is unsent.
    before: Option<Vec<ChangeHash>>,
    /// Whether any late edit awaits its replay.
    is_replaying: bool,
    /// Whether any has done so since the previous observation.
    has_replayed: bool,
}

impl Uplink {
    /// Call before a write: the receipt notices only the refusals that come after it.
    #[must_use]
    pub fn receipt(self: &Arc<Self>) -> Receipt {
        Receipt { uplink: self.clone(), last_refused: self.store.state.inspect(|saved| saved.last_refused) }
    }
}

impl Receipt {
    /// Returns true once a cluster server has stored the document's current changes. Returns false if the collection
    /// is not synced, or if the cluster has refused any change meanwhile, or at the deadline.
    pub async fn confirmed(&self, id: &DocumentId, deadline: Instant) -> bool {
        let store = &self.uplink.store;
        let mut verdicts = store.monitor.verdicts();
        let mut seen = Vec::new();
        let mut observed_at = None;
        while store.state.selection().contains(id) {
            let Ok(observation) = self.observe(id.clone(), observed_at).await else { break };
            if store.state.inspect(|saved| saved.last_refused) != self.last_refused {
                break;
            }
            observed_at = Some(observation.at);
            if observation.proves_delivery(&mut seen) {
                return true;
            }

            if deadline <= Instant::now() || !matches!(timeout_at(deadline, verdicts.changed()).await, Ok(Ok(()))) {
                break;
            }
        }
        false
    }

    async fn observe(&self, id: DocumentId, previous: Option<knot_engine::Instant>) -> Result<Observation, Stopped> {
        let query = move |engine: &ServerEngine, now| Observation {
            at: now,
            before: engine.unsent().get(&id).map(|unsent| unsent.before.clone()),
            has_replayed: previous.is_some_and(|at| engine.has_awaited_replay_since(at)),
            is_replaying: engine.history_status(now).unplaced > 0,
        };
        self.uplink.store.handle().query(query).await
    }
}

impl Observation {
    /// Whether the cluster holds the write. `seen` collects the distinct values of `before` since the write.
    fn proves_delivery(self, seen: &mut Vec<Vec<ChangeHash>>) -> bool {
        // A replay writes the edit again, so the count starts over.
        if self.has_replayed || self.is_replaying {
            seen.clear();
        }
        if self.is_replaying {
            return false;
        }
        let Some(before) = self.before else { return true };

        // Under constant writes, something is always unsent. Each confirmation moves `before`, and pushes do not
        // overlap. So the push behind the third value began after the first value was seen, and included the write.
        if !seen.contains(&before) {
            seen.push(before);
        }
        seen.len() >= 3
    }
}
