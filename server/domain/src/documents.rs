//! The documents of applications: writes, lists, queries, indexes, the feed and unplaced edits. It knows no HTTP.
//!
//! Programs can use [`DocumentWriter`] and [`Indexes`]. The other modules serve knot's own API and pages:
//!
//! | Module | Job |
//! |---|---|
//! | `write` | the one path of every write: rights, the default time to live and audit |
//! | `based`, `kept_branches` | edits of an earlier version; the versions of clients that send many |
//! | `missed_deletes` | the keys of deletes that have found no document |
//! | `rules` | schemas and quotas, which depend on the result of a write |
//! | `large`, `dry_run` | values that exceed one change; predictions of a bulk write |
//! | `holdings` | which documents this server or leaf can answer for |
//! | `list`, `feed` | pages of a collection; the stream of changes |
//! | `search`, `indexes` | the query language; what narrows a query |
//! | `versions` | which earlier versions a share gives |
//! | `files` | documents as Automerge files |
//! | `listed` | unplaced edits and refused changes, which an operator must apply or dismiss |
//! | `conflicts` | conflicts as reads, lists and the feed show them |
//! | `error`, `compat` | the error of all these; the methods of earlier releases, which stay public |
//!
//! Single, bulk and large writes, dry runs, page saves, restores and applied edits all go through `write`. A leaf runs
//! the same path for its own writes. It then pushes finished changes, so the hub applies only the path's rights, rules
//! and audit. This layer reaches a leaf's uplink through the trait `Upstream`.
//!
//! The read of one document has no module here: its route calls the node's `Handle`.
//!
//! A query runs on the task of its request, and reads stored values. Indexes only narrow the keys that it reads, and
//! one task keeps them current from the change stream. A dispatcher wakes only the feeds that an update concerns.

#[doc(hidden)]
pub mod based;
mod compat;
#[doc(hidden)]
pub mod conflicts;
#[doc(hidden)]
pub mod dry_run;
#[doc(hidden)]
pub mod error;
#[doc(hidden)]
pub mod feed;
#[doc(hidden)]
pub mod files;
#[doc(hidden)]
pub mod holdings;
mod indexes;
mod kept_branches;
#[doc(hidden)]
pub mod large;
#[doc(hidden)]
pub mod list;
#[doc(hidden)]
pub mod listed;
mod missed_deletes;
#[doc(hidden)]
pub mod rules;
#[doc(hidden)]
pub mod search;
#[doc(hidden)]
pub mod versions;
#[doc(hidden)]
pub mod write;

use std::sync::Arc;

use knot_engine::documents::Ttl;
use knot_node::handle::Stopped;
use tokio::sync::Semaphore;

use self::holdings::Holdings;
pub use self::indexes::Indexes;
#[doc(hidden)]
pub use self::indexes::{IndexState, IndexStatus};
use self::kept_branches::KeptBranches;
use self::rules::Rules;
use crate::accounts::store::IndexedStore;
use crate::audit::AuditLog;
use crate::collections::Collections;

/// Names the caller in each change, and audits the edits that people make. Clones are cheap.
#[derive(Clone, Debug)]
pub struct DocumentWriter {
    store: Arc<IndexedStore>,
    holdings: Holdings,
    audit: AuditLog,
    collections: Collections,
    rules: Arc<Rules>,
    /// Limits the jobs that rebuild the base of an edit.
    rebuilds: Arc<Semaphore>,
    branches: Arc<KeptBranches>,
}

impl DocumentWriter {
    pub(crate) fn new(store: &Arc<IndexedStore>, audit: &AuditLog) -> Self {
        let holdings = Holdings::new(store.handle().clone(), store.zone());
        let collections = Collections::new(store, audit);
        let rules = Arc::new(Rules::new(store, &collections));
        let rebuilds = Arc::new(Semaphore::new(based::REBUILDS_MAX));
        Self {
            store: store.clone(),
            holdings,
            audit: audit.clone(),
            rules,
            collections,
            rebuilds,
            branches: Arc::default(),
        }
    }

    #[doc(hidden)]
    #[must_use]
    pub fn rules(&self) -> &Rules {
        &self.rules
    }

    /// The settings of the collections.
    #[must_use]
    pub const fn collections(&self) -> &Collections {
        &self.collections
    }

    /// What a write without a `ttl` does to a document of this collection. One that `replaces` the document gives it
    /// the collection's time to live, or none. Any other keeps the deadline of an existing document.
    pub async fn default_ttl(&self, collection: &str, replaces: bool) -> Result<Ttl, Stopped> {
        Ok(match (self.collections.default_ttl(collection).await?, replaces) {
            (Some(ttl), true) => Ttl::For(ttl),
            (Some(ttl), false) => Ttl::IfNew(ttl),
            (None, true) => Ttl::Never,
            (None, false) => Ttl::Keep,
        })
    }
}

#[cfg(test)]
mod tests {
    use knot_engine::EditRequest;
    use knot_engine::documents::{DocumentId, Edit, Scope};
    use serde_json::json;

    use super::*;
    use crate::accounts::{AuditFilter, Caller, Who};
    use crate::fixture::Fixture;

    #[tokio::test]
    async fn audits_sessions_and_the_deletes_of_users() {
        let fixture = Fixture::start();
        let writer = DocumentWriter::new(fixture.store(), fixture.audit());
        let user = |name: &str, session: Option<&str>| {
            let who = Who::User { id: name.to_owned(), username: name.to_owned(), session: session.map(str::to_owned) };
            Caller { who, ..Caller::machine() }
        };
        for (by, audited) in [
            (Caller::machine(), &[][..]),
            (user("token", None), &["document.delete"]),
            (user("browser", Some("s1")), &["document.change", "document.delete"]),
        ] {
            let id = DocumentId::new(Scope::Global, "things", by.actor().0).unwrap();
            for edit in [Edit::Put(json!({"a": 1})), Edit::Put(json!({"a": 1})), Edit::Delete] {
                writer.edit_with_ttl(&by, EditRequest::new(id.clone(), edit), None, Ttl::Keep).await.unwrap().unwrap();
            }
            let filter = AuditFilter { actor: Some(by.actor().0.to_owned()), ..AuditFilter::default() };
            let (entries, _) = fixture.audit().search(&filter, 10).await.unwrap();
            let mut events: Vec<String> = entries.into_iter().map(|entry| entry.event).collect();
            events.sort();
            assert_eq!(events, audited);
        }
    }
}
