//! The cluster's end of leaf sessions.

mod budget;
mod documents;
mod feed;
mod records;
mod session;

use std::net::IpAddr;
use std::sync::Arc;

use knot_node::net::BoxedStream;

use self::session::Services;
use super::link::Link;
use super::roster::{self, Leaf};
use crate::accounts::{AccountError, Accounts, Caller};

/// Serves leaves on a cluster server.
#[derive(Debug)]
pub struct Hub(Services);

impl Hub {
    /// Creates a hub; spawn [`Hub::run`] next. Unless `allows_leaves`, it refuses leaves with
    /// [`Problem::Disabled`](super::Problem::Disabled).
    #[must_use]
    pub fn new(accounts: Arc<Accounts>, allows_leaves: bool) -> Arc<Self> {
        Arc::new(Self(Services::new(accounts, allows_leaves)))
    }

    /// Spawn it once. Dropping it ends all sessions.
    pub async fn run(self: Arc<Self>) {
        let _ = self.0.feed.follow(&self.0.accounts).await;
    }

    /// Serves one leaf until its session ends or the hub stops. `from` is the leaf's address.
    pub async fn serve(self: Arc<Self>, stream: BoxedStream, from: IpAddr) {
        tokio::select! {
            biased;
            () = self.0.feed.stopped() => {}
            () = Box::pin(self.0.serve(Link::new(stream), from)) => {}
        }
    }

    /// The sessions on this server.
    pub fn connected(&self) -> usize {
        self.0.budgets.sessions()
    }

    /// The cluster's leaves whose tokens are not revoked.
    pub async fn leaves(&self) -> Result<Vec<Leaf>, AccountError> {
        roster::list(&self.0.accounts).await
    }

    /// Revokes the leaf's token.
    pub async fn disconnect(&self, by: &Caller, id: &str) -> Result<(), AccountError> {
        roster::disconnect(&self.0.accounts, by, id).await
    }
}
