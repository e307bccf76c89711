//! Member status names used by the API, pages and metrics.

use knot_engine::membership::Status;

pub const EVICTED: &str = "evicted";
pub(super) const STATUSES: [Status; 4] = [Status::Alive, Status::Suspect, Status::Failed, Status::Left];

pub fn status_name(status: Status) -> &'static str {
    match status {
        Status::Alive => "alive",
        Status::Suspect => "suspect",
        Status::Failed => "failed",
        Status::Left => "left",
    }
}
