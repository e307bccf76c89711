//! The engine's interface for repair: whether this node is in sync with its peers, and how fast it may catch up.

use std::num::NonZeroU64;

use crate::api::{CatchUpStatus, InSync};
use crate::documents::{Document, Scope};
use crate::engine::context::shared_scopes;
use crate::engine::{Engine, repair};
use crate::identity::NodeId;
use crate::replication::Sum;
use crate::time::Instant;

impl<D: Document> Engine<D> {
    /// Whether the roots of all scopes shared with `peer` are equal. `None` until the peer has reported them.
    #[must_use]
    pub fn in_sync_with(&self, peer: NodeId) -> Option<InSync> {
        let scopes = shared_scopes(&self.local.scopes, &self.membership, peer);
        let states: Option<Vec<InSync>> = scopes.map(|scope| self.repair.in_sync_with(peer, scope)).collect();
        states?.into_iter().min()
    }

    /// Whether every expected member has reported an equal global root.
    #[must_use]
    pub fn is_held_by_all(&self) -> bool {
        self.repair.in_sync(&Scope::Global, self.replica.index().root(&Scope::Global)).count() >= self.expected_peers()
    }

    /// The latest time at which this server held exactly what `peer` has reported, taking the earliest of their shared
    /// scopes. The peer has everything that this server had then. Times at which edits awaited their replay do
    /// not count.
    #[must_use]
    pub fn agreed_with(&self, peer: NodeId, now: Instant) -> Option<Instant> {
        self.earliest_in_shared_scopes(peer, |scope, ours| self.repair.agreed_at(peer, scope, ours, now))
    }

    /// Asks the connected peers for their roots. Their answers show in [`Engine::confirmed_with`].
    #[doc(hidden)]
    #[inline(never)]
    pub fn confirm_roots(&mut self, now: Instant) {
        self.run_repair(repair::InEvent::Confirm, now);
        // An earlier release cannot be asked, but the answer to a ping has its roots.
        for (peer, _) in self.sessions.peers().filter(|(_, session)| !self.sessions.abilities(*session).takes_hints) {
            self.membership.ping_if_silent(peer, now);
        }
        self.settle(now);
    }

    /// Whether [`Engine::confirm_roots`] can ask this peer.
    #[doc(hidden)]
    #[must_use]
    pub fn can_confirm(&self, peer: NodeId) -> bool {
        self.sessions.of(peer).is_some_and(|session| self.sessions.abilities(session).takes_hints)
    }

    /// Like [`Engine::agreed_with`], from the answers to [`Engine::confirm_roots`]. This server also has everything
    /// that the peer had then. `None` for a peer of release 0.1.1 or earlier.
    #[doc(hidden)]
    #[must_use]
    pub fn confirmed_with(&self, peer: NodeId, now: Instant) -> Option<Instant> {
        self.earliest_in_shared_scopes(peer, |scope, ours| self.repair.confirmed_at(peer, scope, ours, now))
    }

    /// The progress of a repair that takes more than a second.
    #[must_use]
    pub fn catch_up_status(&self, now: Instant) -> Option<CatchUpStatus> {
        self.repair.catch_up_status(|scope| self.replica.index().root(scope).count, now)
    }

    /// Caps what repairs fetch from other zones, in bytes a second before compression. Pushes and membership are not
    /// capped, and neither is what other nodes fetch from this one.
    #[inline(never)]
    pub fn cap_catch_up(&mut self, bytes_per_second: Option<NonZeroU64>, now: Instant) {
        self.run_repair(repair::InEvent::Cap(bytes_per_second), now);
    }

    /// Whether a repair pauses, to stay within [its cap](Engine::cap_catch_up).
    #[doc(hidden)]
    #[must_use]
    pub const fn waits_for_cap(&self) -> bool {
        self.repair.waits_for_cap()
    }

    /// The earliest time that `time_of` gives for a shared scope and its root, unless edits awaited their replay then.
    fn earliest_in_shared_scopes(
        &self,
        peer: NodeId,
        time_of: impl Fn(&Scope, Sum) -> Option<Instant>,
    ) -> Option<Instant> {
        let scopes = shared_scopes(&self.local.scopes, &self.membership, peer);
        let earliest = scopes.map(|scope| time_of(scope, self.replica.index().root(scope))).min().flatten();
        earliest.filter(|at| !self.replica.has_awaited_replay_since(*at))
    }
}
