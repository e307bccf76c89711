//! Eviction: blocks a node that still has the cluster key.
//!
//! An eviction is a replicated document keyed by node id, and deleting it readmits the node. An eviction therefore
//! beats a concurrent readmission. A key holder can still rejoin under a new identity.

use std::collections::BTreeSet;

use crate::api::{Event, Summary};
use crate::documents::{Document, DocumentId, Scope};
use crate::engine::Engine;
use crate::identity::{NodeId, SessionId};
use crate::membership::{Closed, MEMBERS_MAX};
use crate::sometimes;
use crate::time::Instant;
use crate::wire::Frame;

/// The collection of evictions.
pub const EVICTED: &str = "knot.evicted";
const PAGE_DOCUMENTS: usize = 1_024;

/// The eviction record of `node`. The node is evicted while this document exists.
#[must_use]
pub fn eviction_of(node: &NodeId) -> DocumentId {
    DocumentId::from_parts(Scope::Global, EVICTED.into(), node.to_string().into())
}

/// The node that an eviction record names. Only the canonical spelling counts, so that a node has one record.
fn evicted_node(document: &DocumentId) -> Option<NodeId> {
    let node = document.key().parse().ok()?;
    (*document == eviction_of(&node)).then_some(node)
}

impl<D: Document> Engine<D> {
    /// The evicted nodes.
    #[must_use]
    pub fn evicted(&self) -> &BTreeSet<NodeId> {
        self.membership.evicted()
    }

    pub(in crate::engine) fn load_evictions(&mut self, now: Instant) {
        // Lists leave damaged documents out, and damage must not readmit a node.
        for document in self.damaged(0, usize::MAX).into_iter().filter_map(|damaged| damaged.document) {
            let index = self.replica.index();
            if let Some(record) = index.record(&index.key(&document)) {
                self.apply_eviction(&crate::replication::summary(&record), now);
            }
        }

        let mut after: Option<String> = None;
        loop {
            let page = self.replica.index().list(&Scope::Global, EVICTED, "", after.as_deref(), PAGE_DOCUMENTS);
            for summary in &page {
                self.apply_eviction(summary, now);
            }
            match page.last() {
                Some(last) => after = Some(last.id.key().to_owned()),
                None => return,
            }
        }
    }

    /// Evicts or readmits a node, as the current state of its eviction record says.
    pub(in crate::engine) fn apply_eviction(&mut self, summary: &Summary, now: Instant) {
        let Some(node) = evicted_node(&summary.id) else { return };
        let is_evicted = self.membership.evicted().contains(&node);

        if summary.deleted {
            if is_evicted {
                sometimes!("readmitted");
                self.membership.readmit(&node);
            }
        } else if !is_evicted && self.membership.evicted().len() < MEMBERS_MAX {
            self.evict_node(node, now);
        }
    }

    fn evict_node(&mut self, node: NodeId, now: Instant) {
        if node == self.local.node {
            self.emit(Event::Evicted { by: None });
        }

        let open = self.sessions.all_of(node);
        self.membership.evict(node, now);
        for session in open {
            sometimes!("evicted while connected");
            self.reject_evicted(session, node, now);
        }
    }

    /// Tells the peer that it is evicted, and closes its session.
    pub(in crate::engine) fn reject_evicted(&mut self, session: SessionId, node: NodeId, now: Instant) {
        self.stats.dropped("stream of an evicted node");
        let in_use = self.sessions.of(node) == Some(session);
        self.send(session, &Frame::Evicted);
        self.close_session(session, "the node is evicted", now);
        if in_use {
            self.membership.on_session_closed(node, Closed::Local, now);
        }
    }
}
