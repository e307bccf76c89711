//! Tracks open connections and evicts one at the limit.
//!
//! Only connections waiting on their client can be evicted. The victim is the longest waiter of the host with the most
//! waiters, so one host cannot displace the rest.

use std::net::IpAddr;
use std::sync::Arc;

use knot_node::hosts::{Host, host};
use tokio::task::{AbortHandle, Id};

use super::activity::Activity;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Full {
    All,
    Host,
}

#[derive(Debug)]
pub(super) struct Pool {
    max: usize,
    per_host_max: usize,
    open: Vec<Open>,
}

#[derive(Debug)]
struct Open {
    host: Host,
    activity: Arc<Activity>,
    task: AbortHandle,
}

impl Pool {
    pub(super) fn new(max: usize, per_host_max: usize) -> Self {
        Self { max, per_host_max, open: Vec::new() }
    }

    pub(super) fn len(&self) -> usize {
        self.open.len()
    }

    /// Returns whether a connection was evicted.
    pub(super) fn make_room(&mut self, from: IpAddr) -> Result<bool, Full> {
        let host = host(from);
        let of_host = self.open.iter().filter(|open| open.host == host).count();
        if of_host >= self.per_host_max {
            return if self.close_waiting(Some(host)) { Ok(true) } else { Err(Full::Host) };
        }
        if self.open.len() >= self.max {
            return if self.close_waiting(None) { Ok(true) } else { Err(Full::All) };
        }
        Ok(false)
    }

    pub(super) fn enter(&mut self, from: IpAddr, activity: Arc<Activity>, task: AbortHandle) {
        self.open.push(Open { host: host(from), activity, task });
    }

    pub(super) fn leave(&mut self, task: Id) {
        if let Some(at) = self.open.iter().position(|open| open.task.id() == task) {
            self.open.swap_remove(at);
        }
    }

    /// Evicts a waiting connection, from `host` if given. Returns false if none qualifies.
    pub(super) fn close_waiting(&mut self, host: Option<Host>) -> bool {
        let mut waiting: Vec<(Host, usize)> = self
            .open
            .iter()
            .enumerate()
            .filter(|(_, open)| open.activity.is_waiting() && host.is_none_or(|host| host == open.host))
            .map(|(at, open)| (open.host, at))
            .collect();
        waiting.sort_unstable();
        let most = waiting.chunk_by(|(a, _), (b, _)| a == b).max_by_key(|of_host| of_host.len()).unwrap_or_default();
        let mut most: Vec<usize> = most.iter().map(|(_, at)| *at).collect();
        // Cache the keys: they change during the sort.
        most.sort_by_cached_key(|at| self.open.get(*at).map(|open| std::cmp::Reverse(open.activity.waited())));
        for at in most {
            // A request may have arrived since the scan.
            if self.open.get(at).is_some_and(|open| open.activity.close()) {
                self.open.swap_remove(at).task.abort();
                return true;
            }
        }
        false
    }
}
