//! Reports storage damage to the engine and logs recovery.

use std::time::Duration;

use knot_engine::{Instant, Notice};

use super::committer::Batch;
use super::rate_limited::Cause;
use super::{Driver, Stop};
use crate::storage::salvaged_mark;

/// By this time after a start on salvaged data, the engine has stored its list of damaged documents.
const SALVAGE_RECORDED_AFTER: Duration = Duration::from_secs(10);

impl Driver {
    pub(super) fn report_damage(&mut self, now: Instant) {
        for (table, key) in self.parts.storage.take_damaged() {
            self.engine.handle_damage(table, &key, now);
            // The new loss needs the mark until the engine has recorded it too.
            self.is_salvaged = false;
        }
        if self.parts.storage.damage().is_some() {
            self.stop = Some(Stop::StorageFailed);
        }
        if now.since(Instant::ZERO) >= SALVAGE_RECORDED_AFTER {
            self.end_salvage();
        }
    }

    /// Spares the next start the search for incomplete documents.
    pub(super) fn end_salvage(&mut self) {
        if std::mem::take(&mut self.is_salvaged) {
            self.committer.commit(Batch { id: None, epoch: 0, writes: vec![salvaged_mark(false)] });
        }
    }

    /// Lines beyond the rate limit are only counted. The API has the complete lists.
    pub(super) fn log_notices(&mut self) {
        while let Some(notice) = self.engine.poll_notice() {
            let text = notice.to_string();
            if notice.is_warning() {
                let cause = if matches!(notice, Notice::Damaged { .. }) { Cause::Damaged } else { Cause::Lost };
                self.log.report(cause, &text, |suppressed| tracing::warn!(suppressed, "{text}"));
            } else {
                self.log.report(Cause::Recovered, &text, |suppressed| tracing::info!(suppressed, "{text}"));
            }
        }
    }
}
