//! Errors for a user who has reached one of the [limits](crate::api::usage).

use axum::http::StatusCode;

use super::{ApiError, ErrorParts, parts};
use crate::api::usage::REQUESTS_MAX;

/// The suggested wait for a feed or a query, which ends at no known time.
const RETRY_S: u64 = 5;

/// The limit that a user has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UserBusy {
    Requests,
    Queries,
    Rate { wait_s: u64 },
    Feeds { max: usize },
}

impl From<UserBusy> for ApiError {
    fn from(busy: UserBusy) -> Self {
        Self::UserBusy(busy)
    }
}

impl UserBusy {
    pub(super) const fn wait_s(self) -> u64 {
        match self {
            Self::Requests => 1,
            Self::Rate { wait_s } => wait_s,
            Self::Queries | Self::Feeds { .. } => RETRY_S,
        }
    }

    pub(super) fn describe(self) -> ErrorParts {
        let (error, hint) = match self {
            Self::Requests => (format!("you have {REQUESTS_MAX} requests under way"), "send fewer requests at once"),
            Self::Queries => (
                "your earlier queries are still running".to_owned(),
                "send fewer queries at once, or ask an administrator for an index or a higher `user_queries`",
            ),
            Self::Rate { .. } => (
                "you have sent too many requests".to_owned(),
                "send fewer requests, or ask an administrator for a higher `user_requests`",
            ),
            Self::Feeds { max } => (
                format!("you have {max} feeds and live pages open"),
                "close unused mirrors and browser tabs, or ask an administrator for a higher `user_feeds`",
            ),
        };
        parts(StatusCode::TOO_MANY_REQUESTS, error, hint)
    }
}
