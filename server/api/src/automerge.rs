//! Documents as Automerge files, `GET /api/automerge/{collection}/{key}`.

use crate::documents::percent_encode;
use crate::evolution::open_enum;

/// The response header that holds a [`FileHistory`].
pub const HISTORY_HEADER: &str = "knot-history";

open_enum! {
    /// Whether a file has the document's history. If not, it has the value as one change.
    pub enum FileHistory {
        /// The file has every applied change.
        Whole = "whole",
        /// The server has dropped the oldest changes.
        Trimmed = "trimmed",
        /// The history exceeds the limits of a file.
        TooLong = "too-long",
        /// The document was edited before it was shared with the caller.
        Withheld = "withheld",
        /// The history has an operation that Automerge may misread.
        Invalid = "invalid",
    }
}

/// The path of a document's Automerge file.
#[must_use]
pub fn file_path(zone: Option<&str>, collection: &str, key: &str) -> String {
    let scope = zone.map(|zone| format!("/zones/{}", percent_encode(zone))).unwrap_or_default();
    format!("/api{scope}/automerge/{}/{}", percent_encode(collection), percent_encode(key))
}
