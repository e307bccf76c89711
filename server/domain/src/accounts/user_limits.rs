//! How much of a server one user may use.

/// Limits that each server applies to each user, over all of the user's sessions and tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UserLimits {
    /// The rate beyond which requests wait. Each millisecond that the server computes for a read counts as another
    /// request. Users with Read Documents or Edit Documents are exempt.
    pub requests_per_second: u32,
    /// The lists with conditions, an order or a count that run at once. Further ones wait.
    pub queries: u32,
    /// Open change feeds and live pages.
    pub feeds: u32,
}

impl Default for UserLimits {
    fn default() -> Self {
        Self { requests_per_second: 200, queries: 2, feeds: 1_000 }
    }
}
