//! Periodic tasks of the driver.

use std::time::Duration;

use knot_engine::SessionId;

use super::committer::Batch;
use super::stream::StreamHandle;
use super::{Driver, Stop};
use crate::links::shared_addresses;

const SHARE_INTERVAL: Duration = Duration::from_secs(1);
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

impl Driver {
    pub(super) fn on_timeout(&mut self) {
        let now = self.now();
        self.engine.handle_timeout(now);
        self.advance_leave(now);
        if self.persistent.is_due(&self.engine, now) {
            self.persist_state();
        }
        if self.share_at <= now {
            self.share_at = now + SHARE_INTERVAL;
            self.share_answered();
            self.publish_standing();
            // A simulated server has no regular upkeep, so it cannot sample.
            if self.parts.simulated.is_none() {
                self.refresh_seeds(now);
                self.watch_progress(now);
            }
            self.engine.scrub(now);
            self.report_damage(now);
            // An idle server has no commit that would report it.
            if self.parts.storage.has_failed() {
                self.stop = Some(Stop::StorageFailed);
            }
        }
        if self.check_at <= now {
            self.check_at = now + CHECK_INTERVAL;
            self.reserve.refill();
            let shared = shared_addresses(&self.engine, now);
            for address in shared.iter().filter(|address| !self.shared.contains(address)) {
                tracing::warn!(
                    address = %address.address,
                    servers = address.names().join(", "),
                    "several servers advertise one address, so only one of them is reachable; give each its own `advertise_addr` in [server.cluster]"
                );
            }
            self.shared = shared;
        }
    }

    /// New peers get the latest answered handshakes, existing peers only the additions.
    fn share_answered(&mut self) {
        let news = self.persistent.answered.take_unshared();
        let is_in_use = |session: SessionId, stream: &StreamHandle| {
            stream.peer.is_some_and(|peer| self.engine.stream_to(peer) == Some(session))
        };
        let wanted = self.streams.iter().filter(|(_, stream)| news.is_some() || !stream.has_digests);
        let wanted = wanted.filter(|(session, stream)| is_in_use(**session, stream));
        let mut sessions: Vec<SessionId> = wanted.map(|(session, _)| *session).collect();
        // For determinism.
        sessions.sort_unstable();
        for session in sessions {
            let had_digests =
                self.streams.get_mut(&session).is_some_and(|stream| std::mem::replace(&mut stream.has_digests, true));
            let frame = if had_digests { news.clone() } else { self.persistent.answered.latest() };
            if let Some(frame) = frame {
                self.send_frame(session, frame);
            }
        }
    }

    pub(super) fn persist_state(&mut self) {
        let writes = self.persistent.take_writes(&self.engine);
        if !writes.is_empty() {
            // When the queue is full, the next change writes them.
            self.committer.commit(Batch { id: None, epoch: 0, writes });
        }
    }
}
