//! Tells a leaf what its own changes have done to a document, by reading the stored log.
//!
//! The leaf knows the number of its unsent changes, and the heads `before` them. In each method, `node` is the leaf's
//! id.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

use serde_json::Value;

use crate::documents::replay::{Additions, OldLog};
use crate::documents::{Actor, ChangeHeader, ChangeKind, Conflict, DeadlineEffect, Document};
use crate::identity::{ChangeHash, NodeId};
use crate::replication::readers::stored_document::{Scan, ScannedLog, StoredDocument};
use crate::replication::recovery::losers::Losers;
use crate::replication::store::decode::Chunks;
use crate::replication::store::outline::Outline;

impl StoredDocument {
    /// The actor of a leaf's first unsent change, if that change creates the document.
    pub fn unsent_creator<D: Document>(&self, scan: Scan<'_>, node: NodeId) -> Option<Actor> {
        let before = &self.unsent.as_ref()?.before;
        let is_first_edit = |header: &ChangeHeader| {
            header.seq == 1 && header.kind == ChangeKind::Edit && header.actor.is_of_leaf(node, &self.id)
        };

        self.with_outline::<D, _>(scan, |Outline { changes, log, .. }| {
            // A creation follows the genesis, or else a tombstone.
            let creates = |header: &ChangeHeader| match before.as_slice() {
                [] => header.deps == [*log.genesis()],
                heads => heads.iter().all(|head| log.is_delete(head) && header.deps.contains(head)),
            };
            let mut headers = changes.iter().map(|change| &change.header);
            Some(headers.find(|header| is_first_edit(header) && creates(header)).map(|header| header.actor.clone()))
        })?
    }

    /// The authors of the heads that a leaf's unsent changes follow. `None` if the history cannot be read.
    #[doc(hidden)]
    pub fn authors_before_unsent<D: Document>(&self, scan: Scan<'_>) -> Option<Vec<Actor>> {
        let Some(unsent) = &self.unsent else { return Some(Vec::new()) };
        self.with_outline::<D, _>(scan, |whole| {
            unsent.before.iter().map(|head| whole.log.author_of(head).map(|(actor, _)| actor.clone())).collect()
        })
    }

    /// The actor and the sequence number of the leaf's latest change that a server has confirmed. `None` if there is no
    /// such change, or if the history cannot be read.
    #[doc(hidden)]
    pub fn last_confirmed<D: Document>(&self, scan: Scan<'_>, node: NodeId) -> Option<(Actor, u64)> {
        let own: Vec<(Actor, u64)> = self.with_outline::<D, _>(scan, |Outline { log, .. }| {
            let own = log.actors().filter(|actor| actor.is_of_leaf(node, &self.id));
            Some(own.map(|actor| (actor.clone(), log.greatest_seq(actor))).collect())
        })?;

        // The unsent changes are the leaf's latest ones.
        let mut unsent = self.unsent.as_ref().map_or(0, |unsent| u64::from(unsent.changes));
        for (actor, changes) in own.into_iter().rev() {
            if changes > unsent {
                return Some((actor, changes - unsent));
            }
            unsent -= changes;
        }
        None
    }

    /// Whether none of a leaf's unsent changes says anything about the deadline.
    #[doc(hidden)]
    pub fn unsent_keeps_deadline<D: Document>(&self, scan: Scan<'_>, node: NodeId) -> bool {
        let Some(unsent) = &self.unsent else { return false };
        let keeps_deadline = |whole: &Outline| {
            let own = whole.changes.iter().filter(|change| change.header.actor.is_of_leaf(node, &self.id));
            Some(own.rev().take(unsent.changes as usize).all(|change| change.effect == DeadlineEffect::Keeps))
        };
        self.with_outline::<D, _>(scan, keeps_deadline).unwrap_or(false)
    }

    /// What a leaf's unsent changes have added to counters and arrays. `None` if that cannot be computed.
    pub fn unsent_additions<D: Document>(&self, scan: Scan<'_>, node: NodeId) -> Option<Additions> {
        let unsent = self.unsent.as_ref()?;
        let verified = self.record.as_ref()?.verified;
        let ScannedLog { mut stored, log, .. } = self.whole_log::<D>(scan)?;
        // Without earlier heads, the leaf has created the document, and every change counts.
        let since_sync = if unsent.before.is_empty() { None } else { Some(log.lacking(&unsent.before)?) };
        stored.log = Some(log);

        // The unsent changes are the leaf's latest ones since those heads.
        let is_own = |header: &ChangeHeader| header.actor.is_of_leaf(node, &self.id);
        let own = stored.changes.iter().zip(&stored.headers).filter(|(change, header)| {
            is_own(header) && since_sync.as_ref().is_none_or(|orders| orders.binary_search(&change.order).is_ok())
        });
        let late: BTreeSet<ChangeHash> =
            own.rev().take(unsent.changes as usize).map(|(_, header)| header.hash).collect();

        // The replay of late edits already finds what a series of changes has done, so present these as late.
        let mut document: D = stored.content(&self.id, verified, |_| true)?;
        let find =
            || Additions::from_log(&OldLog::new(document.as_automerge()?, &|header| late.contains(&header.hash))?);
        catch_unwind(AssertUnwindSafe(find)).ok()?
    }

    /// The value at `heads`, which is null if the document was deleted there. `None` if that version cannot be built.
    #[doc(hidden)]
    pub fn value_at<D: Document>(&self, scan: Scan<'_>, heads: &[ChangeHash]) -> Option<Value> {
        let whole = self.whole_log::<D>(scan)?;
        let mut document = self.content_at::<D>(&whole, heads)?;
        if heads.iter().all(|head| whole.log.is_delete(head)) {
            return Some(Value::Null);
        }
        catch_unwind(AssertUnwindSafe(|| document.value())).ok()
    }

    /// Puts a leaf's values that have lost a conflict into `value`, the document at `heads`. Skips those that had lost
    /// at the `earlier` heads already.
    ///
    /// A leaf's edits can also conflict with each other, so `value` may have no room for some. Returns those as further
    /// edits, each as the document before and after it.
    #[doc(hidden)]
    pub fn show_losers<D: Document>(
        &self,
        scan: Scan<'_>,
        node: NodeId,
        [earlier, heads]: [&[ChangeHash]; 2],
        value: &mut Value,
    ) -> Vec<[Value; 2]> {
        let Some(whole) = self.whole_log::<D>(scan) else { return Vec::new() };
        let own_actors = whole.log.actors().filter(|actor| actor.is_of_leaf(node, &self.id));
        let authors: BTreeSet<String> = own_actors.filter_map(Actor::node).map(|node| node.to_string()).collect();

        let [known, conflicts] =
            [earlier, heads].map(|heads| self.conflicts_at::<D>(&whole, heads).unwrap_or_default());
        let losers = Losers::new(&conflicts, &known, |node| authors.contains(node));
        let winners = losers.winners(&conflicts, |node| authors.contains(node));
        let mut versions = losers.versions(value).collect::<Vec<_>>().into_iter();
        let Some(with_losers) = versions.next() else { return Vec::new() };

        let mut further: Vec<[Value; 2]> = versions.map(|version| [value.clone(), version]).collect();
        further.extend(winners.versions(&with_losers).map(|version| [with_losers.clone(), version]));
        *value = with_losers;
        further
    }

    /// Copies of the present `value` that together show each value that has lost a conflict, whoever wrote it.
    #[doc(hidden)]
    pub fn versions_with_losers<D: Document>(&self, scan: Scan<'_>, value: &Value) -> Vec<Value> {
        let conflicts = self.whole_log::<D>(scan).and_then(|whole| self.conflicts_at::<D>(&whole, self.heads()));
        Losers::new(&conflicts.unwrap_or_default(), &[], |_| true).versions(value).collect()
    }

    fn conflicts_at<D: Document>(&self, whole: &ScannedLog, heads: &[ChangeHash]) -> Option<Vec<Conflict>> {
        let mut document = self.content_at::<D>(whole, heads)?;
        catch_unwind(AssertUnwindSafe(|| document.conflicts())).ok()
    }

    /// The content that the document had at `heads`. `None` if that version cannot be built.
    fn content_at<D: Document>(&self, whole: &ScannedLog, heads: &[ChangeHash]) -> Option<D> {
        if heads.is_empty() || !whole.log.knows_all(heads) {
            return None;
        }

        let after_heads = whole.log.lacking(heads)?;
        let applied = whole.stored.changes.iter().filter(|change| {
            whole.log.quarantined(change.order as usize).is_none() && after_heads.binary_search(&change.order).is_err()
        });
        let chunks = Chunks::new(applied, self.record.as_ref()?.verified);
        Some(chunks.build::<D>(&self.id, whole.stored.base_snapshot()).ok()?.document)
    }
}
