//! The status and warnings that a leaf shows, and the signals on which its requests wait.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use knot_node::handle::{Handle, ServerEngine, Stopped};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::saved::SavedState;
use crate::leaves::status::{Progress, Status, Warning};

const COUNT_PAUSE: Duration = Duration::from_millis(50);

/// What the leaf has observed since its start. It is kept only in memory.
#[derive(Debug, Default)]
pub(crate) struct Observed {
    pub(crate) warnings: Vec<Warning>,
    /// When the server last answered a ping, in Unix milliseconds.
    pub(crate) last_contact: Option<i64>,
    /// When the leaf and its server last held the same documents.
    pub(crate) agreed_at: Option<Instant>,
    /// The latest time of which both sides are known to have received all writes. Unlike `agreed_at`, it also advances
    /// while one side keeps writing.
    pub(crate) confirmed_at: Option<Instant>,
    /// What the current session has last published. `None` while offline.
    pub(crate) progress: Option<Progress>,
    /// The cluster has withdrawn the leaf's access, and has not accepted the leaf since. Unlike the stored sign-out,
    /// this needs no room on the disk.
    pub(crate) is_withdrawn: bool,
}

/// Publishes the [`Status`], and keeps its count of unsent changes current.
pub(crate) struct Monitor {
    handle: Handle,
    state: Arc<SavedState>,
    status: watch::Sender<Status>,
    verdicts: watch::Sender<()>,
    observed: Mutex<Observed>,
}

impl Monitor {
    pub(super) fn new(handle: &Handle, state: &Arc<SavedState>, status: Status) -> Self {
        Self {
            handle: handle.clone(),
            state: state.clone(),
            status: watch::Sender::new(status),
            verdicts: watch::Sender::default(),
            observed: Mutex::default(),
        }
    }

    /// Hold the guard briefly: it blocks updates.
    pub(crate) fn status(&self) -> watch::Ref<'_, Status> {
        self.status.borrow()
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Status> {
        self.status.subscribe()
    }

    /// Changes when the cluster has confirmed, refused or replaced changes.
    pub(crate) fn verdicts(&self) -> watch::Receiver<()> {
        self.verdicts.subscribe()
    }

    /// Wakes the receivers of [`Monitor::verdicts`].
    pub(crate) fn note_verdict(&self) {
        self.verdicts.send_replace(());
    }

    /// Changes the status, and wakes its watchers only if it differs.
    pub(crate) fn update(&self, change: impl FnOnce(&mut Status)) {
        self.status.send_if_modified(|status| {
            let before = status.clone();
            change(status);
            *status != before
        });
    }

    pub(crate) fn observed(&self) -> MutexGuard<'_, Observed> {
        self.observed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ends the user's access to the leaf without a write, also on open streams.
    pub(crate) fn note_withdrawn(&self) {
        let was_withdrawn = std::mem::replace(&mut self.observed().is_withdrawn, true);
        if !was_withdrawn {
            self.handle.rights().note(None);
        }
    }

    /// Ends the logins with an earlier password without a write, also on open streams. A leaf that is not signed in
    /// has no password mark, and gets none here.
    pub(crate) fn note_password_mark(&self, mark: &str) {
        let is_new = self.status().password_mark.as_deref().is_some_and(|known| known != mark);
        if is_new {
            self.update(|status| status.password_mark = Some(mark.to_owned()));
            self.handle.rights().note(None);
        }
    }

    /// Adds or removes a warning. It replaces another one with the same code.
    pub(crate) fn set_warning(&self, warning: Warning, applies: bool) {
        let warnings = &mut self.observed().warnings;
        if applies && warnings.contains(&warning) {
            return;
        }
        warnings.retain(|known| known.code() != warning.code());
        if applies {
            tracing::warn!("{warning}; {}", warning.remedy());
            warnings.push(warning);
        }
    }

    /// The time of the last pong in this or an earlier run, in Unix milliseconds.
    pub(crate) fn last_contact(&self) -> Option<i64> {
        let stored = self.state.inspect(|saved| saved.last_contact);
        self.observed().last_contact.or(stored)
    }

    /// Shows the leaf as offline, and saves the time of its last contact for the next start.
    pub(crate) async fn note_offline(&self) {
        if self.status.borrow().online {
            // The leaf is offline since its last contact, not since now: the machine may have slept for days.
            let since = self.last_contact();

            // Only a connected server can tell whether another leaf runs on a copy of this data folder.
            self.set_warning(Warning::Copied, false);
            self.observed().progress = None;
            self.update(|status| {
                status.online = false;
                status.synced = false;
                status.offline_since = since;
            });
            self.state.save(|saved| saved.last_contact = since).await.ok();
        }
    }

    /// Counts the unsent changes again after local updates, at most once in [`COUNT_PAUSE`].
    pub(crate) async fn follow_edits(&self) -> Result<(), Stopped> {
        loop {
            // Subscribe before counting, so that no update is missed. A new subscription skips those already counted.
            let mut changes = self.handle.subscribe();
            self.count_waiting().await?;
            sleep(COUNT_PAUSE).await;
            let _ = changes.recv().await;
        }
    }

    /// Updates the status with the number of unsent changes and late edits.
    pub(crate) async fn count_waiting(&self) -> Result<(), Stopped> {
        let selection = self.state.selection();
        let status = self.status.clone();
        let count = move |engine: &ServerEngine, now| {
            let unsent = engine.unsent().iter().filter(|(id, _)| selection.contains(id));
            let waiting = unsent.map(|(_, unsent)| u64::from(unsent.changes)).sum::<u64>()
                + engine.history_status(now).unplaced as u64;
            status.send_if_modified(|status| {
                status.synced &= waiting == 0;
                std::mem::replace(&mut status.waiting, waiting) != waiting
            });
        };
        self.handle.query(count).await
    }
}
