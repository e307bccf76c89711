//! Tracks how far a leaf is behind its server, which decides whether the leaf calls itself complete.
//!
//! The server announces its changes, so an idle leaf takes silence for "nothing new" until its next ping is due. An
//! announcement starts the lag, and each [`Checkpoint`](super::checkpoint::Checkpoint) shortens it.

use std::time::Duration;

use tokio::time::Instant;

/// A complete leaf may lack a change of its server for this long.
const LAG_MAX: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct Lag {
    state: State,
    /// Until this time, silence means that the server has nothing new. `None` while the server is not complete itself.
    trusted_until: Option<Instant>,
}

#[derive(Clone, Copy, Debug, Default)]
enum State {
    /// The session has yet to catch up.
    #[default]
    Unknown,
    /// The leaf has all that the server held at this time.
    Since(Instant),
    /// The leaf has all that the server has announced.
    Idle,
}

impl Lag {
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
    pub(super) fn handle_pong(&mut self, is_server_complete: bool, next_at: Instant) {
        self.trusted_until = is_server_complete.then_some(next_at);
    }

    /// Until when the leaf is complete without further news.
    pub(super) fn complete_until(&self) -> Option<Instant> {
        let trusted_until = self.trusted_until?;
        match self.state {
            State::Unknown => None,
            State::Since(since) => Some(since.min(trusted_until) + LAG_MAX),
            State::Idle => Some(trusted_until + LAG_MAX),
        }
    }
}
