//! Lets a local write wait until the cluster holds it.

use std::sync::Arc;

use knot_engine::documents::DocumentId;
use knot_node::handle::ServerEngine;
use tokio::time::{Instant, timeout_at};

use super::Uplink;

/// Take it before a write, and wait with it afterwards.
#[derive(Debug)]
pub struct Receipt {
    uplink: Arc<Uplink>,
    last_refused: u64,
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
        // Under constant writes, something is always unsent. Each confirmation moves `before`, and pushes do not
        // overlap. So the push behind the third value began after the first value was seen, and included the write.
        // A replay writes the edit anew, so the count begins again.
        let (mut seen, mut looked_at) = (Vec::new(), None);
        while store.state.selection().contains(id) {
            let wanted = id.clone();
            let query = move |engine: &ServerEngine, now| {
                let before = engine.unsent().get(&wanted).map(|unsent| unsent.before.clone());
                let has_replayed = looked_at.is_some_and(|at| engine.has_awaited_replay_since(at));
                (before, engine.history_status(now).unplaced > 0, has_replayed, now)
            };
            let Ok((before, is_replaying, has_replayed, now)) = store.handle().query(query).await else { break };
            if store.state.inspect(|saved| saved.last_refused) != self.last_refused {
                break;
            }
            looked_at = Some(now);
            if has_replayed || is_replaying {
                seen.clear();
            }
            match before {
                _ if is_replaying => {}
                None => return true,
                Some(before) if seen.contains(&before) => {}
                Some(_) if seen.len() == 2 => return true,
                Some(before) => seen.push(before),
            }
            if deadline <= Instant::now() || !matches!(timeout_at(deadline, verdicts.changed()).await, Ok(Ok(()))) {
                break;
            }
        }
        false
    }
}
