//! Refuses requests for documents that this server does not hold.
//!
//! A server holds the global documents and its own zone's. A leaf refuses a collection that it has not fetched yet,
//! because a document that is missing on the leaf may exist in the cluster.

use std::fmt::Debug;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use knot_engine::documents::{DocumentId, Scope};
use knot_engine::membership::{Member, Status};
use knot_engine::{EditError, EditRequest, Edited, NodeId};
use knot_node::handle::{Handle, ServerEngine, Stopped};
use tokio::sync::watch;
use tokio::time::Instant;

use super::error::DocumentError;
use crate::accounts::Refusal;

/// A leaf's connection to its cluster.
pub trait Upstream: Debug + Send + Sync {
    /// Refuses a collection that the leaf has not fetched. `None` stands for a read of all collections.
    fn ensure_fetched<'a>(&'a self, collection: Option<&'a str>, is_write: bool) -> BoxFuture<'a, Result<(), Refusal>>;

    /// Waits while the cluster's version replaces a refused one.
    fn ensure_replaced<'a>(&'a self, id: &'a DocumentId) -> BoxFuture<'a, Result<(), Refusal>>;

    /// Prepares to wait for the cluster's confirmation of a write. Call it before the write.
    fn confirmation(self: Arc<Self>) -> Box<dyn Confirmation>;
}

/// Tells when the cluster holds a leaf's write.
pub trait Confirmation: Send + Sync {
    /// Waits until the cluster holds the leaf's changes of the document. Returns false at the deadline.
    fn confirmed<'a>(&'a self, id: &'a DocumentId, deadline: Instant) -> BoxFuture<'a, bool>;
}

/// The documents that this server can answer for. Ask it before any access on behalf of a client. Clones are cheap.
#[derive(Clone, Debug)]
pub struct Holdings {
    handle: Handle,
    zone: Arc<str>,
    leaf: Option<Leaf>,
}

#[derive(Clone, Debug)]
struct Leaf {
    upstream: Arc<dyn Upstream>,
    stopping: watch::Receiver<bool>,
}

/// The wait of a write that asks for replicas with the parameter `w`. A leaf has no peers, so its cluster counts as one
/// other server.
pub(super) struct ClusterWait {
    confirmation: Box<dyn Confirmation>,
    documents: Vec<DocumentId>,
    replicas: usize,
    deadline: Instant,
    stopping: watch::Receiver<bool>,
}

impl Holdings {
    pub(super) fn new(handle: Handle, zone: &str) -> Self {
        Self { handle, zone: zone.into(), leaf: None }
    }

    pub(super) fn on_leaf(self, upstream: Arc<dyn Upstream>, stopping: watch::Receiver<bool>) -> Self {
        Self { leaf: Some(Leaf { upstream, stopping }), ..self }
    }

    pub(super) const fn handle(&self) -> &Handle {
        &self.handle
    }

    pub(super) const fn is_leaf(&self) -> bool {
        self.leaf.is_some()
    }

    /// Refuses another zone's scope, and names that zone's servers.
    pub async fn ensure_scope(&self, scope: &Scope) -> Result<(), DocumentError> {
        let Scope::Zone(zone) = scope else { return Ok(()) };
        if scope.is_held_in(&self.zone) {
            return Ok(());
        }

        let other_zone = zone.to_string();
        let urls = move |engine: &ServerEngine, _| {
            let members =
                engine.members().filter(|member| member.status == Status::Alive && member.record.zone == other_zone);
            members.map(|member| member.record.url.clone()).filter(|url| !url.is_empty()).collect()
        };
        Err(DocumentError::Elsewhere { zone: zone.to_string(), urls: self.handle.query(urls).await? })
    }

    /// Checks that this server can answer a read of all collections.
    pub async fn ensure_all(&self) -> Result<(), DocumentError> {
        let Some(Leaf { upstream, .. }) = &self.leaf else { return Ok(()) };
        Ok(upstream.ensure_fetched(None, false).await?)
    }

    /// Checks that this server holds the collection.
    pub async fn ensure_collection(
        &self,
        scope: &Scope,
        collection: &str,
        is_write: bool,
    ) -> Result<(), DocumentError> {
        self.ensure_scope(scope).await?;
        if let Some(leaf) = &self.leaf
            && *scope == Scope::Global
        {
            leaf.upstream.ensure_fetched(Some(collection), is_write).await?;
        }
        Ok(())
    }

    /// Checks that this server holds the document. A leaf also waits while it replaces a refused version.
    pub async fn ensure_document(&self, id: &DocumentId, is_write: bool) -> Result<(), DocumentError> {
        self.ensure_collection(id.scope(), id.collection(), is_write).await?;
        let Some(Leaf { upstream, .. }) = &self.leaf else { return Ok(()) };
        Ok(upstream.ensure_replaced(id).await?)
    }

    /// The highest `w` that a write in this scope can reach. A stopped or unreachable server counts until it has left
    /// for good.
    pub async fn replicas_max(&self, scope: Scope) -> Result<usize, Stopped> {
        if self.is_leaf() {
            return Ok(1);
        }
        self.handle.query(move |engine, _| peers_holding(engine, &scope).count()).await
    }

    /// Counts the other servers that hold this server's version of a document, for a request that has written nothing.
    /// Only a leaf waits for them.
    pub(super) async fn count_holders(&self, request: &EditRequest) -> Result<usize, Stopped> {
        if let Some(mut wait) = self.take_wait(&mut [request.clone()]) {
            return Ok(usize::from(wait.is_confirmed(&request.document).await));
        }

        let scope = request.document.scope().clone();
        let count = move |engine: &ServerEngine, now| {
            peers_holding(engine, &scope).filter(|peer| engine.agreed_with(*peer, now) == Some(now)).count()
        };
        self.handle.query(count).await
    }

    /// On a leaf, moves the wait for replicas out of the requests, which all have the same `w` and `timeout`. Returns
    /// `None` if the engine does all the waiting.
    pub(super) fn take_wait(&self, requests: &mut [EditRequest]) -> Option<ClusterWait> {
        let &EditRequest { replicas, timeout, .. } = requests.first()?;
        if replicas == 0 {
            return None;
        }
        let Leaf { upstream, stopping } = self.leaf.clone()?;

        for request in requests.iter_mut() {
            request.replicas = 0;
        }
        let documents = requests.iter().map(|request| request.document.clone()).collect();
        let confirmation = upstream.confirmation();
        let deadline = Instant::now() + timeout;
        Some(ClusterWait { confirmation, documents, replicas, deadline, stopping })
    }
}

impl ClusterWait {
    /// Waits for the cluster to confirm each successful write, and notes that in its outcome. Each request has one.
    pub(super) async fn finish(mut self, outcomes: &mut [Result<Edited, EditError>]) {
        for (id, outcome) in std::mem::take(&mut self.documents).iter().zip(outcomes) {
            let Ok(edited) = outcome else { continue };
            edited.held_by = usize::from(self.is_confirmed(id).await);
            edited.replicated = edited.held_by >= self.replicas;
        }
    }

    async fn is_confirmed(&mut self, id: &DocumentId) -> bool {
        tokio::select! {
            biased;
            is_held = self.confirmation.confirmed(id, self.deadline) => is_held,
            _ = self.stopping.wait_for(|stop| *stop) => false,
        }
    }
}

/// The other members that replicate the scope, and are running or expected to return.
fn peers_holding(engine: &ServerEngine, scope: &Scope) -> impl Iterator<Item = NodeId> {
    let listed = engine.members().filter(Member::is_expected).map(|member| member.record);
    // The member table drops a server that has been down for long.
    let missing = engine.departures().missing().map(|missing| Arc::clone(&missing.record));
    let unlisted = missing.filter(|record| engine.member(&record.node).is_none());

    let holders = listed.chain(unlisted).filter(|record| scope.is_held_in(&record.zone));
    holders.map(|record| record.node).filter(|node| *node != engine.me().record.node)
}
