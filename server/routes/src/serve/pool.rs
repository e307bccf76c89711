//! Tracks open connections and evicts one at the limit.
//!
//! Only connections waiting on their client can be evicted. The victim is the longest waiter of the host with the most
//! waiters, so one host cannot displace the rest. Event streams and the clients of spaces' ports have limits of their
//! own.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use knot_node::hosts::{Host, host};
use tokio::task::{AbortHandle, Id};

use super::activity::Activity;
use super::capacity::Capacity;
use super::ports::PortClients;
use super::streams::Streams;

/// The limit that refuses a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Full {
    All,
    Host,
}

/// How a new connection has found room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Room {
    Free,
    AfterEviction,
}

#[derive(Debug)]
pub(super) struct Pool {
    capacity: Capacity,
    streams: Streams,
    port_clients: PortClients,
    /// The host of each connection, by the id of its task.
    hosts: BTreeMap<Id, Host>,
    open: BTreeMap<Host, BTreeMap<Id, Connection>>,
}

#[derive(Debug)]
struct Connection {
    activity: Arc<Activity>,
    task: AbortHandle,
}

impl Pool {
    pub(super) const fn new(capacity: Capacity, streams: Streams, port_clients: PortClients) -> Self {
        Self { capacity, streams, port_clients, hosts: BTreeMap::new(), open: BTreeMap::new() }
    }

    pub(super) fn len(&self) -> usize {
        self.hosts.len()
    }

    /// Makes room for a connection from this address, by an eviction if it must.
    pub(super) fn make_room(&mut self, from: IpAddr) -> Result<Room, Full> {
        let host = host(from);
        let Capacity { connections, requests, .. } = self.capacity;

        // Event streams and the clients of ports are in the pool too, but do not count against the limits on requests.
        let open_of_host = self.open.get(&host).map_or(0, BTreeMap::len);
        if open_of_host >= requests.per_host + self.streams.count_of(host) + self.port_clients.count_of(host) {
            return if self.close_waiting(Some(host)) { Ok(Room::AfterEviction) } else { Err(Full::Host) };
        }
        if self.len() >= connections.min(requests.all + self.streams.count() + self.port_clients.count()) {
            return if self.close_waiting(None) { Ok(Room::AfterEviction) } else { Err(Full::All) };
        }
        Ok(Room::Free)
    }

    pub(super) fn enter(&mut self, from: IpAddr, activity: Arc<Activity>, task: AbortHandle) {
        self.hosts.insert(task.id(), host(from));
        self.open.entry(host(from)).or_default().insert(task.id(), Connection { activity, task });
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
        let hosts = match host {
            Some(host) => self.open.range(host..=host),
            None => self.open.range::<Host, _>(..),
        };
        let waiting = hosts.map(|(_, of_host)| of_host.values().filter(|open| open.activity.is_waiting()).collect());
        let mut candidates: Vec<&Connection> = waiting.max_by_key(Vec::len).unwrap_or_default();
        // Cache the keys: they change during the sort.
        candidates.sort_by_cached_key(|open| Reverse(open.activity.waited_ms()));

        // A request may have arrived since the scan.
        let Some(victim) = candidates.into_iter().find(|open| open.activity.close()) else { return false };
        victim.task.abort();
        self.leave(victim.task.id());
        true
    }
}
