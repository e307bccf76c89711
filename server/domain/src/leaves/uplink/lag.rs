//! Tracks how far a leaf is behind its server, which decides whether the leaf calls itself complete.
//!
//! The server announces its changes, so an idle leaf takes silence for "nothing new" until its next ping is due. An
//! announcement starts the lag, and each [`Checkpoint`](super::checkpoint::Checkpoint) shortens it.
//!
//! The lag also grows while the session waits for a long transfer. The session therefore publishes points in time, and
//! the engine and the status compare them with the present.

use std::time::Duration;

use knot_node::handle::{ServerEngine, Stopped};
use tokio::time::Instant;

use super::store::Store;
use crate::leaves::status::Progress;

/// A complete leaf may lack a change of its server for this long.
const LAG_MAX: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct Lag {
    state: State,
    began_at: Instant,
    /// Until this time, silence means that the server has nothing new.
    trusted_until: Instant,
    /// Since when the server has said that it is not complete itself.
    server_incomplete_since: Option<Instant>,
    /// What the engine was last told of [`Lag::complete_until`].
    published_until: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
enum State {
    /// The session has yet to catch up.
    Unknown,
    /// The leaf has all that the server held at this time.
    Since(Instant),
    /// The leaf has all that the server has announced.
    Idle,
}

impl Lag {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            state: State::Unknown,
            began_at: now,
            trusted_until: now,
            server_incomplete_since: None,
            published_until: None,
        }
    }

    pub(super) const fn handle_announcement(&mut self, now: Instant) {
        if matches!(self.state, State::Idle) {
            self.state = State::Since(now);
        }
    }

    /// Notes that the leaf has all that the server held at that time.
    pub(super) fn handle_checkpoint(&mut self, at: Instant) {
        match self.state {
            State::Unknown => self.state = State::Since(at),
            State::Since(since) => self.state = State::Since(since.max(at)),
            State::Idle => {}
        }
    }

    pub(super) const fn handle_idle(&mut self) {
        self.state = State::Idle;
    }

    /// Notes a pong. The next one is expected at `next_at`.
    pub(super) fn handle_pong(&mut self, is_server_complete: bool, next_at: Instant, now: Instant) {
        self.trusted_until = next_at;
        if is_server_complete {
            self.server_incomplete_since = None;
        } else {
            self.server_incomplete_since.get_or_insert(now);
        }
    }

    /// Tells the status how far the leaf has come, and the engine until when the leaf is complete. `backlog` documents
    /// are waiting to be synced.
    pub(super) async fn publish(&mut self, store: &Store, backlog: usize) -> Result<(), Stopped> {
        let current_at = self.current_at();
        store.monitor.observed().progress = Some(Progress {
            current_at: current_at.unwrap_or(self.began_at),
            keeps_up_until: current_at.map_or(self.began_at, |at| at + LAG_MAX),
            server_incomplete_since: self.server_incomplete_since,
            backlog,
        });

        let until = self.complete_until();
        if std::mem::replace(&mut self.published_until, until) == until {
            return Ok(());
        }
        let note = move |engine: &mut ServerEngine, now: knot_engine::Instant| {
            let left = until.and_then(|until| until.checked_duration_since(Instant::now()));
            engine.note_complete_until(left.map(|left| now + left));
        };
        store.handle().look(note).await
    }

    /// Until when the leaf is complete without further news.
    fn complete_until(&self) -> Option<Instant> {
        if self.server_incomplete_since.is_some() {
            return None;
        }
        Some(self.current_at()? + LAG_MAX)
    }

    /// The time up to which the leaf has all of the server's changes. For an idle leaf, that is in the future.
    fn current_at(&self) -> Option<Instant> {
        match self.state {
            State::Unknown => None,
            State::Since(since) => Some(since.min(self.trusted_until)),
            State::Idle => Some(self.trusted_until),
        }
    }
}
