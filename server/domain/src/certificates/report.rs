//! Keeps the certificates' frequent checks from repeating themselves in the log and in the record of the last run.

use super::CertificateError;
use crate::coordinator::Run;

/// Logs the error of a refresh, unless the refresh before had the same.
pub(super) struct RefreshLog {
    /// Names the certificate in the message.
    what: &'static str,
    last_error: Option<String>,
}

impl RefreshLog {
    pub(super) const fn new(what: &'static str) -> Self {
        Self { what, last_error: None }
    }

    pub(super) fn record<T>(&mut self, refreshed: &Result<T, CertificateError>) {
        let error = refreshed.as_ref().err().map(ToString::to_string);
        if error.is_some() && error != self.last_error {
            tracing::warn!(error, "cannot update {}; will retry", self.what);
        }
        self.last_error = error;
    }
}

/// Returns the outcome of a task for its record, unless the `last` run had the same.
pub(super) fn if_changed(outcome: String, last: Option<&Run>) -> Option<String> {
    if last.is_some_and(|last| last.outcome == outcome) { None } else { Some(outcome) }
}
