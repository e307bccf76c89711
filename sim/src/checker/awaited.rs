//! Which members each server must wait for before it drops history, or calls itself complete.
//!
//! A server *awaits* every member that it has ever listed, also while that member is down and after a restart. Only an
//! operator ends that, with a force-leave or an eviction.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knot_engine::{Instant, NodeId, Table};

use super::durability::contains;
use crate::models::disk::Image;

/// A server has saved what it knows about a member after this time. A crash can lose later news.
pub(super) const SAVED_WITHIN: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(crate) struct Awaited {
    /// Since when each machine's server has known each member.
    known_since: BTreeMap<(usize, NodeId), Instant>,
    /// The members that an operator has force-left or evicted on any server.
    given_up: BTreeSet<NodeId>,
}

impl Awaited {
    pub(crate) fn on_listed(&mut self, node: usize, member: NodeId, now: Instant) {
        self.known_since.entry((node, member)).or_insert(now);
    }

    /// Forgets the members that the server may not have saved. `image` is what its next process can rely on.
    pub(crate) fn on_process_end(&mut self, node: usize, image: &Image, now: Instant) {
        self.known_since.retain(|(observer, member), since| {
            *observer != node || (now.since(*since) >= SAVED_WITHIN && names(image, *member))
        });
    }

    pub(crate) fn on_disk_changed(&mut self, node: usize) {
        self.known_since.retain(|(observer, _), _| *observer != node);
    }

    pub(crate) fn give_up(&mut self, member: NodeId) {
        self.given_up.insert(member);
    }

    pub(super) fn is_given_up(&self, member: NodeId) -> bool {
        self.given_up.contains(&member)
    }

    /// Whether the server has awaited the member without a break, from `from` until now.
    pub(super) fn has_awaited(&self, node: usize, member: NodeId, from: Instant) -> bool {
        !self.is_given_up(member) && self.known_since.get(&(node, member)).is_some_and(|since| *since <= from)
    }
}

/// Whether a server's own rows have the member's id.
fn names(image: &Image, member: NodeId) -> bool {
    let mut rows = image.iter().filter(|((table, _), _)| *table == Table::Meta);
    rows.any(|((_, key), value)| contains(key, &member.0) || contains(value, &member.0))
}
