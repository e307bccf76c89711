//! Searches the leaves for strings that their users may not see.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use super::Cluster;
use super::faults::LEAVES;
use crate::checker::Invariant;
use crate::servers::Request;
use crate::shared::Shared;

const SEARCH_INTERVAL: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_millis(200);
/// These routes show the in-memory directory and the document cache.
const MEMORY: [&str; 6] = ["users", "groups", "templates", "templatevars", "documents/notes", "leaf/refused"];

#[derive(Debug, Default)]
pub(super) struct Canaries {
    /// By leaf.
    pub(super) forbidden: BTreeSet<(usize, String)>,
    reported: BTreeSet<(usize, String)>,
}

pub(super) async fn watch(cluster: &Cluster, canaries: &Shared<Canaries>) -> Infallible {
    loop {
        tokio::time::sleep(SEARCH_INTERVAL).await;
        search(cluster, canaries).await;
    }
}

/// Covers all bytes received and committed since the last search.
pub(super) async fn search(cluster: &Cluster, canaries: &Shared<Canaries>) {
    for leaf in LEAVES {
        let memory = memory(cluster, leaf).await;
        let received = cluster.wires.get().take_received(leaf);
        let committed = std::mem::take(&mut cluster.laptops[&leaf].get().committed);
        let Canaries { forbidden, reported } = &mut *canaries.get();
        for (place, bytes) in [("memory", memory), ("received bytes", received), ("disk", committed)] {
            let content = String::from_utf8_lossy(&bytes);
            for (_, canary) in forbidden.iter().filter(|(of, canary)| *of == leaf && content.contains(canary)) {
                let detail = format!("{canary} is in the leaf's {place}");
                if reported.insert((leaf, detail.clone())) {
                    cluster.violation(Invariant::ScopeEntitlement, leaf, detail);
                }
            }
        }
    }
}

pub(super) async fn memory(cluster: &Cluster, leaf: usize) -> Vec<u8> {
    let mut shown = Vec::new();
    for route in MEMORY {
        let request = Request::get(&format!("/api/{route}"));
        let Ok(Some(answer)) = tokio::time::timeout(TIMEOUT, cluster.ask(leaf, &request)).await else { break };
        shown.extend(answer.body.to_string().into_bytes());
    }
    shown
}
