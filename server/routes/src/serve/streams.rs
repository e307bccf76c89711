//! Limits the open event streams: in all, for each host, and for each user.

use std::net::IpAddr;
use std::sync::Arc;

use axum::http::{HeaderMap, header};
use knot_node::hosts::{Counted, Host, Hosts, host};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::capacity::Share;
use crate::api::error::{ApiError, UserBusy};
use crate::api::usage::UserFeeds;

/// Counts the open event streams. Clones share the counts.
#[derive(Clone, Debug)]
pub(super) struct Streams {
    all: Arc<Semaphore>,
    hosts: Hosts,
    limits: Share,
}

/// Counts one stream against the limits until it is dropped.
#[derive(Debug)]
pub(super) struct StreamPermit {
    _global: OwnedSemaphorePermit,
    _per_host: Counted,
    _per_user: Option<OwnedSemaphorePermit>,
}

impl Streams {
    pub(super) fn new(limits: Share) -> Self {
        Self { all: Arc::new(Semaphore::new(limits.all)), hosts: Hosts::new(limits.all), limits }
    }

    /// Admits a stream of `count` feeds. `user` is `None` if it belongs to no user, as with the admin token.
    pub(super) fn enter(&self, from: IpAddr, user: Option<&UserFeeds>, count: u32) -> Result<StreamPermit, ApiError> {
        let per_user = user.map(|feeds| self.user_permit(feeds, count)).transpose()?;

        let full = || ApiError::TooManyStreams { all: self.limits.all, per_host: self.limits.per_host };
        let global = Arc::clone(&self.all).try_acquire_many_owned(count).map_err(|_| full())?;
        let per_host = self.hosts.enter(from).ok_or_else(full)?;
        // A user's own limit replaces that of the host, which may be a proxy.
        if user.is_none() && self.count_of(host(from)) > self.limits.per_host {
            return Err(full());
        }
        Ok(StreamPermit { _global: global, _per_host: per_host, _per_user: per_user })
    }

    fn user_permit(&self, feeds: &UserFeeds, count: u32) -> Result<OwnedSemaphorePermit, UserBusy> {
        // Under a low open file limit, one user gets at most half of all streams.
        let allowed = self.limits.all.div_ceil(2).min(feeds.max);
        let busy = UserBusy::Feeds { max: allowed };

        let permit = Arc::clone(&feeds.permits).try_acquire_many_owned(count).map_err(|_| busy)?;
        let open = feeds.max - feeds.permits.available_permits();
        if open <= allowed { Ok(permit) } else { Err(busy) }
    }

    pub(super) fn count(&self) -> usize {
        self.limits.all - self.all.available_permits()
    }

    pub(super) fn count_of(&self, host: Host) -> usize {
        self.hosts.count(host)
    }
}

pub(super) fn is_event_stream(headers: &HeaderMap) -> bool {
    headers.get(header::CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"text/event-stream"))
}
