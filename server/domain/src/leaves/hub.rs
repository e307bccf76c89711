//! The cluster's end of leaf sessions.
//!
//! | Module | Job |
//! |---|---|
//! | [`session`] | admits a leaf, follows its rights, and routes its requests |
//! | [`documents`], [`validation`] | answers pulls and pushes; checks pushed changes |
//! | [`records`] | selects the system records that a leaf may hold |
//! | [`feed`] | follows the server's changes, for announcements and comparisons |
//! | [`budget`] | limits what one user's leaves can cost |

mod budget;
mod documents;
mod feed;
mod records;
mod session;
mod validation;

use std::net::IpAddr;
use std::sync::Arc;

use knot_node::net::BoxedStream;

pub(crate) use self::records::{FeatureRecords, record};
use self::session::Services;
use super::link::Link;
use super::roster::{Leaf, Roster};
use crate::accounts::authentication::leaf_tokens::LeafTokens;
use crate::accounts::authentication::logins::Logins;
use crate::accounts::authentication::tokens::Tokens;
use crate::accounts::store::IndexedStore;
use crate::accounts::{AccountError, Caller};
use crate::audit::AuditLog;
use crate::clock::Clock;
use crate::documents::DocumentWriter;

/// Serves leaves on a cluster server.
#[derive(Debug)]
pub struct Hub {
    services: Services,
    roster: Roster,
}

/// The lower parts that a [`Hub`] uses.
pub(crate) struct HubParts {
    pub(crate) store: Arc<IndexedStore>,
    pub(crate) clock: Arc<Clock>,
    pub(crate) audit: AuditLog,
    pub(crate) logins: Arc<Logins>,
    pub(crate) tokens: Arc<Tokens>,
    pub(crate) leaf_tokens: Arc<LeafTokens>,
    pub(crate) writer: DocumentWriter,
    pub(crate) feature_records: Box<dyn FeatureRecords>,
}

impl Hub {
    pub(crate) fn from_parts(parts: HubParts, allows_leaves: bool) -> Arc<Self> {
        let roster = Roster::new(&parts.store, &parts.clock, &parts.audit, &parts.tokens);
        Arc::new(Self { services: Services::new(parts, allows_leaves), roster })
    }

    /// Follows the server's changes for all sessions. Spawn it once. Dropping it ends all sessions.
    pub async fn run(self: Arc<Self>) {
        let _ = self.services.feed.follow(&self.services.store).await;
    }

    /// Serves one leaf until its session ends or the hub stops. `from` is the leaf's address.
    pub async fn serve(self: Arc<Self>, stream: BoxedStream, from: IpAddr) {
        tokio::select! {
            biased;
            () = self.services.feed.stopped() => {}
            () = Box::pin(self.services.serve(Link::new(stream), from)) => {}
        }
    }

    /// The number of sessions on this server.
    pub fn connected(&self) -> usize {
        self.services.budgets.sessions()
    }

    /// The cluster's leaves whose tokens are not revoked.
    pub async fn leaves(&self) -> Result<Vec<Leaf>, AccountError> {
        self.roster.list().await
    }

    /// Revokes the leaf's token.
    pub async fn disconnect(&self, by: &Caller, id: &str) -> Result<(), AccountError> {
        self.roster.disconnect(by, id).await
    }
}
