//! Finds the records that retired servers have left behind.
//!
//! A server that was force-left can return. It writes its records with patches, which a deleted document refuses. So
//! they are created again for it, empty. After their purge, its first patches are late edits, which no operator needs to
//! see.

use std::time::Duration;

use knot_engine::documents::{DocumentId, Scope};
use knot_engine::membership::Status;
use knot_engine::{Instant, NodeId, Summary, UnplacedReason};
use knot_node::handle::{Handle, ServerEngine, Stopped};

const PAGE: usize = 1_024;
/// A page of unplaced edits is small, because each entry carries a value.
const UNPLACED_PAGE: usize = 16;

/// Goes through a collection that has one record for each server, a page at a time.
#[derive(Debug)]
pub(super) struct RetiredRecords {
    pub(super) collection: &'static str,
    /// The last key of the previous page, or `None` to start from the beginning.
    after: Option<String>,
    /// The unplaced edits up to this number have been looked at.
    unplaced_after: u64,
}

impl RetiredRecords {
    pub(super) const fn new(collection: &'static str) -> Self {
        Self { collection, after: None, unplaced_after: 0 }
    }

    /// Moves on by one page. Returns its records that are no newer than the sequence number `end`, and whose servers
    /// have been retired for `grace`.
    pub(super) async fn next_due(
        &mut self,
        handle: &Handle,
        end: u64,
        grace: Duration,
    ) -> Result<Vec<Summary>, Stopped> {
        let collection = self.collection;
        let after = self.after.take();
        let query = handle.query(move |engine, now| {
            let mut page = engine.list(&Scope::Global, collection, "", after.as_deref(), PAGE);
            let next_after = page.get(PAGE - 1).map(|last| last.id.key().to_owned());

            page.retain(|record| {
                record.sequence <= end && record.id.key().parse().is_ok_and(|node| is_retired(engine, node, grace, now))
            });
            // A server that is behind may not know all members.
            if !page.is_empty() && !engine.completeness(&Scope::Global, now).is_current() {
                page.clear();
            }
            (page, next_after)
        });

        let (due, next_after) = query.await?;
        self.after = next_after;
        Ok(due)
    }

    /// Dismisses the unplaced edits of these records, in the next page of all such edits.
    pub(super) async fn dismiss_unplaced(&mut self, handle: &Handle) -> Result<(), Stopped> {
        let after = self.unplaced_after;
        for edit in handle.query(move |engine, _| engine.unplaced(after, UNPLACED_PAGE)).await? {
            if edit.document.collection() == self.collection {
                if edit.reason == UnplacedReason::Pending {
                    break;
                }
                handle.dismiss(edit.number).await?;
            }
            self.unplaced_after = edit.number;
        }
        Ok(())
    }

    /// The keys of records that were deleted although their servers have since returned.
    pub(super) async fn returned(&self, handle: &Handle) -> Result<Vec<String>, Stopped> {
        let collection = self.collection;
        let query = handle.query(move |engine, _| {
            if engine.deletes_since(&Scope::Global, collection, 0, 1).is_empty() {
                return Vec::new();
            }

            let alive = engine.members().filter(|member| member.status == Status::Alive);
            alive
                .map(|member| member.record.node.to_string())
                .filter(|key| is_deleted(engine, collection, key))
                .collect()
        });
        query.await
    }
}

/// Whether the server has been retired for at least `grace`.
fn is_retired(engine: &ServerEngine, node: NodeId, grace: Duration, now: Instant) -> bool {
    // A missing member is still expected to return.
    if engine.departures().get(&node).is_some() {
        return false;
    }

    // The member table drops a retired server after a day.
    let Some(member) = engine.member(&node) else { return true };
    !member.is_expected() && now.since(member.since) >= grace
}

fn is_deleted(engine: &ServerEngine, collection: &str, key: &str) -> bool {
    let Ok(id) = DocumentId::new(Scope::Global, collection, key) else { return false };
    engine.summary(&id).is_some_and(|record| record.deleted)
}
