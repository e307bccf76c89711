//! Which server gets a client's next request.
//!
//! A server is an index into the client's list. The client stays with its *current* server until that is *in doubt*,
//! as after a failed or cancelled call. The next call then looks for a ready server, beginning with the current one.

use std::mem;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// The server that a client and its clones prefer. It is only a preference, so races between calls do no harm.
pub(crate) struct ServerChoice {
    /// The servers that the client may use. A pinned client has only one.
    allowed: Range<usize>,
    current: AtomicUsize,
    /// The last server that has accepted the credentials. Tokens and new sessions are not valid on every server.
    last_authenticated: AtomicUsize,
    is_in_doubt: AtomicBool,
}

impl ServerChoice {
    /// Starts with the first allowed server, in doubt.
    pub(crate) fn new(allowed: Range<usize>) -> Self {
        Self {
            current: allowed.start.into(),
            last_authenticated: allowed.start.into(),
            is_in_doubt: true.into(),
            allowed,
        }
    }

    /// Returns a copy that changes independently of this choice.
    pub(crate) fn fork(&self) -> Self {
        Self {
            is_in_doubt: self.is_in_doubt().into(),
            allowed: self.allowed(),
            current: self.current().into(),
            last_authenticated: self.last_authenticated().into(),
        }
    }

    pub(crate) fn allowed(&self) -> Range<usize> {
        self.allowed.clone()
    }

    pub(crate) fn current(&self) -> usize {
        self.current.load(Ordering::Relaxed)
    }

    pub(crate) fn is_in_doubt(&self) -> bool {
        self.is_in_doubt.load(Ordering::Relaxed)
    }

    /// Every allowed server once, beginning with `first`.
    pub(crate) fn starting_at(&self, first: usize) -> impl Iterator<Item = usize> + use<> {
        (first..self.allowed.end).chain(self.allowed.start..first)
    }

    /// Sends the next call straight to `server`.
    pub(crate) fn stay_with(&self, server: usize) {
        self.current.store(server, Ordering::Relaxed);
        self.is_in_doubt.store(false, Ordering::Relaxed);
    }

    /// Makes the next call look for a ready server.
    pub(crate) fn doubt(&self) {
        self.is_in_doubt.store(true, Ordering::Relaxed);
    }

    /// Stays with `server`, which has answered a call and has not refused the credentials.
    pub(crate) fn on_authenticated(&self, server: usize) {
        self.last_authenticated.store(server, Ordering::Relaxed);
        self.prefer_authenticated(server);
    }

    /// Chooses the last server that accepted the credentials. That server is in doubt unless it has just answered.
    pub(crate) fn prefer_authenticated(&self, answered: usize) {
        self.stay_with(self.last_authenticated());
        if self.last_authenticated() != answered {
            self.doubt();
        }
    }

    /// Makes the next call look for a ready server, beginning after the current one.
    pub(crate) fn pass_over(&self) {
        self.search_after(self.current());
    }

    /// Returns the guard that a call holds while it waits for `server`.
    pub(crate) fn pass_over_if_cancelled(&self, server: usize) -> CancelGuard<'_> {
        CancelGuard { choice: self, server }
    }

    fn search_after(&self, server: usize) {
        let next = self.starting_at(server).nth(1).unwrap_or(server);
        self.current.store(next, Ordering::Relaxed);
        self.doubt();
    }

    fn last_authenticated(&self) -> usize {
        self.last_authenticated.load(Ordering::Relaxed)
    }
}

/// Passes over a server if a call is cancelled while it waits there. A caller whose own deadline is shorter than the
/// response timeout would otherwise never leave a server that hangs or is behind.
pub(crate) struct CancelGuard<'a> {
    choice: &'a ServerChoice,
    server: usize,
}

impl CancelGuard<'_> {
    /// Ends the wait without passing over the server.
    pub(crate) fn disarm(self) {
        mem::forget(self);
    }
}

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        self.choice.search_after(self.server);
    }
}
