//! What the uplink keeps on the leaf. The parts are listed from the lowest, and each uses only lower ones.
//!
//! | Part | Job |
//! |---|---|
//! | [`rows`] | reads and writes the storage |
//! | [`saved`] | the state that survives a restart |
//! | [`monitor`] | the status and the warnings |
//! | [`edits`] | decides, without I/O, what to list of a document |
//! | [`kept`] | holds changes that the leaf may send again |
//! | [`refused`] | the list of refused changes |
//! | [`removal`] | removes the cluster's documents, after listing their edits as refused |

mod edits;
pub(super) mod kept;
mod monitor;
mod refused;
mod removal;
mod rows;
mod saved;

use std::sync::Arc;

use knot_node::handle::Handle;
use knot_node::storage::{LEAF_STATE_KEY, Storage, read_meta};
use tokio::sync::Notify;

pub(super) use self::edits::Preserve;
use self::monitor::Monitor;
use self::refused::RefusedList;
use self::removal::{ERASE, Removal};
use self::rows::{Rows, to_account_error};
use self::saved::{Saved, SavedState};
use crate::accounts::AccountError;
use crate::clock::Clock;
use crate::leaves::selection::Selection;
use crate::leaves::status::Status;
use crate::records::store::RecordStore;

/// The parts that the uplink and its sessions share. Each part has private fields.
pub(super) struct Store {
    pub(super) records: Arc<RecordStore>,
    pub(super) clock: Arc<Clock>,
    pub(super) rows: Rows,
    pub(super) state: Arc<SavedState>,
    pub(super) monitor: Arc<Monitor>,
    pub(super) refused: Arc<RefusedList>,
    pub(super) removal: Removal,
    /// Asks the session for a ping.
    pub(super) ping: Notify,
}

impl Store {
    pub(super) fn new(records: &Arc<RecordStore>, clock: &Arc<Clock>, selection: Selection, server: String) -> Self {
        let rows = Rows::new(records.handle().clone());
        let state = Arc::new(SavedState::new(&rows, selection));
        let status = Status { server, offline_since: Some(clock.now()), ..Status::default() };
        let monitor = Arc::new(Monitor::new(records.handle(), &state, status));
        let refused = Arc::new(RefusedList::new(&rows, clock, &state, &monitor));
        let removal = Removal::new(&rows, &state, &monitor, &refused);
        Self {
            records: records.clone(),
            clock: clock.clone(),
            rows,
            state,
            monitor,
            refused,
            removal,
            ping: Notify::new(),
        }
    }

    pub(super) fn handle(&self) -> &Handle {
        self.records.handle()
    }

    /// Restores each part from the storage. `token` is the digest of the configured token.
    pub(super) async fn load(&self, origin: &str, token: &str) -> Result<(), AccountError> {
        let read = |storage: &dyn Storage| {
            let (refused_count, last_refused) = refused::count(storage)?;
            Ok((read_meta(storage, LEAF_STATE_KEY)?, read_meta(storage, ERASE)?, refused_count, last_refused))
        };
        let (state, erase_marker, refused_count, last_refused) =
            self.handle().with_storage(read).await?.map_err(to_account_error)?;

        let state = state.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default();
        let mut saved: Saved = crate::records::read(&state);
        saved.last_refused = saved.last_refused.max(last_refused);
        // Release 4847fd2 did not record which collections it had fetched.
        saved.fetched.get_or_insert_with(|| saved.held.clone());
        // The servers for failover were announced by the origin that was configured then.
        if saved.origin != origin {
            saved.servers.clear();
        }

        // The files may still hold the bytes of removed documents.
        if erase_marker.is_some() {
            self.removal.resume_erasing();
        }
        self.monitor.update(|status| {
            // A new token may restore the access, so the status shows only a sign-out of the configured one.
            status.signed_out = saved.signed_out.is_some() && saved.token == token;
            let is_signed_in = saved.signed_out.is_none();
            status.user = if is_signed_in { saved.user.clone() } else { None };
            status.password_mark = if is_signed_in { saved.password_mark.clone() } else { None };
            status.offline_since = saved.last_contact.or(status.offline_since);
            status.servers.clone_from(&saved.servers);
            status.refused = refused_count;
        });
        self.state.restore(saved);

        // An earlier release may have crashed between listing edits and removing them. This withdraws that entry.
        // Adding the next entry tries it again, so a full disk need not stop the leaf.
        self.refused.withdraw_interrupted().await.ok();
        self.state.configure_engine().await?;
        Ok(self.monitor.count_waiting().await?)
    }
}
