//! Log lines for closed streams and for the engine's notices.

use knot_engine::Notice;
use knot_engine::session::{Role, SESSION_VERSION, SessionError};

use super::rate_limited::{Cause, RateLimited};
use super::stream::StreamError;

/// Higher first bytes belong to other protocols, such as HTTP or TLS.
const VERSIONS_END: u8 = 16;
const HINT: &str = "run `knot netcheck`";

/// Whether the first byte of a stream can be a version of knot's protocol.
pub(super) fn is_knot(version: u8) -> bool {
    (1..VERSIONS_END).contains(&version)
}

impl RateLimited {
    /// Logs a notice of the engine. Lines beyond the rate limit are only counted; the API has the complete lists.
    pub(super) fn notice(&mut self, notice: &Notice) {
        let text = notice.to_string();
        if notice.is_warning() {
            let cause = if matches!(notice, Notice::Damaged { .. }) { Cause::Damaged } else { Cause::Lost };
            self.report(cause, &text, |suppressed| tracing::warn!(suppressed, "{text}"));
        } else {
            self.report(Cause::Recovered, &text, |suppressed| tracing::info!(suppressed, "{text}"));
        }
    }

    /// Logs why a stream has ended, as a warning if an operator must act. The rate limit applies per `host`.
    pub(super) fn stream_ended(&mut self, peer: &str, host: &str, role: Role, error: &StreamError) {
        match error {
            StreamError::Session(SessionError::WrongKey { theirs, ours }) => {
                self.report(Cause::WrongKey, host, |suppressed| {
                    tracing::warn!(peer, %theirs, %ours, suppressed, "refused a server that holds another cluster key; give both the same `key` in [server.cluster]");
                });
            }
            StreamError::Session(error @ SessionError::OtherCluster) => {
                self.report(Cause::OtherName, host, |suppressed| {
                    tracing::warn!(peer, suppressed, "{error}; give both the same `name` in [server.cluster]");
                });
            }
            StreamError::Session(SessionError::Version { theirs }) if is_knot(*theirs) => {
                self.report(Cause::OtherVersion, host, |suppressed| {
                    tracing::warn!(
                        peer,
                        theirs,
                        ours = SESSION_VERSION,
                        suppressed,
                        "refused a server that speaks another version of knot's protocol; run the same release on both"
                    );
                });
            }

            StreamError::HandshakeEof | StreamError::HandshakeTimeout if role == Role::Initiator => {
                self.report(Cause::Handshake, host, |suppressed| {
                    tracing::warn!(peer, suppressed, hint = HINT, "{error}")
                });
            }
            StreamError::Dial(error) => {
                self.report(Cause::Dial, host, |suppressed| tracing::warn!(peer, suppressed, hint = HINT, "{error}"));
            }

            // Unauthenticated peers can cause these.
            StreamError::Session(_)
            | StreamError::ProxyHeader
            | StreamError::Tunnel(_)
            | StreamError::Stalled
            | StreamError::WriteStalled
            | StreamError::Panicked => {
                self.report(Cause::Closed, host, |suppressed| {
                    tracing::warn!(peer, %error, suppressed, "closed a stream");
                });
            }
            StreamError::Connect(_) => {
                self.report(Cause::Dial, host, |suppressed| tracing::info!(peer, suppressed, hint = HINT, "{error}"));
            }
            StreamError::Io(_)
            | StreamError::Eof
            | StreamError::HandshakeEof
            | StreamError::HandshakeTimeout
            | StreamError::Local => tracing::debug!(peer, %error, "stream ended"),
        }
    }
}
