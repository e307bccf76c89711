//! Simulates an upgrade from a version with a stricter gate, and the operator's release of its quarantined changes.
//!
//! The quarantine marks are written to the disk before a start. Only the hostile member's documents are affected,
//! because replicas differ until the release.

use std::collections::{BTreeMap, BTreeSet};

use knot_engine::documents::{Document, DocumentId};
use knot_engine::{Instant, ReadId, Review, ReviewError, Reviewed};

use super::cluster::Cluster;
use crate::checker::{Facts, Invariant};
use crate::models::hostile::Hostile;
use crate::models::network::Process;
use crate::models::node::ReadFor;

#[derive(Debug, Default)]
pub(super) struct Upgrades {
    refused: BTreeSet<(usize, DocumentId)>,
    /// The start count at the last release. A restore may undo a release.
    released: BTreeMap<(usize, DocumentId), u32>,
}

impl Upgrades {
    pub(super) fn upgrade<D: Document>(&mut self, cluster: &mut Cluster<D>, hostile: &mut Hostile, node: usize) {
        let Some(document) = hostile.refused_by_an_earlier_version() else { return };
        let refused = cluster.nodes[node].disk.refuse(|chunk| hostile.was_refused(&document, chunk));
        if refused > 0 {
            cluster.trace.log(cluster.now, node, || {
                format!("has {refused} changes of {document} quarantined by an earlier version")
            });
            self.refused.insert((node, document));
        }
    }

    pub(super) fn unreleased<D: Document>(&self, cluster: &Cluster<D>) -> Vec<(usize, DocumentId)> {
        let is_due = |(node, document): &&(usize, DocumentId)| {
            let start = cluster.nodes[*node].running.as_ref().map(|running| running.start);
            start.is_some() && self.released.get(&(*node, document.clone())).copied() != start
        };
        self.refused.iter().filter(is_due).cloned().collect()
    }

    /// A pending release prevents convergence.
    pub(super) fn release_gap<D: Document>(
        &self,
        cluster: &Cluster<D>,
        facts: &Facts,
    ) -> Option<(Invariant, usize, String)> {
        let due = self.unreleased(cluster).into_iter().find(|(node, _)| !facts.outside.contains(node));
        due.map(|(node, document)| (Invariant::Answered, node, format!("{document} is not released")))
    }

    pub(super) fn on_reviewed<D: Document>(
        &mut self,
        cluster: &mut Cluster<D>,
        node: usize,
        review: ReadId,
        answer: &Result<Vec<Reviewed>, ReviewError>,
    ) {
        let now: Instant = cluster.now;
        cluster.trace.log(now, node, || format!("reviewed: {answer:?}"));
        let Some(running) = &mut cluster.nodes[node].running else { return };
        // A document lost in a restore is fetched again under the current gate.
        let is_done = matches!(answer, Ok(_) | Err(ReviewError::NotFound));
        if let (Some(ReadFor::Release(document)), true) = (running.reads.remove(&review), is_done) {
            self.released.insert((node, document), running.start);
        }
    }
}

pub(super) fn ask_release<D: Document>(cluster: &mut Cluster<D>, node: usize, document: DocumentId) -> Option<Process> {
    let (process, local) = (cluster.process_of(node)?, cluster.nodes[node].clock.read(cluster.now));
    let running = cluster.nodes[node].running.as_mut()?;
    let is_asked = |asked: &ReadFor| matches!(asked, ReadFor::Release(asked) if *asked == document);
    if running.reads.values().any(is_asked) {
        return None;
    }
    let asked = running.engine.review(&document, Review::Release(None), local);
    running.expect(asked, ReadFor::Release(document));
    Some(process)
}
