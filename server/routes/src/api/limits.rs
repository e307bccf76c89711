//! Request limits and timeouts.

use std::time::Duration;

pub use knot_formats::size::{BODY_BYTES_MAX, BODY_TIMEOUT, DOCUMENT_TEXT_BYTES_MAX};

/// The body of a batch. It has room for a write of the greatest size.
pub(super) const BATCH_BYTES_MAX: usize = 2 * BODY_BYTES_MAX;
/// The body of a request for several feeds, which lists the documents that its reader has stored.
pub(super) const FEEDS_REQUEST_BYTES_MAX: usize = 8 * BODY_BYTES_MAX;
/// How many requests may each hold up to [`DOCUMENT_TEXT_BYTES_MAX`] at once.
pub(super) const LARGE_UPLOADS_MAX: usize = 2;
/// Maximum path and query size. Percent-encoding can triple a 512-byte key.
pub const URI_BYTES_MAX: usize = 8 << 10;
/// Maximum headers per request.
pub const HEADERS_MAX: usize = 64;
/// Maximum total size of header names and values.
pub const HEADER_BYTES_MAX: usize = 32 << 10;
/// Maximum items per page of documents, history or audit entries.
pub const LIMIT_MAX: usize = 1_000;
/// The memory for unread answers to bulk writes, which all requests share.
pub(super) const BULK_ANSWER_BYTES_MAX: usize = 128 << 20;
/// Upper bound of `?timeout=`.
pub const REPLICAS_TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// Default of `?timeout=`.
pub const REPLICAS_TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);
/// Change feed heartbeat interval.
pub const HEARTBEAT: Duration = Duration::from_secs(15);

/// Timeouts that only tests override.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// See [`BODY_TIMEOUT`].
    pub body_timeout: Duration,
    /// See [`HEARTBEAT`].
    pub heartbeat: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self { body_timeout: BODY_TIMEOUT, heartbeat: HEARTBEAT }
    }
}
