//! What a leaf remembers about its cluster across restarts. It is one row of the local storage, which each change
//! rewrites.
//!
//! A leaf *signs out* when it loses its access, and then removes the cluster's data. A *run* is one start of a server.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use knot_engine::documents::{DocumentId, Editor};
use knot_engine::{Boot, ClusterId};
use knot_node::handle::{ServerEngine, Stopped};
use knot_node::storage::LEAF_STATE_KEY;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::rows::Rows;
use crate::accounts::{AccountError, Coverage};
use crate::leaves::selection::Selection;
use crate::leaves::status::Problem;
use crate::leaves::wire::{Creation, LastPush};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Saved {
    /// The configured URL under which the leaf has learnt `servers`.
    pub(crate) origin: String,
    /// The URLs of the cluster's servers.
    pub(crate) servers: Vec<String>,
    pub(crate) cluster: Option<ClusterId>,
    /// The digest of the token of the last session or sign-out.
    pub(crate) token: String,
    pub(crate) user: Option<String>,
    /// A digest that changes with the user's password.
    pub(crate) password_mark: Option<String>,
    /// Why the leaf has signed out, if it has.
    pub(crate) signed_out: Option<Problem>,
    pub(crate) last_contact: Option<i64>,
    /// The collections that may contain cluster data.
    pub(super) held: Selection,
    /// The documents in `held` that may be the cluster's. `None` is all of them.
    pub(super) readable: Option<Coverage>,
    /// The collections that were compared with the cluster since they were last removed. Release 4847fd2 wrote none.
    pub(super) fetched: Option<Selection>,
    /// The collections in `fetched` that still wait for some of their documents.
    incomplete: BTreeSet<String>,
    /// Documents that were discarded to make way for the cluster's version, which has not arrived.
    pub(crate) replaced: BTreeSet<DocumentId>,
    /// The user may read no document.
    pub(crate) is_unreadable: bool,
    /// The cluster may have lost changes that it had confirmed. The next complete sync settles that.
    pub(crate) is_in_doubt: bool,
    /// Runs of servers that were in the cluster when it held all that the leaf held. A restore from a copy of the data
    /// folder leaves no trace but a new run.
    pub(crate) synced_runs: Vec<Boot>,
    /// Whether all members understand changes that keep a document's deadline. Earlier releases do not.
    pub(crate) keeps_deadlines: bool,
    /// An author of the API token's record, by which the cluster can tell a purged token from a lost one.
    pub(crate) token_actor: Option<Vec<u8>>,
    /// The latest change that the cluster has confirmed. A cluster that has lost it was restored.
    pub(crate) last_push: Option<LastPush>,
    /// The highest number that a refused change has had.
    pub(crate) last_refused: u64,
    /// Where the edits of the entry `last_refused` come from. Only earlier releases set it: they listed edits in one
    /// commit, and removed them there in the next.
    pub(super) last_source: Option<Source>,
    /// The unsent [creations](crate::leaves::uplink::creations) of documents that a pull may have dropped. The leaf
    /// reports the dropped ones, so that an old copy of its folder cannot repeat them.
    pub(crate) creations: BTreeSet<Creation>,
}

/// What holds edits before they are listed as refused.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Source {
    /// The unsent changes of a document with this etag.
    Document { id: DocumentId, etag: String },
    /// The engine's unplaced edit with this number.
    Unplaced(u64),
}

impl Saved {
    /// Whether the first sync of the collection is complete. Until then, a missing document may exist in the cluster.
    pub(crate) fn has_fetched(&self, collection: &str) -> bool {
        self.fetched.as_ref().is_some_and(|fetched| fetched.matches(collection))
            && !self.incomplete.contains(collection)
    }

    pub(crate) fn has_fetched_all(&self, selection: &Selection) -> bool {
        self.fetched.as_ref().is_some_and(|fetched| fetched.covers_all(selection)) && self.incomplete.is_empty()
    }
}

/// Holds [`Saved`] in memory, and changes it only after the change is durable.
pub(crate) struct SavedState {
    rows: Rows,
    configured: Selection,
    saved: Mutex<Saved>,
}

impl SavedState {
    pub(super) fn new(rows: &Rows, configured: Selection) -> Self {
        Self { rows: rows.clone(), configured, saved: Mutex::default() }
    }

    /// Sets the value that was read at startup. It writes nothing.
    pub(super) fn restore(&self, saved: Saved) {
        *self.saved.lock().unwrap_or_else(PoisonError::into_inner) = saved;
    }

    /// The collections that the configuration selects.
    pub(crate) fn configured(&self) -> &Selection {
        &self.configured
    }

    pub(crate) fn get(&self) -> Saved {
        self.saved.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn inspect<T>(&self, read: impl FnOnce(&Saved) -> T) -> T {
        read(&self.saved.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// The collections to sync. Those that are no longer configured stay until the cluster has their changes.
    pub(crate) fn selection(&self) -> Selection {
        self.inspect(|saved| self.configured.union(&saved.held))
    }

    /// Applies `change`, and writes the result if it differs. Calls must not overlap.
    pub(crate) async fn save(&self, change: impl FnOnce(&mut Saved)) -> Result<(), AccountError> {
        let mut saved = self.get();
        change(&mut saved);
        if saved != self.get() {
            self.rows.write(LEAF_STATE_KEY.into(), Some(json!(saved))).await?;
            *self.saved.lock().unwrap_or_else(PoisonError::into_inner) = saved;
        }
        Ok(())
    }

    /// Records a finished comparison of `selection`. `incomplete` names the collections with documents left to pull.
    pub(crate) async fn note_fetched(
        &self,
        selection: &Selection,
        incomplete: BTreeSet<String>,
    ) -> Result<(), AccountError> {
        self.save(|saved| {
            saved.fetched = Some(selection.clone());
            saved.incomplete = incomplete;
        })
        .await
    }

    /// Tells the engine in whose name it writes changes, and whether the cluster has members of an earlier release.
    pub(crate) async fn configure_engine(&self) -> Result<(), Stopped> {
        let Saved { user, keeps_deadlines, .. } = self.get();
        let configure = move |engine: &mut ServerEngine, _| {
            engine.become_leaf(user.as_deref().and_then(Editor::new));
            engine.note_earlier_cluster(!keeps_deadlines);
        };
        self.rows.handle().look(configure).await
    }
}
