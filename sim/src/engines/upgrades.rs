//! Simulates an upgrade from a version with stricter validation, and the operator's release of its quarantined changes.
//!
//! The simulator quarantines the changes directly on the disk, before a start. Only the hostile member's documents are
//! affected, because replicas differ until the release.
//!
//! To *release* a change is to ask the server, in a *review*, to validate it again.

use std::collections::{BTreeMap, BTreeSet};

use knot_engine::documents::{Document, DocumentId};
use knot_engine::{ReadId, Review, ReviewError, Reviewed};

use super::cluster::Cluster;
use crate::checker::convergence::Gap;
use crate::checker::{Facts, Invariant};
use crate::models::hostile::Hostile;
use crate::models::network::Process;
use crate::models::node::ReadFor;

#[derive(Debug, Default)]
pub(super) struct Upgrades {
    /// The documents in which an earlier version has quarantined changes, each with its server.
    refused: BTreeSet<(usize, DocumentId)>,
    /// The start count at the last release. A restore may undo a release.
    released: BTreeMap<(usize, DocumentId), u32>,
}

impl Upgrades {
    /// Sometimes quarantines changes on the disk of a server that is about to start.
    pub(super) fn upgrade<D: Document>(&mut self, cluster: &mut Cluster<D>, hostile: &mut Hostile, node: usize) {
        let Some(document) = hostile.refused_by_an_earlier_version() else { return };
        let refused =
            cluster.nodes[node].disk.quarantine::<D>(&document, |chunk| hostile.was_refused(&document, chunk));
        if refused > 0 {
            cluster.trace.log(cluster.now, node, || {
                format!("has {refused} changes of {document} quarantined by an earlier version")
            });
            self.refused.insert((node, document));
        }
    }

    /// The documents that a running server has not released since its start.
    pub(super) fn unreleased<D: Document>(&self, cluster: &Cluster<D>) -> Vec<(usize, DocumentId)> {
        let is_due = |(node, document): &&(usize, DocumentId)| {
            let Some(running) = &cluster.nodes[*node].running else { return false };
            self.released.get(&(*node, document.clone())) != Some(&running.start)
        };
        self.refused.iter().filter(is_due).cloned().collect()
    }

    /// A pending release prevents convergence.
    pub(super) fn release_gap<D: Document>(&self, cluster: &Cluster<D>, facts: &Facts) -> Option<Gap> {
        let (node, document) = self.unreleased(cluster).into_iter().find(|(node, _)| !facts.unhealed.contains(node))?;
        Some(Gap { invariant: Invariant::Answered, node, detail: format!("{document} is not released") })
    }

    /// Handles the answer to a review, and records a completed release.
    pub(super) fn on_reviewed<D: Document>(
        &mut self,
        cluster: &mut Cluster<D>,
        node: usize,
        review: ReadId,
        answer: &Result<Vec<Reviewed>, ReviewError>,
    ) {
        cluster.trace.log(cluster.now, node, || format!("reviewed: {answer:?}"));
        let Some(running) = &mut cluster.nodes[node].running else { return };

        // A document lost in a restore is fetched again under the current rules.
        let is_done = matches!(answer, Ok(_) | Err(ReviewError::NotFound));
        let purpose = running.reads.remove(&review);
        if is_done && let Some(ReadFor::Release(document)) = purpose {
            self.released.insert((node, document), running.start);
        }
    }
}

/// Asks a server to release a document's changes, unless that request is pending. Returns the process that was asked.
pub(super) fn ask_release<D: Document>(cluster: &mut Cluster<D>, node: usize, document: DocumentId) -> Option<Process> {
    let process = cluster.process_of(node)?;
    let local = cluster.nodes[node].clock.read(cluster.now);
    let running = cluster.nodes[node].running.as_mut()?;
    let is_asked = |asked: &ReadFor| matches!(asked, ReadFor::Release(asked) if *asked == document);
    if running.reads.values().any(is_asked) {
        return None;
    }

    let asked = running.engine.review(&document, Review::Release(None), local);
    running.expect(asked, ReadFor::Release(document));
    Some(process)
}
