//! Tracks open connections and evicts one at the limit.
//!
//! Only connections waiting on their client can be evicted. The victim is the longest waiter of the host with the most
//! waiters, so one host cannot displace the rest. Event streams have limits of their own.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use knot_node::hosts::{Host, host};
use tokio::task::{AbortHandle, Id};

use super::activity::Activity;
use super::capacity::Capacity;
use super::exchange::Streams;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Full {
    All,
    Host,
}

#[derive(Debug)]
pub(super) struct Pool {
    capacity: Capacity,
    streams: Streams,
    hosts: BTreeMap<Id, Host>,
    open: BTreeMap<Host, BTreeMap<Id, Open>>,
}

#[derive(Debug)]
struct Open {
    activity: Arc<Activity>,
    task: AbortHandle,
}

impl Pool {
    pub(super) const fn new(capacity: Capacity, streams: Streams) -> Self {
        Self { capacity, streams, hosts: BTreeMap::new(), open: BTreeMap::new() }
    }

    pub(super) fn len(&self) -> usize {
        self.hosts.len()
    }

    /// Returns whether a connection was evicted.
    pub(super) fn make_room(&mut self, from: IpAddr) -> Result<bool, Full> {
        let (host, Capacity { connections, requests, .. }) = (host(from), self.capacity);
        if self.open.get(&host).map_or(0, BTreeMap::len) >= requests.per_host + self.streams.count_of(host) {
            return if self.close_waiting(Some(host)) { Ok(true) } else { Err(Full::Host) };
        }
        if self.len() >= connections.min(requests.all + self.streams.count()) {
            return if self.close_waiting(None) { Ok(true) } else { Err(Full::All) };
        }
        Ok(false)
    }

    pub(super) fn enter(&mut self, from: IpAddr, activity: Arc<Activity>, task: AbortHandle) {
        self.hosts.insert(task.id(), host(from));
        self.open.entry(host(from)).or_default().insert(task.id(), Open { activity, task });
    }

    pub(super) fn leave(&mut self, task: Id) {
        let Some(host) = self.hosts.remove(&task) else { return };
        let Some(of_host) = self.open.get_mut(&host) else { return };
        of_host.remove(&task);
        if of_host.is_empty() {
            self.open.remove(&host);
        }
    }

    /// Evicts a waiting connection, from `host` if given. Returns false if none qualifies.
    pub(super) fn close_waiting(&mut self, host: Option<Host>) -> bool {
        let hosts = self.open.range(host.unwrap_or_default()..=host.unwrap_or([u8::MAX; 8]));
        let waiting = hosts.map(|(_, of_host)| of_host.values().filter(|open| open.activity.is_waiting()).collect());
        let mut most: Vec<&Open> = waiting.max_by_key(Vec::len).unwrap_or_default();
        // Cache the keys: they change during the sort.
        most.sort_by_cached_key(|open| Reverse(open.activity.waited()));
        // A request may have arrived since the scan.
        let Some(victim) = most.into_iter().find(|open| open.activity.close()) else { return false };
        victim.task.abort();
        self.leave(victim.task.id());
        true
    }
}
