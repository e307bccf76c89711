//! Reads the keys that decide which lines the log gets. A reload applies them.

use std::ops::RangeInclusive;

use super::error::ConfigError;
use super::raw::RawSettings;

const LINES_PER_SECOND: u32 = 10;
const RATES: RangeInclusive<u32> = 1..=1_000_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LogLimits {
    /// A filter of `tracing`. Only the server checks it, so that a wrong one stops no other command.
    pub(crate) filter: Option<String>,
    /// For each place in the code that logs.
    pub(crate) lines_per_second: u32,
}

impl Default for LogLimits {
    fn default() -> Self {
        Self { filter: None, lines_per_second: LINES_PER_SECOND }
    }
}

pub(super) fn read(given: &RawSettings<'_>) -> Result<LogLimits, ConfigError> {
    Ok(LogLimits {
        filter: given.text("server.log_filter", |filter| Ok(filter.trim().to_owned()))?,
        lines_per_second: given.number("server.log_rate", RATES)?.unwrap_or(LINES_PER_SECOND),
    })
}
