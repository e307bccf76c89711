//! A node's way from its start to its leave.
//!
//! 1. The node raises its stored count of starts, and sends nothing until that is durable.
//! 2. [`Engine::join`] finds the cluster. [`completeness`](super::completeness) tells when the node has its data.
//! 3. Before the node retires, [`Engine::begin_handover`] looks for a peer that stays and holds its data.
//! 4. After [`Engine::leave`], the node refuses edits.

use super::{Engine, push, repair, retention};
use crate::api::Event;
use crate::documents::Document;
use crate::faults::{Faults, planted};
use crate::identity::Address;
use crate::time::Instant;

#[derive(Debug)]
pub(super) struct Lifecycle {
    has_started: bool,
    has_left: bool,
    /// Whether the next batch is the first after a crash. See [`Output::Persist`](crate::Output::Persist).
    rewrite_tail: bool,
    /// The seeds to join through once the node has started.
    seeds: Vec<Address>,
}

impl Lifecycle {
    pub(super) fn new(follows_crash: bool, faults: Faults) -> Self {
        let has_started = false;
        planted!(faults, SpeaksEarly, let has_started = true);
        let rewrite_tail = follows_crash;
        planted!(faults, DirtyTailTrusted, let rewrite_tail = false);
        Self { has_started, has_left: false, rewrite_tail, seeds: Vec::new() }
    }

    /// Whether the new start count, which numbers the runs of this node, is durable. Until then the node sends nothing.
    pub(super) const fn has_started(&self) -> bool {
        self.has_started
    }

    /// Whether the node has left the cluster or is fenced.
    pub(super) const fn has_left(&self) -> bool {
        self.has_left
    }

    /// Call for each batch. Only the first one after a crash must rewrite the tail of the store.
    pub(super) fn take_rewrite_tail(&mut self) -> bool {
        std::mem::take(&mut self.rewrite_tail)
    }
}

impl<D: Document> Engine<D> {
    /// Joins through `seeds`, and retries them whenever the node is isolated. See also [`Engine::is_joining`].
    #[inline(never)]
    pub fn join(&mut self, seeds: Vec<Address>, now: Instant) {
        self.joining.set_seeds(&seeds);
        if self.lifecycle.has_started() {
            self.membership.join(seeds, now);
        } else {
            self.lifecycle.seeds = seeds;
        }
        self.settle(now);
    }

    /// Leaves the cluster; [`Event::LeaveDone`] follows. With `retire`, the cluster no longer expects this node to
    /// return.
    #[inline(never)]
    pub fn leave(&mut self, retire: bool, now: Instant) {
        self.lifecycle.has_left = true;
        self.replica.close();
        self.run_push(push::InEvent::Leave, now);

        if self.lifecycle.has_started() {
            self.member_saves.flush(&mut self.replica, &mut self.membership);
            self.replica.save_history(now);
            self.membership.leave(retire, now);
        } else {
            self.emit(Event::LeaveDone);
        }
        self.settle(now);
    }

    /// Whether this node has left the cluster or is fenced.
    #[must_use]
    pub fn has_left(&self) -> bool {
        self.lifecycle.has_left()
    }

    /// Whether this node has yielded to a duplicate process.
    #[must_use]
    pub fn is_fenced(&self) -> bool {
        self.membership.is_fenced()
    }

    /// The start count is durable, so the node may now talk to its peers.
    pub(super) fn on_started(&mut self, now: Instant) {
        if self.lifecycle.has_started() {
            return;
        }

        self.lifecycle.has_started = true;
        self.run_retention(retention::InEvent::RefreshMembers, now);
        self.run_repair(repair::InEvent::Started, now);
        let seeds = std::mem::take(&mut self.lifecycle.seeds);
        self.membership.join(seeds, now);
    }

    /// This node has yielded to another process with the same id.
    pub(super) fn on_fenced(&mut self) {
        self.lifecycle.has_left = true;
        self.emit(Event::Fenced);
        planted!(self.faults, FencedTakesEdits, return);
        self.replica.close();
    }
}
