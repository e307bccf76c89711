//! Tells whether the user of a silent stream waits for something. An idle stop would end that work.
//!
//! | Stream | Its user waits |
//! |---|---|
//! | a command or a copy, which ends by itself | always |
//! | a connection to a port | if its last data went into the space, as with a slow request or query |
//! | SSH, whose data is encrypted | if the container has an SSH command without a terminal |
//! | a terminal or a log, which can stay open unused | never |

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use knot_api::inside::Open;
use knot_spaces::auto_stop::StopCause;
use knot_spaces::containers::Hosting;
use knot_spaces::inside::Container;
use tokio::time::Instant;

use super::hosting::HostingServer;
use super::link::Request;

/// Not every message gets an answer, so a connection counts as unused after this time.
const ANSWER_WAIT_MAX: Duration = Duration::from_hours(1);
/// The search for SSH commands runs in the container, so it begins only this long before an idle stop. That precedes
/// the warning.
const SEARCH_LEAD: Duration = Duration::from_secs(45);
const SEARCH_INTERVAL: Duration = Duration::from_secs(10);

/// What one stream knows about its user's wait.
#[derive(Debug, Default)]
pub(super) struct Waiting(Mutex<Signs>);

#[derive(Debug, Default)]
struct Signs {
    /// When the last input arrived, unless output has followed.
    unanswered_since: Option<Instant>,
    /// When the last search for SSH commands ended, and whether it found one.
    last_search: Option<(Instant, bool)>,
}

impl Waiting {
    pub(super) fn handle_input(&self) {
        self.signs().unanswered_since = Some(Instant::now());
    }

    pub(super) fn handle_output(&self) {
        self.signs().unanswered_since = None;
    }

    pub(super) async fn is_waiting(&self, server: &HostingServer, request: &Request) -> bool {
        if request.is_port() {
            self.signs().unanswered_since.is_some_and(|since| since.elapsed() < ANSWER_WAIT_MAX)
        } else if matches!(request.open, Open::Ssh { .. }) {
            self.has_ssh_command(server, &request.space_id).await
        } else {
            matches!(
                request.open,
                Open::Exec { .. } | Open::Shell { terminal: None } | Open::Download { .. } | Open::Upload { .. }
            )
        }
    }

    async fn has_ssh_command(&self, server: &HostingServer, space_id: &str) -> bool {
        let stop = server.conditions.auto_stop(space_id);
        if !stop.is_some_and(|stop| stop.cause == StopCause::Idle && stop.remaining < SEARCH_LEAD) {
            return false;
        }

        let last_search = self.signs().last_search;
        if let Some((at, was_found)) = last_search
            && at.elapsed() < SEARCH_INTERVAL
        {
            return was_found;
        }

        let Hosting::On(containers) = server.local.hosting() else { return false };
        let search = async { Container::find(&*containers, space_id).await?.has_ssh_command().await };
        // After a failure, the user still gets the warning.
        let is_found = Box::pin(search).await.unwrap_or(false);
        self.signs().last_search = Some((Instant::now(), is_found));
        is_found
    }

    fn signs(&self) -> MutexGuard<'_, Signs> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
