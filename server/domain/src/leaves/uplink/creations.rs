//! Keeps an old copy of the leaf's folder from creating a document a second time.
//!
//! A pull can drop the change in which the leaf created a document, because the cluster has trimmed a document of the
//! same name or purged its tombstone. The leaf then replays the creation as a new change. The document remembers that
//! replay, but only until it is deleted and purged. The dropped change would then look new.
//!
//! So the cluster also purges the actor of the dropped change, as a server does for its own replays:
//!
//! 1. Before it stores a pull, the leaf notes each unsent creation that the pull may drop.
//! 2. Afterwards, and at the start of each session, it reports those that are gone from its logs.
//!
//! A restored folder then holds a change of a purged actor, and lists it as refused.

use std::collections::{BTreeMap, BTreeSet};

use knot_engine::NodeId;
use knot_engine::documents::{Actor, AutomergeDocument, DocumentId};
use knot_engine::transfer::{Scan, StoredDocument};

use super::connection::{Connection, Ended};
use super::store::Store;
use crate::leaves::wire::{BATCH_MAX, Creation};

/// A pull adds at most one batch. More pile up only while the servers are of release 4847fd2, which purges none.
const NOTED_MAX: usize = 8 * BATCH_MAX;

/// Notes the unsent creations among these documents, and returns their actors.
pub(super) async fn note(
    store: &Store,
    node: NodeId,
    documents: Vec<StoredDocument>,
) -> Result<BTreeMap<DocumentId, Actor>, Ended> {
    if documents.is_empty() {
        return Ok(BTreeMap::new());
    }

    let find = move |scan: Scan<'_>| -> BTreeMap<_, _> {
        let mut creators = BTreeMap::new();
        for stored in documents {
            if let Some(actor) = stored.unsent_creator::<AutomergeDocument>(scan, node) {
                creators.insert(stored.id, actor);
            }
        }
        creators
    };
    let creators = store.handle().with_scan(find).await?;

    let found = creators.iter().map(|(id, actor)| Creation { id: id.clone(), actor: actor.0.to_vec() });
    store
        .state
        .save(|saved| {
            let room = NOTED_MAX.saturating_sub(saved.creations.len());
            saved.creations.extend(found.take(room));
        })
        .await?;
    Ok(creators)
}

/// Reports the noted creations that were dropped, and forgets those that are still in their logs. No pull may be in
/// progress.
pub(super) async fn report_dropped(store: &Store, connection: &mut Connection) -> Result<(), Ended> {
    let noted = store.state.inspect(|saved| saved.creations.clone());
    if noted.is_empty() {
        return Ok(());
    }

    let documents = store.rows.stored(noted.iter().map(|creation| creation.id.clone()).collect()).await?;
    let Unsettled { mut dropped, unreadable } =
        store.handle().with_scan(move |scan| find_unsettled(scan, noted, documents)).await?;

    while !dropped.is_empty() {
        // A request names each document once.
        let mut batch: Vec<Creation> = dropped.iter().take(BATCH_MAX).cloned().collect();
        batch.dedup_by(|next, earlier| next.id == earlier.id);
        if !connection.report_dropped(batch.clone()).await? {
            break;
        }
        for creation in &batch {
            dropped.remove(creation);
        }
    }

    // Keep a creation for the next attempt if the server has not confirmed its purge, or if its log was unreadable.
    Ok(store.state.save(|saved| saved.creations = &dropped | &unreadable).await?)
}

/// The noted creations that the leaf must not forget yet.
#[derive(Default)]
struct Unsettled {
    dropped: BTreeSet<Creation>,
    /// The logs of these could not be read, so they may have been dropped too.
    unreadable: BTreeSet<Creation>,
}

/// Looks for each creation in its log. `documents` has the document of each creation, in the same order.
fn find_unsettled(scan: Scan<'_>, noted: BTreeSet<Creation>, documents: Vec<StoredDocument>) -> Unsettled {
    let mut unsettled = Unsettled::default();
    for (creation, stored) in noted.into_iter().zip(documents) {
        let actor = Actor(creation.actor.clone().into());
        match stored.greatest_seq::<AutomergeDocument>(scan, &actor) {
            // The log has no change of this actor.
            Some(0) => _ = unsettled.dropped.insert(creation),
            Some(_) => {}
            None => _ = unsettled.unreadable.insert(creation),
        }
    }
    unsettled
}

#[cfg(test)]
mod tests {
    use knot_engine::documents::Scope;
    use serde_json::json;

    use super::*;
    use crate::fixture::Fixture;

    #[tokio::test]
    async fn a_failed_scan_neither_reports_nor_forgets_a_creation() {
        let fixture = Fixture::start();
        let handle = fixture.records().handle();
        fixture.records().create("notes", "a", json!({"n": 1})).await.unwrap();
        let stored = handle.stored(DocumentId::new(Scope::Global, "notes", "a").unwrap()).await.unwrap();
        let noted = BTreeSet::from([Creation { id: stored.id.clone(), actor: vec![1; 24] }]);

        let unsettled = find_unsettled(&|_| None, noted.clone(), vec![stored]);
        assert!(unsettled.dropped.is_empty());
        assert_eq!(unsettled.unreadable, noted);
    }
}
