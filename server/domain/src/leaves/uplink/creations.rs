//! Keeps an old copy of the leaf's folder from creating a document a second time.
//!
//! A pull can drop the change in which the leaf created a document, because the cluster has trimmed a document of the
//! same name or purged its tombstone. The leaf then replays the creation as a new change. The document records that
//! replay, but the record ends when the document is deleted and purged. The original change would then look new.
//!
//! So the cluster also purges the actor of the original change, as a server does for its own replays:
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

/// Reports the noted creations that were dropped, and forgets the others. No pull may be in progress.
pub(super) async fn report_dropped(store: &Store, connection: &mut Connection) -> Result<(), Ended> {
    let noted = store.state.inspect(|saved| saved.creations.clone());
    if noted.is_empty() {
        return Ok(());
    }

    let documents = store.rows.stored(noted.iter().map(|creation| creation.id.clone()).collect()).await?;
    let find = move |scan: Scan<'_>| -> BTreeSet<Creation> {
        let mut dropped = BTreeSet::new();
        for (creation, stored) in noted.into_iter().zip(documents) {
            let actor = Actor(creation.actor.clone().into());
            let is_gone_from_log = stored.greatest_seq::<AutomergeDocument>(scan, &actor) == Some(0);
            if is_gone_from_log {
                dropped.insert(creation);
            }
        }
        dropped
    };
    let mut dropped = store.handle().with_scan(find).await?;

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

    // Those that the server has not purged stay noted for the next attempt.
    Ok(store.state.save(|saved| saved.creations = dropped).await?)
}
